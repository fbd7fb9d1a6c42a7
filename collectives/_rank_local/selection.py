"""Finds a model's rank-local tensors, and checks that the job can support them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch import distributed as dist
from torch.nn.parallel import DistributedDataParallel

from .._operations.host_values import CallKey, gather_json
from .._training.ddp import named_tensors
from .._utils.duck_typing import is_instance
from .._utils.pickling import pickled_class
from .._utils.reporting import abbreviate, rank_error, see_docs
from .._utils.torch_internals import ignored_by_ddp, is_fsdp1_or_zero_module, set_ignored_by_ddp
from ..errors import ContextError
from ..exchange import Exchange
from ..topology._group import Group, group_along
from ..topology.mesh import index_of_axis
from .patterns import find_matches, index_patterns, matcher
from .provenance import ShardId


class ShardPlacement(NamedTuple):
    """Describes which shard of a model a rank has, and which other ranks have the same one.

    For example, on ``Mesh((2, 3), axes=("data", "expert"))`` with ``axis="expert"``, rank 4 has
    shard 1 of 3, and that shard is replicated on ranks 1 and 4.

    Args:
        shard: The index of this rank's shard.
        num_shards: The number of distinct shards.
        replicas: The ranks that have the same shard.
    """

    shard: int
    num_shards: int
    replicas: Group

    @property
    def shard_id(self) -> ShardId:
        """The shard's index and the number of shards, as a state dict records them."""
        return self.shard, self.num_shards


@pickled_class("selection")
@dataclass(frozen=True)
class Selection:
    """The arguments passed to ``rank_local`` or ``independent_replicas``.

    Args:
        module: The full model.
        names: Patterns that match the rank-local tensors, or the submodules that contain them.
        axis: The mesh axis that the model is sharded along, or ``None`` for one shard per rank.
        independent: Whether each shard is a full model with its own loss.
        samples: Which samples the ranks need: ``"split"``, ``"same"`` or ``"own"``.
        dims: Maps patterns for sliced tensors to the dimension they're split along.
        allow_mixed_steps: Whether to load a checkpoint whose shards are from different steps.
    """

    module: nn.Module
    names: tuple[str, ...]
    axis: str | None
    independent: bool
    samples: str = "own"
    dims: Mapping[str, int] = field(default_factory=dict)
    allow_mixed_steps: bool = field(default=False, compare=False)  # A later call may change it.

    def __getstate__(self) -> dict[str, Any]:
        """Leave the cached index out of pickles."""
        return {name: value for name, value in vars(self).items() if name != "_matches"}

    @cached_property
    def _matches(self) -> Callable[[str], set[str]]:
        return matcher(self.names)

    @property
    def operation(self) -> str:
        """The name of the function that the user called."""
        if self.independent:
            return "independent_replicas"
        return "rank_local"

    def includes(self, key: str) -> bool:
        """Return whether a ``state_dict()`` or ``named_modules()`` key matches any of ``names``."""
        return bool(self._matches(key))

    def tensors(self) -> dict[str, Tensor]:
        """Return the rank-local parameters and buffers. Tied ones appear under every name."""
        tensors: dict[str, Tensor] = dict(self.module.named_parameters(remove_duplicate=False))
        tensors.update(self.module.named_buffers(remove_duplicate=False))
        chosen = {id(x) for key, x in tensors.items() if self.includes(key)}
        return {key: x for key, x in tensors.items() if id(x) in chosen}

    def entries(self) -> dict[str, Any]:
        """Return the model's state dict, containing the actual tensors instead of detached ones."""
        # Use state_dict's keys, because wrappers (e.g. for activation checkpointing) may strip
        # their own prefix from them.
        return nn.Module.state_dict(self.module, keep_vars=True)

    def find_dims(self) -> dict[int, int]:
        """Map the ``id`` of each sliced rank-local tensor to the dimension it's split along."""
        matches = self._tensors_by_pattern(self.dims) if self.dims else {}
        by_tensor = {}
        for pattern, dim in self.dims.items():  # A later pattern takes precedence.
            for x in matches.get(pattern, []):
                by_tensor[id(x)] = max(dim + x.dim(), 0) if dim < 0 else dim
        return by_tensor

    def _tensors_by_pattern(self, patterns: Iterable[str]) -> dict[str, list[Tensor]]:
        """Return the rank-local tensors for each pattern that matches any."""
        index = index_patterns(patterns)
        matches = defaultdict(list)
        for key, x in self.tensors().items():
            for pattern in find_matches(index, key):
                matches[pattern].append(x)
        return matches

    def find_placement(self, exchange: Exchange) -> ShardPlacement:
        """Return which shard this rank has, and which ranks are its replicas."""
        rank = exchange.rank
        topology = exchange.topology
        if self.axis is None:
            only_this_rank = group_along(topology, rank, [])
            return ShardPlacement(shard=rank, num_shards=exchange.size, replicas=only_this_rank)

        index = index_of_axis(topology, self.axis, self.operation)
        along_axis = group_along(topology, rank, [index])
        shape = along_axis.mesh.shape
        other_axes = [axis for axis in range(len(shape)) if axis != index]
        return ShardPlacement(
            shard=along_axis.position,
            num_shards=len(along_axis.ranks),
            replicas=group_along(topology, rank, other_axes),
        )

    def hide_from_ddp(self) -> None:
        """Stop any future DDP wrapper from broadcasting or averaging the rank-local tensors."""
        inner_names = defaultdict(list)  # For each module, its tensors' names relative to it.
        for name in self.tensors():
            parts = name.split(".")
            for depth in range(len(parts)):
                inner_names[".".join(parts[:depth])].append(".".join(parts[depth:]))
        # DDP might wrap the full model or just a submodule, such as a GAN's generator.
        for key, inner in self.module.named_modules():
            if key in inner_names:
                _ignore_in_ddp(inner, inner_names[key])

    def hide_future_buffers(self, ddp: DistributedDataParallel) -> None:
        """Stop DDP from broadcasting buffers that a shard registers later, e.g. a pruning mask."""
        ddp.parameters_to_ignore = _NamesAndPatterns(ddp.parameters_to_ignore, self.names)

    # ---- checks ----------------------------------------------------------------------------------

    def check_ranks(self, exchange: Exchange) -> None:
        """Check that all ranks passed the same ``axis`` and ``samples``.

        Also check that every pattern in ``names`` matches a tensor on at least one rank.
        """
        self._check_spans_job(exchange)
        missing = {*self.names, *self.dims}
        local_report = [list(self._tensors_by_pattern(missing)), repr((self.axis, self.samples))]
        kind = tuple[list[str], str]
        options = []
        for found, option in gather_json(exchange, CallKey(self.operation), local_report, kind):
            options.append(option)
            missing.difference_update(found)
        if len(set(options)) > 1:
            problem = f"axis= or samples= differs across ranks: [{', '.join(options)}]"
            raise rank_error(
                exchange, self.operation, problem, "Pass the same values on every rank."
            )
        if missing and not self.independent:
            children = [name for name, _ in self.module.named_children()]
            raise rank_error(
                exchange,
                self.operation,
                f"no rank has a rank-local parameter or buffer matching {sorted(missing)}",
                "Use names as they appear in named_parameters(). This rank's top-level submodules"
                f" are {children}.",
            )

    def _check_spans_job(self, exchange: Exchange) -> None:
        group = exchange._adapter.context().group
        if group is not None and group.size() < dist.get_world_size():
            raise rank_error(
                exchange,
                self.operation,
                f"expected an Exchange over all {dist.get_world_size()} ranks, got one over"
                f" {group.size()}",
                "To add data parallelism, use a Mesh over all ranks, and pass the sharded axis as"
                " axis=, both here and to every operation. exchange.rank and exchange.size will"
                " then be global, so choose each shard by its coordinate along that axis.",
            )

    def check_modules(self, exchange: Exchange) -> None:
        """Raise if a rank-local tensor has no data, or would be treated as replicated."""
        for key, x in self.tensors().items():
            if nn.parameter.is_lazy(x):
                hint = "Run a forward pass to materialize it first."
                raise rank_error(exchange, self.operation, f"{key} is lazy", hint)
            if x.is_meta:
                problem = f"{key} is on the meta device"
                hint = (
                    "Call to_empty() on that module only, then initialize or load its weights and"
                    " all of its buffers. Non-persistent buffers aren't in a state_dict."
                )
                raise rank_error(exchange, self.operation, problem, hint)
        for key, inner in self.module.named_modules():
            syncs_all_ranks = isinstance(inner, nn.SyncBatchNorm) and inner.process_group is None
            if syncs_all_ranks and self.includes(key) and exchange.size > 1:
                raise rank_error(
                    exchange,
                    self.operation,
                    f"{key} is rank-local, but it's a SyncBatchNorm that syncs across all ranks",
                    "Pass sync_batchnorm=False and convert only the shared submodules to"
                    " SyncBatchNorm. This layer will then use only this rank's batch. If it has"
                    " replicas, convert it with a process_group that contains just those ranks.",
                )
            if is_instance(inner, "FSDPModule") or is_fsdp1_or_zero_module(inner):
                problem = (
                    "the model is managed by FSDP or DeepSpeed, which would treat rank-local"
                    " parameters as replicated"
                )
                hint = (
                    "Use DDP instead, and carry over any optimizer, scheduler and clipping settings"
                    " from a DeepSpeed config. FSDP2 can also keep per-rank weights."
                    f" {see_docs('howto/per_rank_weights.md#large-models-experts-with-fsdp2')}"
                )
                raise rank_error(exchange, self.operation, problem, hint, kind=ContextError)

    def check_ddp(self, ddp: DistributedDataParallel, exchange: Exchange) -> None:
        """Raise an error if a DDP wrapper treats the rank-local tensors as replicated."""
        local = {id(x) for x in self.tensors().values()}
        keys = [key for key, x in named_tensors(ddp.module) if id(x) in local]
        copied = [key for key in keys if key not in ddp.parameters_to_ignore]
        if copied:
            raise rank_error(
                exchange,
                self.operation,
                f"DDP overwrote {abbreviate(copied)} with rank 0's values",
                f"Call {self.operation} on the entire module that DDP will wrap. Do this after"
                " compiling or wrapping any submodules, but before wrapping the module in DDP. With"
                " Fabric, pass strategy=RankLocalStrategy() (from adapters.fabric).",
                kind=ContextError,
            )


@pickled_class("names_and_patterns")
class _NamesAndPatterns(set[str]):
    """A set of names whose ``in`` test also accepts any name that matches one of the patterns."""

    def __init__(self, names: Iterable[str] = (), patterns: tuple[str, ...] = ()) -> None:
        super().__init__(names)
        self._patterns = patterns

    def __reduce__(self) -> tuple[object, ...]:
        """Leave the cached index out of pickles."""
        return type(self), (list(self), self._patterns)

    @cached_property
    def _matches(self) -> Callable[[str], set[str]]:
        return matcher(self._patterns)

    def __contains__(self, key: object) -> bool:
        if super().__contains__(key):
            return True
        name = str(key).removeprefix("_orig_mod.")
        return bool(self._matches(name))


def _ignore_in_ddp(module: nn.Module, names: Iterable[str]) -> None:
    """Add tensors to DDP's ignore list, under every name that DDP might use for them."""
    ignored = ignored_by_ddp(module)
    for name in names:
        ignored.add(name)
        ignored.add(f"_orig_mod.{name}")  # DDP may wrap the result of torch.compile.
        if "." not in name:
            ignored.add(f".{name}")  # DDP's reducer prefixes top-level parameters with a dot.
    set_ignored_by_ddp(module, ignored)
