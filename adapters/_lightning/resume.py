"""Tells ``global_batch_sampler`` where a resumed Trainer continues.

The sampler follows the Trainer's counters rather than a loader's saved state, which is often
missing or out of date. If a training loader uses the sampler, we add a record to the Trainer's
checkpoints. We only correct the counters of a checkpoint that has one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from collectives._data.batch_sampler import GlobalBatchSampler
from collectives._data.even_steps import resumes_stream
from collectives._data.order import STATE_KEY
from collectives._utils.patching import patch_method, restore_method
from collectives._utils.torch_internals import (
    has_dataset_state,
    read_loader_state,
    resume_from_snapshot,
)
from collectives.errors import CheckpointError, ContextError

from . import internals
from .progress import State, correct_progress
from .samplers import Samplers
from .type_hints import FitLoop, Trainer


class SamplerPosition:
    """Tracks whether a run has just loaded a checkpoint, and what was recorded in it."""

    def __init__(self, trainer: Trainer, samplers: Samplers) -> None:
        self._trainer = trainer
        self._samplers = samplers
        self._is_resuming = False
        self._has_started = False
        self._is_recorded = False
        self._loop_state: State = {}
        self._saved: State = {"options": [], "accumulate_grad_batches": 1}
        self._positioned: set[GlobalBatchSampler] = set()  # Samplers that asked where to resume.

    def load(self, checkpoint: State) -> None:
        """Correct the loaded copy of a checkpoint, before the Trainer restores its progress."""
        self._is_resuming = True
        self.reload_data()
        loop = checkpoint.get("loops", {}).get("fit_loop", {})
        self._loop_state = loop.get("state_dict", {})
        record = self._loop_state.get(STATE_KEY)
        if record is None:
            return
        self._saved = record
        self._record(record)  # The run may be saved again without training.
        can_rewind = all(record["options"])  # Other loaders can't go back.
        correct_progress(loop, record["accumulate_grad_batches"] if can_rewind else 1)
        for state in self._loop_state.get("combined_loader", []):
            position, _, _ = read_loader_state(state)
            if STATE_KEY in position:
                resume_from_snapshot(state)
                # Without the state, any number of workers fits. But a wrapper might still need it.
                if can_rewind and not has_dataset_state(state):
                    state.clear()

    def reload_data(self) -> None:
        """Drop any loaders that were started too early, e.g. by ``estimated_stepping_batches``."""
        if self._has_started:  # The Tuner restored a checkpoint, and the loop needs its loaders.
            return
        # Lightning doesn't load the saved state into a stream that it has already started.
        has_stream = any(map(resumes_stream, self._samplers.loaders()))
        if self._is_resuming and (has_stream or self._samplers.in_use()):
            internals.forget_training_loaders(self._trainer)

    def start_training(self) -> None:
        """Continue the checkpoint's epoch with this run's samplers, or raise an error."""
        self._has_started = True
        batches = self._trainer.fit_loop.epoch_loop.batch_progress
        for sampler in self._samplers.visible():
            if self._trainer.ckpt_path is not None and not self._is_resuming:
                raise sampler.sampler.error(
                    "the Trainer loaded its checkpoint before any LightningAdapter existed, so it"
                    " may resume at the wrong batch",
                    "Create the Exchange in __init__ or setup(), and resume from the same"
                    " checkpoint.",
                    kind=ContextError,
                )
            if self._is_mid_epoch() and not batches.is_last_batch:
                self._convert_progress(sampler)
        self._samplers.measure()

    def _convert_progress(self, sampler: GlobalBatchSampler) -> None:
        """Check the sampler's options, and count the saved batches in its batch size."""
        trainer = self._trainer
        batches = trainer.fit_loop.epoch_loop.batch_progress
        step = batches.current.ready
        required = None
        if trainer.lightning_module.automatic_optimization:
            num_updates = step / self._saved["accumulate_grad_batches"]
            required = num_updates * trainer.accumulate_grad_batches
        converted = sampler.find_epoch().convert_step(step, self._saved["options"], required)
        if converted != step:
            if sampler.drop_last and trainer.num_training_batches == len(sampler):
                _check_same_end(sampler, *self._saved["options"])
            batches.increment_by(converted - step)
            trainer.fit_loop.on_load_checkpoint(self._loop_state)  # A dataset may have state.
            internals.restart_training_loaders(trainer)
            self._record_options()

    def start_epoch(self) -> None:
        """Record the current loaders' options in all future checkpoints."""
        self._samplers.start_epoch()
        self._record_options()
        self._is_recorded = False  # A hook may still change the order.

    def start_batch(self) -> None:
        """Check and record the epoch's passes, now that they've begun."""
        if self._is_resuming and self._trainer.fit_loop.batch_idx > 0:
            self._check_positioned()
        self._is_resuming = False  # Any later pass starts from its beginning.
        if not self._is_recorded:
            self._is_recorded = True
            self._record_options()
            self._samplers.measure()  # By now, we also know of any hidden sampler.
            self._samplers.compare_orders()

    def _check_positioned(self) -> None:
        """Raise an error if a resumed epoch's first batch came from a pass that we didn't move."""
        for sampler in self._samplers.in_use():
            if sampler not in self._positioned and sampler.sampler.exchange.check_samples:
                raise sampler.sampler.error(
                    "a wrapper hides the sampler from the Trainer or started it too early, so this"
                    " epoch would start over",
                    "If your wrapper yields one batch for each of its loader's, add"
                    " self.batch_sampler = loader.batch_sampler to it, and only call iter(loader)"
                    " in its __iter__. If it doesn't use this sampler, set exchange.check_samples"
                    " = False.",
                    kind=CheckpointError,
                )

    def first_step(self, sampler: GlobalBatchSampler) -> int | None:
        """Return the step that a training loader resumes at, or None if we aren't resuming it."""
        if sampler not in self._samplers.visible():
            self._samplers.add_hidden(sampler)
            return None
        if not self._is_resuming:
            return None
        self._positioned.add(sampler)
        if not self._is_mid_epoch():
            return 0
        batches = self._trainer.fit_loop.epoch_loop.batch_progress
        if batches.is_last_batch:
            # If Lightning still has to validate or end the epoch, it asks for a batch first.
            return len(sampler) if batches.current.completed == batches.current.ready else 0
        return batches.current.ready % len(sampler)  # Lightning cycles through a shorter loader.

    def _is_mid_epoch(self) -> bool:
        loop: Any = self._trainer.fit_loop
        epochs = loop.epoch_progress.current
        has_batches = loop.epoch_loop.batch_progress.current.ready > 0
        return self._is_resuming and epochs.started > epochs.processed and has_batches

    def _record_options(self) -> None:
        # Recording a hidden sampler lets the checkpoint resume once the user has exposed it.
        samplers = self._samplers.by_loader()
        self._record({"options": [None if x is None else x.find_epoch().options for x in samplers]})

    def _record(self, record: State) -> None:
        # A callback's hook wouldn't do, since we remove our callback before fit returns.
        restore_method(self._trainer.fit_loop, "on_save_checkpoint")
        if any(record["options"]):
            patch_method(self._trainer.fit_loop, "on_save_checkpoint", partial(_add_record, record))


def _add_record(record: State, loop: FitLoop, get_state: Callable[[], State]) -> State:
    current = {"accumulate_grad_batches": loop.trainer.accumulate_grad_batches}
    return {**get_state(), STATE_KEY: current | record}


def _check_same_end(sampler: GlobalBatchSampler, saved: State) -> None:
    """Raise an error if ``drop_last`` drops other samples with the new batch size."""
    end = saved["num_samples"] - saved["num_samples"] % saved["batch_size"]
    batch_size: Any = sampler.batch_size
    if len(sampler) * batch_size != end:
        raise sampler.sampler.error(
            f"with drop_last=True, an epoch had {end} samples, but with batch_size={batch_size} it"
            f" has {len(sampler) * batch_size}",
            f"If you lowered batch_size, pass limit_train_batches={end // batch_size} to the"
            " Trainer. Otherwise, finish the epoch with the saved batch_size.",
            kind=CheckpointError,
        )
