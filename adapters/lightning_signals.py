"""Postpones the signal handlers of ``Trainer.fit`` until all ranks are between two batches.

Lightning's handler for SIGTERM calls a collective, and the one for SLURM's requeue signal saves a
checkpoint. Both run wherever the signal finds a rank, while its peers may be waiting for it in an
exchange, in DDP's all-reduce or on a stream. So the handlers here only note the signal. After each
batch the ranks *meet*, and if any of them has noted one, all of them run the original handlers.

Ranks may have different numbers of validation batches. Each therefore says where it is, and comes
to the meetings of the others until none is behind it. With three batches and one::

    meeting    1        2             3             4             5                 6
    rank 0     batch    batch         batch         loader end    validation end    step end
    rank 1     batch    loader end    loader end    loader end    validation end    step end
"""

from __future__ import annotations

import logging
import signal
import threading
import warnings
from enum import IntEnum
from itertools import compress
from typing import TYPE_CHECKING, Any

from collectives.training.agreement import max_integers
from collectives.utils.classes import is_instance

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import ModuleType

    from collectives import Exchange

    Handler = Callable[[int, Any], object]


class _Place(IntEnum):
    """Where a rank is in the validation that may follow a training batch. Later is smaller."""

    STEP_END = 0
    VALIDATION_END = 1
    LOADER_END = 2
    BEFORE_A_BATCH = 3


class DeferredSignals:
    """Takes over the handlers that Lightning has just installed, for one call of ``fit``.

    Lightning's own teardown puts back the handlers from before ``fit``. That comes after the
    checkpoint that is saved on an exception, which a second signal therefore cannot interrupt.

    Args:
        trainer: The Trainer.
        world: An Exchange over all of its ranks, each of which must make the same calls.
        package: ``lightning.pytorch`` or ``pytorch_lightning``.
    """

    def __init__(self, trainer: Any, world: Exchange, package: ModuleType) -> None:
        self._trainer = trainer
        self._world = world
        self._connector = trainer._signal_connector  # private Lightning API
        self._exception_type = package.utilities.exceptions.SIGTERMException
        self._handlers: dict[int, list[Handler]] = {}
        self._noted: set[int] = set()
        self._is_after_batch = False
        self._is_closed = False
        # If both signals have come, the job is requeued before it stops.
        self._numbers: list[int] = [signal.SIGTERM]
        requeue_signal = getattr(trainer.strategy.cluster_environment, "requeue_signal", None)
        if requeue_signal not in (None, signal.SIGTERM):
            self._numbers.insert(0, requeue_signal)
        if threading.current_thread() is threading.main_thread():
            for number in self._numbers:
                self._take_over(number)

    # ---- the handlers ----------------------------------------------------------------------------

    def _take_over(self, number: int) -> None:
        handler = signal.getsignal(number)
        if is_instance(handler, "_HandlersCompose"):  # Any other handler is not Lightning's.
            self._handlers[number] = _flatten(handler)
            signal.signal(number, self._note)

    def _note(self, number: int, _frame: object) -> None:
        if number == signal.SIGTERM:
            _outlive_workers()
        self._noted.add(number)
        if self._is_closed:
            self.close()

    def _run_handlers(self, number: int) -> None:
        """Do what Lightning's handler does, except for telling the other ranks."""
        connector = self._connector
        try:
            if number == signal.SIGTERM:
                if connector.received_sigterm:
                    return  # A launcher has passed on a signal that this rank has had already.
                connector.received_sigterm = True
                log = logging.getLogger(type(connector).__module__)
                log.info("[rank: %d] Received SIGTERM: %d", self._trainer.global_rank, number)
            for handler in self._handlers.get(number, []):
                if handler == connector._sigterm_notifier_fn:
                    continue
                if handler == connector._slurm_sigusr_handler_fn and self._trainer.interrupted:
                    self._warn_of_no_requeue(number)
                else:
                    handler(number, None)
        finally:
            # This also drops a signal that has only now reached this rank. It has been served.
            self._noted.discard(number)

    def _warn_of_no_requeue(self, number: int) -> None:
        warnings.warn(
            f"fit: rank {self._trainer.global_rank} has received {signal.Signals(number).name}, but"
            " an exception has ended training before all ranks could save a checkpoint for it, so"
            " the job is not requeued; submit it again",
            stacklevel=1,
        )

    def close(self) -> None:
        """Serve the signals that have come after the last meeting, and any further ones at once."""
        self._is_closed = True
        for number in self._numbers:
            if number in self._noted:
                self._run_handlers(number)

    # ---- the meetings ----------------------------------------------------------------------------

    def end_training_batch(self) -> None:
        """Call this at the end of each training batch."""
        self._is_after_batch = True

    def advance(
        self, loop: Any, validate: Callable[[object], None], fetcher: object, *, has_epochs: bool
    ) -> None:
        """Run the validation that may follow a training batch, and meet before and after it.

        No rank then starts a batch before all have ended the previous one. So an exception too
        finds the ranks at the same step and in an exchange, where they learn of it in time to save.

        Args:
            loop: Lightning's loop over the training batches.
            validate: Its ``on_advance_end``.
            fetcher: The argument of that method.
            has_epochs: Whether all ranks end their epochs together, and call :meth:`end_epoch`.
        """
        if not self._is_after_batch:
            # A rank that resumes at a validation comes here without a batch. Later checkpoints
            # must not carry the mark that has made it repeat the validation.
            loop.val_loop.batch_progress.total.reset_on_restart()
            validate(fetcher)
            return
        if loop._should_check_val_fx(fetcher):  # private Lightning API
            self._meet_in_validation(_Place.BEFORE_A_BATCH)
        validate(fetcher)
        self._is_after_batch = False
        # Like Lightning, finish an epoch that has no batch left. A resume would add one to it.
        is_done = loop._is_training_done  # private Lightning API
        self._meet("end_batch", _Place.STEP_END, may_stop=not (is_done and has_epochs))
        if self._trainer.received_sigterm and not is_done:
            raise self._exception_type

    def end_validation_batch(self, *, is_last: bool) -> None:
        """Call this after all hooks of a validation batch."""
        if not is_last:
            self._meet_in_validation(_Place.BEFORE_A_BATCH)

    def end_validation_loader(self) -> None:
        """Call this before Lightning reduces the metrics of a validation loader over the ranks."""
        self._meet_in_validation(_Place.LOADER_END)

    def end_validation(self) -> None:
        """Call this before the hooks at the end of a validation."""
        self._meet_in_validation(_Place.VALIDATION_END)

    def end_epoch(self) -> None:
        """Call this after all hooks of a training epoch."""
        self._meet("end_epoch", _Place.STEP_END, may_stop=True)
        if self._trainer.received_sigterm:
            raise self._exception_type

    def _meet_in_validation(self, place: _Place) -> None:
        # Not in the sanity check, which a rank may skip without a later meeting to make up for it.
        if self._is_after_batch:
            self._meet("end_batch", place, may_stop=False)

    def _meet(self, operation: str, place: _Place, *, may_stop: bool) -> None:
        """Meet until no rank is behind this one, and run the handlers for any rank's signals."""
        while True:
            noted = [number in self._noted for number in self._numbers]
            hindmost, any_may_stop, *noted_anywhere = max_integers(
                self._world, operation, place, may_stop, *noted
            )
            numbers = list(compress(self._numbers, noted_anywhere))
            has_batches_left = hindmost == _Place.BEFORE_A_BATCH
            is_between_steps = hindmost == _Place.STEP_END and any_may_stop
            if numbers and (has_batches_left or is_between_steps):
                self._serve(numbers, is_validating=place != _Place.STEP_END)
            if has_batches_left and self._trainer.received_sigterm:
                raise self._exception_type
            if hindmost == place:
                return

    def _serve(self, numbers: list[int], *, is_validating: bool) -> None:
        """Run the handlers, so that their checkpoint repeats a validation that it interrupts.

        From a checkpoint between two batches, Lightning would skip the validation, and then miss
        the metrics that its callbacks monitor. So it is told that the first batch is under way.
        """
        progress = self._trainer.fit_loop.epoch_loop.val_loop.batch_progress
        actual = progress.state_dict()
        if is_validating:
            progress.reset()
            progress.total.ready = 1
            progress.total.started = 1
        for number in numbers:
            self._run_handlers(number)
        if not self._trainer.received_sigterm:  # The checkpoint for SIGTERM is still to be saved.
            progress.load_state_dict(actual)


def _flatten(handler: Any) -> list[Handler]:
    """Return the functions that a handler of Lightning calls, which include the user's."""
    if is_instance(handler, "_HandlersCompose"):
        return [function for part in handler.signal_handlers for function in _flatten(part)]
    return [handler] if callable(handler) else []


def _outlive_workers() -> None:
    """Keep the death of a DataLoader's workers from raising in the middle of the last step.

    SLURM and torchrun send SIGTERM to them too, and torch's handler for SIGCHLD then raises. A
    loader that is asked for another batch still does. Lightning's teardown resets this handler too.
    """
    if hasattr(signal, "SIGCHLD") and callable(signal.getsignal(signal.SIGCHLD)):
        signal.signal(signal.SIGCHLD, lambda *_: None)
