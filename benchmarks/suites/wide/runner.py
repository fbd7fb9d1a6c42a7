"""Checks and times the jobs, with one launch per setting."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from itertools import count, islice
from statistics import median
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_flatten

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring

from ...harness import run_ranks
from ..exchange import TRANSPORTS
from . import changing_shapes, layers, pause, pytrees, tensors, training
from .job import Job, Jobs, Side

JOBS: Jobs = {
    **tensors.JOBS,
    **pytrees.JOBS,
    **changing_shapes.JOBS,
    **layers.JOBS,
    **training.JOBS,
}
TITLES = [*JOBS, pause.TITLE]

SECONDS_PER_ROW = 0.5
_TARGET_ROUNDS = 15
_MIN_ROUNDS = 3
_CHECKED_STEPS = 2  # The second step uses whatever the first one cached.
_TOLERANCE = 1e-4  # The two sides may add up floats in a different order.


class Setting(NamedTuple):
    """A column of the table. The transport is a key of ``TRANSPORTS``."""

    ranks: int
    transport: str


class Timing(NamedTuple):
    """The duration of a call on each side, in seconds."""

    ours: float
    rival: float

    @property
    def ratio(self) -> float:
        """Our time divided by the rival's."""
        return self.ours / self.rival


Results = dict[Setting, dict[str, Timing]]

SETTINGS = [Setting(ranks, transport) for transport in TRANSPORTS for ranks in (2, 4)]


def measure(
    titles: Sequence[str] = TITLES,
    settings: Sequence[Setting] = SETTINGS,
    seconds: float = SECONDS_PER_ROW,
) -> Results:
    """Time the given rows in each setting, for about ``seconds`` each."""
    results = {}
    for setting in settings:
        ranks, transport = setting
        start = time.monotonic()
        results[setting] = run_ranks(ranks, _measure_on_rank, titles, transport, seconds)[0]
        print(f"  {transport}, {ranks} ranks: took {time.monotonic() - start:.0f} s", flush=True)
    return results


def _measure_on_rank(titles: Sequence[str], transport: str, seconds: float) -> dict[str, Timing]:
    os.environ["COLLECTIVES_SAME_NODE"] = TRANSPORTS[transport]
    torch.manual_seed(dist.get_rank())
    results = {}
    for title in titles:
        ring = Exchange(Ring(), RawDDPAdapter())
        if title in JOBS:
            job = JOBS[title](ring)
            inputs = map(job.inputs, count())
            for argument in islice(inputs, _CHECKED_STEPS):
                check_same(title, job.ours(argument), job.rival(argument))
            results[title] = _time_job(job, inputs, seconds)
        elif ring.size == pause.RANKS:
            results[title] = Timing(*_slowest_rank(pause.longest_calls(ring)))
    return results


def check_same(title: str, ours: object, rival: object) -> None:
    """Raise an AssertionError unless two pytrees have the same structure and values."""
    our_leaves, our_structure = tree_flatten(ours)
    rival_leaves, rival_structure = tree_flatten(rival)
    if our_structure != rival_structure:
        raise AssertionError(f"{title}: the two sides returned different structures")
    for actual, expected in zip(our_leaves, rival_leaves, strict=True):
        if isinstance(expected, Tensor):
            torch.testing.assert_close(
                actual,
                expected,
                rtol=_TOLERANCE,
                atol=_TOLERANCE,
                msg=lambda details: f"{title}: {details}",
            )
        elif type(actual) is not type(expected) or actual != expected:
            raise AssertionError(f"{title}: we returned {actual!r}, but the rival {expected!r}")


def _time_job(job: Job, inputs: Iterator[object], seconds: float) -> Timing:
    """Time both sides on the same inputs in alternating order, and return their median rounds."""
    rounds: list[Timing] = []
    calls = 1
    spent = 0.0  # Computed from the slowest rank's times, so that all ranks stop together.
    while spent < seconds or len(rounds) < _MIN_ROUNDS:
        arguments = list(islice(inputs, calls))
        if len(rounds) % 2 == 0:
            ours = _time_side(job.ours, arguments)
            rival = _time_side(job.rival, arguments)
        else:
            rival = _time_side(job.rival, arguments)
            ours = _time_side(job.ours, arguments)
        timing = Timing(*_slowest_rank([ours, rival]))
        rounds.append(timing)
        spent += calls * sum(timing)
        calls = max(1, round(seconds / _TARGET_ROUNDS / sum(timing)))
    ours_by_round, rival_by_round = zip(*rounds, strict=True)
    return Timing(median(ours_by_round), median(rival_by_round))


def _time_side(side: Side, arguments: Sequence[object]) -> float:
    """Return the mean time per call. A median would hide occasional costs, such as cache misses."""
    dist.barrier()
    start = time.perf_counter()
    for argument in arguments:
        _ = side(argument)  # The library rejects calls that discard their result.
    return (time.perf_counter() - start) / len(arguments)


def _slowest_rank(seconds: Sequence[float]) -> list[float]:
    longest = torch.tensor(seconds, dtype=torch.float64)
    dist.all_reduce(longest, dist.ReduceOp.MAX)
    return longest.tolist()
