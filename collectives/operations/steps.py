"""Loops over uneven numbers of batches that end on all ranks at once.

A rank that runs out of batches leaves its loop, and the others wait for it in the exchange of a
step that it does not make. So the ranks agree on the number of steps: before the loop where all
loaders have a length, else before each step.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, Literal, TypeVar, cast, overload

import torch

from ..autograd.communicate import communicate
from ..engine.plan import Plan, Transfer
from ..errors import ArgumentError, ExchangeError
from ..utils.compiler import disable_compile
from ..utils.settings import check_timeout

if TYPE_CHECKING:
    from ..exchange import Exchange

T = TypeVar("T")
When = Literal["first", "last"]

_END: Final = object()  # a batch may be None


@overload
def even_steps(
    loader: Iterable[T],
    exchange: Exchange,
    *,
    when: Literal["first"] = "first",
    timeout: float | None = None,
) -> Iterable[T]: ...


@overload
def even_steps(
    loader: Iterable[T],
    exchange: Exchange,
    *,
    when: Literal["last"],
    timeout: float | None = None,
) -> Iterable[T | None]: ...


def even_steps(
    loader: Iterable[T],
    exchange: Exchange,
    *,
    when: When = "first",
    timeout: float | None = None,
) -> Iterable[T | None]:
    """Iterate over ``loader`` for as many steps as every other rank.

    ::

        for batch in even_steps(loader, exchange):
            loss = exchange.join(model(batch, exchange))
            ...

    Every rank must loop, with the same ``when``. Where all loaders have a length, the ranks agree
    once for the whole loop, else before each step. An agreement takes ceil(log2(size)) exchanges of
    one or two numbers, for which the host waits.

    Leave the loop early on all ranks at the same step, or on none: a rank that leaves alone is an
    error on the others. To stop all ranks for a reason that one of them sees, let its loader end;
    it must have no length then::

        even_steps(itertools.takewhile(lambda _: not done(), loader), exchange)

    Args:
        loader: The data of this rank: a DataLoader, or any iterable. An iterator has no length.
        exchange: Over the ranks that step together.
        when: "first": the loop ends when the first rank runs out of batches. "last": when all have;
            a rank that is out gets None, and takes part in the step with zeros of its own making.
        timeout: Seconds for each exchange of an agreement, instead of the Exchange's.

    Returns:
        An iterable over the batches, and None with ``when="last"``. Each loop over it agrees anew.

    Raises:
        ArgumentError: The loader yields another number of batches than its ``len()`` said. The
            others went by that number, so they fail too and say why.
        ExchangeError: A rank left its loop, or fails.

    Example:
        >>> def program(adapter, when):
        ...     exchange = Exchange(Ring, adapter)
        ...     batches = ["abc", "ab", "abcd"][exchange.rank]
        ...     return list(even_steps(batches, exchange, when=when))
        >>> simulate(3, program, "first")
        [['a', 'b'], ['a', 'b'], ['a', 'b']]
        >>> simulate(3, program, "last")
        [['a', 'b', 'c', None], ['a', 'b', None, None], ['a', 'b', 'c', 'd']]
    """
    if not hasattr(exchange, "handle"):
        raise ArgumentError(
            f"even_steps: expected an Exchange, got {exchange!r}; even_steps(loader, exchange)"
        )
    if when not in ("first", "last"):
        raise ArgumentError(f"even_steps: when must be 'first' or 'last', got {when!r}")
    if timeout is not None:
        check_timeout(timeout)
    return _EvenSteps(loader, exchange, when, timeout)


class _EvenSteps(Iterable[T | None]):
    """Makes a loop each time that it is iterated over."""

    def __init__(
        self, loader: Iterable[T], exchange: Exchange, when: When, timeout: float | None
    ) -> None:
        self._loader, self._exchange, self._when, self._timeout = loader, exchange, when, timeout
        self._taken = 0

    @disable_compile
    def __iter__(self) -> Iterator[T | None]:
        """Yield the batches, and tell the communicator the number of the step.

        So an exchange of the loop does not match one of a rank that has left it.
        """
        communicator = self._exchange.communicator
        outer = here = communicator.loop
        try:
            for number, batch in enumerate(self._batches()):
                communicator.set_loop(here := (number,))
                yield batch
        finally:
            # Unless another loop has begun since: one that was left and that something still refers
            # to ends at any time, another on each rank.
            if communicator.loop is here:
                communicator.set_loop(outer)

    def _batches(self) -> Iterator[T | None]:
        length = _length(self._loader)
        self._taken = 0
        total = self._agree_on_all(length)
        batches = iter(self._loader)
        if total is None or length is None:
            yield from self._one_by_one(batches)
            return
        mine = min(length, total)
        for _ in range(mine):
            batch = next(batches, _END)
            if batch is _END:
                raise self._refuse(length, f"it ended after {self._taken}")
            self._taken += 1
            yield cast("T", batch)
        if self._when == "last":
            if next(batches, _END) is not _END:
                raise self._refuse(length, "it goes on")
            yield from [None] * (total - mine)

    def _one_by_one(self, batches: Iterator[T]) -> Iterator[T | None]:
        batch = next(batches, _END)
        while self._agree_on_next(have=batch is not _END):
            self._taken += 1
            yield None if batch is _END else cast("T", batch)
            if batch is not _END:  # an iterator need not stay at its end
                batch = next(batches, _END)

    def _agree_on_all(self, length: int | None) -> int | None:
        """Return how many steps all ranks make; None where one of them cannot say."""
        mine = (-1, 0) if length is None else (length, -length)
        shortest, minus_longest = self._minimum("lengths", mine)
        if shortest < 0:
            return None
        return shortest if self._when == "first" else -minus_longest

    def _agree_on_next(self, *, have: bool) -> bool:
        """Return whether all ranks make another step."""
        if self._when == "first":
            return self._minimum("next step", (int(have),)) == [1]
        return self._minimum("next step", (int(not have),)) == [0]

    def _refuse(self, length: int, what: str) -> ArgumentError:
        """Return the error for a loader that breaks the agreement; the other ranks get it too."""
        text = (
            f"even_steps: len(loader) says {length} batches, but {what}"
            f" {self._exchange.communicator.here}: the ranks agreed on the number of steps by"
            " len(loader). Correct it (a sampler or dataset that skips some), or pass iter(loader),"
            " which has no length: the ranks then agree before each step"
        )
        if self._exchange.size > 1:
            self._exchange.abort(text)
        return ArgumentError(text)

    @disable_compile
    def _minimum(self, about: str, numbers: tuple[int, ...]) -> list[int]:
        """Return the least of all ranks' numbers, one by one.

        After round k a rank knows those of the 2**(k + 1) ranks up to itself.
        """
        exchange, rank, size = self._exchange, self._exchange.rank, self._exchange.size
        exchange.communicator.check_ready()  # also where there is nobody to exchange with
        found = torch.tensor(numbers, device=exchange.device)
        operation = f"even_steps(when={self._when!r}), {about}"
        try:
            for hop in [2**k for k in range((size - 1).bit_length())]:
                to, source = Transfer((rank + hop) % size), Transfer((rank - hop) % size)
                plan = Plan(operation, (to,), (source,))
                (theirs,) = communicate(exchange, plan, [found], timeout=self._timeout)
                found = torch.minimum(found, theirs)
        except ExchangeError as error:
            raise type(error)(
                f"{error}. Here rank {rank} asked for step {self._taken + 1} of even_steps: a rank"
                " that left its loop by break or an exception, or never began it, does not answer;"
                " leave it on all ranks at the same step"
            ) from error
        return [int(number) for number in found.tolist()]


def _length(loader: Iterable[object]) -> int | None:
    if isinstance(loader, Iterator):  # it may have begun: iter(DataLoader) counts what is gone too
        return None
    try:
        return len(loader)  # type: ignore[arg-type]
    except (TypeError, NotImplementedError):  # a DataLoader over an iterable dataset has __len__
        return None
