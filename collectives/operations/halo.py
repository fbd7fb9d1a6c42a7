"""Halos: a shard of a field with the rows of the neighboring shards around it.

One dimension after the other: what is sent along the second includes what came along the first. So
the corners are right without messages of their own.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, cast

import torch
from torch import Tensor

from ..autograd.communicate import communicate
from ..engine.plan import Axis, Plan, Transfer
from ..errors import ArgumentError, ExchangeError
from ..utils.torch_internals import forward_ad_active, transforms_active

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..exchange import Exchange
    from ..topology import Cartesian

Dims = Mapping[int, Axis]
Width = int | tuple[int, int] | Mapping[int, int | tuple[int, int]]
Mode = Literal["zeros", "replicate", "reflect"]


class Halo(NamedTuple):
    """The halo of one rank along one dim."""

    dim: int
    before: int  # rows in front of the shard
    after: int  # rows behind it
    plan: Plan  # sends the first rows to the left and the last rows to the right
    # Where nothing comes, rows are made of the shard's own: position in plan.receives, the first
    # row that is used, and how many are.
    made: list[tuple[int, int, int]]


def halo_exchange(
    self: Exchange,
    x: Tensor,
    dims: Dims,
    width: Width = 1,
    mode: Mode = "zeros",
    *,
    out: Tensor | None = None,
    timeout: float | None = None,
) -> Tensor:
    """Return the shard with the neighbors' rows around it, corners included.

    Every rank must call it, with the same dims, width and mode. Gradient: :func:`halo_reduce`.

    Args:
        x: This rank's shard. Shards may have different sizes, none smaller than the halo.
        dims: Which dim of ``x`` is split along which axis, as ``{2: "y", 3: "x"}``.
        width: Rows of the halo: a number, (before, after), or one of these for each dim.
        mode: What lies beyond an open end: "zeros", "replicate" (the last row again) or "reflect"
            (about the last row, which is not repeated). A periodic axis wraps.
        out: Buffer for the result. If ``x`` is its interior, ``torch.no_grad()`` writes halos only.
        timeout: Seconds for the exchange of each dim, instead of the Exchange's.

    Returns:
        A new tensor of the padded shape, or ``out``.

    Raises:
        ArgumentError: Wrong arguments, or a shard that is too small; others: ExchangeMismatch.

    Example:
        >>> from collectives.testing import simulate
        >>> def program(adapter):
        ...     exchange = Exchange(lambda size: Ring(size, periodic=False), adapter)
        ...     x = torch.arange(2.0) + 2 * exchange.rank  # of the field 0, 1, ..., 5
        ...     return exchange.halo_exchange(x, {0: "ring"}, 1, "replicate").tolist()
        >>> simulate(3, program)
        [[0.0, 0.0, 1.0, 2.0], [1.0, 2.0, 3.0, 4.0], [3.0, 4.0, 5.0, 5.0]]
    """
    halos = _plan_halos(self, "halo_exchange", x, dims, width, mode)
    if out is not None:
        _check_out(self, x, halos, out)
    return add_halos(self, x, halos, out=out, timeout=timeout)


def halo_reduce(
    self: Exchange,
    y: Tensor,
    dims: Dims,
    width: Width = 1,
    mode: Mode = "zeros",
    *,
    timeout: float | None = None,
) -> Tensor:
    """Return the shard, with all halos added to the rows that they are copies of.

    The adjoint of :func:`halo_exchange`: what each rank has summed up in its halo (forces on a
    neighbor's particles) goes to the rank that owns the row. Every rank must call it.

    Args:
        y: A padded shard, as :func:`halo_exchange` returns it for the same other arguments.
        dims: Which dim of ``y`` is split along which axis.
        width: Rows of the halo.
        mode: What lies beyond an open end; with "zeros" it is dropped.
        timeout: Seconds for the exchange of each dim.

    Example:
        >>> from collectives.testing import simulate
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     return exchange.halo_reduce(torch.ones(4), {0: "ring"}).tolist()
        >>> simulate(3, program)  # each row is in the halo of one other rank, too
        [[2.0, 2.0], [2.0, 2.0], [2.0, 2.0]]
    """
    for halo in reversed(_plan_halos(self, "halo_reduce", y, dims, width, mode)):
        dim, size = halo.dim, y.shape[halo.dim] - halo.before - halo.after
        front, inner, back = y.split([halo.before, size, halo.after], dim)
        y = inner.clone()
        if halo.before or halo.after:
            first, last = communicate(self, halo.plan.reverse(), [back, front], timeout=timeout)
            y.narrow(dim, 0, halo.after).add_(first)
            y.narrow(dim, size - halo.before, halo.before).add_(last)
        for position, start, rows in halo.made:
            edge = (back, front)[position].flip(dim)
            y.narrow(dim, start, rows).add_(edge.sum(dim, keepdim=True) if rows == 1 else edge)
    return y


def _recording() -> bool:
    """Return whether operators are recorded: for a gradient, by a transform or a compiler."""
    with_grad = torch.is_grad_enabled() or forward_ad_active()
    return with_grad or transforms_active() or torch.compiler.is_dynamo_compiling()


def add_halos(
    self: Exchange,
    x: Tensor,
    halos: Sequence[Halo],
    *,
    fill: float = 0,
    out: Tensor | None = None,
    timeout: float | None = None,
) -> Tensor:
    """Return a shard with its halos; ``fill`` is what comes from nobody."""
    if _recording():
        for halo in halos:
            x = torch.cat(_surround(self, x, halo, fill, timeout), halo.dim)
        return x if out is None else out.detach().copy_(x)
    # Write each row to its place in one buffer, the shard only once.
    if out is None:
        out = torch.empty(_padded_shape(x, halos), dtype=x.dtype, device=x.device)
    views = _views(x, halos, out)
    if views[0].data_ptr() != x.data_ptr():
        views[0].copy_(x)
    for halo, inner, outer in zip(halos, views, views[1:], strict=False):
        front, *_, back = _surround(self, inner, halo, fill, timeout)
        outer.narrow(halo.dim, 0, halo.before).copy_(front)
        outer.narrow(halo.dim, outer.shape[halo.dim] - halo.after, halo.after).copy_(back)
    return out


def _surround(
    self: Exchange, x: Tensor, halo: Halo, fill: float, timeout: float | None
) -> list[Tensor]:
    """Return the rows in front of a shard, the shard in one or three parts, and those behind it."""
    dim, between = halo.dim, x.shape[halo.dim] - halo.before - halo.after
    # My first rows lie behind the left neighbor's shard, my last ones in front of the right one's.
    if between >= 0:  # the backward of split copies a shard once, that of narrow for each slab
        parts = x.split([halo.after, between, halo.before], dim)
        slabs = [parts[0], parts[2]]
    else:
        parts = (x,)
        slabs = [x.narrow(dim, 0, halo.after), x.narrow(dim, between + halo.after, halo.before)]
    if halo.before or halo.after:
        slabs = list(communicate(self, halo.plan, slabs, fill=fill, timeout=timeout))
    for position, start, rows in halo.made:
        # Zeros have come. Adding to them keeps the exchange in the graph.
        slabs[position] = slabs[position] + x.narrow(dim, start, rows).flip(dim)
    return [slabs[1], *parts, slabs[0]]


def plan_halo(
    self: Exchange,
    text: str,
    size: int,
    dim: int,
    axis: int,
    width: tuple[int, int],
    mode: Mode,
    *,
    wraps: bool = True,
) -> Halo:
    """Return the halo of a shard of ``size`` rows; ``wraps``: periodic axes close the field."""
    mesh, rank, (before, after) = cast("Cartesian", self.topology), self.rank, width
    left, right = mesh.neighbors(rank, axis, 1)
    if not wraps:
        line = mesh.along(axis, rank)
        left, right = None if rank == line[0] else left, None if rank == line[-1] else right
    text = f"{text}(dim={dim}, axis={mesh.axes[axis]!r}, width={width}, mode={mode!r})"
    receives = Transfer(right, 0), Transfer(left, 1)
    plan = Plan(text, (Transfer(left, 0), Transfer(right, 1)), receives)
    made, needed = [], max(width)
    for position, rows in enumerate((after, before)):
        if mode != "zeros" and rows and receives[position].peer is None:
            # "replicate" repeats the outermost row, "reflect" leaves it out.
            skip, count = (0, 1) if mode == "replicate" else (1, rows)
            made.append((position, skip if position else size - skip - count, count))
            needed = max(needed, skip + count)
    if size < needed:
        _refuse(self, plan, size, needed)
    return Halo(dim, before, after, plan, made)


def _refuse(self: Exchange, plan: Plan, size: int, needed: int) -> None:
    """Raise on all ranks, though others do not know that the shard of this one is too small."""
    # The others wait in the exchange of the halo. Another one is a mismatch, whose text tells them.
    # If all shards are too small, all ranks come here, and the group can be used further.
    expected = f"{plan.operation}: expected shards of at least {needed} rows (or a narrower halo)"
    flags = [torch.zeros(1, device=self.device)] * 2
    with suppress(ExchangeError), torch.no_grad():
        communicate(self, plan._replace(operation=expected), flags)
    raise _wrong(self, expected, size)


def _plan_halos(
    self: Exchange, operation: str, x: Tensor, dims: Dims, width: Width, mode: Mode
) -> list[Halo]:
    """Return the halos in ascending order of the dims: ranks may have written them in any."""
    layout = getattr(x, "layout", type(x))
    if layout is not torch.strided:
        raise _wrong(self, f"{operation}: expected a dense tensor (stack several fields)", layout)
    if mode not in ("zeros", "replicate", "reflect"):
        modes = "'zeros', 'replicate' or 'reflect' (a periodic axis wraps by itself)"
        raise _wrong(self, f"{operation}: mode must be {modes}", mode)
    axes = {d: self.topology.axis_index(a, operation) for d, a in _by_dim(x, dims).items()}
    if not axes or len(set(axes.values())) < len(dims):
        expected = "say which dim lies along which axis, each once, such as {0: 'ring'}"
        raise _wrong(self, f"{operation}: dims must {expected}, for {x.dim()} dims", dims)
    widths = _by_dim(x, width) if isinstance(width, Mapping) else dict.fromkeys(axes, width)
    sides = {d: w if isinstance(w, tuple) else (w, w) for d, w in widths.items()}
    numbers = [n if type(n) is int and len(s) == 2 else -1 for s in sides.values() for n in s]
    if sides.keys() != axes.keys() or min(numbers, default=-1) < 0:
        expected = "a number of rows, (before, after), or one of these for each of the dims"
        raise _wrong(self, f"{operation}: width must be {expected}", width)
    halos = []
    for dim in sorted(axes):
        size = x.shape[dim] - sum(sides[dim]) * (operation == "halo_reduce")
        halos.append(plan_halo(self, operation, size, dim, axes[dim], sides[dim], mode))
    return halos


def _by_dim(x: Tensor, given: object) -> dict[int, Any]:
    """Return a mapping with its dims counted from 0; an empty one where there are no such dims."""
    n, items = x.dim(), given.items() if isinstance(given, Mapping) else ()
    valid = all(type(dim) is int and -n <= dim < n for dim, _ in items)
    return {dim % n: value for dim, value in items} if valid else {}


def _check_out(self: Exchange, x: Tensor, halos: Sequence[Halo], out: Tensor) -> None:
    """Refuse a buffer that does not fit, or that shares memory with ``x`` at another place."""
    expected = (_padded_shape(x, halos), x.dtype, x.device, False)
    got = (tuple(out.shape), out.dtype, out.device, out.requires_grad)
    if got != expected or 0 in out.stride() or transforms_active():
        what = f"(shape, dtype, device, requires_grad) {expected}, outside of torch.func transforms"
        raise _wrong(self, f"halo_exchange: out= needs a plain buffer with {what}", got)
    place = _views(x, halos, out)[0]
    inside = (place.data_ptr(), place.stride()) == (x.data_ptr(), x.stride())
    if x.untyped_storage().data_ptr() == out.untyped_storage().data_ptr() and not inside:
        raise _wrong(self, "halo_exchange: x shares memory with out= but is not its interior", got)


def _padded_shape(x: Tensor, halos: Sequence[Halo]) -> tuple[int, ...]:
    rows = {halo.dim: halo.before + halo.after for halo in halos}
    return tuple([size + rows.get(dim, 0) for dim, size in enumerate(x.shape)])


def _wrong(self: Exchange, expected: str, got: object) -> ArgumentError:
    return ArgumentError(f"{expected}, got {got!r} {self.communicator.here}")


def _views(x: Tensor, halos: Sequence[Halo], padded: Tensor) -> list[Tensor]:
    """Return the place of ``x`` in a buffer, then the same with the halo of one more dim each."""
    views = [padded]
    for halo in reversed(halos):
        views.insert(0, views[0].narrow(halo.dim, halo.before, x.shape[halo.dim]))
    return views
