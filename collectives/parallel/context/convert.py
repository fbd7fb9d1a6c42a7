"""Context parallelism: models whose sequences are sharded across ranks."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from torch import nn

from ...errors import ArgumentError
from ..data import own_method
from .fused_loss import fuse_loss
from .model import convert_model
from .state import Context, Method

if TYPE_CHECKING:
    from ...engine.plan import Axis
    from ...exchange import Exchange

M = TypeVar("M", bound=nn.Module)


def context_parallel(
    model: M,
    exchange: Exchange,
    *,
    axis: Axis | tuple[Axis, Axis] = None,
    method: Method = "auto",
    embedding: nn.Module | None = None,
    fused_loss: bool = False,
) -> M:
    """Make a transformer shard each sequence across ranks, in place.

    All ranks along ``axis`` call the model with the same full batch (see
    :func:`distributed_sampler`), and each computes one shard of the tokens.
    Outputs with one row per token, such as ``logits`` and ``hidden_states``, are
    :class:`ShardedTensor` objects with the full shape. Whatever the ranks compute from them,
    including the model's own ``loss``, is what one process computes from the same batch. So are
    the parameters' gradients, once DDP or FSDP2 has averaged them over all ranks.

    ``generate`` is not sharded. Parameters, ``state_dict`` keys and the configuration do not
    change. Each call gives the ranks the same random state, and synchronizes the device with the
    host before the first layer. The first call of a transformers model also tests its layers on a
    few tokens, to find out how each can be sharded.

    Args:
        model: A decoder, encoder or vision-language model of transformers with any head, a PEFT
            model that wraps one, or any other module if ``embedding`` is given.
        exchange: An Exchange over the ranks that train the model. It is first used in forward.
        axis: The mesh axis along which sequences are sharded. It may be omitted if the topology
            has only one axis. With a pair of axes, keys and values travel around a ring along the
            first, and the heads are divided along the second.
        method: How a text model of transformers computes attention. "ring" passes keys and values
            around the ranks. "ulysses" gives each rank all tokens of some heads, and runs the
            model's own attention function. "auto" uses the ring wherever it can reproduce that
            function: for SDPA without dropout, under a mask of padding, documents or a window.
        embedding: The submodule that embeds the tokens as ``(batch_size, seq_len, features)``. Its
            output is sharded, and the rest of the model runs on sharded tensors. Attention stays
            sharded if it uses ``scaled_dot_product_attention``.
        fused_loss: Whether a call with ``labels`` in training mode computes the loss in chunks of
            tokens, and returns None as ``logits``. The loss and its gradients do not change. A
            model that needs the logits for more than a cross-entropy is refused in forward.

    Returns:
        ``model``.

    Raises:
        ArgumentError: The arguments do not fit the model. In forward, ``method="ring"`` cannot
            reproduce the model's attention.
        ExchangeMismatch: In forward, the ranks along ``axis`` hold different batches or weights.

    Example:
        >>> from transformers import LlamaConfig, LlamaForCausalLM
        >>> from collectives.parallel import to_local
        >>> config = LlamaConfig(vocab_size=16, hidden_size=64, num_hidden_layers=1)
        >>> def program(adapter):
        ...     torch.manual_seed(0)
        ...     model = context_parallel(LlamaForCausalLM(config), Exchange(Ring, adapter))
        ...     with torch.no_grad():
        ...         logits = model(input_ids=torch.arange(12)[None]).logits
        ...     return logits.size(1), to_local(logits).size(1)
        >>> simulate(2, program)  # Each rank stores 6 of the 12 tokens.
        [(12, 6), (12, 6)]
    """
    base: Any = getattr(model, "get_base_model", lambda: model)()
    if hasattr(base, "context_parallel_state"):
        raise ArgumentError("context_parallel: the model is already converted; convert it once")
    context = Context(base, exchange, axis, method)
    if fused_loss:
        fuse_loss(base, context)
    if embedding is None:
        if not hasattr(type(base), "can_generate") or base.config.is_encoder_decoder:
            raise ArgumentError(
                "context_parallel: expected a decoder or an encoder of transformers, got"
                f" {type(base).__name__}; pass the module that embeds the tokens as embedding=, and"
                " convert the model before wrapping it in DDP or compiling it"
            )
        if context.text_model.main_input_name != "input_ids":
            embedding = _input_embeddings(base)
    if embedding is None:
        convert_model(context)
    elif embedding not in model.modules():
        raise ArgumentError(
            f"context_parallel: expected a submodule of the model as embedding, got"
            f" {embedding!r:.80}; pass the module itself, as in embedding=model.wte"
        )
    elif method != "auto" or len(context.axes) > 1:
        raise ArgumentError(
            "context_parallel: only the text models of transformers support method= and two axes;"
            " omit them, and use local_map to divide the heads of your own attention"
        )
    else:
        context.shard_output_of(embedding)
    if hasattr(base, "generate"):
        base.generate = partial(context.unsharded, own_method(base, "generate"))
    base.context_parallel_state = context
    return model


def _input_embeddings(model: Any) -> Any:
    try:
        return model.get_input_embeddings()
    except NotImplementedError as error:
        raise ArgumentError(
            f"context_parallel: {type(model).__name__} does not name its input embeddings; pass the"
            " module that returns (batch_size, seq_len, features) as embedding="
        ) from error
