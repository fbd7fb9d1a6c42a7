"""Splits one rank's outputs into *columns*: one column per field, with one row per sample.

For example, the outputs ``{"y": y0, "file": ["a", "b"]}`` and ``{"y": y1, "file": ["c"]}`` become
the columns ``torch.cat([y0, y1])`` and ``["a", "b", "c"]``, identified by the *paths* ``['y']`` and
``['file']``.

We identify rows by type alone: they're the entries along a tensor's first dimension, or the items
in a list. Lengths are only used for validation. Every other container is assumed to contain fields.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from .._engine.validation import validate_tensor
from .._operations.pytrees.discovery import CustomContainerError, encode_structure
from .._operations.pytrees.flatten import (
    MAX_DEPTH,
    Container,
    flatten,
    is_tensor_or_array,
    is_value,
    may_contain_records,
    open_container,
    too_deep,
)
from .._utils.duck_typing import is_instance
from .._utils.precision import cat
from .._utils.reporting import see_docs
from .._utils.values import to_builtin
from ..exchange import Exchange
from .packing import record_layout

NAME = "gather_samples"
_SAME_SPEC_HINT = (
    "Return the same containers, keys and dtypes every time. If a field's shape varies, return a"
    " list with one dict per sample, e.g. [{'mask': mask} for mask in masks]. Or pass"
    " padding_value= for that field, and exclude the padding from your metrics."
)
_SAMPLES_OR_FIELDS_HINT = (
    "If they're samples, return a list of dicts, e.g. [{'mask': mask} for mask in masks] or"
    " list(targets). If they're fields, return a dict or a tuple of tensors, e.g. tuple(batch)."
)
# Dtype names for the NumPy array kinds that can contain strings. We omit the string width, since it
# varies.
_STRING_DTYPES = {"U": "str", "O": "object"}

type Column = Tensor | list[Any]


class SampleError(Exception):
    """An error that makes the call fail on all ranks. Its arguments are the problem and a hint."""


class FieldSpec(NamedTuple):
    """The properties of an output's container or column that must match across batches and ranks.

    Args:
        kind: ``"container"`` for a container. For a column, one of ``"list"``, ``"strings"`` (an
            array of strings), ``"numpy"``, ``"cpu"`` or ``"accelerator"``.
        dtype: The name of a ``torch`` dtype, or a NumPy dtype for strings. For a list or container,
            this is its class name and static data.
        row_shape: The shape of the largest row.
        padding: The value used to pad smaller rows, or ``None`` if all rows must have the same
            shape.
    """

    kind: str
    dtype: str
    row_shape: tuple[int, ...] = ()
    padding: float | None = None

    def __str__(self) -> str:
        if self.kind in ("container", "list"):
            return f"a {self.dtype}"
        padding = "" if self.padding is None else f" and padding_value={self.padding}"
        return f"{self.dtype} ({self.kind}) with rows of shape {self.row_shape}{padding}"


class Columns:
    """Collects one rank's outputs into columns.

    Attributes:
        specs: Maps each container's or column's path to its spec.
        template: One of the outputs. The result is rebuilt with the same containers.
    """

    def __init__(self, exchange: Exchange, padding_value: object) -> None:
        self.specs: Mapping[str, FieldSpec] = {}
        self.template: Any = None
        self._exchange = exchange
        self._padding_value = padding_value
        self._batches: defaultdict[str, list[Any]] = defaultdict(list)
        self._layouts: set[object] = set()  # Record layouts that we already validated.
        self._tensor_specs: dict[object, FieldSpec] = {}  # Already validated batch tensor layouts.

    def append(self, output: Any, name: str, *, is_batch: bool) -> int:
        """Add the output for a batch or a single sample, and return how many rows it has."""
        specs = {}
        lengths = {}
        for path, node, container in _walk({"": output}, depth=1, is_batch=is_batch):
            if container is not None:
                if container.unsendable:
                    flatten(output, self._exchange, NAME)  # Raises an error that includes a hint.
                specs[path] = FieldSpec("container", type(node).__name__ + container.static)
                continue
            specs[path], rows, lengths[path] = self._read_field(node, name, path, is_batch=is_batch)
            self._batches[path].append(rows)
        if len(set(lengths.values())) > 1:
            problem = f"the fields of {name} have different numbers of rows: {lengths}"
            raise SampleError(problem, "Return one row per sample in every field.")
        if specs != self.specs:
            self.specs = merge_specs(specs, self.specs, name, "in earlier outputs")
        self.template = output
        return max(lengths.values(), default=0)

    def skeleton(self) -> Any:
        """Return the template's structure without its data, so we can send it to other ranks.

        Return ``None`` if the structure can't be sent, e.g. if it uses containers other than dicts
        and tuples.
        """
        for spec in self.specs.values():
            if spec.kind == "container" and spec.dtype not in ("dict", "tuple"):
                return None
        skeleton = rebuild(self.template, dict.fromkeys(self._batches, 0))
        return skeleton if is_value([skeleton]) else None

    def concatenate(self, path: str, spec: FieldSpec) -> Column:
        """Concatenate a column's batches, using the spec that was merged across all ranks."""
        batches = self._batches[path]
        if spec.kind in ("list", "strings"):
            return list(itertools.chain.from_iterable(batches))
        if spec.padding is not None:
            batches = [_pad(batch, spec) for batch in batches]
        device = self._exchange.device if spec.kind == "accelerator" else "cpu"
        empty = torch.empty((0, *spec.row_shape), dtype=getattr(torch, spec.dtype), device=device)
        return cat([empty, *batches])

    def _read_field(
        self, leaf: Any, name: str, path: str, *, is_batch: bool
    ) -> tuple[FieldSpec, Column, int]:
        """Return a field's spec, rows and length. Each layout is only validated once."""
        layout = None
        if is_batch and type(leaf) is Tensor and not leaf.is_nested:
            layout = (path, leaf.shape, leaf.dtype, leaf.device, leaf.layout)
        if spec := self._tensor_specs.get(layout):
            return spec, leaf, leaf.shape[0]

        tensors = []
        is_plain_list = is_batch and type(leaf) is list and is_value(leaf, depth=1)
        if not is_plain_list:  # Plain data can always be sent.
            unchecked = self._select_unchecked(leaf) if type(leaf) is list else leaf
            tensors = _checked_tensors(unchecked, name + path, self._exchange, is_batch=is_batch)
        spec, rows = _to_rows(leaf, tensors, name + path, is_batch=is_batch)
        if isinstance(rows, Tensor):
            spec = spec._replace(padding=self._find_padding(path))
        if layout is not None:
            self._tensor_specs[layout] = spec
        return spec, rows, len(rows)

    def _select_unchecked(self, items: list[Any]) -> list[Any]:
        """Return the items that still need validation: those with a new or unknown layout."""
        selected = []
        for item in items:
            layout = record_layout(item)
            if layout is None or layout not in self._layouts:
                self._layouts.add(layout)
                selected.append(item)
        return selected

    def _find_padding(self, path: str) -> float | None:
        value = self._padding_value
        if isinstance(value, Mapping):
            matches = (x for key, x in value.items() if path.endswith(f"[{key!r}]"))
            value = next(matches, None)
        value = to_builtin(value)
        if value is None or isinstance(value, (int, float)):
            return value
        problem = f"expected a number as padding_value, got {value!r:.80}"
        raise SampleError(
            problem, "To pad multiple fields, pass a dict that maps each key to a number."
        )


def merge_specs(
    specs: Mapping[str, FieldSpec], earlier: Mapping[str, FieldSpec], name: str, where: str
) -> dict[str, FieldSpec]:
    """Merge two sets of specs, sorted by path. Raise an error if they're incompatible.

    Args:
        specs: The specs for one output or one rank.
        earlier: The specs merged so far, if any.
        name: How to refer to the output in error messages.
        where: How to refer to the earlier outputs in error messages.
    """
    earlier = earlier or specs
    merged = {}
    for path in sorted({*specs, *earlier}):
        spec = specs.get(path)
        other = earlier.get(path)
        if (
            spec is None
            or other is None
            or _padding_invariant_key(spec) != _padding_invariant_key(other)
        ):
            problem = f"{name}{path} is {spec or 'missing'}, but {other or 'missing'} {where}"
            raise SampleError(problem, _SAME_SPEC_HINT)
        if spec.row_shape != other.row_shape and not _padding_fits_dtype(spec):
            raise SampleError(
                f"{name}{path} is {spec.dtype}, which cannot represent"
                f" padding_value={spec.padding}",
                "If your metric looks for this value in this field, convert the field to a dtype"
                " that can represent it. Otherwise, pass a dict with one padding value per field,"
                " e.g. False for a mask of valid positions.",
            )
        merged[path] = spec._replace(row_shape=tuple(map(max, spec.row_shape, other.row_shape)))
    return merged


def rebuild(template: Any, columns: Mapping[str, object], path: str = "") -> Any:
    """Rebuild ``template``, replacing its columns with the ones in ``columns``."""
    if path in columns:
        return columns[path]
    container = open_container(template)
    if container is None:
        return None
    children = _children(template, container, path)
    return container.build([rebuild(child, columns, at) for at, child in children.items()])


def _walk(
    nodes: dict[str, Any], depth: int, *, is_batch: bool
) -> Iterator[tuple[str, Any, Container | None]]:
    """Yield ``(path, node, contents)`` for each non-``None`` node. Columns have no contents."""
    for path, node in nodes.items():
        if node is None:
            continue
        is_column = type(node) is Tensor or isinstance(node, list)
        if is_batch and type(node) is tuple:
            # default_collate may put a batch's strings in a tuple, so that counts as a column.
            # Other tuples contain fields, but we keep a tuple of records intact so that we can
            # reject it later.
            is_column = is_value(node) or may_contain_records(node)
        container = None if is_column else open_container(node)
        yield path, node, container
        if container is not None:
            if depth >= MAX_DEPTH:
                raise SampleError(*too_deep(f"output{path:.40}..."))
            yield from _walk(_children(node, container, path), depth + 1, is_batch=is_batch)


def _children(node: Any, container: Container, path: str) -> dict[str, Any]:
    """Map paths to a node's children. For registered classes, the paths use the field names."""
    keys: Sequence[object] = container.keys
    if not keys:
        names = node if isinstance(node, Mapping) else getattr(node, "_fields", ())
        count = len(container.children)
        keys = [repr(name) for name in names] if len(names) == count else range(count)
    return {f"{path}[{key}]": child for key, child in zip(keys, container.children, strict=True)}


def _to_rows(
    leaf: Any, tensors: list[Tensor], name: str, *, is_batch: bool
) -> tuple[FieldSpec, Column]:
    """Return the spec and rows for one output field, given its validated tensors."""
    is_strings = _is_string_array(leaf)
    if is_batch:
        _check_has_rows(leaf, name)
    if not is_strings and not is_tensor_or_array(leaf):
        return FieldSpec("list", "list"), list(leaf) if is_batch else [leaf]

    rows = leaf if is_strings else tensors[0]
    if not is_batch:
        rows = rows[None]
    row_shape = tuple(rows.shape[1:])
    if is_strings:
        return FieldSpec("strings", _STRING_DTYPES[leaf.dtype.kind], row_shape), rows.tolist()
    if isinstance(leaf, np.ndarray):
        kind = "numpy"
    elif rows.is_cpu:
        kind = "cpu"
    else:
        kind = "accelerator"
    return FieldSpec(kind, str(rows.dtype).removeprefix("torch."), row_shape), rows


def _checked_tensors(leaf: Any, name: str, exchange: Exchange, *, is_batch: bool) -> list[Tensor]:
    """Return the tensors in a field. Raise an error if any of its contents can't be sent."""
    if _is_string_array(leaf):
        return []
    try:
        encode_structure(leaf)
    except CustomContainerError as error:
        raise SampleError(
            f"{name} contains {error}",
            "Outputs can contain tensors, strings, paths, numbers, and arrays of numbers or"
            f" strings. {see_docs('errors.md#unsupported-outputs')}",
        ) from None
    rows = leaf if is_batch else [leaf]
    tensors = flatten((rows,), exchange, NAME).tensors  # The rows will be sent inside a tuple.
    if any(is_instance(x, "ShardedTensor") for x in tensors):
        hint = "Call collectives.parallel.full_tensor on the output before appending it."
        raise SampleError(f"{name} contains a ShardedTensor", hint)
    return [validate_tensor(exchange._endpoint.communicator, NAME, x) for x in tensors]


def _is_string_array(leaf: Any) -> bool:
    if type(leaf) is not np.ndarray or leaf.dtype.kind not in _STRING_DTYPES:
        return False
    return is_value(tuple(leaf.flat))  # For a tuple, is_value requires all items to be strings.


def _check_has_rows(leaf: Any, name: str) -> None:
    has_no_dims = isinstance(leaf, (Tensor, np.ndarray)) and leaf.ndim == 0
    if has_no_dims or np.isscalar(leaf) or isinstance(leaf, Path):
        raise SampleError(
            f"{name} is a single value for the entire batch",
            "Return a tensor or list with one value per sample, or leave this value out."
            f" {see_docs('errors.md#unsupported-outputs')}",
        )
    if _may_contain_fields(leaf):
        kind = type(leaf).__name__
        problem = f"cannot tell whether the items of the {kind} {name} are samples or fields"
        raise SampleError(problem, _SAMPLES_OR_FIELDS_HINT)


def _may_contain_fields(leaf: Any) -> bool:
    """Return whether a leaf is a sequence whose items could be fields rather than samples."""
    if isinstance(leaf, (Tensor, np.ndarray)) or not leaf:
        return False
    if isinstance(leaf, tuple):
        return not is_value(leaf)
    # default_collate returns fields as a list, where each field is a tensor or a tuple of strings.
    has_only_strings = all(type(item) is tuple and is_value(item) for item in leaf)
    return has_only_strings or not may_contain_records(leaf)


def _padding_invariant_key(spec: FieldSpec) -> object:
    """Return a key for comparing specs, ignoring sizes that padding can change.

    The padding value is converted to a string, because NaN doesn't equal itself.
    """
    if spec.padding is None:
        return spec
    return spec.kind, spec.dtype, len(spec.row_shape), str(spec.padding)


def _padding_in_dtype(spec: FieldSpec) -> Tensor:
    # Go through NumPy, because torch.tensor would round a Python float to the default dtype.
    return torch.from_numpy(np.array(spec.padding)).to(getattr(torch, spec.dtype))


def _padding_fits_dtype(spec: FieldSpec) -> bool:
    padding = _padding_in_dtype(spec)
    return padding.is_floating_point() or padding.item() == spec.padding


def _pad(rows: Tensor, spec: FieldSpec) -> Tensor:
    if rows.shape[1:] == spec.row_shape:
        return rows
    padded = rows.new_full((len(rows), *spec.row_shape), _padding_in_dtype(spec).item())
    corner = tuple(slice(size) for size in rows.shape)
    padded[corner] = rows
    return padded
