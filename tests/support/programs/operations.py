"""Defines the operations that programs call, each with random arguments and a reference.

Entries in ``tests.support.operations.OPERATIONS`` don't need a class here, because :class:`Row`
covers them.
"""

# ruff: noqa: ARG002 - All entries have the same signatures.

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Literal, Self

import torch
from torch import Tensor
from torch.nn.functional import pad, scaled_dot_product_attention

from collectives import Exchange, Graph, Mesh, Ring, functional
from collectives.nn import ring_attention, scan_states
from collectives.topology import Topology
from tests.support.operations import OPERATIONS, example

from .choices import Choices
from .grid import Grid
from .local import COLUMNS, ROWS

Tensors = Sequence[Tensor]
Sizes = tuple[int, ...]
Pairs = tuple[tuple[int, int], ...]


@dataclass
class Operation(ABC):
    """A call with all of its arguments, except for the tensors.

    Args:
        grid: The topology and the axis.
        rows: The number of rows in each rank's inputs.
        ndim: Whether the inputs are vectors (1), matrices (2) or batches of images (4).

    Attributes:
        apis: The APIs that provide this operation.
        takes: What the operation accepts: one tensor, a pytree of one or two tensors, or two
            tensors with different roles.
        has_async: Whether the operation takes ``async_op``.
        is_collective: Whether a result requires grad if and only if it would in a single process.
        variable: Groups of arguments that can be changed independently of each other.
    """

    grid: Grid
    rows: Sizes
    ndim: int = field(default=2, kw_only=True)

    apis: ClassVar[tuple[str, ...]] = ("exchange", "functional")
    takes: ClassVar[Literal["tensor", "pytree", "pair"]] = "pytree"
    has_async: ClassVar[bool] = False
    is_collective: ClassVar[bool] = False
    variable: ClassVar[tuple[str, ...]] = ("rows",)

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        return cls(grid, even_rows(choose, grid))

    def with_other_argument(self, choose: Choices) -> Self:
        """Return a copy of this operation with one group of arguments changed, if possible."""
        for _ in range(3):
            other = vars(self.generate(choose, self.grid))
            changes = [{name: other[name] for name in group.split()} for group in self.variable]
            candidates = [replace(self, **change) for change in changes]
            if different := [candidate for candidate in candidates if candidate != self]:
                return choose.one_of(different)
        return self

    def along(self, choose: Choices, axis: int) -> Self:
        """Return a copy that runs along another axis, keeping the arguments if they still fit."""
        grid = self.grid.along(axis)
        if grid.length == self.grid.length:
            return replace(self, grid=grid)
        return self.generate(choose, grid)

    @abstractmethod
    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        """Run the operation on an Exchange or ``functional``. The only option is ``async_op``."""

    def unpack(self, returned: Any) -> Sequence[Any]:
        """Convert what :meth:`call` returned to a list of pytrees structured like the input."""
        return [] if returned is None else [returned]

    @abstractmethod
    def reference(self, xs: Sequence[Any], rank: int) -> Sequence[Any]:
        """Compute the list that :meth:`unpack` should return, given every rank's input."""

    def topology(self) -> Topology:
        if len(self.grid.shape) == 1:
            return Ring(self.grid.length, periodic=self.grid.wraps)
        return Mesh(self.grid.shape, periodic=self.grid.periodic)

    def input_shape(self, rank: int) -> tuple[int, ...]:
        return (self.rows[rank], COLUMNS, 2, 1)[: self.ndim]

    def takes_any_ndim(self) -> bool:
        return self.takes == "pytree"

    def takes_complex(self) -> bool:
        return True

    def has_new_results(self) -> bool:
        """Return whether the results are new tensors that only the caller uses."""
        return self.is_plain_autograd()

    def saves_results(self) -> bool:
        """Return whether the backward pass may need the results, as it does for ``amax``."""
        return False

    def needs_join(self, api: str) -> bool:
        """Return whether a rank may send something that none of its own results depend on."""
        return False

    def is_plain_autograd(self) -> bool:
        """Return whether ``requires_grad`` and second derivatives work as in plain autograd."""
        return True

    def where(self, api: Any) -> dict[str, Any]:
        """Return the ``axis=`` or ``periodic=`` keyword argument that the call needs, if any."""
        if api is functional:
            return {} if self.is_collective else {"periodic": self.grid.wraps}
        return {"axis": f"axis{self.grid.axis}"} if len(self.grid.shape) > 1 else {}

    @property
    def shapes(self) -> str:
        return "same" if len(set(self.rows)) == 1 else "discover"


def even_rows(choose: Choices, grid: Grid) -> Sizes:
    return (choose.one_of([ROWS, ROWS, ROWS, 2 * grid.length, 1, 0]),) * len(grid.ranks)


def any_rows(choose: Choices, grid: Grid) -> Sizes:
    if choose.chance(0.35):
        return tuple(choose.one_of(range(ROWS, -1, -1)) for _ in grid.ranks)
    return even_rows(choose, grid)


def received_from(xs: Tensors, source: int | None, rank: int, fill: int = 0) -> Tensor:
    return torch.full_like(xs[rank], fill) if source is None else xs[source]


# ---- neighbors -----------------------------------------------------------------------------------


@dataclass
class PointToPoint(Operation):
    """An operation that returns ``fill`` if there's no sender. Only Exchange accepts ``fill``."""

    fill: int = field(default=0, kw_only=True)

    has_async = True

    def filling(self) -> dict[str, Any]:
        is_rejected = self.grid.wraps and not isinstance(self, Permute)  # No rank would get it.
        return {"fill": self.fill} if self.fill and not is_rejected else {}


@dataclass
class Shift(PointToPoint):
    offset: int

    variable = ("rows", "offset")

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        return cls(grid, any_rows(choose, grid), choose.one_of([1, 1, 1, -1, 2, -2, 0, 6]))

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        options |= self.filling()
        return api.shift(tree, self.offset, shapes=self.shapes, **self.where(api), **options)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        return [received_from(xs, self.grid.source(rank, self.offset), rank, self.fill)]


@dataclass
class Permute(PointToPoint):
    """A permutation. If ``is_along_axis`` is set, the pairs are coordinates instead of ranks."""

    pairs: Pairs
    is_along_axis: bool

    variable = ("rows", "pairs is_along_axis")

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        is_along_axis = len(grid.shape) > 1 and choose.chance(0.7)
        members = range(grid.length) if is_along_axis else grid.ranks
        pairs = list(enumerate(choose.shuffled(members[::-1])))
        return cls(grid, any_rows(choose, grid), choose.some_of(pairs, 0.7), is_along_axis)

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        if self.is_along_axis:
            options |= self.where(api)
        return api.permute(tree, self.pairs, shapes=self.shapes, **self.filling(), **options)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        ranks = self.grid.line(self.grid.ranks, rank) if self.is_along_axis else self.grid.ranks
        sources = {ranks[destination]: ranks[source] for source, destination in self.pairs}
        return [received_from(xs, sources.get(rank), rank, self.fill)]


class ExchangeOne(PointToPoint):
    """An exchange that sends the same input to both neighbors."""

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        return cls(grid, any_rows(choose, grid))

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        options |= self.where(api) | self.filling()
        return api.exchange(to_left=tree, to_right=tree, shapes=self.shapes, **options)

    def unpack(self, returned: Any) -> Sequence[Any]:
        return list(returned)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        return [
            received_from(xs, self.grid.source(rank, offset), rank, self.fill) for offset in (1, -1)
        ]


class ExchangeTwo(PointToPoint):
    """An exchange that sends the first input to the right and the second to the left."""

    takes = "pair"

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        options |= self.where(api) | self.filling()
        return api.exchange(to_right=tree[0], to_left=tree[1], **options)

    def reference(self, xs: Sequence[Tensors], rank: int) -> Sequence[Tensors]:
        to_right, to_left = zip(*xs, strict=True)
        from_left = received_from(to_right, self.grid.source(rank, 1), rank, self.fill)
        from_right = received_from(to_left, self.grid.source(rank, -1), rank, self.fill)
        return [(from_left, from_right)]


class RingPass(Operation):
    apis = ("exchange",)

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        return cls(grid, any_rows(choose, grid))

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        return api.ring_pass(tree, shapes=self.shapes, **self.where(api))

    def unpack(self, returned: Any) -> Sequence[Any]:
        return [block for _, block in returned]

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        blocks = self.grid.line(xs, rank)
        position = self.grid.position(rank)
        return [blocks[position - hop] for hop in range(self.grid.length)]

    def has_new_results(self) -> bool:
        return False  # The first block is the input, and the rest are forwarded.


@dataclass
class Neighborhood(Operation):
    """A neighborhood collective on the grid, or on a graph if ``edges`` is non-empty."""

    kind: str
    edges: Pairs

    apis = ("exchange",)
    variable = ("rows", "kind", "edges")

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        kind = choose.one_of(["allgather", "alltoall", "allreduce"])
        pairs = [(a, b) for a in grid.ranks for b in grid.ranks if a != b]
        count = choose.one_of([0, 0, 0, 1, 3, 6]) if pairs else 0
        edges = tuple(choose.one_of(pairs) for _ in range(count))
        return cls(grid, even_rows(choose, grid), kind, edges)

    def topology(self) -> Topology:
        return Graph(len(self.grid.ranks), self.edges) if self.edges else super().topology()

    def sources(self, rank: int) -> list[int | None]:
        if self.edges:
            return [source for source, destination in self.edges if destination == rank]
        axes = map(self.grid.along, range(len(self.grid.shape)))
        return [axis.source(rank, offset) for axis in axes for offset in (1, -1)]

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        incoming = len(self.sources(rank))
        if self.kind == "allgather":
            return api.neighbor_all_gather(tree)
        if self.kind == "allreduce":
            floats = tree if isinstance(tree, Tensor) else tree[::2]
            return [api.neighbor_all_reduce(floats, [0.5] * (1 + incoming))]
        if not self.edges:
            return api.neighbor_all_to_all([tree] * incoming)
        outgoing = sum(source == rank for source, _ in self.edges)
        return api.neighbor_all_to_all([tree] * outgoing, like=[tree] * incoming)

    def unpack(self, returned: Any) -> Sequence[Any]:
        return list(returned)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        received = [received_from(xs, source, rank) for source in self.sources(rank)]
        return [sum(received, xs[rank]) / 2] if self.kind == "allreduce" else received

    def needs_join(self, api: str) -> bool:
        return bool(self.edges)


# ---- halos ---------------------------------------------------------------------------------------


@dataclass
class HaloExchange(Operation):
    """A halo exchange on tiles whose dimension i is split along ``axes[i]``."""

    axes: Sizes
    width: tuple[int, int]
    mode: str

    takes = "tensor"
    variable = ("rows", "width", "axes mode")
    method: ClassVar[str] = "halo_exchange"

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        has_corners = len(grid.shape) == 2 and choose.chance(0.5)
        axes = (grid.axis, 1 - grid.axis) if has_corners else (grid.axis,)
        heights = [choose.one_of([ROWS, 3]) for _ in range(grid.length)]
        rows = tuple(heights[grid.position(rank)] for rank in grid.ranks)
        width = choose.one_of([(1, 1), (1, 0), (0, 2), (2, 1), (2, 2)])
        has_walls = not all(grid.periodic[axis] for axis in axes)
        mode = choose.one_of(["zeros", "replicate", "reflect"]) if has_walls else "circular"
        return cls(grid, rows, axes, width, mode)

    def along(self, choose: Choices, axis: int) -> Self:
        return self.generate(choose, self.grid.along(axis))  # The row counts depend on the axis.

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        method = getattr(api, self.method)
        if api is functional:
            return method(tree, 0, self.width, "circular" if self.grid.wraps else self.mode)
        return method(tree, dict(enumerate(self.axes)), self.width, self.mode)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        for dim, axis in enumerate(self.axes):
            tiles = [x.transpose(0, dim) for x in xs]
            padded = [self.pad_rows(tiles, self.grid.along(axis), r) for r in self.grid.ranks]
            xs = [x.transpose(0, dim) for x in padded]
        return [xs[rank]]

    def pad_locally(self, x: Tensor) -> Tensor:
        return pad(x.T, self.width, "constant" if self.mode == "zeros" else self.mode).T

    def pad_rows(self, xs: Tensors, grid: Grid, rank: int) -> Tensor:
        before, after = self.width
        front, _, back = self.pad_locally(xs[rank]).split([before, len(xs[rank]), after])
        if (left := grid.source(rank, 1)) is not None:
            front = xs[left][len(xs[left]) - before :]
        if (right := grid.source(rank, -1)) is not None:
            back = xs[right][:after]
        return torch.cat([front, xs[rank], back])


class HaloReduce(HaloExchange):
    method = "halo_reduce"

    def input_shape(self, rank: int) -> tuple[int, ...]:
        halo = sum(self.width)
        return (self.rows[rank] + halo, COLUMNS + halo * (len(self.axes) - 1))

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        """Compute the adjoint of the halo exchange using autograd."""
        tiles = [xs[0].new_zeros(rows, COLUMNS) for rows in self.rows]
        tiles[rank].requires_grad_()
        padded = [HaloExchange.reference(self, tiles, r)[0] for r in self.grid.ranks]
        near = [r for r in self.grid.ranks if padded[r].requires_grad]
        outputs = [padded[r] for r in near]
        records = any(xs[r].requires_grad for r in near)
        return torch.autograd.grad(
            outputs, tiles[rank], [xs[r] for r in near], create_graph=records
        )


# ---- collectives ---------------------------------------------------------------------------------

REDUCTIONS: dict[str, Any] = {
    "sum": torch.sum,
    "mean": torch.mean,
    "max": torch.amax,
    "min": torch.amin,
}


def split(x: Tensor, sizes: Sizes | None, count: int) -> Tensors:
    return x.tensor_split(count) if sizes is None else x.split(list(sizes))


@dataclass
class AllGather(Operation):
    knows_sizes: bool

    has_async = True
    is_collective = True
    variable = ("rows", "knows_sizes")

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        return cls(grid, any_rows(choose, grid), choose.chance(0.4))

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        sizes = self.grid.line(self.rows, rank) if self.knows_sizes else None
        return api.all_gather(tree, sizes=sizes, **self.where(api), **options)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        return [torch.cat(self.grid.line(xs, rank))]


@dataclass
class AllReduce(Operation):
    op: str
    further_axes: Sizes

    has_async = True
    is_collective = True
    variable = ("rows", "op", "further_axes")

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        op = choose.one_of(["sum", *REDUCTIONS])
        others = [axis for axis in range(len(grid.shape)) if axis != grid.axis]
        return cls(grid, even_rows(choose, grid), op, choose.some_of(others, 0.5))

    def along(self, choose: Choices, axis: int) -> Self:
        further_axes = tuple(other for other in self.further_axes if other != axis)
        return replace(self, grid=self.grid.along(axis), further_axes=further_axes)

    def takes_complex(self) -> bool:
        return self.op in ("sum", "mean")

    def saves_results(self) -> bool:
        return self.op in ("max", "min")

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        if self.op == "mean" and isinstance(tree, tuple):
            tree = tree[::2]  # Drop the integer tensor, which can't be averaged.
        options |= self.where(api)
        if self.further_axes:
            options["axis"] = (options["axis"], *self.further_axes)
        return api.all_reduce(tree, self.op, **options)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        members = [rank]
        for axis in map(self.grid.along, (self.grid.axis, *self.further_axes)):
            members = [other for member in members for other in axis.line(axis.ranks, member)]
        return [REDUCTIONS[self.op](torch.stack([xs[member] for member in members]), 0)]


@dataclass
class ReduceScatter(Operation):
    op: str
    sizes: Sizes | None

    has_async = True
    is_collective = True
    variable = ("rows sizes", "op")

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        rows = even_rows(choose, grid)
        sizes = choose.partition(rows[0], grid.length) if choose.chance(0.4) else None
        return cls(grid, rows, choose.one_of(["sum", "sum", "max", "min"]), sizes)

    def takes_complex(self) -> bool:
        return self.op == "sum"

    def saves_results(self) -> bool:
        return self.op in ("max", "min")

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        return api.reduce_scatter(tree, 0, self.op, sizes=self.sizes, **self.where(api), **options)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        total = REDUCTIONS[self.op](torch.stack(self.grid.line(xs, rank)), 0)
        return [split(total, self.sizes, self.grid.length)[self.grid.position(rank)]]


@dataclass
class AllToAll(Operation):
    """An all-to-all where each rank splits its rows by ``sizes``, or else splits ``dim`` evenly."""

    dim: int
    sizes: tuple[Sizes, ...]
    knows_sizes: bool

    has_async = True
    is_collective = True
    variable = ("rows dim sizes knows_sizes",)

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        rows = any_rows(choose, grid)
        if choose.chance(0.5):
            sizes = tuple(choose.partition(total, grid.length) for total in rows)
            return cls(grid, rows, 0, sizes, knows_sizes=choose.chance(0.4))
        return cls(grid, rows, choose.one_of([0, 1]), (), knows_sizes=False)

    def takes_any_ndim(self) -> bool:
        return self.dim == 0

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        if self.sizes:
            options["sizes"] = self.sizes[rank]
        if self.knows_sizes:
            position = self.grid.position(rank)
            options["cat_sizes"] = [sizes[position] for sizes in self.grid.line(self.sizes, rank)]
        return api.all_to_all(tree, self.dim, 0, **self.where(api), **options)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        parts = [x.tensor_split(self.grid.length, self.dim) for x in xs]
        if self.sizes:
            parts = [x.split(list(sizes)) for x, sizes in zip(xs, self.sizes, strict=True)]
        return [torch.cat([own[self.grid.position(rank)] for own in self.grid.line(parts, rank)])]


@dataclass
class Broadcast(Operation):
    """A broadcast.

    With ``has_placeholder`` or the functional API, every rank passes its full input. Otherwise, the
    non-root ranks pass ``None``, or just the first element if the input is a tuple.
    """

    root: int
    has_placeholder: bool

    is_collective = True
    variable = ("rows", "root", "has_placeholder")
    method: ClassVar[str] = "broadcast"

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        root = choose.one_of(range(grid.length))
        return cls(grid, any_rows(choose, grid), root, has_placeholder=not choose.chance(0.3))

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        method = getattr(api, self.method)
        if self.has_placeholder or api is functional:
            return method(tree, self.root, shapes=self.shapes, **self.where(api))
        is_root = self.grid.position(rank) == self.root
        other = tree[:1] if isinstance(tree, tuple) else None
        return method(tree if is_root else other, self.root, **self.where(api))

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        return [self.grid.line(xs, rank)[self.root]]

    def needs_join(self, api: str) -> bool:
        return api == "exchange" and not self.has_placeholder


class Scatter(Broadcast):
    method = "scatter"

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        (whole,) = super().reference(xs, rank)
        return [whole.tensor_split(self.grid.length)[self.grid.position(rank)]]


@dataclass
class Gather(Operation):
    root: int

    apis = ("exchange",)
    is_collective = True
    variable = ("rows", "root")

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        return cls(grid, any_rows(choose, grid), choose.one_of(range(grid.length)))

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        return api.gather(tree, self.root, shapes=self.shapes, **self.where(api))

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        is_root = self.grid.position(rank) == self.root
        return [torch.cat(self.grid.line(xs, rank))] if is_root else []

    def needs_join(self, api: str) -> bool:
        return api == "exchange"


class GatherOrEmpty(Gather):
    apis = ("functional",)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        empty = torch.zeros_like(xs[rank][:0], requires_grad=xs[rank].requires_grad)
        return super().reference(xs, rank) or [empty]


@dataclass
class SameLoss(Operation):
    """The Megatron-style functions, which assume that all ranks compute the same loss.

    Unlike the other operations, they don't give the gradient of the sum of the per-rank losses.
    """

    function: str

    apis = ("functional",)
    takes = "tensor"
    variable = ("rows", "function")

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        function = choose.one_of(["all_reduce", "all_gather", "sum_gradient", "split"])
        return cls(grid, even_rows(choose, grid), function)

    def call(self, api: Any, rank: int, tree: Any, **options: Any) -> Any:
        if self.function.startswith("all_"):
            options["same_loss"] = True
        return getattr(api, self.function)(tree, **options)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        only_own = [x if r == rank else x.detach() for r, x in enumerate(xs)]
        shared = sum([x - x.detach() for x in xs], xs[rank].detach())
        results = {
            "all_reduce": torch.stack(only_own).sum(0),
            "all_gather": torch.cat(only_own),
            "sum_gradient": shared,
            "split": shared.tensor_split(len(xs))[rank],
        }
        return [results[self.function]]

    def is_plain_autograd(self) -> bool:
        return False


# ---- layers, and the table of all operations -----------------------------------------------------


class ScanStates(Operation):
    apis = ("exchange",)
    takes = "tensor"

    def call(self, api: Exchange, rank: int, tree: Any, **options: Any) -> Any:
        return scan_states(tree.sin(), tree, api, **self.where(api))

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        state = torch.zeros_like(xs[rank])
        for x in self.grid.line(xs, rank)[: self.grid.position(rank)]:
            state = x.sin() * state + x
        return [state]


@dataclass
class RingAttention(Operation):
    """Ring attention, with the two inputs as the queries and keys.

    A call needs one result per input, so the attention output is returned twice. We remove any
    NaNs first, because PyTorch's CPU kernel turns them into zeros if there are only a few keys.
    """

    apis = ("exchange",)
    takes = "pair"
    method: Any = field(default="auto", kw_only=True)

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        periodic = grid._replace(periodic=(True,) * len(grid.shape))
        method = choose.one_of(["auto", "ring", "ulysses"])
        return cls(periodic, (ROWS,) * len(grid.ranks), method=method)

    def call(self, api: Exchange, rank: int, tree: Any, **options: Any) -> Any:
        query, key = (x.nan_to_num()[None, None] for x in tree)
        output = ring_attention(query, key, key.sin(), api, method=self.method, **self.where(api))
        return [output[0, 0]] * 2

    def reference(self, xs: Sequence[Tensors], rank: int) -> Sequence[Tensors]:
        queries, keys = zip(*xs, strict=True)
        query = queries[rank].nan_to_num()
        key = torch.cat(self.grid.line(keys, rank)).nan_to_num()
        return [[scaled_dot_product_attention(query, key, key.sin())] * 2]

    def takes_complex(self) -> bool:
        return False

    def is_plain_autograd(self) -> bool:
        return False


@dataclass
class Row(Operation):
    """An entry in the ``OPERATIONS`` table. It has fixed arguments and runs on a periodic ring."""

    name: str

    apis = ("exchange",)
    takes = "tensor"
    variable = ("name",)

    @classmethod
    def generate(cls, choose: Choices, grid: Grid) -> Self:
        size = len(grid.ranks)
        rows = (len(example(0, size)),) * size
        return cls(Grid((size,), (True,)), rows, choose.one_of(list(OPERATIONS)))

    def call(self, api: Exchange, rank: int, tree: Any, **options: Any) -> Any:
        return OPERATIONS[self.name].call(api, tree)

    def reference(self, xs: Tensors, rank: int) -> Tensors:
        return [OPERATIONS[self.name].reference(list(xs), rank)]

    def needs_join(self, api: str) -> bool:
        return True  # The table doesn't record this, so assume the worst.

    def takes_complex(self) -> bool:
        return False  # The table doesn't record this, so assume the worst.

    def saves_results(self) -> bool:
        return True  # The table doesn't record this, so assume the worst.

    def is_plain_autograd(self) -> bool:
        return self.name != "ring_attention"


KINDS: list[type[Operation]] = [
    Shift, AllReduce, AllGather, Permute, ExchangeOne, ExchangeTwo, RingPass, Neighborhood,
    HaloExchange, HaloReduce, ReduceScatter, AllToAll, Broadcast, Scatter, Gather, GatherOrEmpty,
    SameLoss, ScanStates, RingAttention, Row,
]  # fmt: skip
COMMON_KINDS: list[type[Operation]] = [Shift, Permute, AllReduce, Broadcast]
