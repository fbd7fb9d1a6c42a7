"""Moving trees of tensors between neighbors: shift, exchange, permute, and their start_ forms."""

from __future__ import annotations

import operator
import zlib
from collections.abc import Sequence
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    NamedTuple,
    SupportsIndex,
    TypeVar,
    cast,
)

import torch
from torch import Tensor

from ..autograd.communicate import communicate, start_communicate
from ..engine.messages import Spec
from ..engine.plan import Axis, Plan, Transfer, plan_exchange, plan_permute, plan_shift
from ..errors import ArgumentError
from ..utils.compiler import cached_unless_compiling, disable_compile
from ..utils.torch_internals import pytree
from .pending import Pending
from .trees import TreeSpec, flatten, unflatten

if TYPE_CHECKING:
    from ..exchange import Exchange
    from ..topology import Topology

T = TypeVar("T")
L = TypeVar("L")
R = TypeVar("R")
Pairs = Sequence[tuple[SupportsIndex, SupportsIndex]]
Shapes = Literal["same", "discover"]


class Received(tuple[L, R], Generic[L, R]):
    """What came from both neighbors: ``from_left, from_right = exchange.exchange(...)``.

    Args:
        from_left: What the left neighbor sent to its right; None if nothing travels that way.
        from_right: What the right neighbor sent to its left.
    """

    # A generic NamedTuple needs Python 3.11.
    __slots__ = ()
    _fields = ("from_left", "from_right")

    def __new__(cls, from_left: L, from_right: R) -> Received[L, R]:
        """Make the pair."""
        return tuple.__new__(cls, (from_left, from_right))

    def __getnewargs__(self) -> tuple[L, R]:
        return (self.from_left, self.from_right)

    @property
    def from_left(self) -> L:
        """What the left neighbor sent to its right."""
        return self[0]

    @property
    def from_right(self) -> R:
        """What the right neighbor sent to its left."""
        return self[1]

    def __repr__(self) -> str:
        return f"Received(from_left={self.from_left!r}, from_right={self.from_right!r})"


pytree.register_pytree_node(
    Received, lambda pair: (list(pair), None), lambda values, _: Received(*values)
)


def shift(
    self: Exchange,
    tree: T,
    offset: int = 1,
    *,
    axis: Axis = None,
    fill: float = 0,
    like: T | None = None,
    out: T | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> T:
    """Pass a tree on: the result on rank r is the tree of rank r - ``offset``.

    Every rank must call it, with the same offset and axis.
    Gradient: flows back to the rank that sent the tree.

    Args:
        tree: Tensor, or tuple, list, dict, NamedTuple or dataclass of tensors, of any strides.
        offset: Distance in ranks along the axis; 1 sends to the right neighbor, -1 to the left.
        axis: The mesh axis; may be left out where there is only one.
        fill: Value of the result where it would come from beyond an open end.
        like: Tree with the shapes and data types that arrive, where they differ from ``tree``.
        out: Tree of buffers to receive into.
        shapes: "same": what arrives is like ``tree``. "discover", on every rank: the shapes and
            data types are the sender's, who is asked first (one more small exchange).
        timeout: Seconds, instead of the Exchange's.

    Returns:
        A tree like ``tree``: new contiguous tensors.

    Raises:
        TopologyError: There is no such axis.
        ArgumentError: A tree that cannot be sent.
        ExchangeError: The exchange failed; the text says why.

    Source: MPI_Cart_shift with MPI_Sendrecv; JAX ppermute.
    """
    plan = plan_shift(self.topology, self.rank, axis, offset)
    return cast(
        "T", send_trees(self, plan, [tree], _one(like), _one(out), fill, shapes, timeout)[0]
    )


def exchange(
    self: Exchange,
    *,
    to_left: L,
    to_right: R,
    axis: Axis = None,
    like: Received[R, L] | None = None,
    out: Received[R, L] | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> Received[R, L]:
    """Send one tree to each neighbor and receive one from each.

    Every rank must call it. Gradient: flows back to the ranks that sent the trees.

    Args:
        to_left: What to send to the rank on the left (rank - 1). None, on every rank: nothing
            travels that way. At an open end still pass a tensor: its shape is that of what arrives
            from the other side.
        to_right: What to send to the rank on the right (rank + 1); likewise.
        axis: The mesh axis; may be left out where there is only one.
        like: Shapes and data types of what arrives, where they differ from what leaves.
        out: Buffers to receive into.
        shapes: As in :func:`shift`.
        timeout: Seconds, instead of the Exchange's.

    Returns:
        ``(from_left, from_right)``, zeros beyond an open end. What comes from the left has the
        shapes of my ``to_right``, and the other way round. With two ranks both neighbors are the
        same rank: what it sends ``to_left`` is my ``from_right``.

    Raises:
        TopologyError: There is no such axis.
        ArgumentError: A tree that cannot be sent.
        ExchangeError: The exchange failed; the text says why.

    Source: MPI_Neighbor_alltoall on a Cartesian communicator.
    """
    plan = plan_exchange(self.topology, self.rank, axis)
    # What travels to the left arrives from the right.
    trees, expected, buffers = [to_left, to_right], _crossed(self, like), _crossed(self, out)
    from_right, from_left = send_trees(self, plan, trees, expected, buffers, 0, shapes, timeout)
    return Received(from_left, from_right)


def permute(
    self: Exchange,
    tree: T,
    pairs: Pairs,
    *,
    fill: float = 0,
    like: T | None = None,
    out: T | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> T:
    """Send trees along (source, destination) pairs of ranks; works on a Graph too.

    Every rank must call it, with the same pairs. Gradient: the reversed pairs.

    Args:
        tree: What this rank sends, if it is a source.
        pairs: Each rank at most once as a source and once as a destination.
        fill: Value of the result on ranks that are no destination.
        like: As in :func:`shift`; so are ``out``, ``shapes`` and ``timeout``.
        out: Buffers to receive into.
        shapes: "same" or "discover".
        timeout: Seconds.

    Raises:
        ArgumentError: A rank twice among the sources or the destinations.
        ExchangeError: The exchange failed; the text says why.

    Source: JAX ppermute.
    """
    plan = plan_permute(self.size, self.rank, _as_ranks(pairs))
    return cast(
        "T", send_trees(self, plan, [tree], _one(like), _one(out), fill, shapes, timeout)[0]
    )


def start_shift(
    self: Exchange,
    tree: T,
    offset: int = 1,
    *,
    axis: Axis = None,
    fill: float = 0,
    like: T | None = None,
    out: T | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> Pending[T]:
    """Start :func:`shift`; ``wait()`` on the result gives the tree.

    What is sent, and ``out``, must not be written to before ``wait()``. Every rank waits for its
    started exchanges in the same order. Backward overlaps with computation as forward does.
    """
    plan = plan_shift(self.topology, self.rank, axis, offset)
    pending = start_trees(self, plan, [tree], _one(like), _one(out), fill, shapes, timeout)
    return pending.then(lambda trees: cast("T", trees[0]))


def start_exchange(
    self: Exchange,
    *,
    to_left: L,
    to_right: R,
    axis: Axis = None,
    like: Received[R, L] | None = None,
    out: Received[R, L] | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> Pending[Received[R, L]]:
    """Start :func:`exchange`; ``wait()`` on the result gives what arrived.

    The rules are those of :func:`start_shift`.
    """
    plan = plan_exchange(self.topology, self.rank, axis)
    trees, expected, buffers = [to_left, to_right], _crossed(self, like), _crossed(self, out)
    pending = start_trees(self, plan, trees, expected, buffers, 0, shapes, timeout)
    return pending.then(lambda trees: Received(trees[1], trees[0]))


def explain(
    topology: Topology, rank: int | None, operation: str, offset: int, axis: Axis, pairs: Pairs
) -> str:
    """Return a line for each rank that says what it sends where; ``rank`` is marked."""
    plan, lines = Plan("", (), ()), []
    for r in range(topology.size):
        if operation == "permute":
            plan = plan_permute(topology.size, r, _as_ranks(pairs))
        elif operation in ("shift", "exchange"):
            shift = operation == "shift"
            plan = (
                plan_shift(topology, r, axis, offset) if shift else plan_exchange(topology, r, axis)
            )
        else:
            raise ArgumentError(f"explain: expected shift, exchange or permute, got {operation!r}")
        names = ["to_left", "to_right"] if operation == "exchange" else ["tree"]
        sent = [f"{n} -> {_peer(t.peer)}" for n, t in zip(names, plan.sends, strict=True)]
        mark = "  <- this rank" if r == rank else ""
        lines.append(f"rank {r}: {', '.join(sent)}{mark}")
    return "\n".join([plan.operation, *lines])


def _peer(peer: int | None) -> str:
    return "nobody" if peer is None else f"rank {peer}"


def send_trees(
    self: Exchange,
    plan: Plan,
    trees: Sequence[object],
    like: Sequence[object] | None = None,
    out: Sequence[object] | None = None,
    fill: float = 0,
    shapes: Shapes = "same",
    timeout: float | None = None,
    default: Sequence[object] | None = None,
) -> Sequence[Any]:
    """Send one tree for each send of the plan; return one for each receive.

    Args:
        self: The Exchange.
        plan: Who sends what to whom.
        trees: One for each send.
        like: For each receive a tree of the shapes that arrive; None: ``trees``.
        out: For each receive a tree of buffers.
        fill: Value where nothing arrives.
        shapes: "same" or "discover".
        timeout: Seconds, instead of the Exchange's.
        default: Used where ``like`` is None; None: ``trees``.
    """
    if (out is not None or shapes != "same") and torch.compiler.is_dynamo_compiling():
        # Neither buffers nor shapes that are not known yet can stand in a graph: it ends here.
        return start_trees(self, plan, trees, like, out, fill, shapes, timeout, default).wait()
    plain = like is None and default is None and shapes == "same"
    if plain and {*map(type, (*trees, *(out or ())))} == {Tensor}:  # most calls: no need to flatten
        return communicate(self, plan, trees, fill=fill, out=out, timeout=timeout)  # type: ignore[arg-type]
    flat = _flatten_all(self, plan, trees, like, out, shapes, timeout, default)
    arrived = communicate(
        self, flat.plan, flat.tensors, flat.expected, fill=fill, out=flat.out, timeout=timeout
    )
    return flat.build(arrived)


@disable_compile
def start_trees(
    self: Exchange,
    plan: Plan,
    trees: Sequence[object],
    like: Sequence[object] | None = None,
    out: Sequence[object] | None = None,
    fill: float = 0,
    shapes: Shapes = "same",
    timeout: float | None = None,
    default: Sequence[object] | None = None,
) -> Pending[list[Any]]:
    """Do what :func:`send_trees` does, up to the wait."""
    flat = _flatten_all(self, plan, trees, like, out, shapes, timeout, default)
    wait = start_communicate(
        self, flat.plan, flat.tensors, flat.expected, fill=fill, out=flat.out, timeout=timeout
    )
    return Pending(self.communicator, plan.operation, flat.tensors, flat.out, wait, flat.build)


class _Flat(NamedTuple):
    """Trees taken apart: a plan with an entry for each tensor, and the tensors."""

    plan: Plan
    tensors: list[Tensor]
    expected: list[Spec] | None
    out: list[Tensor] | None
    structures: list[TreeSpec]

    def build(self, arrived: Sequence[Tensor]) -> list[Any]:
        """Return the trees that arrived."""
        remaining = iter(arrived)
        return [unflatten(structure, remaining) for structure in self.structures]


def _flatten_all(
    self: Exchange,
    plan: Plan,
    trees: Sequence[object],
    like: Sequence[object] | None,
    out: Sequence[object] | None,
    shapes: Shapes,
    timeout: float | None,
    default: Sequence[object] | None = None,
) -> _Flat:
    tensors: list[Tensor] = []
    sends, sent = _flatten_each(plan.operation, plan.sends, trees, tensors)
    arriving, structures, receives, expected = tensors, sent, None, None
    trees_arriving = default if like is None else like
    if trees_arriving is not None:
        arriving = []
        receives, structures = _flatten_each(
            plan.operation, plan.receives, trees_arriving, arriving
        )
        expected = [Spec(x.shape, x.dtype) for x in arriving]
    if receives is None:
        receives = _transfers(plan.receives, tuple([(str(s), s.size) for s in sent]))
    whole = Plan(plan.operation, sends, receives)
    if shapes != "same":
        if cast("str", shapes) != "discover":
            raise ArgumentError(
                f"{plan.operation}: shapes must be 'same' or 'discover', got {shapes!r}"
                f" {self.communicator.here}; like= gives other shapes"
            )
        if like is not None or out is not None:
            raise ArgumentError(
                f"{plan.operation}: shapes='discover' asks the sender what arrives, and like= or"
                f" out= says it {self.communicator.here}; leave one of them out"
            )
        expected = _ask_for_shapes(self, whole, tensors, arriving, timeout)
    buffers: list[Tensor] | None = None
    if out is not None:
        buffers = []
        _, built = _flatten_each(plan.operation, plan.receives, out, buffers)
        wanted, given = [str(s) for s in structures], [str(s) for s in built]
        if given != wanted:
            raise ArgumentError(
                f"{plan.operation}: out= must be built like what arrives, {wanted}, got {given}"
                f" {self.communicator.here}"
            )
    return _Flat(whole, tensors, expected, buffers, structures)


def _flatten_each(
    operation: str,
    transfers: tuple[Transfer, ...],
    trees: Sequence[object],
    leaves: list[Tensor],
) -> tuple[tuple[Transfer, ...], list[TreeSpec]]:
    structures = [flatten(tree, leaves, operation) for tree in trees]
    return _transfers(transfers, tuple([(str(s), s.size) for s in structures])), structures


@cached_unless_compiling
def _transfers(
    transfers: tuple[Transfer, ...], structures: tuple[tuple[str, int], ...]
) -> tuple[Transfer, ...]:
    """Return a transfer for each tensor of the trees, where there was one for each tree."""
    return tuple(
        [
            Transfer(transfer.peer, transfer.channel, leaf, tree)
            for transfer, (tree, size) in zip(transfers, structures, strict=True)
            for leaf in range(size)
        ]
    )


_DTYPES = {
    zlib.crc32(str(x).encode()): x for x in vars(torch).values() if isinstance(x, torch.dtype)
}


def _ask_for_shapes(
    self: Exchange,
    plan: Plan,
    tensors: Sequence[Tensor],
    like: Sequence[Tensor],
    timeout: float | None,
) -> list[Spec]:
    """Return shapes and data types of what arrives, as its senders say; of ``like`` without one."""
    rows = [
        [zlib.crc32(str(x.dtype).encode()), x.dim(), *x.shape, *[0] * (8 - x.dim())]
        for x in tensors
    ]
    if any(len(row) > 10 for row in rows):
        raise ArgumentError(f"{plan.operation}: shapes='discover' takes at most 8 dims; give like=")
    question = plan._replace(operation=f"{plan.operation} shapes")
    with torch.no_grad():
        described = torch.tensor(rows, dtype=torch.int64, device=self.communicator.device)
        expected = [Spec((10,), torch.int64)] * len(plan.receives)
        mine = described.view(-1, 10).unbind()
        answers = communicate(self, question, mine, expected, timeout=timeout)
        numbers = torch.stack(list(answers)).tolist() if answers else []
    specs = []
    for transfer, (kind, dims, *shape), x in zip(plan.receives, numbers, like, strict=True):
        if transfer.peer is None:
            specs.append(Spec(tuple(x.shape), x.dtype))
        else:
            specs.append(Spec(tuple(shape[:dims]), _DTYPES[kind]))
    return specs


def _one(tree: object) -> list[object] | None:
    return None if tree is None else [tree]


def _crossed(self: Exchange, pair: object) -> list[object] | None:
    """Return what comes from the right, then what comes from the left: the order of the plan."""
    if pair is None:
        return None
    if not isinstance(pair, tuple | list) or len(pair) != 2:
        raise ArgumentError(
            "exchange: like= and out= must be pairs (from_left, from_right), got"
            f" {type(pair).__name__} {self.communicator.here}; pass Received(a, b)"
        )
    return [pair[1], pair[0]]


def _as_ranks(pairs: Pairs) -> tuple[tuple[int, int], ...]:
    try:
        return tuple([(operator.index(source), operator.index(to)) for source, to in pairs])
    except (TypeError, ValueError):
        raise ArgumentError(
            f"permute: pairs must hold (source, destination) pairs of ranks, got {pairs!r}"
        ) from None
