"""Any sequence of calls on a loader and its sampler gives the model's samples, or a clear error.

To try more sequences, or new ones, run e.g. ``SEQUENCES=2000 SEED=1 pytest`` on this file.
"""

from __future__ import annotations

import copy
import itertools
import os
from contextlib import contextmanager
from typing import NamedTuple

import pytest
from hypothesis import event, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)
from lightning.fabric import Fabric

from adapters.fabric import FabricAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, global_batch_sampler
from collectives.errors import ArgumentError, CheckpointError

StatefulDataLoader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),  # torchdata calls it.
]


def batches_of(epoch):
    """Epochs have 3, 4, 5, 2, ... batches, and each sample shows its epoch and step."""
    return [[10 * epoch + step] for step in range(2 + (epoch + 1) % 4)]


class Progress(NamedTuple):
    epoch: int
    step: int
    is_finished: bool = False


class Model:
    """Where the next loop starts, as the resuming guide describes it."""

    def __init__(self, has_fabric):
        self.has_fabric = has_fabric
        self.restore(Progress(0, 0))

    def restore(self, saved, *, is_loaded=False):
        self.start = Progress(saved.epoch + 1, 0) if saved.is_finished else saved
        self.is_chosen, self.is_used, self.is_loaded = False, False, is_loaded

    def load(self, saved):
        """An epoch that the user chose for this very loop wins over a state from another one."""
        if not self.is_chosen or self.is_used:
            self.restore(saved, is_loaded=True)
        elif saved.epoch == self.start.epoch:
            self.start = Progress(saved.epoch, 0) if saved.is_finished else saved
            self.is_loaded = True

    def set_epoch(self, epoch):
        keeps_step = epoch == self.start.epoch and not (self.is_loaded and self.is_used)
        self.start = self.start if keeps_step else Progress(epoch, 0)
        self.is_chosen, self.is_used = True, False

    def next_start(self):
        if self.is_used and self.has_fabric and not self.is_chosen:
            return Progress(self.start.epoch + 1, 0)
        if self.is_used and self.is_loaded:  # torchdata only applies a loaded state to one loop.
            return Progress(self.start.epoch, 0)
        return self.start

    def loop(self):
        self.start, self.is_used = self.next_start(), True
        return self.start


class Calls(RuleBasedStateMachine):
    """Runs each call on a real loader and on the model.

    Attributes:
        pending: A state that the loader has loaded, but only applies at its next loop or save.
        progress: What the loader's current pass would save, or None if it has no pass.
        is_early: Whether saving created that pass, so that the next loop will use it.
        is_unusual: Whether the latest calls make an error acceptable.
    """

    def __init__(self, has_fabric, num_workers):
        super().__init__()
        self.has_fabric, self.num_workers = has_fabric, num_workers
        self.saved = []

    @initialize(epoch=st.integers(0, 2), limit=st.sampled_from([None, 1, 2, 3]))
    def save_an_earlier_run(self, epoch, limit):
        """Otherwise, few sequences would be long enough to resume in the middle of an epoch."""
        self.start_process()
        self.set_epoch(epoch)
        self.loop(limit)
        self.save()
        self.start_process()

    def start_process(self):
        fabric = Fabric(accelerator="cpu")
        adapter = FabricAdapter(fabric) if self.has_fabric else RawDDPAdapter(alone=True)
        ring = Exchange(Ring, adapter)
        self.sampler = global_batch_sampler(batches_of, ring, batch_size=None, replicate=())
        # The sampler runs in this process, so the fastest start method will do.
        options = {"num_workers": 1, "multiprocessing_context": "fork"} if self.num_workers else {}
        self.inner = StatefulDataLoader(
            range(1000), batch_sampler=self.sampler, collate_fn=list, **options
        )
        self.loader = fabric.setup_dataloaders(self.inner) if self.has_fabric else self.inner
        self.model = Model(self.has_fabric)
        self.pending = self.progress = None
        self.is_early = self.is_unusual = self.has_gone_back = False

    @contextmanager
    def allowing_clear_errors(self):
        """After an error, the user fixes the script and starts it again."""
        try:
            yield
        except ArgumentError, CheckpointError:
            if not self.is_unusual:
                raise
            event("a clear error")
            self.start_process()

    def apply_pending_state(self):
        model = self.model
        if self.pending is not None:
            self.is_unusual |= model.is_chosen and model.start.epoch == 0 < self.pending.epoch
            model.load(self.pending)
            self.pending = None

    @rule()
    def restart(self):
        self.start_process()

    @rule(limit=st.sampled_from([None, None, None, 1, 2]))
    def loop(self, limit):
        """With a limit of 1, this is a look at the data."""
        self.apply_pending_state()
        model = self.model
        lacks_epoch = not model.is_chosen and (model.is_used or model.is_loaded)
        self.is_unusual |= lacks_epoch and not self.has_fabric
        with self.allowing_clear_errors():
            batches = list(itertools.islice(self.loader, limit))
            is_restored = not model.is_used
            epoch, step, _ = model.loop()
            assert batches == batches_of(epoch)[step:][:limit]
            is_finished = limit is None or len(batches) < limit
            self.progress = Progress(epoch, step + len(batches), is_finished)
            self.is_early = self.has_gone_back = False
            if self.has_fabric and not model.is_chosen:
                self.is_unusual = is_restored and not is_finished
            else:
                self.is_unusual = step > 0 and not self.has_fabric

    @rule(offset=st.sampled_from([0, 0, 1, 1, 1, 2]))
    def set_epoch(self, offset):
        epoch, step, _ = self.model.start
        if self.pending is not None:
            epoch = max(epoch, self.pending.epoch)
        if self.is_early and self.num_workers and not batches_of(epoch)[step:]:
            return  # The loader already has an empty pass, and won't ask the sampler again.
        self.is_unusual = self.is_early or (self.is_unusual and offset == 0)
        self.has_gone_back &= offset == 0
        with self.allowing_clear_errors():
            self.sampler.set_epoch(epoch + offset)
            self.model.set_epoch(epoch + offset)

    @precondition(lambda self: self.pending is None and not self.is_early)
    @rule()
    def length(self):
        model = self.model
        # After a break, we can't see that the loop is over.
        may_be_running = model.is_used and not self.progress.is_finished
        epoch = model.start.epoch if may_be_running else model.next_start().epoch
        if self.has_fabric or not model.is_loaded:
            assert len(self.loader) == len(batches_of(epoch))

    # With workers, the loader saves its earlier pass without asking the sampler.
    @precondition(lambda self: not (self.has_gone_back and self.num_workers))
    @rule()
    def save(self):
        pending = self.pending
        self.apply_pending_state()
        self.is_unusual |= self.has_gone_back
        with self.allowing_clear_errors():
            state = copy.deepcopy(self.inner.state_dict())
            is_unstarted = self.is_early and not self.num_workers and not self.model.is_loaded
            if self.progress is None or is_unstarted or self.has_gone_back:
                is_finished = state["_iterator_finished"]
                is_loaded = is_finished and pending and not self.model.is_chosen
                self.progress = pending if is_loaded else self.model.start
                self.progress = self.progress._replace(is_finished=is_finished)
                self.is_early = True
            self.saved.append((state, self.progress))

    @precondition(lambda self: self.saved and self.pending is None)
    @rule(index=st.integers(0, 5))
    def resume_from(self, index):
        state, progress = self.saved[index % len(self.saved)]
        self.sampler.resume_from(state)
        self.model.restore(progress)
        self.is_unusual = self.is_early
        self.has_gone_back = self.progress is not None

    @precondition(lambda self: self.saved)
    @rule(index=st.integers(0, 5))
    def load(self, index):
        state, self.pending = self.saved[index % len(self.saved)]
        self.inner.load_state_dict(copy.deepcopy(state))
        self.progress = None
        self.is_early = self.is_unusual = self.has_gone_back = False


@pytest.mark.parametrize("num_workers", [0, 1])
@pytest.mark.parametrize("has_fabric", [False, True], ids=["custom loop", "Fabric"])
@pytest.mark.timeout(3000)
def test_any_sequence_of_calls(has_fabric, num_workers):
    count = int(os.environ.get("SEQUENCES", "200")) // (8 if num_workers else 2)

    @seed(int(os.environ.get("SEED", "0")))
    def machine():
        return Calls(has_fabric, num_workers)

    options = settings(max_examples=count, stateful_step_count=14, derandomize=False, database=None)
    run_state_machine_as_test(machine, settings=options)
