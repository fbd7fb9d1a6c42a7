"""Plans describe which tensors a rank sends and receives in one operation.

Plans are plain data, and the backward of a plan is its reverse.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, cast

from ..topology.group import Group, group_along
from ..utils.compiler import cached_unless_compiling
from ..utils.values import format_arguments

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..topology import Cartesian, Topology
    from .messages import Spec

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
        collective: Whether the plan is a step of a collective. Its results then require grad only
            if some rank's input does (see ``flow.py``).
        native: If set, each input goes through this collective of the backend, and the peer of its
            transfer is the root. It is one of "all_gather", "reduce_scatter", "all_to_all",
            "all_reduce", "broadcast" and "reduce". Per-rank parts are stacked along dimension 0.
        inputs: The shapes and dtypes that the user passed, if the transfers carry parts or
            converted copies of them. They appear in messages, and are not compared.
    """

    name: str
    sends: tuple[Transfer, ...]
    receives: tuple[Transfer, ...]
    arguments: str = ""
    collective: bool = False
    native: str = ""
    inputs: tuple[Spec, ...] = ()

    @property
    def operation(self) -> str:
        """The call as it appears in messages, such as ``shift(offset=1, axis='ring')``."""
        return f"{self.name}({self.arguments})" if self.arguments else self.name

    def select(self, sends: Sequence[int], receives: Sequence[int]) -> Plan:
        """Return the plan that has only the sends and the receives with these indices."""
        return Plan(
            self.name,
            tuple([self.sends[i] for i in sends]),
            tuple([self.receives[j] for j in receives]),
            self.arguments,
            self.collective,
            self.native,
            self.inputs,
        )

    def reverse(self) -> Plan:
        """Return the adjoint plan, which sends each gradient back to its source."""
        adjoints = {
            "all_gather": "reduce_scatter",
            "reduce_scatter": "all_gather",
            "broadcast": "reduce",
            "reduce": "broadcast",
        }
        native = adjoints.get(self.native, self.native)
        return Plan(
            self.name,
            self.receives,
            self.sends,
            self.arguments,
            self.collective,
            native,
            self.inputs,
        )


@cached_unless_compiling
def plan_shift(topology: Topology, rank: int, axis: Axis, offset: int) -> Plan:
    """Return the plan that moves one tensor by ``offset`` ranks along an axis."""
    mesh, index = find_axis(topology, axis, "shift")
    source, destination = mesh.neighbors(rank, index, offset)
    arguments = format_arguments(offset=offset, axis=mesh.axes[index])
    return Plan("shift", (Transfer(destination),), (Transfer(source),), arguments)


@cached_unless_compiling
def plan_exchange(topology: Topology, rank: int, axis: Axis) -> Plan:
    """Return the plan that sends one tensor left (channel 0) and one right (channel 1)."""
    mesh, index = find_axis(topology, axis, "exchange")
    left, right = mesh.neighbors(rank, index, 1)
    arguments = format_arguments(axis=mesh.axes[index])
    sends = (Transfer(left, 0), Transfer(right, 1))
    receives = (Transfer(right, 0), Transfer(left, 1))
    return Plan("exchange", sends, receives, arguments)


def find_axis(topology: Topology, axis: Axis, operation: str) -> tuple[Cartesian, int]:
    """Return the Cartesian topology and the index of ``axis``, or raise a TopologyError."""
    index = topology.axis_index(axis, operation)
    return cast("Cartesian", topology), index


def find_group(topology: Topology, rank: int, axis: Axis, operation: str) -> Group:
    """Return the ranks along one axis, or raise a TopologyError."""
    return _find_group(topology, rank, topology.axis_index(axis, operation))


@cached_unless_compiling
def _find_group(topology: Topology, rank: int, axis: int) -> Group:
    return group_along(topology, rank, [axis])


@cached_unless_compiling
def plan_permute(rank: int, pairs: tuple[tuple[int, int], ...]) -> Plan:
    """Return the plan that sends one tensor for each (source, destination) pair."""
    destination = next((d for s, d in pairs if s == rank), None)
    source = next((s for s, d in pairs if d == rank), None)
    arguments = ", ".join(f"{s}->{d}" for s, d in sorted(pairs))
    return Plan("permute", (Transfer(destination),), (Transfer(source),), arguments)


def plan_edges(name: str, rank: int, edges: Sequence[tuple[int, int]]) -> Plan:
    """Return the plan that sends one tensor along each edge, on a channel of its own."""
    sends = tuple(Transfer(d, channel) for channel, (s, d) in enumerate(edges) if s == rank)
    receives = tuple(Transfer(s, channel) for channel, (s, d) in enumerate(edges) if d == rank)
    return Plan(name, sends, receives)
