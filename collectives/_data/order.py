"""Tracks which epoch ``global_batch_sampler`` is in, and runs a user's sampler for that epoch."""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterable, Sequence, Sized
from dataclasses import dataclass
from typing import Any, NamedTuple

from .._protocol.plan import Axis
from .._utils.pickling import pickled_class
from .._utils.reporting import rank_error, see_docs
from .._utils.samplers import find_sampler
from ..errors import CollectivesError
from ..exchange import Exchange
from .seeding import keep_generators, seed_generators

NAME = "global_batch_sampler"
STATE_KEY = "global_batch_sampler"  # Identifies our part of a checkpoint.


class Listing(NamedTuple):
    """Everything that a user's sampler yielded in one epoch."""

    epoch: int
    indices: Sequence[int]
    bounds: Sequence[int]  # Where each batch starts, and where the last one ends.
    checksum: int


@pickled_class("sample_order")
@dataclass(eq=False)
class Order:
    """The options and the epoch, which a sampler shares with the copies that frameworks make.

    Attributes:
        dataset: The dataset. If ``is_sampler``, the user's sampler or a function that returns it.
        chosen_epoch: The epoch that the user last passed to ``set_epoch``, if any.
        counted_epoch: The next pass's epoch according to Fabric, if it's running the loader.
        latest_epoch: The epoch of the latest pass that was started or restored.
        is_used_up: Whether a new pass would repeat batches unless it's given a new epoch.
        saved_position: The position that the next pass continues from, if any.
        listing: The latest result of running the user's sampler.
    """

    dataset: Any
    exchange: Exchange
    replicate: Axis | Sequence[Axis]
    shuffle: bool
    seed: int
    allow_empty: bool
    is_sampler: bool = False
    chosen_epoch: int | None = None
    counted_epoch: int | None = None
    latest_epoch: int = 0
    is_used_up: bool = False
    saved_position: dict[str, Any] | None = None
    listing: Listing | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the listing, which is large and can be recomputed."""
        return {**self.__dict__, "listing": None}

    # ---- epochs ----------------------------------------------------------------------------------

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

    # ---- a user's sampler ------------------------------------------------------------------------

    def list_indices(self, epoch: int, *, has_batches: bool, is_new_pass: bool) -> Listing:
        """Return the sampler's output. A new pass reruns it, in case the user has modified it."""
        previous = self.listing
        if previous is not None and previous.epoch == epoch and not is_new_pass:
            return previous
        listing = self._run_sampler(epoch, has_batches=has_batches)
        if previous is None and listing != self._run_sampler(epoch, has_batches=has_batches):
            raise self.error(
                f"the {self.name} gave two different orders for the same seed and epoch, so a"
                " resumed run would get other samples",
                "Make its order depend only on the epoch: use the global generators instead of its"
                " own, shuffle copies of its lists, and don't count passes in __iter__. If you"
                " can't change it, pass a function that builds a new one, e.g. lambda epoch:"
                f" MySampler(..., seed=epoch). {see_docs('howto/resuming.md#your-own-sampler')}",
            )
        self.listing = listing
        return listing

    def _run_sampler(self, epoch: int, *, has_batches: bool) -> Listing:
        indices = array("q")
        bounds = array("q", [0])
        with keep_generators():
            seed_generators(f"{self.seed} {epoch} order")
            sampler = self._start_sampler(epoch)
            try:
                for batch in sampler if has_batches else [sampler]:
                    indices.extend(batch)
                    bounds.append(len(indices))
            except TypeError as error:
                raise self.error(
                    f"cannot read integer indices from the {self.name}: {error}",
                    "Pass batch_size=None if it yields lists of indices, and the global batch size"
                    " if it's a dataset or yields single indices.",
                ) from error
        return Listing(epoch, indices, bounds, zlib.crc32(indices, zlib.crc32(bounds)))

    def _start_sampler(self, epoch: int) -> Iterable[Any]:
        sampler: Any = self.dataset if isinstance(self.dataset, Sized) else self.dataset(epoch)
        if getattr(find_sampler(sampler), "num_replicas", 1) != 1:
            raise self.error(
                f"{type(sampler).__name__} is already split across ranks",
                "Pass the dataset itself, or build the sampler with num_replicas=1 and rank=0.",
            )
        inner: Any = getattr(sampler, "sampler", None)  # It may be a BatchSampler.
        for level in (sampler, inner):
            if hasattr(level, "set_epoch"):
                level.set_epoch(epoch)
        return sampler  # type: ignore[no-any-return]

    @property
    def name(self) -> str:
        """The dataset's or sampler's type, for error messages."""
        return type(self.dataset).__name__

    def error(self, problem: str, hint: str, **options: Any) -> CollectivesError:
        """Return an error that names the sampler and the rank."""
        return rank_error(self.exchange, NAME, problem, hint, **options)
