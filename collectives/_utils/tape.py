"""Holds the tensors that one run of a function saves for backward, so that they can be recomputed.

This is the core of an activation checkpoint. ``torch.utils.checkpoint`` also supports stopping
early, selective recomputation and debugging, and its bookkeeping for each saved tensor takes longer
than a small layer does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import attrgetter

from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from .torch_internals import tensor_version


class Tape:
    """Replaces each saved tensor in the autograd graph by its position in a list.

    Args:
        recompute: Runs the function again and returns that run's :meth:`intact_tensors`.
    """

    def __init__(self, recompute: Callable[[], dict[int, Tensor | None]]) -> None:
        self._recompute = recompute
        self._recorded: list[Tensor] = []
        self._versions: list[int] = []
        self._recomputed: dict[int, Tensor | None] = {}

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Collect the tensors that are saved in this block, and drop them at its end."""
        try:
            with saved_tensors_hooks(self._pack, self._unpack):
                yield
        finally:
            self._recorded.clear()

    def signature(self) -> list[object]:
        """Describe the tensors recorded so far. Two runs must match to share their tensors."""
        return list(map(attrgetter("shape", "dtype"), self._recorded))

    def intact_tensors(self) -> dict[int, Tensor | None]:
        """Return the recorded tensors by position, with ``None`` for those modified in place."""
        pairs = enumerate(zip(self._recorded, self._versions, strict=True))
        return {i: x if tensor_version(x) == version else None for i, (x, version) in pairs}

    def _pack(self, x: Tensor) -> int:
        self._recorded.append(x)
        self._versions.append(tensor_version(x))
        return len(self._recorded) - 1

    def _unpack(self, position: int) -> Tensor:
        if self._recorded:  # The function is computing a gradient itself.
            return self._recorded[position]
        if position not in self._recomputed:
            self._recomputed = self._recompute()
        x = self._recomputed.pop(position)
        if x is None:
            # Autograd skips this check for tensors that go through hooks.
            raise RuntimeError(
                "one of the variables needed for gradient computation has been modified by an"
                " inplace operation. Use an out-of-place operation, e.g. y = y / n instead of"
                " y /= n."
            )
        return x
