"""Detects writes that a conversion to NumPy would lose.

In one process, the array is an alias of the tensor. For a sharded tensor, it can only be a copy.
That is equivalent until one of the two is modified and the other one is used.
"""

from __future__ import annotations

import weakref
import zlib
from typing import TYPE_CHECKING, Any

from .tensor import ShardedTensor, unsupported

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from torch import Tensor, UntypedStorage


class _Copy:
    """Watches an array, which has no version counter, without keeping it alive."""

    def __init__(self, array: NDArray[Any], tensor: Tensor) -> None:
        self.tensor: Tensor | None = tensor
        self._original = self._latest = zlib.crc32(array.tobytes())
        weakref.finalize(array, self._release)

    def is_modified(self) -> bool:
        if self.tensor is not None:
            self._latest = zlib.crc32(self.tensor.numpy(force=True).tobytes())
        return self._latest != self._original

    def _release(self) -> None:
        self.is_modified()
        self.tensor = None


# The key is the memory of the shard, which all views of a sharded tensor share.
_COPIES: weakref.WeakKeyDictionary[UntypedStorage, list[_Copy]] = weakref.WeakKeyDictionary()


def track_array(x: ShardedTensor, array: NDArray[Any], tensor: Tensor) -> None:
    """Record that ``array``, an alias of ``tensor``, stands in for an alias of ``x``."""
    copies = _COPIES.setdefault(x._shard.local.untyped_storage(), [])
    copies[:] = [copy for copy in copies if copy.tensor is not None] + [_Copy(array, tensor)]


def check_copies(x: ShardedTensor, *, write: bool) -> None:
    """Raise if a copy of ``x`` has been modified, or if a write to ``x`` would miss one."""
    for copy in _COPIES.get(x._shard.local.untyped_storage(), ()) if _COPIES else ():
        if copy.is_modified() or (write and copy.tensor is not None):
            raise unsupported(
                x,
                "numpy() returns a copy, so an in-place operation cannot change both the array and"
                " the tensor",
                "convert x.clone() or collectives.parallel.gather(x) instead of x",
            )
