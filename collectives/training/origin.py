"""Notes in a state dict which rank's part it holds, so that no other rank takes it for its own.

The note is in the metadata of the state dict, which ``torch.save`` keeps, and ``dict()`` drops.

After ``ddp_spawn``, Lightning hands only rank 0's state dict to the main process. The note then
carries the other parts as well, and so does every state dict that the main process saves.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from ..utils.torch_internals import state_dict_metadata, with_metadata

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

_KEY = "rank_local"


class Origin(NamedTuple):
    """Which part some weights are.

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
        return {key: value for key, value in self.carried[part].items() if value is not None}

    def without(self, keys: Container[str]) -> Origin:
        """Drop the entries of part 0 that a module holds itself, where they may still change."""
        first, *others = self.carried
        first = {key: None if key in keys else value for key, value in first.items()}
        return self._replace(carried=(first, *others))

    def as_metadata(self) -> dict[str, Any]:
        """Return the note, which consists of types that ``weights_only=True`` accepts."""
        return {_KEY: tuple(self)}

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any]) -> Origin | None:
        """Return the note in the metadata of a module, if there is one."""
        return cls(*metadata[_KEY]) if _KEY in metadata else None


def split_state_dict(state_dict: Any) -> list[dict[str, Any]]:
    """Return the state dict of every part, if ``state_dict`` carries them, or an empty list."""
    origin = Origin.from_metadata(state_dict_metadata(state_dict))
    if origin is None or not origin.carried:
        return []
    state_dicts = []
    for part in range(origin.parts):
        own = with_metadata(state_dict, Origin(part, origin.parts).as_metadata())
        if part > 0:
            for key in origin.carried[0]:
                own.pop(key, None)
        own.update(origin.local_state(part))
        state_dicts.append(own)
    return state_dicts
