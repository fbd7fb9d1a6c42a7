"""Collective operations over all ranks, or over each line of ranks along an axis of a mesh.

With ``axis=None`` they work over all ranks of any topology, by rank; with ``axis=`` over each line
along it, by coordinate, whether or not the axis is periodic.

Small data goes in one exchange, in which every rank sends to every other. Large data goes round a
ring, in n - 1 exchanges of 1/n of the data each. Everything is made of differentiable exchanges,
``split``, ``cat`` and sums, so the backward is right by construction and can be differentiated
again. Where several ranks get one sum, either each adds all terms in the order of the ranks, or one
adds and the others get its result. So all ranks get the same bits.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal, SupportsIndex, TypeVar, cast

import torch
from torch import Tensor

from ..autograd.communicate import communicate
from ..engine.messages import JOINABLE, Spec, differentiable
from ..engine.plan import Plan, Transfer, find_axis
from ..errors import ArgumentError
from .trees import flatten, unflatten

if TYPE_CHECKING:
    from ..engine.plan import Axis
    from ..exchange import Exchange
    from .p2p import Shapes
    from .trees import TreeSpec

T = TypeVar("T")
Op = Literal["sum", "mean", "max"]
Sizes = Sequence[SupportsIndex]
Leaves = Sequence[Tensor]  # the tensors of one tree
Specs = Sequence[Spec]

_REDUCIBLE = {
    "sum": JOINABLE - {torch.bool},
    "mean": set(filter(differentiable, JOINABLE)),
    "max": JOINABLE - {torch.complex64, torch.complex128},
}
SMALL = 512 * 1024  # bytes of all ranks together up to which everything goes in one exchange


def all_gather(
    self: Exchange,
    tree: T,
    dim: int = 0,
    *,
    axis: Axis = None,
    sizes: Sizes | None = None,
    shapes: Shapes = "discover",
    timeout: float | None = None,
) -> T:
    """Concatenate the trees of all ranks along ``dim``, in the order of the ranks.

    Every rank must call it, with the same arguments.
    Gradient: that of the **sum over ranks** of the losses. (The functions of ``torch.distributed``
    drop it, or give only the own rank's term.)

    Args:
        tree: Tensors that are alike on all ranks but for their size in ``dim``.
        dim: The dim of every tensor; may be negative.
        axis: The mesh axis; None: all ranks.
        sizes: The size in ``dim`` on each rank, where that is known; then nobody is asked.
        shapes: "discover": ranks tell each other their sizes first (one small exchange, for which
            the host waits). "same": every rank has the sizes that this one has.
        timeout: Seconds for each exchange, instead of the Exchange's. Small data takes one, large
            data as many as there are other ranks.

    Returns:
        A tree of new tensors, the same bits on all ranks.

    Raises:
        ArgumentError: A tensor without such a dim, or wrong sizes.
        TopologyError: There is no such axis.
        ExchangeError: An exchange failed; the text says why.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     mine = torch.full((exchange.rank + 1,), exchange.rank)
        ...     return exchange.all_gather(mine).tolist()
        >>> simulate(3, program)
        [[0, 1, 1, 2, 2, 2], [0, 1, 1, 2, 2, 2], [0, 1, 1, 2, 2, 2]]

    Source: MPI_Allgatherv.
    """
    line = Line(self, "all_gather", axis, timeout, dim=dim)
    leaves, structure = line.flatten(tree, dim)
    if sizes is None:
        told = line.ask([[x.shape[dim] for x in leaves]] * line.count, shapes)
    else:
        told = [[size] * len(leaves) for size in line.check_sizes(sizes, leaves, dim, part=True)]
    expected = [[_resized(x, {dim: n}) for x, n in zip(leaves, row, strict=True)] for row in told]
    return cast("T", unflatten(structure, iter(_concatenate(_gather(line, leaves, expected), dim))))


def reduce_scatter(
    self: Exchange,
    tree: T,
    dim: int = 0,
    op: Op = "sum",
    *,
    axis: Axis = None,
    sizes: Sizes | None = None,
    timeout: float | None = None,
) -> T:
    """Reduce the trees of all ranks, and keep this rank's part of the result along ``dim``.

    Every rank must call it, with the same arguments and shapes.
    Gradient: that of the sum over ranks of the losses; of a maximum as in :func:`all_reduce`.

    Args:
        tree: Tensors that are alike on all ranks.
        dim: The dim of every tensor; may be negative.
        op: "sum", "mean" or "max", element by element over the ranks.
        axis: As in :func:`all_gather`; so is ``timeout``.
        sizes: How much of ``dim`` each rank gets; by default equal parts, and what is left over one
            by one to the first ranks.
        timeout: Seconds for each exchange.

    Returns:
        A tree of new tensors. The terms are added in the same order in every run.

    Raises:
        ArgumentError: A tensor without such a dim, or that cannot be reduced; wrong sizes.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     return exchange.reduce_scatter(torch.arange(4) * 10 ** exchange.rank).tolist()
        >>> simulate(3, program)
        [[0, 111], [222], [333]]

    Source: MPI_Reduce_scatter; the ring of Patarasuk and Yuan (2009).
    """
    line = Line(self, "reduce_scatter", axis, timeout, dim=dim, op=op)
    leaves, structure = line.flatten(tree, dim)
    line.check_op(leaves, op)
    return cast("T", unflatten(structure, iter(_reduce(line, line.split(leaves, dim, sizes), op))))


def all_reduce(
    self: Exchange,
    tree: T,
    op: Op = "sum",
    *,
    axis: Axis = None,
    timeout: float | None = None,
) -> T:
    """Reduce the trees of all ranks, element by element.

    Every rank must call it, with the same arguments and shapes.
    Gradient: that of the **sum over ranks** of the losses. So where every rank computes the same
    loss of the result, gradients come out as many times too large as there are ranks: divide the
    loss by their number, as DDP does. Of a maximum, the ranks that hold it get equal shares.

    Args:
        tree: Tensors that are alike on all ranks.
        op: "sum", "mean" or "max".
        axis: As in :func:`all_gather`; so is ``timeout``, but large data takes twice as many
            exchanges.
        timeout: Seconds for each exchange.

    Returns:
        A tree of new tensors, the same bits on all ranks; so are the gradients of a sum or mean.

    Raises:
        ArgumentError: A tensor that cannot be reduced so, or no such ``op``.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Mesh((2, 2), axes=("y", "x")), adapter)
        ...     mine = torch.tensor(2.0 ** exchange.rank)
        ...     ops = exchange.all_reduce(mine), exchange.all_reduce(mine, "max", axis="x")
        ...     return [x.item() for x in ops]
        >>> simulate(4, program)
        [[15.0, 2.0], [15.0, 2.0], [15.0, 8.0], [15.0, 8.0]]

    Source: MPI_Allreduce.
    """
    line = Line(self, "all_reduce", axis, timeout, op=op)
    leaves, structure = line.flatten(tree)
    line.check_op(leaves, op)
    if _is_small(line, [specs_of(leaves)] * line.count):
        reduced = _reduce(line, [leaves] * line.count, op)
    else:
        pieces = _pieces(leaves, line.count)
        mine = _reduce(line, pieces, op)
        reduced = _restore(_gather(line, mine, [specs_of(piece) for piece in pieces]), leaves)
    return cast("T", unflatten(structure, iter(reduced)))


def all_to_all(
    self: Exchange,
    tree: T,
    dim: int = 0,
    cat_dim: int | None = None,
    *,
    axis: Axis = None,
    sizes: Sizes | None = None,
    shapes: Shapes = "discover",
    timeout: float | None = None,
) -> T:
    """Split the tree along ``dim``, send part q to rank q, and concatenate what comes, by rank.

    Every rank must call it; ``sizes`` may differ. All data goes in one exchange.
    Gradient: flows back to the rank that sent the part.

    Args:
        tree: Tensors that are alike on all ranks but for their sizes in ``dim`` and ``cat_dim``.
        dim: The dim along which every tensor is split; may be negative.
        cat_dim: Along which the parts that arrive are concatenated; None: ``dim``. Sequence
            parallel attention splits heads and concatenates tokens, and back.
        axis: As in :func:`all_gather`; so are ``shapes`` and ``timeout``.
        sizes: How much of ``dim`` goes to each rank; by default equal parts, and what is left over
            one by one to the first ranks.
        shapes: "same": every rank has such tensors and ``sizes``.
        timeout: Seconds for each exchange.

    Returns:
        A tree of new tensors.

    Raises:
        ArgumentError: A tensor without such a dim, or wrong sizes.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     mine = torch.arange(4) + 10 * exchange.rank
        ...     return exchange.all_to_all(mine).tolist()
        >>> simulate(2, program)
        [[0, 1, 10, 11], [2, 3, 12, 13]]

    Source: MPI_Alltoallv.
    """
    joined = dim if cat_dim is None else cat_dim
    line = Line(self, "all_to_all", axis, timeout, dim=dim, cat_dim=joined)
    leaves, structure = line.flatten(tree, dim, joined)
    parts = line.split(leaves, dim, sizes)
    leaving = [[n for x in part for n in (x.shape[dim], x.shape[joined])] for part in parts]
    expected = [
        [
            _resized(x, {dim: split, joined: kept})
            for x, split, kept in zip(leaves, row[::2], row[1::2], strict=True)
        ]
        for row in line.ask(leaving, shapes)
    ]
    arrived = line.to_each(parts, expected)
    return cast("T", unflatten(structure, iter(_concatenate(arrived, joined))))


def broadcast(
    self: Exchange,
    tree: T,
    source: SupportsIndex,
    *,
    axis: Axis = None,
    timeout: float | None = None,
) -> T:
    """Return the tree of rank ``source`` on all ranks.

    Every rank must call it, with the same arguments and shapes.
    Gradient: the source gets the sum of all ranks' gradients.

    Args:
        tree: What ``source`` sends; on other ranks only its shapes and data types matter.
        source: Rank; with ``axis=``, the coordinate on that axis.
        axis: As in :func:`all_gather`; so is ``timeout``.
        timeout: Seconds for each exchange.

    Returns:
        A tree of new tensors, on the source too, the same bits on all ranks.

    Raises:
        ArgumentError: There is no such source.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     return exchange.broadcast(torch.tensor(exchange.rank), 2).item()
        >>> simulate(3, program)
        [2, 2, 2]

    Source: MPI_Bcast; large data is scattered and gathered (van de Geijn).
    """
    line = Line(self, "broadcast", axis, timeout, source=source)
    position = line.check_source(source)
    leaves, structure = line.flatten(tree)
    if _is_small(line, [specs_of(leaves)] * line.count):
        arrived = line.from_one(position, [leaves] * line.count)
    else:
        pieces = _pieces(leaves, line.count)
        mine = line.from_one(position, pieces)
        arrived = _restore(_gather(line, mine, [specs_of(piece) for piece in pieces]), leaves)
    return cast("T", unflatten(structure, iter(arrived)))


# ---- how the data travels ------------------------------------------------------------------------


def _gather(line: Line, mine: Leaves, expected: Sequence[Specs]) -> list[Leaves]:
    """Return the tensors of every position; ``expected`` is alike on all ranks."""
    if _is_small(line, expected):
        return line.to_each([mine] * line.count, expected)
    blocks, passing = {line.position: mine}, mine
    for hop in range(1, line.count):
        source = (line.position - hop) % line.count
        passing = blocks[source] = line.to_next(passing, expected[source])
    return [blocks[q] for q in range(line.count)]


def _reduce(line: Line, parts: Sequence[Leaves], op: Op) -> Leaves:
    """Return the reduction of what each position has for this one in its ``parts``."""
    count, here = line.count, line.position
    # A maximum never goes round a ring: the gradients of equal values need all of them at once.
    if op == "max" or _is_small(line, [specs_of(part) for part in parts]):
        arrived = line.to_each(parts, [specs_of(parts[here])] * count)
        if op == "max":
            return [torch.stack(values).amax(0) for values in zip(*arrived, strict=True)]
        total = arrived[0]
        for part in arrived[1:]:
            total = [x + y for x, y in zip(total, part, strict=True)]
    else:
        total = parts[here - 1]
        for hop in range(2, count + 1):
            own = parts[here - hop]
            passed = line.to_next(total, specs_of(own))
            total = [x + y for x, y in zip(passed, own, strict=True)]
    return [x / count for x in total] if op == "mean" else total


def _is_small(line: Line, blocks: Sequence[Specs]) -> bool:
    """Return whether one exchange is best; between two ranks it takes no more messages."""
    return line.count <= 2 or sum([spec.nbytes for specs in blocks for spec in specs]) <= SMALL


def _pieces(leaves: Leaves, count: int) -> list[Leaves]:
    """Cut each tensor, as a vector, into a piece for each position."""
    cut = [x.reshape(-1).split(_shares(x.numel(), count)) for x in leaves]
    return list(zip(*cut, strict=True))


def _restore(pieces: Sequence[Leaves], leaves: Leaves) -> Leaves:
    """Put the pieces together again, in the shapes of ``leaves``."""
    return [x.view(y.shape) for x, y in zip(_concatenate(pieces, 0), leaves, strict=True)]


def _concatenate(blocks: Sequence[Leaves], dim: int) -> Leaves:
    return [_cat(parts, dim) for parts in zip(*blocks, strict=True)]


def _cat(parts: Leaves, dim: int) -> Tensor:
    dtype = parts[0].dtype
    if dtype.itemsize > 1 or dtype in (torch.bool, torch.int8, torch.uint8):
        return torch.cat(list(parts), dim)
    # torch moves the bytes of types such as bits8, but cannot concatenate them.
    return torch.cat([x.view(torch.uint8) for x in parts], dim).view(dtype)


def _shares(total: int, count: int) -> list[int]:
    """Return sizes as equal as possible, the larger ones first, as ``torch.tensor_split`` does."""
    least, more = total // count, total % count
    return [least + 1 if q < more else least for q in range(count)]


def specs_of(leaves: Leaves) -> Specs:
    """Return shapes and data types, as an exchange must know them of what arrives."""
    return [Spec(tuple(x.shape), x.dtype) for x in leaves]


def _resized(x: Tensor, sizes: dict[int, int]) -> Spec:
    """Return shape and data type of a tensor with other sizes in some dims."""
    shape = list(x.shape)
    for dim, size in sizes.items():
        shape[dim] = size
    return Spec(tuple(shape), x.dtype)


class Line:
    """The ranks that take part in one operation, and what travels between them.

    A position on the line is a rank if there is no axis, else the coordinate on it.

    Args:
        exchange: The Exchange.
        operation: Its name.
        axis: The mesh axis; None: all ranks.
        timeout: Seconds for each exchange.
        arguments: The arguments of the operation, the same on all ranks.

    Raises:
        TopologyError: There is no such axis.
    """

    def __init__(
        self,
        exchange: Exchange,
        operation: str,
        axis: Axis,
        timeout: float | None,
        **arguments: object,
    ) -> None:
        self.exchange, self.timeout = exchange, timeout
        self.ranks: Sequence[int] = range(exchange.size)
        if axis is not None:
            mesh, index = find_axis(exchange.topology, axis, operation)
            self.ranks, arguments["axis"] = mesh.along(index, exchange.rank), mesh.axes[index]
        words = ", ".join([f"{name}={value!r}" for name, value in arguments.items()])
        self.operation = f"{operation}({words})"
        self.count, self.position = len(self.ranks), self.ranks.index(exchange.rank)
        self.here = exchange.communicator.here
        self._tree = ""  # how the tree is built, in words

    # ---- exchanges -------------------------------------------------------------------------------

    def to_each(self, parts: Sequence[Leaves], expected: Sequence[Specs]) -> list[Leaves]:
        """Send ``parts[q]`` to position q, this one included; return what came, by position."""
        return self._exchange(list(enumerate(parts)), list(enumerate(expected)))

    def to_next(self, leaves: Leaves, expected: Specs) -> Leaves:
        """Send tensors to the next position, the last to the first; return what came."""
        here = self.position
        return self._exchange([(here + 1, leaves)], [(here - 1, expected)])[0]

    def from_one(self, source: int, parts: Sequence[Leaves]) -> Leaves:
        """Send ``parts[q]`` from position ``source`` to position q; return what came here."""
        mine = parts[self.position]
        # On other ranks the tensors go nowhere, and so have a gradient of zeros.
        leaving = list(enumerate(parts)) if self.position == source else [(None, mine)]
        return self._exchange(leaving, [(source, specs_of(mine))])[0]

    def _exchange(
        self,
        leaving: Sequence[tuple[int | None, Leaves]],
        arriving: Sequence[tuple[int, Specs]],
        about: str = "",
    ) -> list[Leaves]:
        """Send tensors to some positions; return what comes from some, in their order."""
        here = self.position
        sends = [
            Transfer(None) if to is None else self._transfer(to, to - here, leaf)
            for to, leaves in leaving
            for leaf in range(len(leaves))
        ]
        receives = [
            self._transfer(source, here - source, leaf)
            for source, specs in arriving
            for leaf in range(len(specs))
        ]
        plan = Plan(self.operation + about, tuple(sends), tuple(receives))
        tensors = [x for _, leaves in leaving for x in leaves]
        expected = [spec for _, specs in arriving for spec in specs]
        arrived = iter(communicate(self.exchange, plan, tensors, expected, timeout=self.timeout))
        return [[next(arrived) for _ in specs] for _, specs in arriving]

    def _transfer(self, position: int, hops: int, leaf: int) -> Transfer:
        # Both ends count the hops from source to destination, so the channel is the same on both.
        return Transfer(self.ranks[position % self.count], hops % self.count, leaf, self._tree)

    def ask(self, numbers: Sequence[Sequence[int]], shapes: Shapes) -> Sequence[Sequence[int]]:
        """Tell ``numbers[q]`` to position q; return what each position told.

        With ``shapes="same"`` nobody is asked: all ranks have what this one has.
        """
        if shapes not in ("same", "discover"):
            raise ArgumentError(
                f"{self.operation}: shapes must be 'same' or 'discover', got {shapes!r} {self.here}"
            )
        if shapes == "same" or self.count == 1 or not numbers[0]:
            return [numbers[self.position]] * self.count
        if torch.compiler.is_dynamo_compiling():
            raise ArgumentError(
                f"{self.operation}: compiled code must know the sizes that arrive; say"
                " shapes='same', or give sizes="
            )
        with torch.no_grad():
            mine = [[torch.tensor(row, device=self.exchange.device)] for row in numbers]
            spec = [Spec((len(numbers[0]),), torch.int64)]
            told = self._exchange(
                list(enumerate(mine)), [(q, spec) for q in range(self.count)], ", sizes"
            )
        return [row.tolist() for (row,) in told]

    # ---- arguments -------------------------------------------------------------------------------

    def flatten(self, tree: object, *dims: int) -> tuple[Leaves, TreeSpec]:
        """Return the tensors of a tree, which must have the dims, and how it is built."""
        leaves: list[Tensor] = []
        structure = flatten(tree, leaves, self.operation)
        self._tree = str(structure)
        if tree is None:  # such as `x if rank == 0 else None` of a broadcast
            raise ArgumentError(
                f"{self.operation}: expected tensors, got None {self.here}; every rank must give"
                " tensors of the same shapes, such as torch.empty_like(x)"
            )
        for dim in dims:
            if isinstance(dim, bool) or not isinstance(dim, int):
                raise ArgumentError(
                    f"{self.operation}: dim must be an int, got {dim!r} {self.here}"
                )
            for x in leaves:
                if not -x.dim() <= dim < x.dim():
                    raise ArgumentError(
                        f"{self.operation}: every tensor must have dim {dim}, got shape"
                        f" {tuple(x.shape)} {self.here}; give a number a dim by x.unsqueeze(0)"
                    )
        # As aliases: the gradients of what goes to many ranks are summed there, in their order.
        return [x.view_as(x) if x.requires_grad else x for x in leaves], structure

    def split(self, leaves: Leaves, dim: int, sizes: Sizes | None) -> list[Leaves]:
        """Cut every tensor into a part for each position; by default into equal ones."""
        given = None if sizes is None else self.check_sizes(sizes, leaves, dim)
        cut = [x.split(given or _shares(x.shape[dim], self.count), dim) for x in leaves]
        return list(zip(*cut, strict=True)) or [()] * self.count

    def check_sizes(
        self, sizes: Sizes, leaves: Leaves, dim: int, *, part: bool = False
    ) -> list[int]:
        """Return sizes as plain ints, one for each position.

        They must fit this rank's tensors, which hold all of them or, with ``part``, its own.
        """
        try:
            given = [operator.index(size) for size in sizes]
        except TypeError:
            given = []
        if len(given) != self.count or min(given) < 0:
            raise ArgumentError(
                f"{self.operation}: sizes must be {self.count} ints from 0 on, one for each rank in"
                f" their order, got {sizes!r} {self.here}"
            )
        expected = given[self.position] if part else sum(given)
        for x in leaves:
            if x.shape[dim] != expected:
                raise ArgumentError(
                    f"{self.operation}: sizes= says {expected} elements in dim {dim}, but a tensor"
                    f" has {x.shape[dim]} {self.here}"
                )
        return given

    def check_source(self, source: SupportsIndex) -> int:
        """Return a position as a plain int."""
        is_index = hasattr(source, "__index__") and not isinstance(source, bool)
        position = operator.index(source) if is_index else -1
        if not 0 <= position < self.count:
            raise ArgumentError(
                f"{self.operation}: source must be in 0..{self.count - 1}, got {source!r}"
                f" {self.here}"
            )
        return position

    def check_op(self, leaves: Leaves, op: Op) -> None:
        """Refuse what cannot be reduced."""
        if op not in _REDUCIBLE:
            raise ArgumentError(
                f"{self.operation}: op must be 'sum', 'mean' or 'max', got {op!r} {self.here}"
            )
        for x in leaves:
            if x.dtype not in _REDUCIBLE[op]:
                raise ArgumentError(
                    f"{self.operation}: tensors of {x.dtype} have no {op} {self.here}; convert them"
                    " first, x.to(torch.float32) or another data type"
                )
