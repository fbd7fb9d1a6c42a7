"""Computes a language model's loss in chunks of tokens, without materializing the full logits.

When the model is called with labels, its head returns ``DeferredLogits`` (see
``deferred_logits.py``), and the model's own loss code runs on them unchanged. Using their values
for anything other than cross-entropy raises an error. That means we don't need a list of supported
models, and no model can silently end up with the wrong loss. In the model's output, the logits are
replaced with ``_MissingLogits``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn, override

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.overrides import TorchFunctionMode

from ... import Exchange
from ...errors import ArgumentError
from .. import torch_internals as internals
from .._core import (
    RankAndSize,
    disable_compile,
    inline_or_skip,
    patch_method,
    pickled_class,
    pytree,
    rank_error,
    restore_method,
)
from ..overrides import Override
from ..sequence import SequenceConversion
from ..sharded.dispatch import Function
from ..torch_internals import PrivateAten
from .deferred_logits import DeferredLogits, cannot_fuse, defer_linear

aten = torch.ops.aten

# DDP, FSDP, accelerate and Lightning copy, move or cast every output, even unused ones, so these
# operators have to work on missing logits.
_COPY_OPS = {
    aten.alias.default,
    aten.clone.default,
    aten.detach.default,
    PrivateAten.to_copy.default,
}
# In inference mode, we see these operators before they're decomposed into the ones above.
_CASTS = {aten.to.device, aten.to.dtype, aten.to.dtype_layout, aten.to.other}
# These functions read a tensor's memory without calling an operator.
_READS_WITHOUT_OPERATOR = {Tensor.numpy, Tensor.__array__, Tensor.tolist}


def check_fusable(model: nn.Module) -> None:
    """Raise unless the model has a head that :func:`fuse_loss` can defer."""
    if not hasattr(_find_head(model), "out_features"):
        raise ArgumentError(
            "context_parallel: fused_loss=True expects get_output_embeddings() to return a linear"
            f" layer, but it doesn't for {type(model).__name__}. Pass fused_loss=False."
        )


def fuse_loss(conversion: SequenceConversion) -> None:
    """Make a model compute its training loss without materializing the logits, if given labels."""
    conversion.add_override(_FusedForward(conversion))


def _find_head(model: nn.Module) -> nn.Module | None:
    get_head = getattr(model, "get_output_embeddings", None)
    if get_head is None:
        return None
    head: nn.Module | None = get_head()
    return head


@pickled_class("parallel.fused_forward")
class _FusedForward(Override):
    """Overrides a model's ``forward`` to defer the head's output and leave out the logits."""

    def __init__(self, conversion: SequenceConversion) -> None:
        super().__init__(conversion.model, "forward")
        self.conversion = conversion

    @inline_or_skip
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not self._is_fused(args, kwargs):
            return self.original(*args, **kwargs)
        head = self._defer_head()
        try:
            output = self.original(*args, **kwargs)
        finally:
            _restore_head(head)
        return self._without_logits(output)

    @disable_compile
    def _is_fused(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bool:
        arguments = self.bind(args, kwargs)
        if arguments.get("labels") is None or self.conversion.is_paused:
            return False
        if torch.compiler.is_exporting():  # An exported program can only return real logits.
            return False
        if self.module.training:
            return True
        # Even in eval mode, treat the call as training if it needs gradients. from_pretrained
        # returns models in eval mode, and many scripts train without calling train().
        if not torch.is_grad_enabled():
            return False
        inputs = [x for x in arguments.values() if isinstance(x, Tensor)]
        return any(x.requires_grad for x in (*inputs, *self.module.parameters()))

    @disable_compile
    def _defer_head(self) -> nn.Module:
        """Patch the head for this call only, since PEFT or a vocabulary resize may replace it."""
        head = _find_head(self.module)
        assert head is not None
        patch_method(head, "forward", partial(_forward_deferred, self.conversion.exchange))
        return head

    @disable_compile
    def _without_logits(self, output: object) -> object:
        logits = getattr(output, "logits", None)
        if logits is not None and not isinstance(logits, DeferredLogits):
            problem = "the model doesn't use its linear head to compute the logits"
            raise cannot_fuse(self.conversion.exchange, problem)
        return pytree.tree_map_only(DeferredLogits, self._missing_logits, output)

    def _missing_logits(self, logits: DeferredLogits) -> _MissingLogits:
        exchange = self.conversion.exchange
        where = RankAndSize(rank=exchange.rank, size=exchange.size)
        return _MissingLogits(logits.shape, logits.dtype, logits.device, where)


class _MissingLogits(Tensor):
    """A placeholder for the logits in a fused call's output. Reading its values raises an error.

    We can't use None. transformers drops None fields, which would shift the positions of the later
    ones, and any loss term guarded by ``if logits is not None`` would silently disappear. Unlike
    ``DeferredLogits``, this tensor doesn't require grad or keep a reference to the hidden states or
    the model.
    """

    origin: RankAndSize  # Used to report the rank in errors.

    @staticmethod
    def __new__(
        cls, shape: Sequence[int], dtype: torch.dtype, device: torch.device, where: RankAndSize
    ) -> _MissingLogits:
        logits = internals.make_wrapper_subclass(cls, shape, dtype, device)
        logits.origin = where
        return logits

    @override
    def __repr__(self) -> str:  # type: ignore[override]
        return f"MissingLogits(shape={tuple(self.shape)}, dtype={self.dtype})"

    # Tensor's versions of these methods would try to access the data pointer.

    @override
    def __deepcopy__(self, memo: object) -> Tensor:
        return self.clone()

    @override
    def __reduce_ex__(self, protocol: object) -> tuple[object, ...]:
        return _MissingLogits, (self.shape, self.dtype, self.device, self.origin)

    @classmethod
    @override
    @disable_compile
    def __torch_function__(
        cls,
        func: Function,
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        if func in _READS_WITHOUT_OPERATOR:
            args[0].reject(func.__name__)
        with internals.disable_subclass_functions():
            return func(*args, **kwargs or {})

    @classmethod
    @override
    @disable_compile
    def __torch_dispatch__(  # type: ignore[override]
        cls,
        func: internals.Operator,
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        if func in _CASTS:
            return func.decompose(*args, **kwargs)
        logits = internals.leaves_of_type(_MissingLogits, (args, kwargs))[0]
        keeps_shape = func is aten.view.default and args[1] == list(logits.shape)
        if func not in _COPY_OPS and not keeps_shape:
            logits.reject(str(func))
        dtype = kwargs.get("dtype") or logits.dtype
        device = kwargs.get("device") or logits.device
        return _MissingLogits(logits.shape, dtype, device, logits.origin)

    def reject(self, function_name: str) -> NoReturn:
        """Raise an error because ``function_name`` needs the logits' values."""
        raise rank_error(
            self.origin,
            "context_parallel",
            f"{function_name} needs the logits, but with fused_loss=True, they aren't computed in"
            " a training call with labels",
            "Pass fused_loss=False. If you're only evaluating the model, you can instead call it in"
            " eval mode under torch.no_grad().",
        )


@disable_compile
def _forward_deferred(
    where: Exchange, head: nn.Module, forward: Function, /, *args: object, **kwargs: object
) -> object:
    with _DeferLinear(head, where):
        return forward(*args, **kwargs)


@disable_compile
def _restore_head(head: nn.Module) -> None:
    restore_method(head, "forward")


@dataclass(eq=False)
class _DeferLinear(TorchFunctionMode):
    """Defers every linear projection to the vocabulary size. With LoRA, the head has two."""

    head: nn.Module
    where: Exchange

    @override
    def __torch_function__(
        self,
        func: Function,
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        if func is not F.linear or kwargs:
            return func(*args, **kwargs)
        hidden, weight, *optional_bias = args
        if len(weight) != self.head.out_features:
            return func(*args)

        parameters: list[Tensor] = [weight]
        parameters += [bias for bias in optional_bias if bias is not None]
        if any(isinstance(module, FSDPModule) for module in self.head.modules()):
            # Clone the parameters, because FSDP frees them as soon as the head returns.
            parameters = [parameter.clone() for parameter in parameters]
        return defer_linear(hidden, parameters, self.where)
