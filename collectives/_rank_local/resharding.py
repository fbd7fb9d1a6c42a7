"""Converts between the ranks' entries of a checkpoint and those of the model in one process.

An *entry* is what a checkpoint holds under the name of one of the model's tensors: its value in a
state dict, or its state in an optimizer. On two ranks, these are the four kinds::

                   rank 0                 rank 1                 the file
    shared         trunk: a               trunk: a               trunk: a
    a slice        table: rows 0 to 2     table: rows 3 and 4    table: rows 0 to 4
    a global name  experts.0: b           experts.1: c           experts.0: b, experts.1: c
    by part        head: d                head: e                head: d and e, by part

The first three can be divided among any number of ranks. The last is the kind of local tensors that
have equal names and no ``dims``, and of independent replicas.

An optimizer numbers its parameters, and the numbers differ between ranks. Its state is therefore
saved under their names, as ``torch.distributed.checkpoint`` does. A plain optimizer ignores the
names and assigns the state by position, so the file lists them in the order of one process. If no
rank knows that order, the list gets an extra item, so that a plain optimizer refuses the state
instead of assigning it wrongly.
"""

from __future__ import annotations

import copy
import itertools
import re
import warnings
from typing import TYPE_CHECKING, Any, TypeGuard

import torch
from torch import Tensor

from .._operations.host_values import CallKey, gather_json
from .._utils.reporting import rank_error
from .._utils.torch_internals import state_dict_metadata, with_metadata
from ..errors import CheckpointError
from .provenance import without_origin

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from torch.optim import Optimizer

    from ..errors import CollectivesError
    from ..exchange import Exchange
    from .selection import Place, Selection

Location = tuple[Any, ...]  # The keys that lead from a checkpoint to one of its values.
# The prefixes that turn keys into names: {"": "head."} for a submodule, {"ema.": ""} for a wrapper.
Scope = dict[str, str]
WHOLE_MODEL = {"": ""}
ABSENT: Any = object()
PARAMS = (
    ""  # This stands for a name in the entry that lists the parameters of an optimizer's group.
)

# Like the name of any parameter outside of the model, this starts with "#".
_UNORDERED = "# The order of these parameters in one process is unknown; match them by name."

_WRAPPERS = re.compile(
    r"^((module|_orig_mod)\.)+"
)  # DDP, AveragedModel and torch.compile add these.


class Catalog:
    """Knows which parts hold each tensor of a model. All ranks must construct it together.

    Attributes:
        place: The place of this rank.
        holders: For each local name of any rank, the parts that have it, and the sizes of slices.

    Raises:
        ArgumentError: The slices of a tensor cannot be concatenated.
    """

    def __init__(self, selection: Selection, exchange: Exchange) -> None:
        self.place: Place = selection.find_place(exchange)
        self.holders: dict[str, dict[int, int]] = {}
        self._selection = selection
        self._exchange = exchange
        self._dims: dict[str, int] = {}

        self._own = selection.entries()
        local = {id(x) for x in selection.tensors().values()}
        dims = selection.find_dims()
        report: list[tuple[str, int | None, list[int]]] = []
        for name, x in self._own.items():
            if id(x) in dims:
                report.append((name, dims[id(x)], list(x.shape)))
            elif id(x) in local or selection.includes(name):
                report.append((name, None, []))
        kind = tuple[int, list[tuple[str, int | None, list[int]]]]
        reports = gather_json(
            exchange, CallKey(selection.operation), (self.place.part, report), kind
        )

        other_sizes: dict[str, list[int]] = {}
        for part, rows in dict(reports).items():
            for name, dim, shape in rows:
                size = 1
                if dim is not None:
                    self._dims[name] = dim
                if dim is not None and shape:
                    size = self._check_slice(name, dim, shape, other_sizes)
                self.holders.setdefault(name, {})[part] = size

    def _check_slice(
        self, name: str, dim: int, shape: list[int], other_sizes: dict[str, list[int]]
    ) -> int:
        """Return the size of a slice, and check its other dimensions against earlier slices."""
        others = shape[:dim] + shape[dim + 1 :]
        if dim >= len(shape) or other_sizes.setdefault(name, others) != others:
            problem = f"{name} of shape {tuple(shape)} is not a slice along dim {dim}"
            hint = "in dims=, give the only dimension in which the parts of each tensor differ"
            raise rank_error(self._exchange, self._selection.operation, problem, hint)
        return shape[dim]

    def slice_sizes(self) -> dict[str, list[int]]:
        """Return the size of each part's slice, for the tensors that have a slice in every part."""
        sizes = {name: list(self.holders[name].values()) for name in self._dims}
        return {name: x for name, x in sizes.items() if len(x) == self.place.parts > 1}

    # ---- finding entries -------------------------------------------------------------------------

    def map_entries(
        self, function: Callable[[Location, str, Any], Any], tree: Any, at: Location, scope: Scope
    ) -> Any:
        """Copy the containers of a tree, and replace each entry by ``function(at, name, value)``.

        Args:
            function: It returns ``ABSENT`` to remove the entry.
            tree: A part of a checkpoint.
            at: The location of that part.
            scope: How its keys become the names of the model.
        """
        if type(tree) is list:
            return [self.map_entries(function, x, (*at, i), scope) for i, x in enumerate(tree)]
        if not isinstance(tree, dict):
            return tree
        names = self._find_names(tree, at, scope)
        mapped = copy.copy(tree)
        if state_dict_metadata(tree):
            mapped = with_metadata(tree, without_origin(state_dict_metadata(tree)))
        for key, value in tree.items():
            if key in names:
                mapped[key] = function((*at, key), names[key], value)
            else:
                mapped[key] = self.map_entries(function, value, (*at, key), scope)
            if mapped[key] is ABSENT:
                del mapped[key]
        return mapped

    def _find_names(self, tree: dict[Any, Any], at: Location, scope: Scope) -> dict[Any, str]:
        """Return the name of each entry of a dict, if it is a state dict or a part of one."""
        if at[-2:-1] == ("param_groups",):
            is_named = all(isinstance(name, str) for name in tree.get("params", [0]))
            return {"params": PARAMS} if is_named else {}
        names = {}
        for key, (old, new) in itertools.product(tree, scope.items()):
            for text in (_WRAPPERS.sub("", str(key)), str(key)):
                prefix = _WRAPPERS.sub("", old)
                name = new + text.removeprefix(prefix)
                if text.startswith(prefix) and (name in self._own or name in self.holders):
                    names[key] = name
        # An option may happen to have the name of a tensor.
        is_state = any(isinstance(tree[key], Tensor | dict) for key in names)
        return names if is_state else {}

    def name_parameters(self, saved: Any, optimizer: Optimizer) -> Any:
        """Return an optimizer's state dict with the names of its parameters as their keys.

        If the state dict already has names, they are put in the order of the optimizer. A state
        dict that does not fit the optimizer, or is not of torch's form, is returned as it is.
        """
        groups = optimizer.param_groups
        is_usual = isinstance(saved, dict) and saved.keys() >= {"state", "param_groups"}
        if not is_usual or len(saved["param_groups"]) != len(groups):
            return saved
        names = {id(x): name for name, x in reversed(self._own.items())}
        others = [x for group in groups for x in group["params"] if id(x) not in names]
        names.update({id(x): f"#{index}" for index, x in enumerate(others)})
        known = {*self._own, *names.values()}

        state = dict(saved["state"])
        named_groups = []
        for group, saved_group in zip(groups, saved["param_groups"], strict=True):
            own = [names[id(x)] for x in group["params"]]
            # Numbers, and names that have changed, are matched by their positions.
            keys = dict.fromkeys(saved_group["params"])
            unknown = [key for key in keys if key not in known and not str(key).startswith("#")]
            missing = [name for name in own if name not in keys]
            if unknown and (len(unknown) != len(missing) or _UNORDERED in keys):
                return saved
            for key, name in zip(unknown, missing, strict=False):
                if key in state:
                    state[name] = self._cut(name, state.pop(key))
            options = {key: x for key, x in saved_group.items() if key != "param_names"}
            named_groups.append({**options, "params": own})
        for name in known.difference(*[group["params"] for group in named_groups]):
            state.pop(name, None)  # Another rank has this parameter in this optimizer.
        return {**saved, "state": state, "param_groups": named_groups}

    # ---- from the parts to the whole -------------------------------------------------------------

    def merge(self, name: str, by_part: Mapping[int, Any]) -> Any:
        """Return the entry of the file. The tensors of parts other than 0 may still be unfilled."""
        first, *_ = by_part.values()
        if name == PARAMS:
            return _merge_orders(list(by_part.values()))
        if self.place.parts == 1:
            return first
        if not self._selection.independent:
            holders = self.holders[name]
            if name in self._dims and by_part.keys() >= {i for i, size in holders.items() if size}:
                return self._join_slices(name, by_part)
            if len(holders) == 1:
                return first
        return self._store_by_part(by_part)

    def _store_by_part(self, by_part: Mapping[int, Any]) -> dict[str, Any]:
        return {"by_part": dict(by_part), "parts": self.place.parts}

    def _join_slices(self, name: str, by_part: Mapping[int, Any]) -> Any:
        """Concatenate tensors that have the sizes of the slices, and keep equal numbers once."""
        values = list(by_part.values())
        first = values[0]
        if all(isinstance(x, dict) and x.keys() == first.keys() for x in values):
            fields = {key: {part: x[key] for part, x in by_part.items()} for key in first}
            return {key: self._join_slices(name, field) for key, field in fields.items()}
        if all(_is_number(x) and x == first for x in values):
            return first
        dim = self._dims[name]
        sizes = [self.holders[name][part] for part in by_part]
        are_slices = all(_has_rows(x, dim, size) for x, size in zip(values, sizes, strict=True))
        if not are_slices or len({(x.dtype, x.narrow(dim, 0, 0).shape) for x in values}) > 1:
            return self._store_by_part(by_part)

        shape = list(first.shape)
        shape[dim] = sum(sizes)
        whole = torch.empty(shape, dtype=first.dtype, device="cpu")
        for (part, x), rows in zip(by_part.items(), whole.split(sizes, dim), strict=True):
            if part == 0:
                rows.copy_(x)
            else:
                x.set_(rows)  # The slice then arrives in its place, and takes no memory of its own.
        return whole

    # ---- from the whole to a part ----------------------------------------------------------------

    def select(self, name: str, value: Any, *, is_strict: bool) -> Any:
        """Return what this rank needs of an entry of the file, which may be ``ABSENT``.

        Args:
            name: The name of the entry.
            value: Its value.
            is_strict: Whether it is certain that the entry is meant for this model.

        Raises:
            CheckpointError: The entry cannot be divided among the parts.
        """
        if name == PARAMS:
            names = [key for key in value if key in self._own or key not in self.holders]
            listed = set(names)
            as_in_model = [key for key in self._own if key in listed]
            return as_in_model if names == [*as_in_model, _UNORDERED] else names
        if is_by_part(value):
            return self._take_part(name, value)
        if name not in self._own:
            return ABSENT
        holders = self.holders.get(name, {})
        if is_strict and len(holders) > 1 and not self._selection.independent:
            if name not in self._dims:
                raise self._error(
                    f"the checkpoint has one {name}, but {len(holders)} parts of this model have"
                    " a tensor of that name",
                    "give each part a name of its own, or pass dims= to rank_local if the parts are"
                    " slices. To start all parts from the same weights, use load_state_dict",
                )
            dim = self._dims[name]
            total = sum(holders.values())
            if isinstance(value, Tensor) and value.dim() and not _has_rows(value, dim, total):
                raise self._error(
                    f"{name} has the shape {tuple(value.shape)} in the checkpoint, but the slices"
                    f" of this model add up to {total} in dim {dim}",
                    "build slices that together cover the saved tensor",
                )
        return self._cut(name, value)

    def _cut(self, name: str, value: Any) -> Any:
        """Undo :meth:`_join_slices`, also for other sizes than those that were joined."""
        if is_by_part(value):
            return self._take_part(name, value)
        if name not in self._dims:
            return value
        if isinstance(value, dict):
            return {key: self._cut(name, x) for key, x in value.items()}
        dim = self._dims[name]
        sizes = self.holders[name]
        if not _has_rows(value, dim, sum(sizes.values())):
            return value
        slices = dict(zip(sizes, value.split(list(sizes.values()), dim), strict=True))
        return slices[self.place.part].clone()  # A view would keep the whole tensor alive.

    def _take_part(self, name: str, value: dict[str, Any]) -> Any:
        parts = self.place.parts
        if self._selection.independent and parts == 1:
            return first_replica(value)
        if value["parts"] != parts:
            problem = f"{describe_parts(name, value)}, but this run has {parts}"
            raise self._error(problem, BY_PART_HINT)
        if name not in self.holders:
            hint = "pass the same names to rank_local"
            raise self._error(f"{describe_parts(name, value)}, but this model shares it", hint)
        return value["by_part"].get(self.place.part, ABSENT)

    def _error(self, problem: str, hint: str) -> CollectivesError:
        return rank_error(self._exchange, "load_checkpoint", problem, hint, kind=CheckpointError)


BY_PART_HINT = (
    "resume on as many ranks as saved this checkpoint, or take the parts from"
    " read_checkpoint(path). If the parts are slices, you can also get one whole model: pass"
    " dims= to rank_local, resume on the original number of ranks, and save again"
)


def is_by_part(value: object) -> TypeGuard[dict[str, Any]]:
    """Return whether an entry of the file has a value for each part."""
    return isinstance(value, dict) and value.keys() == {"by_part", "parts"}


def describe_parts(name: str, value: dict[str, Any]) -> str:
    """Return the beginning of an error message about such an entry."""
    return f"the checkpoint has a different {name} for each of {value['parts']} parts"


def first_replica(value: dict[str, Any]) -> Any:
    """Return the value of the first independent replica, for a process that runs only one."""
    warnings.warn(
        f"the checkpoint has {value['parts']} independent replicas, of which the first is loaded;"
        " to choose one, load read_checkpoint(path)[rank]",
        stacklevel=1,
    )
    return value["by_part"].get(0, ABSENT)


def _is_number(x: object) -> bool:
    return isinstance(x, int | float | None) or (isinstance(x, Tensor) and x.dim() == 0)


def _has_rows(x: object, dim: int, size: int) -> bool:
    is_dense = isinstance(x, Tensor) and x.layout is torch.strided
    return is_dense and x.shape[dim : dim + 1] == (size,)  # type: ignore[attr-defined]


def _merge_orders(orders: list[list[str]]) -> list[str]:
    """Merge lists of names, so that ``a 0 2 b`` and ``a 1 b`` give ``a 0 1 2 b``.

    The result is the order of the parameters in one process. If the lists do not determine that
    order, ``_UNORDERED`` is appended.
    """
    common = set(orders[0]).intersection(*orders)
    runs: dict[str | None, list[str]] = {None: []}  # Each common name, and the others after it.
    for names in orders:
        previous = None
        for name in names:
            if name in common:
                previous = name
            runs.setdefault(previous, []).append(name)
    merged = list(dict.fromkeys(itertools.chain(*runs.values())))

    seen: dict[str, int] = {}

    def place_in_tree(name: str) -> list[int]:
        pairs = zip(name.split("."), _paths(name), strict=True)
        return [int(word) if word.isdigit() else seen.setdefault(x, len(seen)) for word, x in pairs]

    follows_modules = all(names == sorted(names, key=place_in_tree) for names in orders)
    if follows_modules:
        merged.sort(key=place_in_tree)
    position = {name: index for index, name in enumerate(merged)}
    if any(names != sorted(names, key=position.__getitem__) for names in orders):
        return [*merged, _UNORDERED]
    # The order of two names is known if one rank has both names, or has both of the modules at
    # which their paths diverge.
    by_rank = [{path for name in names for path in _paths(name)} for names in orders]
    for pair in itertools.pairwise(merged):
        siblings = pair
        if follows_modules:
            siblings = next((a, b) for a, b in zip(*map(_paths, pair), strict=False) if a != b)
        are_indices = follows_modules and all(x.split(".")[-1].isdigit() for x in siblings)
        if not are_indices and not any(paths.issuperset(siblings) for paths in by_rank):
            return [*merged, _UNORDERED]
    return merged


def _paths(name: str) -> list[str]:
    """Return ``a``, ``a.0`` and ``a.0.bias`` for the name ``a.0.bias``."""
    return list(itertools.accumulate(name.split("."), "{}.{}".format))
