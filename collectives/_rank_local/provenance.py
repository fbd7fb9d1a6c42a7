"""Records which shard a state dict contains, so that the wrong rank can't load it by mistake.

The record is stored in the state dict's metadata, which little besides ``torch.save`` preserves.
That's enough if the shards have distinct names, since the wrong shard won't have the right keys.
Otherwise, the state dict also gets a *shard entry*, such as ``_rank_local_shard_1_of_4``. Only its
key matters, so the entry is unaffected by code that casts or averages a state dict's values.

Exchanges drop both records (see ``flatten.py``), because a user who sends weights to another rank
intends to load them there.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NoReturn, override

import torch
from torch import Tensor

from .._operations.pytrees.flatten import SHARD_KEY_PREFIX
from .._utils.reporting import see_docs
from .._utils.torch_internals import state_dict_metadata
from ..errors import CheckpointError

PROVENANCE_KEY = "rank_local"
SLICE_SIZES_KEY = "slices"  # A full model's state dict records the slice sizes instead.
VERSION_KEY = "rank_local_format"
FORMAT_VERSION = 1  # Raise this if an older release would misread the files that we write.
type ShardId = tuple[int, int]  # For example, (1, 4) means the second of four experts.


class ShardEntry(Tensor):
    """A shard entry's value, which stops ``torch.distributed.checkpoint`` from using the shard."""

    def __create_write_items__(self, *_: object) -> NoReturn:
        raise CheckpointError(
            "torch.distributed.checkpoint would only keep one shard of this rank_local model,"
            " because the shards' tensors have the same names. Save and load it with the Trainer,"
            " Fabric or model.rank_local_parameters instead. If each rank uses its own key or"
            f" directory, remove the state dict's {SHARD_KEY_PREFIX}* entry."
            f" {see_docs('howto/checkpoints.md#a-shards-state-dict')}"
        )

    __create_chunk_list__ = __create_write_items__  # Called when loading.

    @override
    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.as_subclass(Tensor).__reduce_ex__(protocol)  # Keep this class out of files.

    @override
    def __deepcopy__(self, memo: object) -> Tensor:
        return self.clone()  # The default doesn't support subclasses.


def new_shard_entry(device: torch.device | str) -> Tensor:
    """Return the value for a shard entry.

    It's empty so that it doesn't broadcast. Code that zips this state dict with one that has no
    entry then fails, instead of pairing up the wrong tensors.
    """
    return torch.empty(0, device=device).as_subclass(ShardEntry)


def shard_key(shard_id: ShardId) -> str:
    """Return the key of a shard's entry."""
    return f"{SHARD_KEY_PREFIX}{shard_id[0]}_of_{shard_id[1]}"


def pop_shard_ids(state_dict: dict[str, Any], prefix: str) -> list[ShardId]:
    """Remove a module's shard entries from a state dict, and return the shards to check."""
    pattern = re.compile(rf"{re.escape(prefix)}{SHARD_KEY_PREFIX}(\d+)_of_(\d+)")
    shard_ids = []
    for found in filter(None, map(pattern.fullmatch, list(state_dict))):
        del state_dict[found[0]]
        shard_ids.append((int(found[1]), int(found[2])))
    return shard_ids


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
