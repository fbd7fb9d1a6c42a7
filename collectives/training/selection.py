"""Which tensors of a model are rank-local, and whether the job is fit for that."""

from __future__ import annotations

from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor, nn
from torch import distributed as dist

from ..errors import ContextError
from ..topology.group import group_along
from ..utils.reporting import rank_error
from ..utils.torch_internals import ignored_by_ddp, is_sharded_by_others, set_ignored_by_ddp
from .agreement import gather_json
from .ddp import abbreviate

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch.nn.parallel import DistributedDataParallel

    from ..exchange import Exchange
    from ..topology.group import Group


class Place(NamedTuple):
    """The place of one rank among the parts of a model.

    On ``Mesh((2, 3), axes=("data", "expert"))`` with ``axis="expert"``, rank 4 holds part 1 of 3,
    and the copies of that part are on ranks 1 and 4.

    Args:
        part: The index of the part that this rank holds.
        parts: The number of different parts.
        copies: The ranks that hold the same part.
        layout: A description of all ranks, which a checkpoint and a resumed run must share.
    """

    part: int
    parts: int
    copies: Group
    layout: str


@dataclass(frozen=True)
class Selection:
    """The arguments of ``rank_local`` or ``independent_replicas``.

    Args:
        module: The whole model.
        names: Patterns for the local tensors, or for the submodules that hold them.
        axis: The mesh axis along which the parts differ, or ``None`` if all ranks differ.
        independent: Whether each part is a whole model with a loss of its own.
    """

    module: nn.Module
    names: tuple[str, ...]
    axis: str | None
    independent: bool

    @property
    def operation(self) -> str:
        """The function that the user has called."""
        return "independent_replicas" if self.independent else "rank_local"

    def includes(self, key: str) -> bool:
        """Return whether a key of ``state_dict()`` or ``named_modules()`` matches a name."""
        return any(_matches(key, name) for name in self.names)

    def tensors(self) -> dict[str, Tensor]:
        """Return the local parameters and buffers, under each of their names if they are tied."""
        tensors: dict[str, Tensor] = dict(self.module.named_parameters(remove_duplicate=False))
        tensors.update(self.module.named_buffers(remove_duplicate=False))
        chosen = {id(x) for key, x in tensors.items() if self.includes(key)}
        return {key: x for key, x in tensors.items() if id(x) in chosen}

    def find_place(self, exchange: Exchange) -> Place:
        """Return the place of this rank."""
        rank = exchange.rank
        topology = exchange.topology
        layout = "1 rank" if exchange.size == 1 else f"{exchange.size} ranks"
        if self.axis is None:
            return Place(rank, exchange.size, group_along(topology, rank, []), layout)
        index = topology.axis_index(self.axis, self.operation)
        parts = group_along(topology, rank, [index])
        shape = parts.mesh.shape
        copies = group_along(topology, rank, [x for x in range(len(shape)) if x != index])
        layout = f"{layout} as a mesh of shape {shape} with parts along axis {index}"
        return Place(parts.position, len(parts.ranks), copies, layout)

    def hide_from_ddp(self) -> None:
        """Keep a DDP wrapper that is created later from copying and averaging the tensors."""
        names = list(self.tensors())
        # DDP may wrap a submodule instead, such as the generator of a GAN.
        for key, inner in self.module.named_modules():
            prefix = f"{key}." if key else ""
            own = [name.removeprefix(prefix) for name in names if name.startswith(prefix)]
            if not own and key:
                continue
            ignored = ignored_by_ddp(inner)
            for name in own:
                ignored.add(name)
                ignored.add(f"_orig_mod.{name}")  # DDP may wrap the result of torch.compile.
                if "." not in name:
                    ignored.add(f".{name}")  # DDP's reducer calls a parameter of the root this.
            set_ignored_by_ddp(inner, ignored)

    def hide_later_buffers(self, ddp: DistributedDataParallel) -> None:
        """Keep DDP from copying buffers that a part registers later, such as a pruning mask."""
        ddp.parameters_to_ignore = _NamesAndPatterns(ddp.parameters_to_ignore, self.names)

    # ---- checks ----------------------------------------------------------------------------------

    def check_ranks(self, exchange: Exchange) -> None:
        """Raise unless all ranks of the job agree, and some rank has each name."""
        group = exchange._adapter.context().group
        if group is not None and group.size() < dist.get_world_size():
            raise rank_error(
                exchange,
                self.operation,
                f"expected an Exchange over all {dist.get_world_size()} ranks, got one over"
                f" {group.size()}",
                "to combine parts with data parallelism, give the Exchange a Mesh, and pass axis=",
            )
        keys = list(self.tensors())
        found = [name for name in self.names if any(_matches(key, name) for key in keys)]
        kind = tuple[list[str], str]
        by_rank = gather_json(exchange, self.operation, [found, repr(self.axis)], kind)
        axes = [axis for _, axis in by_rank]
        if len(set(axes)) > 1:
            problem = f"the ranks differ in axis=: [{', '.join(axes)}]"
            raise rank_error(exchange, self.operation, problem, "pass the same on all of them")
        missing = set(self.names).difference(*[names for names, _ in by_rank])
        if missing and not self.independent:
            children = [name for name, _ in self.module.named_children()]
            raise rank_error(
                exchange,
                self.operation,
                f"no rank has a parameter or buffer under {sorted(missing)}",
                f"use the names of named_parameters(); the submodules here are {children}",
            )

    def check_modules(self, exchange: Exchange) -> None:
        """Raise if a local tensor has no values, or other code takes it for a replica."""
        for key, x in self.tensors().items():
            if nn.parameter.is_lazy(x) or x.is_meta:
                problem = f"{key} is lazy or on the meta device"
                remedy = "give it its values first, with a forward pass or to_empty()"
                raise rank_error(exchange, self.operation, problem, remedy)
        for key, inner in self.module.named_modules():
            is_global = isinstance(inner, nn.SyncBatchNorm) and inner.process_group is None
            if is_global and self.includes(key) and exchange.size > 1:
                raise rank_error(
                    exchange,
                    self.operation,
                    f"{key} differs between ranks, but is a SyncBatchNorm over all of them",
                    "pass sync_batchnorm=False, and convert only the shared submodules",
                )
            if is_sharded_by_others(inner):
                problem = "FSDP or DeepSpeed manages the model, and takes the parts for replicas"
                raise rank_error(exchange, self.operation, problem, "use DDP", kind=ContextError)

    def check_ddp(self, ddp: DistributedDataParallel, exchange: Exchange) -> None:
        """Raise if a DDP wrapper treats the local tensors as replicas."""
        local = {id(x) for x in self.tensors().values()}
        named = [*ddp.module.named_parameters(), *ddp.module.named_buffers()]
        copied = [key for key, x in named if id(x) in local and key not in ddp.parameters_to_ignore]
        if copied:
            raise rank_error(
                exchange,
                self.operation,
                f"DDP has overwritten {abbreviate(copied)} with the values of rank 0",
                "mark the whole module that DDP wraps, before it does. Under Fabric, pass an"
                " Exchange with a FabricAdapter",
                kind=ContextError,
            )


class _NamesAndPatterns(set[str]):
    """A set that also contains every name that matches one of some patterns."""

    def __init__(self, names: Iterable[str] = (), patterns: tuple[str, ...] = ()) -> None:
        super().__init__(names)
        self._patterns = patterns

    def __contains__(self, key: object) -> bool:
        if super().__contains__(key):
            return True
        name = str(key).removeprefix("_orig_mod.")
        return any(_matches(name, pattern) for pattern in self._patterns)


def _matches(key: str, name: str) -> bool:
    return fnmatchcase(key, name) or fnmatchcase(key, f"{name}.*")
