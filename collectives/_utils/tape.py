"""Holds the tensors that one run of a function saves for backward, so that they can be recomputed.

This is the core of an activation checkpoint. ``torch.utils.checkpoint`` also supports stopping
early, selective recomputation and debugging, and its bookkeeping for each saved tensor takes longer
than a small layer does.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from operator import attrgetter

from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from .compiler import disable_compile
from .torch_internals import tensor_version
from .torch_internals.checkpoints import checkpoint_hook

# Each tensor that a run saved, with its version counter at that time.
type Saved = list[tuple[Tensor, int]]


@dataclass(slots=True, weakref_slot=True)
class _Slot:
    """Stands in for a saved tensor in the autograd graph."""

    tensor: Tensor | None
    version: int


class Tape:
    """Drops the tensors that are saved while it records, and recomputes them on first use.

    Args:
        recompute: Runs the function again, on a new tape, and returns that tape's :meth:`saved`.
    """

    def __init__(self, recompute: Callable[[], Saved]) -> None:
        self._recompute = recompute
        self._recorded: list[_Slot] = []
        # Only the graph owns the slots, so we don't keep tensors for branches that were discarded.
        self._slots: list[weakref.ref[_Slot]] = []

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Collect the tensors that are saved in this block, and drop them at its end."""
        try:
            with saved_tensors_hooks(self._pack, self._unpack):
                yield
        finally:
            for slot in self._recorded:
                slot.tensor = None
            self._slots = list(map(weakref.ref, self._recorded))
            self._recorded.clear()

    def signature(self) -> list[object]:
        """Describe the tensors recorded so far. Two runs must match to share their tensors."""
        return list(map(attrgetter("tensor.shape", "tensor.dtype"), self._recorded))

    def saved(self) -> Saved:
        """Return the tensors recorded so far."""
        return list(map(attrgetter("tensor", "version"), self._recorded))

    @checkpoint_hook
    @disable_compile
    def _pack(self, x: Tensor) -> _Slot:
        slot = _Slot(x, tensor_version(x))
        self._recorded.append(slot)
        return slot

    @disable_compile
    def _unpack(self, slot: _Slot) -> Tensor:
        if slot.tensor is None:
            self._refill()
        x = slot.tensor
        assert x is not None
        # Autograd skips this check for tensors that go through hooks.
        if tensor_version(x) != slot.version:
            raise RuntimeError(
                "one of the variables needed for gradient computation has been modified by an"
                " inplace operation. Use an out-of-place operation, e.g. y = y / n instead of"
                " y /= n."
            )
        if not self._recorded:  # While we record, the function may compute gradients itself.
            slot.tensor = None
        return x

    def _refill(self) -> None:
        for reference, saved in zip(self._slots, self._recompute(), strict=True):
            if (slot := reference()) is not None:
                slot.tensor, slot.version = saved
