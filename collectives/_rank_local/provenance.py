"""Records which shard a state dict contains, so that the wrong rank can't load it by mistake.

This record is stored in the state dict's metadata, which ``torch.save`` preserves and ``dict()``
drops. Exchanges also drop the record (see ``flatten.py``), because a user who sends weights to
another rank intends to load them there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from .._utils.torch_internals import state_dict_metadata
from ..errors import CheckpointError

if TYPE_CHECKING:
    from collections.abc import Mapping

PROVENANCE_KEY = "rank_local"
SLICE_SIZES_KEY = "slices"  # A full model's state dict records the slice sizes instead.
VERSION_KEY = "rank_local_format"
FORMAT_VERSION = 1  # Raise this if an older release would misread the files that we write.
ShardId = tuple[int, int]  # For example, (1, 4) means the second of four experts.


def without_provenance(metadata: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return a copy of a state dict's metadata (one dict per module) with provenance removed."""
    return {
        module: {key: x for key, x in fields.items() if key != PROVENANCE_KEY}
        for module, fields in metadata.items()
    }


def check_version(metadata: Mapping[str, Any], operation: str) -> None:
    """Raise an error if a module's metadata is in a newer format. No version means format 1."""
    version = metadata.get(VERSION_KEY, 1)
    if version > FORMAT_VERSION:
        raise CheckpointError(
            f"{operation}: the checkpoint is in format {version}, but this version of"
            f" torch-collectives only reads up to format {FORMAT_VERSION}. Upgrade"
            " torch-collectives to load it."
        )


def check_file_version(checkpoint: Mapping[str, Any], path: object) -> None:
    """Raise an error if a checkpoint, or one of its state dicts, is in a newer format."""
    for value in (checkpoint, *checkpoint.values()):
        check_version(state_dict_metadata(value).get("", {}), f"cannot load {path}")
