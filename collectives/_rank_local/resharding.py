"""Converts checkpoint entries between the ranks' shards and the full model.

An *entry* is whatever a checkpoint stores under the name of one of the model's tensors: its value
in a state dict, or its optimizer state. There are four kinds, shown here for two ranks::

                   rank 0                 rank 1                 the file
    shared         trunk: a               trunk: a               trunk: a
    a slice        table: rows 0 to 2     table: rows 3 and 4    table: rows 0 to 4
    a global name  experts.0: b           experts.1: c           experts.0: b, experts.1: c
    by shard       head: d                head: e                head: d and e, by shard

The first three kinds can be loaded on any number of ranks. The last is used for independent
replicas, and for rank-local tensors that have the same name on multiple ranks and aren't in
``dims``.

Optimizers identify parameters by index, and those indices differ across ranks, so we save optimizer
state by parameter name, like ``torch.distributed.checkpoint`` does. A plain optimizer ignores the
names and assigns state by position, so the file lists the parameters in the order they'd have in a
single process. If we can't work out that order, we add an extra item to the list. That makes a
plain optimizer reject the state instead of assigning it to the wrong parameters.
"""

from __future__ import annotations

import copy
import itertools
import re
import warnings
from collections.abc import Callable, Mapping
from typing import Any, TypeGuard

import torch
from torch import Tensor
from torch.optim import Optimizer

from .._operations.host_values import CallKey, gather_json
from .._operations.pytrees.flatten import is_shard_key, without_shard_entries
from .._training.ddp import optimized_parameters
from .._utils.reporting import rank_error, see_docs
from .._utils.torch_internals import state_dict_metadata, with_metadata
from ..errors import CheckpointError, CollectivesError
from ..exchange import Exchange
from .patterns import paths_to
from .provenance import without_provenance
from .selection import Selection, ShardPlacement

type Location = tuple[Any, ...]  # The sequence of keys that leads to a value in a checkpoint.
# Maps checkpoint key prefixes to the model's name prefixes, e.g. {"": "head."} for a submodule or
# {"ema.": ""} for a wrapper.
type Scope = dict[str, str]
FULL_MODEL = {"": ""}
MISSING: Any = object()
PARAMS = ""  # The placeholder name for the entry that lists an optimizer group's parameters.

# Starts with "#", like the names we give to parameters that aren't in the model.
_UNORDERED = "# The order of these parameters in one process is unknown; match them by name."

_WRAPPERS = re.compile(
    r"^((module|_orig_mod)\.)+"
)  # Prefixes added by DDP, AveragedModel and torch.compile.


class Resharder:
    """Merges and splits a model's checkpoint entries. All ranks must construct it together.

    Attributes:
        placement: This rank's shard and its replicas.
        shard_sizes: For each rank-local name on any rank, maps the shards that have it to their
            slice sizes.

    Raises:
        ArgumentError: If a tensor's slices can't be concatenated.
    """

    def __init__(self, selection: Selection, exchange: Exchange) -> None:
        self.placement: ShardPlacement = selection.find_placement(exchange)
        self.shard_sizes: dict[str, dict[int, int]] = {}
        self._selection = selection
        self._exchange = exchange
        self._dims: dict[str, int] = {}

        self._entries = without_shard_entries(selection.entries())
        local = {id(x) for x in selection.tensors().values()}
        dims = selection.find_dims()
        report: list[tuple[str, int | None, list[int]]] = []
        for name, x in self._entries.items():
            if id(x) in dims:
                report.append((name, dims[id(x)], list(x.shape)))
            elif id(x) in local or selection.includes(name):
                report.append((name, None, []))
        kind = tuple[int, list[tuple[str, int | None, list[int]]]]
        reports = gather_json(
            exchange, CallKey(selection.operation), (self.placement.shard, report), kind
        )

        other_sizes: dict[str, list[int]] = {}
        for shard, tensors in dict(reports).items():
            for name, dim, shape in tensors:
                size = 1
                if dim is not None:
                    self._dims[name] = dim
                if dim is not None and shape:
                    size = self._check_slice(name, dim, shape, other_sizes)
                self.shard_sizes.setdefault(name, {})[shard] = size

    def _check_slice(
        self, name: str, dim: int, shape: list[int], other_sizes: dict[str, list[int]]
    ) -> int:
        """Return a slice's size, after checking that its other dimensions match earlier slices."""
        others = shape[:dim] + shape[dim + 1 :]
        if dim >= len(shape) or other_sizes.setdefault(name, others) != others:
            problem = (
                f"{name} has shape {tuple(shape)}, so the shards cannot be concatenated along dim"
                f" {dim}"
            )
            hint = (
                "In dims=, specify the dimension that each tensor is split along. All of its other"
                " dimensions must match across ranks."
            )
            raise rank_error(self._exchange, self._selection.operation, problem, hint)
        return shape[dim]

    @property
    def has_common_names(self) -> bool:
        """Whether multiple shards have a rank-local tensor with the same name."""
        return any(len(shards) > 1 for shards in self.shard_sizes.values())

    def slice_sizes(self) -> dict[str, list[int]]:
        """Return the size of each shard's slice, for tensors that have a slice in every shard."""
        sizes = {name: list(self.shard_sizes[name].values()) for name in self._dims}
        return {name: x for name, x in sizes.items() if len(x) == self.placement.num_shards > 1}

    # ---- finding entries -------------------------------------------------------------------------

    def map_entries(
        self, function: Callable[[Location, str, Any], Any], tree: Any, at: Location, scope: Scope
    ) -> Any:
        """Copy a tree's containers, replacing each entry with ``function(at, name, value)``.

        Args:
            function: Returns the new value, or ``MISSING`` to remove the entry.
            tree: A subtree of a checkpoint.
            at: The subtree's location in the checkpoint.
            scope: How to translate its keys into the model's tensor names.
        """
        if type(tree) is list:
            return [self.map_entries(function, x, (*at, i), scope) for i, x in enumerate(tree)]
        if not isinstance(tree, dict):
            return tree
        names = self._find_names(tree, at, scope)
        mapped = copy.copy(tree)
        if state_dict_metadata(tree):
            mapped = with_metadata(tree, without_provenance(state_dict_metadata(tree)))
        for key, value in tree.items():
            if is_shard_key(key):
                mapped[key] = MISSING
            elif key in names:
                mapped[key] = function((*at, key), names[key], value)
            else:
                mapped[key] = self.map_entries(function, value, (*at, key), scope)
            if mapped[key] is MISSING:
                del mapped[key]
        return mapped

    def _find_names(self, tree: dict[Any, Any], at: Location, scope: Scope) -> dict[Any, str]:
        """Map a dict's keys to tensor names, if it looks like a full or partial state dict."""
        if at[-2:-1] == ("param_groups",):
            is_named = all(isinstance(name, str) for name in tree.get("params", [0]))
            return {"params": PARAMS} if is_named else {}
        names = {}
        for key, (old, new) in itertools.product(tree, scope.items()):
            for text in (_WRAPPERS.sub("", str(key)), str(key)):
                prefix = _WRAPPERS.sub("", old)
                name = new + text.removeprefix(prefix)
                if text.startswith(prefix) and (name in self._entries or name in self.shard_sizes):
                    names[key] = name
        # Check the values too, since a config option could happen to share a tensor's name.
        is_state = any(isinstance(tree[key], Tensor | dict) for key in names)
        return names if is_state else {}

    def name_parameters(self, saved: Any, optimizer: Optimizer) -> Any:
        """Rekey an optimizer's state dict by parameter name.

        If it's already keyed by name, reorder the names to match the optimizer. If it doesn't match
        the optimizer or isn't in PyTorch's standard format, return it unchanged.
        """
        groups = optimizer.param_groups
        is_usual = isinstance(saved, dict) and saved.keys() >= {"state", "param_groups"}
        if not is_usual or len(saved["param_groups"]) != len(groups):
            return saved
        names = {id(x): name for name, x in reversed(self._entries.items())}
        others = [x for x in optimized_parameters(optimizer) if id(x) not in names]
        names.update({id(x): f"#{index}" for index, x in enumerate(others)})
        known = {*self._entries, *names.values()}

        state = dict(saved["state"])
        named_groups = []
        for group, saved_group in zip(groups, saved["param_groups"], strict=True):
            group_names = [names[id(x)] for x in group["params"]]
            # If a saved key is an integer or a name that the model no longer has, match it to a
            # parameter by position.
            keys = dict.fromkeys(saved_group["params"])
            unknown = [key for key in keys if key not in known and not str(key).startswith("#")]
            missing = [name for name in group_names if name not in keys]
            if unknown and (len(unknown) != len(missing) or _UNORDERED in keys):
                return saved
            for key, name in zip(unknown, missing, strict=False):
                if key in state:
                    state[name] = self._take_slice(name, state.pop(key))
            options = {key: x for key, x in saved_group.items() if key != "param_names"}
            named_groups.append({**options, "params": group_names})
        for name in known.difference(*[group["params"] for group in named_groups]):
            state.pop(name, None)  # Only another rank's optimizer has this parameter.
        return {**saved, "state": state, "param_groups": named_groups}

    # ---- from the shards to the full model -------------------------------------------------------

    def merge(self, name: str, by_shard: Mapping[int, Any]) -> Any:
        """Merge the shards' values into the file's entry.

        Tensors from shards other than 0 may be allocated but not yet received.
        """
        first, *_ = by_shard.values()
        if name == PARAMS:
            return _merge_orders(list(by_shard.values()))
        if self.placement.num_shards == 1:
            return first
        if not self._selection.independent:
            shard_sizes = self.shard_sizes[name]
            if name in self._dims and by_shard.keys() >= {
                i for i, size in shard_sizes.items() if size
            }:
                return self._join_slices(name, by_shard)
            if len(shard_sizes) == 1:
                return first
        return self._store_by_shard(by_shard)

    def _store_by_shard(self, by_shard: Mapping[int, Any]) -> dict[str, Any]:
        return {"by_shard": dict(by_shard), "num_shards": self.placement.num_shards}

    def _join_slices(self, name: str, by_shard: Mapping[int, Any]) -> Any:
        """Merge the shards' values for a sliced tensor into one checkpoint entry.

        Tensors with the expected slice sizes are concatenated. A scalar that's the same in all
        shards is only stored once.
        """
        values = list(by_shard.values())
        first = values[0]
        if all(isinstance(x, dict) and x.keys() == first.keys() for x in values):
            fields = {key: {shard: x[key] for shard, x in by_shard.items()} for key in first}
            return {key: self._join_slices(name, field) for key, field in fields.items()}
        if all(_is_number(x) and x == first for x in values):
            return first
        dim = self._dims[name]
        sizes = [self.shard_sizes[name][shard] for shard in by_shard]
        are_slices = all(_has_size(x, dim, size) for x, size in zip(values, sizes, strict=True))
        if not are_slices or len({(x.dtype, x.narrow(dim, 0, 0).shape) for x in values}) > 1:
            return self._store_by_shard(by_shard)

        shape = list(first.shape)
        shape[dim] = sum(sizes)
        full = torch.empty(shape, dtype=first.dtype, device="cpu")
        for (shard, x), destination in zip(by_shard.items(), full.split(sizes, dim), strict=True):
            if shard == 0 or type(x) is not Tensor:  # A subclass arrives with its data.
                destination.copy_(x)
            else:
                x.set_(destination)  # Receive the slice in place, so it needs no extra memory.
        return full

    # ---- from the full model to a shard ----------------------------------------------------------

    def select(self, name: str, value: Any, *, is_strict: bool) -> Any:
        """Return this rank's portion of a checkpoint entry, or ``MISSING`` if it has none.

        Args:
            name: The entry's name.
            value: The entry's value.
            is_strict: Whether we know for sure that the entry belongs to this model.

        Raises:
            CheckpointError: If the entry can't be split across the shards.
        """
        if name == PARAMS:
            names = [key for key in value if key in self._entries or key not in self.shard_sizes]
            listed = set(names)
            as_in_model = [key for key in self._entries if key in listed]
            return as_in_model if names == [*as_in_model, _UNORDERED] else names
        if is_by_shard(value):
            return self._select_shard(name, value)
        if name not in self._entries:
            return MISSING
        shard_sizes = self.shard_sizes.get(name, {})
        if is_strict and len(shard_sizes) > 1 and not self._selection.independent:
            if name not in self._dims:
                raise self._error(
                    f"the checkpoint has a single {name}, but {len(shard_sizes)} shards of this"
                    " model have a tensor with that name",
                    "Give the tensor a different name in each shard, or pass dims= to rank_local"
                    " if concatenating the shards in rank order gives the full tensor. To"
                    " initialize every shard with the same weights, use load_state_dict.",
                )
            dim = self._dims[name]
            total = sum(shard_sizes.values())
            if isinstance(value, Tensor) and value.dim() and not _has_size(value, dim, total):
                raise self._error(
                    f"{name} has shape {tuple(value.shape)} in the checkpoint, but this model's"
                    f" slices add up to {total} along dim {dim}",
                    "Make sure the slice sizes add up to the saved tensor's size.",
                )
        return self._take_slice(name, value)

    def _take_slice(self, name: str, value: Any) -> Any:
        """Undo :meth:`_join_slices`, even if the slice sizes have changed since saving."""
        if is_by_shard(value):
            return self._select_shard(name, value)
        if name not in self._dims:
            return value
        if isinstance(value, dict):
            return {key: self._take_slice(name, x) for key, x in value.items()}
        dim = self._dims[name]
        sizes = self.shard_sizes[name]
        if not _has_size(value, dim, sum(sizes.values())):
            return value
        slices = dict(zip(sizes, value.split(list(sizes.values()), dim), strict=True))
        return slices[self.placement.shard].clone()  # A view would keep the full tensor alive.

    def _select_shard(self, name: str, value: dict[str, Any]) -> Any:
        num_shards = self.placement.num_shards
        if self._selection.independent and num_shards == 1:
            return first_replica(value)
        if value["num_shards"] != num_shards:
            problem = f"{describe_shards(name, value)}, but this run has {num_shards}"
            raise self._error(problem, BY_SHARD_HINT)
        if name not in self.shard_sizes:
            hint = "Pass the same names to rank_local as when the checkpoint was saved."
            raise self._error(
                f"{describe_shards(name, value)}, but it isn't rank-local in this model", hint
            )
        return value["by_shard"].get(self.placement.shard, MISSING)

    def _error(self, problem: str, hint: str) -> CollectivesError:
        return rank_error(self._exchange, "load_checkpoint", problem, hint, kind=CheckpointError)


BY_SHARD_HINT = (
    "Resume on the same number of ranks that saved this checkpoint. To get a single shard or"
    " independent replica, call read_checkpoint(path)[index]."
    f" {see_docs('howto/checkpoints.md#loading-shards-on-a-different-number-of-ranks')}"
)


def is_by_shard(value: object) -> TypeGuard[dict[str, Any]]:
    """Return whether a checkpoint entry stores a separate value for each shard."""
    return isinstance(value, dict) and value.keys() == {"by_shard", "num_shards"}


def describe_shards(name: str, value: dict[str, Any]) -> str:
    """Return the start of an error message about a per-shard entry."""
    return f"the checkpoint has a different {name} for each of {value['num_shards']} shards"


def first_replica(value: dict[str, Any]) -> Any:
    """Pick the first model from an ``independent_replicas`` checkpoint, and warn about it.

    The checkpoint has a separately trained model for each rank, but this process only loads one.
    """
    warnings.warn(
        f"the checkpoint has {value['num_shards']} independent replicas, and only the first will"
        " be loaded. To choose a different one, load read_checkpoint(path)[replica].",
        stacklevel=1,
    )
    return value["by_shard"].get(0, MISSING)


def _is_number(x: object) -> bool:
    return isinstance(x, int | float | None) or (isinstance(x, Tensor) and x.dim() == 0)


def _has_size(x: object, dim: int, size: int) -> bool:
    is_dense = isinstance(x, Tensor) and x.layout is torch.strided
    return is_dense and x.shape[dim : dim + 1] == (size,)  # type: ignore[attr-defined]


def _merge_orders(orders: list[list[str]]) -> list[str]:
    """Merge ordered lists of names. For example, ``a 0 2 b`` and ``a 1 b`` give ``a 0 1 2 b``.

    The result is the order the parameters would have in a single process. If the lists don't
    determine that order, ``_UNORDERED`` is appended.
    """
    common = set(orders[0]).intersection(*orders)
    runs: dict[str | None, list[str]] = {None: []}  # Groups names by the preceding common name.
    for names in orders:
        previous = None
        for name in names:
            if name in common:
                previous = name
            runs.setdefault(previous, []).append(name)
    merged = list(dict.fromkeys(itertools.chain(*runs.values())))

    seen: dict[str, int] = {}

    def tree_position(name: str) -> list[int]:
        pairs = zip(name.split("."), paths_to(name), strict=True)
        return [int(word) if word.isdigit() else seen.setdefault(x, len(seen)) for word, x in pairs]

    follows_modules = all(names == sorted(names, key=tree_position) for names in orders)
    if follows_modules:
        merged.sort(key=tree_position)
    position = {name: index for index, name in enumerate(merged)}
    if any(names != sorted(names, key=position.__getitem__) for names in orders):
        return [*merged, _UNORDERED]
    # We know the relative order of two names if some rank has both of them. We also know it if some
    # rank has both of the modules where their paths diverge, e.g. a.b and a.c for the names
    # a.b.weight and a.c.bias.
    by_rank = [{path for name in names for path in paths_to(name)} for names in orders]
    for pair in itertools.pairwise(merged):
        siblings = pair
        if follows_modules:
            siblings = next((a, b) for a, b in zip(*map(paths_to, pair), strict=False) if a != b)
        are_indices = follows_modules and all(x.split(".")[-1].isdigit() for x in siblings)
        if not are_indices and not any(paths.issuperset(siblings) for paths in by_rank):
            return [*merged, _UNORDERED]
    return merged
