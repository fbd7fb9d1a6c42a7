"""Times what the safeguards of ``LightningAdapter`` add to examples/exchange_lightning.py."""

from __future__ import annotations

import logging
import os
import time
import warnings
from statistics import median

import lightning
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

from collectives.utils.overrides import restore
from examples.exchange_lightning import Model

from .harness import Times, format_ratio, format_table, run_ranks

ROUNDS = 60
EPOCHS = 3
VARIANTS = ("without", "without, again", "with")


class TimedModel(Model):
    """Records when each epoch starts."""

    def __init__(self) -> None:
        super().__init__()
        self.starts: list[float] = []

    def on_train_epoch_start(self) -> None:
        """Record the time."""
        self.starts.append(time.perf_counter())


def seconds_per_step(*, safeguards: bool) -> float:
    """Train the example, and return the time of the median epoch divided by its steps."""
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_epochs=EPOCHS, barebones=True
    )
    model = TimedModel()
    if not safeguards:  # The first exchange then adds the callback, which is too late for them.
        restore(model, "configure_callbacks")
    trainer.fit(model, DataLoader(TensorDataset(torch.rand(2048, 8)), batch_size=32))
    epochs = torch.tensor(model.starts, dtype=torch.float64).diff().tolist()
    return float(median(epochs) / trainer.num_training_batches)


def measure() -> Times:
    """Time all variants on this rank, in a rotating order."""
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    os.environ["LOCAL_RANK"] = str(dist.get_rank())  # This tells Lightning not to launch.
    times: Times = {variant: [] for variant in VARIANTS}
    for number in range(ROUNDS):
        for offset in range(len(VARIANTS)):
            variant = VARIANTS[(number + offset) % len(VARIANTS)]
            times[variant].append(seconds_per_step(safeguards=variant == "with"))
    return times


def report() -> str:
    """Run the example on two ranks and return the table."""
    times = run_ranks(2, measure)[0]
    baseline = times["without"]
    rows = []
    for variant in VARIANTS:
        milliseconds = f"{1000 * median(times[variant]):.2f} ms"
        rows.append([variant, milliseconds, format_ratio(times[variant], baseline)])
    return format_table(["Safeguards", "Step", "Ratio"], rows)
