"""Layers of torch on a field in shards: each rank computes its part of the unsharded output.

Output j of a layer looks at the rows from ``j * stride - before`` on. It belongs to the rank whose
shard holds row ``j * stride``. So a layer that keeps the size of the field keeps that of each
shard, and the outputs of all ranks one after another are those of the unsharded layer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - torch's own name for it
from torch import Tensor, nn
from torch._functorch.pyfunctorch import temporarily_clear_interpreter_stack

from ..engine.plan import find_axis
from ..errors import ArgumentError
from ..operations.halo import add_halos, plan_halo

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ..engine.plan import Axis
    from ..exchange import Exchange
    from ..operations.halo import Halo
    from ..operations.p2p import Shapes

PaddingMode = Literal["zeros", "reflect", "replicate", "circular"]
Numbers = int | tuple[int, ...]


class HaloConv(nn.Module):
    """What :class:`HaloConv1d`, 2d and 3d have in common: torch's layer on a field in shards.

    Every rank holds the whole weight and its own shard of the field; shards may have different
    sizes. The gradients of weight and bias are this rank's part: their **sum over ranks** is the
    gradient of the unsharded layer, for a loss that is the sum of all ranks' losses. DDP divides it
    by the number of ranks: with equal shards, means over shards have the gradient of the mean over
    the field.

    Args:
        in_channels: As in torch's layer, as all that is not listed here; state dicts are the same.
        padding_mode: What lies beyond the field, on a periodic axis too. "circular": the field
            closes on itself along periodic axes, and beyond the ends of others are zeros.
        exchange: Over the mesh on which the field lies.
        dims: Which of the dims (N, C, spatial ones) lies along which axis, as ``{2: "y", 3: "x"}``;
            negative ones count from the last. Other spatial dims are whole on each rank.
        shapes: A layer with strides must know the sizes of all shards. "discover": it asks for them
            at each call. "same": they are those of this rank's; ``fullgraph=True`` needs that.

    Raises:
        ArgumentError: ``dims`` names what is no spatial dim.

    Example:
        >>> from collectives import Exchange, Ring
        >>> from collectives.testing import simulate
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     spread = {"exchange": exchange, "dims": {2: "ring"}}
        ...     conv = HaloConv1d(1, 1, 3, padding=1, bias=False, **spread)
        ...     torch.nn.init.ones_(conv.weight)
        ...     return conv(torch.full((1, 1, 2), exchange.rank + 1.0)).flatten().tolist()
        >>> simulate(2, program)  # of the field 1, 1, 2, 2
        [[2.0, 4.0], [5.0, 4.0]]
    """

    _convolve: Callable[..., Tensor]

    def __init__(
        self,
        in_channels: int,
        out_channels: int,
        kernel_size: Numbers,
        stride: Numbers = 1,
        padding: str | Numbers = 0,
        dilation: Numbers = 1,
        groups: int = 1,
        *,
        bias: bool = True,
        padding_mode: PaddingMode = "zeros",
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
        exchange: Exchange,
        dims: Mapping[int, Axis],
        shapes: Shapes = "discover",
    ) -> None:
        # Of torch's class, which stands behind this one in every subclass.
        super().__init__(
            in_channels, out_channels, kernel_size, stride, padding, dilation, groups, bias,
            padding_mode, device, dtype,
        )  # fmt: skip
        self.exchange, self.dims, self.shapes = exchange, dict(dims), shapes
        self._windows = _windows(self, dims)

    def forward(self, x: Tensor) -> Tensor:
        """Return this rank's part of the output; every rank must call it.

        Gradient: flows to the ranks that the rows came from.

        Args:
            x: This rank's shard, (N, C, spatial dims) or without N.

        Raises:
            ArgumentError: The field is too small for the kernel, or a shard for the halo.
            ExchangeError: The exchange failed; the text says why.
        """
        conv: Any = self  # torch's class

        def compute(x: Tensor) -> Tensor:
            return self._convolve(
                x, conv.weight, conv.bias, conv.stride, 0, conv.dilation, conv.groups
            )

        return _apply(self, x, compute, conv.padding_mode)

    def extra_repr(self) -> str:
        """Return the arguments of torch's layer, and the dims that are split."""
        return f"{super().extra_repr()}, dims={self.dims}"


class HaloConv1d(HaloConv, nn.Conv1d):
    """``torch.nn.Conv1d`` on a field in shards: see :class:`HaloConv`."""

    _convolve = staticmethod(F.conv1d)


class HaloConv2d(HaloConv, nn.Conv2d):
    """``torch.nn.Conv2d`` on a field in shards: see :class:`HaloConv`."""

    _convolve = staticmethod(F.conv2d)


class HaloConv3d(HaloConv, nn.Conv3d):
    """``torch.nn.Conv3d`` on a field in shards: see :class:`HaloConv`."""

    _convolve = staticmethod(F.conv3d)


class HaloPool2d(nn.Module):
    """``torch.nn.MaxPool2d`` or ``AvgPool2d`` on a field in shards.

    Args:
        pool: The torch layer, without ``return_indices`` and ``ceil_mode``.
        exchange: As in :class:`HaloConv`.
        dims: As there.
        shapes: As there.

    Raises:
        ArgumentError: ``dims`` names what is no spatial dim; or a layer of another kind.

    Example:
        >>> from collectives import Exchange, Ring
        >>> from collectives.testing import simulate
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     pool = HaloPool2d(torch.nn.MaxPool2d(3, 2), exchange=exchange, dims={-1: "ring"})
        ...     x = torch.arange(4.0).expand(1, 3, 4) + 4 * exchange.rank  # of 0, 1, ..., 7
        ...     return pool(x).flatten().tolist()
        >>> simulate(2, program)
        [[2.0, 4.0], [6.0]]
    """

    def __init__(
        self,
        pool: nn.MaxPool2d | nn.AvgPool2d,
        *,
        exchange: Exchange,
        dims: Mapping[int, Axis],
        shapes: Shapes = "discover",
    ) -> None:
        super().__init__()
        known = isinstance(pool, nn.MaxPool2d | nn.AvgPool2d)
        if not known or pool.ceil_mode or getattr(pool, "return_indices", False):
            raise ArgumentError(
                "HaloPool2d: expected a MaxPool2d or an AvgPool2d without ceil_mode (pad the field"
                f" instead) and return_indices (they would be places in the shard), got {pool!r}"
            )
        self.pool, self.exchange, self.dims, self.shapes = pool, exchange, dict(dims), shapes
        self._windows = _windows(pool, dims)

    def forward(self, x: Tensor) -> Tensor:
        """Return this rank's part of the output, as :meth:`HaloConv.forward` does."""
        pool = self.pool
        if isinstance(pool, nn.MaxPool2d):
            lowest = float("-inf") if x.is_floating_point() else torch.iinfo(x.dtype).min
            return _apply(
                self,
                x,
                lambda x: F.max_pool2d(x, pool.kernel_size, pool.stride, 0, pool.dilation),
                fill=lowest,
            )
        size, stride, divisor = pool.kernel_size, pool.stride, pool.divisor_override
        if pool.count_include_pad or divisor:
            return _apply(
                self, x, lambda x: F.avg_pool2d(x, size, stride, divisor_override=divisor)
            )
        # One more channel, of ones, counts the rows of each window that are not padding.
        x = torch.cat([x, torch.ones_like(x.narrow(-3, 0, 1))], -3)
        sums = _apply(self, x, lambda x: F.avg_pool2d(x, size, stride, divisor_override=1))
        return sums.narrow(-3, 0, x.shape[-3] - 1) / sums.narrow(-3, x.shape[-3] - 1, 1)


class _Window(NamedTuple):
    """A kernel on its way along one dim.

    Args:
        axis: Along which the dim is split; None: it is whole on each rank.
        extent: Rows from the first to the last that it looks at.
        stride: From one output to the next.
        before: Padding in front of the field.
        after: Padding behind it.
    """

    axis: Axis
    extent: int
    stride: int
    before: int
    after: int

    def outputs(self, sizes: Sequence[int], position: int) -> range:
        """Return the rows of a shard that have an output, given the sizes of all shards."""
        offset = sum(sizes[:position])
        end = sum(sizes) - offset + self.before + self.after - self.extent + 1
        if position < len(sizes) - 1:
            end = min(end, sizes[position])
        return range(-offset % self.stride, end, self.stride)


def _windows(layer: Any, dims: Mapping[int, Axis]) -> list[_Window]:
    """Return a window for each spatial dim of a layer of torch."""
    count = 2 if isinstance(layer, nn.MaxPool2d | nn.AvgPool2d) else len(layer.kernel_size)
    axes: list[Axis] = [None] * count
    for dim, axis in dims.items():
        i = dim + count if dim < 0 else dim - 2
        if not 0 <= i < count or axes[i] is not None or axis is None:
            raise ArgumentError(
                f"{type(layer).__name__}: dims must say which spatial dim lies along which axis, by"
                f" dims in 2..{count + 1} or {-count}..-1 and names or numbers, got {dims!r}"
            )
        axes[i] = axis
    windows = []
    for i, axis in enumerate(axes):
        numbers = layer.kernel_size, layer.stride, layer.padding, getattr(layer, "dilation", 1)
        kernel, stride, padding, dilation = [n[i] if isinstance(n, tuple) else n for n in numbers]
        reach = dilation * (kernel - 1)
        before = after = 0 if padding == "valid" else padding
        if padding == "same":  # an odd number of rows: one more is behind, as in torch
            before, after = reach // 2, reach - reach // 2
        windows.append(_Window(axis, reach + 1, stride, before, after))
    return windows


def _apply(
    layer: HaloConv | HaloPool2d,
    x: Tensor,
    compute: Callable[[Tensor], Tensor],
    mode: PaddingMode = "zeros",
    fill: float = 0,
) -> Tensor:
    """Return this rank's part of ``compute``, which takes all rows that it looks at."""
    first = x.dim() - len(layer._windows)
    if first < 1:
        raise ArgumentError(
            f"{type(layer).__name__}: expected a shard with channels and {len(layer._windows)}"
            f" spatial dims, got shape {tuple(x.shape)} {layer.exchange.communicator.here}"
        )
    halos, split = [], []
    pads: list[int] = []  # of the dims that are whole, the last one first
    for dim, window in enumerate(layer._windows, first):
        if window.axis is None:
            pads = [window.before, window.after, *pads]
        else:
            pads = [0, 0, *pads]
            halo, rows = _plan(layer, x.shape[dim], dim, window, mode)
            halos.append(halo)
            split.append((dim - x.dim(), rows, window.extent))
    x = add_halos(layer.exchange, x, halos, fill=fill)
    for dim, rows, extent in split:
        if rows:
            x = x.narrow(dim, rows[0], rows[-1] - rows[0] + extent)
        else:  # enough for one output, which is cut off
            x = F.pad(x, [0, 0] * (-1 - dim) + [0, extent]).narrow(dim, 0, extent)
    if any(pads):
        x = F.pad(x, pads, "constant" if mode == "zeros" else mode, fill)
    y = compute(x)
    for dim, rows, _ in split:
        y = y if rows else y.narrow(dim, 0, 0)
    return y


def _plan(
    layer: HaloConv | HaloPool2d, size: int, dim: int, window: _Window, mode: PaddingMode
) -> tuple[Halo, range]:
    """Return the halo that a layer needs along one dim, and the rows that have an output."""
    exchange, name, wraps = layer.exchange, type(layer).__name__, mode == "circular"
    mesh, axis = find_axis(exchange.topology, window.axis, name)
    line = mesh.along(axis, exchange.rank)
    position = line.index(exchange.rank)
    if window.stride == 1:  # the sizes of other shards do not matter: take any
        sizes = [window.extent] * len(line)
    elif layer.shapes == "same":
        name, sizes = f"{name} of shards with {size} rows", [size] * len(line)
    else:
        with temporarily_clear_interpreter_stack():
            sizes = exchange.all_gather(torch.tensor([size]), axis=axis, shapes="same").tolist()
    after = 0
    for i, theirs in enumerate(sizes):
        rows = window.outputs(sizes, i)
        if rows:
            after = max(after, rows[-1] - window.before + window.extent - theirs)
    sizes[position] = size
    rows = window.outputs(sizes, position)
    if not any(window.outputs(sizes, i) for i in range(len(sizes))):
        raise ArgumentError(
            f"{name}: a window of {window.extent} rows does not fit into a field of {sum(sizes)}"
            f" with padding {window[3:]} {exchange.communicator.here}"
        )
    width, rule = (window.before, after), "zeros" if mode == "circular" else mode
    return plan_halo(exchange, name, size, dim, axis, width, rule, wraps=wraps), rows
