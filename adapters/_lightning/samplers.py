"""Finds each ``global_batch_sampler`` in a Trainer's loaders, and checks its epochs.

A user's sampler can change an epoch's number of batches, e.g. with a token budget, but Lightning
only measures a loader once. It would cut a longer epoch short, and skip a shorter one's validation.
"""

from __future__ import annotations

import zlib
from typing import Any, TypeGuard

from collectives._data.agreement import different_orders
from collectives._data.batch_sampler import GlobalBatchSampler
from collectives._operations.host_values import CallKey, min_and_max

from . import internals
from .trainer_state import flatten_loaders, index_sampler, is_plain_loader, running_loaders
from .type_hints import Trainer

type Lengths = dict[GlobalBatchSampler, int]


class Samplers:
    """The samplers that a Trainer reads during one run."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer: Any = trainer
        self._hidden: GlobalBatchSampler | None = None  # A sampler that a wrapper may be reading.
        self._lengths: Lengths = {}  # As the Trainer last measured them.
        self._validation_lengths: Lengths = {}

    def loaders(self) -> list[object]:
        """Return the training loaders."""
        return flatten_loaders(self._trainer.train_dataloader)

    def visible(self) -> list[GlobalBatchSampler]:
        """Return the samplers that the training loaders show."""
        return list(filter(_is_ours, map(index_sampler, self.loaders())))

    def by_loader(self) -> list[GlobalBatchSampler | None]:
        """Return the sampler that each training loader shows or may be hiding, if it's ours."""
        samplers = [self._hidden if _is_opaque(x) else index_sampler(x) for x in self.loaders()]
        return [sampler if _is_ours(sampler) else None for sampler in samplers]

    def in_use(self) -> list[GlobalBatchSampler]:
        """Return the samplers that the training loaders show or may be hiding."""
        return list(filter(_is_ours, self.by_loader()))

    def add_hidden(self, sampler: GlobalBatchSampler) -> None:
        """Note that a sampler started a pass, although no training loader shows it."""
        if self._trainer.training:
            self._hidden = sampler

    def measure(self) -> None:
        """Record the length of any sampler that the Trainer has started to use."""
        self._lengths = {x: self._lengths.get(x, len(x)) for x in self.in_use()}

    def start_epoch(self) -> None:
        """Restart the training loaders if this epoch has a different number of batches."""
        self.measure()
        if any(len(sampler) != length for sampler, length in self._lengths.items()):
            internals.restart_training_loaders(self._trainer)
            self._lengths = {}
            self.measure()

    def start_validation(self) -> None:
        """Raise an error if a loader differs across ranks, or has grown since it was measured."""
        for sampler in filter(_is_ours, map(index_sampler, running_loaders(self._trainer))):
            _compare_order(sampler)
            if self._trainer.reload_dataloaders_every_n_epochs == 1:
                continue
            measured = self._validation_lengths.setdefault(sampler, len(sampler))
            if len(sampler) > measured:
                raise sampler.sampler.error(
                    f"a validation loader now has {len(sampler)} batches, but the Trainer would"
                    f" stop after {measured}",
                    "Give validation the same batches in every epoch, e.g. by passing them as a"
                    " list with batch_size=None.",
                )

    def compare_orders(self) -> None:
        """Raise an error if the ranks have different orders for this training epoch."""
        for sampler in self.in_use():
            _compare_order(sampler)


def _compare_order(sampler: GlobalBatchSampler) -> None:
    order = sampler.sampler
    if not order.exchange.check_samples:
        return
    epoch = sampler.find_epoch()
    checksum = zlib.crc32(epoch.describe().encode())
    lowest, highest = min_and_max(order.exchange, CallKey("compare_orders"), [checksum])
    if lowest != highest:
        raise different_orders(order, epoch, "another rank doesn't")


def _is_ours(sampler: object) -> TypeGuard[GlobalBatchSampler]:
    return isinstance(sampler, GlobalBatchSampler)


def _is_opaque(loader: object) -> bool:
    """Return whether a loader might use our sampler, without showing it or saving its position."""
    is_visible = is_plain_loader(loader) or _is_ours(index_sampler(loader))
    return not (loader is None or is_visible or hasattr(loader, "load_state_dict"))
