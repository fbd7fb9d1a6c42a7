"""Serializes per-rank state, so that rank 0 can store it without unpickling it."""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pickle import UnpicklingError
from typing import Any

import numpy as np
import torch
from torch import Tensor

from .._utils.torch_internals import pytree
from .file_io import temporary_sibling


def serialize(value: object) -> Tensor:
    """Serialize with ``torch.save``, producing the same bytes regardless of this rank's device."""
    file = io.BytesIO()
    if any(isinstance(x, Tensor) and not x.is_cpu for x in pytree.tree_leaves(value)):
        value = pytree.tree_map_only(Tensor, lambda x: x if x.is_meta else x.cpu(), value)
    torch.save(value, file)
    return torch.from_numpy(np.frombuffer(file.getbuffer(), dtype=np.uint8))


def deserialize(serialized: Tensor, *, weights_only: bool) -> Any:
    """Undo :func:`serialize`, and put all tensors on the CPU."""
    file = io.BytesIO(serialized.cpu().numpy().data)
    return torch.load(file, map_location="cpu", weights_only=weights_only, mmap=False)


def deserialize_like_file(
    serialized: Tensor, path: str, read: Callable[..., Any], options: Mapping[str, Any]
) -> Any:
    """Deserialize a value from the file at ``path``, trusting it no more than the file itself.

    We can't ask ``read`` whether it trusts files, because that depends on the Lightning version and
    the ``CheckpointIO``, which may go by the location. So if a value needs trust, we let ``read``
    open it as a temporary file in the same directory.
    """
    weights_only = options.get("weights_only")
    try:
        return deserialize(serialized, weights_only=weights_only is not False)
    except UnpicklingError:
        if weights_only:
            raise
        with suppress(OSError), temporary_sibling(path, serialized.cpu().numpy().data) as sibling:
            return read(sibling, **options)
        raise  # The directory is read-only.


def needs_trust(value: object) -> bool:
    """Return whether ``torch.load`` would reject ``value`` with ``weights_only=True``."""
    try:
        deserialize(serialize(value), weights_only=True)
    except UnpicklingError:
        return True
    return False


class Sealed:
    """A peer's serialized value, which turns back into that value when a trusted file is loaded."""

    def __init__(self, serialized: Tensor) -> None:
        self._serialized = serialized

    def __reduce__(self) -> tuple[object, ...]:
        load = partial(torch.load, map_location="cpu", weights_only=False, mmap=False)
        return load, (io.BytesIO(self._serialized.numpy().data),)
