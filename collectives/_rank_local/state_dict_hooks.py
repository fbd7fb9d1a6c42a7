"""Tracks which shard a module contains, through ``state_dict`` and ``load_state_dict``.

The metadata of a state dict tells what it is (see ``provenance.py``)::

    metadata                  the state dict has           on loading it, the module
    PROVENANCE_KEY: (1, 4)    the second of four shards    checks that this is its shard
    SLICE_SIZES_KEY: sizes    the full model, from a file  extracts its shard
    PROVENANCE_KEY: model_id  all shards, after ddp_spawn  loads shard 0 and stores the others

The last kind exists because ``ddp_spawn`` returns only the state dict of rank 0 to the main
process. The module there stores all shards until it is saved, or is sent to new ranks.
"""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from torch import Size, Tensor
from torch import distributed as dist

from .._group_exchanges import simulated_rank
from .._utils.reporting import rank_error
from ..errors import CheckpointError
from .checkpoint_file import gather_full_checkpoint, select_local_checkpoint
from .provenance import PROVENANCE_KEY, SLICE_SIZES_KEY, ShardId
from .resharding import (
    BY_SHARD_HINT,
    FULL_MODEL,
    Resharder,
    describe_shards,
    first_replica,
    is_by_shard,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from ..exchange import Exchange
    from .grad_hooks import GradHooks
    from .selection import Selection, ShardPlacement

    StateDict = dict[str, Any]


@dataclass
class WeightsState:
    """What is known about the values that a marked module holds.

    Args:
        selection: The local tensors.
        exchange: The Exchange for traffic between steps.
        shard_id: Which shard the values are, once that is known.
        shard_shapes: The shapes of the local tensors when they were last known to be a shard.
        is_new: Whether the values have been neither used in a run nor resumed.
        model_id: Identifies the module. Its copies keep it, also in other processes.
        all_shards: After ``ddp_spawn``, the entries of all shards.
        is_returning: Whether this rank is about to return ``all_shards`` to the main process.
    """

    selection: Selection
    exchange: Exchange
    shard_id: ShardId | None = None
    shard_shapes: dict[str, Size] | None = None
    is_new: bool = True
    model_id: str = field(default_factory=lambda: uuid.uuid4().hex)
    all_shards: StateDict = field(default_factory=dict)
    is_returning: bool = False

    @property
    def is_shard(self) -> bool:
        """Whether the module lacks what other ranks hold. Any replica is a full model."""
        if self.selection.independent:
            return False
        if self.all_shards:
            return True
        # Loading new values does not make a shard a full model. But if the names or shapes have
        # changed, the user may have added the missing tensors.
        return self.shard_shapes is not None and self.shard_shapes == self._shapes()

    def set_shard_id(self, shard_id: ShardId | None) -> None:
        """Record which shard the module holds. ``None`` means that no shard is known."""
        self.shard_id = shard_id
        if shard_id is not None:
            self.shard_shapes = self._shapes()

    def _shapes(self) -> dict[str, Size]:
        # A lazy parameter has no shape yet, but its data does.
        return {name: x.data.shape for name, x in self.selection.tensors().items()}

    def check_shard_id(self, shard_id: ShardId | None, placement: ShardPlacement) -> None:
        """Raise if the weights of shard ``shard_id`` don't belong on this rank."""
        # Any replica is a full model.
        if (
            shard_id is None
            or shard_id == (placement.shard, placement.num_shards)
            or self.selection.independent
        ):
            return
        raise rank_error(
            self.exchange,
            self.selection.operation,
            f"the weights are part {shard_id[0]} of {shard_id[1]} of a model, but this rank needs"
            f" part {placement.shard} of {placement.num_shards}",
            "save on all ranks with the Trainer, fabric.save or rank_local_parameters.save, and"
            " load that file into a new model. To load these weights anyway, pass dict(state_dict)"
            " to load_state_dict",
            kind=CheckpointError,
        )

    # ---- at the start and the end of a run -------------------------------------------------------

    def load_local_shard(self, resharder: Resharder) -> None:
        """Give this rank its shard after ``ddp_spawn``, or raise if it holds a different shard."""
        if self.all_shards and resharder.placement.num_shards > 1:
            full = {"": self.all_shards}
            local = select_local_checkpoint(self.exchange, resharder, full, {"": FULL_MODEL})
            self.all_shards = {}
            self.selection.module.load_state_dict(local[""], strict=False)
        elif self.all_shards and not self.selection.independent:
            problem = "after ddp_spawn, the main process cannot run the model by itself"
            hint = "save a checkpoint, and load it into a new model"
            raise rank_error(
                self.exchange, self.selection.operation, problem, hint, kind=CheckpointError
            )
        else:
            self.check_shard_id(self.shard_id, resharder.placement)

    def gather_all_shards(self) -> None:
        """Send every shard to rank 0, whose state dict then has them. All ranks must call this."""
        resharder = Resharder(self.selection, self.exchange)
        local = {"": self.selection.module.state_dict()}
        full = gather_full_checkpoint(self.exchange, resharder, local, {"": FULL_MODEL}).get("", {})
        self.all_shards = {key: x for key, x in full.items() if key in resharder.shard_sizes}
        self.is_returning = True

    # ---- state dicts -----------------------------------------------------------------------------

    def after_state_dict(
        self, state_dict: StateDict, prefix: str, metadata: dict[str, Any]
    ) -> None:
        """As torch's hook, record which shard a state dict is, or add ``all_shards`` to it."""
        if self.all_shards and (self.is_returning or not dist.is_initialized()):
            state_dict.update({prefix + key: value for key, value in self.all_shards.items()})
            metadata[PROVENANCE_KEY] = self.model_id
        elif self.shard_id is not None:
            metadata[PROVENANCE_KEY] = self.shard_id

    def before_load(
        self,
        state_dict: StateDict,
        prefix: str,
        metadata: Mapping[str, Any],
        grad_hooks: GradHooks | None,
    ) -> StateDict:
        """Return what the module should load of a state dict, and record what it will then hold."""
        provenance = metadata.get(PROVENANCE_KEY)
        if provenance is not None:
            self.is_new = False
        if provenance == self.model_id:
            self.shard_id = None
            return self._keep_all_shards(state_dict, prefix)
        shard_id = provenance if isinstance(provenance, tuple) else None
        if SLICE_SIZES_KEY in metadata or any(map(is_by_shard, state_dict.values())):
            state_dict, shard_id = self._extract_shard(
                state_dict, prefix, metadata.get(SLICE_SIZES_KEY, {})
            )
            # There is one shard, but the file's local tensors do not all fit it.
            if shard_id == (0, 1):
                if self.is_shard:
                    return state_dict  # So the module remains the shard that it is.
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
        """Check which shard a state dict is, or remember that until the rank is known."""
        local_names = filter(self.selection.includes, self.selection.module.state_dict())
        is_loaded = [prefix + name in state_dict for name in local_names]
        if not any(is_loaded):
            return
        self.all_shards = {}
        # A plain training loop never ends its run, so its hooks may outlive the process group.
        if grad_hooks is not None and not (self.shard_id and is_single_process()):
            self.check_shard_id(shard_id, grad_hooks.placement)
        elif shard_id is not None or all(is_loaded):
            self.set_shard_id(shard_id)

    def _extract_shard(
        self, full: StateDict, prefix: str, slices: Mapping[str, list[int]]
    ) -> tuple[StateDict, ShardId | None]:
        """Return this rank's shard of a checkpoint's full model, and the shard's ID.

        This is for ``load_from_checkpoint``. Perhaps only some ranks call that method, so the ranks
        cannot build a :class:`Resharder` together.
        """
        selection = self.selection
        shard, num_shards = 0, 1
        # Without a process group, load as a single shard. The Exchange cannot be asked for its rank
        # then, because it raises under a launcher until the group exists.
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
        """Return one shard's value of an entry that is stored by shard."""
        if value["num_shards"] == num_shards:
            return value["by_shard"][shard]
        if self.selection.independent:
            return first_replica(value)
        raise CheckpointError(f"load_state_dict: {describe_shards(key, value)}; {BY_SHARD_HINT}")

    def _keep_all_shards(self, full: StateDict, prefix: str) -> StateDict:
        """Keep the entries that the module cannot hold, and return the entries of shard 0.

        In each entry that is kept, shard 0 shares the module's memory, so it follows later changes.
        """
        self.all_shards = {}  # Otherwise, entries() would include the shards of an earlier run.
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
                x.data = value.narrow(dim, 0, x.size(dim))  # Loading alone would only copy it.
                first[key] = x.data
            else:
                first[key] = value
        return first


def is_single_process() -> bool:
    """Return whether this process has no other ranks. After the job, an adapter may raise."""
    if dist.is_initialized():
        return dist.get_world_size() == 1
    return simulated_rank.adapter is None


def _fits(value: object, current: object) -> bool:
    """Return whether the module holds all of an entry of the file."""
    return current is not None and getattr(value, "shape", None) == getattr(current, "shape", None)


def _select_slice(value: Tensor, current: Any, dim: int, sizes: list[int], shard: int) -> Any:
    """Return one shard's slice, unless ``value`` already fits or isn't the full tensor."""
    if value.shape != current.shape and value.size(dim) == sum(sizes):
        return value.split(sizes, dim)[shard]
    return value


def _with_first_shard(value: dict[str, Any], current: object) -> dict[str, Any]:
    """Return an entry that is stored by shard, with the module's own tensor as shard 0."""
    if isinstance(current, Tensor) and 0 in value["by_shard"]:
        return {**value, "by_shard": {**value["by_shard"], 0: current.detach()}}
    return value
