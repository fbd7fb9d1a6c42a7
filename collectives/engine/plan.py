"""Plans describe which tensors a rank sends and receives in one operation.

Plans are plain data, and the backward of a plan is its reverse.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, cast

from ..errors import ArgumentError
from ..utils.compiler import cached_unless_compiling
from ..utils.values import to_builtin

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..topology import Cartesian, Topology

Axis = str | int | None


class Transfer(NamedTuple):
    """One tensor that is sent to or received from a peer.

    Args:
        peer: The other rank. This rank's own number denotes a local copy. With ``None``, a send is
            dropped and a receive is filled with a constant.
        channel: Distinguishes transfers between the same two ranks, and is equal on both ends. In a
            ring of two, only the channel tells the left neighbor from the right one.
        leaf: The index of the tensor within its pytree.
        tree: The structure of that pytree as a string, or "" for a single tensor.
    """

    peer: int | None
    channel: int = 0
    leaf: int = 0
    tree: str = ""


class Plan(NamedTuple):
    """The sends and receives of one rank in one operation.

    Args:
        name: The name of the operation.
        sends: One transfer per input tensor.
        receives: One transfer per output tensor.
        arguments: The formatted arguments that all ranks must agree on.
        collective: If set, each input goes through this native collective, and the peer of its
            transfer is the root. It is one of "all_gather", "reduce_scatter", "all_to_all",
            "all_reduce", "broadcast" and "reduce". Per-rank parts are stacked along dimension 0.
    """

    name: str
    sends: tuple[Transfer, ...]
    receives: tuple[Transfer, ...]
    arguments: str = ""
    collective: str = ""

    @property
    def operation(self) -> str:
        """The call as it appears in messages, such as ``shift(offset=1, axis='ring')``."""
        return f"{self.name}({self.arguments})" if self.arguments else self.name

    def reverse(self) -> Plan:
        """Return the adjoint plan, which sends each gradient back to its source."""
        adjoints = {
            "all_gather": "reduce_scatter",
            "reduce_scatter": "all_gather",
            "broadcast": "reduce",
            "reduce": "broadcast",
        }
        collective = adjoints.get(self.collective, self.collective)
        return Plan(self.name, self.receives, self.sends, self.arguments, collective)


@cached_unless_compiling
def plan_shift(topology: Topology, rank: int, axis: Axis, offset: int) -> Plan:
    """Return the plan that moves one tensor by ``offset`` ranks along an axis."""
    mesh, index = find_axis(topology, axis, "shift")
    source, destination = mesh.neighbors(rank, index, offset)
    arguments = f"offset={to_builtin(offset)}, axis={mesh.axes[index]!r}"
    return Plan("shift", (Transfer(destination),), (Transfer(source),), arguments)


@cached_unless_compiling
def plan_exchange(topology: Topology, rank: int, axis: Axis) -> Plan:
    """Return the plan that sends one tensor left (channel 0) and one right (channel 1)."""
    mesh, index = find_axis(topology, axis, "exchange")
    left, right = mesh.neighbors(rank, index, 1)
    arguments = f"axis={mesh.axes[index]!r}"
    sends = (Transfer(left, 0), Transfer(right, 1))
    return Plan("exchange", sends, (Transfer(right, 0), Transfer(left, 1)), arguments)


def find_axis(topology: Topology, axis: Axis, operation: str) -> tuple[Cartesian, int]:
    """Return the Cartesian topology and the index of ``axis``, or raise a TopologyError."""
    index = topology.axis_index(axis, operation)
    return cast("Cartesian", topology), index


@cached_unless_compiling
def plan_permute(size: int, rank: int, pairs: tuple[tuple[int, int], ...]) -> Plan:
    """Return the plan that sends one tensor for each (source, destination) pair.

    Raises:
        ArgumentError: A rank is out of range, or is repeated as a source or as a destination.
    """
    here = f"(rank {rank} of {size})"
    for pair in pairs:
        if not all(0 <= r < size for r in pair):
            raise ArgumentError(
                f"permute: pairs must hold ranks in 0..{size - 1}, got {pair} {here};"
                " pass (source, destination) pairs of topology ranks"
            )
    for what, ranks in (("source", [s for s, _ in pairs]), ("destination", [d for _, d in pairs])):
        repeated = sorted({r for r in ranks if ranks.count(r) > 1})
        if repeated:
            raise ArgumentError(
                f"permute: each {what} may appear in only one pair, but rank {repeated[0]}"
                f" is repeated {here}; remove a pair, or call permute twice"
            )
    destination = next((d for s, d in pairs if s == rank), None)
    source = next((s for s, d in pairs if d == rank), None)
    arguments = ", ".join(f"{s}->{d}" for s, d in sorted(pairs))
    return Plan("permute", (Transfer(destination),), (Transfer(source),), arguments)


def plan_edges(name: str, rank: int, edges: Sequence[tuple[int, int]]) -> Plan:
    """Return the plan that sends one tensor along each edge, on a channel of its own."""
    sends = tuple(Transfer(d, channel) for channel, (s, d) in enumerate(edges) if s == rank)
    receives = tuple(Transfer(s, channel) for channel, (s, d) in enumerate(edges) if d == rank)
    return Plan(name, sends, receives)
