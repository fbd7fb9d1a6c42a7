"""The rule for ``interpolate``, which resamples one dimension at a time.

Each output row has a *source*, which is a fractional position in the input. For example, linearly
upsampling 4 rows by a factor of two gives the sources
``[0, 0.25, 0.75, 1.25 | 1.75, 2.25, 2.75, 3]``. With two ranks, the second one fetches rows 1 to 3,
and its first output row is ``0.25 * x[1] + 0.75 * x[2]``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ..._core import upload
from ..dispatch import Function, function_rule, require
from ..local import assemble
from ..tensor import layout_of
from .operands import append_dims, require_only_spatial_splits, single_element, spatial_dims
from .tiles import apply_to_tile, first_channels_last, option_at, output_layout

_LINEAR_MODES = ("linear", "bilinear", "trilinear")
_NEAREST_MODES = ("nearest", "nearest-exact")


@function_rule(F.interpolate)
def _interpolate(func: Function, x: Tensor, **options: Any) -> Tensor:
    layout = layout_of(x)
    mode = options["mode"]
    is_linear = mode in _LINEAR_MODES
    is_nearest = mode in _NEAREST_MODES
    # Antialiasing and the other modes read more than just the two rows around each source.
    require(is_linear or is_nearest, "a nearest or linear mode")
    require_only_spatial_splits(x)
    require(not options["antialias"], "antialias=False")
    if is_linear:
        require(x.is_floating_point(), "a floating-point tensor for a linear mode")

    # Resize a single element to validate the mode and find the result dtype under autocast.
    result_dtype = func(single_element(x), size=1, mode=mode).dtype
    wide_dtype = torch.promote_types(x.dtype, torch.float32)

    sources = {}
    for dim in spatial_dims(x):
        sources[dim] = _sources(x, dim, wide_dtype, options)
    output_sizes = {dim: len(sources[dim]) for dim in layout.splits}
    output = output_layout(layout, output_sizes)

    tiles = {}
    for dim, split in output.splits.items():
        own_position = split.group.position
        sources_by_rank = sources[dim].split(split.counts)
        tiles[dim] = [_rows_around(rank_sources) for rank_sources in sources_by_rank]
        # Keep only this rank's sources, and make them relative to the start of its tile.
        own_tile = tiles[dim][own_position]
        own_sources = sources_by_rank[own_position]
        sources[dim] = own_sources - own_tile.start

    y = apply_to_tile(lambda tile: tile.to(wide_dtype), x, tiles)
    for dim in reversed(sources):
        y = _resample(y, dim, sources[dim], is_linear=is_linear)
    y = y.to(result_dtype)
    return assemble(y, output, like=first_channels_last(x))


def _sources(x: Tensor, dim: int, dtype: torch.dtype, options: Mapping[str, Any]) -> Tensor:
    """Compute each output row's source by having PyTorch interpolate the row indices."""
    size = x.shape[dim]
    indices = torch.arange(size, dtype=dtype, device="cpu")
    mode = options["mode"]
    options_1d = dict(options)
    for name in ("size", "scale_factor"):
        options_1d[name] = option_at(options[name], dim)
    if mode in _LINEAR_MODES:
        options_1d["mode"] = "linear"
    signal = indices[None, None]  # One sample with one channel.
    sources: Tensor = F.interpolate(signal, **options_1d)
    sources = sources.flatten().clamp(max=size - 1)

    # If the output is exactly the same size as the input or twice the size, some of PyTorch's 2-D
    # and 3-D kernels ignore scale_factor and just repeat each row. The 1-D kernel we used above
    # doesn't, so check that the two agree.
    ratio = len(sources) / size
    is_2d_or_3d = x.dim() > 3
    if mode == "nearest" and is_2d_or_3d and ratio in (1, 2):
        repeated_rows = indices.repeat_interleave(int(ratio))
        kernels_agree = sources.equal(repeated_rows)
        require(kernels_agree, "size= instead of a scale_factor that is just above 1 or 2")
    return sources


def _rows_around(sources: Tensor) -> range:
    """Return the range of input rows needed to interpolate at these sources."""
    first = int(sources.min())
    last = int(sources.max().ceil())
    return range(first, last + 1)


def _resample(x: Tensor, dim: int, sources: Tensor, *, is_linear: bool) -> Tensor:
    """Sample ``x`` at fractional rows, e.g. 1.25 gives ``0.75 * x[1] + 0.25 * x[2]``."""
    sources = upload(sources, x.device)
    lower = x.index_select(dim, sources.long())
    if not is_linear:
        return lower
    upper = x.index_select(dim, sources.ceil().long())
    weight = append_dims(sources.frac(), count=-1 - dim)
    return lower * (1 - weight) + upper * weight
