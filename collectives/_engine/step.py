"""Tracks the training loop's current step for the exchanges of one process group."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager

    from torch import Tensor

    Profiler = Callable[[str], AbstractContextManager[object]]

T = TypeVar("T")


class StepState:
    """The position of a training loop, which ranks compare, and the observers of that loop.

    Attributes:
        numbers: The numbers that were last passed to ``mark_step``.
        iteration: The iteration of the latest ``even_steps`` loop that has not run to its end.
        backward_of: During a hand-written backward, the sequence numbers after its forward.
        profiler: A framework's profiler, to which exchanges are reported.
    """

    def __init__(self) -> None:
        self.numbers: tuple[int, ...] = ()
        self.iteration: int | None = None
        self.backward_of: dict[int, int] = {}
        self.profiler: Profiler | None = None
        self._loss_observer: Callable[[Tensor], None] | None = None

    def set_numbers(self, numbers: tuple[int, ...]) -> None:
        """Label the following exchanges with these numbers."""
        self.numbers = numbers

    def iterate(self, batches: Iterator[T]) -> Iterator[T]:
        """Label exchanges with the iteration, so that a rank that left the loop is detected.

        A loop that is abandoned keeps its last iteration. Its generator is finalized whenever the
        garbage collector gets to it, which differs between ranks.
        """
        outer = self.iteration
        for iteration, batch in enumerate(batches):
            self.iteration = iteration
            yield batch
        self.iteration = outer

    def set_backward_of(self, sequence_numbers: dict[int, int]) -> None:
        """Label the following exchanges as the backward of a call, or stop with ``{}``."""
        self.backward_of = sequence_numbers

    def observe_next_loss(self, observer: Callable[[Tensor], None]) -> None:
        """Call ``observer`` once, with the next loss that is joined."""
        self._loss_observer = observer

    def report_loss(self, loss: Tensor) -> None:
        """Pass a loss that is being joined to the observer, if there is one."""
        observer = self._loss_observer
        if observer is not None:
            self._loss_observer = None
            observer(loss)

    def begin_loop(self, profiler: Profiler | None) -> None:
        """Report the exchanges of a framework's loop to its profiler."""
        self.profiler = profiler

    def end_loop(self) -> None:
        """Forget a framework's loop, which may have stopped in mid-epoch."""
        self.profiler = None
        self.iteration = None
        self._loss_observer = None
