"""Tracks which shard a module contains, through ``state_dict`` and ``load_state_dict``.

A state dict's metadata identifies what it contains (see ``provenance.py``)::

    metadata                  the state dict contains      when loading it, the module
    PROVENANCE_KEY: (1, 4)    the second of four shards    checks that this is its shard
    SLICE_SIZES_KEY: sizes    the full model, from a file  extracts its shard
    PROVENANCE_KEY: model_id  all shards, after ddp_spawn  loads shard 0 and stores the others

We need the last kind because ``ddp_spawn`` only returns rank 0's state dict to the main process.
The main process's module keeps all the shards until it's saved or sent to a new set of ranks.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Size, Tensor
from torch import distributed as dist

from .._group_exchanges import simulated_rank
from .._operations.pytrees.flatten import SHARD_KEY_PREFIX, is_shard_key
from .._utils.pickling import pickled_class
from .._utils.reporting import rank_error
from ..errors import CheckpointError
from ..exchange import Exchange
from .checkpoint_file import gather_full_checkpoint, select_local_checkpoint
from .grad_hooks import GradHooks
from .provenance import (
    FORMAT_VERSION,
    PROVENANCE_KEY,
    SLICE_SIZES_KEY,
    VERSION_KEY,
    ShardId,
    check_version,
    new_shard_entry,
    pop_shard_ids,
    shard_key,
)
from .resharding import (
    BY_SHARD_HINT,
    FULL_MODEL,
    Resharder,
    describe_shards,
    first_replica,
    is_by_shard,
)
from .selection import Selection, ShardPlacement

type StateDict = dict[str, Any]


@pickled_class("weights_state")
@dataclass
class WeightsState:
    """Tracks which shard a ``rank_local`` module's weights belong to, and where they came from.

    Args:
        selection: The rank-local tensors.
        exchange: The Exchange used for communication between steps.
        shard_id: The shard that the weights belong to, once we know.
        shard_shapes: The rank-local tensors' shapes when they were last known to be a shard.
        is_new: Whether the weights have never been used in a run or resumed from an earlier one.
        model_id: Identifies the module. Copies have the same ID, even in other processes.
        all_shards: Every shard's entries, after a ``ddp_spawn`` run.
        is_returning: Whether this rank is about to return ``all_shards`` to the main process.
        has_common_names: Whether multiple shards have a rank-local tensor with the same name.
    """

    selection: Selection
    exchange: Exchange
    shard_id: ShardId | None = None
    shard_shapes: dict[str, Size] | None = None
    is_new: bool = True
    model_id: str = field(default_factory=lambda: uuid.uuid4().hex)
    all_shards: StateDict = field(default_factory=dict)
    is_returning: bool = False
    has_common_names: bool = False

    @property
    def is_shard(self) -> bool:
        """Whether the module is missing other ranks' weights. False for independent replicas."""
        if self.selection.independent:
            return False
        if self.all_shards:
            return True
        # Loading new values doesn't turn a shard into a full model. But if the names or shapes
        # changed, the user may have added the missing tensors.
        return self.shard_shapes is not None and self.shard_shapes == self._shapes()

    def set_shard_id(self, shard_id: ShardId | None) -> None:
        """Record which shard the module contains, or ``None`` if that's unknown."""
        self.shard_id = shard_id
        if shard_id is not None:
            self.shard_shapes = self._shapes()

    def _shapes(self) -> dict[str, Size]:
        # Use .data, because a lazy parameter doesn't have a shape yet.
        return {name: x.data.shape for name, x in self.selection.tensors().items()}

    def check_shard_id(self, shard_id: ShardId | None, placement: ShardPlacement) -> None:
        """Raise if the weights of shard ``shard_id`` don't belong on this rank."""
        # An independent replica is a full model, so it can go on any rank.
        if shard_id is None or shard_id == placement.shard_id or self.selection.independent:
            return
        raise rank_error(
            self.exchange,
            self.selection.operation,
            f"the weights belong to shard {shard_id[0]} of {shard_id[1]}, but this rank needs"
            f" shard {placement.shard} of {placement.num_shards}",
            "Save a checkpoint on all ranks with the Trainer, fabric.save or"
            " rank_local_parameters.save, then load that file into a new model. To replace this"
            " rank's shard with a copy of the other shard's weights, pass dict(state_dict) to"
            f" load_state_dict, after removing any {SHARD_KEY_PREFIX}* entry.",
            kind=CheckpointError,
        )

    # ---- start and end of a run ------------------------------------------------------------------

    def load_local_shard(self, resharder: Resharder) -> None:
        """Load this rank's shard from ``all_shards``, which a ``ddp_spawn`` run leaves behind.

        If there are no stored shards, check that the module already contains this rank's shard.
        """
        self.has_common_names = resharder.has_common_names
        if self.all_shards and resharder.placement.num_shards > 1:
            full = {"": self.all_shards}
            local = select_local_checkpoint(self.exchange, resharder, full, {"": FULL_MODEL})
            self.all_shards = {}
            self.selection.module.load_state_dict(local[""], strict=False)
        elif self.all_shards and not self.selection.independent:
            problem = "after ddp_spawn, the main process cannot run the sharded model on its own"
            hint = "Save a checkpoint and load it into a new model."
            raise rank_error(
                self.exchange, self.selection.operation, problem, hint, kind=CheckpointError
            )
        else:
            self.check_shard_id(self.shard_id, resharder.placement)

    def gather_all_shards(self) -> None:
        """Gather every shard into rank 0's state dict. All ranks must call this."""
        resharder = Resharder(self.selection, self.exchange)
        local = {"": self.selection.module.state_dict()}
        full = gather_full_checkpoint(self.exchange, resharder, local, {"": FULL_MODEL}).get("", {})
        self.all_shards = {key: x for key, x in full.items() if key in resharder.shard_sizes}
        self.is_returning = True

    # ---- state dicts -----------------------------------------------------------------------------

    def after_state_dict(
        self, state_dict: StateDict, prefix: str, metadata: dict[str, Any]
    ) -> None:
        """Record in a new state dict which shard it contains.

        After a ``ddp_spawn`` run, add every shard's entries (``all_shards``) to the state dict
        instead.
        """
        if self.all_shards and (self.is_returning or not dist.is_initialized()):
            state_dict.update({prefix + key: value for key, value in self.all_shards.items()})
            metadata[PROVENANCE_KEY] = self.model_id
        elif self.shard_id is not None:
            metadata[PROVENANCE_KEY] = self.shard_id
            if self.has_common_names and not self.selection.independent:
                self._add_shard_entry(state_dict, prefix, shard_key(self.shard_id))
        if PROVENANCE_KEY in metadata:
            metadata[VERSION_KEY] = FORMAT_VERSION

    def _add_shard_entry(self, state_dict: StateDict, prefix: str, key: str) -> None:
        module = self.selection.module
        device = next((x.device for x in module.parameters()), "cpu")
        state_dict[prefix + key] = new_shard_entry(device)
        vars(module)[key] = None  # PyTorch's get_state_dict looks up each key as an attribute.

    def before_load(
        self,
        state_dict: StateDict,
        prefix: str,
        metadata: Mapping[str, Any],
        grad_hooks: GradHooks | None,
    ) -> StateDict:
        """Return the values the module should load, and record which shard they belong to."""
        check_version(metadata, "load_state_dict")
        provenance = metadata.get(PROVENANCE_KEY)
        if shard_ids := pop_shard_ids(state_dict, prefix):
            provenance = _only_shard(shard_ids)
            self.has_common_names = True
        if provenance is not None:
            self.is_new = False
        if provenance == self.model_id:
            self.shard_id = None
            return self._keep_all_shards(state_dict, prefix)
        shard_id = provenance if isinstance(provenance, tuple) else None
        is_merged = SLICE_SIZES_KEY in metadata or isinstance(provenance, str)
        if is_merged or any(map(is_by_shard, state_dict.values())):
            state_dict, shard_id = self._extract_shard(
                state_dict, prefix, metadata.get(SLICE_SIZES_KEY, {})
            )
            # A shard ID of (0, 1) means that we're loading the file as one unsharded model, but
            # some of its rank-local tensors are missing from this module or have a different shape.
            if shard_id == (0, 1):
                if self.is_shard:
                    return state_dict  # Keep the module's current shard ID.
                shard_id = None
        self._accept_shard_id(shard_id, state_dict, prefix, grad_hooks)
        return state_dict

    def _accept_shard_id(
        self,
        shard_id: ShardId | None,
        state_dict: StateDict,
        prefix: str,
        grad_hooks: GradHooks | None,
    ) -> None:
        """Check that a state dict has the right shard, or defer that until we know our rank."""
        local_names = filter(self.selection.includes, self.selection.module.state_dict())
        is_loaded = [prefix + name in state_dict for name in local_names if not is_shard_key(name)]
        if not any(is_loaded):
            return
        self.all_shards = {}
        # A custom training loop never calls end_run(), so grad_hooks may outlive the process group.
        if grad_hooks is not None and not (self.shard_id and is_single_process()):
            self.check_shard_id(shard_id, grad_hooks.placement)
        elif shard_id is not None or all(is_loaded):
            self.set_shard_id(shard_id)

    def _extract_shard(
        self, full: StateDict, prefix: str, slices: Mapping[str, list[int]]
    ) -> tuple[StateDict, ShardId | None]:
        """Extract this rank's shard from a full-model checkpoint, and return it with its ID.

        This supports ``load_from_checkpoint``. That method might only be called on some ranks, so
        we can't use a :class:`Resharder`, which all ranks have to construct together.
        """
        selection = self.selection
        shard, num_shards = 0, 1
        # Without a process group, load as a single shard. We can't query the Exchange's rank in
        # that case, because under a launcher, doing so raises an error until the group exists.
        if dist.is_initialized():
            shard, num_shards, _ = selection.find_placement(self.exchange)
        entries = selection.entries()
        dims = selection.find_dims()
        divided = {}
        for key, value in full.items():
            name = key.removeprefix(prefix)
            x = entries.get(name)
            sizes = slices.get(name, [])
            if name not in entries and num_shards > 1 and selection.includes(name):
                continue  # Only other shards have this name.
            self.has_common_names |= is_by_shard(value) or bool(sizes)
            if is_by_shard(value):
                divided[key] = self._select_shard(key, value, shard, num_shards)
            elif len(sizes) == num_shards and id(x) in dims:
                divided[key] = _select_slice(value, x, dims[id(x)], sizes, shard)
            else:
                divided[key] = value
        local = [key for key in full if selection.includes(key.removeprefix(prefix))]
        if all(_fits(full[key], entries.get(key.removeprefix(prefix))) for key in local):
            return divided, None
        return divided, (shard, num_shards)

    def _select_shard(self, key: str, value: dict[str, Any], shard: int, num_shards: int) -> Any:
        """Return one shard's value from a per-shard entry."""
        if value["num_shards"] == num_shards:
            return value["by_shard"][shard]
        if self.selection.independent and num_shards == 1:
            return first_replica(value)
        raise CheckpointError(f"load_state_dict: {describe_shards(key, value)}. {BY_SHARD_HINT}")

    def _keep_all_shards(self, full: StateDict, prefix: str) -> StateDict:
        """Set aside the entries that don't fit in the module, and return shard 0's entries.

        The entries we set aside go into ``all_shards``. Shard 0's tensors in those entries share
        memory with the module's tensors, so they reflect any later changes to the weights.
        """
        self.all_shards = {}  # Otherwise, entries() would include shards from an earlier run.
        entries = self.selection.entries()
        dims = self.selection.find_dims()
        first = {}
        for key, value in full.items():
            name = key.removeprefix(prefix)
            x: Any = entries.get(name)
            if name not in entries:
                self.all_shards[name] = value
            elif is_by_shard(value):
                self.all_shards[name] = _with_first_shard(value, x)
                first[key] = value["by_shard"].get(0, x)
            elif id(x) in dims and value.shape != x.shape:
                self.all_shards[name] = value
                dim = dims[id(x)]
                x.data = value.narrow(dim, 0, x.size(dim))  # Share memory. Loading would only copy.
                first[key] = x.data
            else:
                first[key] = value
        return first


def is_single_process() -> bool:
    """Return whether this is the only rank. Avoids the adapter, which may raise after the job."""
    if dist.is_initialized():
        return dist.get_world_size() == 1
    return simulated_rank.adapter is None


def _only_shard(shard_ids: list[ShardId]) -> ShardId:
    if len(shard_ids) > 1:
        raise CheckpointError(
            f"load_state_dict: the state dict mixes shards {sorted(x for x, _ in shard_ids)}, whose"
            " tensors have the same names and overwrote each other. Save the model with the"
            " Trainer, fabric.save or rank_local_parameters.save instead."
        )
    return shard_ids[0]


def _fits(value: object, current: object) -> bool:
    """Return whether the module's tensor, ``current``, exists and has ``value``'s shape."""
    return current is not None and getattr(value, "shape", None) == getattr(current, "shape", None)


def _select_slice(value: Tensor, current: Any, dim: int, sizes: list[int], shard: int) -> Any:
    """Return one shard's slice of ``value``.

    If ``value`` already has ``current``'s shape or isn't the full tensor, return it unchanged.
    """
    if value.shape != current.shape and value.size(dim) == sum(sizes):
        return value.split(sizes, dim)[shard]
    return value


def _with_first_shard(value: dict[str, Any], current: object) -> dict[str, Any]:
    """Return a copy of a per-shard entry that uses the module's own tensor as shard 0."""
    if isinstance(current, Tensor) and 0 in value["by_shard"]:
        return {**value, "by_shard": {**value["by_shard"], 0: current.detach()}}
    return value
