"""Tests of the kernels that transformers, Liger and TRL only use on GPUs."""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
import transformers.models.llama.modeling_llama  # Forked ranks inherit the import.
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import ArgumentError
from collectives.parallel import context_parallel, domain_parallel, full_tensor, local_map, shard
from tests.support import accelerator
from tests.support.context_jobs import (
    documented_architectures,
    model_and_batches,
    obstacles,
    rejects_gathers,
)
from tests.support.docs import advises
from tests.support.hub_kernels import launches, reloaded, use_local_kernels
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    make_batch,
    relative_error,
    small_model,
)
from tests.support.sharded import gather_debug_mode
from tests.support.triton_interpreter import complete_interpreter

Step = Callable[[Any, Batch], tuple[Tensor, Tensor]]


def on_gpu(batch: Batch) -> Batch:
    return {name: x.to(accelerator.device()) for name, x in batch.items()}


def check_step(
    exchange: Exchange, model: Any, original: Any, batch: Batch, step: Step = loss_and_gradient
) -> None:
    """Compare a converted model with a model that runs on one GPU."""
    loss, gradient = step(model, on_gpu(batch))
    expected_loss, expected_gradient = step(original, on_gpu(batch))
    assert relative_error(loss, expected_loss) < 1e-5
    assert relative_error(exchange.all_reduce(gradient, "mean"), expected_gradient) < 1e-4


@torch.no_grad()
def sgd_step(exchange: Exchange, model: Any, original: Any, lr: float) -> None:
    for ours, theirs in zip(model.parameters(), original.parameters(), strict=True):
        ours.sub_(lr * exchange.all_reduce(ours.grad, "mean"))
        theirs.sub_(lr * theirs.grad)


def step_after_validation(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
    """Each change of mode makes transformers install the kernels again."""
    with torch.no_grad():
        model.eval()(**batch)
    return loss_and_gradient(model.train(), batch)


def architecture(name: str) -> Any:
    """On real GPUs, only run Llama, because the other kernels may reject such small models."""
    return pytest.param(name, marks=() if name == "llama" else pytest.mark.emulator)


@pytest.mark.sample("ranks=2-llama")
@pytest.mark.parametrize(
    "name", [architecture(name) for name in (*documented_architectures(), "gemma3")]
)
@accelerator.ranks(2)
def test_from_pretrained_with_default_arguments(name: str, tmp_path: Path) -> None:
    use_local_kernels(tmp_path)
    exchange = Exchange(Ring, RawDDPAdapter())
    saved, (batch,) = model_and_batches(name, [make_batch("padded")])
    original = reloaded(saved, tmp_path)
    model = context_parallel(reloaded(saved, tmp_path), exchange)
    if name == "phimoe":  # In training mode, its router is random.
        check_step(exchange, model.train().eval(), original.train().eval(), batch)
    else:
        check_step(exchange, model, original, batch, step_after_validation)


@pytest.mark.emulator
@pytest.mark.sample("ranks=2-False")
@pytest.mark.parametrize("device_map", [False, True])
@accelerator.ranks(2)
@rejects_gathers
def test_local_layers_keep_their_kernels(device_map: bool, tmp_path: Path) -> None:
    use_local_kernels(tmp_path)
    model = reloaded(small_model(), tmp_path).train()
    if device_map:  # accelerate adds these hooks if a device_map has multiple devices.
        from accelerate.hooks import attach_align_device_hook

        attach_align_device_hook(model, accelerator.device())
    context_parallel(model, Exchange(Ring, RawDDPAdapter()))
    batch = on_gpu(make_batch("plain"))
    model(**batch)  # The first call also probes the layers.
    launches().clear()
    assert obstacles(model, lambda: step_after_validation(model, batch)) == [None] * 4
    # Two layers each run twice. The final norm gets a sharded tensor, so it doesn't use its kernel.
    assert launches() == {"norm": 8, "activation": 4, "rotary": 4}


@pytest.mark.slow
@pytest.mark.emulator
@pytest.mark.parametrize("name", ["lfm2", "qwen3_next"])
@accelerator.ranks(2)
def test_mode_changes_before_a_checkpoint_is_recomputed(name: str, tmp_path: Path) -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        loss = model.train()(**batch).loss
        with torch.no_grad():
            teacher_loss = model.eval()(**batch).loss
        model.train()
        (loss * teacher_loss).backward()
        return loss.detach(), torch.cat([p.grad.flatten() for p in model.parameters()])

    use_local_kernels(tmp_path)
    exchange = Exchange(Ring, RawDDPAdapter())
    original = reloaded(small_model(name), tmp_path)
    original.gradient_checkpointing_enable()
    model = context_parallel(deepcopy(original), exchange)
    check_step(exchange, model, original, make_batch("plain"), step)


@pytest.mark.slow
@pytest.mark.emulator
@pytest.mark.filterwarnings("ignore:`past_key_values` is deprecated:FutureWarning")  # in Liger
@accelerator.ranks(2, timeout=120)
def test_liger_without_a_trainer() -> None:
    complete_interpreter()
    from liger_kernel.transformers import apply_liger_kernel_to_llama

    exchange = Exchange(Ring, RawDDPAdapter())
    batch = make_batch("plain", 5, 1)
    original = small_model(num_hidden_layers=1).cuda()
    model = deepcopy(original)
    apply_liger_kernel_to_llama(model=model, fused_linear_cross_entropy=False)
    check_step(exchange, context_parallel(model, exchange), original, batch)

    created_later = context_parallel(small_model(num_hidden_layers=1).cuda(), exchange)
    with pytest.raises(ArgumentError, check=advises("turn Liger off")):
        created_later(**on_gpu(batch))


@pytest.mark.emulator
@pytest.mark.sample("ranks=2-hooks")
@pytest.mark.parametrize("reason", ["hooks", "embedding"])
@accelerator.ranks(2)
def test_layers_that_run_on_sharded_tensors(reason: str, tmp_path: Path) -> None:
    use_local_kernels(tmp_path)
    exchange = Exchange(Ring, RawDDPAdapter())
    original = reloaded(small_model(), tmp_path)
    model = deepcopy(original)
    model.gradient_checkpointing_enable()
    if reason == "hooks":
        for module in model.model.layers[0].modules():
            module.register_forward_hook(lambda *_: None)
        context_parallel(model, exchange)
    else:
        context_parallel(model, exchange, embedding=model.get_input_embeddings())
    check_step(exchange, model, original, make_batch("plain"), step_after_validation)


@pytest.mark.slow
@pytest.mark.emulator
@accelerator.ranks(2)
def test_copies_use_their_own_weights(tmp_path: Path) -> None:
    use_local_kernels(tmp_path)
    exchange = Exchange(Ring, RawDDPAdapter())
    original = reloaded(small_model(), tmp_path).train()
    model = context_parallel(deepcopy(original), exchange)
    check_step(exchange, model, original, make_batch("plain"))
    copies = [deepcopy(model), pickle.loads(pickle.dumps(model))]
    for parameter in model.parameters():
        torch.nn.init.zeros_(parameter)
    for copy in copies:
        check_step(exchange, copy, pickle.loads(pickle.dumps(original)), make_batch("plain"))


@pytest.mark.slow
@pytest.mark.emulator
@accelerator.ranks(2, timeout=240)
def test_compiled_layers_share_their_graphs(tmp_path: Path) -> None:
    use_local_kernels(tmp_path)
    exchange = Exchange(Ring, RawDDPAdapter())
    original = reloaded(small_model(num_hidden_layers=3), tmp_path).train()
    model = context_parallel(deepcopy(original), exchange)
    graphs = []

    def backend(graph: Any, _inputs: object) -> Any:
        graphs.append(graph)
        return graph

    counts = []
    for layer in model.model.layers:
        layer.compile(backend=backend)
        check_step(exchange, model, original, make_batch("plain"))
        counts.append(len(graphs))
    assert counts == [counts[0]] * 3
    assert any("rms_norm" in graph.code for graph in graphs)  # Only the stand-in calls this.


@pytest.mark.emulator
@accelerator.ranks(2)
def test_domain_parallel(tmp_path: Path) -> None:
    use_local_kernels(tmp_path)
    torch.manual_seed(0)
    sizes: Any = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.Dinov2Config(image_size=8, patch_size=2, **sizes)
    original = reloaded(transformers.Dinov2Model(config), tmp_path)
    image = torch.randn(1, 3, 8, 8).to(accelerator.device())
    model = domain_parallel(deepcopy(original), Exchange(Ring, RawDDPAdapter()), dims={2: "ring"})
    for mode in (True, False):
        actual = model.train(mode)(image).last_hidden_state
        expected = original.train(mode)(image).last_hidden_state
        torch.testing.assert_close(full_tensor(actual), expected)
    assert launches() == {"activation": 2}  # The unconverted model used its kernel.


@pytest.mark.emulator
@accelerator.ranks(2, timeout=240)
def test_ligers_triton_kernel(tmp_path: Path) -> None:
    use_local_kernels(tmp_path, real_liger=True)
    exchange = Exchange(Ring, RawDDPAdapter())
    original = reloaded(small_model(num_hidden_layers=1), tmp_path).train()
    model = context_parallel(deepcopy(original), exchange)
    for seq_len in (6, 9):
        check_step(exchange, model, original, make_batch("plain", seq_len, batch_size=1))
        sgd_step(exchange, model, original, lr=0.1)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        loss_and_gradient(model, on_gpu(make_batch("plain", 9, batch_size=1)))
    calls = Counter(event.name for event in profile.events())
    assert calls["LigerRMSNormFunction"] == calls["LigerRMSNormFunctionBackward"] == 2


@pytest.mark.slow
@pytest.mark.emulator
@accelerator.ranks(2)
def test_hint_for_a_hub_kernel(tmp_path: Path) -> None:
    use_local_kernels(tmp_path)
    exchange = Exchange(Ring, RawDDPAdapter())
    original = reloaded(small_model(), tmp_path).train()

    def convert(model: Any) -> Any:
        """Hide the final norm's kernel inside a user's function."""
        forward = model.train().model.norm.forward
        model.model.norm.forward = lambda x: forward(x.contiguous())
        return context_parallel(model, exchange)

    with pytest.raises(ArgumentError, check=advises("pass use_kernels=False to from_pretrained")):
        check_step(exchange, convert(deepcopy(original)), original, make_batch("plain"))
    model = convert(reloaded(original, tmp_path, use_kernels=False))
    check_step(exchange, model, original, make_batch("plain"))


@pytest.mark.slow
@pytest.mark.emulator
@accelerator.ranks(2)
def test_hint_for_a_users_kernel() -> None:
    complete_interpreter()
    from liger_kernel.ops import LigerRMSNormFunction

    exchange = Exchange(Ring, RawDDPAdapter())
    torch.manual_seed(0)
    x, weight = (torch.randn(size).to(accelerator.device()) for size in ((5, 8), (8,)))
    x.requires_grad_()

    def norm(x: Tensor, weight: Tensor) -> Any:
        return LigerRMSNormFunction.apply(x, weight, 1e-6)

    sharded = shard(x, exchange, {0: "ring"})
    with pytest.raises(
        ArgumentError, check=advises("CUDA kernel on a sharded tensor, use local_map")
    ):
        norm(sharded, weight)
    actual = full_tensor(local_map(norm, in_dims=(0, None), out_dims=0)(sharded, weight))
    expected = norm(x, weight)
    torch.testing.assert_close(actual, expected)
    torch.testing.assert_close(*(torch.autograd.grad(y.sin().sum(), x) for y in (actual, expected)))


@pytest.mark.sample("ranks=2-float32")
@pytest.mark.parametrize("dtype", ["float32", "float16"])
@accelerator.ranks(2, timeout=240)
def test_trl_log_softmax(dtype: str) -> None:
    from trl.trainer.utils import entropy_from_logits, selective_log_softmax

    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        tokens = batch["input_ids"]
        logits = model(input_ids=tokens).logits[:, :-1].to(getattr(torch, dtype))
        targets = tokens[:, 1:]
        values = [
            selective_log_softmax(logits, targets, temperature=0.7, row_mask=targets % 3 > 0),
            selective_log_softmax(logits[1], targets[1])[None],
            entropy_from_logits(logits),
        ]
        rows = torch.cat([full_tensor(x) for x in values])
        rows.sin().sum().backward()
        return rows.detach(), torch.cat([p.grad.flatten() for p in model.parameters()])

    exchange = Exchange(Ring, RawDDPAdapter())
    original = small_model(num_hidden_layers=1).to(accelerator.device())
    model = context_parallel(deepcopy(original), exchange)
    with gather_debug_mode("error"):
        check_step(exchange, model, original, make_batch("plain", 9), step)


@pytest.mark.matrix
@accelerator.ranks(2, timeout=280)
def test_a_pretrained_checkpoint(tmp_path: Path) -> None:
    """This downloads distilgpt2."""
    name, device = "distilbert/distilgpt2", accelerator.device()
    original: Any = transformers.AutoModelForCausalLM.from_pretrained(name)
    text = "Each rank holds half of this sentence, but the model still has to read all of it."
    tokens = transformers.AutoTokenizer.from_pretrained(name)(text, return_tensors="pt").input_ids
    use_local_kernels(tmp_path)
    original.to(device).train()
    for module in original.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0  # Sharded dropout uses different random numbers.
    exchange = Exchange(Ring, RawDDPAdapter())
    model = context_parallel(deepcopy(original), exchange)
    for _ in range(2):
        check_step(exchange, model, original, {"input_ids": tokens, "labels": tokens})
        sgd_step(exchange, model, original, lr=1e-3)
