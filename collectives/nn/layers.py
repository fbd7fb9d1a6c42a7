"""Convolution and pooling layers that operate on one shard of a domain-decomposed field.

Output row ``j`` belongs to the rank that holds input row ``j * stride``. Concatenating the outputs
of all ranks therefore gives the output of the unsharded layer, and a layer that preserves the size
of the field also preserves the size of every shard.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor, nn

from ..engine.plan import Plan, find_group
from ..errors import ArgumentError
from ..operations.halo import Halo, exchange_edges, plan_halo, recompute_padding
from ..operations.metadata import Subject, gather_sizes
from ..operations.send import check_shapes_option
from ..utils.compiler import specialize
from ..utils.reporting import rank_error
from ..utils.values import format_arguments

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ..engine.plan import Axis
    from ..exchange import Exchange
    from ..operations.send import Shapes

PaddingMode = Literal["zeros", "reflect", "replicate", "circular"]
IntOrTuple = int | tuple[int, ...]


class HaloConv(nn.Module):
    """Base class of :class:`HaloConv1d`, :class:`HaloConv2d` and :class:`HaloConv3d`.

    These layers take the arguments of ``torch.nn.Conv1d``, ``Conv2d`` and ``Conv3d`` and have the
    same ``state_dict``. Every rank holds all parameters and one shard of the input. Shards may
    differ in size. To convert an existing model, use :func:`~collectives.parallel.domain_parallel`.

    The parameter gradients of all ranks **sum** to the gradient of the unsharded layer. DDP
    averages them instead, which is correct if the shards are equal in size and each rank's loss is
    the mean over its shard.

    Args:
        padding_mode: The padding at the boundary of the full field. ``"circular"`` wraps around
            periodic mesh axes and pads non-periodic ones with zeros. The other modes ignore
            whether an axis is periodic.
        exchange: The Exchange over whose mesh the field is sharded.
        dims: Maps each sharded spatial dimension of the ``(N, C, ...)`` input to a mesh axis, for
            example ``{2: "y", 3: "x"}``. Negative dimensions count from the end.
        shapes: How a strided layer learns the sizes of the other shards. ``"discover"`` exchanges
            them on the host in every call. ``"same"`` assumes equal shards, and is required by
            ``torch.compile(fullgraph=True)``.

    Raises:
        ArgumentError: ``dims`` contains a dimension that is not spatial.

    Example:
        >>> from collectives import Exchange, Ring
        >>> from collectives.testing import simulate
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     sharding = {"exchange": exchange, "dims": {2: "ring"}}
        ...     conv = HaloConv1d(1, 1, 3, padding=1, bias=False, **sharding)
        ...     torch.nn.init.ones_(conv.weight)
        ...     return conv(torch.full((1, 1, 2), exchange.rank + 1.0)).flatten().tolist()
        >>> simulate(2, program)  # The full field is 1, 1, 2, 2.
        [[2.0, 4.0], [5.0, 4.0]]
    """

    _convolve: Callable[..., Tensor]

    def __init__(
        self,
        in_channels: int,
        out_channels: int,
        kernel_size: IntOrTuple,
        stride: IntOrTuple = 1,
        padding: str | IntOrTuple = 0,
        dilation: IntOrTuple = 1,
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
        # In every subclass, the next class in the MRO is the torch.nn convolution.
        super().__init__(
            in_channels, out_channels, kernel_size, stride, padding, dilation, groups, bias,
            padding_mode, device, dtype,
        )  # fmt: skip
        self.exchange, self.dims, self.shapes = exchange, dict(dims), shapes
        self._windows = _windows(self, dims)

    def forward(self, x: Tensor) -> Tensor:
        """Return this rank's shard of the output. Every rank must call the layer.

        The backward pass sends the gradients of the halos to the ranks that own those rows.

        Args:
            x: This rank's shard, of shape ``(N, C, *spatial)`` or ``(C, *spatial)``.

        Raises:
            ArgumentError: The field is smaller than the kernel, or the shard than the halo.
            ExchangeError: The halo exchange failed.
        """
        conv: Any = self  # The attributes below are defined by the torch.nn base class.
        # Read the parameters now: parametrizations must not run again during recomputation.
        weight, bias = conv.weight, conv.bias

        def compute(x: Tensor) -> Tensor:
            return self._convolve(x, weight, bias, conv.stride, 0, conv.dilation, conv.groups)

        return _apply(self, x, compute, conv.padding_mode)

    def extra_repr(self) -> str:
        """Append the sharded dimensions to the description of the convolution."""
        return f"{super().extra_repr()}, dims={self.dims}"


class HaloConv1d(HaloConv, nn.Conv1d):
    """Applies ``torch.nn.Conv1d`` to a sharded field. See :class:`HaloConv`."""

    _convolve = staticmethod(F.conv1d)


class HaloConv2d(HaloConv, nn.Conv2d):
    """Applies ``torch.nn.Conv2d`` to a sharded field. See :class:`HaloConv`."""

    _convolve = staticmethod(F.conv2d)


class HaloConv3d(HaloConv, nn.Conv3d):
    """Applies ``torch.nn.Conv3d`` to a sharded field. See :class:`HaloConv`."""

    _convolve = staticmethod(F.conv3d)


class HaloPool2d(nn.Module):
    """Applies ``torch.nn.MaxPool2d`` or ``AvgPool2d`` to a sharded field.

    Args:
        pool: The pooling layer. ``return_indices`` and ``ceil_mode`` are not supported.
        exchange: The Exchange over whose mesh the field is sharded.
        dims: Maps each sharded spatial dimension to a mesh axis. See :class:`HaloConv`.
        shapes: How the layer learns the sizes of the other shards. See :class:`HaloConv`.

    Raises:
        ArgumentError: ``pool`` is unsupported, or ``dims`` contains a non-spatial dimension.

    Example:
        >>> from collectives import Exchange, Ring
        >>> from collectives.testing import simulate
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     pool = HaloPool2d(torch.nn.MaxPool2d(3, 2), exchange=exchange, dims={-1: "ring"})
        ...     x = torch.arange(4.0).expand(1, 3, 4) + 4 * exchange.rank  # Columns 0 to 7.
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
        supported = isinstance(pool, nn.MaxPool2d | nn.AvgPool2d)
        if not supported or pool.ceil_mode or getattr(pool, "return_indices", False):
            raise ArgumentError(
                "HaloPool2d: expected a MaxPool2d or an AvgPool2d without ceil_mode or"
                f" return_indices, got {pool!r}; domain_parallel supports more kinds of pooling"
            )
        self.pool, self.exchange, self.dims, self.shapes = pool, exchange, dict(dims), shapes
        self._windows = _windows(pool, dims)

    def forward(self, x: Tensor) -> Tensor:
        """Return this rank's shard of the output. See :meth:`HaloConv.forward`."""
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
        # Pooling an extra channel of ones gives the fraction of each window that is not padding.
        # Half-precision inputs are promoted so that the quotient is rounded only once.
        dtype = torch.promote_types(x.dtype, torch.float32)
        stacked = torch.cat([x, torch.ones_like(x.narrow(-3, 0, 1), dtype=dtype)], -3)
        pooled = _apply(self, stacked, lambda x: F.avg_pool2d(x, size, stride))
        means, fraction = pooled.split([x.shape[-3], 1], -3)
        return torch.div(means, fraction).to(x.dtype)


class _Window(NamedTuple):
    """The geometry of a sliding window along one dimension.

    Args:
        axis: The mesh axis along which the dimension is sharded, or None if it is not sharded.
        extent: The kernel size, including dilation.
        stride: The number of rows between consecutive windows.
        before: The padding at the start of the field.
        after: The padding at the end of the field.
    """

    axis: Axis
    extent: int
    stride: int
    before: int
    after: int

    def span(self, sizes: Sequence[int], position: int) -> tuple[int, int]:
        """Return the start and length of the rows that windows cover in one padded shard."""
        offset = sum(sizes[:position])
        end = sum(sizes) - offset + self.before + self.after - self.extent + 1
        if position < len(sizes) - 1:
            end = min(end, sizes[position])
        start = -offset % self.stride
        if start >= end:
            return 0, 0
        return start, (end - start - 1) // self.stride * self.stride + self.extent


def _windows(layer: Any, dims: Mapping[int, Axis]) -> list[_Window]:
    """Return the window of a convolution or pooling layer along each spatial dimension."""
    count = 2 if isinstance(layer, nn.MaxPool2d | nn.AvgPool2d) else len(layer.kernel_size)
    axes: list[Axis] = [None] * count
    for dim, axis in dims.items():
        i = dim + count if dim < 0 else dim - 2
        if not 0 <= i < count or axes[i] is not None or axis is None:
            raise ArgumentError(
                f"{type(layer).__name__}: dims must map distinct spatial dimensions"
                f" (2..{count + 1} or {-count}..-1) to mesh axes, got {dims!r}"
            )
        axes[i] = axis
    windows = []
    for i, axis in enumerate(axes):
        options = layer.kernel_size, layer.stride, layer.padding, getattr(layer, "dilation", 1)
        kernel, stride, padding, dilation = [n[i] if isinstance(n, tuple) else n for n in options]
        reach = dilation * (kernel - 1)
        before = after = 0 if padding == "valid" else padding
        if padding == "same":  # Like torch, put the extra row of an odd padding at the end.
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
    """Pad ``x`` with its halos and apply ``compute``, which must not add padding of its own."""
    first_dim = x.dim() - len(layer._windows)
    if first_dim < 1:
        raise rank_error(
            layer.exchange,
            type(layer).__name__,
            f"expected a shard with channels and {len(layer._windows)} spatial dims, got shape"
            f" {tuple(x.shape)}",
        )
    halos, crops = [], []
    padding: list[int] = []  # The F.pad argument for the dimensions that are not sharded.
    for dim, window in enumerate(layer._windows, first_dim):
        if window.axis is None:
            padding = [window.before, window.after, *padding]
        else:
            padding = [0, 0, *padding]
            halo, (start, length) = _plan(layer, x.shape[dim], dim, window, mode)
            crops.append((dim - x.dim(), start, length, window.extent))
            if halo.before or halo.after:
                halos.append(halo)
    received: list[tuple[int, Tensor, Tensor]] = []

    def attach_halos(x: Tensor) -> Tensor:
        for dim, front, back in received:
            x = torch.cat([front, x, back], dim)
        return x

    def pad_and_compute(x: Tensor) -> Tensor:
        x = attach_halos(x)
        for dim, start, length, extent in crops:
            if length == 0:  # Kernels reject empty outputs, so compute a row and discard it below.
                x = F.pad(x, [0, 0] * (-1 - dim) + [0, extent]).narrow(dim, 0, extent)
            elif length < x.shape[dim]:
                x = x.narrow(dim, start, length)
        if any(padding):
            x = F.pad(x, padding, "constant" if mode == "zeros" else mode, fill)
        return compute(x)

    for halo in halos:
        pieces = exchange_edges(layer.exchange, attach_halos(x), halo, fill=fill)
        received.append((halo.dim, pieces[0], pieces[-1]))
    y = recompute_padding(pad_and_compute, x) if halos or any(padding) else pad_and_compute(x)
    for dim, _, length, _ in crops:
        y = y if length > 0 else y.narrow(dim, 0, 0)
    return y


def _plan(
    layer: HaloConv | HaloPool2d, size: int, dim: int, window: _Window, mode: PaddingMode
) -> tuple[Halo, tuple[int, int]]:
    """Return the halo that a layer needs along ``dim``, and the span of its windows."""
    exchange = layer.exchange
    name = type(layer).__name__
    group = find_group(exchange.topology, exchange.rank, window.axis, name)
    (axis,) = group.axes
    ranks = group.ranks
    position = group.position
    check_shapes_option(exchange, name, layer.shapes)
    if window.stride == 1:  # Without a stride, the halo does not depend on the shard sizes.
        sizes = [window.extent] * len(ranks)
    elif layer.shapes == "same" or len(ranks) == 1:
        sizes = [size] * len(ranks)
    else:
        subject = Subject(name, format_arguments(dim=dim, window=window[1:]))
        sizes = [rows for (rows,) in gather_sizes(exchange, group, subject, [size])]
    after = 0
    for i, shard_size in enumerate(sizes):
        start, length = window.span(sizes, i)
        if length > 0:
            after = max(after, start + length - window.before - shard_size)
    sizes[position] = size
    if all(window.span(sizes, i)[1] == 0 for i in range(len(sizes))):
        raise rank_error(
            exchange,
            name,
            f"a window of {window.extent} rows does not fit into a field of {sum(sizes)} rows with"
            f" padding {window.before, window.after}",
        )
    width, boundary = (window.before, after), "zeros" if mode == "circular" else mode
    halo = plan_halo(exchange, name, size, dim, axis, width, boundary, wrap=mode == "circular")
    if window.stride > 1 and layer.shapes == "same":
        # The size becomes part of the call signature, so unequal shards raise ExchangeMismatch.
        arguments = f"shard_size={specialize(size)}, {halo.plan.arguments}"
        plan = Plan(name, halo.plan.sends, halo.plan.receives, arguments)
        halo = Halo(halo.dim, halo.before, halo.after, plan, halo.mirrored)
    return halo, window.span(sizes, position)
