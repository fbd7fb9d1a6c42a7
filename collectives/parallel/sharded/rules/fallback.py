"""Handles operations that have no rule, by gathering their inputs or raising an error."""

from __future__ import annotations

from itertools import repeat
from typing import Any, NamedTuple

import torch
from numpy.typing import NDArray
from torch import Tensor

from ... import torch_internals as internals
from ..._core import pytree, see_docs
from ...torch_internals import Operator
from ..dispatch import Function, OpCategory, function_rule, operator_rule, require
from ..gather_debug import report_gather
from ..local import full_tensor, gather_base_and_view, order_of, replicate, wrap
from ..tensor import ShardedTensor, contents_of, is_split, unsupported, with_class_of
from ..transfer import redistribute

aten = torch.ops.aten


# ---- functions without a rule --------------------------------------------------------------------


@function_rule(OpCategory.ANY)
def _call(func: Function, /, *args: object, **kwargs: object) -> object:
    """Call a function as usual, leaving it to the operator rules.

    If an argument is a plain tensor, we make sure that its gradient is also a plain tensor rather
    than a sharded one.
    """
    # Fast path: most calls, such as x.shape, x.relu() and x + y, only involve sharded tensors.
    has_only_sharded = not kwargs and all(map(isinstance, args, repeat(ShardedTensor)))
    if has_only_sharded or not torch.is_grad_enabled():
        return func(*args, **kwargs)
    aliases = [_with_plain_gradient(arg) for arg in args]
    options = dict(kwargs)
    for name, option in kwargs.items():
        if name != "out":
            options[name] = _with_plain_gradient(option)
    result = func(*aliases, **options)
    # An in-place function must return the original tensor, not our alias.
    if args and result is aliases[0]:
        return args[0]
    return result


def _with_plain_gradient(x: Any) -> object:
    """Return an alias of the plain tensor ``x``. In backward, gather the gradient for ``x``."""
    container = type(x)
    if container in (list, tuple):
        items = map(_with_plain_gradient, x)
        return container(items)
    is_plain_tensor = isinstance(x, Tensor) and not isinstance(x, ShardedTensor)
    if not is_plain_tensor or not x.requires_grad:
        return x
    if x.layout != torch.strided or x.dim() == 0:
        return x
    alias = x[...]  # Unlike view_as, indexing supports sparse gradients.
    alias.register_hook(full_tensor)
    return alias


# ---- operators without a rule --------------------------------------------------------------------


class _Gathered(NamedTuple):
    """A sharded argument and the plain tensor that replaces it.

    Attributes:
        original: The sharded argument.
        base: The full tensor described by ``original``'s layout.
        plain: The values of ``original``, as a view of ``base``.
    """

    original: ShardedTensor
    base: Tensor
    plain: Tensor


@operator_rule(OpCategory.ANY)
def _run_gathered(func: Operator, /, *args: object, **kwargs: object) -> object:
    """Run an operator on full tensors, copy back any in-place changes, and shard the results."""
    # If a tensor is passed twice, only gather it once so that the two arguments still alias.
    sharded = {id(x): x for x in internals.leaves_of_type(ShardedTensor, (args, kwargs))}
    first = next(iter(sharded.values()))
    _reject_if_memory_matters(func, first)
    for x in sharded.values():
        contents = contents_of(x)
        report_gather(contents.local, contents.layout)
    gathered = {key: _gather(x) for key, x in sharded.items()}

    def to_plain(x: ShardedTensor) -> Tensor:
        return gathered[id(x)].plain

    plain_args, plain_kwargs = pytree.tree_map_only(ShardedTensor, to_plain, (args, kwargs))
    result = func(*plain_args, **plain_kwargs)

    written_arguments = internals.written_arguments(func, args, kwargs)
    written = pytree.tree_leaves(written_arguments)
    is_only_write = len(written) == 1
    for x in written:
        if isinstance(x, ShardedTensor):
            argument = gathered[id(x)]
            _write_back(func, argument, is_only_write=is_only_write)

    originals = {}
    for argument in gathered.values():
        originals[id(argument.plain)] = argument.original

    def to_result(y: Tensor) -> Tensor:
        # In-place operators return the argument they modified.
        is_written_argument = any(y is x for x in written)
        if is_written_argument:
            return y
        if written and id(y) in originals:
            return originals[id(y)]
        return _shard_like(y, first)

    return pytree.tree_map_only(Tensor, to_result, result)


def _reject_if_memory_matters(func: Operator, x: ShardedTensor) -> None:
    """Reject operators that use an argument's memory without declaring that in their schema."""
    is_collective = "c10d" in func.namespace
    if is_collective or func is aten.is_set_to.default:
        hint = (
            "A sharded tensor already behaves like the full tensor. To combine it across"
            " data-parallel replicas, run the collective on a copy from"
            " collectives.parallel.full_tensor, over the data-parallel group only. If it's a buffer"
            " that DDP is broadcasting, store it in a plain attribute instead, which leaves it out"
            " of the state_dict."
        )
        raise unsupported(x, f"{func.overloadpacket} needs a plain tensor", hint)


def _gather(x: ShardedTensor) -> _Gathered:
    base, view = gather_base_and_view(x)
    # Autograd isn't recording here, but some kernels check requires_grad to decide what to return.
    plain = view.detach().requires_grad_(x.requires_grad)
    return _Gathered(original=x, base=base, plain=plain)


def _write_back(func: Operator, argument: _Gathered, *, is_only_write: bool) -> None:
    """After ``func`` modifies a gathered argument, copy this rank's rows back to its shard."""
    x = argument.original
    if argument.plain.shape != x.shape:
        raise unsupported(x, f"{func.overloadpacket} cannot resize its output")
    if is_only_write or is_split(x):
        contents = contents_of(x, write=True)
        layout = contents.layout
        rows = redistribute(argument.base, layout.unsharded(), layout)
        contents.local.copy_(rows)
    else:
        # Copying back the entire base would overwrite changes made through its other views.
        x.copy_(argument.plain)


def _shard_like(y: Tensor, x: ShardedTensor) -> Tensor:
    """Shard a result like the input ``x`` if their shapes are similar.

    Guessing is safe because any layout gives correct results.
    """
    if not is_split(x) or y.dim() != x.dim():
        return y
    if y.layout != torch.strided or y.is_quantized:
        return y
    layout = contents_of(x).layout.matching(y.shape)
    if not layout.splits:
        return y
    rows = redistribute(y, layout.unsharded(), layout)
    return wrap(rows.clone(), layout, order_of(y))


# ---- operators that don't read values ------------------------------------------------------------


@operator_rule(aten.is_same_size)
def _is_same_size(_: Operator, x: Tensor, other: Tensor) -> bool:
    return x.shape == other.shape


@operator_rule(aten.is_pinned, aten.record_stream)
def _local_memory(func: Operator, x: Tensor, *args: object, **kwargs: object) -> object:
    return func(contents_of(x).local, *args, **kwargs)


# ---- methods that read memory without calling an operator ----------------------------------------


@function_rule(
    Tensor.data_ptr,
    Tensor.const_data_ptr,
    Tensor.untyped_storage,
    Tensor.storage,
    Tensor.share_memory_,
    Tensor.__dlpack__,
)
def _reject_memory_access(func: Function, x: Tensor, /, *args: object, **kwargs: object) -> None:
    hint = (
        "If you only need to read it, call collectives.parallel.full_tensor to get a plain copy."
        f" A custom kernel needs other changes. {see_docs('errors.md#custom-kernels')}"
    )
    raise unsupported(x, f"{func.__name__} needs a tensor with its own storage", hint)


def _gathered_copy(x: Tensor) -> Tensor:
    """Return the full tensor. Unlike ``full_tensor``, this reports the gather."""
    unsharded = contents_of(x).layout.unsharded()
    return replicate(x, unsharded)


@function_rule(Tensor.tolist, Tensor.__reduce_ex__)
def _convert(func: Function, x: Tensor, *args: object) -> object:
    copy = _gathered_copy(x.detach())
    copy = with_class_of(copy, x)
    copy.requires_grad_(x.requires_grad)
    return func(copy, *args)


@function_rule(Tensor.__float__, Tensor.__int__, Tensor.__index__, Tensor.__bool__, Tensor.item)
def _to_number(func: Function, x: Tensor) -> object:
    """Convert a sharded tensor to a Python number.

    These methods need a function rule because ``torch.tensor([x[0], x[1]])`` calls them while
    operator dispatch to subclasses is disabled.
    """
    with torch.no_grad():
        return func(_gathered_copy(x))


@function_rule(torch.tensor_split, Tensor.tensor_split)
def _tensor_split(func: Function, x: Tensor, indices: Any, dim: int = 0) -> object:
    """Gather the indices first, because PyTorch reads their memory directly."""
    require(isinstance(indices, ShardedTensor), "sharded indices")
    return func(x, _gathered_copy(indices), dim)


@function_rule(Tensor.numpy, Tensor.__array__)
def _to_numpy(func: Function, x: Tensor, *args: object, **kwargs: object) -> NDArray[Any]:
    copy = _gathered_copy(x)
    array: NDArray[Any] = func(copy, *args, **kwargs)
    shares_memory = array.ctypes.data == copy.data_ptr()
    if shares_memory:
        # In a single process, writing to the array would modify x. Here the write would be lost, so
        # make the array read-only.
        array.flags.writeable = False
    return array
