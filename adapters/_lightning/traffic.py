"""The series that a Trainer logs about its exchanges, and the table that it prints."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from collectives._training.agreement import max_integers

from . import internals

if TYPE_CHECKING:
    from collectives import Exchange
    from collectives._training.tracker import Tracker


class Figures:
    """Reports the traffic of a Trainer's training loop.

    The tracker counts from :meth:`start_batch` until :meth:`pause`. That includes the time between
    batches, because a module may exchange in its ``on_train_batch_end``, which runs after those of
    the callbacks.

    Args:
        trainer: The Trainer, which may be in the middle of a batch.
        tracker: The tracker of the Trainer's Exchange objects.
    """

    def __init__(self, trainer: Any, tracker: Tracker) -> None:
        self._trainer = trainer
        self._tracker = tracker
        self._step_at_batch_start: int = trainer.global_step
        self._unlogged_steps = 0
        self._logged_stats = tracker.stats()
        batches = trainer.fit_loop.epoch_loop.batch_progress.current
        in_training_batch = trainer.training and batches.ready > batches.completed
        if not in_training_batch:
            tracker.pause()

    def start_batch(self) -> None:
        """Start or continue counting. Call this before each training batch."""
        self._tracker.resume()
        self._step_at_batch_start = self._trainer.global_step

    def end_batch(self) -> None:
        """Log the traffic since the last report, at the steps at which Lightning logs.

        A logger's step is a batch that does not only accumulate, however many optimizers it steps.
        """
        trainer = self._trainer
        interval = trainer.log_every_n_steps
        if interval == 0 or not trainer.loggers:
            return
        has_stepped = trainer.global_step != self._step_at_batch_start
        if trainer.accumulate_grad_batches > 1 and not has_stepped:
            return
        if not internals.supports(trainer, internals.FIGURES):
            return
        self._unlogged_steps += 1
        step = internals.logger_step(trainer)
        if (step + 1) % interval == 0 or trainer.should_stop:
            self._log(step)

    def pause(self) -> None:
        """Stop counting until the next batch. Call this before validation and after each epoch."""
        self._tracker.pause()

    def print_table(self, world: Exchange | None) -> None:
        """Print the table on rank 0 if it has a profiler. Call this before closing the tracker.

        Args:
            world: An Exchange over the Trainer's ranks, all of which must then call this.
                With ``None``, nothing is communicated, and the table covers only rank 0.
        """
        trainer = self._trainer
        has_profiler = type(trainer.profiler).__name__ != "PassThroughProfiler"
        if world is not None:
            # It is common to profile only one rank, but the table needs all of them.
            prints = has_profiler and trainer.is_global_zero
            has_profiler = max_integers(world, "print_table", prints) == [1]
        if not has_profiler:
            return
        table = self._tracker.report(world)
        if table and trainer.is_global_zero:
            print(f"\n{table}\n", flush=True)  # noqa: T201

    def _log(self, step: int) -> None:
        stats = self._tracker.stats()
        increase = {name: value - self._logged_stats[name] for name, value in stats.items()}
        steps = self._unlogged_steps
        self._logged_stats = stats
        self._unlogged_steps = 0
        if stats["exchanges"] == 0 or increase["elapsed_ms"] <= 0:
            return
        metrics = {
            "exchange/wait_fraction": increase["wait_ms"] / increase["elapsed_ms"],
            "exchange/bytes_per_step": increase["bytes"] / steps,
            "exchange/calls_per_step": increase["exchanges"] / steps,
        }
        # This calls the loggers directly, because log_dict costs milliseconds on every batch.
        for logger in self._trainer.loggers:
            logger.log_metrics(dict(metrics), step=step)
