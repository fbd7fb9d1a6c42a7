"""Times full Trainer steps and pipeline steps against versions with hand-written exchanges."""

from __future__ import annotations

import logging
import os
import sys
import time
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import lightning
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring

from ..baselines import by_hand, direct
from ..baselines.by_hand import Pair
from ..harness import Times, check_agreement, run_ranks
from . import pipeline
from .exchange import (
    BASELINE,
    BATCHED,
    OURS,
    OVER_GLOO,
    REPEAT,
    SAME_NODE,
    TRANSPORTS,
    format_results,
)

ROUNDS = 9
WARM_UP_STEPS = 10
TIMED_STEPS = 30
BATCH_SIZE = 32
WIDTHS = {"512 B": 4, "1 MiB": 8192}  # Batch size in bytes -> features per sample.
PLACES = {SAME_NODE: "same node", OVER_GLOO: "gloo"}
POLICY_TEXT = (
    "The next table shows how much `SCHED_BATCH` helps when the ranks occupy every core. The first"
    " three columns use Linux's default scheduling policy, like a normal job. In the last two,"
    " every thread runs under `SCHED_BATCH`, as it would if you launched with `chrt -b 0 python"
    " train.py`."
)

direct_swap: Callable[[Tensor, Tensor], Pair] = direct.Swap.apply
batched_swap: Callable[[Tensor, Tensor], Pair] = by_hand.Swap.apply


class HandWrittenModel(lightning.LightningModule):
    """The model from examples/exchange_lightning.py, written without the library."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.encoder = nn.Linear(8, width)
        self.starts: list[float] = []

    def swap(self, features: Tensor) -> Pair:
        """Return both neighbors' features."""
        return direct_swap(features, features)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Record the time and return the loss."""
        self.starts.append(time.perf_counter())
        features = nn.functional.normalize(self.encoder(batch[0]))
        return (features @ torch.cat(self.swap(features)).T).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return the same optimizer as the example."""
        return torch.optim.SGD(self.parameters(), lr=0.5)


class BatchedModel(HandWrittenModel):
    """The same model using open_clip's exchange, which is the most common implementation."""

    def swap(self, features: Tensor) -> Pair:
        """Return both neighbors' features."""
        return batched_swap(features, features)


class ExchangeModel(HandWrittenModel):
    """The same model using an Exchange, which also adds the callback and its safeguards."""

    def __init__(self, width: int) -> None:
        super().__init__(width)
        self.exchange = Exchange(Ring, LightningAdapter(self))

    def swap(self, features: Tensor) -> Pair:
        """Return both neighbors' features."""
        return self.exchange.exchange(to_left=features, to_right=features)


MODELS = {
    BASELINE: HandWrittenModel,
    REPEAT: HandWrittenModel,
    OURS: ExchangeModel,
    BATCHED: BatchedModel,
}


def train(name: str, width: int) -> HandWrittenModel:
    """Train and return one of the ``MODELS``, always with the same initial weights and data."""
    torch.manual_seed(0)
    model = MODELS[name](width)
    steps = WARM_UP_STEPS + TIMED_STEPS + 1  # Timing ends when the extra step starts.
    dataset = TensorDataset(torch.rand(steps * BATCH_SIZE * dist.get_world_size(), 8))
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, barebones=True
    )
    trainer.fit(model, DataLoader(dataset, batch_size=BATCH_SIZE))
    return model


def race_fits(fits: Mapping[str, Callable[[], HandWrittenModel]]) -> Times:
    """Time the training runs in rotating order, and check that they end with the same weights."""
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    os.environ["LOCAL_RANK"] = str(dist.get_rank())  # Stops Lightning from spawning ranks.
    names = list(fits)
    times: Times = {name: [] for name in names}
    for _ in range(ROUNDS):
        models = {name: fits[name]() for name in names}
        for name, model in models.items():
            check_agreement(name, model.state_dict(), models[BASELINE].state_dict())
            times[name].append((model.starts[-1] - model.starts[WARM_UP_STEPS]) / TIMED_STEPS)
        names.append(names.pop(0))
    return times


def measure_trainer(transport: str) -> dict[str, Times]:
    """Time the step for every size on this rank."""
    os.environ["COLLECTIVES_SAME_NODE"] = TRANSPORTS[transport]
    results = {}
    for size, width in WIDTHS.items():
        fits = {name: partial(train, name, width) for name in MODELS}
        results[f"{size}, {PLACES[transport]}"] = race_fits(fits)
    return results


def measure_policies() -> dict[str, Times]:
    """Time the small step under Linux's default scheduling policy and under ``SCHED_BATCH``."""
    # The library's threads start later, so they aren't in this list and we never change their
    # scheduling policy.
    threads = [int(path.name) for path in Path("/proc/self/task").iterdir()]

    def train_under(policy: int, name: str) -> HandWrittenModel:
        for thread in threads:
            os.sched_setscheduler(thread, policy, os.sched_param(0))
        return train(name, WIDTHS["512 B"])

    fits = {name: partial(train_under, os.SCHED_OTHER, name) for name in (BASELINE, REPEAT, OURS)}
    for name in (BASELINE, OURS):
        fits[f"{name}, `SCHED_BATCH`"] = partial(train_under, os.SCHED_BATCH, name)
    return {"512 B, same node": race_fits(fits)}


def report() -> str:
    """Run the Trainer on two ranks, then the pipeline, and return the tables."""
    results: dict[str, Times] = {}
    # The safeguards use the default group, so each transport needs a fresh set of processes.
    for transport in TRANSPORTS:
        results |= run_ranks(2, measure_trainer, transport)[0]
    paragraphs = [format_results(results)]
    if sys.platform == "linux":
        paragraphs.append(POLICY_TEXT)
        paragraphs.append(format_results(run_ranks(2, measure_policies)[0]))
    paragraphs.append(pipeline.report())
    return "\n\n".join(paragraphs)
