"""Reads the sample ids, drops duplicate samples and computes the order of the remaining rows.

The ids are always converted to a single NumPy vector, so that later steps don't have to loop over
them in Python. Its dtype is int64, or ``object`` for strings and for integers that don't fit in
int64.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, KeysView
from itertools import chain, groupby
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from .._operations.pytrees.flatten import has_only
from .columns import SampleError

ID_PER_ROW_HINT = (
    "Pass one integer or string per sample that identifies it in the full dataset, e.g."
    " ids=[x['id'] for x in outputs]."
)

type Vector = NDArray[Any]


class RowSelection(NamedTuple):
    """Specifies which rows to keep, and how to sort them.

    A *duplicate* is a row, on any rank, whose id already appeared in an earlier row.

    Args:
        is_first: For each of this rank's rows, whether it's the first one with its id.
        order: The indices that sort the kept rows after they're concatenated across ranks.
        duplicate_ids: Each duplicate's id.
        duplicate_ranks: The rank that each duplicate is on.
        first_ranks: For each duplicate, the rank that has the first row with the same id.
        positions: For each duplicate, where its id appears in the result.
        pairs: Has shape ``(2, duplicates)``. The index of each duplicate and of its first row,
            among the rows from all ranks.
        counts: The number of rows on each rank.
        kept_counts: The number of rows on each rank that aren't duplicates.
    """

    is_first: Vector
    order: Vector
    duplicate_ids: Vector
    duplicate_ranks: Vector
    first_ranks: Vector
    positions: Vector
    pairs: Vector
    counts: list[int]
    kept_counts: list[int]


def select_rows(ids: Vector, counts: list[int], rank: int) -> RowSelection:
    """Find the first row with each id, given all ranks' ids and how many came from each rank."""
    firsts = _find_first_occurrences(ids)
    is_first = np.zeros(len(ids), dtype=bool)
    is_first[firsts] = True
    duplicates = np.flatnonzero(~is_first)
    positions = ids[firsts].searchsorted(ids[duplicates])
    ends = np.cumsum(counts)
    first_ranks = ends.searchsorted(firsts[positions], side="right")
    pairs = np.stack([duplicates, firsts[positions]])
    # Duplicates aren't sent, so shift the remaining indices down to close the gaps.
    firsts -= duplicates.searchsorted(firsts)
    duplicate_ranks = ends.searchsorted(duplicates, side="right")
    return RowSelection(
        is_first=np.split(is_first, ends)[rank],
        order=firsts,
        duplicate_ids=ids[duplicates],
        duplicate_ranks=duplicate_ranks,
        first_ranks=first_ranks,
        positions=positions,
        pairs=pairs,
        counts=counts,
        kept_counts=(counts - np.bincount(duplicate_ranks, minlength=len(counts))).tolist(),
    )


def find_padding(selection: RowSelection) -> Vector:
    """Return whether each duplicate could be a sampler's padding.

    A sampler pads by starting over, so a rank's last rows repeat some rank's first rows. If it adds
    more than one row to a rank, as Accelerate does, all ranks end up with the same number of rows.
    """
    counts = selection.counts
    is_repeated = np.zeros(sum(counts), dtype=bool)
    if min(counts) == max(counts):
        # If ranks are replicas, every id has duplicates, so look for the ids that have more.
        copies = np.bincount(selection.positions, minlength=len(selection.order))
        is_repeated[selection.pairs] = copies[selection.positions] > copies.min()
    ranks = np.split(is_repeated, np.cumsum(counts))
    at_start = np.concatenate([_mark_leading(rows) for rows in ranks])
    at_end = np.concatenate([_mark_leading(rows[::-1])[::-1] for rows in ranks])
    duplicates, firsts = selection.pairs
    is_padding: Vector = at_end[duplicates] & at_start[firsts]
    is_padding |= at_end[firsts] & at_start[duplicates]  # The padding may be on the lower rank.
    return is_padding


def _mark_leading(is_repeated: Vector) -> Vector:
    """Mark the first row, and all rows before the first one that isn't repeated."""
    is_leading = np.logical_and.accumulate(is_repeated)
    is_leading[:1] = True
    return is_leading


def _find_first_occurrences(ids: Vector) -> Vector:
    """Return the same indices as ``np.unique(ids, return_index=True)``, with two fewer copies."""
    order = ids.argsort(kind="stable")
    sorted_ids = ids[order]
    is_new = np.ones(len(ids), dtype=bool)
    is_new[1:] = sorted_ids[1:] != sorted_ids[:-1]
    return order[is_new]


def read_ids(ids: object) -> Vector:
    """Convert the ``ids`` argument to a vector."""
    if isinstance(ids, str):
        raise SampleError(f"expected a list of ids, got {ids!r}", ID_PER_ROW_HINT)
    vectors = [np.empty(0, dtype=np.int64)]
    for kind, group in groupby(chain.from_iterable(_flatten(ids)), type):
        items = list(group)
        if kind is np.ndarray:
            vectors += items
        else:
            fits_int64 = kind is int and max(map(abs, items)) < 2**63
            vectors.append(np.array(items, dtype=np.int64 if fits_int64 else object))
    return np.concatenate(vectors)


def _flatten(ids: Any) -> Iterator[Iterable[Any]]:
    """Yield groups of integers, strings, and vectors of signed integers."""
    if isinstance(ids, Tensor):
        # NumPy doesn't support bf16, so convert floats to a list. They're rejected below.
        ids = ids.tolist() if ids.is_floating_point() else ids.numpy(force=True)
    if type(ids) is np.ndarray and ids.dtype.kind == "i":
        yield [ids.flatten()]  # Makes a copy, in case a generator reuses the same buffer.
    elif type(ids) is int:
        yield [ids]
    elif isinstance(ids, (str, Path)):
        yield [str(ids)]
    elif isinstance(ids, (np.ndarray, np.generic)):
        yield from _flatten(ids.tolist())
    elif isinstance(ids, (list, tuple, range, KeysView)) and has_only(ids, (int, str)):
        yield ids
    elif isinstance(ids, (list, tuple, range, KeysView, Iterator)):
        for item in ids:
            yield from _flatten(item)
    elif ids is not None:  # None means that the step had no output.
        problem = f"expected integers or strings as ids, got {type(ids).__name__}"
        raise SampleError(problem, ID_PER_ROW_HINT)
