"""Tells ``global_batch_sampler`` where a resumed Trainer continues.

The sampler follows the Trainer's counters rather than a loader's saved state, which is often
missing or out of date. If a training loader uses the sampler, we add a record to the Trainer's
checkpoints. We only correct the counters of a checkpoint that has one.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from collectives._data.batch_sampler import STATE_KEY, GlobalBatchSampler
from collectives._utils.overrides import override, restore
from collectives._utils.reporting import rank_error
from collectives._utils.torch_internals import resume_from_snapshot
from collectives.errors import ContextError

from . import internals
from .progress import State, correct_progress
from .trainer_state import flatten_loaders

if TYPE_CHECKING:
    from collections.abc import Callable

    from .type_hints import FitLoop, Trainer

Options = list[dict[str, int] | None]  # One entry per loader, or None for other samplers.


class SamplerPosition:
    """Tracks whether a run has just loaded a checkpoint, and what was recorded in it."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._is_resuming = False
        self._has_started = False
        self._saved_options: Options = []

    def load(self, checkpoint: State) -> None:
        """Correct the loaded copy of a checkpoint, before the Trainer restores its progress."""
        self._is_resuming = True
        self.reload_data()
        loop = checkpoint.get("loops", {}).get("fit_loop", {})
        record = loop.get("state_dict", {}).get(STATE_KEY)
        if record is None:
            return
        self._saved_options = record["options"]
        self._record(record["options"])  # The run may be saved again without training.
        can_rewind = all(record["options"])  # Other loaders can't go back.
        correct_progress(loop, record["accumulate_grad_batches"] if can_rewind else 1)
        for loader in loop["state_dict"].get("combined_loader", []):
            resume_from_snapshot(loader, STATE_KEY)

    def reload_data(self) -> None:
        """Drop any loaders that were started too early, e.g. by ``estimated_stepping_batches``."""
        if self._has_started:  # The Tuner restored a checkpoint, and the loop needs its loaders.
            return
        if self._is_resuming and any(_find_options(self._trainer)):
            internals.forget_training_loaders(self._trainer)

    def start_training(self) -> None:
        """Raise an error if a sampler can't continue the checkpoint's epoch."""
        self._has_started = True
        for sampler in _find_samplers(self._trainer):
            if not isinstance(sampler, GlobalBatchSampler):
                continue
            if self._trainer.ckpt_path is not None and not self._is_resuming:
                raise rank_error(
                    sampler.sampler.exchange,
                    "global_batch_sampler",
                    "the Trainer loaded its checkpoint before any LightningAdapter existed, so it"
                    " may resume at the wrong batch",
                    "Create the Exchange in __init__ or setup(), and resume from the same"
                    " checkpoint.",
                    kind=ContextError,
                )
            batches = self._trainer.fit_loop.epoch_loop.batch_progress
            if self._is_mid_epoch() and not batches.is_last_batch:
                sampler.check_options(self._saved_options)

    def start_epoch(self) -> None:
        """Record the current loaders' options in all future checkpoints."""
        self._record(_find_options(self._trainer))

    def start_batch(self) -> None:
        """Let any later pass start from its beginning."""
        self._is_resuming = False

    def first_step(self, sampler: GlobalBatchSampler) -> int | None:
        """Return the step that a training loader resumes at, or None if we aren't resuming it."""
        if not self._is_resuming or sampler not in _find_samplers(self._trainer):
            return None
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

    def _record(self, options: Options) -> None:
        # A callback's hook wouldn't do, since we remove our callback before fit returns.
        restore(self._trainer.fit_loop, "on_save_checkpoint")
        if any(options):
            override(self._trainer.fit_loop, "on_save_checkpoint", partial(_add_record, options))


def _add_record(options: Options, loop: FitLoop, get_state: Callable[[], State]) -> State:
    record = {"options": options, "accumulate_grad_batches": loop.trainer.accumulate_grad_batches}
    return {**get_state(), STATE_KEY: record}


def _find_samplers(trainer: Trainer) -> list[object]:
    loaders = flatten_loaders(trainer.train_dataloader)
    return [getattr(loader, "batch_sampler", None) for loader in loaders]


def _find_options(trainer: Trainer) -> Options:
    samplers = _find_samplers(trainer)
    return [x.options if isinstance(x, GlobalBatchSampler) else None for x in samplers]
