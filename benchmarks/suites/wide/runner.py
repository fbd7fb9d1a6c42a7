"""Checks and times the jobs, with one launch per setting."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count, islice
from statistics import median
from typing import NamedTuple

import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring

from ...harness import is_tiny, run_ranks
from . import (
    changing_shapes,
    checkpoints,
    discovery,
    layers,
    pause,
    pytrees,
    steps,
    tensors,
    training,
    yama,
)
from .job import Fit, Fits, Job, Jobs, Side, check_same

# Each table has its own geometric means, so adding rows to one doesn't change the others'.
TABLES: dict[str, Jobs] = {
    "Single calls": {
        **tensors.JOBS,
        **pytrees.JOBS,
        **changing_shapes.JOBS,
        **layers.JOBS,
        **training.JOBS,
    },
    "Single calls that discover repeated shapes": discovery.JOBS,
    "Full steps, checkpoints and evaluation": {
        **steps.JOBS,
        **layers.DEEP_JOBS,
        **checkpoints.JOBS,
        **training.EVALUATION_JOBS,
    },
}
JOBS: Jobs = {title: job for jobs in TABLES.values() for title, job in jobs.items()}
TITLES = [*JOBS, pause.TITLE]

SAME_NODE = "same node"
OVER_GLOO = "gloo"
LINUX_DEFAULTS = "Linux defaults"
CONDITIONS = [SAME_NODE, OVER_GLOO, LINUX_DEFAULTS]

SECONDS_PER_ROW = 0.5
# The slower rows get these multiples of the time budget.
_LONG_JOB_FACTOR = 3
_FITS_FACTOR = 10

_TARGET_ROUNDS = 15
_MIN_ROUNDS = 1 if is_tiny() else 3
_CHECKED_STEPS = 2  # The second step uses whatever the first one cached.
_WARM_UP_STEPS = 10  # Some safeguards only run during the first few steps of a fit.
_TIMED_STEPS = 10


class Setting(NamedTuple):
    """A column of the tables, given by the world size and one of the ``CONDITIONS``."""

    ranks: int
    conditions: str

    def __str__(self) -> str:
        """Return the column's heading."""
        return f"{self.conditions}, {self.ranks} ranks"


class Timing(NamedTuple):
    """The duration of a call on each side, in seconds."""

    ours: float
    rival: float

    @property
    def ratio(self) -> float:
        """Our time divided by the rival's."""
        return self.ours / self.rival


Results = dict[Setting, dict[str, Timing]]

SETTINGS = [Setting(ranks, name) for name in (SAME_NODE, OVER_GLOO) for ranks in (2, 4)]
if yama.IS_SUPPORTED:
    SETTINGS.append(Setting(2, LINUX_DEFAULTS))


def measure(
    titles: Sequence[str] = TITLES,
    settings: Sequence[Setting] = SETTINGS,
    seconds: float = SECONDS_PER_ROW,
) -> Results:
    """Time the given rows in each setting, for about ``seconds`` each."""
    results = {}
    for setting in settings:
        ranks, conditions = setting
        start = time.monotonic()
        equalize = conditions != LINUX_DEFAULTS
        by_rank = run_ranks(ranks, _measure_on_rank, titles, conditions, seconds, equalize=equalize)
        results[setting] = by_rank[0]
        print(f"  {setting}: took {time.monotonic() - start:.0f} s", flush=True)
    return results


def _measure_on_rank(titles: Sequence[str], conditions: str, seconds: float) -> dict[str, Timing]:
    os.environ["COLLECTIVES_SAME_NODE"] = "0" if conditions == OVER_GLOO else "1"
    if conditions == LINUX_DEFAULTS:
        yama.deny_remote_reads()
    torch.manual_seed(dist.get_rank())
    results = {}
    for title in titles:
        ring = Exchange(Ring(), RawDDPAdapter())
        if title in JOBS:
            job = JOBS[title](ring)
            if isinstance(job, Fits):
                results[title] = _measure_fits(title, job, seconds)
            else:
                results[title] = _measure_job(title, job, seconds)
        elif ring.size == pause.RANKS:
            results[title] = Timing(*_slowest_rank(pause.longest_calls(ring)))
    return results


def _measure_job(title: str, job: Job, seconds: float) -> Timing:
    """Check a job, then time both sides on the same inputs and return their median rounds."""
    inputs = map(job.inputs, count())
    for argument in islice(inputs, _CHECKED_STEPS):
        check_same(title, job.ours(argument), job.rival(argument))
    if job.is_long:
        seconds *= _LONG_JOB_FACTOR

    rounds: list[Timing] = []
    calls = 1
    spent = 0.0  # Computed from the slowest rank's times, so that all ranks stop together.
    while spent < seconds or len(rounds) < _MIN_ROUNDS:
        arguments = list(islice(inputs, calls))
        timing = _time_round(job, partial(_time_side, arguments=arguments), len(rounds))
        rounds.append(timing)
        spent += calls * sum(timing)
        calls = max(1, round(seconds / _TARGET_ROUNDS / sum(timing)))
    return _medians(rounds)


def _measure_fits(title: str, fits: Fits, seconds: float) -> Timing:
    """Check a short fit, then time a new fit per side and round, and return the median rounds."""
    check_same(title, fits.ours(_CHECKED_STEPS).values, fits.rival(_CHECKED_STEPS).values)
    rounds: list[Timing] = []
    spent = 0.0
    while spent < seconds * _FITS_FACTOR or len(rounds) < _MIN_ROUNDS:
        timing = _time_round(fits, _time_fit, len(rounds))
        rounds.append(timing)
        spent += (_WARM_UP_STEPS + _TIMED_STEPS) * sum(timing)
    return _medians(rounds)


def _time_round(job: Job | Fits, time_side: Callable[[Side], float], number: int) -> Timing:
    """Time both sides on the slowest rank. They take turns going first."""
    if number % 2 == 0:
        ours = time_side(job.ours)
        rival = time_side(job.rival)
    else:
        rival = time_side(job.rival)
        ours = time_side(job.ours)
    return Timing(*_slowest_rank([ours, rival]))


def _medians(rounds: Sequence[Timing]) -> Timing:
    ours_by_round, rival_by_round = zip(*rounds, strict=True)
    return Timing(median(ours_by_round), median(rival_by_round))


def _time_fit(fit: Side) -> float:
    """Return the mean time per step, after the warm-up steps."""
    warm_up, timed = (0, 1) if is_tiny() else (_WARM_UP_STEPS, _TIMED_STEPS)
    result = fit(warm_up + timed + 1)  # Timing ends when the extra step starts.
    assert isinstance(result, Fit)
    return (result.starts[-1] - result.starts[warm_up]) / timed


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
