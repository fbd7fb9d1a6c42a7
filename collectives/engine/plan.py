"""Who sends what to whom in one operation: data that can be checked without any process.

A plan lists what this rank sends and what it receives, one entry for each tensor. The gradient
travels the other way, so the backward of a plan is its reverse. The plans of all ranks can be
compared in one process::

    check_plans([plan_shift(Ring(4), rank, 0, 1) for rank in range(4)])
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple, cast

from ..errors import ArgumentError, ExchangeMismatch
from ..utils.compiler import cached_unless_compiling

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..topology import Cartesian, Topology

Axis = str | int | None


class Transfer(NamedTuple):
    """One tensor on its way between this rank and another.

    Args:
        peer: The other rank; this rank itself: a local copy; None: nobody (what would be received
            is filled, what would be sent stays).
        channel: The same number on both ends; it tells apart what travels between the same two
            ranks. On two ranks both neighbors are the same rank, and only the channel says that
            what I sent to my left arrives as its ``from_right``.
        leaf: Position of the tensor in the tree that it belongs to.
        tree: How that tree is built, in words; "" for a single tensor.
    """

    peer: int | None
    channel: int = 0
    leaf: int = 0
    tree: str = ""


class Plan(NamedTuple):
    """What one rank does in one operation.

    Args:
        operation: Its name and arguments, the same on all ranks.
        sends: One entry for each tensor that the operation is given.
        receives: One entry for each tensor of the result.
    """

    operation: str
    sends: tuple[Transfer, ...]
    receives: tuple[Transfer, ...]

    def reverse(self) -> Plan:
        """Return the plan of the gradient: every tensor goes back to where it came from."""
        return Plan(self.operation, self.receives, self.sends)


@cached_unless_compiling
def plan_shift(topology: Topology, rank: int, axis: Axis, offset: int) -> Plan:
    """One tensor moves ``offset`` ranks along an axis."""
    mesh, index = find_axis(topology, axis, "shift")
    source, destination = mesh.neighbors(rank, index, offset)
    operation = f"shift(offset={offset}, axis={mesh.axes[index]!r})"
    return Plan(operation, (Transfer(destination),), (Transfer(source),))


@cached_unless_compiling
def plan_exchange(topology: Topology, rank: int, axis: Axis) -> Plan:
    """One tensor goes to the left (channel 0) and one to the right (channel 1)."""
    mesh, index = find_axis(topology, axis, "exchange")
    left, right = mesh.neighbors(rank, index, 1)
    operation = f"exchange(axis={mesh.axes[index]!r})"
    sends = (Transfer(left, 0), Transfer(right, 1))
    return Plan(operation, sends, (Transfer(right, 0), Transfer(left, 1)))


def find_axis(topology: Topology, axis: Axis, operation: str) -> tuple[Cartesian, int]:
    """Return a topology with axes, and the position of one; a Graph has none and says so."""
    index = topology.axis_index(axis, operation)
    return cast("Cartesian", topology), index


@cached_unless_compiling
def plan_permute(size: int, rank: int, pairs: tuple[tuple[int, int], ...]) -> Plan:
    """One tensor moves along each (source, destination) pair.

    Raises:
        ArgumentError: A rank that does not exist, or twice as a source or as a destination.
    """
    here = f"(rank {rank} of {size})"
    for pair in pairs:
        if not all(0 <= r < size for r in pair):
            raise ArgumentError(
                f"permute: pairs must hold ranks in 0..{size - 1}, got {pair} {here};"
                " give (source, destination) pairs of topology ranks"
            )
    for what, ranks in (("source", [s for s, _ in pairs]), ("destination", [d for _, d in pairs])):
        repeated = sorted({r for r in ranks if ranks.count(r) > 1})
        if repeated:
            raise ArgumentError(
                f"permute: every {what} may stand in one pair only, got rank {repeated[0]} in"
                f" several {here}; leave one out, or permute twice"
            )
    destination = next((d for s, d in pairs if s == rank), None)
    source = next((s for s, d in pairs if d == rank), None)
    operation = f"permute({', '.join(f'{s}->{d}' for s, d in sorted(pairs))})"
    return Plan(operation, (Transfer(destination),), (Transfer(source),))


def plan_edges(operation: str, rank: int, edges: Sequence[tuple[int, int]]) -> Plan:
    """One tensor moves along each (source, destination) edge; the channel is the edge's number."""
    sends = tuple(Transfer(d, channel) for channel, (s, d) in enumerate(edges) if s == rank)
    receives = tuple(Transfer(s, channel) for channel, (s, d) in enumerate(edges) if d == rank)
    return Plan(operation, sends, receives)


def check_plans(plans: Sequence[Plan]) -> None:
    """Raise unless the plans of all ranks, in their order, fit together.

    Between each two ranks, what one sends must be what the other receives.

    Raises:
        ExchangeMismatch: Names the two ranks and the channels.
    """
    sent: dict[tuple[int, int], list[Transfer]] = defaultdict(list)
    received: dict[tuple[int, int], list[Transfer]] = defaultdict(list)
    for rank, plan in enumerate(plans):
        for transfer in plan.sends:
            if transfer.peer is not None:
                sent[rank, transfer.peer].append(transfer._replace(peer=None))
        for transfer in plan.receives:
            if transfer.peer is not None:
                received[transfer.peer, rank].append(transfer._replace(peer=None))
    for source, destination in sorted(sent.keys() | received.keys()):
        here, there = sorted(sent[source, destination]), sorted(received[source, destination])
        if here != there:
            raise ExchangeMismatch(
                f"rank {source} sends {[t.channel for t in here]} to rank {destination}, which"
                f" receives {[t.channel for t in there]} (numbers of channels)"
            )
