"""Notes in a state dict which rank's part it holds, so that no other rank takes it for its own.

The note is in the metadata of the state dict, which ``torch.save`` keeps, and ``dict()`` drops.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ..._utils.reporting import rank_error
from ...errors import CheckpointError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from ..._utils.reporting import Ranked
    from .selection import Place, Selection

NOTE = "rank_local"
SLICES = "slices"  # In its place, the state dict of a whole model has the sizes of the slices.
Origin = tuple[int, int]  # For example, (1, 4) stands for the second of four experts.


def without_origin(metadata: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the metadata of a state dict, which has a dict for each module, without the notes."""
    return {
        module: {key: x for key, x in notes.items() if key != NOTE}
        for module, notes in metadata.items()
    }


def check_origin(origin: Origin | None, place: Place, selection: Selection, where: Ranked) -> None:
    """Raise if weights of this origin do not belong on this rank."""
    # Any replica is a whole model.
    if origin is None or origin == (place.part, place.parts) or selection.independent:
        return
    raise rank_error(
        where,
        selection.operation,
        f"the weights are part {origin[0]} of {origin[1]} of a model, but this rank needs"
        f" part {place.part} of {place.parts}",
        "save on all ranks with the Trainer, fabric.save or local_parts.save, and load that file"
        " into a new model. To load these weights anyway, pass dict(state_dict) to load_state_dict",
        kind=CheckpointError,
    )
