"""Detects writes that a gathered copy would lose.

In one process, ``numpy`` and ``as_subclass`` return an alias. For a sharded tensor, they can only
return a copy. That is equivalent until one of the two is modified and the other one is used.
"""

from __future__ import annotations

import weakref
import zlib
from typing import TYPE_CHECKING, Any, NamedTuple

from ...utils.torch_internals import watch_version
from .tensor import ShardedTensor, unsupported

if TYPE_CHECKING:
    from collections.abc import Callable

    from numpy.typing import NDArray
    from torch import Tensor, UntypedStorage


class _Copy(NamedTuple):
    reference: weakref.ref[Any]
    is_modified: Callable[[], bool]


# The key is the memory of the shard, which all views of a sharded tensor share.
_COPIES: weakref.WeakKeyDictionary[UntypedStorage, list[_Copy]] = weakref.WeakKeyDictionary()


def track_tensor(x: ShardedTensor, copy: Tensor) -> None:
    """Record that ``copy`` stands in for an alias of ``x``."""
    _track(x, _Copy(weakref.ref(copy.untyped_storage()), watch_version(copy)))


def track_array(x: ShardedTensor, array: NDArray[Any], copy: Tensor) -> None:
    """Record that ``array``, an alias of ``copy``, stands in for an alias of ``x``."""
    _track(x, _Copy(weakref.ref(array), _Checksum(array, copy).has_changed))


def check_copies(x: ShardedTensor, *, write: bool) -> None:
    """Raise if a copy of ``x`` has been modified, or if a write to ``x`` would miss one."""
    for copy in _COPIES.get(x._shard.local.untyped_storage(), ()) if _COPIES else ():
        if copy.is_modified() or (write and copy.reference() is not None):
            raise unsupported(
                x,
                "as_subclass and numpy return a copy, so an in-place operation cannot change both"
                " the copy and the original",
                "convert x.clone() or collectives.parallel.gather(x) instead of x",
            )


def _track(x: ShardedTensor, copy: _Copy) -> None:
    copies = _COPIES.setdefault(x._shard.local.untyped_storage(), [])
    copies[:] = [old for old in copies if old.reference() is not None or old.is_modified()]
    copies.append(copy)


class _Checksum:
    """Detects writes to an array, which has no version counter, without keeping it alive."""

    def __init__(self, array: NDArray[Any], copy: Tensor) -> None:
        self._copy: Tensor | None = copy
        self._original = self._latest = zlib.crc32(array.tobytes())
        weakref.finalize(array, self._release)

    def has_changed(self) -> bool:
        if self._copy is not None:
            self._latest = zlib.crc32(self._copy.numpy(force=True).tobytes())
        return self._latest != self._original

    def _release(self) -> None:
        self.has_changed()
        self._copy = None
