"""Compares the ranks' numbers of training batches, and raises if the Trainer is certain to hang.

It would hang in a collective of its own, where no exchange could notice. If all loaders have the
same, exact length, that costs one small exchange per epoch. Otherwise, the ranks compare their
position before every batch, until they *part*: one ends its epoch, validates or steps, and another
does not. A run that stops before that is correct.

A run that goes on may be correct too, because DDP needs only equally many steps. So the ranks raise
if one is about to save a checkpoint or to end ``fit`` without the others. Otherwise, they warn and
train on in different epochs. From then on, they check only for the end of ``fit``, and for a
checkpoint at the end of an epoch.
"""

from __future__ import annotations

import inspect
import math
import warnings
import zlib
from enum import Enum, IntEnum, auto
from typing import TYPE_CHECKING, Any

from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from collectives._training.agreement import gather_integers
from collectives._utils.classes import is_instance
from collectives._utils.reporting import rank_error
from collectives.errors import ExchangeMismatch

from . import internals
from .state import flatten_loaders

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from collectives import Exchange

NO_VALIDATION = 0
UNKNOWN_VALIDATION = 1

_OPERATION = "count_batches"
_UNKNOWN = 0  # Stands for a number of batches that is unknown or infinite.
_REMEDY = (
    "return even_steps(loader, self.exchange) from train_dataloader(), or set limit_train_batches"
    " to the smallest number"
)
_EXACT_SAMPLERS = (
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)


class _Position(IntEnum):
    BEFORE_A_BATCH = 0
    BEFORE_THE_LAST_BATCH = 1
    AFTER_THE_EPOCH = 2
    AFTER_TRAINING = 3


class _Lockstep(Enum):
    """What the ranks know of each other's progress.

    Each epoch starts in the first state, until the ranks have parted. The last two states alternate
    from then on.
    """

    NEW_EPOCH = auto()  # They have yet to compare the lengths of their loaders.
    EQUAL_LENGTHS = auto()  # They need not compare their batches.
    SAME_POSITION = auto()  # The lengths differ or are unknown, so they compare every batch.
    ABOUT_TO_PART = auto()  # The latest comparison has shown a difference.
    PARTED = auto()  # They may be in different epochs, but have ended the latest batch together.
    ACCUMULATING = auto()  # They have parted, and are together again only at the next step.


class EvenBatches:
    """Compares the progress of all ranks of a Trainer through their training batches.

    Args:
        trainer: The Trainer.
        world: An Exchange over all of its ranks, each of which must make the same calls.
    """

    def __init__(self, trainer: Any, world: Exchange) -> None:
        self._trainer = trainer
        self._world = world
        self._state = _Lockstep.NEW_EPOCH
        self._lengths: list[int] = []  # Each rank's, once they have been compared in this epoch.
        self._step_at_batch_start: int | None = None  # It is None between batches.

    @property
    def has_parted(self) -> bool:
        """Whether the ranks may be in different epochs."""
        return self._state in (_Lockstep.PARTED, _Lockstep.ACCUMULATING)

    @property
    def is_aligned(self) -> bool:
        """Whether all ranks have ended the latest batch together, so that they may communicate."""
        return self._state is not _Lockstep.ACCUMULATING

    @property
    def _compares_batches(self) -> bool:
        return self._state in (_Lockstep.SAME_POSITION, _Lockstep.ABOUT_TO_PART)

    def start_training(self) -> None:
        """Notice ranks that resume from their own checkpoints, which they saved after parting."""
        trainer = self._trainer
        own = (trainer.current_epoch, trainer.fit_loop.batch_idx + 1)
        rows = gather_integers(self._world, _OPERATION, *own)
        if _differ(rows):
            self._state = _Lockstep.PARTED

    def start_batch(self, index: int, *, exchanges: bool = False) -> None:
        """Check whether only some ranks have this batch, or would step their optimizers after it.

        Args:
            index: The index of the batch in its epoch.
            exchanges: Whether the loss of the previous batch has depended on an exchange.
        """
        self._step_at_batch_start = self._trainer.global_step
        if self._state is _Lockstep.NEW_EPOCH:
            self._compare_lengths()
        if self._compares_batches:
            self._compare_batch(index, exchanges=exchanges)
        if self._state is _Lockstep.PARTED:
            self._raise_unless_equal(self._gather(_Position.BEFORE_A_BATCH))

    def _compare_batch(self, index: int, *, exchanges: bool) -> None:
        trainer = self._trainer
        position = _Position.BEFORE_A_BATCH
        if trainer.is_last_batch:
            position = _Position.BEFORE_THE_LAST_BATCH
        positions = self._compare_positions(position)
        accumulates = (index + 1) % trainer.accumulate_grad_batches != 0
        if _Position.AFTER_THE_EPOCH in positions:
            self._part(positions, hangs=_waits_after_epoch(trainer))
        elif accumulates and _differ(positions):
            # One rank would wait in DDP's all-reduce, and another in the next batch's exchange.
            has_ddp = isinstance(trainer.strategy.model, DistributedDataParallel)
            self._part(positions, hangs=all(self._gather(exchanges and has_ddp)))

    def end_batch(self, index: int) -> None:
        """Take part in this batch's comparison, even if Lightning skipped it for being ``None``."""
        if self._step_at_batch_start is None:
            self.start_batch(index)
        trainer = self._trainer
        has_stepped = trainer.global_step != self._step_at_batch_start
        self._step_at_batch_start = None
        if self.has_parted:
            is_together = has_stepped or trainer.accumulate_grad_batches == 1
            self._state = _Lockstep.PARTED if is_together else _Lockstep.ACCUMULATING

    def before_validation(self, loop: Any) -> None:
        """Check whether only some ranks validate after this batch."""
        if not self._may_part_after_batch():
            return
        trainer = self._trainer
        validates = self._gather(internals.validates_now(loop))
        if _differ(validates):
            # The validation may communicate, so an error cannot wait for its end.
            ends_alone = _differ(self._gather(loop.done)) and _waits_after_epoch(trainer)
            self._part(validates, hangs=ends_alone or _saves(trainer, after_epoch=False))

    def after_validation(self, loop: Any) -> None:
        """Check whether only some ranks end their epoch after this batch."""
        if not self._may_part_after_batch():
            return
        is_done = self._gather(loop.done)
        if _differ(is_done):
            self._part(is_done, hangs=_waits_after_epoch(self._trainer))

    def _may_part_after_batch(self) -> bool:
        if self._state is _Lockstep.SAME_POSITION:
            # With dataloader_iter, the last batch is known only after its step.
            return _takes_iterator(self._trainer.lightning_module.training_step)
        return self._state is _Lockstep.ABOUT_TO_PART

    def end_epoch(self) -> None:
        """Check whether another rank goes on. A stream can end without notice, before its len()."""
        trainer = self._trainer
        self._step_at_batch_start = None
        if self.has_parted:
            if _saves(trainer, after_epoch=True):
                self._raise_unless_equal(self._gather(_Position.AFTER_THE_EPOCH))
            return
        if self._state is _Lockstep.NEW_EPOCH:
            self._compare_lengths()
        # A rank that alone stops early waits here, where a wait is reported and has an end.
        has_stopped_early = trainer.fit_loop.batch_idx + 1 < min(self._lengths)
        if self._compares_batches or has_stopped_early:
            positions = self._compare_positions(_Position.AFTER_THE_EPOCH)
            if _differ(positions):
                self._part(positions, hangs=_waits_after_epoch(trainer))
        self._lengths = []
        if self._state is not _Lockstep.PARTED:
            self._state = _Lockstep.NEW_EPOCH

    def end_training(self) -> None:
        """Raise if another rank has a further batch, in which it would wait for this one."""
        if self.has_parted:
            self._raise_unless_equal(self._gather(_Position.AFTER_TRAINING))

    def _compare_lengths(self) -> None:
        """Compare once per epoch. A run that resumes in mid-epoch has no on_train_epoch_start."""
        trainer = self._trainer
        loaders = flatten_loaders(trainer.train_dataloader)
        own_length = _UNKNOWN
        if all(_has_exact_length(loader) for loader in loaders):
            own_length = _finite(trainer.num_training_batches)
        self._lengths = self._gather(own_length)
        is_known = _UNKNOWN not in self._lengths
        is_uneven = _differ(self._lengths)
        is_equal = is_known and not is_uneven
        self._state = _Lockstep.EQUAL_LENGTHS if is_equal else _Lockstep.SAME_POSITION
        shortest = min(self._lengths)
        is_doomed = is_known and is_uneven and _waits_after_epoch(trainer)
        if is_doomed and trainer.is_global_zero and not _may_stop(trainer, shortest):
            warnings.warn(
                f"fit: {self._describe_lengths()}, so it will fail after {shortest}; {_REMEDY}",
                stacklevel=1,
            )

    def _compare_positions(self, own: _Position) -> list[int]:
        # A fractional val_check_interval makes the ranks validate after different batches.
        interval = _finite(self._trainer.val_check_batch)
        rows = gather_integers(self._world, _OPERATION, own, interval)
        self._state = _Lockstep.ABOUT_TO_PART if _differ(rows) else _Lockstep.SAME_POSITION
        return [position for position, _ in rows]

    def _gather(self, value: int) -> list[int]:
        rows = gather_integers(self._world, _OPERATION, value)
        return [other for (other,) in rows]

    def _part(self, progress: Sequence[int], *, hangs: bool) -> None:
        """Raise if a hang is certain, and otherwise let the ranks go on in different epochs."""
        if hangs:
            self._raise_unless_equal(progress)
        self._state = _Lockstep.PARTED
        if self._trainer.is_global_zero:
            warnings.warn(
                f"fit: {self._describe(progress)}. That works if the ranks take equally many steps,"
                " and do not communicate or save in a validation or at the end of an epoch that"
                " only some have reached. A scheduler that counts epochs makes their weights"
                f" differ. To keep the ranks together, {_REMEDY}",
                stacklevel=1,
            )

    def _raise_unless_equal(self, progress: Sequence[int]) -> None:
        if _differ(progress):
            problem = f"{self._describe(progress)}, so the Trainer would hang"
            raise rank_error(self._world, "fit", problem, _REMEDY, kind=ExchangeMismatch)

    def _describe(self, progress: Sequence[int]) -> str:
        if _differ(self._lengths) and _UNKNOWN not in self._lengths:
            return self._describe_lengths()
        shorter = progress.index(max(progress))
        longer = progress.index(min(progress))
        return f"rank {shorter} has fewer training batches than rank {longer}"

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
    if trainer.early_stopping_callbacks:
        return False
    if any(config.interval == "epoch" for config in trainer.lr_scheduler_configs):
        return False
    return not any(getattr(x, "every_n_epochs", 0) for x in trainer.checkpoint_callbacks)


def _waits_after_epoch(trainer: Any) -> bool:
    """Return whether a rank that ends this epoch is certain to take no step without the others."""
    is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
    return is_last_epoch or _saves(trainer, after_epoch=True)


def _saves(trainer: Any, *, after_epoch: bool) -> bool:
    """Return whether all ranks are needed for a checkpoint after this epoch, or its validations."""
    for callback in trainer.checkpoint_callbacks:
        if not is_instance(callback, "ModelCheckpoint") or callback.save_top_k == 0:
            continue
        period = callback.every_n_epochs
        is_due = period > 0 and (trainer.current_epoch + 1) % period == 0
        if is_due and internals.saves_after_epoch(callback, trainer) == after_epoch:
            return True
    return False


def check_epoch_was_not_empty(trainer: Any, world: Exchange) -> None:
    """Raise on a rank without batches, which would start one epoch after another forever."""
    if trainer.fit_loop.batch_idx < 0:
        remedy = "give every rank data, for example at least one shard of a stream"
        raise rank_error(world, "fit", "this rank has no training batch", remedy)


def describe_validation(loop: Any) -> int:
    """Return a number that is equal on ranks that are about to run equally many validation batches.

    It is ``NO_VALIDATION``, ``UNKNOWN_VALIDATION``, or a larger checksum of the loaders' lengths.
    """
    if not internals.validates_now(loop):
        return NO_VALIDATION
    val_loop = loop.val_loop
    loaders = internals.next_validation_loaders(val_loop)
    if loaders is None or _takes_iterator(loop.trainer.lightning_module.validation_step):
        return UNKNOWN_VALIDATION
    if not all(map(_is_plain_loader, loaders.flattened)):
        return UNKNOWN_VALIDATION
    lengths = [len(loader) for loader in loaders.flattened]
    description = repr((internals.combination_mode(loaders), lengths, val_loop.max_batches))
    return UNKNOWN_VALIDATION + 1 + zlib.crc32(description.encode())


def _is_plain_loader(loader: Any) -> bool:
    """Return whether only torch decides on the batches. Other samplers may estimate their len()."""
    if getattr(type(loader), "__iter__", None) is not DataLoader.__iter__:
        return False
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if type(sampler) is BatchSampler:
        sampler = sampler.sampler
    # Lightning's wrapper draws as many indices as its len() says, whatever sampler it wraps.
    return type(sampler) in _EXACT_SAMPLERS or type(sampler).__name__ == "DistributedSamplerWrapper"


def _takes_iterator(step: Callable[..., object]) -> bool:
    return "dataloader_iter" in inspect.signature(step).parameters


def _differ(values: Sequence[object]) -> bool:
    return any(value != values[0] for value in values)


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
