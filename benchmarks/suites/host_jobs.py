"""The operations that ``host.py`` measures, implemented both with this library and by hand.

The emulator computes everything on the CPU, so the tensors are small. The counts depend on the
number of ranks and heads, so we use realistic values for those.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import normalize

from collectives import Exchange
from collectives.nn import ClipLoss, SigLipLoss, ring_attention, zigzag
from collectives.parallel import context_parallel, domain_parallel, local_map, shard

from ..baselines import by_hand
from ..harness import device, dtype

# Llama-3-8B's attention dimensions.
QUERY_HEADS = 32
KEY_HEADS = 8
HEAD_DIM = 128

TOKENS_PER_RANK = 16
DOCUMENTS_PER_RANK = 2
PAIRS_PER_RANK = 16
FEATURE_DIM = 16
CHANNELS = 16

Step = Callable[[], Sequence[Tensor]]


class Steps(NamedTuple):
    """Two implementations of a forward and backward pass. Both return the same tensors.

    Args:
        ours: The step using this library. It may return sharded tensors.
        by_hand: The step in plain PyTorch.
    """

    ours: Step
    by_hand: Step


class Job(NamedTuple):
    """An operation to measure, which becomes one row of the results table.

    Args:
        title: The label of the row.
        ranks: The world size.
        prepare: Creates the steps. Every rank calls it with the same random state.
        imports: Large modules that the job needs. They're imported once, before forking the ranks.
    """

    title: str
    ranks: int
    prepare: Callable[[Exchange], Steps]
    imports: Sequence[str] = ()


def _random(*shape: int) -> Tensor:
    return torch.randn(shape).to(device(), dtype())


def _local_shard(x: Tensor, dim: int) -> Tensor:
    """Return a copy of this rank's shard along ``dim``."""
    shards = x.chunk(dist.get_world_size(), dim)
    return shards[dist.get_rank()].clone()


def _differentiate(
    function: Callable[..., Tensor],
    inputs: Sequence[Tensor],
    grad: Tensor | None = None,
    parameters: Sequence[Tensor] = (),
) -> Step:
    """Return a step that computes a function's output and the gradients of its inputs.

    The step also computes the gradients of ``parameters``, but doesn't return them for comparison,
    because they would only match after DDP had combined them.
    """
    leaves = [x.detach().requires_grad_() for x in inputs]

    def step() -> Sequence[Tensor]:
        with torch.autocast("cuda", dtype()):
            output = function(*leaves)
        gradients = torch.autograd.grad(output, [*leaves, *parameters], grad)
        return [output, *gradients[: len(leaves)]]

    return step


# ---- Small operations ----------------------------------------------------------------------------


def _message() -> Tensor:
    """Return a 4 KiB tensor with different values on each rank."""
    return _random(2048) + dist.get_rank()


def _exchange(exchange: Exchange) -> Steps:
    x = _message()

    @torch.no_grad()
    def ours() -> Sequence[Tensor]:
        return exchange.exchange(to_left=x, to_right=x)

    return Steps(ours, partial(by_hand.swap, x, x))


def _exchange_with_backward(exchange: Exchange) -> Steps:
    x = _message().requires_grad_()
    grads = [_message(), _message()]

    def step(swap: Callable[[Tensor, Tensor], Sequence[Tensor]]) -> Sequence[Tensor]:
        return torch.autograd.grad(swap(x, x), x, grads)

    def swap(to_left: Tensor, to_right: Tensor) -> Sequence[Tensor]:
        return exchange.exchange(to_left=to_left, to_right=to_right)

    return Steps(partial(step, swap), partial(step, by_hand.Swap.apply))


def _metrics(exchange: Exchange) -> Steps:
    values = (torch.rand(20) + dist.get_rank()).to(device())
    metrics = {f"metric {index}": value.clone() for index, value in enumerate(values)}

    def rival() -> Sequence[Tensor]:
        stacked = torch.stack(list(metrics.values()))
        dist.all_reduce(stacked, dist.ReduceOp.AVG)
        return stacked.unbind()  # These are views, whereas each of our results owns its memory.

    return Steps(lambda: list(exchange.all_reduce(metrics, "mean").values()), rival)


def _addition(exchange: Exchange) -> Steps:
    full = _random(8, 64, 64)
    sharded = shard(full, exchange, {1: "ring"})
    local = _local_shard(full, dim=1)
    return Steps(ours=lambda: [sharded + sharded], by_hand=lambda: [local + local])


# ---- Attention -----------------------------------------------------------------------------------


def _attention_tensors() -> list[Tensor]:
    """Return the full query, key, value and output gradient, strided as in transformers."""
    tokens = TOKENS_PER_RANK * dist.get_world_size()
    tensors = []
    for heads in (QUERY_HEADS, KEY_HEADS, KEY_HEADS, QUERY_HEADS):
        by_token = _random(1, tokens, heads, HEAD_DIM)
        tensors.append(by_token.transpose(1, 2))
    return tensors


def _compare_attention(exchange: Exchange, rival: Callable[..., Tensor], **options: Any) -> Steps:
    *inputs, grad = [_local_shard(x, dim=2) for x in _attention_tensors()]
    attend = partial(
        ring_attention, exchange=exchange, is_causal=True, zigzag=True, shapes="same", **options
    )
    return Steps(
        ours=_differentiate(attend, inputs, grad),
        by_hand=_differentiate(rival, inputs, grad),
    )


def _ulysses_by_hand(size: int, document_lengths: Tensor) -> Callable[..., Tensor]:
    """Return hand-written attention that splits the heads of shards in zigzag order."""
    positions = torch.arange(TOKENS_PER_RANK * size)
    shards = [zigzag(positions, rank, size, dim=0) for rank in range(size)]
    return by_hand.PackedUlyssesAttention(torch.cat(shards), document_lengths)


def _dense_attention(exchange: Exchange) -> Steps:
    one_document = torch.tensor([TOKENS_PER_RANK * exchange.size])
    return _compare_attention(exchange, _ulysses_by_hand(exchange.size, one_document))


def _packed_attention(exchange: Exchange) -> Steps:
    """Pack documents of random lengths, some of which span several ranks."""
    tokens = TOKENS_PER_RANK * exchange.size
    documents = DOCUMENTS_PER_RANK * exchange.size
    all_ids = torch.randint(documents, (1, tokens)).sort().values
    document_ids = zigzag(all_ids, exchange.rank, exchange.size, dim=1)
    _, lengths = all_ids.unique(return_counts=True)
    rival = _ulysses_by_hand(exchange.size, lengths)
    return _compare_attention(exchange, rival, document_ids=document_ids)


def _ring_attention(exchange: Exchange) -> Steps:
    return _compare_attention(exchange, by_hand.ring_attention, method="ring")


def _ulysses_attention(exchange: Exchange) -> Steps:
    tensors = _attention_tensors()
    *sharded_inputs, sharded_grad = [shard(x, exchange, {2: "ring"}) for x in tensors]
    *local_inputs, local_grad = [_local_shard(x, dim=2) for x in tensors]
    attend = local_map(by_hand.causal_attention, in_dims=1, out_dims=1)
    return Steps(
        ours=_differentiate(attend, sharded_inputs, sharded_grad),
        by_hand=_differentiate(by_hand.ulysses_attention, local_inputs, local_grad),
    )


# ---- Layers on images ----------------------------------------------------------------------------


def _image(channels: int, height: int, width: int) -> Tensor:
    image = _random(2, channels, height, width)
    return image.contiguous(memory_format=torch.channels_last)


def _to_device(model: nn.Module) -> None:
    model.to(device(), memory_format=torch.channels_last)  # type: ignore[call-overload]


def _split_copy(model: nn.Module) -> nn.Module:
    """Return a copy of the model, converted to run on shards with the hand-written layers."""
    split_model = copy.deepcopy(model)
    by_hand.split_by_rows(split_model)
    return split_model


def _image_layer(make_layer: Callable[[], nn.Module], exchange: Exchange) -> Steps:
    layer = make_layer()
    _to_device(layer)
    split_layer = _split_copy(layer)
    image = _image(CHANNELS, height=64, width=16)
    grad = _image(CHANNELS, height=64, width=16)
    ours = _differentiate(
        layer,
        inputs=[shard(image, exchange, {2: "ring"})],
        grad=shard(grad, exchange, {2: "ring"}),
        parameters=list(layer.parameters()),
    )
    rival = _differentiate(
        split_layer,
        inputs=[_local_shard(image, dim=2)],
        grad=_local_shard(grad, dim=2),
        parameters=list(split_layer.parameters()),
    )
    return Steps(ours, rival)


_convolution = partial(nn.Conv2d, CHANNELS, CHANNELS, kernel_size=3, padding=1, bias=False)
_batch_norm = partial(nn.BatchNorm2d, CHANNELS)


# ---- Contrastive losses --------------------------------------------------------------------------


def _features() -> Tensor:
    everything = _random(PAIRS_PER_RANK * dist.get_world_size(), FEATURE_DIM)
    return normalize(_local_shard(everything, dim=0))


def _scalar(value: float) -> Tensor:
    return torch.tensor(value, device=device())


def _clip_loss(exchange: Exchange) -> Steps:
    inputs = [_features(), _features(), _scalar(10.0)]
    return _loss_steps(ClipLoss(exchange), by_hand.clip_loss, inputs)


def _siglip_loss(exchange: Exchange) -> Steps:
    inputs = [_features(), _features(), _scalar(10.0), _scalar(-10.0)]
    return _loss_steps(SigLipLoss(exchange), by_hand.siglip_loss, inputs)


def _loss_steps(
    ours: Callable[..., Tensor], rival: Callable[..., Tensor], inputs: Sequence[Tensor]
) -> Steps:
    """Return steps that treat the scale and bias as parameters, so their gradients aren't compared.

    Those gradients only match between the two implementations after summing across ranks.
    """
    features = inputs[:2]
    scalars = [x.requires_grad_() for x in inputs[2:]]

    def step_of(loss: Callable[..., Tensor]) -> Step:
        def forward(image: Tensor, text: Tensor) -> Tensor:
            return loss(image, text, *scalars)

        return _differentiate(forward, features, parameters=scalars)

    return Steps(step_of(ours), step_of(rival))


# ---- Converted models ----------------------------------------------------------------------------


def _train(model: nn.Module, forward: Callable[[], Tensor]) -> Step:
    """Return a step that computes all parameter gradients and returns the model's output."""
    parameters = list(model.parameters())

    def step() -> Sequence[Tensor]:
        with torch.autocast("cuda", dtype()):
            output = forward()
        torch.autograd.grad(output, parameters, grad_outputs=output.detach())
        return [output]

    return step


def _resnet(exchange: Exchange) -> Steps:
    from transformers import ResNetConfig, ResNetModel

    config = ResNetConfig(
        layer_type="basic",
        depths=[2, 2, 2, 2],
        embedding_size=4,
        hidden_sizes=[4, 8, 16, 32],  # 1/16 of ResNet-18's widths.
    )
    resnet = ResNetModel(config)
    model = nn.Sequential(resnet.embedder, *resnet.encoder.stages)
    _to_device(model)
    split_model = _split_copy(model)
    domain_parallel(model, exchange, dims={2: "ring"})

    image = _image(channels=3, height=512, width=32)
    sharded = shard(image, exchange, {2: "ring"})
    local = _local_shard(image, dim=2)
    ours = _train(model, partial(model, sharded))
    ours()  # The ranks compare their first three batches, but the warm-up only covers two.
    return Steps(ours, by_hand=_train(split_model, partial(split_model, local)))


def attend_by_hand(
    _module: nn.Module, query: Tensor, key: Tensor, value: Tensor, *_: object, **__: object
) -> tuple[Tensor, None]:
    """Compute ring attention with the signature that transformers expects."""
    output = by_hand.ring_attention(query, key, value)
    return output.transpose(1, 2).contiguous(), None


def _make_llama(attention: str) -> nn.Module:
    from transformers import AutoModel, LlamaConfig

    config = LlamaConfig(
        num_hidden_layers=2,
        num_attention_heads=QUERY_HEADS,
        num_key_value_heads=KEY_HEADS,
        hidden_size=256,
        intermediate_size=256,
        vocab_size=256,
        use_cache=False,
    )
    torch.manual_seed(0)
    build: Callable[..., nn.Module] = AutoModel.from_config
    model = build(config, attn_implementation=attention)
    return model.to(device(), dtype()).train()


def _llama(exchange: Exchange) -> Steps:
    from transformers import AttentionInterface

    AttentionInterface.register("by_hand", attend_by_hand)
    split_model = _make_llama("by_hand")
    model = _make_llama("sdpa")
    context_parallel(model, exchange)

    positions = torch.arange(TOKENS_PER_RANK * exchange.size, device=device())[None]
    own_positions = zigzag(positions, exchange.rank, exchange.size, dim=1)

    def ours() -> Tensor:
        hidden: Tensor = model(input_ids=positions).last_hidden_state
        return hidden

    def rival() -> Tensor:
        output = split_model(input_ids=own_positions, position_ids=own_positions)
        hidden: Tensor = output.last_hidden_state
        return hidden

    step = _train(model, ours)
    step()  # The ranks compare plain operands in three steps, but the warm-up only covers two.
    return Steps(step, _train(split_model, rival))


_LLAMA_MODULE = "transformers.models.llama.modeling_llama"
_RESNET_MODULE = "transformers.models.resnet.modeling_resnet"

JOBS = {
    "exchange": Job("`exchange`, 4 KiB, forward only", 8, _exchange),
    "exchange_backward": Job("`exchange`, 4 KiB", 8, _exchange_with_backward),
    "metrics": Job("`all_reduce`, 20 metrics, forward only", 8, _metrics),
    "attention": Job("`ring_attention`, causal zigzag", 8, _dense_attention),
    "packed": Job("the same, with packed documents", 8, _packed_attention),
    "ring": Job('causal zigzag with `method="ring"`', 8, _ring_attention),
    "ulysses": Job("Ulysses attention with `local_map`", 8, _ulysses_attention),
    "convolution": Job("3 x 3 convolution", 8, partial(_image_layer, _convolution)),
    "batch_norm": Job("batch norm", 8, partial(_image_layer, _batch_norm)),
    "addition": Job("one addition, forward only", 8, _addition),
    "siglip": Job("`SigLipLoss`", 8, _siglip_loss),
    "clip": Job("`ClipLoss`", 8, _clip_loss),
    "clip_64": Job("`ClipLoss`", 64, _clip_loss),
    "llama": Job("2 layers of Llama", 8, _llama, imports=[_LLAMA_MODULE]),
    "resnet": Job("ResNet-18 without its head", 8, _resnet, imports=[_RESNET_MODULE]),
}
