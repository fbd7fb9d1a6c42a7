"""Random choices. If a program fails, Hypothesis shrinks each choice toward its first option."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise

from hypothesis import strategies as st


@st.composite
def _unit(draw: st.DrawFn, probability: float, write: Callable[[], None]) -> bool:
    is_written = Choices(draw).chance(probability)
    if is_written:
        write()
    return is_written


class Choices:
    def __init__(self, draw: st.DrawFn) -> None:
        self._draw = draw

    def one_of[T](self, options: Sequence[T]) -> T:
        return options[self._draw(st.integers(0, len(options) - 1))]

    def chance(self, probability: float) -> bool:
        return self.one_of(range(20)) >= 20 * (1 - probability)

    def repeat(self, write: Callable[[], None], *probabilities: float) -> None:
        """Call ``write`` a random number of times.

        Call number i happens with probability ``probabilities[i]``. The loop stops as soon as a
        call is skipped.

        When shrinking, Hypothesis can delete each call as a unit.
        """
        for probability in probabilities:
            if not self._draw(_unit(probability, write)):
                break

    def some_of[T](self, options: Sequence[T], probability: float) -> tuple[T, ...]:
        return tuple(option for option in options if self.chance(probability))

    def shuffled[T](self, options: Sequence[T]) -> list[T]:
        return list(self._draw(st.permutations(options)))

    def partition(self, total: int, count: int) -> tuple[int, ...]:
        """Return ``count`` sizes that add up to ``total``. Some sizes may be zero."""
        cuts = sorted(self.one_of(range(total + 1)) for _ in range(count - 1))
        return tuple(stop - start for start, stop in pairwise([0, *cuts, total]))
