"""Times whole steps against hand-written exchanges: under a Trainer, and in a pipeline."""

from __future__ import annotations

import logging
import os
import time
import warnings
from collections.abc import Callable

import lightning
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring

from . import pipeline
from .by_hand import Pair, Swap
from .exchange import BASELINE, OURS, OVER_GLOO, REPEAT, SAME_HOST, TRANSPORTS, format_results
from .harness import Times, check_agreement, run_ranks

ROUNDS = 9
WARM_UP_STEPS = 3
TIMED_STEPS = 20
BATCH_SIZE = 32
WIDTHS = {"512 B": 4, "1 MiB": 8192}  # The features per sample that give a batch this size.
PLACES = {SAME_HOST: "same host", OVER_GLOO: "gloo"}

differentiable_swap: Callable[[Tensor, Tensor], Pair] = Swap.apply


class HandWrittenModel(lightning.LightningModule):
    """The model of examples/exchange_lightning.py, without the library."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.encoder = nn.Linear(8, width)
        self.starts: list[float] = []

    def swap(self, features: Tensor) -> Pair:
        """Return the features of both neighbors."""
        return differentiable_swap(features, features)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Record the time, and return the loss."""
        self.starts.append(time.perf_counter())
        features = nn.functional.normalize(self.encoder(batch[0]))
        return (features @ torch.cat(self.swap(features)).T).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return the optimizer of the example."""
        return torch.optim.SGD(self.parameters(), lr=0.5)


class ExchangeModel(HandWrittenModel):
    """The same model with an Exchange, and thus with the callback and its safeguards."""

    def __init__(self, width: int) -> None:
        super().__init__(width)
        self.exchange = Exchange(Ring, LightningAdapter(self))

    def swap(self, features: Tensor) -> Pair:
        """Return the features of both neighbors."""
        return self.exchange.exchange(to_left=features, to_right=features)


MODELS = {BASELINE: HandWrittenModel, REPEAT: HandWrittenModel, OURS: ExchangeModel}


def train(name: str, width: int) -> HandWrittenModel:
    """Return one of the ``MODELS`` after a fit, always from the same weights and samples."""
    torch.manual_seed(0)
    model = MODELS[name](width)
    steps = WARM_UP_STEPS + TIMED_STEPS + 1  # The start of the last one ends the measurement.
    dataset = TensorDataset(torch.rand(steps * BATCH_SIZE * dist.get_world_size(), 8))
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, barebones=True
    )
    trainer.fit(model, DataLoader(dataset, batch_size=BATCH_SIZE))
    return model


def measure_width(width: int) -> Times:
    """Time the models in a rotating order, and check that they learn the same weights."""
    names = list(MODELS)
    times: Times = {name: [] for name in names}
    for _ in range(ROUNDS):
        models = {name: train(name, width) for name in names}
        for name, model in models.items():
            check_agreement(name, model.state_dict(), models[BASELINE].state_dict())
            times[name].append((model.starts[-1] - model.starts[WARM_UP_STEPS]) / TIMED_STEPS)
        names.append(names.pop(0))
    return times


def measure_trainer(transport: str) -> dict[str, Times]:
    """Time the step for every size on this rank."""
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    os.environ["LOCAL_RANK"] = str(dist.get_rank())  # This tells Lightning not to launch.
    os.environ["COLLECTIVES_SAME_HOST"] = TRANSPORTS[transport]
    return {f"{size}, {PLACES[transport]}": measure_width(width) for size, width in WIDTHS.items()}


def report() -> str:
    """Run the Trainer on two ranks and then the pipeline, and return their tables."""
    results: dict[str, Times] = {}
    # The safeguards use the default group, so each transport needs processes of its own.
    for transport in TRANSPORTS:
        results |= run_ranks(2, measure_trainer, transport)[0]
    return f"{format_results(results)}\n\n{pipeline.report()}"
