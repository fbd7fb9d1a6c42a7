"""Reads the sample ids, drops duplicate samples and computes the order of the remaining rows.

All kinds of ids become one NumPy vector, so that no later step loops over them in Python. Its dtype
is int64, or ``object`` for strings and for larger integers.
"""

from __future__ import annotations

from collections.abc import Iterator, KeysView
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from .columns import SampleError

ID_PER_ROW_HINT = "pass one integer or string for each row, as in ids=[x['id'] for x in outputs]"

Vector = NDArray[Any]


class RowSelection(NamedTuple):
    """What becomes of each row. A *duplicate* is a row on any rank whose id occurred earlier.

    Args:
        is_first: Whether each row of this rank is the first row of its id.
        order: The indices that sort the first rows of all ranks, once they are concatenated.
        duplicate_ids: The id of each duplicate.
        duplicate_ranks: The rank that has each duplicate.
        first_ranks: For each duplicate, the rank that has the first row of its id.
        positions: For each duplicate, the position of its id in the result.
    """

    is_first: Vector
    order: Vector
    duplicate_ids: Vector
    duplicate_ranks: Vector
    first_ranks: Vector
    positions: Vector


def select_rows(ids: Vector, counts: list[int], rank: int) -> RowSelection:
    """Find the first row of each id, given the ids of all ranks and the number on each rank."""
    firsts = _find_first_occurrences(ids)
    is_first = np.zeros(len(ids), dtype=bool)
    is_first[firsts] = True
    duplicates = np.flatnonzero(~is_first)
    positions = ids[firsts].searchsorted(ids[duplicates])
    ends = np.cumsum(counts)
    first_ranks = ends.searchsorted(firsts[positions], side="right")
    # Duplicates aren't sent, so the later rows move forward.
    firsts -= duplicates.searchsorted(firsts)
    return RowSelection(
        is_first=np.split(is_first, ends)[rank],
        order=firsts,
        duplicate_ids=ids[duplicates],
        duplicate_ranks=ends.searchsorted(duplicates, side="right"),
        first_ranks=first_ranks,
        positions=positions,
    )


def _find_first_occurrences(ids: Vector) -> Vector:
    """Return the indices of ``np.unique(ids, return_index=True)``, with two copies fewer."""
    order = ids.argsort(kind="stable")
    sorted_ids = ids[order]
    is_new = np.ones(len(ids), dtype=bool)
    is_new[1:] = sorted_ids[1:] != sorted_ids[:-1]
    return order[is_new]


def read_ids(ids: object) -> Vector:
    """Return the argument ``ids`` as a vector."""
    if isinstance(ids, str):
        raise SampleError(f"expected a list of ids, got {ids!r}", ID_PER_ROW_HINT)
    vectors = [np.empty(0, dtype=np.int64)]
    for kind, group in groupby(_flatten(ids), type):
        items = list(group)
        if kind is np.ndarray:
            vectors += items
        else:
            fits_int64 = kind is int and max(map(abs, items)) < 2**63
            vectors.append(np.array(items, dtype=np.int64 if fits_int64 else object))
    return np.concatenate(vectors)


def _flatten(ids: Any) -> Iterator[Any]:
    """Yield integers, strings, and vectors of signed integers."""
    if isinstance(ids, Tensor):
        # NumPy has no bf16, and a float is refused below.
        ids = ids.tolist() if ids.is_floating_point() else ids.numpy(force=True)
    if type(ids) is np.ndarray and ids.dtype.kind == "i":
        yield ids.flatten()  # This copies, because a generator may refill the same memory.
    elif type(ids) is int:
        yield ids
    elif isinstance(ids, (str, Path)):
        yield str(ids)
    elif isinstance(ids, (np.ndarray, np.generic)):
        yield from _flatten(ids.tolist())
    elif isinstance(ids, (list, tuple, range, KeysView, Iterator)):
        for item in ids:
            yield from _flatten(item)
    elif ids is not None:  # None stands for a step without an output.
        problem = f"expected integers or strings as ids, got {type(ids).__name__}"
        raise SampleError(problem, ID_PER_ROW_HINT)
