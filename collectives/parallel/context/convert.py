"""Context parallelism: models whose sequences are sharded across ranks."""

from __future__ import annotations

import warnings
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import torch
from torch import Tensor, nn

from ...engine.plan import find_axis
from ...errors import ArgumentError
from ...utils.compiler import disable_compile
from ..data import (
    check_fsdp_mesh,
    check_same_sample,
    different_weights,
    is_replicated,
    own_method,
    sample_weights,
    share_random_state,
)
from ..domain import shard
from ..sharded import ShardedTensor
from ..sharded.layout import Group, group_along
from .attention import register, use_implementation
from .decoder import convert_decoder
from .fused_loss import fuse_loss
from .trl_head import intercept_trl_head

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ...engine.plan import Axis
    from ...exchange import Exchange

M = TypeVar("M", bound=nn.Module)

_SAMPLE_SIZE = 4096  # Ranks compare this many elements of each floating-point tensor.


def context_parallel(
    model: M,
    exchange: Exchange,
    *,
    axis: Axis = None,
    embedding: nn.Module | None = None,
    fused_loss: bool = False,
) -> M:
    """Make a transformer shard each sequence across ranks, in place.

    All ranks along ``axis`` call the model with the same full batch (see
    :func:`distributed_sampler`), and each computes one shard of the tokens, using ring attention.
    Outputs with one row per token, such as ``logits`` and ``hidden_states``, are
    :class:`ShardedTensor` objects with the full shape. Whatever the ranks compute from them,
    including the model's own ``loss``, is what one process computes from the same batch. So are
    the parameters' gradients, once DDP or FSDP2 has averaged them over all ranks.

    ``generate`` is not sharded. Parameters and ``state_dict`` keys do not change. Each call
    synchronizes the device with the host once, and gives the ranks the same random state. The
    first call of a transformers decoder also tests on a few tokens that it can be sharded.

    Args:
        model: A decoder or encoder of transformers with any head, a PEFT model that wraps one, or
            any other module if ``embedding`` is given.
        exchange: An Exchange over the ranks that train the model. It is first used in forward.
        axis: The mesh axis along which sequences are sharded. It may be omitted if the topology
            has only one axis.
        embedding: The submodule that embeds the tokens as ``(batch_size, seq_len, features)``. Its
            output is sharded, and the rest of the model runs on sharded tensors. Attention stays
            sharded if it uses ``scaled_dot_product_attention``.
        fused_loss: Whether a call with ``labels`` in training mode computes the loss in chunks of
            tokens, and returns None as ``logits``. The loss and its gradients do not change. A
            model that needs the logits for more than a cross-entropy is refused in forward.

    Returns:
        ``model``.

    Raises:
        ArgumentError: The model or a batch cannot be sharded exactly. The error is raised here or
            in forward, and names the module or option.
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
    context = Context(base, exchange, axis)
    if fused_loss:
        fuse_loss(base, context)
    if embedding is not None:
        if embedding not in model.modules():
            raise ArgumentError(
                f"context_parallel: expected a submodule of the model as embedding, got"
                f" {embedding!r:.80}; pass the module itself, as in embedding=model.wte"
            )
        context.shard_output_of(embedding)
    elif not hasattr(type(base), "can_generate") or base.config.is_encoder_decoder:
        raise ArgumentError(
            "context_parallel: expected a decoder or an encoder of transformers, got"
            f" {type(base).__name__}; pass the module that embeds the tokens as embedding=, and"
            " convert the model before wrapping it in DDP or compiling it"
        )
    elif base.can_generate() or any(getattr(m, "is_causal", None) for m in base.modules()):
        convert_decoder(model, context)
    else:
        if base.config._attn_implementation == "sdpa":  # private transformers API
            use_implementation(base)
        context.shard_output_of(base.get_input_embeddings())
    if hasattr(base, "generate"):
        base.generate = partial(context.unsharded, own_method(base, "generate"))
    base.context_parallel_state = context
    return model


class Context:
    """The ranks that share the sequences of a model, and the checks that precede each call."""

    def __init__(self, model: Any, exchange: Exchange, axis: Axis) -> None:
        self.model, self.exchange, self.axis = model, exchange, axis
        self.is_paused = self.was_called = False
        self._arguments: list[Any] = []

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        register()  # A spawned process unpickles the model without calling context_parallel.

    def unsharded(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function in which the model does not communicate, such as ``generate``."""
        previous, self.is_paused = self.is_paused, True
        try:
            return function(*args, **kwargs)
        finally:
            self.is_paused = previous

    def shard(self, x: Tensor) -> Tensor:
        """Shard dimension 1 of a tensor, unless it is too short to give each rank a token."""
        if isinstance(x, ShardedTensor) or x.size(1) < len(self.group.ranks):
            return x
        return shard(x, self.exchange, {1: self.group.axes[0]}, zigzag=True, check=False)

    @property
    def group(self) -> Group:
        """The ranks that share a sequence with this one."""
        _, index = find_axis(self.exchange.topology, self.axis, "context_parallel")
        return group_along(self.exchange, index)

    def shard_output_of(self, embedding: nn.Module) -> None:
        """Make the part of the model that follows ``embedding`` run on sharded tensors."""
        embedding.register_forward_pre_hook(self._before_embedding, with_kwargs=True)
        embedding.register_forward_hook(self._after_embedding)
        self.model.register_forward_pre_hook(self._before_model, with_kwargs=True)
        self.model.register_forward_hook(self._warn_if_unused)

    @disable_compile
    def _before_model(self, _module: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        # Masks and labels are compared together with the tokens, in one synchronization.
        self._arguments = [] if self.is_paused else [*args, *kwargs.values()]

    @disable_compile
    def _warn_if_unused(self, *_: object) -> None:
        if not self.was_called and not self.is_paused:
            warnings.warn(
                "context_parallel: the model did not call its embedding, so every rank computed the"
                " full sequence; pass a module that it does call as embedding=",
                stacklevel=2,
            )

    @disable_compile
    def _before_embedding(self, module: nn.Module, args: Any, kwargs: dict[str, Any]) -> Any:
        if self.is_paused:
            return None
        arguments, self._arguments = [*args, *kwargs.values(), *self._arguments], []
        self.begin_call([x for x in arguments if isinstance(x, Tensor)])
        if isinstance(module, nn.Embedding) and args and args[0].dim() == 2:
            args = (self.shard(args[0]), *args[1:])  # Then not even the output has the full size.
        return args, kwargs

    @disable_compile
    def _after_embedding(self, module: nn.Module, _args: object, output: object) -> object:
        if self.is_paused:
            return output
        if not isinstance(output, Tensor) or output.dim() < 3:
            given = tuple(output.shape) if isinstance(output, Tensor) else type(output).__name__
            raise self.invalid(
                f"expected {type(module).__name__} to return a tensor of shape (batch_size,"
                f" seq_len, features), got {given}",
                "pass a module that does as embedding=",
            )
        return self.shard(output)

    def begin_call(self, batch: Sequence[Tensor]) -> list[Tensor]:
        """Check that the ranks agree on batch and weights, and share their random state.

        Returns:
            The tensors on the CPU as int64. Of a floating-point tensor, only a sample is returned.
        """
        exchange, axis = self.exchange, self.axis
        intercept_trl_head()  # TRL may have been imported since the conversion.
        if not self.was_called:
            check_fsdp_mesh(self.model, exchange, axis, "context_parallel")
            self.was_called = True
        parts = [_fingerprint(x) for x in (*batch, sample_weights(self.model))]
        # One concatenated copy costs only one synchronization.
        flat = torch.cat([x.flatten().to(parts[0].device) for x in parts]).cpu()
        copies = flat.split([x.numel() for x in parts])
        *values, weights = (x.view(like.shape) for x, like in zip(copies, parts, strict=True))
        if not is_replicated([*values, weights], exchange, axis):
            check_same_sample(values, exchange, axis, "context_parallel")
            raise different_weights(exchange, "context_parallel")
        share_random_state(exchange, axis, exchange.device)
        return values

    def invalid(self, problem: str, remedy: str) -> ArgumentError:
        """Return the error for a call that cannot be sharded."""
        here = self.exchange._communicator.here
        return ArgumentError(f"context_parallel: {problem} {here}; {remedy}")


def _fingerprint(x: Tensor) -> Tensor:
    """Return integers that are equal on the ranks that hold the same tensor."""
    if isinstance(x, ShardedTensor):
        return torch.empty(0, dtype=torch.int64, device=x.device)
    if x.is_floating_point():
        # An odd step does not keep hitting the same column.
        x = x.detach().flatten()[:: x.numel() // _SAMPLE_SIZE | 1].float()
        return x.contiguous().view(torch.int32).long()
    return x.long()
