"""Measures the peak memory used by tensors created within a block, on any device."""

from __future__ import annotations

import weakref
from typing import Any

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class LiveMemory(TorchDispatchMode):
    """Tracks every new storage until it's freed, whether or not autograd saves it.

    Unlike saved tensor hooks, this also sees gradients and tensors recomputed by activation
    checkpointing.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.live_bytes = 0
        self.peak_bytes = 0

    def __torch_dispatch__(
        self, operator: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = operator(*args, **(kwargs or {}))
        inputs = [x for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor)]
        # Compare identities, because every meta storage has the same address.
        known = {id(x.untyped_storage()) for x in inputs}
        for output in tree_leaves(result):
            if not isinstance(output, Tensor):
                continue
            storage = output.untyped_storage()
            if id(storage) not in known:
                known.add(id(storage))
                self.live_bytes += storage.nbytes()
                weakref.finalize(storage, self._release, storage.nbytes())
        self.peak_bytes = max(self.peak_bytes, self.live_bytes)
        return result

    def _release(self, nbytes: int) -> None:
        self.live_bytes -= nbytes
