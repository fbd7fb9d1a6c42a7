"""Records which shard a state dict contains, so that the wrong rank can't load it by mistake.

This record is stored in the state dict's metadata, which ``torch.save`` preserves and ``dict()``
drops. Exchanges also drop the record (see ``flatten.py``), because a user who sends weights to
another rank intends to load them there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

PROVENANCE_KEY = "rank_local"
SLICE_SIZES_KEY = "slices"  # A full model's state dict records the slice sizes instead.
ShardId = tuple[int, int]  # For example, (1, 4) means the second of four experts.


def without_provenance(metadata: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return a copy of a state dict's metadata (one dict per module) with provenance removed."""
    return {
        module: {key: x for key, x in fields.items() if key != PROVENANCE_KEY}
        for module, fields in metadata.items()
    }
