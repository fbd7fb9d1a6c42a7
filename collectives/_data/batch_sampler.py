"""A batch sampler whose global batches don't depend on the number of ranks.

One permutation per epoch is cut into global batches, and each rank takes a contiguous slice of each
one. A position is therefore just an epoch and a step, which mean the same on any number of ranks.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator, Sequence, Sized
from dataclasses import dataclass
from numbers import Integral
from typing import TYPE_CHECKING, Any, cast

import numpy as np
from torch.utils.data import Dataset, IterableDataset, Sampler

from .._operations.algorithms import chunk_lengths
from .._utils.call_site import find_direct_caller, is_called_by
from .._utils.pickling import pickled_class, pickled_function
from .._utils.reporting import rank_error, see_docs
from ..errors import ArgumentError, CheckpointError
from ..exchange import Exchange
from .permutation import Permutation
from .sampler import check_whole_job, find_replicas, register_sampler

if TYPE_CHECKING:
    from .._protocol.plan import Axis
    from ..topology._group import Group

_NAME = "global_batch_sampler"
STATE_KEY = "global_batch_sampler"  # Identifies our part of a checkpoint.
_INDICES_PER_CHUNK = 2**14  # Enough to amortize NumPy's overhead, and few enough to stay in cache.


def global_batch_sampler(
    dataset: Dataset[Any] | Sequence[Any],
    exchange: Exchange,
    *,
    batch_size: int,
    replicate: Axis | Sequence[Axis] = None,
    shuffle: bool = True,
    seed: int = 0,
    drop_last: bool = False,
    allow_empty: bool = False,
) -> GlobalBatchSampler:
    """Return a batch sampler that gives the same global batches on any number of ranks.

    Pass it to a ``DataLoader`` as ``batch_sampler=``. Each rank gets a contiguous slice of every
    global batch, so all ranks take the same number of steps and no sample is repeated. The slices
    may differ in size by one, so use :func:`~collectives.nn.global_mean` instead of ``.mean()``.
    You can stop mid-epoch and resume on a different number of ranks. Without a Lightning Trainer,
    that takes torchdata's ``StatefulDataLoader``. See :doc:`/howto/resuming`.

    Lightning and Fabric keep this sampler instead of adding their own, and reshuffle it every
    epoch. In a custom training loop, call ``sampler.set_epoch(epoch)`` before every epoch.

    Args:
        dataset: A map-style dataset, which must be the same on all ranks.
        exchange: An Exchange over all ranks in the job. The ranks don't need to be running yet.
        batch_size: The number of samples per step, summed over all ranks.
        replicate: Required. The mesh axis or axes whose ranks get the **same** samples, or ``()``
            for plain data parallelism. See :func:`distributed_sampler`.
        shuffle: Whether to shuffle the samples.
        seed: The seed for shuffling, which must be the same on all ranks.
        drop_last: Whether to drop the last global batch if it's smaller than ``batch_size``.
        allow_empty: Whether a rank may get no samples, if a global batch has too few to go around.
            Your ``collate_fn`` then gets an empty list.

    Returns:
        The batch sampler. Its ``rank`` and ``num_replicas`` only count data-parallel replicas.

    Raises:
        ArgumentError: If an argument is invalid or ``replicate`` is missing. Also before the first
            batch, if ``exchange`` only covers a subgroup, a rank would get an empty batch that you
            didn't allow, or a custom loop starts a second epoch without calling ``set_epoch``.
        CheckpointError: When resuming mid-epoch with a different dataset length, ``batch_size``,
            ``shuffle`` or ``seed``.

    Example:
        >>> def program(adapter):
        ...     ring = Exchange(Ring(), adapter)
        ...     options = {"batch_size": 4, "replicate": (), "shuffle": False}
        ...     return list(global_batch_sampler(range(7), ring, **options))
        >>> simulate(1, program)
        [[[0, 1, 2, 3], [4, 5, 6]]]
        >>> simulate(3, program)
        [[[0, 1], [4]], [[2], [5]], [[3], [6]]]
    """
    if not isinstance(cast("object", exchange), Exchange):
        raise ArgumentError(f"{_NAME}: expected an Exchange, got {exchange!r:.200}")
    if not isinstance(dataset, Sized) or isinstance(dataset, IterableDataset):
        raise ArgumentError(
            f"{_NAME}: expected a map-style dataset, got {type(dataset).__name__}. Shard an"
            " iterable dataset yourself, and wrap its loader in even_steps."
        )
    if not isinstance(cast("object", batch_size), Integral) or batch_size < 1:
        raise ArgumentError(f"{_NAME}: batch_size must be a positive int, got {batch_size!r}")
    if replicate is None:
        find_replicas(exchange, replicate, _NAME)  # Raises the error that explains the choice.
    order = _Order(dataset, exchange, replicate, bool(shuffle), operator.index(seed), allow_empty)
    return _create_sampler(order, int(batch_size), drop_last)


@pickled_class("sample_order")
@dataclass(eq=False)
class _Order:
    """The options and the epoch, which a sampler shares with the copies that frameworks make.

    Attributes:
        chosen_epoch: The epoch that the user last passed to ``set_epoch``, if any.
        counted_epoch: The next pass's epoch according to Fabric, if it's running the loader.
        latest_epoch: The epoch of the latest pass that was started or restored.
        is_used_up: Whether a new pass would repeat batches unless it's given a new epoch.
    """

    dataset: Sized
    exchange: Exchange
    replicate: Axis | Sequence[Axis]
    shuffle: bool
    seed: int
    allow_empty: bool
    chosen_epoch: int | None = None
    counted_epoch: int | None = None
    latest_epoch: int = 0
    is_used_up: bool = False

    def set_epoch(self, epoch: int) -> None:
        """Advance the epoch when Fabric starts a pass. After a resume, it counts from 0 again."""
        self.counted_epoch = 0 if epoch == 0 else max(epoch, self.latest_epoch + 1)

    def given_epoch(self) -> int | None:
        """Return the epoch according to the Trainer or the user, if either provides one."""
        epoch = self.exchange._adapter.epoch()
        return self.chosen_epoch if epoch is None else epoch

    def next_epoch(self) -> int | None:
        """Return the epoch for a new pass, or None if nobody has set one."""
        epoch = self.given_epoch()
        return self.counted_epoch if epoch is None else epoch


class GlobalBatchSampler(Sampler[list[int]]):
    """Yields this rank's slice of each global batch. Create it with ``global_batch_sampler``.

    Lightning and Fabric rebuild a batch sampler by calling its class with their own sampler, which
    would shard the data again, and with two of its attributes. So the constructor ignores their
    sampler, and ``_create_sampler`` stores the other options in a subclass.
    """

    sampler: _Order  # Frameworks call set_epoch on the attribute with this name.
    # Operations check these. We set them when a pass starts, because by then the ranks exist.
    shared_by: tuple[int, ...] = ()  # The ranks that get the same samples as this one.
    local_batch_size = 0  # This rank's share of the first batch.

    def __init__(self, injected: object = None, *, batch_size: int, drop_last: bool) -> None:
        self.batch_size = batch_size
        self.drop_last = drop_last
        if injected is not None:
            # The ranks are running by now. A Trainer's teardown would hide an error that's raised
            # while it starts the loader's workers.
            self._check_none_empty()

    def __reduce__(self) -> tuple[Any, ...]:
        return _create_sampler, (self.sampler, self.batch_size, self.drop_last)

    def __len__(self) -> int:
        num_full, remainder = divmod(len(self.sampler.dataset), self.batch_size)
        return num_full + (remainder > 0 and not self.drop_last)

    def __iter__(self) -> Iterator[list[int]]:
        if is_called_by("accelerate.data_loader"):
            raise rank_error(
                self.sampler.exchange,
                _NAME,
                "Accelerate would shard these batches a second time",
                "Don't pass this loader to accelerator.prepare(). Move each batch to"
                " accelerator.device yourself.",
            )
        return _Pass(self)

    @property
    def rank(self) -> int:
        """The index of this rank's data-parallel replica."""
        line = find_direct_caller(depth=1)
        if line is not None:
            self.sampler.exchange._endpoint.record_early_read(line)
        return self._find_replicas().position

    @property
    def num_replicas(self) -> int:
        """The number of data-parallel replicas."""
        return len(self._find_replicas().ranks)

    def set_epoch(self, epoch: int) -> None:
        """Choose the order for the next pass. A Trainer uses its own epoch instead."""
        self.sampler.chosen_epoch = operator.index(epoch)

    @property
    def options(self) -> dict[str, int]:
        """The options that decide which samples come before a given step."""
        return {
            "num_samples": len(self.sampler.dataset),
            "batch_size": self.batch_size,
            "shuffle": self.sampler.shuffle,
            "seed": self.sampler.seed,
        }

    def check_options(self, saved: Sequence[object]) -> None:
        """Raise an error unless an unfinished epoch was saved with this sampler's options."""
        if self.options not in saved:
            raise rank_error(
                self.sampler.exchange,
                _NAME,
                f"the epoch began with {saved or 'another sampler'}, but now has {self.options}",
                "Resuming would repeat some samples and skip others. Finish the epoch with the"
                " saved options, and change them after that.",
                kind=CheckpointError,
            )

    def _find_replicas(self) -> Group:
        check_whole_job(self.sampler.exchange, _NAME)
        return find_replicas(self.sampler.exchange, self.sampler.replicate, _NAME)

    def _batches(self, epoch: int, first_step: int = 0) -> Iterator[list[int]]:
        """Yield this rank's batches for an epoch, starting at ``first_step``."""
        length = len(self.sampler.dataset)
        num_full, remainder = divmod(length, self.batch_size)
        replicas = self._find_replicas()
        self._check_none_empty()
        self.shared_by = register_sampler(self, self.sampler.exchange, replicas)
        sizes = chunk_lengths(min(self.batch_size, length), len(replicas.ranks))
        self.local_batch_size = sizes[replicas.position]
        permutation = Permutation(length, self.sampler.seed, epoch)
        steps_per_chunk = _INDICES_PER_CHUNK * len(replicas.ranks) // self.batch_size + 1
        step = first_step
        while step < len(self):
            if step < num_full:
                size = self.batch_size
                stop = min(step + steps_per_chunk, num_full)
            else:
                size = remainder
                stop = step + 1
            offsets = np.array_split(np.arange(size), len(replicas.ranks))[replicas.position]
            positions = np.arange(step, stop)[:, None] * self.batch_size + offsets
            indices = permutation[positions] if self.sampler.shuffle else positions
            yield from indices.tolist()
            step = stop

    def _check_none_empty(self) -> None:
        """Raise an error now, rather than let ``collate_fn`` fail at the end of the epoch."""
        remainder = len(self.sampler.dataset) % self.batch_size
        smallest_batch = remainder if remainder and not self.drop_last else self.batch_size
        if smallest_batch < self.num_replicas and not self.sampler.allow_empty:
            raise rank_error(
                self.sampler.exchange,
                _NAME,
                f"the smallest global batch has {smallest_batch} samples for"
                f" {self.num_replicas} replicas, so some ranks would get none",
                "Pass allow_empty=True, and have your collate_fn and model handle an empty batch."
                f" {see_docs('howto/resuming.md#fewer-samples-than-ranks')}",
            )


@pickled_function("global_batch_sampler")
def _create_sampler(order: _Order, batch_size: int, drop_last: bool) -> GlobalBatchSampler:  # noqa: FBT001
    bound = type("GlobalBatchSampler", (GlobalBatchSampler,), {"sampler": order})
    return cast("GlobalBatchSampler", bound(batch_size=batch_size, drop_last=drop_last))


class _Pass(Iterator[list[int]]):
    """One pass over the dataset. ``StatefulDataLoader`` saves and restores its position."""

    def __init__(self, sampler: GlobalBatchSampler) -> None:
        self._sampler = sampler
        self._order = sampler.sampler
        self._epoch: int | None = None  # Chosen late, as loaders create iterators they never use.
        self._step = 0
        self._batches: Iterator[list[int]] | None = None

    def __next__(self) -> list[int]:
        if self._batches is None:
            self._batches = self._start()
        batch = next(self._batches)
        self._step += 1
        self._order.is_used_up |= self._step == len(self._sampler)
        return batch

    def _start(self) -> Iterator[list[int]]:
        order = self._order
        has_epoch = self._epoch is not None or order.next_epoch() is not None
        if order.shuffle and order.is_used_up and not has_epoch:
            # We can't count the passes ourselves, since a rank may have made an extra one.
            raise rank_error(
                order.exchange,
                _NAME,
                "a second epoch started without a call to set_epoch, so it wouldn't be reshuffled",
                "Call sampler.set_epoch(epoch) before every epoch. For evaluation, pass"
                " shuffle=False instead.",
            )
        self._epoch = order.latest_epoch = self._find_epoch()
        step = order.exchange._adapter.first_step(self._sampler)
        if step is not None:
            self._step = step
        return self._sampler._batches(self._epoch, self._step)

    def state_dict(self) -> dict[str, Any]:
        """Return the position, which is the same on all ranks."""
        return {
            STATE_KEY: self._sampler.options,
            "epoch": self._find_epoch(),
            "step": self._step,
            "num_steps": len(self._sampler),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a saved position, unless the user has moved on to another epoch."""
        if self._order.exchange._adapter.first_step(self._sampler) is not None:
            return  # The Trainer's own counters are more reliable.
        if STATE_KEY not in state:
            self._sampler.check_options([])
        if self._order.given_epoch() not in (None, state["epoch"]):
            return
        is_over = state["step"] >= state["num_steps"]
        if not is_over:
            self._sampler.check_options([state[STATE_KEY]])
        self._epoch = self._order.latest_epoch = state["epoch"]
        self._order.is_used_up = True
        if self._order.counted_epoch is not None:  # The loader may go straight to the next pass.
            self._order.counted_epoch = state["epoch"] + 1
        self._step = len(self._sampler) if is_over else state["step"]

    def _find_epoch(self) -> int:
        if self._epoch is not None:
            return self._epoch
        return self._order.next_epoch() or 0
