"""Rules for operations that treat every element independently."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ... import torch_internals as internals
from ..._core import forward_ad_active, transforms_active
from ...torch_internals import Operator, PrivateAten
from ..dispatch import Function, OpCategory, function_rule, operator_rule, require
from ..local import assemble, order_of, wrap
from ..tensor import ShardedTensor, contents_of, geometry_of, layout_of
from .operands import broadcast_shape, common_layout, localize_if_tensor

aten = torch.ops.aten

# Keyword arguments that aren't tensors and don't affect how the result is stored.
_SCALAR_KEYWORDS = frozenset({"alpha", "approximate", "rounding_mode", "value"})


# logsigmoid needs a function rule because its operator also returns a buffer, which isn't
# elementwise on every device.
@function_rule(F.logsigmoid)
def elementwise(func: Function, /, *args: Any, **kwargs: Any) -> Any:
    """Apply an elementwise function to this rank's rows, broadcasting its tensor arguments."""
    arguments = (*args, *kwargs.values())
    tensors = [x for x in arguments if isinstance(x, Tensor)]
    shape = broadcast_shape(tensors)
    layout = common_layout(tensors, shape)
    local_args = [localize_if_tensor(x, layout) for x in args]
    local_kwargs = {name: localize_if_tensor(x, layout) for name, x in kwargs.items()}
    result = func(*local_args, **local_kwargs)

    memory_format = kwargs.get("memory_format")
    if memory_format in (None, torch.preserve_format):
        like = _first_unbroadcast(tensors, shape)
    else:
        meta = geometry_of(args[0]).meta()
        like = torch.empty_like(meta, memory_format=memory_format)
    if isinstance(result, Tensor):
        return assemble(result, layout, like)
    return tuple(assemble(y, layout, like) for y in result)


def _first_unbroadcast(tensors: Sequence[Tensor], shape: torch.Size) -> Tensor | None:
    """Return the operand that determines the result's memory format, following PyTorch."""
    for x in tensors:
        if x.shape == shape and 0 not in x.stride():
            return x
    return None


@operator_rule(PrivateAten.to_copy, aten.empty_like)
def _to_meta(func: Operator, x: Tensor, **options: object) -> Tensor:
    """Return a plain meta tensor. Some derivative formulas use these, e.g. the one for ``sgn``."""
    device = options.get("device")
    require(device == torch.device("meta"), "the meta device")
    result: Tensor = func(geometry_of(x).meta(), **options)
    return result


# The operators listed here are elementwise, but aren't tagged as pointwise in some or all PyTorch
# versions.
@operator_rule(
    OpCategory.POINTWISE,
    PrivateAten.to_copy,
    PrivateAten.pin_memory,
    aten.copy_,
    aten.fill,
    aten.fill_,
    aten.zero_,
    aten.masked_fill,
    aten.masked_fill_,
    aten.empty_like,
    aten.zeros_like,
    aten.ones_like,
    aten.full_like,
    aten.floor_divide,
    aten.floor_divide_,
    aten.complex,
    aten.polar,
    PrivateAten.prelu_kernel,
    PrivateAten.prelu_kernel_backward,
    aten.elu_backward,
    aten.gelu_,
    aten.hardshrink_backward,
    aten.hardsigmoid_backward,
    aten.hardswish,
    aten.hardswish_,
    aten.hardswish_backward,
    aten.hardtanh_backward,
    aten.leaky_relu_backward,
    aten.mish_,
    aten.mish_backward,
    aten.softplus_backward,
    aten.softshrink_backward,
    aten.threshold_,
)
def _pointwise(func: Operator, /, *args: Any, **kwargs: Any) -> Any:
    is_in_place = internals.is_mutable(func)
    local_args = _aligned_shards(args, kwargs)
    if local_args is None:
        is_strided = kwargs.get("layout") in (None, torch.strided)
        require(is_strided, "a dense result")
        if is_in_place:
            return _pointwise_in_place(func, *args, **kwargs)
        return elementwise(func, *args, **kwargs)

    x = args[0]
    layout = contents_of(x, write=is_in_place).layout
    result = func(*local_args, **kwargs)
    if is_in_place:
        return x
    order = order_of(x)
    if isinstance(result, Tensor):
        return wrap(result, layout, order)
    return tuple(wrap(y, layout, order) for y in result)


def _aligned_shards(args: Sequence[object], kwargs: Mapping[str, object]) -> list[object] | None:
    """Replace each tensor with its shard, if they all match the first one's shape and layout.

    This fast path covers nearly all calls, and doesn't have to broadcast, move or gather anything.
    Returns ``None`` if it doesn't apply.
    """
    first = args[0]
    if not isinstance(first, ShardedTensor) or forward_ad_active():
        return None
    # If the first operand is expanded, a different one determines the memory format.
    is_expanded = 0 in first.stride()
    if is_expanded or transforms_active():
        return None
    if not kwargs.keys() <= _SCALAR_KEYWORDS:
        return None

    layout = first._contents.layout
    local_args = []
    for x in args:
        if not isinstance(x, Tensor):
            local_args.append(x)
            continue
        if not isinstance(x, ShardedTensor) or x.shape != first.shape:
            return None
        contents = x._contents
        has_layout = contents.layout is layout or contents.layout == layout
        if contents.views or not has_layout:
            return None
        local_args.append(contents.local)
    return local_args


def _pointwise_in_place(func: Operator, x: Tensor, /, *args: object, **kwargs: object) -> Tensor:
    """Convert the other operands to ``x``'s layout, and modify ``x``'s shard in place."""
    layout = layout_of(x)
    has_tensor_keyword = any(isinstance(option, Tensor) for option in kwargs.values())
    require(not has_tensor_keyword, "its tensors as positional arguments")
    others = [y for y in args if isinstance(y, Tensor)]
    result_shape = broadcast_shape([x, *others])
    require(result_shape == x.shape, "operands that broadcast to the first operand's shape")
    local_args = [localize_if_tensor(y, layout) for y in args]
    local = contents_of(x, write=True).local
    func(local, *local_args, **kwargs)
    return x
