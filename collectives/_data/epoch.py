"""Cuts an epoch's order into global batches, and gives each rank a contiguous slice of each one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from .._operations.algorithms import chunk_lengths
from .._utils.reporting import see_docs
from ..errors import CheckpointError
from ..topology._group import Group
from .order import STATE_KEY, Order
from .permutation import Indices, Permutation
from .seeding import Batch

_INDICES_PER_CHUNK = 2**14  # Enough to amortize NumPy's overhead, and few enough to stay in cache.


class Epoch:
    """One epoch's global batches.

    Attributes:
        number: The epoch.
        num_steps: The number of global batches.
        options: The options that decide which samples come before a given step.
    """

    def __init__(
        self,
        order: Order,
        number: int,
        batch_size: int | None,
        *,
        drop_last: bool,
        is_new_pass: bool,
    ) -> None:
        self.number = number
        self._order = order
        self._batch_size = batch_size
        self._indices: Sequence[int] | Indices | None = None
        self.options: dict[str, Any] = {}
        if order.is_sampler:
            _, self._indices, self._bounds, self.options["checksum"], _ = order.list_indices(
                number, has_batches=batch_size is None, is_new_pass=is_new_pass
            )
        self._length = len(order.dataset if self._indices is None else self._indices)
        if batch_size is not None:  # The last bound may be past the end.
            self._bounds = range(0, self._length + (1 if drop_last else batch_size), batch_size)
        self.num_steps = len(self._bounds) - 1
        self.options |= {
            "num_samples": self._length,
            "batch_size": batch_size,
            "shuffle": order.shuffle,
            "seed": order.seed,
        }

    def position(self, step: int) -> dict[str, Any]:
        """Return what a loader saves after ``step`` batches, which is the same on all ranks."""
        return {
            STATE_KEY: self.options,
            "epoch": self.number,
            "step": step,
            "num_steps": self.num_steps,
        }

    def describe(self) -> str:
        """Describe what decides the samples and their seeds, for comparing it across ranks."""
        text = f"seed={self._order.seed} and {self._length} samples"
        if "checksum" in self.options:
            text += f" with checksum {self.options['checksum']:08x}"
        return text

    def check_options(self, saved: Sequence[object]) -> None:
        """Raise an error unless an unfinished epoch was saved with this epoch's options."""
        if self.options not in saved:
            raise self._order.error(
                f"the epoch began with {saved or 'another sampler'}, but now has {self.options}",
                "Finish the epoch with the saved options, or resume from the end of an epoch. A new"
                " checksum means that your sampler's order changed, e.g. because its constructor is"
                " random. To change batch_size, also change the gradient accumulation."
                f" {see_docs('howto/resuming.md#what-has-to-stay-the-same')}",
                kind=CheckpointError,
            )

    def convert_step(self, step: int, saved: Sequence[Any], required: float | None = None) -> int:
        """Count a checkpoint's batches in this epoch's batch size, or raise an error if we can't.

        Args:
            step: The number of batches before the checkpoint.
            saved: The options that the checkpoint has for each of its loaders.
            required: What the result must be for optimizer steps to keep their size, if we know.
        """
        if self._batch_size and len(saved) == 1 and saved[0]["batch_size"]:
            converted, remainder = divmod(step * saved[0]["batch_size"], self._batch_size)
            is_same_order = saved[0] | {"batch_size": self._batch_size} == self.options
            is_batch_start = remainder == 0 and converted < self.num_steps
            if is_same_order and is_batch_start and required in (None, converted):
                return int(converted)
        self.check_options(saved)
        return step

    def check_none_empty(self, num_replicas: int) -> None:
        """Raise an error now, rather than let ``collate_fn`` fail later in the epoch."""
        smallest = self._sizes().min(initial=num_replicas)
        if smallest < num_replicas and not self._order.allow_empty:
            raise self._order.error(
                f"the smallest global batch has {smallest} samples for {num_replicas} replicas, so"
                f" some ranks would get none (the {self._order.name} has {self._length} samples)",
                "Pass allow_empty=True, and have your collate_fn and model handle an empty batch."
                f" {see_docs('howto/resuming.md#fewer-samples-than-ranks')}",
            )

    def largest_share(self, replicas: Group) -> int:
        """Return this rank's share of the largest global batch."""
        largest = int(self._sizes().max(initial=0))
        return chunk_lengths(largest, len(replicas.ranks))[replicas.position]

    def _sizes(self) -> Indices:
        """Return the batch sizes. With a fixed ``batch_size``, the last two cover every size."""
        bounds = self._bounds if self._batch_size is None else self._bounds[-3:]
        return np.diff(np.minimum(bounds, self._length))

    def batches(self, replicas: Group, first_step: int) -> Iterator[Batch]:
        """Yield this rank's slice of each global batch, starting at ``first_step``."""
        key = f"{self._order.seed} {self.number}"
        lookup = self._lookup()
        count = len(replicas.ranks)
        place = replicas.position
        steps_per_chunk = _INDICES_PER_CHUNK * count * self.num_steps // (self._length + 1) + 1
        for step in range(first_step, self.num_steps, steps_per_chunk):
            bounds = np.minimum(self._bounds[step : step + steps_per_chunk + 1], self._length)
            # The first few ranks each take one of the leftover samples.
            shares, leftovers = np.divmod(np.diff(bounds), count)
            sizes = shares + (place < leftovers)
            starts = bounds[:-1] + shares * place + leftovers.clip(max=place)
            # Look up all of the chunk's slices together. Each one begins at its offset.
            offsets = np.append(0, sizes.cumsum())
            positions = np.repeat(starts - offsets[:-1], sizes) + np.arange(offsets[-1])
            # Unlike an array, a memoryview yields Python ints.
            indices = memoryview(positions if lookup is None else lookup[positions])
            spans = pairwise(offsets.tolist())
            for start, (begin, end) in zip(starts.tolist(), spans, strict=True):
                batch = Batch(indices[begin:end])
                batch.epoch_key = key
                batch.start = start
                yield batch

    def _lookup(self) -> Any:
        """Return what maps positions in the epoch to indices, or None if they're the same."""
        if self._indices is not None:
            return np.asarray(self._indices)
        if self._order.shuffle:
            return Permutation(self._length, self._order.seed, self.number)
        return None
