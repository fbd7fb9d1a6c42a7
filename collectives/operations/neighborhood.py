"""Neighborhood collectives, which use all edges of a topology at once, and gossip averaging.

On a Graph, results are ordered like ``graph.sources(rank)`` and inputs like
``graph.destinations(rank)``. On a Ring or Mesh, both are ordered by axis, with the left neighbor
before the right one, and a missing neighbor yields zeros. A Schedule uses the graph that ``step``
selects. In grad mode, a tensor from a neighbor always requires grad.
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
from torch import distributed as dist
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from ..autograd.arguments import checked
from ..autograd.compile import find
from ..engine.messages import differentiable
from ..engine.plan import Plan, Transfer, plan_edges
from ..errors import TopologyError
from ..topology import Schedule
from ..topology.base import ROUNDING, check_int
from ..topology.group import whole_group
from ..topology.mesh import Cartesian
from ..utils.compiler import assume_constant_result, disable_compile, specialize
from ..utils.precision import cat, fan_out, upcast, with_dtypes
from ..utils.reporting import rank_error
from ..utils.values import format_arguments, join_arguments
from .metadata import Subject, gather_sizes
from .send import send_trees
from .trees import flatten, refuse_values, unflatten

if TYPE_CHECKING:
    from ..exchange import Exchange
    from ..topology import Topology
    from .send import Shapes

T = TypeVar("T")
_WeightedPlan = tuple[Plan, tuple[float, ...]]
_CHUNK_NUMEL = 2**22  # Limits the size of the float32 temporaries in gossip_.


def neighbor_allgather(
    self: Exchange,
    tree: T,
    *,
    step: int | None = None,
    like: Sequence[T] | None = None,
    shapes: Shapes = "same",
) -> tuple[T, ...]:
    """Send the same pytree along every outgoing edge, and receive one per incoming edge.

    Every rank must call this. The gradient of ``tree`` is the sum over the outgoing edges,
    accumulated in at least float32. A rank without incoming edges gets it only through ``join``.
    In grad mode, every received tensor requires grad.

    Args:
        tree: A tensor or a pytree of tensors.
        step: Selects the graph of a Schedule. Other topologies ignore it.
        like: One pytree per incoming edge with the shapes and dtypes to receive, if they differ
            from those of ``tree``.
        shapes: See :func:`~collectives.operations.p2p.shift`.

    Returns:
        A tuple with one pytree per incoming edge.

    Raises:
        TopologyError: If the topology is a Schedule and ``step`` is missing.
        ArgumentError: If ``tree`` cannot be sent, or ``like`` has the wrong length.
        ExchangeError: If communication fails or the calls of two ranks do not match.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Graph(3, [(1, 0), (2, 0), (0, 1)]), adapter)
        ...     local = torch.tensor(float(exchange.rank))
        ...     return [x.item() for x in exchange.neighbor_allgather(local)]
        >>> simulate(3, program)
        [[1.0, 2.0], [0.0], []]

    Source: MPI_Neighbor_allgather.
    """
    plan, _ = _plan_and_weights(self, "neighbor_allgather", step)
    return tuple(_send_to_all(self, plan, tree, like=like, shapes=shapes))


def neighbor_alltoall(
    self: Exchange,
    trees: Sequence[T],
    *,
    step: int | None = None,
    like: Sequence[T] | None = None,
    shapes: Shapes = "same",
) -> tuple[T, ...]:
    """Send a different pytree along each outgoing edge, and receive one per incoming edge.

    Every rank must call this. Gradients flow back to the senders. In grad mode, every received
    tensor requires grad.

    Args:
        trees: One pytree per outgoing edge. A Ring or Mesh always takes two per axis, even on a
            rank that is missing a neighbor.
        step: Selects the graph of a Schedule. Other topologies ignore it.
        like: One pytree per incoming edge with the shapes and dtypes to receive. On a Graph, each
            defaults to ``trees[0]``. On a Ring or Mesh, the pytree from the left defaults to the
            shapes of the one sent to the right, and vice versa.
        shapes: See :func:`~collectives.operations.p2p.shift`. With ``"discover"``, a rank without
            outgoing edges passes an empty list, and receives whatever the others send.

    Returns:
        A tuple with one pytree per incoming edge. On a ring, this is ``(from_left, from_right)``.

    Raises:
        ArgumentError: If ``trees`` has the wrong length, or if a rank that only receives specifies
            neither ``like`` nor ``shapes="discover"``.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     local = [torch.tensor(10.0 * exchange.rank + side) for side in (0, 1)]
        ...     return [x.item() for x in exchange.neighbor_alltoall(local)]
        >>> simulate(3, program)
        [[21.0, 10.0], [1.0, 20.0], [11.0, 0.0]]

    Source: MPI_Neighbor_alltoall.
    """
    plan, _ = _plan_and_weights(self, "neighbor_alltoall", step)
    _check_count(self, plan, "trees", trees, len(plan.sends), "outgoing")
    if isinstance(self.topology, Cartesian):
        default: list[object] = [trees[i ^ 1] for i in range(len(trees))]
    else:
        default = [trees[0] if trees else None] * len(plan.receives)
    if not trees and plan.receives and like is None and shapes == "same":
        raise rank_error(
            self,
            plan.operation,
            "cannot infer the incoming shapes on a rank without outgoing edges",
            "pass like=, or shapes='discover' on every rank",
        )
    _check_like(self, plan, like)
    return tuple(send_trees(self, plan, trees, like=like, default_like=default, shapes=shapes))


def neighbor_allreduce(
    self: Exchange,
    tree: T,
    weights: Sequence[float] | Tensor | None = None,
    *,
    step: int | None = None,
) -> T:
    """Return the weighted sum of this rank's pytree and those of its incoming neighbors.

    By default, rank ``i`` computes ``sum_j W[i, j] * x_j``, where ``W`` is the mixing matrix of the
    topology. Every rank must call this. The backward pass applies the transposed weights. In grad
    mode, the result always requires grad.

    Sums are accumulated in edge order, in at least float32, and rounded once. To make this hold for
    gradients too, fp16 and bf16 tensors are sent as float32 while grad mode is enabled.

    Args:
        tree: A pytree of floating-point or complex tensors, with the same shapes on all ranks.
        weights: Constants that replace the mixing matrix: the weight of this rank, followed by one
            per incoming edge. They may differ between ranks and do not need to sum to one.
        step: Selects the graph of a Schedule. Other topologies ignore it.

    Returns:
        A pytree of new tensors with the structure, shapes and dtypes of ``tree``.

    Raises:
        ArgumentError: If a tensor has an integer or boolean dtype, or ``weights`` is invalid.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Graph.complete, adapter)
        ...     mean = exchange.neighbor_allreduce(torch.tensor(float(exchange.rank)))
        ...     return round(mean.item(), 6)
        >>> simulate(4, program)
        [1.5, 1.5, 1.5, 1.5]

    Source: BlueFog's neighbor_allreduce.
    """
    plan, default_weights = _plan_and_weights(self, "neighbor_allreduce", step)
    weights = default_weights if weights is None else _check_weights(self, plan, weights)
    leaves, values, spec = flatten(tree, self, plan.operation)
    refuse_values(values, self, plan.operation)
    _check_floating(self, plan.operation, leaves)
    receives = plan.receives
    if plan.sends and not receives:  # Adding zeros keeps the exchange in the graph of the result.
        receives = (Transfer(None),)
        weights = (*weights, 0.0)
    plan = Plan(plan.name, plan.sends, receives, with_dtypes(plan.arguments, leaves))
    sent = [upcast(x) for x in leaves] if torch.is_grad_enabled() else leaves
    trees = _send_to_all(self, plan, unflatten(spec, sent, values))
    received = [flatten(tree, self, plan.operation).tensors for tree in trees]
    # An axis of size one has self-edges of weight zero, which would turn inf into NaN.
    edges = [i for i, edge in enumerate(plan.receives) if weights[i + 1] or edge.peer != self.rank]
    sums = []
    for index, leaf in enumerate(leaves):
        neighbors = [(weights[i + 1], received[i][index]) for i in edges]
        sums.append(_weighted_sum([(weights[0], sent[index]), *neighbors], leaf.dtype))
    return cast("T", unflatten(spec, sums, values))


def _weighted_sum(terms: Sequence[tuple[float, Tensor]], dtype: torch.dtype) -> Tensor:
    """Sum ``weight * tensor`` over the terms in at least float32, and round once to ``dtype``."""
    first_weight, first = terms[0]
    first = upcast(first)
    if first.dtype == dtype or not first_weight:
        total = first_weight * first
        for weight, x in terms[1:]:
            total = total.add(x, alpha=weight)
        return total.to(dtype)
    # An average of fp16/bf16 values often lies exactly halfway between two representable numbers.
    # An inexact weight such as 1/6 would break these ties in one direction, so repeated averaging
    # would drift. Applying the weights to differences makes their error negligible.
    center = first.detach().nan_to_num(0.0, 0.0, 0.0)
    total = first_weight * (first - center)
    for weight, x in terms[1:]:
        total = total.add(x - center, alpha=weight)
    return total.add(center, alpha=sum([weight for weight, _ in terms])).to(dtype)


# ---- gossip --------------------------------------------------------------------------------------


@disable_compile
def gossip_(
    self: Exchange,
    params: Module | Iterable[Tensor],
    step: int | None = None,
) -> None:
    """Average parameters with the neighbors in place: ``x_i = sum_j W[i, j] * x_j``.

    ``W`` is the ``mixing_matrix()`` of the topology. Repeated calls make the ranks converge to a
    common value at the rate ``1 - topology.spectral_gap()``. That value is the mean if
    ``topology.is_doubly_stochastic()``.

    Every rank must call this with the same shapes in the same order. Like an optimizer step, it is
    not recorded by autograd. It sends one message per edge and dtype. Parameters in fp16 and bf16
    are sent in their own dtype, averaged in float32 and rounded once.

    Args:
        params: A module, or an iterable of floating-point or complex tensors. For a module,
            floating-point buffers such as batch norm statistics are averaged as well, and the
            names of the tensors must also match between ranks.
        step: Selects the graph of a Schedule. Other topologies ignore it.

    Raises:
        TopologyError: If the weights of a rank do not sum to one, or if the topology is a Schedule
            and ``step`` is missing.
        ArgumentError: If a tensor cannot be averaged in place, for example because it is in memory
            shared between ranks, or if DDP averages its gradient. Under a Trainer or Fabric, call
            :func:`~collectives.independent_replicas` first.
        ExchangeError: If communication fails. The parameters are then unchanged.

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
        groups = _group_by_dtype(self, "gossip_", params)
        _check_not_averaged(self, params, groups)
        plan, weights = _plan_step(self, "gossip_", step, _signature(params, groups))
        _check_mixing(self.topology)
        buckets = [cat([x.reshape(-1) for x in group]) for group in groups]
        received = _send_to_all(self, plan, buckets)
        for group, bucket, *neighbors in zip(groups, buckets, *received, strict=True):
            for chunks in zip(*[x.split(_CHUNK_NUMEL) for x in (bucket, *neighbors)], strict=True):
                terms = [(weight, x) for weight, x in zip(weights, chunks, strict=True) if weight]
                chunks[0].copy_(_weighted_sum(terms, bucket.dtype))
            for x, averaged in zip(group, bucket.split([x.numel() for x in group]), strict=True):
                x.copy_(averaged.view_as(x))


@disable_compile
def consensus_distance(self: Exchange, params: Module | Iterable[Tensor]) -> Tensor:
    """Return the root mean square distance of the ranks' parameters from their mean.

    This is ``sqrt(mean_i(|x_i - mean_j(x_j)|**2))``, where ``x_i`` is the flattened parameter
    vector of rank ``i``. It is computed in float64, is identical on all ranks, and is exactly zero
    if all ranks hold the same parameters.

    Every rank must call this with the same shapes in the same order. It sends about one copy of the
    parameters, so use it for occasional logging. The result is a scalar tensor without a gradient.

    Args:
        params: See :func:`gossip_`.

    Raises:
        ArgumentError: If :func:`gossip_` would reject ``params``.
        ExchangeError: If communication fails or the calls of two ranks do not match.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     params = [torch.tensor([3.0, 4.0]) * exchange.rank]  # the mean is [3, 4]
        ...     return round(exchange.consensus_distance(params).item(), 6)
        >>> simulate(3, program)  # the square root of (25 + 0 + 25) / 3
        [4.082483, 4.082483, 4.082483]
    """
    with torch.no_grad():
        groups = _group_by_dtype(self, "consensus_distance", params)
        buckets = [cat([x.reshape(-1) for x in group]) for group in groups]
        subject = Subject("consensus_distance", _signature(params, groups))
        gather_sizes(self, whole_group(self.topology, self.rank), subject)
        squares = buckets[0].new_zeros(1, dtype=torch.float64)
        for shards in self.all_to_all(buckets, shapes="same"):
            values = shards.to(torch.promote_types(shards.dtype, torch.float64)).view(self.size, -1)
            offsets = values - values[0]  # Exactly zero if the ranks agree, unlike values - mean.
            squares += (offsets - offsets.mean(0)).abs().square().sum()
        return self.all_gather(squares, shapes="same").mean().sqrt()


def _group_by_dtype(
    self: Exchange, operation: str, params: Module | Iterable[Tensor]
) -> list[list[Tensor]]:
    """Validate the parameters, detach them and group them by dtype."""
    if isinstance(params, Module):
        params = _named_tensors(params).values()
    groups: dict[torch.dtype, list[Tensor]] = {}
    items: Iterable[object] = () if isinstance(params, Tensor) else params
    for x in items:
        if not isinstance(x, Tensor):
            problem = f"params must contain tensors, got {type(x).__name__}"
            raise rank_error(self, operation, problem, "pass a module or a list of tensors")
        detached = checked(self._communicator, operation, x).detach()
        _check_writable(self, operation, detached)
        groups.setdefault(x.dtype, []).append(detached)
    _check_floating(self, operation, [group[0] for group in groups.values()])
    if not groups:
        problem = "params must be a module with parameters or a non-empty iterable of tensors"
        raise rank_error(self, operation, problem, "wrap a single tensor in a list")
    return list(groups.values())


def _named_tensors(module: Module) -> dict[str, Tensor]:
    """Return the parameters of a module, followed by the buffers that can be averaged."""
    buffers = {name: x for name, x in module.named_buffers() if differentiable(x.dtype)}
    return {**dict(module.named_parameters()), **buffers}


def _check_writable(self: Exchange, operation: str, x: Tensor) -> None:
    """Raise if a tensor cannot safely be updated in place."""
    if self.size > 1 and x.device.type == "cpu" and x.is_shared():
        raise rank_error(
            self,
            operation,
            "a tensor is in shared memory (is_shared()), as after torch.multiprocessing.spawn, so"
            " all ranks would overwrite it",
            "clone it on each rank with copy.deepcopy(model)",
        )
    if x.is_inference() and not torch.is_inference_mode_enabled():
        problem = "cannot write into an inference tensor outside of inference mode"
        raise rank_error(self, operation, problem, "pass a clone")
    if any(stride == 0 and n > 1 for stride, n in zip(x.stride(), x.shape, strict=True)):
        raise rank_error(self, operation, "cannot write into an expanded tensor", "pass a clone")


def _check_not_averaged(self: Exchange, params: object, groups: Sequence[Sequence[Tensor]]) -> None:
    """Raise if DDP keeps the parameters equal on all ranks, so that gossip would do nothing."""
    candidates: list[object] = list(params.modules()) if isinstance(params, Module) else []
    find_ddp = getattr(self._adapter, "ddp", None)
    if find_ddp is not None:
        candidates.append(find_ddp())
    for ddp in candidates:
        if not isinstance(ddp, DistributedDataParallel) or self.size == 1:
            continue
        if ddp.process_group.size() < dist.get_world_size():
            continue  # The groups of DDP may gossip with each other.
        addresses = {x.data_ptr() for group in groups for x in group if x.numel()}
        for name, parameter in ddp.module.named_parameters():
            if name not in ddp.parameters_to_ignore and parameter.data_ptr() in addresses:
                raise rank_error(
                    self,
                    "gossip_",
                    f"DDP averages the gradient of {name}, so the ranks are equal anyway",
                    "call independent_replicas(self, self.exchange) in __init__ of a"
                    " LightningModule, or on the model before fabric.setup. In a plain loop, do"
                    " not wrap the model",
                )


def _signature(params: object, groups: Sequence[Sequence[Tensor]]) -> str:
    """Summarize the names, dtypes and shapes of the parameters for comparison between ranks."""
    tensors = [x for group in groups for x in group]
    named = _named_tensors(params) if isinstance(params, Module) else {}
    names = [name.replace("_orig_mod.", "") for name in named]  # torch.compile adds this prefix.
    digest = zlib.crc32(repr((names, [(x.dtype, tuple(x.shape)) for x in tensors])).encode())
    elements = sum(x.numel() for x in tensors)
    return f"tensors={len(tensors)}, elements={elements}, names_and_shapes={digest:08x}"


@lru_cache(maxsize=64)
def _check_mixing(topology: Topology) -> None:
    """Raise unless each mixing matrix is row stochastic. Warn unless it is doubly stochastic."""
    for graph in topology.graphs if isinstance(topology, Schedule) else [topology]:
        for rank, total in enumerate(graph.mixing_matrix().sum(axis=1)):
            if abs(total - 1) > ROUNDING:
                raise TopologyError(
                    "gossip_: each rank's weights, including its self-weight, must sum to 1, got"
                    f" {total:g} at rank {rank}; omit self_weights=, or use graph.metropolis()"
                )
        if not graph.is_doubly_stochastic():
            warnings.warn(
                "gossip_: the mixing matrix is not doubly stochastic, so the ranks will not"
                " converge to their mean; use graph.metropolis() if the graph is undirected",
                stacklevel=3,
            )


# ---- edges ---------------------------------------------------------------------------------------


def _plan_and_weights(self: Exchange, operation: str, step: int | None) -> _WeightedPlan:
    """Return the plan and the mixing weights: this rank's own, then one per incoming edge."""
    if not torch.compiler.is_dynamo_compiling():
        return _plan_step(self, operation, step)
    if not isinstance(self.topology, Schedule):
        step = None
    elif step is not None:
        step %= self.topology.period  # This limits recompilation to one period.
    return _plan_while_compiling(self._handle, operation, specialize(step))


@assume_constant_result
def _plan_while_compiling(handle: str, operation: str, step: int | None) -> _WeightedPlan:
    return _plan_step(cast("Exchange", find(handle)), operation, step)


def _plan_step(
    exchange: Exchange, operation: str, step: int | None, signature: str = ""
) -> _WeightedPlan:
    topology = exchange.topology
    arguments = signature
    if isinstance(topology, Schedule):
        step = _check_step(operation, topology, step)
        arguments = join_arguments(signature, format_arguments(step=step))
        topology = topology[step]
    plan, weights = _plan_graph(topology, exchange.rank, operation)
    return plan._replace(arguments=arguments), weights


def _check_step(operation: str, schedule: Schedule, step: int | None) -> int:
    """Return ``step`` as an int within the first period of the schedule."""
    if step is None:
        raise TopologyError(
            f"{operation}: step= is required to select a graph of {schedule!r}; pass the same"
            " training step on all ranks"
        )
    step = check_int(operation, "step", step, low=0)
    return step % schedule.period


@lru_cache(maxsize=1024)
def _plan_graph(topology: Topology, rank: int, operation: str) -> _WeightedPlan:
    if not isinstance(topology, Cartesian):
        graph = topology.to_graph()
        edge_weights, self_weights = graph.all_weights()
        incoming = [w for (_, dst), w in zip(graph.edges, edge_weights, strict=True) if dst == rank]
        return plan_edges(operation, rank, graph.edges), (self_weights[rank], *incoming)
    sends: list[Transfer] = []
    receives: list[Transfer] = []
    weights: list[float] = []
    for axis in range(len(topology.shape)):
        left, right = topology.neighbors(rank, axis, 1)
        to_left = 2 * axis  # Each direction has a channel of its own.
        to_right = to_left + 1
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
    *,
    like: Sequence[object] | None = None,
    shapes: Shapes = "same",
) -> Sequence[Any]:
    """Send the same pytree along every outgoing edge."""
    if not plan.sends:  # A send without a peer still validates the pytree.
        plan = Plan(plan.name, (Transfer(None),), plan.receives, plan.arguments)
    _check_like(self, plan, like)
    tensors, values, spec = flatten(tree, self, plan.operation)
    aliases = [fan_out(x, len(plan.sends)) for x in tensors]
    trees = [unflatten(spec, [x[i] for x in aliases], values) for i in range(len(plan.sends))]
    default = [tree] * len(plan.receives)
    return send_trees(self, plan, trees, like=like, default_like=default, shapes=shapes)


def _check_like(self: Exchange, plan: Plan, like: Sequence[object] | None) -> None:
    if like is not None:
        _check_count(self, plan, "like=", like, len(plan.receives), "incoming")


def _check_count(
    self: Exchange, plan: Plan, name: str, trees: Sequence[object], count: int, direction: str
) -> None:
    actual = len(trees) if isinstance(trees, (list, tuple)) else type(trees).__name__
    if actual != count:
        raise rank_error(
            self,
            plan.operation,
            f"{name} must be a list with one pytree per {direction} edge: expected {count}, got"
            f" {actual}",
        )


def _check_weights(
    self: Exchange, plan: Plan, weights: Sequence[float] | Tensor
) -> tuple[float, ...]:
    if isinstance(weights, Tensor) and (weights.requires_grad or not weights.is_cpu):
        raise rank_error(
            self,
            plan.operation,
            "weights must be constants on the CPU",
            "pass a list, or apply tensor weights to the result of neighbor_allgather",
        )
    count = len(plan.receives) + 1
    given = weights.tolist() if isinstance(weights, Tensor) else list(weights)
    finite = [isinstance(w, (int, float)) and math.isfinite(specialize(w)) for w in given]
    if len(given) != count or not all(finite):
        raise rank_error(
            self,
            plan.operation,
            f"weights must be {count} finite numbers, got {weights!r}",
            "pass one for this rank, followed by one per incoming edge",
        )
    return tuple(given)


def _check_floating(self: Exchange, operation: str, leaves: Sequence[Tensor]) -> None:
    """Raise if a tensor has an integer or boolean dtype."""
    for x in leaves:
        if not differentiable(x.dtype):
            raise rank_error(
                self,
                operation,
                f"only floating-point and complex tensors can be averaged, got {x.dtype}",
                "convert it with x.float(), or remove it",
            )
