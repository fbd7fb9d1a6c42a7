"""Defines ``ShardedTensor``, which has the full tensor's shape but stores only one shard."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from .. import torch_internals as internals
from .._core import disable_compile, inside_backward, rank_error
from .dispatch import Function, NoRuleError, call_function, call_operator

if TYPE_CHECKING:
    from ...errors import CollectivesError
    from ..torch_internals import Operator
    from .layout import Layout

# A meta tensor of this many elements has room for any view. It takes no memory.
_META_STORAGE_SIZE = 2**48


class Geometry(NamedTuple):
    """The shape, strides, offset and dtype that a tensor has in a single process.

    A shard with fewer than two rows has no meaningful stride, so the strides of the full tensor
    cannot be derived from it. They are therefore stored, and are the same on all ranks.
    """

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int
    dtype: torch.dtype

    def meta(self) -> Tensor:
        """Return a tensor without data that has this geometry."""
        storage = torch.empty(_META_STORAGE_SIZE, dtype=self.dtype, device="meta")
        return storage.as_strided(self.shape, self.stride, self.offset)


def geometry_of(x: Tensor) -> Geometry:
    """Return the geometry of any strided tensor."""
    return Geometry(
        shape=tuple(x.shape),
        stride=x.stride(),
        offset=int(x.storage_offset()),
        dtype=x.dtype,
    )


class Contents(NamedTuple):
    """What a ``ShardedTensor`` holds on one rank.

    Most tensors are *split*: ``layout`` describes them, and ``views`` is empty. The others are
    *deferred views*, such as a diagonal, in which a rank's elements do not form whole rows. There,
    ``local`` and ``layout`` describe the base of the view instead.

    Attributes:
        local: This rank's rows. Their dimensions have the same order in memory as the tensor's.
        layout: The owners of all rows.
        base: The geometry of the base of a deferred view.
        views: The functions that lead from that base to the view. Reading the view gathers the
            base and applies them, and writes are copied back.
        has_gaps: Whether a slice with a step has left gaps in memory. Their size differs between
            the ranks, so a reshape could be a view on some ranks, but not on others.
    """

    local: Tensor
    layout: Layout
    base: Geometry | None = None
    views: tuple[Callable[[Tensor], Tensor], ...] = ()
    has_gaps: bool = False


class ShardedTensor(Tensor):
    """A tensor that behaves like the full tensor, but of which each rank stores only some rows.

    The first one that a process creates wraps two functions of PyTorch, and adds a check to
    torchmetrics; see :func:`metric_sync_fn`.

    Instances come from :func:`shard`, from :func:`from_local`, and from models that are converted
    by :func:`domain_parallel` or :func:`context_parallel`. Every operation returns the values and
    gradients of a single process. Operations that are local, stencils or reductions stay sharded.
    The others gather their inputs, which :func:`set_gather_debug_mode` reports. A result without a
    sharded dimension, such as a loss, is a plain tensor.

    All ranks that share the tensor must run the same operations on it, and compute the same loss.
    A plain tensor that is combined with it must be equal on these ranks. After ``backward()``, the
    **mean** of a parameter's ``grad`` over the ranks, which DDP computes, is that of one process.

    Unlike for ``DTensor``, :func:`to_local` and :func:`full_tensor` are functions. They also accept
    the plain tensors that take the place of sharded ones on a single rank.

    The tensor has no memory of its own, so ``data_ptr`` and DLPack raise an error. So do
    forward-mode AD and ``torch.func``. ``numpy()`` returns a read-only copy. See :func:`shard` for
    an example.
    """

    __slots__ = ("_contents",)  # Other subclasses copy and replace the __dict__ of their instances.
    _contents: Contents

    @staticmethod
    def __new__(cls, contents: Contents, geometry: Geometry) -> ShardedTensor:  # noqa: D102
        if not _torch_patches:
            _patch_torch()
        x = internals.make_wrapper_subclass(
            _INSTANCE_CLASS,
            shape=geometry.shape,
            stride=geometry.stride,
            offset=geometry.offset,
            dtype=geometry.dtype,
            device=contents.local.device,
        )
        x._contents = contents
        return x

    def __init__(self, *_: object) -> None:
        pass  # torch.Tensor(x) calls this again, on an alias of x.

    # Without disable_compile, Dynamo would compile fragments of the rules, and lose gradients.
    @classmethod
    @disable_compile
    def __torch_function__(
        cls,
        func: Function,
        _types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        result = call_function(func, args, kwargs or {})
        if cls is _INSTANCE_CLASS:
            return result
        if func in torch.overrides.get_default_nowrap_functions():
            return result
        # The other base of a mixed class expects what Tensor does: results of its own type.
        convert_result = vars(Tensor)["__torch_function__"].__func__
        return convert_result(_unmixed_class(cls), lambda: result, ())

    @classmethod
    @disable_compile
    def __torch_dispatch__(  # type: ignore[override]
        cls,
        func: Operator,
        _types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        if inside_backward():
            keep_for_current_stream(args)
        return call_operator(func, args, kwargs or {})

    def __repr__(self) -> str:  # type: ignore[override]
        # Printing must work on one rank, so it cannot show values.
        sharding = "a view of sharded rows"
        if is_split(self):
            splits = sorted(self._contents.layout.splits.items())
            counts = {self.dim() + dim: split.counts for dim, split in splits}
            sharding = f"rows per rank={counts}"
        return f"ShardedTensor(shape={tuple(self.shape)}, dtype={self.dtype}, {sharding})"

    def __format__(self, format_spec: str) -> str:
        if self.dim() == 0:
            return format(self.item(), format_spec)
        return format(repr(self), format_spec)

    def __copy__(self) -> Tensor:
        return self.detach().requires_grad_(self.requires_grad)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        copy = self.detach().clone()
        copy.requires_grad_(self.requires_grad)
        if self.is_leaf and self.grad is not None:
            copy.grad = self.grad.clone()
        return copy

    def as_subclass(self, cls: type[Tensor]) -> Any:
        """Return an alias that is an instance of ``cls`` as well as of ``ShardedTensor``."""
        with internals.disable_subclass_functions():
            alias = self[...]
        alias.__class__ = _mixed_class(cls)
        return alias


# Libraries such as opt_einsum choose between torch and NumPy by the module of an array's class.
# The public class keeps its true module, by which pickle and the documentation find it.
_INSTANCE_CLASS: type[ShardedTensor] = type(
    "ShardedTensor", (ShardedTensor,), {"__module__": "torch", "__slots__": ()}
)


@lru_cache(maxsize=64)
def _mixed_class(cls: type[Tensor]) -> type[ShardedTensor]:
    """Combine ``ShardedTensor`` with a subclass that carries metadata, such as MONAI's."""
    if cls in (Tensor, ShardedTensor):
        return _INSTANCE_CLASS
    if issubclass(cls, ShardedTensor):
        return cls
    return type(f"Sharded{cls.__name__}", (cls, _INSTANCE_CLASS), {"__module__": cls.__module__})


def _unmixed_class(cls: type[Tensor]) -> type[Tensor]:
    """Invert :func:`_mixed_class`: return the class that a tensor would have in one process."""
    if cls is _INSTANCE_CLASS:
        return Tensor
    if issubclass(cls, ShardedTensor):
        return cls.__bases__[0]
    return cls


def with_class_of(x: Tensor, source: Tensor) -> Tensor:
    """Give ``x`` the subclass and the attributes of ``source``, not counting ``ShardedTensor``."""
    cls = _unmixed_class(type(source))
    if cls is not Tensor:
        x = x.as_subclass(cls)
        x.__dict__.update(source.__dict__)
    return x


# The patches last as long as these objects do.
_torch_patches: list[object] = []
_torch_patches_lock = threading.Lock()


def _patch_torch() -> None:
    """Close the two gaps through which torch would silently mistreat a sharded tensor.

    This happens when the first sharded tensor is created, so that importing changes nothing.
    Neither patch affects a call without a sharded tensor.
    """
    with _torch_patches_lock:
        if not _torch_patches:
            internals.pass_weight_of_l1_loss(ShardedTensor)
            _torch_patches.append(internals.restrict_data_assignment(ShardedTensor))


def is_split(x: object) -> bool:
    """Return whether ``x`` is a sharded tensor that a layout describes. See :class:`Contents`."""
    return isinstance(x, ShardedTensor) and not x._contents.views


def layout_of(x: object) -> Layout:
    """Return the layout of a split tensor. For anything else, pass the call on to the next rule."""
    if not isinstance(x, ShardedTensor):
        raise NoRuleError("its main input to be the sharded one")
    if x._contents.views:
        raise NoRuleError("whole rows, but an earlier view or reshape has cut across the shards")
    return x._contents.layout


def contents_of(x: Tensor, *, write: bool = False) -> Contents:
    """Return the contents of a sharded tensor. Pass ``write`` before modifying its local rows."""
    assert isinstance(x, ShardedTensor)
    contents = x._contents
    if write and not contents.local.is_inference():
        # Function rules save the local tensor for backward, and autograd must notice the write.
        torch.autograd.graph.increment_version(contents.local)
    return contents


def unsupported(
    x: Tensor, problem: str, hint: str = "call collectives.parallel.full_tensor on it first"
) -> CollectivesError:
    """Return the error for an operation that cannot be exact on the sharded tensor ``x``."""
    exchange = contents_of(x).layout.exchange
    return rank_error(exchange, "ShardedTensor", problem, hint)


def keep_for_current_stream(values: Sequence[object]) -> None:
    """Keep the shards among some values allocated until the current stream has finished with them.

    Autograd does this for a gradient that another stream has computed, but sees only the wrapper.
    """
    for x in values:
        if isinstance(x, list):  # This is an argument of an operator such as cat.
            keep_for_current_stream(x)
        elif isinstance(x, ShardedTensor) and x._contents.local.is_cuda:
            local = x._contents.local
            local.record_stream(torch.accelerator.current_stream(local.device))
