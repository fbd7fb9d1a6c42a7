"""Rules for convolution, pooling and padding, which need rows from neighboring shards."""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ..dispatch import Function, function_rule, require
from ..halos import rows_by_rank
from ..local import assemble
from ..tensor import layout_of
from .indexing import max_and_position
from .operands import is_sharded_along, require_split, single_element
from .reductions import sharded_mean
from .tiles import apply_to_tile, option_at, output_layout, shifted, slide
from .windows import PaddedWindow, Padding, TransposedWindow, Window

# An option such as ``stride``, with either one value for all spatial dimensions or one for each.
type _Sizes = int | Sequence[int]


def _extent(kernel_size: _Sizes, dilation: _Sizes, dim: int) -> int:
    """Return the number of rows that a dilated kernel spans."""
    gap_count = option_at(kernel_size, dim) - 1
    return gap_count * option_at(dilation, dim) + 1


# ---- convolution ---------------------------------------------------------------------------------


@function_rule(F.conv1d, F.conv2d, F.conv3d)
def _convolution(
    func: Function,
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: _Sizes = 1,
    padding: _Sizes | str = 0,
    dilation: _Sizes = 1,
    groups: int = 1,
) -> Tensor:
    kernel_size = weight.shape[2:]
    ndim = len(kernel_size)
    strides = _per_dim(stride, ndim)
    dilations = _per_dim(dilation, ndim)
    if not isinstance(padding, str):
        padding = _per_dim(padding, ndim)
    windows = _convolution_windows(kernel_size, strides, padding, dilations)

    # Along sharded dimensions, the tile already includes the padding.
    sharded_dims = layout_of(x).splits
    widths = []
    # Extra padding to apply with F.pad. With padding="same", an even-sized kernel needs more
    # padding at the end than at the start.
    extra_widths: list[int] = []
    for dim, window in windows.items():
        if dim in sharded_dims:
            widths.append(0)
            extra_widths = [0, 0, *extra_widths]
        else:
            widths.append(window.before)
            extra_after = window.after - window.before
            extra_widths = [0, extra_after, *extra_widths]

    def convolve(tile: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        if any(extra_widths):
            tile = F.pad(tile, extra_widths)
        result: Tensor = func(tile, weight, bias, strides, widths, dilations, groups)
        return result

    return slide(convolve, x, windows, parameters=(weight, bias))


def _per_dim(option: _Sizes, ndim: int) -> tuple[int, ...]:
    """Return one integer for each spatial dimension."""
    values = option if isinstance(option, (tuple, list)) else [option]
    if len(values) == 1:
        values = [values[0]] * ndim
    return tuple(map(operator.index, values))  # type: ignore[arg-type]


@lru_cache(maxsize=1024)
def _convolution_windows(
    kernel_size: tuple[int, ...],
    stride: tuple[int, ...],
    padding: tuple[int, ...] | str,
    dilation: tuple[int, ...],
) -> Mapping[int, PaddedWindow]:
    """Return the window for each spatial dimension. Invalid options are left to PyTorch."""
    ndim = len(kernel_size)
    if padding == "valid":
        padding = (0,) * ndim
    has_all_dims = len(stride) == len(dilation) == ndim
    require(ndim > 0 and has_all_dims, "a stride and a dilation for each dimension")
    are_positive = min(stride + dilation) > 0
    require(are_positive, "a positive stride and dilation")
    if isinstance(padding, str):
        is_padding_valid = padding == "same" and max(stride) == 1
    else:
        is_padding_valid = len(padding) == ndim and min(padding) >= 0
    require(is_padding_valid, "a valid padding argument")

    windows = {}
    for dim in range(-ndim, 0):
        extent = _extent(kernel_size, dilation, dim)
        if isinstance(padding, str):
            before = (extent - 1) // 2
            after = extent // 2
        else:
            before = after = padding[dim]
        windows[dim] = PaddedWindow(extent, stride[dim], before, after)
    return windows


@function_rule(F.conv_transpose1d, F.conv_transpose2d, F.conv_transpose3d)
def _transposed_convolution(
    func: Function,
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: _Sizes = 1,
    padding: _Sizes = 0,
    output_padding: _Sizes = 0,
    groups: int = 1,
    dilation: _Sizes = 1,
) -> Tensor:
    kernel_size = weight.shape[2:]
    windows = {}
    for dim in range(-len(kernel_size), 0):
        windows[dim] = TransposedWindow(
            extent=_extent(kernel_size, dilation, dim),
            stride=option_at(stride, dim),
            padding=option_at(padding, dim),
            output_padding=option_at(output_padding, dim),
        )
    convolve = partial(
        func,
        stride=stride,
        padding=padding,
        output_padding=output_padding,
        groups=groups,
        dilation=dilation,
    )
    return slide(convolve, x, windows, parameters=(weight, bias))


# ---- pooling -------------------------------------------------------------------------------------


class _Pooling(NamedTuple):
    """A type of pooling, with its fixed-kernel and adaptive functions."""

    fixed: Function
    adaptive: Function
    ndim: int
    is_max: bool


_POOLINGS = (
    _Pooling(F.max_pool1d, F.adaptive_max_pool1d, ndim=1, is_max=True),
    _Pooling(F.max_pool2d, F.adaptive_max_pool2d, ndim=2, is_max=True),
    _Pooling(F.max_pool3d, F.adaptive_max_pool3d, ndim=3, is_max=True),
    _Pooling(F.avg_pool1d, F.adaptive_avg_pool1d, ndim=1, is_max=False),
    _Pooling(F.avg_pool2d, F.adaptive_avg_pool2d, ndim=2, is_max=False),
    _Pooling(F.avg_pool3d, F.adaptive_avg_pool3d, ndim=3, is_max=False),
)
_FIXED_POOLINGS = {pooling.fixed: pooling for pooling in _POOLINGS}
_ADAPTIVE_POOLINGS = {pooling.adaptive: pooling for pooling in _POOLINGS}


@function_rule(*_FIXED_POOLINGS)
def _pool(func: Function, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    pooling = _FIXED_POOLINGS[func]
    windows = {}
    for dim in range(-pooling.ndim, 0):
        if pooling.is_max:
            windows[dim] = _max_pool_window(dim, *args, **kwargs)
        else:
            windows[dim] = _avg_pool_window(dim, *args, **kwargs)
    return slide(lambda tile: func(tile, *args, **kwargs), x, windows)


def _max_pool_window(
    dim: int,
    kernel_size: _Sizes,
    stride: _Sizes | None = None,
    padding: _Sizes = 0,
    dilation: _Sizes = 1,
    ceil_mode: bool = False,
    return_indices: bool = False,
) -> Window:
    """Return the window along ``dim``. The other arguments are the same as for ``max_pool2d``."""
    width = option_at(padding, dim)
    return Window(
        extent=_extent(kernel_size, dilation, dim),
        stride=option_at(stride or kernel_size, dim),
        before=width,
        after=width,
        ceil_mode=ceil_mode,
    )


def _avg_pool_window(
    dim: int,
    kernel_size: _Sizes,
    stride: _Sizes | None = None,
    padding: _Sizes = 0,
    ceil_mode: bool = False,
    count_include_pad: bool = True,
    divisor_override: int | None = None,
) -> Window:
    """Return the window along ``dim``. The other arguments are the same as for ``avg_pool2d``."""
    return _max_pool_window(dim, kernel_size, stride, padding, ceil_mode=ceil_mode)


@function_rule(*_ADAPTIVE_POOLINGS)
def _adaptive_pool(
    func: Function, x: Tensor, output_size: _Sizes, *, return_indices: bool = False
) -> Tensor:
    pooling = _ADAPTIVE_POOLINGS[func]
    require_split(x)
    leading_count = x.dim() - pooling.ndim
    require(leading_count in (1, 2), "a channel dimension and at most one batch dimension")
    require(not return_indices, "return_indices=False")
    # Pool a single element to find the result dtype under autocast.
    dtype = func(single_element(x), 1).dtype
    x = x.to(dtype)

    dims = range(-pooling.ndim, 0)
    sizes = {dim: option_at(output_size, dim) for dim in dims}
    is_global = all(size == 1 for size in sizes.values())
    if is_global:
        return _global_pool(x, dims, is_max=pooling.is_max)
    kernel_size = []
    for dim, size in sizes.items():
        require(size, "a positive output size for every dimension")
        # Unless the output size divides the input size, the windows vary in size and we can't use a
        # fixed kernel.
        input_size = x.shape[dim]
        require(input_size % size == 0, "an output size that divides the input size")
        kernel_size.append(input_size // size)
    return _pool(pooling.fixed, x, kernel_size)


def _global_pool(x: Tensor, dims: range, *, is_max: bool) -> Tensor:
    if not is_max:
        return sharded_mean(x, dims, keepdim=True)
    # Reducing the last dimension first breaks ties in row-major order, like the pooling kernel.
    for dim in reversed(dims):
        if is_sharded_along(x, dim):
            x = max_and_position(torch.max, x, dim, keepdim=True).values
        else:
            x = x.max(dim, keepdim=True).values
    return x


# ---- pixel shuffle and unshuffle -----------------------------------------------------------------


@function_rule(F.pixel_shuffle)
def _pixel_shuffle(func: Function, x: Tensor, upscale_factor: int) -> Tensor:
    window = TransposedWindow(extent=upscale_factor, stride=upscale_factor)
    shuffle = partial(func, upscale_factor=upscale_factor)
    return slide(shuffle, x, {-2: window, -1: window})


@function_rule(F.pixel_unshuffle)
def _pixel_unshuffle(func: Function, x: Tensor, downscale_factor: int) -> Tensor:
    for size in x.shape[-2:]:
        require(size % downscale_factor == 0, "a factor that divides the height and the width")
    window = Window(extent=downscale_factor, stride=downscale_factor)
    unshuffle = partial(func, downscale_factor=downscale_factor)
    return slide(unshuffle, x, {-2: window, -1: window})


# ---- padding -------------------------------------------------------------------------------------


@function_rule(F.pad)
def _pad(func: Function, x: Tensor, pad: Sequence[int], **options: object) -> Tensor:
    layout = layout_of(x)
    no_widths = [0, 0] * x.dim()  # The dimensions that `pad` omits are not padded.
    widths = [*pad, *no_widths]
    paddings = {}
    for dim in layout.splits:
        before, after = widths[_pad_index_of(dim)]
        paddings[dim] = Padding(before, after)
    if options["mode"] != "circular":
        pad_tile = partial(func, pad=pad, **options)
        return slide(pad_tile, x, paddings)

    # The tiles wrap around, so fetching them already pads the sharded dimensions. PyTorch pads the
    # rest.
    output_sizes = {}
    for dim, padding in paddings.items():
        size = x.shape[dim]
        require(min(padding) >= 0, "non-negative circular padding")
        require(max(padding) <= size, "circular padding that wraps around at most once")
        output_sizes[dim] = padding.output_size(size)
        widths[_pad_index_of(dim)] = [0, 0]
    output = output_layout(layout, output_sizes)
    tiles = {}
    for dim, padding in paddings.items():
        output_rows = rows_by_rank(output.splits[dim])
        tiles[dim] = [shifted(rows, -padding.before) for rows in output_rows]
    other_widths = widths[: len(pad)]
    pad_other_dims = partial(func, pad=other_widths, **options)
    padded = apply_to_tile(pad_other_dims, x, tiles, wraps=True)
    return assemble(padded, output)


def _pad_index_of(dim: int) -> slice:
    """Return the slice of ``pad`` with ``dim``'s two widths. ``pad`` starts at the last dim."""
    start = 2 * (-1 - dim)
    return slice(start, start + 2)
