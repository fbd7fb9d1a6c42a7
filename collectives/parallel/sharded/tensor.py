"""The ``ShardedTensor`` class, and the tables in which the other modules register their rules.

An operation passes through two levels. A *function rule* runs above autograd, which derives its
backward. An *operator rule* runs below autograd, for a forward or backward ATen operator. A rule is
called with the function and its arguments. It raises ``NoRuleError``, before it writes anything, to
pass the call to the next level. The last level gathers, so a missing rule never changes a result.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ...errors import CollectivesError
from ...utils import torch_internals as internals
from ...utils.compiler import disable_compile
from ...utils.reporting import rank_error
from .gather_debug import current_operation

if TYPE_CHECKING:
    from .layout import Layout

Function = Callable[..., Any]
Rule = TypeVar("Rule", bound=Function)

_FUNCTION_RULES: dict[object, Function] = {}
_OPERATOR_RULES: dict[str, list[Function]] = {}


class NoRuleError(Exception):
    """Raised by a rule that does not apply to its arguments."""


def require(condition: object) -> None:
    """Pass the call to the next level unless ``condition`` holds."""
    if not condition:
        raise NoRuleError


def function_rule(*functions: object) -> Callable[[Rule], Rule]:
    """Register a rule for torch functions. The key "<any>" stands for all other functions."""

    def register(rule: Rule) -> Rule:
        _FUNCTION_RULES.update(dict.fromkeys(functions, rule))
        return rule

    return register


def operator_rule(*names: str) -> Callable[[Rule], Rule]:
    """Register a rule for ATen operators, whose names are separated by spaces.

    The rules of an operator are tried in order of registration, followed by those for its kind,
    such as "<view>" or "<pointwise>", and for "<any>".
    """

    def register(rule: Rule) -> Rule:
        for name in " ".join(names).split():
            _OPERATOR_RULES.setdefault(name, []).append(rule)
        return rule

    return register


class Geometry(NamedTuple):
    """The metadata of the whole tensor. That of a shard is ambiguous if it has under two rows."""

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int
    dtype: torch.dtype

    def meta(self) -> Tensor:
        """Return a tensor without data that has this geometry."""
        storage = torch.empty(2**48, dtype=self.dtype, device="meta")
        return storage.as_strided(self.shape, self.stride, self.offset)


def geometry_of(x: Tensor) -> Geometry:
    """Return the geometry of any strided tensor."""
    return Geometry(tuple(x.shape), x.stride(), int(x.storage_offset()), x.dtype)


class Shard(NamedTuple):
    """The contents of a ``ShardedTensor``.

    Attributes:
        local: This rank's rows. Their dimensions have the same order in memory as the tensor's.
        layout: The owners of all rows.
        base: For a view that no layout describes, such as a diagonal, the geometry of the tensor
            that ``local`` and ``layout`` do describe.
        views: The functions that lead from that tensor to the view. Reading the view gathers the
            base and applies them, and writes are copied back.
        has_gaps: Whether a slice with a step has left gaps whose size differs between ranks.
    """

    local: Tensor
    layout: Layout
    base: Geometry | None = None
    views: tuple[Callable[[Tensor], Tensor], ...] = ()
    has_gaps: bool = False


class ShardedTensor(Tensor):
    """A tensor that behaves like the whole tensor, but of which each rank stores only some rows.

    Instances come from :func:`shard` and from models converted by :func:`domain_parallel` or
    :func:`context_parallel`. Every operation returns the values and gradients of a single process.
    Operations that are local, stencils or reductions stay sharded. The others gather their inputs,
    which :func:`set_gather_debug_mode` reports. A result without a sharded dimension, such as a
    loss, is a plain tensor.

    All ranks that share the tensor must run the same operations on it, and compute the same loss.
    A plain tensor that is combined with it must be equal on these ranks. After ``backward()``, the
    **mean** of a parameter's ``grad`` over the ranks, which DDP computes, is that of one process.

    The tensor has no memory of its own, so ``data_ptr`` and DLPack raise an error. So do
    forward-mode AD and ``torch.func``. See :func:`shard` for an example.
    """

    __slots__ = ("_shard",)  # Other subclasses copy and replace the __dict__ of their instances.
    _shard: Shard

    @staticmethod
    def __new__(cls, shard: Shard, geometry: Geometry) -> ShardedTensor:  # noqa: D102
        x = internals.make_wrapper_subclass(cls, *geometry, shard.local.device)
        x._shard = shard
        return x

    def __init__(self, *_: object) -> None:
        pass  # torch.Tensor(x) calls this again, on an alias of x.

    # Dynamo would otherwise compile fragments of the rules, and lose gradients.
    @classmethod
    @disable_compile
    def __torch_function__(
        cls, func: Function, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = _call_function(func, args, kwargs or {})
        if cls is ShardedTensor or func in torch.overrides.get_default_nowrap_functions():
            return result
        # The other base class of a mixed class expects what Tensor does: results of its own type.
        convert: Any = Tensor.__torch_function__
        return convert.__func__(cls.__bases__[0], lambda: result, ())

    @classmethod
    @disable_compile
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        *rules, fallback = _rules_of_operator(func)
        kwargs, token = kwargs or {}, current_operation.set(func)
        is_grad_enabled = torch.is_grad_enabled()
        try:
            with internals.inside_torch_dispatch():
                for rule in rules:
                    with suppress(NoRuleError):
                        return rule(func, *args, **kwargs)
                # Some kernels, such as that of LSTM, prepare their backward only in grad mode.
                with torch.set_grad_enabled(is_grad_enabled):
                    return fallback(func, *args, **kwargs)
        finally:
            current_operation.reset(token)

    def __repr__(self) -> str:  # type: ignore[override]
        # Printing must work on one rank, so it cannot show values.
        splits = sorted(self._shard.layout.splits.items())
        rows = {self.dim() + dim: split.counts for dim, split in splits}
        sharding = "a view of sharded rows" if self._shard.views else f"rows per rank={rows}"
        return f"ShardedTensor(shape={tuple(self.shape)}, dtype={self.dtype}, {sharding})"

    def __format__(self, format_spec: str) -> str:
        return format(self.item() if self.dim() == 0 else repr(self), format_spec)

    def __copy__(self) -> Tensor:
        return self.detach().requires_grad_(self.requires_grad)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        copy = self.detach().clone().requires_grad_(self.requires_grad)
        if self.is_leaf and self.grad is not None:
            copy.grad = self.grad.clone()
        return copy

    def as_subclass(self, cls: Any) -> Any:
        """Return an alias that is an instance of ``cls`` as well as of ``ShardedTensor``."""
        with internals.disable_subclass_functions():
            alias = self[...]
        alias.__class__ = ShardedTensor if cls in (Tensor, ShardedTensor) else _mixed_class(cls)
        return alias


_DATA_ASSIGNMENT_GUARD = internals.restrict_data_assignment(ShardedTensor)


@lru_cache(maxsize=64)
def _mixed_class(cls: type) -> type:
    """Combine ``ShardedTensor`` with a subclass that carries metadata, such as MONAI's."""
    if issubclass(cls, ShardedTensor):
        return cls
    return type(f"Sharded{cls.__name__}", (cls, ShardedTensor), {})


def with_class_of(x: Tensor, source: Tensor) -> Tensor:
    """Give ``x`` the subclass and the attributes of ``source``, not counting ``ShardedTensor``."""
    cls = type(source).__bases__[0] if isinstance(source, ShardedTensor) else type(source)
    if cls is not Tensor:
        x = x.as_subclass(cls)
        x.__dict__.update(source.__dict__)
    return x


# These Python functions call others that have rules: directly, or by recomputing a checkpoint.
_CALLS_OTHER_FUNCTIONS = (
    Tensor.backward,
    torch.autograd.backward,
    torch.autograd.grad,
    F.multi_head_attention_forward,
)


def _call_function(func: Function, args: Any, kwargs: dict[str, Any]) -> Any:
    if func in _CALLS_OTHER_FUNCTIONS:
        return internals.without_torch_function_check(func)(*args, **kwargs)
    if func is F.l1_loss and "weight" not in kwargs:
        kwargs = {**kwargs, "weight": internals.dropped_argument(func, "weight")}
    with internals.disable_subclass_functions():
        if rule := _FUNCTION_RULES.get(func):
            token = current_operation.set(func)
            try:
                with suppress(NoRuleError):
                    return _call_function_rule(rule, func, args, kwargs)
            finally:
                current_operation.reset(token)
        return _FUNCTION_RULES["<any>"](func, *args, **kwargs)


def _call_function_rule(rule: Function, func: Function, args: Any, kwargs: Any) -> Any:
    options = {("dim" if name == "axis" else name): value for name, value in kwargs.items()}
    if "input" in options and not args:
        args = (options.pop("input"),)
    require(options.pop("out", None) is None)
    try:
        return rule(func, *args, **options)
    except TypeError:
        try:
            inspect.signature(rule).bind(func, *args, **options)
        except TypeError:
            raise NoRuleError from None  # The rule is for another overload.
        raise


@lru_cache(maxsize=4096)
def _rules_of_operator(func: Any) -> list[Function]:
    name, kinds = func.overloadpacket.__name__, []
    if internals.is_composite(func):  # Only in inference mode do these reach the subclass.
        return [internals.call_composite]
    if func.namespace == "aten" and not internals.has_out_argument(func):
        kinds = [name]
        if torch.Tag.inplace_view in func.tags:
            kinds.append("<inplace_view>")
        elif func.is_view:
            kinds.append("<view>")
        elif (
            torch.Tag.pointwise in func.tags and torch.Tag.nondeterministic_seeded not in func.tags
        ):
            kinds.append("<pointwise>")
    return [rule for kind in [*kinds, "<any>"] for rule in _OPERATOR_RULES.get(kind, ())]


def is_split(x: object) -> bool:
    """Return whether ``x`` is a sharded tensor that a layout describes."""
    return isinstance(x, ShardedTensor) and not x._shard.views


def layout_of(x: object) -> Layout:
    """Return the layout of a split tensor, or pass the call to the next level."""
    if not isinstance(x, ShardedTensor) or x._shard.views:
        raise NoRuleError
    return x._shard.layout


def common_layout(operands: Sequence[object], shape: Sequence[int]) -> Layout:
    """Combine the splits of the operands that fit a result of ``shape``. Earlier ones win."""
    layouts = [layout_of(x).matching(shape) for x in operands if is_split(x)]
    require(any(layout.splits for layout in layouts))
    result, *others = [layout for layout in layouts if layout.splits]
    for layout in others:
        result = result.extended(layout)
    return result


def negative_dims(x: Tensor, dim: Any) -> list[int]:
    """Normalize a ``dim`` argument. As in reductions, None and () stand for all dimensions."""
    dims = [] if dim is None else list(dim) if isinstance(dim, Sequence) else [dim]
    require(all(hasattr(d, "__index__") and -x.dim() <= d < x.dim() for d in dims))
    negative = [range(-x.dim(), 0)[d] for d in dims or range(x.dim())]
    require(len(set(negative)) == len(negative))
    return negative


def unsupported(x: ShardedTensor, problem: str, remedy: str = "") -> CollectivesError:
    """Return the error for an operation that cannot be exact on a sharded tensor."""
    remedy = remedy or "call collectives.parallel.gather on the tensor first"
    exchange = x._shard.layout.exchange
    return rank_error(exchange, "ShardedTensor", problem, remedy)
