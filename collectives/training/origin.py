"""Notes in a state dict which rank's part it holds, so that no other rank takes it for its own.

The note is in the metadata of the state dict, which ``torch.save`` keeps, and ``dict()`` drops.

After ``ddp_spawn``, Lightning hands only rank 0's state dict to the main process. The note then
carries the other parts as well, and so does every state dict that the main process saves.
"""

from __future__ import annotations

import io
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

from ..errors import CheckpointError
from ..utils.reporting import rank_error
from ..utils.torch_internals import state_dict_metadata, with_metadata

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from ..exchange import Exchange
    from ..utils.reporting import Ranked
    from .selection import Place, Selection

_KEY = "rank_local"


class Origin(NamedTuple):
    """Which part some weights are.

    ``Origin(part=1, parts=4)`` marks the weights of the second of four experts. After
    ``ddp_spawn``, the main process has part 0, and ``carried`` holds the entries of all four.

    Args:
        part: The index of this part.
        parts: The number of different parts.
        carried: Either nothing, or the local entries of the state dict of every part. In part 0,
            ``None`` stands for an entry that the state dict itself has.
    """

    part: int
    parts: int
    carried: tuple[dict[str, Any], ...] = ()

    def local_state(self, part: int) -> dict[str, Any]:
        """Return the entries that turn the weights of part 0 into those of ``part``."""
        entries = self.carried[part]
        return {key: value for key, value in entries.items() if value is not None}

    def without(self, keys: Container[str]) -> Origin:
        """Drop the entries of part 0 that a module holds itself, where they may still change."""
        first, *others = self.carried
        first = dict(first)
        for key in first:
            if key in keys:
                first[key] = None
        return self._replace(carried=(first, *others))

    def as_metadata(self) -> dict[str, Any]:
        """Return the note, which consists of types that ``weights_only=True`` accepts."""
        return {_KEY: tuple(self)}

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any]) -> Origin | None:
        """Return the note in the metadata of a module, if there is one."""
        if _KEY not in metadata:
            return None
        return cls(*metadata[_KEY])


def split_state_dict(state_dict: Any) -> list[dict[str, Any]]:
    """Return the state dict of every part, if ``state_dict`` carries them, or an empty list."""
    metadata = state_dict_metadata(state_dict)
    origin = Origin.from_metadata(metadata)
    if origin is None or not origin.carried:
        return []
    state_dicts = []
    for part in range(origin.parts):
        note = Origin(part, origin.parts).as_metadata()
        own = with_metadata(state_dict, note)
        if part > 0:  # Part 0 may have entries that this part lacks.
            for key in origin.carried[0]:
                own.pop(key, None)
        own.update(origin.local_state(part))
        state_dicts.append(own)
    return state_dicts


def check_origin(origin: Origin | None, place: Place, selection: Selection, where: Ranked) -> None:
    """Raise if weights of this origin do not belong on this rank."""
    if origin is None:
        return
    if origin.part == place.part and origin.parts == place.parts:
        return
    if selection.independent and (place.parts == 1 or not origin.carried):
        return  # Any replica is a whole model.
    raise rank_error(
        where,
        selection.operation,
        f"the weights are part {origin.part} of {origin.parts} of a model, but this rank needs"
        f" part {place.part} of {place.parts}",
        "use as many ranks as in training, and give the checkpoint's directory to ckpt_path=,"
        " fabric.load or local_parts.load. To load these weights anyway, pass dict(state_dict) to"
        " load_state_dict of a new model",
        kind=CheckpointError,
    )


def gather_parts(selection: Selection, place: Place, exchange: Exchange) -> Origin:
    """Return this rank's origin, which on rank 0 carries every part. All ranks must call this."""
    file = io.BytesIO()
    is_first_copy = place.copies.position == 0
    if is_first_copy:
        torch.save(_local_entries(selection), file)
    own_bytes = np.frombuffer(file.getbuffer(), dtype=np.uint8)
    own = torch.from_numpy(own_bytes)
    gathered: Any = exchange.gather((own, len(own)), 0)
    if gathered is None:
        return Origin(place.part, place.parts)

    together, sizes = gathered
    carried = []
    for serialized in together.split(sizes):  # The first copies are in the order of their parts.
        if len(serialized) == 0:
            continue
        file = io.BytesIO(serialized.numpy().data)
        entries = torch.load(file, map_location="cpu", weights_only=True)
        carried.append(entries)
    return Origin(place.part, place.parts, carried=tuple(carried))


def _local_entries(selection: Selection) -> dict[str, Any]:
    """Return the entries of the state dict that belong to this rank's part."""
    tensors = selection.tensors()
    state_dict = selection.module.state_dict()
    # A tied tensor is local under each of its names. Extra state is known only by its key.
    keys = [key for key in state_dict if key in tensors or selection.includes(key)]
    return {key: state_dict[key] for key in keys}
