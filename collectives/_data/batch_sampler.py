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

from .._utils.call_site import find_direct_caller, is_called_by
from .._utils.pickling import pickled_class, pickled_function
from .._utils.reporting import rank_error, see_docs
from ..errors import ArgumentError, CheckpointError
from ..exchange import Exchange
from .permutation import Permutation
from .sampler import check_whole_job, find_replicas

if TYPE_CHECKING:
    from .._protocol.plan import Axis
    from ..topology._group import Group

_NAME = "global_batch_sampler"
STATE_KEY = "global_batch_sampler"  # Identifies our part of a loader's state dict.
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
    With torchdata's ``StatefulDataLoader``, you can stop mid-epoch and resume on another number of
    ranks. See :doc:`/howto/resuming`.

    Lightning and Fabric keep this sampler instead of adding their own. It reshuffles every epoch,
    following the Trainer's epoch if there is one. In a custom loop, the epoch ends when you reach
    the end of the loader. If you break out early, or iterate on only some ranks, call
    ``sampler.set_epoch(epoch)`` before every epoch.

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
        ArgumentError: If an argument is invalid. Also when iteration starts, if ``replicate`` is
            missing, ``exchange`` only covers a subgroup, or a rank would get an empty batch that
            you didn't allow.
        CheckpointError: When resuming mid-epoch with a different dataset length, ``batch_size``,
            ``shuffle`` or ``seed``.

    Example:
        >>> def program(adapter):
        ...     ring = Exchange(Ring, adapter)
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
        raise ArgumentError(f"{_NAME}: expected a map-style dataset, got {type(dataset).__name__}")
    if not isinstance(cast("object", batch_size), Integral) or batch_size < 1:
        raise ArgumentError(f"{_NAME}: batch_size must be a positive int, got {batch_size!r}")
    order = _Order(dataset, exchange, replicate, bool(shuffle), operator.index(seed), allow_empty)
    return _create_sampler(order, int(batch_size), drop_last)


@pickled_class("sample_order")
@dataclass(eq=False)
class _Order:
    """The options and the epoch, which a sampler shares with the copies that frameworks make.

    Attributes:
        chosen_epoch: The epoch that the user last passed to ``set_epoch``, if any.
        counted_epoch: The next pass's epoch, if neither the user nor a Trainer provides one.
        latest_epoch: The epoch of the latest pass that was started or restored.
    """

    dataset: Sized
    exchange: Exchange
    replicate: Axis | Sequence[Axis]
    shuffle: bool
    seed: int
    allow_empty: bool
    chosen_epoch: int | None = None
    counted_epoch: int = 0
    latest_epoch: int = 0

    def set_epoch(self, epoch: int) -> None:
        """Count a pass that a framework is about to start, even if the last one ended early."""
        if epoch > 0:  # Fabric counts from zero again after a resume, so it may be behind.
            self.counted_epoch = max(epoch, self.latest_epoch + 1)

    def given_epoch(self) -> int | None:
        """Return the epoch according to the user or the Trainer, if either provides one."""
        if self.chosen_epoch is None:
            return self.exchange._adapter.epoch()
        return self.chosen_epoch


class GlobalBatchSampler(Sampler[list[int]]):
    """Yields this rank's slice of each global batch. Create it with ``global_batch_sampler``.

    Lightning and Fabric rebuild a batch sampler by calling its class with their own sampler, which
    would shard the data again, and with two of its attributes. So the constructor ignores their
    sampler, and ``_create_sampler`` stores the other options in a subclass.
    """

    sampler: _Order  # Frameworks call set_epoch on the attribute with this name.

    def __init__(self, _: object = None, *, batch_size: int, drop_last: bool) -> None:
        self.batch_size = batch_size
        self.drop_last = drop_last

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
        """Choose the order for the next pass. Once you call this, call it before every epoch."""
        self.sampler.chosen_epoch = operator.index(epoch)

    def _find_replicas(self) -> Group:
        check_whole_job(self.sampler.exchange, _NAME)
        return find_replicas(self.sampler.exchange, self.sampler.replicate, _NAME)

    def _batches(self, epoch: int, first_step: int = 0) -> Iterator[list[int]]:
        """Yield this rank's batches for an epoch, starting at ``first_step``."""
        length = len(self.sampler.dataset)
        num_full, remainder = divmod(length, self.batch_size)
        replicas = self._find_replicas()
        self._check_none_empty(remainder if len(self) > num_full else self.batch_size)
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

    def _check_none_empty(self, smallest_batch: int) -> None:
        """Raise an error now, rather than let ``collate_fn`` fail at the end of the epoch."""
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
            self._epoch = self._order.latest_epoch = self._find_epoch()
            self._batches = self._sampler._batches(self._epoch, self._step)
        batch = next(self._batches, None)
        if batch is None:
            self._order.counted_epoch = self._find_epoch() + 1
            raise StopIteration
        self._step += 1
        return batch

    def state_dict(self) -> dict[str, Any]:
        """Return the position, which is the same on all ranks."""
        return {
            STATE_KEY: self._options(),
            "epoch": self._find_epoch(),
            "step": self._step,
            "num_steps": len(self._sampler),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a saved position, unless the user or the Trainer is in another epoch."""
        if STATE_KEY not in state:
            raise self._resume_error("another sampler")
        if self._order.given_epoch() not in (None, state["epoch"]):
            return
        is_over = state["step"] >= state["num_steps"]
        if state[STATE_KEY] != self._options() and not is_over:
            raise self._resume_error(str(state[STATE_KEY]))
        self._epoch = self._order.latest_epoch = state["epoch"]
        self._order.counted_epoch = state["epoch"] + 1
        self._step = len(self._sampler) if is_over else state["step"]

    def _options(self) -> dict[str, int]:
        """Return the options that decide which samples come before a given step."""
        return {
            "num_samples": len(self._order.dataset),
            "batch_size": self._sampler.batch_size,
            "shuffle": self._order.shuffle,
            "seed": self._order.seed,
        }

    def _resume_error(self, saved: str) -> Exception:
        return rank_error(
            self._order.exchange,
            _NAME,
            f"the loader's position was saved with {saved}, but this sampler has {self._options()}",
            "Resuming would repeat some samples and skip others. Finish the epoch with the saved"
            " options, and change them after that.",
            kind=CheckpointError,
        )

    def _find_epoch(self) -> int:
        if self._epoch is not None:
            return self._epoch
        given = self._order.given_epoch()
        return self._order.counted_epoch if given is None else given
