"""Stops torchmetrics from counting a sample multiple times when it's split across ranks.

Metrics sum their states over all ranks. If 4 samples are each split across two ranks, both ranks
count all 4, and a confusion matrix reports 8. :func:`metric_sync_fn` fixes this, but we can't apply
it automatically, because identical states don't prove that the ranks saw the same samples.

Instead, once a process has sharded a tensor, we wrap ``Metric.sync`` with a check that raises an
error if the ranks have duplicate states and the duplicates affect the result. The check itself
never changes a result.
"""

from __future__ import annotations

import copy
import math
import sys
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import wraps
from typing import Any, Protocol

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from .. import Exchange
from ..errors import CollectivesError
from ._core import (
    RandomStates,
    RankAndSize,
    checksum,
    find_replicas,
    pickled_class,
    pytree,
    rank_error,
)
from .arguments import CallArguments, Parameters
from .axes import Axis, spans_subgroup
from .sharded import full_tensor

# Takes one of this rank's metric states and a process group, and returns that state from every rank
# that should be counted.
type GatherState = Callable[..., list[Tensor]]


def metric_sync_fn(exchange: Exchange, *, replicate: Axis | Sequence[Axis]) -> GatherState:
    """Return a ``dist_sync_fn`` that makes a torchmetrics metric count each sample only once.

    Every rank that splits a sample sees the entire sample, so a metric that sums counts over all
    ranks will count it multiple times. The returned function avoids this by combining just one
    state per data-parallel replica. You don't need it for means and ratios, such as accuracy. If
    you leave it out for any other metric, computing that metric raises an error, unless the metric
    has non-tensor states.

    You can create the function before launching the ranks, and you can pickle or deep-copy it.

    Args:
        exchange: An Exchange over all ranks in the job.
        replicate: The mesh axis or axes that samples are replicated along, with the same meaning as
            in :func:`distributed_sampler`.

    Raises:
        ArgumentError: Raised when the metric is computed if ``exchange`` covers only a subgroup, or
            if the metric has non-tensor states, which it gathers without using ``dist_sync_fn``.
        TopologyError: Raised when the metric is computed if the topology has no such axis.

    Example:
        >>> from torchmetrics import ConfusionMatrix
        >>> from adapters.raw_ddp import RawDDPAdapter
        >>> exchange = Exchange(Ring(), RawDDPAdapter())
        >>> sync = metric_sync_fn(exchange, replicate="ring")
        >>> metric = ConfusionMatrix("binary", dist_sync_fn=sync)
        >>> metric.update(torch.tensor([0, 1, 1]), torch.tensor([0, 1, 0]))
        >>> metric.compute().tolist()
        [[1, 1], [0, 1]]
    """
    return _GatherFromReplicas(exchange, replicate)


@pickled_class("parallel.metric_sync_fn")
@dataclass(frozen=True)
class _GatherFromReplicas:
    """The ``dist_sync_fn`` returned by :func:`metric_sync_fn`."""

    exchange: Exchange
    replicate: Axis | Sequence[Axis]

    def __call__(self, state: Tensor, group: object = None) -> list[Tensor]:
        if group not in (None, dist.group.WORLD):
            raise self.unsupported("expected a metric without a process_group")
        ranks = self.find_ranks()
        states = _gather_from_all(state)
        return [states[rank] for rank in ranks]

    def find_ranks(self) -> Sequence[int]:
        """Return this rank's counterpart in each replica."""
        if spans_subgroup(self.exchange):
            raise self.unsupported(f"expected an Exchange over all {dist.get_world_size()} ranks")
        return find_replicas(self.exchange, self.replicate, "metric_sync_fn").ranks

    def unsupported(self, problem: str) -> CollectivesError:
        hint = (
            "Don't use metric_sync_fn. If all of the metric's states are tensors, set its"
            " process_group= to the data-parallel group. Otherwise, create it with"
            " sync_on_compute=False, and update it with every data-parallel replica's samples."
        )
        return rank_error(self.exchange, "metric_sync_fn", problem, hint)


def _gather_from_all(state: Tensor) -> list[Tensor]:
    gather = sys.modules["torchmetrics.utilities.distributed"].gather_all_tensors
    # Metrics such as AUROC store their inputs as state, and those inputs may be sharded.
    states: list[Tensor] = gather(full_tensor(state))
    return states


# ---- detecting double counting -------------------------------------------------------------------


class _Metric(Protocol):
    """The subset of ``torchmetrics.Metric``'s public interface that we use."""

    device: torch.device
    process_group: object
    metric_state: Mapping[str, object]

    def compute(self) -> object: ...

    def unsync(self) -> None: ...


def guard_metrics() -> None:
    """Add the double-counting check to ``Metric.sync`` if torchmetrics has been imported.

    Call this whenever a sample is split across ranks.
    """
    metric_class = getattr(sys.modules.get("torchmetrics"), "Metric", None)
    if metric_class is None or not dist.is_initialized():
        return
    if not hasattr(metric_class.sync, "rejects_duplicates"):
        metric_class.sync = _wrap_sync(metric_class.sync)


def _wrap_sync(original: Callable[..., None]) -> Callable[..., None]:
    parameters = Parameters.of(original)

    @wraps(original)
    def sync(metric: _Metric, /, *args: Any, **kwargs: Any) -> None:
        arguments = parameters.bind((metric, *args), kwargs)

        def sync_with(gather: GatherState) -> None:
            changed = arguments.replace({"dist_sync_fn": gather})
            original(*changed.args, **changed.kwargs)

        gather = arguments.get("dist_sync_fn")
        if isinstance(gather, _GatherFromReplicas) and dist.is_initialized():
            if len(gather.find_ranks()) == 1:
                return  # Some metrics misinterpret states gathered from just one rank.
            if not _has_only_tensors(metric):
                raise gather.unsupported(
                    f"{type(metric).__name__} gathers some of its states without using dist_sync_fn"
                )
        if _gathers_tensors_by_default(metric, arguments):
            _sync_and_check(metric, sync_with)
        else:
            original(metric, *args, **kwargs)

    vars(sync)["rejects_duplicates"] = True
    return sync


def _gathers_tensors_by_default(metric: _Metric, arguments: CallArguments) -> bool:
    choices = [metric.process_group, arguments.get("process_group"), arguments.get("dist_sync_fn")]
    if any(choice is not None for choice in choices):
        return False
    return _has_only_tensors(metric)


def _has_only_tensors(metric: _Metric) -> bool:
    """Return whether all of a metric's states are tensors.

    Other states, such as masks stored as tuples, don't go through ``dist_sync_fn``.
    """
    states = pytree.tree_leaves(metric.metric_state)
    return all(isinstance(state, Tensor) for state in states)


def _sync_and_check(metric: _Metric, sync_with: Callable[[GatherState], None]) -> None:
    """Gather the states as usual, but raise if dropping duplicates would change the result."""
    gathered: list[list[Tensor]] = []

    def gather_and_remember(state: Tensor, **_: object) -> list[Tensor]:
        gathered.append(_gather_from_all(state))
        return list(gathered[-1])

    def combine(ranks: Sequence[int]) -> None:
        """Sync the metric using the states we saved for ``ranks``, without communicating."""
        selected = ([states[rank] for rank in ranks] for states in gathered)
        sync_with(lambda _state, **_: next(selected))

    sync_with(gather_and_remember)
    if not gathered:
        return
    all_ranks = range(len(gathered[0]))
    distinct_ranks = _without_duplicates(gathered)
    if len(distinct_ranks) == len(all_ranks):
        return

    with_duplicates = _snapshot(metric)
    metric.unsync()
    if len(distinct_ranks) == 1:  # Every rank has the same state, so the local one is enough.
        without_duplicates = _snapshot(metric)
    else:
        combine(distinct_ranks)
        without_duplicates = _snapshot(metric)
        metric.unsync()
    if _have_same_result(with_duplicates, without_duplicates):
        combine(all_ranks)
        return
    raise rank_error(
        RankAndSize(dist.get_rank(), dist.get_world_size()),
        type(metric).__name__,
        "multiple ranks have identical metric states, so a sample that is split across them would"
        " be counted more than once",
        "Create the metric with dist_sync_fn=collectives.parallel.metric_sync_fn(exchange,"
        " replicate=...), using the same replicate= as your sampler. If each rank did update the"
        " metric with its own data, pass"
        " dist_sync_fn=torchmetrics.utilities.distributed.gather_all_tensors instead.",
    )


def _without_duplicates(gathered: Sequence[Sequence[Tensor]]) -> list[int]:
    """Return one rank per replica, assuming that all replicas have the same number of ranks.

    For example, the states A, A, B, B, B, B come from three pairs of ranks, two of which happen to
    have the same state, so we return ranks 0, 2 and 3. For A, A, B, we return all three ranks.
    """
    ranks_by_state = defaultdict(list)
    for rank, states in enumerate(zip(*gathered, strict=True)):
        ranks_by_state[checksum(states)].append(rank)
    repeats = math.gcd(*(len(ranks) for ranks in ranks_by_state.values()))
    remaining = []
    for ranks in ranks_by_state.values():
        remaining += ranks[: len(ranks) // repeats]
    return sorted(remaining)


def _snapshot(metric: _Metric) -> _Metric:
    """Copy a metric and clone its states, because ``compute`` may modify them."""
    snapshot = copy.copy(metric)
    for name, state in metric.metric_state.items():
        setattr(snapshot, name, pytree.tree_map(Tensor.clone, full_tensor(state)))
    return snapshot


def _have_same_result(with_duplicates: _Metric, without_duplicates: _Metric) -> bool:
    first = _compute(with_duplicates)
    try:
        second = _compute(without_duplicates)
    except ValueError:  # Without the duplicates, the metric doesn't have enough samples.
        return False
    return len(first) == len(second) and all(map(_is_close, first, second))


def _compute(metric: _Metric) -> list[object]:
    """Return the leaves of the metric's result.

    We call the class's ``compute``, because the instance's would synchronize the states again.
    """
    random_states = RandomStates([metric.device])
    try:
        result = type(metric).compute(metric)
    finally:
        random_states.restore()
    leaves: list[object] = pytree.tree_leaves(result)
    return leaves


def _is_close(first: object, second: object) -> bool:
    if not isinstance(first, Tensor | float) or not isinstance(second, Tensor | float):
        return np.array_equal(np.asarray(first), np.asarray(second))
    first_values = torch.as_tensor(first).flatten()
    second_values = torch.as_tensor(second).flatten().to(first_values)
    if first_values.shape != second_values.shape:
        return False
    # Allow some tolerance: metrics use float32, and the summation order depends on the number of
    # ranks.
    return torch.allclose(first_values, second_values, rtol=1e-4, atol=0, equal_nan=True)
