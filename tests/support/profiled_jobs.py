"""Training loops whose profiler stops while messages are in flight."""

from __future__ import annotations

import tempfile
import warnings

import lightning.pytorch as pl
import torch
from lightning.pytorch.profilers import PyTorchProfiler
from torch.profiler import ProfilerActivity, profile, schedule

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring, functional
from tests.support.accelerator import placement
from tests.support.lightning_runners import GroupEnvironment

STEPS = 24
OPTIONS = {"activities": [ProfilerActivity.CPU], "schedule": schedule(wait=2, warmup=1, active=2)}


def check_traces(traces, cycles):
    """Each cycle has two steps, each with a forward and a backward exchange."""
    assert len(traces) >= cycles
    for names in traces[:cycles]:
        assert sum(x.startswith("collectives::shift") for x in names) == 4
        assert any(x.startswith("collectives::all_gather") for x in names)
        # Whether this crashes depends on what reuses the profiler's memory, so check the cause.
        assert not {"gloo:recv", "gloo:send"}.intersection(names)


def loss_of(x, ring):
    return functional.all_gather(x).square().sum() + ring.shift(x).sum()


def with_torch_profiler(adapter):
    warnings.filterwarnings("ignore", "Warning. Profiler clears events")
    ring = Exchange(Ring(), adapter)
    model = torch.nn.Linear(8, 8, device=ring.device)
    traces = []

    def record(profiler):
        traces.append([event.name for event in profiler.events()])

    with profile(on_trace_ready=record, **OPTIONS) as profiler:
        for _ in range(STEPS):
            ring.join(loss_of(model(torch.ones(4, 8, device=ring.device)), ring)).backward()
            profiler.step()
    check_traces(traces, cycles=STEPS // 5)


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 8)
        self.ring = Exchange(Ring(), LightningAdapter(self))

    def training_step(self, batch):
        return loss_of(self.layer(batch), self.ring)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1e-4)


def with_lightning_profiler(adapter):
    warnings.filterwarnings("ignore", "Warning. Profiler clears events")
    traces = []

    def record(profiler):
        traces.append([event.name for event in profiler.events()])

    with tempfile.TemporaryDirectory() as folder:
        profiler = PyTorchProfiler(folder, "report", on_trace_ready=record, **OPTIONS)
        trainer = pl.Trainer(
            accelerator=adapter.context().device.type,
            **placement(adapter.size),
            plugins=[GroupEnvironment()],
            max_epochs=1,
            profiler=profiler,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
        )
        trainer.fit(Model(), iter([torch.ones(4, 8)] * STEPS))
    check_traces(traces, cycles=1)  # Lightning stops profiling after the first cycle.


JOBS = {"torch": with_torch_profiler, "lightning": with_lightning_profiler}
