"""Tracks the current training step for one process group's exchanges."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

from torch import Tensor

type Profiler = Callable[[str], AbstractContextManager[object]]


class StepState:
    """Stores the current training step, plus the profiler and callback that observe the loop.

    Ranks compare their steps to check that they're in sync.

    Attributes:
        numbers: The numbers most recently passed to ``mark_step``.
        iteration: The current iteration of the most recent unfinished ``even_steps`` loop.
        backward_of: During a hand-written backward, the sequence number for each peer at the end of
            the corresponding forward call.
        profiler: The framework's profiler, which exchanges are reported to.
    """

    def __init__(self) -> None:
        self.numbers: tuple[int, ...] = ()
        self.iteration: int | None = None
        self.backward_of: dict[int, int] = {}
        self.profiler: Profiler | None = None
        self._loss_observer: Callable[[Tensor], None] | None = None

    def set_numbers(self, numbers: tuple[int, ...]) -> None:
        """Label subsequent exchanges with the step numbers that were passed to ``mark_step``."""
        self.numbers = numbers

    def iterate[T](self, batches: Iterator[T]) -> Iterator[T]:
        """Label exchanges with the iteration, so we can detect a rank that left the loop early.

        If the loop is abandoned, we deliberately keep its last iteration number. The generator is
        only finalized when the garbage collector gets to it, and that timing varies across ranks.
        """
        outer = self.iteration
        for iteration, batch in enumerate(batches):
            self.iteration = iteration
            yield batch
        self.iteration = outer

    def set_backward_of(self, sequence_numbers: dict[int, int]) -> None:
        """Label subsequent exchanges as the backward of a call. Pass ``{}`` to stop."""
        self.backward_of = sequence_numbers

    def observe_next_loss(self, observer: Callable[[Tensor], None]) -> None:
        """Call ``observer`` once, with the next loss passed to ``join``."""
        self._loss_observer = observer

    def report_loss(self, loss: Tensor) -> None:
        """Forward a loss that was passed to ``join`` to the observer, if there is one."""
        observer = self._loss_observer
        if observer is not None:
            self._loss_observer = None
            observer(loss)

    def begin_loop(self, profiler: Profiler | None) -> None:
        """Start reporting exchanges to the framework's profiler when its loop begins."""
        self.profiler = profiler

    def end_loop(self) -> None:
        """Reset the state when the framework's loop ends, which may happen mid-epoch."""
        self.profiler = None
        self.iteration = None
        self._loss_observer = None
