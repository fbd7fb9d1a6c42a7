"""Counts the bytecodes the library executes per step, a measure unaffected by machine load.

In a call with small tensors, no single function dominates, so the run time is roughly proportional
to this count. To see where the bytecodes are spent, run this command, which prints the count for
every Python call in a job::

    python -m benchmarks.suites.bytecodes exchange

If you name multiple jobs, it only prints their totals.
"""

from __future__ import annotations

import argparse
import gc
import itertools
import logging
import os
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import lightning
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader, TensorDataset

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, functional
from collectives.nn import gradient_cache

from .. import models
from ..harness import format_table, run_ranks
from .step import BATCH_SIZE, ExchangeModel

ROOT = Path(__file__).parents[2]
LIBRARY = (str(ROOT / "collectives"), str(ROOT / "adapters"))
WARM_UP_STEPS = 15  # Some safeguards only run during the first few steps.


@dataclass
class Entry:
    """A Python function call and the number of bytecodes it executed, excluding its callees."""

    depth: int
    file: str
    function: str
    bytecodes: int = 0


class Ledger:
    """Records calls to the library's functions and to everything they call.

    Calls made while polling for an envelope are excluded, because the number of iterations depends
    on when the peer arrives.
    """

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self._running: list[Entry] = []

    def start(self) -> None:
        """Start recording this thread."""
        gc.disable()  # Garbage collection would run finalizers left over from earlier steps.
        sys.settrace(self._on_call)

    def stop(self) -> None:
        """Stop recording."""
        sys.settrace(None)
        gc.enable()

    def _on_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        code = frame.f_code
        is_ours = self._running or code.co_filename.startswith(LIBRARY)
        is_polling = self._running and self._running[-1].function == "receive_envelope"
        if not is_ours or is_polling:
            return None
        entry = Entry(len(self._running), code.co_filename, code.co_name)
        self.entries.append(entry)
        self._running.append(entry)
        # Unless f_trace is set first, Python doesn't report the opcodes of a function's first call.
        frame.f_trace = self._on_event
        frame.f_trace_opcodes = True
        return self._on_event

    def _on_event(self, _frame: FrameType, event: str, _argument: object) -> Any:
        if event == "opcode":
            self._running[-1].bytecodes += 1
        elif event == "return":
            self._running.pop()
        return self._on_event


def record(step: Callable[[], object]) -> list[Entry]:
    """Warm up, then return the calls recorded during one step."""
    for _ in range(WARM_UP_STEPS):
        step()
    ledger = Ledger()
    ledger.start()
    step()
    ledger.stop()
    return ledger.entries


def _lengths(*, new_shapes: bool) -> Iterator[int]:
    """Return a tensor length for each step. The recorded step always gets 128."""
    return itertools.count(128 - WARM_UP_STEPS) if new_shapes else itertools.repeat(128)


def exchange_job(*, new_shapes: bool = False) -> list[Entry]:
    """Record an exchange with both neighbors, including ``join`` and the backward pass."""
    ring = Exchange(Ring, RawDDPAdapter())
    lengths = _lengths(new_shapes=new_shapes)

    def step() -> None:
        y = torch.ones(next(lengths), requires_grad=True) * 2
        from_left, from_right = ring.exchange(to_left=y, to_right=y)
        ring.join((from_left * from_right).sum()).backward()

    return record(step)


def collective_job(collective: Callable[[torch.Tensor], torch.Tensor]) -> list[Entry]:
    """Record the forward and backward passes of a ``functional`` collective."""
    x = torch.ones(128, requires_grad=True)
    return record(lambda: collective(x * 2).sum().backward())


def all_gather_job() -> list[Entry]:
    """Record an ``Exchange``'s ``all_gather``, including ``join`` and the backward pass."""
    ring = Exchange(Ring, RawDDPAdapter())
    x = torch.ones(128, requires_grad=True)
    return record(lambda: ring.join(ring.all_gather(x * 2).sum()).backward())


def gradient_cache_job() -> list[Entry]:
    """Record the forward and backward passes of two layers, in four chunks."""
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    return record(lambda: gradient_cache(model, torch.ones(4, 2), chunk_size=1).sum().backward())


def forward_exchange_job(*, new_shapes: bool = False) -> list[Entry]:
    """Record an exchange of a tensor that doesn't require grad."""
    ring = Exchange(Ring, RawDDPAdapter())
    lengths = _lengths(new_shapes=new_shapes)

    def step() -> object:
        x = torch.ones(next(lengths))
        return ring.exchange(to_left=x, to_right=x)

    return record(step)


def forward_job(call: Callable[[Exchange, torch.Tensor], object]) -> list[Entry]:
    """Record one of an ``Exchange``'s collectives on a tensor that doesn't require grad."""
    ring = Exchange(Ring, RawDDPAdapter())
    x = torch.ones(128)
    return record(lambda: call(ring, x))


def metrics_job() -> list[Entry]:
    """Record the mean of a dict of 20 scalars."""
    ring = Exchange(Ring, RawDDPAdapter())
    metrics = {f"metric {index}": torch.rand(()) for index in range(20)}
    return record(lambda: ring.all_reduce(metrics, "mean"))


def logged_loss_job(layers: int) -> list[Entry]:
    """Record a step that gathers features and reduces the loss for a log without detaching it."""
    ring = Exchange(Ring, RawDDPAdapter())
    model = models.Bert(layers)
    tokens = models.random_tokens()

    def step() -> float:
        features = model(tokens)
        loss = models.similarity_loss(features, ring.all_gather(features))
        logged = ring.all_reduce(loss, "mean")
        ring.join(loss).backward()
        return logged.item()

    return record(step)


def one_way_job(layers: int) -> list[Entry]:
    """Record a step of a two-stage pipeline, where rank 0 only sends."""
    ring = Exchange(Ring, RawDDPAdapter())
    model = models.Bert(layers)
    tokens = models.random_tokens()
    like = torch.empty(models.BATCH_SIZE, models.WIDTH)

    def step() -> None:
        if ring.rank == 0:
            ring.permute(model(tokens), [(0, 1)])
            loss = torch.zeros(())
        else:
            received = ring.permute(None, [(0, 1)], like=like)
            assert received is not None
            loss = received.square().mean()
        ring.join(loss).backward()

    return record(step)


def grad_job(layers: int) -> list[Entry]:
    """Record a ``shift`` of the model's output, followed by ``Exchange.grad``."""
    ring = Exchange(Ring, RawDDPAdapter())
    model = models.Bert(layers)
    weights = list(model.parameters())
    tokens = models.random_tokens()

    def step() -> object:
        features = model(tokens)
        return ring.grad(models.similarity_loss(features, ring.shift(features)), weights)

    return record(step)


def trainer_job() -> list[Entry]:
    """Record one batch of the tiny model under a Trainer with DDP."""
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    os.environ["LOCAL_RANK"] = str(dist.get_rank())  # Stops Lightning from spawning ranks.
    ledger = Ledger()

    def on_batch_start(*arguments: object) -> None:
        batch_idx = arguments[-1]
        if batch_idx == WARM_UP_STEPS:
            ledger.start()
        elif batch_idx == WARM_UP_STEPS + 1:
            ledger.stop()

    dataset = TensorDataset(torch.rand((WARM_UP_STEPS + 3) * BATCH_SIZE * dist.get_world_size(), 8))
    callback = LambdaCallback(on_train_batch_start=on_batch_start)
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, max_epochs=1, barebones=True, callbacks=[callback]
    )
    trainer.fit(ExchangeModel(width=4), DataLoader(dataset, batch_size=BATCH_SIZE))
    return ledger.entries


JOBS: dict[str, tuple[str, Callable[[], list[Entry]]]] = {
    "exchange": ("`exchange`, `join` and backward", exchange_job),
    "new_shape": ("the same, with a new shape", lambda: exchange_job(new_shapes=True)),
    "method": ("`all_gather`, `join` and backward", all_gather_job),
    "all_reduce": ("`functional.all_reduce`", lambda: collective_job(functional.all_reduce)),
    "all_gather": ("`functional.all_gather`", lambda: collective_job(functional.all_gather)),
    "gradient_cache": ("`gradient_cache`, 2 layers, 4 chunks", gradient_cache_job),
    "trainer": ("a Trainer step with one `exchange`", trainer_job),
    "forward_exchange": ("`exchange`, forward only", forward_exchange_job),
    "forward_new_shape": (
        "the same, with a new shape",
        partial(forward_exchange_job, new_shapes=True),
    ),
    "forward_all_reduce": (
        "`all_reduce`, forward only",
        partial(forward_job, lambda ring, x: ring.all_reduce(x)),
    ),
    "forward_broadcast": (
        "`broadcast`, forward only",
        partial(forward_job, lambda ring, x: ring.broadcast(x, 0)),
    ),
    "forward_broadcast_same": (
        'the same, with `shapes="same"`',
        partial(forward_job, lambda ring, x: ring.broadcast(x, 0, shapes="same")),
    ),
    "metrics": ("`all_reduce` of 20 scalars, forward only", metrics_job),
    "logged_1": ("`all_gather` and a logged loss, 1 layer", partial(logged_loss_job, 1)),
    "logged_12": ("the same, with 12 layers", partial(logged_loss_job, 12)),
    "one_way_1": ("a one-way send, 1 layer", partial(one_way_job, 1)),
    "one_way_12": ("the same, with 12 layers", partial(one_way_job, 12)),
    "grad_1": ("`shift` and `grad`, 1 layer", partial(grad_job, 1)),
    "grad_12": ("the same, with 12 layers", partial(grad_job, 12)),
}


def record_on_rank(names: Sequence[str]) -> list[list[Entry]]:
    """Run the given jobs on this rank and return the calls recorded for each."""
    return [JOBS[name][1]() for name in names]


def report(names: Sequence[str] = tuple(JOBS)) -> str:
    """Run the given jobs and return a table of rank 0's counts."""
    ledgers, _ = run_ranks(2, record_on_rank, names)
    rows = []
    for name, entries in zip(names, ledgers, strict=True):
        title, _ = JOBS[name]
        bytecodes = sum(entry.bytecodes for entry in entries)
        files = {entry.file for entry in entries if entry.file.startswith(LIBRARY)}
        rows.append([f"`{name}`", title, f"{bytecodes:,}", f"{len(entries):,}", str(len(files))])
    return format_table(["job", "step", "bytecodes", "Python calls", "files of ours"], rows)


def main() -> None:
    """Print the calls recorded for one job, or the totals for multiple jobs."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.suites.bytecodes", description=__doc__
    )
    parser.add_argument("jobs", nargs="+", choices=list(JOBS))
    names = parser.parse_args().jobs
    if len(names) > 1:
        print(report(names))
        return
    (entries,), _ = run_ranks(2, record_on_rank, names)
    for entry in entries:
        print(f"{entry.bytecodes:5}  {' ' * entry.depth}{entry.function} ({Path(entry.file).name})")
    print(f"{sum(entry.bytecodes for entry in entries):5}  in total")


if __name__ == "__main__":
    main()
