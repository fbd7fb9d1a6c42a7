"""The model that the guide's scripts import in the preemption tests."""

from __future__ import annotations

import os
import signal
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch

from tests.support.preemption import Preemptible


class Model(Preemptible):
    """Saves its final weights and the positions of the batches it trained on to ``<rank>.pt``.

    If a file named ``interrupt`` exists, the job's first attempt waits for a signal inside the
    sixth ``optimizer.step``. A checkpoint saved at that point would include the update without
    counting the step. After the signal arrives, the step keeps waiting for as long as a file named
    ``pause`` exists.
    """

    def __init__(self) -> None:
        super().__init__()
        self.signals: list[int] = []

    def configure_optimizers(self) -> Any:
        optimizer = super().configure_optimizers()
        if Path("interrupt").exists() and "SLURM_RESTART_COUNT" not in os.environ:
            optimizer.register_step_post_hook(self.wait_for_signals)
        return optimizer

    def wait_for_signals(self, *_: object) -> None:
        if self.position == (1, 1):
            self.watch_handlers()
            print("WAITING")
            while not self.signals:
                time.sleep(0.05)
            print("SIGNALED")
            while Path("pause").exists():
                time.sleep(0.05)
        elif self.position == (1, 2):
            # Wait for SIGTERM, or this short run could finish before SLURM stops the requeued job.
            while signal.SIGTERM not in self.signals:
                time.sleep(0.05)

    def watch_handlers(self) -> None:
        def record(handler: Any, number: int, frame: object) -> None:
            self.signals.append(number)
            handler(number, frame)

        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
            handler = signal.getsignal(number)
            if callable(handler):
                signal.signal(number, partial(record, handler))

    def on_train_end(self) -> None:
        torch.save((self.state_dict(), self.trained), f"{self.global_rank}.pt")
