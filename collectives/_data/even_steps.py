"""Makes a data loop end at the same step on all ranks, even if they have uneven inputs.

A rank that runs out of batches would leave the others waiting in the next exchange. The ranks
therefore agree on the number of steps: before the loop if all loaders have a length, and before
every step otherwise.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn, TypeVar, overload

from torch.utils.data import DataLoader, IterableDataset

from .._engine.endpoint import Endpoint
from .._operations.host_values import CallKey, min_and_max
from .._utils.compiler import disable_compile
from .._utils.duck_typing import is_instance
from .._utils.reporting import rank_error
from .._utils.torch_internals import mark_epoch_finished, resumes_finished_epoch
from .._utils.values import format_arguments
from ..errors import ArgumentError, ExchangeError

if TYPE_CHECKING:
    from ..exchange import Exchange

T = TypeVar("T")
Mode = Literal["min_size", "max_size"]

_EXHAUSTED: Final = object()  # None cannot be the sentinel, because it is a valid batch.
_UNSIZED: Final = -1  # Stands in for the length of a loader without len().


@overload
def even_steps(
    loader: DataLoader[T], exchange: Exchange, *, mode: Mode = "min_size"
) -> DataLoader[T]: ...


@overload
def even_steps(
    loader: Iterable[T],
    exchange: Exchange,
    *,
    mode: Literal["min_size"] = "min_size",
) -> Iterable[T]: ...


@overload
def even_steps(
    loader: Iterable[T], exchange: Exchange, *, mode: Literal["max_size"]
) -> Iterable[T | None]: ...


def even_steps(
    loader: Iterable[T], exchange: Exchange, *, mode: Mode = "min_size"
) -> Iterable[T | None]:
    """Wrap ``loader`` so that it yields the same number of batches on every rank.

    A wrapped ``DataLoader`` is still an instance of its class. Lightning and Fabric therefore add
    their ``DistributedSampler``, reshuffle it every epoch and checkpoint its state as usual.

    All ranks must iterate, with the same ``mode``. If all loaders have a length, the ranks agree on
    the number of steps when the loop starts, and ``len()`` returns that number. Before the first
    loop, ``len()`` is itself a collective call. If a loader has no length, reads an
    ``IterableDataset`` or can resume in mid-epoch (it has ``load_state_dict``), the ranks agree
    before every step. An agreement takes ``ceil(log3(world_size))`` small CPU exchanges and does
    not synchronize the device.

    Some stateful loaders and ``IterableDataset`` classes only start a new epoch once they're
    exhausted. With ``mode="min_size"``, a rank therefore reads and discards its extra batches at
    the end of the loop if the loader or its dataset has ``load_state_dict``. This takes time if the
    lengths differ a lot. torchdata's ``StatefulDataLoader`` only needs it for such a dataset.
    Without a length, the data might be endless, so it's never read to the end. In that case you get
    a warning for a stateful loader other than torchdata's, but not for a stateful dataset.

    Break out of the loop on all ranks at the same step, or on none. A rank that alone breaks out
    fails the job by the next step of its peers. To stop all ranks on a condition that only one of
    them observes, end that rank's iterator::

        even_steps(itertools.takewhile(lambda _: not done(), loader), exchange)

    Args:
        loader: This rank's ``DataLoader``, or any other iterable.
        exchange: An exchange over the ranks that step together.
        mode: With ``"min_size"``, the loop ends as soon as one rank runs out of batches. With
            ``"max_size"``, it ends when all have. An exhausted rank then gets ``None`` and must
            still take part in the step's exchanges, for example with zeros. The loader of an
            ``IterableDataset`` then has no ``len()``. A Trainer skips the training step of a batch
            that is ``None``, so use ``"min_size"`` for its training loader. The names are those of
            Lightning's ``CombinedLoader`` modes.

    Returns:
        An iterable over the batches that also has the attributes of ``loader``.

    Raises:
        ArgumentError: If ``len(loader)`` does not match the number of batches that it yields, or
            if ``loader`` is a Lightning ``CombinedLoader``.
        ExchangeError: If another rank fails or breaks out of its loop.

    Example:
        >>> def program(adapter, mode):
        ...     exchange = Exchange(Ring, adapter)
        ...     batches = ["abc", "ab", "abcd"][exchange.rank]
        ...     return list(even_steps(batches, exchange, mode=mode))
        >>> simulate(3, program, "min_size")
        [['a', 'b'], ['a', 'b'], ['a', 'b']]
        >>> simulate(3, program, "max_size")
        [['a', 'b', 'c', None], ['a', 'b', None, None], ['a', 'b', 'c', 'd']]
    """
    if not isinstance(getattr(exchange, "_endpoint", None), Endpoint):
        raise ArgumentError(
            f"even_steps: expected an Exchange, got {exchange!r}. Call even_steps(loader, exchange)"
        )
    if mode not in ("min_size", "max_size"):
        raise ArgumentError(f"even_steps: mode must be 'min_size' or 'max_size', got {mode!r}")
    if is_instance(loader, "CombinedLoader"):
        raise ArgumentError(
            "even_steps: Lightning cannot shard a wrapped CombinedLoader. Wrap each DataLoader"
            " instead, as in CombinedLoader([even_steps(loader, exchange) for loader in loaders])"
        )
    wrap = _wrap_dataloader if isinstance(loader, DataLoader) else _EvenSteps
    return wrap(loader, exchange, mode)


def _wrap_dataloader(loader: Any, exchange: Exchange, mode: Mode) -> Iterable[Any]:
    """Return a view of ``loader`` that shares its state but iterates in step with other ranks."""
    base: Any = type(loader)

    class EvenStepsDataLoader(base):  # type: ignore[misc]
        __slots__ = ("_steps",)
        _steps: _EvenSteps

        def __new__(cls, *args: Any, **kwargs: Any) -> Any:
            # Lightning and Fabric inject a sampler by calling type(loader)(..., sampler=...).
            return _wrap_dataloader(base(*args, **kwargs), exchange, mode)

        def __iter__(self) -> Iterator[Any]:
            return iter(self._steps)

        def __len__(self) -> int:
            return len(self._steps)

        @property
        def __wrapped__(self) -> Any:
            # A class is freed only by the garbage collector, so it must not refer to `loader`.
            return self._steps.__wrapped__

        def __reduce__(self) -> tuple[Any, ...]:
            return _wrap_dataloader, (self.__wrapped__, exchange, mode)

    view = object.__new__(EvenStepsDataLoader)
    # Lightning would record ordinary assignments and replay them on the loader that it rebuilds.
    object.__setattr__(view, "__dict__", vars(loader))
    object.__setattr__(view, "_steps", _EvenSteps(loader, exchange, mode))
    return view


class _EvenSteps:
    """An iterable that yields the same number of items on all ranks."""

    def __init__(self, loader: Any, exchange: Exchange, mode: Mode) -> None:
        self.__wrapped__ = loader
        self._exchange = exchange
        self._mode = mode
        self._num_steps: int | None = None
        self._is_stream = isinstance(getattr(loader, "dataset", None), IterableDataset)
        # Whether len() may differ from the number of batches. Once the ranks have agreed on a
        # length, this tells whether that is so on any of them.
        self._is_length_inexact = self._is_stream or hasattr(loader, "load_state_dict")
        if hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict"):
            # Lightning detects these methods with a protocol check, which bypasses __getattr__.
            self.state_dict = loader.state_dict
            self.load_state_dict = loader.load_state_dict

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.__wrapped__, name)

    def __len__(self) -> int:
        if self._num_steps is None:
            self._num_steps = self._agree_on_length()
        if self._num_steps == _UNSIZED:
            raise TypeError("even_steps: the loader of at least one rank has no len()")
        return self._num_steps

    @disable_compile
    def __iter__(self) -> Iterator[Any]:
        if self._num_steps is None:
            # This matches the len() call of a progress bar that only some ranks display.
            self._agree_on_length()
        self._num_steps = self._agree_on_length()
        batches = self._start_loader()
        step = self._exchange._endpoint.communicator.step
        if self._num_steps == _UNSIZED or self._is_length_inexact:
            return step.iterate(self._iterate_unsized(batches))
        return step.iterate(self._iterate_sized(batches, self._num_steps))

    def _start_loader(self) -> Iterator[Any]:
        loader = self.__wrapped__
        was_exhausted = resumes_finished_epoch(loader)
        if self._is_length_inexact and self._mode == "max_size":
            is_mid_epoch = self._agree("resuming", int(was_exhausted is False))
            if was_exhausted and is_mid_epoch:
                return iter(())  # The loader would start its next epoch ahead of the other ranks.
        try:
            return iter(loader)
        except StopIteration:
            if was_exhausted is None:
                raise
        # Lightning gives all ranks the state of rank 0, which may lie past the end of this loader.
        loader.next_iter_state = None
        return iter(loader if was_exhausted else ())

    def _iterate_sized(self, batches: Iterator[Any], num_steps: int) -> Iterator[Any]:
        length = len(self.__wrapped__)
        for index in range(min(length, num_steps)):
            batch = next(batches, _EXHAUSTED)
            if batch is _EXHAUSTED:
                self._raise_wrong_length(length, f"only {index}")
            yield batch
        # Exhaust the iterator as a plain loop would, because samplers may update their state then.
        has_extra = length <= num_steps and next(batches, _EXHAUSTED) is not _EXHAUSTED
        if has_extra and self._mode == "max_size":
            self._raise_wrong_length(length, "more")
        yield from [None] * (num_steps - length)

    def _iterate_unsized(self, batches: Iterator[Any]) -> Iterator[Any]:
        batch = next(batches, _EXHAUSTED)
        while self._agree("next step", int(batch is not _EXHAUSTED)):
            if batch is _EXHAUSTED:
                yield None
            else:
                yield batch
                batch = next(batches, _EXHAUSTED)
        # A state that is saved now must not resume with the batches that were dropped.
        is_finished = mark_epoch_finished(batches)
        if self._mode == "min_size":
            self._drain(batches, has_more=batch is not _EXHAUSTED, is_finished=is_finished)

    def _drain(self, batches: Iterator[Any], *, has_more: bool, is_finished: bool) -> None:
        """Exhaust a stateful loader or dataset. Some won't start a new epoch otherwise."""
        loader = self.__wrapped__
        length = loader_length(loader)
        is_stateful = hasattr(loader, "load_state_dict") and not is_finished
        has_stateful_dataset = self._is_stream and hasattr(loader.dataset, "load_state_dict")
        if length != _UNSIZED:
            if has_more and (is_stateful or has_stateful_dataset):
                for _ in islice(batches, length):
                    pass
        elif is_stateful and self._exchange.rank == 0 and self._exchange.size > 1:
            warnings.warn(
                f"even_steps: {type(loader).__name__} is stateful but has no len(), so it"
                " may be endless and we don't read it to the end on ranks with extra batches. If"
                " it only starts a new epoch once it's exhausted, those ranks will stay in the old"
                ' epoch. Give it a __len__, or pass mode="max_size".',
                stacklevel=1,
            )

    def _raise_wrong_length(self, length: int, actual: str) -> NoReturn:
        error = rank_error(
            self._exchange,
            "even_steps",
            f"len(loader) is {length}, but the loader yielded {actual} batches",
            "correct its __len__, or remove it so that the ranks agree before every step",
        )
        if self._exchange.size > 1:
            self._exchange.abort(str(error))
        raise error

    def _agree_on_length(self) -> int:
        # Lightning stops after len() batches, which must not drop samples if that is an estimate.
        hide_length = self._is_stream and self._mode == "max_size"
        length = _UNSIZED
        if not hide_length:
            length = loader_length(self.__wrapped__)
        return self._agree("lengths", length)

    @disable_compile
    def _agree(self, topic: str, count: int) -> int:
        """Return the smallest ("min_size") or largest ("max_size") batch count over all ranks.

        The result is ``_UNSIZED`` if any count is.
        """
        exchange = self._exchange
        # An earlier failure must not get the advice below.
        exchange._endpoint.communicator.check_ready()
        call_key = CallKey("even_steps", format_arguments(mode=self._mode, topic=topic))
        try:
            minima, maxima = min_and_max(exchange, call_key, [count, self._is_length_inexact])
        except ExchangeError as error:
            error.args = (
                f"{error}\nAll ranks must enter an even_steps loop together and leave it at the"
                " same step. Before the first loop, len() must also be called on all ranks. To"
                " read batches on one rank only, iterate over the unwrapped loader.",
            )
            raise
        smallest = minima[0]
        largest, inexact = maxima
        self._is_length_inexact = bool(inexact)
        if self._mode == "min_size" or smallest == _UNSIZED:
            return smallest
        return largest


def pads_with_none(loader: object) -> bool:
    """Return whether a loader is the result of ``even_steps`` with ``mode="max_size"``."""
    steps = getattr(loader, "_steps", loader)
    return isinstance(steps, _EvenSteps) and steps._mode == "max_size"


def loader_length(loader: Any) -> int:
    """Return the number of batches of a loader, or a negative number if it has no length."""
    if isinstance(loader, Iterator):  # len(iter(DataLoader(...))) includes consumed batches.
        return _UNSIZED
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return _UNSIZED
