"""Notes in a state dict which rank's part it holds, so that no other rank takes it for its own.

The note is in the metadata of the state dict, which ``torch.save`` keeps, and ``dict()`` drops.
An exchange drops the note too (see ``flatten.py``), because it moves the weights on purpose.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

NOTE = "rank_local"
SLICES = "slices"  # In its place, the state dict of a whole model has the sizes of the slices.
Origin = tuple[int, int]  # For example, (1, 4) stands for the second of four experts.


def without_origin(metadata: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the metadata of a state dict, which has a dict for each module, without the notes."""
    return {
        module: {key: x for key, x in notes.items() if key != NOTE}
        for module, notes in metadata.items()
    }
