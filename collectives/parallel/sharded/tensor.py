"""Defines ``ShardedTensor``, which has the full tensor's shape but stores only one shard."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple, override

import torch
from torch import Tensor

from ...errors import CollectivesError
from .. import torch_internals as internals
from .._core import disable_compile, inside_backward, rank_error
from ..torch_internals import Operator
from .dispatch import Function, NoRuleError, call_function, call_operator
from .layout import Layout

# A meta tensor of this size is big enough for any view, and doesn't use any memory.
_META_STORAGE_SIZE = 2**48

# The text that completes "The rule needs ..." in a GatherWarning when all of a rule's sharded
# operands are deferred views.
FULL_ROWS = (
    "a tensor sharded into complete rows, but an earlier view or reshape cut across the shards"
)


class Geometry(NamedTuple):
    """The shape, strides, offset and dtype that a tensor would have in a single process.

    We can't derive the full tensor's strides from a shard, because a shard with fewer than two rows
    doesn't have a meaningful stride. So we store them explicitly. They're the same on all ranks.
    """

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int
    dtype: torch.dtype

    def meta(self) -> Tensor:
        """Return a meta tensor with this geometry."""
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
    """The data that a ``ShardedTensor`` stores on one rank.

    Most sharded tensors are *split* tensors, meaning that ``layout`` describes them and ``views``
    is empty. The rest are *deferred views*, such as a diagonal, where a rank's elements don't form
    complete rows. For those, ``local`` and ``layout`` describe the view's base instead.

    Attributes:
        local: This rank's rows, with the same memory order as the full tensor.
        layout: Which rank owns each row.
        base: For a deferred view, the geometry of its base.
        views: The functions that turn the base into the view. To read the view, we gather the base
            and apply them. Writes are copied back.
        has_gaps: Whether slicing with a step left gaps in memory. The gaps differ in size across
            ranks, so a reshape could be a view on some ranks but not on others.
    """

    local: Tensor
    layout: Layout
    base: Geometry | None = None
    views: tuple[Callable[[Tensor], Tensor], ...] = ()
    has_gaps: bool = False


class ShardedTensor(Tensor):
    """A tensor that behaves like the full tensor, although each rank only stores some of its rows.

    The first time a process creates one, the library wraps two PyTorch functions and adds a check
    to torchmetrics (see :func:`metric_sync_fn`).

    You get sharded tensors from :func:`shard`, from :func:`from_local`, and from models converted
    with :func:`domain_parallel` or :func:`context_parallel`. Every operation gives the same values
    and gradients as in a single process. Local operations, stencils and reductions keep the tensor
    sharded. Other operations gather their inputs, and :func:`set_gather_debug_mode` controls how
    that's reported. A result with no sharded dimension, such as a loss, is a plain tensor.

    All ranks that share the tensor must run the same operations on it and compute the same loss.
    Any plain tensor you combine it with must be identical on those ranks, and a check raises
    ``ExchangeMismatch`` if it isn't. The check communicates and covers every value, with a 5%
    tolerance for floats. It skips parameters, Python numbers and 0-D tensors. On GPUs, it only
    covers a converted model's first three training and evaluation steps. After ``backward()``, the
    **mean** of a parameter's ``grad`` across ranks, which is what DDP computes, equals the
    single-process gradient.

    Unlike with ``DTensor``, :func:`to_local` and :func:`full_tensor` are functions rather than
    methods. They also accept plain tensors, which is what you get instead of sharded ones when
    running on a single rank.

    A sharded tensor doesn't have its own storage, so ``data_ptr``, DLPack, ``plain.data = y`` and
    ``torch.distributed`` collectives raise an error. So do forward-mode AD, ``torch.func`` and
    double backward through ring attention. On GPUs, wrap any other ``create_graph=True`` call in
    ``torch.autograd.set_multithreading_enabled(False)``. ``numpy()`` returns a read-only copy. See
    :func:`shard` for an example.
    """

    # Use a slot, because other tensor subclasses copy and replace their instances' __dict__.
    __slots__ = ("_contents",)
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
        pass  # torch.Tensor(x) calls __init__ again, on an alias of x.

    # Without disable_compile, Dynamo would compile fragments of the rules and lose gradients.
    @classmethod
    @override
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
        # cls combines ShardedTensor with another tensor subclass (see _mixed_class). Convert the
        # results to that subclass, as Tensor.__torch_function__ would.
        convert_result = vars(Tensor)["__torch_function__"].__func__
        return convert_result(_unmixed_class(cls), lambda: result, ())

    @classmethod
    @override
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

    @override
    def __repr__(self) -> str:  # type: ignore[override]
        # Don't show the values, since printing has to work when only one rank does it.
        sharding = "deferred view"
        if is_split(self):
            splits = sorted(self._contents.layout.splits.items())
            counts = {self.dim() + dim: split.counts for dim, split in splits}
            sharding = f"rows per rank={counts}"
        return f"ShardedTensor(shape={tuple(self.shape)}, dtype={self.dtype}, {sharding})"

    @override
    def __format__(self, format_spec: str) -> str:
        if self.dim() == 0:
            return format(self.item(), format_spec)
        return format(repr(self), format_spec)

    def __copy__(self) -> Tensor:
        return self.detach().requires_grad_(self.requires_grad)

    @override
    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        copy = self.detach().clone()
        copy.requires_grad_(self.requires_grad)
        if self.is_leaf and self.grad is not None:
            copy.grad = self.grad.clone()
        return copy

    @override
    def as_subclass(self, cls: type[Tensor]) -> Any:
        """Return an alias that is an instance of both ``cls`` and ``ShardedTensor``."""
        with internals.disable_subclass_functions():
            alias = self[...]
        alias.__class__ = _mixed_class(cls)
        return alias


# Libraries such as opt_einsum look at an array's __module__ to choose between PyTorch and NumPy, so
# instances use a subclass that claims to be from torch. The public class keeps its real module, so
# that pickle and the docs can find it.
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
    """Invert :func:`_mixed_class`, giving the class a tensor would have in a single process."""
    if cls is _INSTANCE_CLASS:
        return Tensor
    if issubclass(cls, ShardedTensor):
        return cls.__bases__[0]
    return cls


def with_class_of(x: Tensor, source: Tensor) -> Tensor:
    """Copy ``source``'s tensor subclass (ignoring ``ShardedTensor``) and attributes to ``x``."""
    cls = _unmixed_class(type(source))
    if cls is not Tensor:
        x = x.as_subclass(cls)
        x.__dict__.update(source.__dict__)
    return x


# The patches stay in effect for as long as these objects are alive.
_torch_patches: list[object] = []
_torch_patches_lock = threading.Lock()


def _patch_torch() -> None:
    """Patch the two places where PyTorch would silently mishandle a sharded tensor.

    We do this when the first sharded tensor is created, so that importing the library has no side
    effects. Neither patch affects calls that don't involve a sharded tensor.
    """
    with _torch_patches_lock:
        if not _torch_patches:
            internals.pass_weight_of_l1_loss(ShardedTensor)
            _torch_patches.append(internals.restrict_data_assignment(ShardedTensor))


def is_split(x: object) -> bool:
    """Return whether ``x`` is sharded and isn't a deferred view. See :class:`Contents`."""
    return isinstance(x, ShardedTensor) and not x._contents.views


def layout_of(x: object) -> Layout:
    """Return a split tensor's layout. For anything else, raise ``NoRuleError``."""
    if not isinstance(x, ShardedTensor):
        raise NoRuleError("its main input to be the sharded one")
    if x._contents.views:
        raise NoRuleError(FULL_ROWS)
    return x._contents.layout


def contents_of(x: Tensor, *, write: bool = False) -> Contents:
    """Return a sharded tensor's contents. Pass ``write=True`` if you'll modify its local rows."""
    assert isinstance(x, ShardedTensor)
    contents = x._contents
    if write and not contents.local.is_inference():
        # Function rules save the local tensor for backward, so autograd has to see the write.
        torch.autograd.graph.increment_version(contents.local)
    return contents


def unsupported(
    x: Tensor,
    problem: str,
    hint: str = (
        "Replace the sharded tensor with a plain copy first: x ="
        " collectives.parallel.full_tensor(x). Changes to the copy won't affect the original."
    ),
) -> CollectivesError:
    """Return the error to raise if an operation can't give exact results for sharded ``x``."""
    exchange = contents_of(x).layout.exchange
    return rank_error(exchange, "ShardedTensor", problem, hint)


def keep_for_current_stream(values: Sequence[object]) -> None:
    """Keep any shards in ``values`` allocated until the current stream is done with them.

    Autograd does this for gradients computed on another stream, but it only sees the wrapper and
    not the shard inside.
    """
    for x in values:
        if isinstance(x, list):  # Operators such as cat take a list of tensors.
            keep_for_current_stream(x)
        elif isinstance(x, ShardedTensor) and x._contents.local.is_cuda:
            local = x._contents.local
            local.record_stream(torch.accelerator.current_stream(local.device))
