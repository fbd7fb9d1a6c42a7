"""Tracks where ``global_batch_sampler``'s next pass starts.

There's one position, and the latest of these replaces it:

- the Trainer's epoch, when a pass starts;
- the user's ``set_epoch``, which keeps a resumed position if it's in that same epoch;
- ``resume_from``, or a loader's ``load_state_dict``.

Fabric only reports that a new pass begins, which moves a position that has been used to the next
epoch, unless the user set it. Saving never moves the position.

A loader's workers prefetch, so we see how many batches a pass was *asked* for, but not how many the
loop has received. And a ``StatefulDataLoader`` only applies a loaded state when it starts a pass.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, Protocol

from .._utils.pickling import pickled_class

type Source = Literal["nobody", "set_epoch", "load_state_dict"]


class Pass(Protocol):
    """One iterator over a sampler.

    Attributes:
        status: "early" if it was saved before its first batch, since saving a loader before its
            first loop creates the pass that this loop will use. "cancelled" if it missed a new
            position, and has to raise an error if it goes on.
    """

    status: Literal["normal", "early", "cancelled"]

    @property
    def epoch(self) -> int | None:
        """Its epoch, or ``None`` if it hasn't started."""


@pickled_class("sample_position")
@dataclass(eq=False)
class Position:
    """The epoch and step that the next pass starts at.

    Attributes:
        epoch: The epoch.
        rest: After ``resume_from``, the steps that are left in that epoch.
        source: Who chose the epoch. A Trainer counts as ``set_epoch``.
        num_requests: How often the latest pass in this epoch was asked for a batch.
        fabric_count: The number that Fabric last reported, if it runs the loader.
        latest_pass: A weak reference to the newest pass, which a finished loop frees.
    """

    epoch: int = 0
    rest: range | None = None
    source: Source = "nobody"
    num_requests: int = 0
    fabric_count: int | None = None
    latest_pass: Callable[[], Pass | None] | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the pass, which belongs to this process's loader."""
        return {**self.__dict__, "latest_pass": None}

    @property
    def step(self) -> int:
        """The step that a pass starts at."""
        return 0 if self.rest is None else self.rest.start

    def move(self, epoch: int, source: Source = "nobody", rest: range | None = None) -> None:
        """Replace the position with one that no pass has used yet."""
        self.epoch = epoch
        self.rest = rest
        self.source = source
        self.num_requests = 0

    def choose(self, epoch: int) -> None:
        """Take the epoch from the user or the Trainer."""
        if epoch == self.epoch and self.step > 0:
            self.source = "set_epoch"
        else:
            self.move(epoch, "set_epoch")

    def resume(self, epoch: int, rest: range) -> None:
        """Take the position from ``resume_from``."""
        self.move(epoch, rest=rest)
        latest = self.find_pass()
        if latest is not None and latest.epoch is not None:
            latest.status = "cancelled"

    def cancel_pass_before(self, epoch: int) -> None:
        """Cancel the newest pass if it was created too soon to get this epoch from the user."""
        latest = self.find_pass()
        if latest is None:
            return
        # Once a loop sets its epochs, it's free to set the next one before this one ends.
        is_too_soon = self.source != "set_epoch"
        if latest.status == "early":
            is_too_soon = latest.epoch not in (None, epoch)
        if is_too_soon:
            latest.status = "cancelled"

    def cancel_pass_if_trainers(self, count: int) -> None:
        """Cancel the newest pass if this first count seems to be from a Trainer we don't know of.

        Fabric reports its count before it creates a pass, but a Trainer reports it afterward.
        """
        latest = self.find_pass()
        if latest is not None and (count > 0 or latest.status != "early"):
            latest.status = "cancelled"

    def is_spent(self) -> bool:
        """Return whether Fabric's next pass belongs to the following epoch."""
        if self.source == "nobody":
            return self.fabric_count is not None and self.num_requests > 0
        return self.source == "load_state_dict"

    def find_pass(self) -> Pass | None:
        """Return the newest pass, if a loader still has it."""
        return None if self.latest_pass is None else self.latest_pass()
