"""Plans an exchange over all of a topology's edges, for the neighbor collectives and gossip."""

from __future__ import annotations

import math
import operator
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from .._engine.base import ExchangeBase
from .._engine.endpoint import Endpoint, find_endpoint
from .._protocol.messages import differentiable
from .._protocol.plan import Plan, Transfer, plan_edges
from .._utils.compiler import specialize
from .._utils.precision import fan_out, upcast
from .._utils.reporting import rank_error
from .._utils.torch_internals import assume_constant_result
from .._utils.values import Arguments, format_arguments
from ..errors import TopologyError
from ..topology import Schedule, Topology
from ..topology.graph import check_int
from ..topology.mesh import Cartesian
from .algorithms import transposed
from .pytrees.flatten import flatten, unflatten
from .pytrees.send import Shapes, send_trees

# This rank's own mixing weight, followed by one per incoming edge.
type Weights = tuple[float, ...]
type _WeightedPlan = tuple[Plan, Weights]


def plan_and_weights(self: ExchangeBase, operation: str, step: int | None) -> _WeightedPlan:
    """Return the plan and the mixing weights: this rank's own, then one per incoming edge."""
    if not torch.compiler.is_dynamo_compiling():
        return plan_step(self._endpoint, operation, step)
    if not isinstance(self.topology, Schedule):
        step = None
    elif step is not None:
        step %= self.topology.period  # Limits recompilation to the steps in one period.
    return _plan_while_compiling(self._endpoint.handle, operation, specialize(step))


@assume_constant_result
def _plan_while_compiling(handle: str, operation: str, step: int | None) -> _WeightedPlan:
    endpoint = find_endpoint(handle)
    assert endpoint is not None  # The code being traced keeps the endpoint alive.
    return plan_step(endpoint, operation, step)


def plan_step(
    endpoint: Endpoint, operation: str, step: int | None, signature: Arguments = ()
) -> _WeightedPlan:
    """Like :func:`plan_and_weights`, but never traced. Ranks also compare their ``signature``."""
    rank = endpoint.communicator.rank
    topology = endpoint.topology
    assert topology is not None  # Accessing the communicator above bound the endpoint.
    arguments = signature
    callers: tuple[int, ...] = ()
    if isinstance(topology, Schedule):
        step = _check_step(operation, topology, step)
        arguments += format_arguments(step=step)
        callers = tuple(range(topology.size))
        topology = topology[step]
    plan, weights = _plan_graph(topology, rank, operation)
    return plan._replace(arguments=arguments, callers=callers), weights


def _check_step(operation: str, schedule: Schedule, step: int | None) -> int:
    """Validate ``step`` and return it modulo the schedule's period."""
    if step is None:
        raise TopologyError(
            f"{operation}: step= is required to select a graph from {schedule!r}. Pass the number"
            f" of earlier {operation} calls for these tensors (0, 1, 2, ...), so that no graph is"
            " skipped."
        )
    step = check_int(operation, "step", step, low=0)
    return step % schedule.period


def check_stride(endpoint: Endpoint, operation: str, step: Any, tensors_key: object) -> None:
    """Raise if ``step`` keeps skipping graphs that the ranks need in order to mix.

    A single jump is fine, e.g. after loading a checkpoint, so the stride has to occur twice in a
    row. Calls with different values of ``tensors_key`` are tracked separately.
    """
    schedule = endpoint.topology
    if not isinstance(schedule, Schedule):
        return
    step = operator.index(step)
    last_step, last_stride = endpoint.schedule_steps.get(tensors_key, (step, 0))
    stride = step - last_step
    # A step below the period may be the user's own choice of a graph, e.g. a random one.
    if stride == last_stride > 1 and step >= schedule.period:
        spacing = math.gcd(stride, schedule.period)  # Between the graphs that this stride reaches.
        first = step % spacing
        if _count_groups(schedule, first, spacing) > _count_groups(schedule, 0, 1):
            raise rank_error(
                endpoint.communicator,
                operation,
                f"step keeps advancing by {stride}, which skips some of the Schedule's"
                f" {schedule.period} graphs, so some ranks would never mix",
                "To use every graph, pass the number of earlier rounds for these tensors (0, 1, 2,"
                " ...) as step. To only use some, put those in a separate Schedule.cycle.",
                kind=TopologyError,
            )
    # Repeating a step, e.g. once for each layer, doesn't change the stride.
    endpoint.record_schedule_step(tensors_key, step, stride or last_stride)


@lru_cache(maxsize=64)
def _count_groups(schedule: Schedule, first: int, spacing: int) -> int:
    """Return how many separate values the ranks converge to with ``graphs[first::spacing]``."""
    matrix = Schedule.cycle(schedule.graphs[first::spacing]).mixing_matrix()
    laplacian = np.diag(matrix.sum(axis=1)) - matrix  # Has one zero eigenvalue for each group.
    return schedule.size - int(np.linalg.matrix_rank(laplacian, tol=1e-9))


@lru_cache(maxsize=1024)
def _plan_graph(topology: Topology, rank: int, operation: str) -> _WeightedPlan:
    if isinstance(topology, Cartesian):
        return _plan_mesh(topology, rank, operation)

    graph = topology.to_graph()
    edge_weights, self_weights = graph._all_weights()
    plan = plan_edges(operation, rank, graph.edges)
    # An edge's channel is its index.
    incoming_weights = [edge_weights[receive.channel] for receive in plan.receives]
    return plan, (self_weights[rank], *incoming_weights)


def _plan_mesh(mesh: Cartesian, rank: int, operation: str) -> _WeightedPlan:
    """Plan two edges per axis, left before right. A missing neighbor gets weight zero."""
    sends = []
    receives = []
    edge_weights = []
    for axis in range(len(mesh.shape)):
        left, right = mesh._neighbors(rank, axis, 1)
        # Use a separate channel per direction, because both neighbors may be the same rank.
        leftward = 2 * axis
        rightward = leftward + 1
        sends.append(Transfer(left, channel=leftward))
        sends.append(Transfer(right, channel=rightward))
        receives.append(Transfer(left, channel=rightward))
        receives.append(Transfer(right, channel=leftward))
        weight = mesh._edge_weight(axis)
        edge_weights.append(0.0 if left is None else weight)
        edge_weights.append(0.0 if right is None else weight)

    plan = Plan(operation, tuple(sends), tuple(receives))
    self_weight = 1 - math.fsum(edge_weights)
    return plan, (self_weight, *edge_weights)


def send_to_all(
    self: ExchangeBase,
    plan: Plan,
    tree: object,
    *,
    like: Sequence[object] | None = None,
    shapes: Shapes = "same",
) -> Sequence[Any]:
    """Send the same pytree along every outgoing edge."""
    if not plan.sends:  # Add a dummy send, so that the pytree still gets validated.
        sends = (Transfer(None),)
        plan = Plan(plan.name, sends, plan.receives, plan.arguments, callers=plan.callers)
    check_like(self, plan, like)

    tensors, values, spec = flatten(tree, self, plan.operation)
    num_edges = len(plan.sends)
    aliases = [fan_out(x, num_edges) for x in tensors]
    trees = [unflatten(spec, leaves, values) for leaves in transposed(aliases, num_edges)]
    default_like = None if len(plan.receives) == num_edges else [tree] * len(plan.receives)
    return send_trees(self, plan, trees, like=like, default_like=default_like, shapes=shapes)


def check_floating(self: ExchangeBase, operation: str, leaves: Sequence[Tensor]) -> None:
    """Raise if a tensor has an integer or boolean dtype."""
    for x in leaves:
        if not differentiable(x.dtype):
            problem = f"only floating-point and complex tensors can be averaged, got {x.dtype}"
            hint = "Leave it out if it doesn't need to be averaged."
            if operation.startswith("neighbor_all_reduce"):  # gossip_ would only update the copy.
                hint = "To average it, pass x.float(). Otherwise, leave it out."
            raise rank_error(self, operation, problem, hint)


def weighted_sum(weights: list[float], tensors: list[Tensor], dtype: torch.dtype) -> Tensor:
    """Sum ``weight * tensor`` in float32 or higher, then round once to ``dtype``."""
    first_weight = weights[0]
    first = upcast(tensors[0])
    other_terms = zip(weights[1:], tensors[1:], strict=True)
    if first.dtype == dtype or not first_weight:
        total = first_weight * first
        for weight, x in other_terms:
            total = total.add(x, alpha=weight)
        return total.to(dtype)

    # An average of fp16/bf16 values often lies exactly halfway between two representable numbers.
    # An inexact weight such as 1/6 would break these ties in one direction, so repeated averaging
    # would drift. Applying the weights to differences makes their error negligible:
    #     sum(w * x) = sum(w * (x - center)) + sum(w) * center
    center = first.detach().nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)
    total = first_weight * (first - center)
    for weight, x in other_terms:
        total = total.add(x - center, alpha=weight)
    total = total.add(center, alpha=sum(weights))
    return total.to(dtype)


def check_like(self: ExchangeBase, plan: Plan, like: Sequence[object] | None) -> None:
    """Raise unless ``like`` is omitted or has one pytree per incoming edge."""
    if like is not None:
        check_count(self, plan, "like=", like, count=len(plan.receives), direction="incoming")


def check_count(
    self: ExchangeBase, plan: Plan, name: str, trees: Sequence[object], count: int, direction: str
) -> None:
    """Raise unless ``trees`` is a list or tuple with one pytree per edge."""
    is_list = isinstance(trees, (list, tuple))
    actual = len(trees) if is_list else type(trees).__name__
    if actual != count:
        raise rank_error(
            self,
            plan.operation,
            f"{name} must be a list with one pytree per {direction} edge: expected {count}, got"
            f" {actual}",
        )
