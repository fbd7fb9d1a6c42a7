"""Holds ``global_batch_sampler``'s options and position, and runs a user's sampler for an epoch."""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterable, Iterator, Sequence, Sized
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple, TypeGuard

import torch
from torch.utils.data import WeightedRandomSampler

from .._protocol.plan import Axis
from .._protocol.tensor_bytes import memory_of
from .._utils.pickling import pickled_class
from .._utils.reporting import rank_error, see_docs
from .._utils.samplers import find_sampler
from .._utils.torch_internals import is_loader_exhausted, resumes_finished_epoch
from ..errors import CheckpointError, CollectivesError
from ..exchange import Exchange
from .permutation import Indices
from .position import Position
from .sampler import is_sampler
from .seeding import keep_generators, seed_generators

NAME = "global_batch_sampler"
STATE_KEY = "global_batch_sampler"  # Identifies our part of a checkpoint.


class Listing(NamedTuple):
    """Everything that a user's sampler yielded in one epoch."""

    epoch: int
    indices: Sequence[int] | Indices
    bounds: Sequence[int]  # Where each batch starts, and where the last one ends.
    checksum: int
    inputs: object = None  # What a weighted sampler's draws depended on.


@pickled_class("sample_order")
@dataclass(eq=False)
class Order:
    """The options and the position, which a sampler shares with the copies that frameworks make.

    Attributes:
        dataset: The dataset. If ``is_sampler``, the user's sampler or a function that returns it.
        position: Where the next pass starts.
        listing: The latest result of running the user's sampler.
    """

    dataset: Any
    exchange: Exchange
    replicate: Axis | Sequence[Axis]
    shuffle: bool
    seed: int
    allow_empty: bool
    is_sampler: bool = False
    position: Position = field(default_factory=Position)
    listing: Listing | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the listing, which is large and can be recomputed."""
        return {**self.__dict__, "listing": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Load a pickle, including one from before the position was a single object."""
        if "position" not in state:
            state = {**state, "position": _convert_position(state)}
        vars(self).update({name: state[name] for name in state.keys() & self.__dataclass_fields__})

    # ---- moving the position ---------------------------------------------------------------------

    def set_epoch(self, count: int) -> None:
        """Note that Fabric starts a pass. It only calls this method because of its name."""
        if self.trainer_epoch() is not None:
            return
        position = self.position
        previous = position.fabric_count
        if previous is None and next(self._loaders(), None) is None:
            position.cancel_pass_if_trainers(count)
        # Two loaders that share this sampler report the same count, and get the same epoch.
        is_new = previous != count or position.source == "load_state_dict"
        if is_new and position.is_spent():
            self._check_resumed_epoch_ended()
            position.move(position.epoch + 1)
        position.fabric_count = count

    def choose_epoch(self, epoch: int) -> None:
        """Move to the epoch that the user or the Trainer asks for."""
        position = self.position
        if position.rest is not None and not position.num_requests:
            self.check_not_restarted(epoch, saved_epoch=position.epoch)
        position.choose(epoch)

    def trainer_epoch(self) -> int | None:
        """Return the Trainer's epoch, or None if no Trainer is running."""
        return self.exchange._adapter.epoch()

    def current_epoch(self) -> int:
        """Return the epoch of the loop that's running, or else the next loop's."""
        epoch = self.trainer_epoch()
        if epoch is not None:
            return epoch
        position = self.position
        latest = position.find_pass()
        started = None if latest is None or latest.status == "cancelled" else latest.epoch
        is_chosen = position.source == "set_epoch"
        if started is not None and not is_chosen and not self._has_exhausted_loader():
            return started
        return position.epoch + position.is_spent()

    def check_not_restarted(self, epoch: int, *, saved_epoch: int) -> None:
        """Raise an error if a resumed run seems to count its epochs from 0 again."""
        if epoch == 0 < saved_epoch:
            raise self.error(
                f"the loader was saved in epoch {saved_epoch}, but its epoch was just set to 0",
                "To continue the run, pass the saved epoch to set_epoch, or in Fabric, give the"
                " sampler an Exchange with a FabricAdapter. To start over, don't load this state.",
                kind=CheckpointError,
            )

    def _check_resumed_epoch_ended(self) -> None:
        """Raise an error if Fabric would leave a resumed epoch that its loop didn't finish.

        That loop may have been a look at the data, or may have a limit on its batches.
        """
        position = self.position
        loader = next(self._loaders(), None)
        has_loaded_state = resumes_finished_epoch(loader) is not None
        if not position.rest or has_loaded_state:
            return
        # A loader asks once more than there are batches, or once for each batch that it prefetches.
        num_extra = 1
        if loader is not None and loader.num_workers > 0:
            num_extra = loader.num_workers * loader.prefetch_factor
        has_ended = position.num_requests >= len(position.rest) + num_extra
        if hasattr(loader, "state_dict"):  # It also knows if the loop stopped at the last batch.
            has_ended = self._has_exhausted_loader()
        if not has_ended:
            raise self.error(
                f"a loop stopped before the end of resumed epoch {position.epoch}, and Fabric would"
                " now skip the rest of that epoch",
                "If you only looked at some batches, do that before calling resume_from; if the"
                " loop ended the epoch on purpose, call sampler.set_epoch(epoch) before every"
                " epoch.",
            )

    def _has_exhausted_loader(self) -> bool:
        return any(map(is_loader_exhausted, self._loaders()))

    def _loaders(self) -> Iterator[Any]:
        """Yield the loaders that Fabric set up with this sampler."""
        for loader in self.exchange._adapter.loaders():
            if getattr(find_sampler(loader), "_order", None) is self:
                yield loader

    # ---- a user's sampler ------------------------------------------------------------------------

    def list_indices(self, epoch: int, *, has_batches: bool, is_new_pass: bool) -> Listing:
        """Return the sampler's output. A new pass reruns it, in case the user has modified it."""
        previous = self.listing
        if previous is not None and previous.epoch == epoch and not is_new_pass:
            return previous
        run = partial(self._run_sampler, epoch, has_batches=has_batches)
        listing = run(previous)
        if previous is None and listing.checksum != run(listing).checksum:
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

    def _run_sampler(self, epoch: int, previous: Listing | None, *, has_batches: bool) -> Listing:
        indices = array("q")
        bounds = array("q", [0])
        with keep_generators():
            seed_generators(f"{self.seed} {epoch} order")
            sampler = self._start_sampler(epoch)
            if not has_batches and _is_plain_weighted(sampler):
                return _draw_weighted(sampler, epoch, previous)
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
        levels = _find_epoch_setters(sampler, seen=set())
        inner: Any = getattr(sampler, "sampler", None)  # It may be a BatchSampler.
        if hasattr(inner, "set_epoch") and not any(level is inner for level in levels):
            levels.append(inner)
        for level in levels:
            level.set_epoch(epoch)
        return sampler  # type: ignore[no-any-return]

    @property
    def name(self) -> str:
        """The dataset's or sampler's type, for error messages."""
        return type(self.dataset).__name__

    def error(self, problem: str, hint: str, **options: Any) -> CollectivesError:
        """Return an error that names the sampler and the rank."""
        return rank_error(self.exchange, NAME, problem, hint, **options)


def _is_plain_weighted(sampler: Iterable[Any]) -> TypeGuard[WeightedRandomSampler]:
    """Return whether a sampler only yields one ``torch.multinomial`` call's result on the CPU."""
    return (
        isinstance(sampler, WeightedRandomSampler)
        and type(sampler).__iter__ is WeightedRandomSampler.__iter__
        and sampler.weights.is_cpu
    )


def _draw_weighted(sampler: WeightedRandomSampler, epoch: int, previous: Listing | None) -> Listing:
    """Return what iterating over the sampler would yield, without drawing the same indices twice.

    An epoch's start asks for the order several times, and millions of draws take seconds each time.
    """
    weights = sampler.weights.contiguous()
    generator = sampler.generator or torch.default_generator
    options = sampler.num_samples, sampler.replacement
    inputs = epoch, options, zlib.crc32(memory_of(weights)), generator.get_state().tolist()
    if previous is not None and previous.inputs == inputs:
        return previous
    indices = torch.multinomial(weights, *options, generator=generator).numpy()
    bounds = array("q", [0, len(indices)])
    return Listing(epoch, indices, bounds, zlib.crc32(indices, zlib.crc32(bounds)), inputs)


def _find_epoch_setters(sampler: object, seen: set[int]) -> list[Any]:
    """Return the outermost samplers that have a ``set_epoch``, looking inside those that don't."""
    if id(sampler) in seen:
        return []
    seen.add(id(sampler))
    if hasattr(sampler, "set_epoch"):
        return [sampler]
    found = []
    for value in getattr(sampler, "__dict__", {}).values():
        parts = value.values() if isinstance(value, dict) else value
        if not isinstance(value, dict | list | tuple):
            parts = [value]
        # A long list of indices has no samplers, so don't go through all of it.
        for part in takewhile(is_sampler, parts):
            found += _find_epoch_setters(part, seen)
    return found


def _convert_position(state: dict[str, Any]) -> Position:
    """Return the position of an Order whose pickle has separate attributes for it."""
    position = Position(state.get("counted_epoch") or 0)
    if saved := state.get("saved_position"):
        position.move(saved["epoch"], rest=range(saved["step"], saved["num_steps"]))
    if state.get("chosen_epoch") is not None:
        position.choose(state["chosen_epoch"])
    return position
