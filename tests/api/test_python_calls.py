"""Bounds the Python calls of a steady-state step, because a small call costs what they cost.

Each bound is at most a few calls above today's count. If a change needs more, look at its ledger
with ``python -m benchmarks.suites.bytecodes``, and only raise it for work that every run must do.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.nn import gradient_cache
from tests.support import docs
from tests.support.lightning_runners import make_runtime

LIBRARY = (str(docs.ROOT / "adapters"), str(docs.ROOT / "collectives"))
# The calls of a transport depend on when the peer arrives.
TRANSPORTS = str(docs.ROOT / "collectives/_network/transports")
WARM_UP_STEPS = 12  # Some safeguards run only in the first steps.


class Counter:
    """Counts the calls of the library's named functions, which no version of Python inlines."""

    def __init__(self) -> None:
        self.calls = 0

    def start(self) -> None:
        gc.disable()  # A collection would run the finalizers of earlier steps.
        sys.setprofile(self._on_event)

    def stop(self) -> None:
        sys.setprofile(None)
        gc.enable()

    def _on_event(self, frame: FrameType, event: str, _: object) -> None:
        file = frame.f_code.co_filename
        is_counted = file.startswith(LIBRARY) and not file.startswith(TRANSPORTS)
        if event == "call" and is_counted and not frame.f_code.co_name.startswith("<"):
            self.calls += 1


def count(step: Callable[[], object]) -> int:
    for _ in range(WARM_UP_STEPS):
        step()
    counter = Counter()
    counter.start()
    step()
    counter.stop()
    return counter.calls


@pytest.mark.ranks(2)
def test_exchange_and_all_gather() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    x = torch.ones(128, requires_grad=True)

    def exchange() -> None:
        y = 2 * x
        from_left, from_right = ring.exchange(to_left=y, to_right=y)
        ring.join((from_left * from_right).sum()).backward()

    assert 0 < count(exchange) <= 147
    assert 0 < count(lambda: ring.join(ring.all_gather(2 * x).sum()).backward()) <= 282


def test_checks_of_the_gradient_cache_for_each_layer() -> None:
    def count_with(num_layers: int) -> int:
        model = torch.nn.Sequential(*[torch.nn.Linear(2, 2) for _ in range(num_layers)])
        return count(lambda: gradient_cache(model, torch.ones(4, 2), chunk_size=1).sum().backward())

    assert 0 < count_with(2) - count_with(1) <= 56


@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.ranks(2, timeout=60)
def test_trainer_step() -> None:
    counter = Counter()

    def on_batch_start(*arguments: object) -> None:
        batch_idx = arguments[-1]
        if batch_idx == WARM_UP_STEPS:
            counter.start()
        elif batch_idx == WARM_UP_STEPS + 1:
            counter.stop()

    code = docs.script("README.md", "train_lightning.py")
    namespace: dict[str, Any] = {"__name__": "readme"}
    exec(code, namespace)
    callback = LambdaCallback(on_train_batch_start=on_batch_start)
    trainer = make_runtime("Trainer", callbacks=[callback], max_epochs=1)
    samples: Any = torch.randn(8 * (WARM_UP_STEPS + 3), 8)
    trainer.fit(namespace["Model"](), DataLoader(samples, batch_size=4))
    assert 0 < counter.calls <= 214
