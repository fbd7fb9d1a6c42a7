"""Measures the overhead of ``LightningAdapter``'s safeguards in examples/exchange_lightning.py."""

from __future__ import annotations

import logging
import os
import time
import warnings
from itertools import pairwise
from statistics import median

import lightning
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

from collectives._utils.patching import restore_method
from examples.exchange_lightning import Model

from ..harness import Times, device, format_ratio, format_table, is_tiny, run_ranks, synchronize

ROUNDS = 12
EPOCHS = 2
VARIANTS = ("without", "without, again", "with")


class TimedModel(Model):
    """Records when each epoch starts and when the last one ends."""

    def __init__(self) -> None:
        super().__init__()
        self.starts: list[float] = []

    def on_train_epoch_start(self) -> None:
        """Wait for the device to finish the previous epoch, then record the time."""
        synchronize()
        self.starts.append(time.perf_counter())

    def on_train_end(self) -> None:
        """Record the time as if another epoch were starting."""
        self.on_train_epoch_start()


def seconds_per_step(*, safeguards: bool) -> float:
    """Train the example and return the time per step in the median epoch."""
    trainer = lightning.Trainer(
        accelerator=device().type,
        devices=2,
        strategy="ddp",
        max_epochs=EPOCHS,
        barebones=True,
    )
    model = TimedModel()
    if not safeguards:  # Delay the callback until the first exchange, too late for safeguards.
        restore_method(model, "configure_callbacks")
    samples = 128 if is_tiny() else 2048
    dataset = TensorDataset(torch.rand(samples, 8))
    trainer.fit(model, DataLoader(dataset, batch_size=32))
    epochs = [end - start for start, end in pairwise(model.starts)]
    return float(median(epochs) / trainer.num_training_batches)


def measure() -> Times:
    """Time all variants on this rank, in a rotating order."""
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    os.environ["LOCAL_RANK"] = str(dist.get_rank())  # Stops Lightning from spawning ranks.
    times: Times = {variant: [] for variant in VARIANTS}
    rounds = 1 if is_tiny() else ROUNDS
    for number in range(rounds):
        for offset in range(len(VARIANTS)):
            variant = VARIANTS[(number + offset) % len(VARIANTS)]
            seconds = seconds_per_step(safeguards=variant == "with")
            times[variant].append(seconds)
    return times


def report() -> str:
    """Run the example on two ranks and return the table."""
    times = run_ranks(2, measure)[0]
    baseline = times["without"]
    rows = []
    for variant in VARIANTS:
        milliseconds = f"{1000 * median(times[variant]):.2f} ms"
        ratio = format_ratio(times[variant], baseline)
        rows.append([variant, milliseconds, ratio])
    return format_table(["Safeguards", "Step", "Ratio"], rows)
