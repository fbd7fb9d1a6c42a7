"""Defines the metadata that records a state dict's shard, so that no other rank loads it.

The record is in the state dict's metadata, which ``torch.save`` keeps, and ``dict()`` drops.
An exchange also drops it (see ``flatten.py``), because it moves the weights on purpose.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

PROVENANCE_KEY = "rank_local"
SLICE_SIZES_KEY = "slices"  # A full model's state dict records the sizes of the slices instead.
ShardId = tuple[int, int]  # For example, (1, 4) stands for the second of four experts.


def without_provenance(metadata: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the metadata of a state dict, which has a dict for each module, without provenance."""
    return {
        module: {key: x for key, x in fields.items() if key != PROVENANCE_KEY}
        for module, fields in metadata.items()
    }
