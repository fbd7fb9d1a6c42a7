"""Packs many small records into a few long tensors and lists, and unpacks them.

Describing and rebuilding a pytree has a per-leaf cost, so records with the same *layout* are sent
field by field, like in Apache Arrow. For example, two records with the keys "box" and "file"
become::

    (["box", "file"], [{"flat": both boxes in one vector, "shapes": their shapes}, ["a", "b"]])
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Hashable
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor

from .._operations.pytrees.flatten import MAX_DEPTH, is_value
from .._utils.precision import cat

_MAX_ELEMENTS = 2**14  # For larger tensors, the extra copies would cost more than packing saves.
_MIN_RECORDS = 3  # With fewer records per layout, it's cheaper to send them unpacked.


def record_layout(node: Any, depth: int = 2) -> Hashable:
    """Return a key describing how to validate and pack a record, or ``None`` to send it as is.

    ``depth`` is the number of containers around the node after packing, which adds two per dict.
    """
    if type(node) is Tensor and node.numel() <= _MAX_ELEMENTS:
        return node.dtype, node.dim(), node.device, node.layout, node.is_nested
    if type(node) is np.ndarray and node.size <= _MAX_ELEMENTS:
        return node.dtype, node.ndim
    if type(node) is dict and node and depth + 2 < MAX_DEPTH:
        fields = []
        for child in node.values():
            fields.append(record_layout(child, depth + 2))
            if fields[-1] is None:  # Stop here, or a record with two cycles would take forever.
                return None
        keys = repr(tuple(node))  # Use repr, since 1 and True would compare equal as keys.
        return keys, tuple(fields)
    return "value" if node is None or is_value(node, depth) else None


def pack(rows: list[Any]) -> tuple[Any, ...]:
    """Group the rows by layout and pack each group.

    The result starts with each row's position (``None`` for a single group), so that we can restore
    the order. The groups follow.
    """
    if is_value(rows, depth=1):  # Without any tensors, there's nothing to pack.
        return None, rows
    layouts = list(map(record_layout, rows))
    counts = Counter(layouts)
    indices: dict[Hashable, list[int]] = defaultdict(list)
    for index, layout in enumerate(layouts):
        if layout is not None and counts[layout] >= _MIN_RECORDS:
            indices[layout].append(index)
        else:  # Keep plain data apart, since tuple keys etc. can't be sent in a list with tensors.
            indices["value" if is_value([rows[index]]) else None].append(index)
    groups = []
    order = []
    for layout, selected in indices.items():
        records = [rows[index] for index in selected]
        groups.append(records if layout in (None, "value") else _to_fields(records))
        order += selected
    positions = torch.tensor(order, device="cpu").argsort() if len(groups) > 1 else None
    return positions, *groups


def unpack(positions: Tensor | None, *groups: Any) -> list[Any]:
    """Invert :func:`pack`. Each returned tensor has its own storage."""
    rows = list(chain.from_iterable(map(_to_rows, groups)))
    return rows if positions is None else [rows[position] for position in positions.tolist()]


def _to_fields(rows: list[Any]) -> Any:
    first = rows[0]
    if type(first) is dict:
        return list(first), [_to_fields([row[key] for row in rows]) for key in first]
    if not isinstance(first, (Tensor, np.ndarray)):
        return rows
    vectors: Any = rows if first.ndim == 1 else [x.ravel() for x in rows]
    flat = cat(vectors) if isinstance(first, Tensor) else np.concatenate(vectors)
    return {"flat": flat, "shapes": np.array([x.shape for x in rows], dtype=np.int64)}


def _to_rows(fields: Any) -> list[Any]:
    match fields:
        case tuple([keys, columns]):
            rows = zip(*map(_to_rows, columns), strict=True)
            return [dict(zip(keys, row, strict=True)) for row in rows]
        case {"flat": np.ndarray() as flat, "shapes": shapes}:
            return [x.numpy() for x in _split(torch.from_numpy(flat), shapes.tolist())]
        case {"flat": flat, "shapes": shapes}:
            return _split(flat, shapes.tolist())
        case _:
            return list(fields)


def _split(flat: Tensor, shapes: list[list[int]]) -> list[Tensor]:
    split: Any = torch.split_with_sizes_copy  # Its type annotation only covers the out= form.
    pieces = split(flat, list(map(math.prod, shapes)))
    if len(shapes[0]) == 1:
        return list(pieces)
    return list(map(Tensor.resize_, pieces, shapes))
