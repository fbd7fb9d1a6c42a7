"""Follows which part a module holds, through ``state_dict`` and ``load_state_dict``.

The metadata of a state dict tells what it is (see ``provenance.py``)::

    metadata            the state dict has            on loading it, the module
    NOTE: (1, 4)        the second of four parts      checks that this is its part
    SLICES: the sizes   the whole model, from a file  takes its own part
    NOTE: its lineage   all parts, after ddp_spawn    takes part 0, and carries the others

The last kind exists because ``ddp_spawn`` returns only the state dict of rank 0 to the main
process. The module there carries all parts until it is saved, or is sent to new ranks.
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
from .checkpoint_file import gather_whole, select_own
from .provenance import NOTE, SLICES, Origin
from .resharding import (
    BY_PART_HINT,
    WHOLE_MODEL,
    Catalog,
    describe_parts,
    first_replica,
    is_by_part,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from ..exchange import Exchange
    from .grad_hooks import Run
    from .selection import Place, Selection

    StateDict = dict[str, Any]


@dataclass
class Weights:
    """What is known about the values that a marked module holds.

    Args:
        selection: The local tensors.
        exchange: The Exchange for traffic between steps.
        origin: Which part the values are, once that is known.
        part_shapes: The shapes of the local tensors when they were last known to be a part.
        is_new: Whether the values have been neither used in a run nor resumed.
        lineage: Identifies the module. Its copies keep it, also in other processes.
        carried: After ``ddp_spawn``, the entries of all parts.
        is_returning: Whether this rank is about to return ``carried`` to the main process.
    """

    selection: Selection
    exchange: Exchange
    origin: Origin | None = None
    part_shapes: dict[str, Size] | None = None
    is_new: bool = True
    lineage: str = field(default_factory=lambda: uuid.uuid4().hex)
    carried: StateDict = field(default_factory=dict)
    is_returning: bool = False

    @property
    def is_part(self) -> bool:
        """Whether the module lacks what other ranks hold. Any replica is a whole model."""
        if self.selection.independent:
            return False
        if self.carried:
            return True
        # Loading new values does not make a part whole. But if the names or shapes have changed,
        # the user may have added the missing tensors.
        return self.part_shapes is not None and self.part_shapes == self._shapes()

    def set_origin(self, origin: Origin | None) -> None:
        """Record which part the module holds. ``None`` means that no part is known."""
        self.origin = origin
        if origin is not None:
            self.part_shapes = self._shapes()

    def _shapes(self) -> dict[str, Size]:
        # A lazy parameter has no shape yet, but its data does.
        return {name: x.data.shape for name, x in self.selection.tensors().items()}

    def check_origin(self, origin: Origin | None, place: Place) -> None:
        """Raise if weights of this origin do not belong on this rank."""
        # Any replica is a whole model.
        if origin is None or origin == (place.part, place.parts) or self.selection.independent:
            return
        raise rank_error(
            self.exchange,
            self.selection.operation,
            f"the weights are part {origin[0]} of {origin[1]} of a model, but this rank needs"
            f" part {place.part} of {place.parts}",
            "save on all ranks with the Trainer, fabric.save or local_parts.save, and load that"
            " file into a new model. To load these weights anyway, pass dict(state_dict) to"
            " load_state_dict",
            kind=CheckpointError,
        )

    # ---- at the start and the end of a run -------------------------------------------------------

    def take_part(self, catalog: Catalog) -> None:
        """Give this rank its part after ``ddp_spawn``, or raise if it holds a different part."""
        if self.carried and catalog.place.parts > 1:
            whole = {"": self.carried}
            own = select_own(self.exchange, catalog, whole, {"": WHOLE_MODEL})
            self.carried = {}
            self.selection.module.load_state_dict(own[""], strict=False)
        elif self.carried and not self.selection.independent:
            problem = "after ddp_spawn, the main process cannot run the model by itself"
            hint = "save a checkpoint, and load it into a new model"
            raise rank_error(
                self.exchange, self.selection.operation, problem, hint, kind=CheckpointError
            )
        else:
            self.check_origin(self.origin, catalog.place)

    def carry_all_parts(self) -> None:
        """Send every part to rank 0, whose state dict then has them. All ranks must call this."""
        catalog = Catalog(self.selection, self.exchange)
        own = {"": self.selection.module.state_dict()}
        whole = gather_whole(self.exchange, catalog, own, {"": WHOLE_MODEL}).get("", {})
        self.carried = {key: x for key, x in whole.items() if key in catalog.holders}
        self.is_returning = True

    # ---- state dicts -----------------------------------------------------------------------------

    def after_state_dict(
        self, state_dict: StateDict, prefix: str, metadata: dict[str, Any]
    ) -> None:
        """As torch's hook, note which part a state dict is, or add the carried parts to it."""
        if self.carried and (self.is_returning or not dist.is_initialized()):
            state_dict.update({prefix + key: value for key, value in self.carried.items()})
            metadata[NOTE] = self.lineage
        elif self.origin is not None:
            metadata[NOTE] = self.origin

    def before_load(
        self, state_dict: StateDict, prefix: str, metadata: Mapping[str, Any], run: Run | None
    ) -> StateDict:
        """Return what the module should load of a state dict, and note what it will then hold."""
        note = metadata.get(NOTE)
        if note is not None:
            self.is_new = False
        if note == self.lineage:
            self.origin = None
            return self._carry(state_dict, prefix)
        origin = note if isinstance(note, tuple) else None
        if SLICES in metadata or any(map(is_by_part, state_dict.values())):
            state_dict, origin = self._divide(state_dict, prefix, metadata.get(SLICES, {}))
            # There is one part, but the file's local tensors do not all fit it.
            if origin == (0, 1):
                if self.is_part:
                    return state_dict  # So the module remains the part that it is.
                origin = None
        self._accept_origin(origin, state_dict, prefix, run)
        return state_dict

    def _accept_origin(
        self, origin: Origin | None, state_dict: StateDict, prefix: str, run: Run | None
    ) -> None:
        """Check which part a state dict is, or remember that until the rank is known."""
        local_names = filter(self.selection.includes, self.selection.module.state_dict())
        is_loaded = [prefix + name in state_dict for name in local_names]
        if not any(is_loaded):
            return
        self.carried = {}
        # A plain training loop never ends its run, so the run may outlive the process group.
        if run is not None and not (self.origin and is_alone()):
            self.check_origin(origin, run.place)
        elif origin is not None or all(is_loaded):
            self.set_origin(origin)

    def _divide(
        self, whole: StateDict, prefix: str, slices: Mapping[str, list[int]]
    ) -> tuple[StateDict, Origin | None]:
        """Return this rank's part of the whole model of a checkpoint, and its origin.

        This is for ``load_from_checkpoint``. Perhaps only some ranks call that method, so the ranks
        cannot build a :class:`Catalog` together.
        """
        selection = self.selection
        part, parts = 0, 1
        # Without a process group, load as a single part. The Exchange cannot be asked for its rank
        # then, because it raises under a launcher until the group exists.
        if dist.is_initialized():
            part, parts, _ = selection.find_place(self.exchange)
        own = selection.entries()
        dims = selection.find_dims()
        divided = {}
        for key, value in whole.items():
            name = key.removeprefix(prefix)
            x = own.get(name)
            sizes = slices.get(name, [])
            if name not in own and parts > 1 and selection.includes(name):
                continue  # Only other parts have this name.
            if is_by_part(value):
                divided[key] = self._select_part(key, value, part, parts)
            elif len(sizes) == parts and id(x) in dims:
                divided[key] = _select_slice(value, x, dims[id(x)], sizes, part)
            else:
                divided[key] = value
        local = [key for key in whole if selection.includes(key.removeprefix(prefix))]
        if all(_fits(whole[key], own.get(key.removeprefix(prefix))) for key in local):
            return divided, None
        return divided, (part, parts)

    def _select_part(self, key: str, value: dict[str, Any], part: int, parts: int) -> Any:
        """Return one part's value of an entry that is stored by part."""
        if value["parts"] == parts:
            return value["by_part"][part]
        if self.selection.independent:
            return first_replica(value)
        raise CheckpointError(f"load_state_dict: {describe_parts(key, value)}; {BY_PART_HINT}")

    def _carry(self, whole: StateDict, prefix: str) -> StateDict:
        """Keep the entries that the module cannot hold, and return the entries of part 0.

        In each entry that is kept, part 0 shares the module's memory, so it follows later changes.
        """
        self.carried = {}  # Otherwise, entries() would include the parts of an earlier run.
        own = self.selection.entries()
        dims = self.selection.find_dims()
        first = {}
        for key, value in whole.items():
            name = key.removeprefix(prefix)
            x: Any = own.get(name)
            if name not in own:
                self.carried[name] = value
            elif is_by_part(value):
                self.carried[name] = _with_first_part(value, x)
                first[key] = value["by_part"].get(0, x)
            elif id(x) in dims and value.shape != x.shape:
                self.carried[name] = value
                dim = dims[id(x)]
                x.data = value.narrow(dim, 0, x.size(dim))  # Loading alone would only copy it.
                first[key] = x.data
            else:
                first[key] = value
        return first


def is_alone() -> bool:
    """Return whether this process has no other ranks. After the job, an adapter may raise."""
    if dist.is_initialized():
        return dist.get_world_size() == 1
    return simulated_rank.adapter is None


def _fits(value: object, own: object) -> bool:
    """Return whether the module holds all of an entry of the file."""
    return own is not None and getattr(value, "shape", None) == getattr(own, "shape", None)


def _select_slice(value: Tensor, own: Any, dim: int, sizes: list[int], part: int) -> Any:
    """Return one part's slice, unless ``value`` fits ``own`` already, or is not the whole."""
    if value.shape != own.shape and value.size(dim) == sum(sizes):
        return value.split(sizes, dim)[part]
    return value


def _with_first_part(value: dict[str, Any], own: object) -> dict[str, Any]:
    """Return an entry that is stored by part, with the module's own tensor as part 0."""
    if isinstance(own, Tensor) and 0 in value["by_part"]:
        return {**value, "by_part": {**value["by_part"], 0: own.detach()}}
    return value
