"""Raises on all ranks if they have different numbers of training batches.

The Trainer would hang in a collective of its own, where no exchange could notice. If all loaders
have the same, exact length, that costs one small exchange per epoch. Otherwise, the ranks compare
their position before every batch. They raise only when they are about to part, because a run with
uneven loaders is correct if it stops early enough.
"""

from __future__ import annotations

import inspect
import math
import warnings
import zlib
from enum import IntEnum
from typing import TYPE_CHECKING, Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from collectives.errors import ExchangeMismatch
from collectives.integration import flatten_loaders, is_instance

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from collectives.integration import Coordinator

NO_VALIDATION = 0
UNKNOWN_VALIDATION = 1

_OPERATION = "count_batches"
_UNKNOWN = 0  # Stands for a number of batches that is unknown or infinite.
_REMEDY = (
    "return even_steps(loader, self.exchange) from train_dataloader(), or set limit_train_batches"
    " to the smallest number"
)


class _Position(IntEnum):
    BEFORE_A_BATCH = 0
    BEFORE_THE_LAST_BATCH = 1
    AFTER_THE_EPOCH = 2


class EvenBatches:
    """Compares the progress of all ranks of a Trainer through their training batches.

    Args:
        trainer: The Trainer.
        coordinator: The coordinator of all of its ranks, each of which must make the same calls.
    """

    def __init__(self, trainer: Any, coordinator: Coordinator) -> None:
        self._trainer = trainer
        self._coordinator = coordinator
        self._lengths: list[int] = []  # Each rank's, once they have been compared in this epoch.
        self._compares_batches = False  # Whether the lengths differ or are unknown.
        self._has_started_batch = False
        self._may_part = False  # Whether the ranks have differed in the latest comparison.

    def start_batch(self, index: int) -> None:
        """Raise if only some ranks have this batch, or would step their optimizers after it."""
        self._has_started_batch = True
        self._compare_lengths()
        if not self._compares_batches:
            return
        trainer = self._trainer
        position = _Position.BEFORE_A_BATCH
        if trainer.is_last_batch:
            position = _Position.BEFORE_THE_LAST_BATCH
        positions = self._compare_positions(position)
        accumulates = (index + 1) % trainer.accumulate_grad_batches != 0
        if accumulates or _Position.AFTER_THE_EPOCH in positions:
            self._raise_unless_equal(positions)

    def end_batch(self, index: int) -> None:
        """Take part in this batch's comparison, even if Lightning skipped it for being ``None``."""
        if not self._has_started_batch:
            self.start_batch(index)
        self._has_started_batch = False

    def advance(self, loop: Any, validate: Callable[[object], None], fetcher: object) -> None:
        """Run the validation that may follow a batch, and raise if the ranks part around it."""
        # With dataloader_iter, the last batch is known only after its step.
        is_late = self._compares_batches and is_instance(fetcher, "_DataLoaderIterDataFetcher")
        if not self._may_part and not is_late:
            validate(fetcher)
            return
        validates = loop._should_check_val_fx(fetcher)  # private Lightning API
        self._raise_unless_equal(self._gather(validates))
        validate(fetcher)
        self._raise_unless_equal(self._gather(loop.done))

    def end_epoch(self) -> None:
        """Raise if another rank goes on. A stream can end without notice, even before its len()."""
        self._compare_lengths()
        # A rank that alone stops early waits here, where a wait is reported and has an end.
        has_stopped_early = self._trainer.fit_loop.batch_idx + 1 < min(self._lengths)
        if self._compares_batches or has_stopped_early:
            self._raise_unless_equal(self._compare_positions(_Position.AFTER_THE_EPOCH))
        self._lengths = []
        self._has_started_batch = False
        self._may_part = False

    def _compare_lengths(self) -> None:
        """Compare once per epoch. A run that resumes in mid-epoch has no on_train_epoch_start."""
        if self._lengths:
            return
        trainer = self._trainer
        loaders = flatten_loaders(trainer.train_dataloader)
        own_length = _UNKNOWN
        if all(_has_exact_length(loader) for loader in loaders):
            own_length = _finite(trainer.num_training_batches)
        self._lengths = self._gather(own_length)
        is_known = _UNKNOWN not in self._lengths
        is_uneven = len(set(self._lengths)) > 1
        self._compares_batches = is_uneven or not is_known
        shortest = min(self._lengths)
        if is_known and is_uneven and trainer.is_global_zero and not _may_stop(trainer, shortest):
            warnings.warn(
                f"fit: {self._describe_lengths()}, so it will fail after {shortest}; {_REMEDY}",
                stacklevel=1,
            )

    def _compare_positions(self, own: _Position) -> list[int]:
        # A fractional val_check_interval makes the ranks validate after different batches.
        interval = _finite(self._trainer.val_check_batch)
        rows = self._coordinator.gather_integers(_OPERATION, own, interval)
        self._may_part = any(row != rows[0] for row in rows)
        return [position for position, _ in rows]

    def _gather(self, value: int) -> list[int]:
        rows = self._coordinator.gather_integers(_OPERATION, value)
        return [other for (other,) in rows]

    def _raise_unless_equal(self, progress: Sequence[int]) -> None:
        if len(set(progress)) == 1:
            return
        if _UNKNOWN in self._lengths:
            shorter = progress.index(max(progress))
            longer = progress.index(min(progress))
            problem = f"rank {shorter} has fewer training batches than rank {longer}"
        else:
            problem = self._describe_lengths()
        problem = f"{problem}, so the Trainer would hang"
        raise self._coordinator.error("fit", problem, _REMEDY, kind=ExchangeMismatch)

    def _describe_lengths(self) -> str:
        fewest = min(self._lengths)
        most = max(self._lengths)
        return (
            f"rank {self._lengths.index(fewest)} has {fewest} training batches, but rank"
            f" {self._lengths.index(most)} has {most}"
        )


def ignores_epochs(trainer: Any) -> bool:
    """Return whether a Trainer counts only steps, so that its ranks may be in different epochs."""
    if trainer.max_steps < 0 or trainer.max_epochs not in (None, -1):
        return False
    if trainer.accumulate_grad_batches > 1 or trainer.reload_dataloaders_every_n_epochs:
        return False
    if trainer.enable_validation and trainer.check_val_every_n_epoch is not None:
        return False
    if any(is_instance(x, "GradientAccumulationScheduler") for x in trainer.callbacks):
        return False
    for callback in trainer.early_stopping_callbacks:
        if callback._check_on_train_epoch_end:  # private Lightning API
            return False
    if any(config.interval == "epoch" for config in trainer.lr_scheduler_configs):
        return False
    return not any(getattr(x, "every_n_epochs", 0) for x in trainer.checkpoint_callbacks)


def check_epoch_was_not_empty(trainer: Any, coordinator: Coordinator) -> None:
    """Raise on a rank without batches, which would start one epoch after another forever."""
    if trainer.fit_loop.batch_idx < 0:
        remedy = "give every rank data, for example at least one shard of a stream"
        raise coordinator.error("fit", "this rank has no training batch", remedy)


def describe_validation(loop: Any, fetcher: object) -> int:
    """Return a number that is equal on ranks that are about to run equally many validation batches.

    It is ``NO_VALIDATION``, ``UNKNOWN_VALIDATION``, or a larger checksum of the loaders' lengths.
    """
    if not loop._should_check_val_fx(fetcher):  # private Lightning API
        return NO_VALIDATION
    val_loop = loop.val_loop
    loaders = val_loop._combined_loader  # private Lightning API
    if loaders is None or val_loop._should_reload_val_dl:  # private Lightning API
        return UNKNOWN_VALIDATION
    step = inspect.signature(loop.trainer.lightning_module.validation_step)
    if "dataloader_iter" in step.parameters or not all(map(_is_plain_loader, loaders.flattened)):
        return UNKNOWN_VALIDATION
    lengths = [len(loader) for loader in loaders.flattened]
    description = repr((loaders._mode, lengths, val_loop.max_batches))  # private Lightning API
    return UNKNOWN_VALIDATION + 1 + zlib.crc32(description.encode())


def _is_plain_loader(loader: Any) -> bool:
    """Return whether only torch decides on the batches. Other samplers may estimate their len()."""
    if getattr(type(loader), "__iter__", None) is not DataLoader.__iter__:
        return False
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if type(sampler) is BatchSampler:
        sampler = sampler.sampler
    return type(sampler) in (SequentialSampler, RandomSampler, DistributedSampler)


def _finite(count: float | None) -> int:
    if count is None or math.isinf(count):
        return _UNKNOWN
    return int(count)


def _has_exact_length(loader: object) -> bool:
    is_stream = isinstance(getattr(loader, "dataset", loader), IterableDataset)
    resumes = hasattr(loader, "load_state_dict")
    return hasattr(loader, "__len__") and not is_stream and not resumes


def _may_stop(trainer: Any, batches: int) -> bool:
    """Return whether the Trainer's settings may end the run within this many batches."""
    if any(is_instance(callback, "Timer") for callback in trainer.callbacks):
        return True
    validates_early = 0 < _finite(trainer.val_check_batch) < batches
    if trainer.early_stopping_callbacks and validates_early:
        return True
    if trainer.max_steps < 0:
        return False
    if not trainer.lightning_module.automatic_optimization:
        return True  # A batch can have any number of optimizer steps.
    remaining: int = trainer.max_steps - trainer.global_step
    return bool(remaining * trainer.accumulate_grad_batches <= batches)
