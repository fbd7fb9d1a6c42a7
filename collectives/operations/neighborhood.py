"""Operations along all edges of a topology at once, and gossip: averaging with neighbors.

Over a Graph, what arrives stands in the order of the edges that lead to this rank
(``graph.sources(rank)``), and what is sent in the order of those that leave it
(``graph.destinations(rank)``). On a Ring or Mesh it is left and right on the first axis, left and
right on the second, and so on; beyond an open end stand zeros. A Schedule has the edges of its
graph of a given ``step``.
"""

from __future__ import annotations

import math
import warnings
import zlib
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch
from torch import Tensor
from torch.nn import Module

from ..autograd.arguments import checked
from ..autograd.compile import find
from ..engine.plan import Plan, Transfer, plan_edges
from ..errors import ArgumentError, TopologyError
from ..topology import Schedule
from ..topology.base import ROUNDING
from ..topology.mesh import Cartesian
from ..utils.compiler import assume_constant_result, disable_compile
from .collective import Line, specs_of
from .p2p import send_trees
from .trees import flatten, unflatten

if TYPE_CHECKING:
    from ..exchange import Exchange
    from ..topology import Topology
    from .p2p import Shapes

T = TypeVar("T")


def neighbor_allgather(
    self: Exchange,
    tree: T,
    *,
    step: int | None = None,
    like: Sequence[T] | None = None,
    out: Sequence[T] | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> tuple[T, ...]:
    """Send one tree along every edge that leaves; return one for every edge that arrives.

    Every rank must call it. Gradient: that of each result flows back along its edge, so a rank gets
    the sum over the edges that leave it.

    Args:
        tree: Tensor, or tuple, list, dict, NamedTuple or dataclass of tensors, of any strides.
        step: Which graph of a Schedule; without meaning elsewhere.
        like: For each edge that arrives a tree with the shapes and data types that come, where they
            differ from ``tree``.
        out: For each edge that arrives a tree of buffers to receive into.
        shapes: "same": what arrives is like ``tree``. "discover", on every rank: the shapes and
            data types are the sender's, who is asked first.
        timeout: Seconds, instead of the Exchange's.

    Returns:
        New tensors; nothing on a rank at which no edge arrives.

    Raises:
        TopologyError: A Schedule without ``step``.
        ArgumentError: A tree that cannot be sent, or not one ``like`` or ``out`` for each edge.
        ExchangeError: The exchange failed; the text says why.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Graph.star, adapter)
        ...     mine = torch.tensor(float(exchange.rank))
        ...     return [x.item() for x in exchange.neighbor_allgather(mine)]
        >>> simulate(4, program)
        [[1.0, 2.0, 3.0], [0.0], [0.0], [0.0]]

    Source: MPI_Neighbor_allgather.
    """
    plan, _ = _edges(self.handle, "neighbor_allgather", _constant(self, step))
    return tuple(_send_to_all(self, plan, tree, like, out, shapes, timeout))


def neighbor_alltoall(
    self: Exchange,
    trees: Sequence[T],
    *,
    step: int | None = None,
    like: Sequence[T] | None = None,
    out: Sequence[T] | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> tuple[T, ...]:
    """Send a tree of its own along each edge that leaves; return one for each that arrives.

    Every rank must call it. Gradient: flows back along the edges.

    Args:
        trees: One for each edge that leaves. On a Ring or Mesh also for edges beyond an open end:
            they are not sent, but say what comes from the other side.
        step: As in :func:`neighbor_allgather`; so are ``out``, ``shapes`` and ``timeout``.
        like: For each edge that arrives a tree with the shapes and data types that come. By default
            all are like the first of ``trees``; on a Ring or Mesh what comes from the left is like
            what goes to the right, and the other way round.
        out: Buffers to receive into.
        shapes: "same" or "discover". With "discover", a rank that no edge leaves gives no trees and
            gets a single tensor from each edge.
        timeout: Seconds.

    Returns:
        New tensors. On a ring, ``(from_left, from_right)``.

    Raises:
        ArgumentError: Not one tree for each edge; or edges arrive at a rank that none leaves, and
            nothing says what they bring.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     mine = [torch.tensor(10.0 * exchange.rank + way) for way in (0, 1)]
        ...     return [x.item() for x in exchange.neighbor_alltoall(mine)]
        >>> simulate(3, program)
        [[21.0, 10.0], [1.0, 20.0], [11.0, 0.0]]

    Source: MPI_Neighbor_alltoall; on a ring of two ranks the sides are as on three.
    """
    plan, _ = _edges(self.handle, "neighbor_alltoall", _constant(self, step))
    _check_count(self, plan, "trees", trees, len(plan.sends), "leaves")
    if isinstance(self.topology, Cartesian):
        default: list[object] = [trees[i ^ 1] for i in range(len(trees))]
    else:
        default = [trees[0] if trees else torch.empty(0)] * len(plan.receives)
    if not trees and plan.receives and like is None and shapes == "same":
        raise ArgumentError(
            f"{plan.operation}: no edge leaves this rank {self.communicator.here}, so nothing says"
            f" what arrives along the {len(plan.receives)} that lead to it; give like=, or"
            " shapes='discover' on every rank"
        )
    return tuple(_send(self, plan, trees, default, like, out, shapes, timeout))


def neighbor_allreduce(
    self: Exchange,
    tree: T,
    weights: Sequence[float] | Tensor | None = None,
    *,
    step: int | None = None,
    timeout: float | None = None,
) -> T:
    """Return the weighted sum of this rank's tree and those that arrive along the edges.

    By default with the weights of the topology's mixing matrix: x_i <- sum_j W[i, j] x_j.

    Every rank must call it. Gradient: the same with the transposed weights. The sum is made in the
    order of the edges, so it has the same bits on every transport.

    Args:
        tree: Floating-point or complex tensors, of the same shapes on all ranks.
        weights: What this rank takes instead: of its own tree first, then of each edge that
            arrives. They need not be alike on all ranks, nor sum to one.
        step: Which graph of a Schedule; without meaning elsewhere.
        timeout: Seconds, instead of the Exchange's.

    Returns:
        A tree like ``tree``: new tensors.

    Raises:
        ArgumentError: A tree that cannot be averaged, or wrong ``weights``.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Graph.complete, adapter)
        ...     mean = exchange.neighbor_allreduce(torch.tensor(float(exchange.rank)))
        ...     return round(mean.item(), 6)
        >>> simulate(4, program)
        [1.5, 1.5, 1.5, 1.5]

    Source: BlueFog's neighbor_allreduce.
    """
    plan, known = _edges(self.handle, "neighbor_allreduce", _constant(self, step))
    if weights is not None:
        known = _check_weights(self, plan, weights)
    leaves: list[Tensor] = []
    structure = flatten(tree, leaves, plan.operation)
    _check_averaged(self, plan.operation, leaves)
    arrived = _send_to_all(self, plan, tree, None, None, "same", timeout)
    received: list[Tensor] = []
    flatten(arrived, received, plan.operation)
    sums = []
    for index, leaf in enumerate(leaves):
        total = leaf * known[0]
        for weight, theirs in zip(known[1:], received[index :: len(leaves)], strict=True):
            total = torch.add(total, theirs, alpha=weight)
        sums.append(total)
    return cast("T", unflatten(structure, iter(sums)))


# ---- gossip --------------------------------------------------------------------------------------


@disable_compile
def gossip_(
    self: Exchange,
    params: Module | Iterable[Tensor],
    step: int | None = None,
    *,
    timeout: float | None = None,
) -> None:
    """Average parameters with the neighbors, in place: x_i <- sum_j W[i, j] x_j.

    W is the ``mixing_matrix()`` of the topology, or of a Schedule's graph of that step. What all
    ranks have comes closer to one value, by ``1 - topology.spectral_gap()`` with each call; that
    value is the mean where ``topology.is_doubly_stochastic()``.

    Every rank must call it, with parameters of the same shapes in the same order. No gradient
    flows, as for an optimizer's step. Each edge takes one message for each data type.

    Args:
        params: A module, or floating-point or complex tensors. Of a module the floating-point
            buffers are averaged too, such as the running statistics of a batch norm:
            ``model.parameters()`` leaves them out, and models that agree would still give
            different outputs.
        step: Over a Schedule, the number of the step, the same on all ranks; without meaning
            elsewhere, so that one training loop can have either.
        timeout: Seconds, instead of the Exchange's.

    Raises:
        TopologyError: The weights of a rank do not sum to one; a Schedule without ``step``.
        ArgumentError: What cannot be averaged or written to, such as parameters that lie in shared
            memory, which all ranks would write to.
        ExchangeError: The exchange failed; the parameters are as they were.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Schedule.one_peer_exponential, adapter)
        ...     x = torch.tensor([float(exchange.rank)])
        ...     for step in range(2):
        ...         exchange.gossip_([x], step)
        ...     return x.item()
        >>> simulate(4, program)
        [1.5, 1.5, 1.5, 1.5]

    Source: BlueFog's neighbor_allreduce; Lian et al., "Can Decentralized Algorithms Outperform
    Centralized Algorithms?", 2017.
    """
    with torch.no_grad():
        groups = _by_dtype(self, "gossip_", params)
        rows = [torch.cat([x.reshape(-1) for x in group]) for group in groups]
        plan, weights = _edges(self.handle, "gossip_", step, _contents(groups))
        _check_mixing(_graph_of("gossip_", self.topology, step))
        arrived = _send_to_all(self, plan, rows, None, None, "same", timeout)
        torch._foreach_mul_(rows, weights[0])
        for weight, theirs in zip(weights[1:], arrived, strict=True):
            if weight:  # 0 * inf is nan; a ring of one rank has edges of weight 0
                torch._foreach_add_(rows, theirs, alpha=weight)
        for row, group in zip(rows, groups, strict=True):
            pieces = row.split([x.numel() for x in group])
            views = [piece.view(x.shape) for piece, x in zip(pieces, group, strict=True)]
            torch._foreach_copy_(group, views)


@disable_compile
def consensus_distance(
    self: Exchange, params: Module | Iterable[Tensor], *, timeout: float | None = None
) -> float:
    """Return how far the ranks' parameters are from their mean: the root mean square distance.

    That is ``sqrt(mean over ranks of |x_i - mean|**2)``, where ``x_i`` are all parameters of a rank
    as one vector. It is computed in float64 and has the same bits on all ranks; 0: all ranks have
    the same parameters.

    Every rank must call it, with parameters of the same shapes in the same order. It sends as much
    as the parameters are long.

    Args:
        params: As in :func:`gossip_`.
        timeout: Seconds for each of two exchanges, instead of the Exchange's.

    Raises:
        ArgumentError: What cannot be averaged.
        ExchangeError: An exchange failed; the text says why.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     params = [torch.tensor([3.0, 4.0]) * exchange.rank]  # the mean is [3, 4]
        ...     return round(exchange.consensus_distance(params), 6)
        >>> simulate(3, program)  # the root of (25 + 0 + 25) / 3
        [4.082483, 4.082483, 4.082483]
    """
    with torch.no_grad():
        groups = _by_dtype(self, "consensus_distance", params)
        line = Line(self, "consensus_distance", None, timeout, params=_contents(groups))
        rows = [torch.cat([x.reshape(-1) for x in group]) for group in groups]
        parts = list(zip(*[row.tensor_split(self.size) for row in rows], strict=True))
        arrived = line.to_each(parts, [specs_of(parts[self.rank])] * self.size)
        squares = torch.zeros(self.size, dtype=torch.float64, device=self.device)
        for of_ranks in zip(*arrived, strict=True):
            wide = torch.complex128 if of_ranks[0].is_complex() else torch.float64
            values = torch.stack(of_ranks).to(wide)
            apart = values - values[0]  # exactly 0 where all ranks have the same
            squares += (apart - apart.mean(0)).abs().square().sum(1)
        sums = line.to_each([[squares]] * self.size, [specs_of([squares])] * self.size)
        return math.sqrt(torch.stack([x for (x,) in sums]).sum().item() / self.size)


def _by_dtype(
    self: Exchange, operation: str, params: Module | Iterable[Tensor]
) -> list[list[Tensor]]:
    """Return parameters grouped by data type.

    Raises:
        ArgumentError: Something else than floating-point tensors, or memory of several ranks.
    """
    here = self.communicator.here
    if isinstance(params, Module):
        buffers = [x for x in params.buffers() if x.is_floating_point() or x.is_complex()]
        params = [*params.parameters(), *buffers]
    groups: dict[torch.dtype, list[Tensor]] = {}
    for x in () if isinstance(params, Tensor) else params:
        if not isinstance(x, Tensor):
            raise ArgumentError(
                f"{operation}: params must hold tensors {here}, got {type(x).__name__}; give the"
                " model, or a list of tensors"
            )
        plain = checked(self.communicator, operation, x).detach()
        _check_memory(self, operation, plain)
        groups.setdefault(x.dtype, []).append(plain)
    _check_averaged(self, operation, [group[0] for group in groups.values()])
    if not groups:
        raise ArgumentError(
            f"{operation}: params must be tensors in a list, at least one {here}; give the model,"
            " or [tensor]"
        )
    return list(groups.values())


def _check_memory(self: Exchange, operation: str, x: Tensor) -> None:
    """Refuse memory in which averaging would go wrong."""
    problem = ""
    if self.size > 1 and x.device.type == "cpu" and x.is_shared():
        problem = (
            "a tensor lies in shared memory (is_shared()), as after torch.multiprocessing.spawn, so"
            " all ranks would write to the same one; clone it on each rank: copy.deepcopy(model)"
        )
    elif x.is_inference() and not torch.is_inference_mode_enabled():
        problem = "cannot write into an inference tensor outside of inference mode; give a clone"
    elif any(stride == 0 and n > 1 for stride, n in zip(x.stride(), x.shape, strict=True)):
        problem = "cannot write into an expanded tensor; give a clone"
    if problem:
        raise ArgumentError(f"{operation}: {problem} {self.communicator.here}")


def _contents(groups: Sequence[Sequence[Tensor]]) -> str:
    """Return what must be alike on all ranks: data types and shapes, in order."""
    tensors = [x for group in groups for x in group]
    digest = zlib.crc32(repr([(x.dtype, tuple(x.shape)) for x in tensors]).encode())
    elements = sum(x.numel() for x in tensors)
    return f"tensors={len(tensors)}, elements={elements}, shapes={digest:08x}"


@lru_cache(maxsize=64)
def _check_mixing(graph: Topology) -> None:
    """Raise unless the average of equal values is that value, on every rank."""
    for rank, total in enumerate(graph.mixing_matrix().sum(axis=1)):
        if abs(total - 1) > ROUNDING:
            raise TopologyError(
                "gossip_: the weights of each rank, its own included, must sum to 1, got"
                f" {total:g} at rank {rank}; leave self_weights= out, or use graph.metropolis()"
            )
    if not graph.is_doubly_stochastic():
        warnings.warn(
            "gossip_: over this graph some ranks count more than others, so the ranks will not"
            " agree on their mean; use graph.metropolis(), if all edges lead both ways",
            stacklevel=3,
        )


# ---- edges ---------------------------------------------------------------------------------------


def _constant(self: Exchange, step: int | None) -> int | None:
    """Return a step that compiled code knows: Dynamo takes numbers that change for unknown ones."""
    period = self.topology.period if isinstance(self.topology, Schedule) else None
    if step is None or period is None or not torch.compiler.is_dynamo_compiling():
        return step
    return list(range(period))[step % period]  # an index is always known


@assume_constant_result
def _edges(
    handle: str, operation: str, step: int | None, contents: str = ""
) -> tuple[Plan, tuple[float, ...]]:
    """Return the plan of an operation over edges, and what the rank takes in a step of averaging.

    That is of its own value first, then of each edge that arrives.
    """
    exchange = cast("Exchange", find(handle))
    topology = exchange.topology
    graph = _graph_of(operation, topology, step)
    arguments = [contents] if contents else []
    if isinstance(topology, Schedule) and step is not None:
        arguments.append(f"step={step % topology.period if topology.period else step}")
    words = f"({', '.join(arguments)})" if arguments else ""
    return _plan(graph, exchange.rank, operation + words)


def _graph_of(operation: str, topology: Topology, step: int | None) -> Topology:
    """Return the topology of a step: one of a Schedule's graphs."""
    if not isinstance(topology, Schedule):
        return topology
    if step is None:
        raise TopologyError(
            f"{operation}: over a Schedule step= is needed, the same on all ranks: it says which"
            f" edges of {topology!r} are meant"
        )
    return topology[step]


@lru_cache(maxsize=1024)
def _plan(topology: Topology, rank: int, operation: str) -> tuple[Plan, tuple[float, ...]]:
    if not isinstance(topology, Cartesian):
        edges, (taken, kept) = topology.to_graph().edges, topology.to_graph().all_weights()
        mine = [w for (_, destination), w in zip(edges, taken, strict=True) if destination == rank]
        return plan_edges(operation, rank, edges), (kept[rank], *mine)
    sends: list[Transfer] = []
    receives: list[Transfer] = []
    weights: list[float] = []
    for axis in range(len(topology.shape)):
        left, right = topology.neighbors(rank, axis, 1)
        to_left, to_right = 2 * axis, 2 * axis + 1  # channels: what comes from the left went right
        sends += [Transfer(left, to_left), Transfer(right, to_right)]
        receives += [Transfer(left, to_right), Transfer(right, to_left)]
        weight = topology.edge_weight(axis)
        weights += [0.0 if peer is None else weight for peer in (left, right)]
    plan = Plan(operation, tuple(sends), tuple(receives))
    return plan, (1 - math.fsum(weights), *weights)


def _send_to_all(
    self: Exchange,
    plan: Plan,
    tree: object,
    like: Sequence[object] | None,
    out: Sequence[object] | None,
    shapes: Shapes,
    timeout: float | None,
) -> list[Any]:
    """Send one tree along every edge that leaves."""
    if not plan.sends:  # it is checked, and has a gradient of zeros, where no edge leaves too
        plan = Plan(plan.operation, (Transfer(None),), plan.receives)
    trees, default = [tree] * len(plan.sends), [tree] * len(plan.receives)
    return _send(self, plan, trees, default, like, out, shapes, timeout)


def _send(
    self: Exchange,
    plan: Plan,
    trees: Sequence[object],
    default: Sequence[object],
    like: Sequence[object] | None,
    out: Sequence[object] | None,
    shapes: Shapes,
    timeout: float | None,
) -> list[Any]:
    for what, given in (("like=", like), ("out=", out)):
        if given is not None:
            _check_count(self, plan, what, given, len(plan.receives), "arrives at")
    return list(send_trees(self, plan, trees, like, out, 0, shapes, timeout, default))


def _check_count(
    self: Exchange, plan: Plan, what: str, trees: Sequence[object], count: int, verb: str
) -> None:
    if not isinstance(trees, list | tuple) or len(trees) != count:
        got = len(trees) if isinstance(trees, list | tuple) else type(trees).__name__
        raise ArgumentError(
            f"{plan.operation}: {what} must be a list with one tree for each edge that {verb} a"
            f" rank {self.communicator.here}: expected {count}, got {got}"
        )


def _check_weights(
    self: Exchange, plan: Plan, weights: Sequence[float] | Tensor
) -> tuple[float, ...]:
    count = len(plan.receives) + 1
    given = weights.tolist() if isinstance(weights, Tensor) else list(weights)
    finite = [isinstance(w, int | float) and math.isfinite(w) for w in given]
    if len(given) != count or not all(finite):
        raise ArgumentError(
            f"{plan.operation}: weights must be {count} finite numbers {self.communicator.here},"
            f" first for this rank's own tree, then for each edge that arrives, got {weights!r}"
        )
    return tuple(given)


def _check_averaged(self: Exchange, operation: str, leaves: Sequence[Tensor]) -> None:
    """Refuse tensors that a weight would turn into another data type."""
    for x in leaves:
        if not (x.is_floating_point() or x.is_complex()):
            raise ArgumentError(
                f"{operation}: only floating-point and complex tensors can be averaged"
                f" {self.communicator.here}, got {x.dtype}; make it x.float(), or leave it out"
            )
