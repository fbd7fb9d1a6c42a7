"""Translates ``as_strided`` arguments, which refer to the single-process memory layout.

No rank actually has that memory. To read one of these views, we gather a dense copy of its base,
which doesn't include any gaps in the base or the memory around it. All calculations here are in
bytes, because a view's dtype can differ from its base's.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch

from ..layout import Integers
from ..tensor import Geometry


class _MemoryDim(NamedTuple):
    """One of the base's dimensions, with its stride in a single process and in the dense copy."""

    size: int
    stride: int
    dense_stride: int


def in_dense_copy(view: Geometry, base: Geometry) -> Geometry | None:
    """Return the geometry that selects the elements of ``view`` from a dense copy of ``base``.

    Returns:
        The geometry, or ``None`` if the view includes elements outside the base or its elements
        aren't evenly spaced in the copy.

    Example:
        Here the base is ``torch.empty(4, 10)[:, 2:6]``. Its diagonal has a stride of 11, which
        becomes 5 in the copy. A view of six consecutive elements isn't possible, because two of
        them would fall in the gap.

        >>> from collectives.parallel.sharded.tensor import Geometry
        >>> base = Geometry(shape=(4, 4), stride=(10, 1), offset=2, dtype=torch.float32)
        >>> in_dense_copy(base._replace(shape=(4,), stride=(11,)), base)
        Geometry(shape=(4,), stride=(5,), offset=0, dtype=torch.float32)
        >>> in_dense_copy(base._replace(shape=(6,), stride=(1,)), base) is None
        True
    """
    if 0 in view.shape:
        return view._replace(offset=0)
    if 0 in base.shape:
        return None
    dims = _memory_dims(base)
    itemsize = view.dtype.itemsize
    view_address = view.offset * itemsize
    base_address = base.offset * base.dtype.itemsize
    start = view_address - base_address
    first = _index_at(start, dims)

    # Moving along one of the view's dimensions changes the index into the base by a fixed step. For
    # the diagonal in the example, the step is one row and one column, or [1, 4], since each column
    # is 4 bytes wide.
    steps = []
    for stride in view.stride:
        second_address = start + stride * itemsize
        second = _index_at(second_address, dims)
        steps.append(second - first)

    # Treat an element's bytes as an extra dimension, since they must all lie within the base.
    byte_step = _index_at(start + 1, dims) - first
    all_steps = [*steps, byte_step]
    all_sizes = [*view.shape, itemsize]
    if not _stays_in_base(first, all_steps, all_sizes, dims):
        return None

    dense_strides = np.array([dim.dense_stride for dim in dims])

    def distance_in_copy(step: Integers) -> int:
        byte_count = (step * dense_strides).sum()
        return int(byte_count) // itemsize

    new_strides = []
    for step in steps:
        distance = distance_in_copy(step)
        # A dimension of size 1 may have a negative step, but that step is never taken.
        new_strides.append(max(distance, 0))
    new_offset = distance_in_copy(first)
    return view._replace(stride=tuple(new_strides), offset=new_offset)


def _stays_in_base(
    first: Integers, steps: list[Integers], sizes: list[int], dims: list[_MemoryDim]
) -> bool:
    """Return whether all of a view's elements lie within the base.

    The view starts at index ``first`` in the base. Its dimension ``i`` has ``sizes[i]`` elements,
    which are ``steps[i]`` apart.
    """
    lowest = first.copy()
    highest = first.copy()
    for size, step in zip(sizes, steps, strict=True):
        distance = (size - 1) * step
        lowest += distance.clip(max=0)
        highest += distance.clip(min=0)
    if (lowest < 0).any():
        return False
    limits = np.array([dim.size for dim in dims])
    return bool((highest < limits).all())


def _memory_dims(base: Geometry) -> list[_MemoryDim]:
    """Return the dimensions from outermost to innermost, merging any with no gap between them.

    For example, ``torch.empty(4, 10)[:, 2:6]`` has two. The outer one has 4 rows that are 40 bytes
    apart (16 in the copy), and the inner one has the 16 consecutive bytes in each row.
    """
    itemsize = base.dtype.itemsize
    dense_copy = torch.empty_like(base.meta())
    base_dims = zip(base.stride, dense_copy.stride(), base.shape, strict=True)
    innermost_first = sorted(base_dims)

    bytes_of_element = _MemoryDim(size=itemsize, stride=1, dense_stride=1)
    dims = [bytes_of_element]
    for stride, dense_stride, size in innermost_first:
        if size == 1 or stride == 0:  # Every index along this dimension has the same address.
            continue
        outer = _MemoryDim(size, stride=stride * itemsize, dense_stride=dense_stride * itemsize)
        inner = dims[-1]
        is_adjacent = outer.stride == inner.size * inner.stride
        is_adjacent_in_copy = outer.dense_stride == inner.size * inner.dense_stride
        if is_adjacent and is_adjacent_in_copy:
            merged_size = inner.size * size
            dims[-1] = inner._replace(size=merged_size)
        else:
            dims.append(outer)
    dims.reverse()
    return dims


def _index_at(address: int, dims: list[_MemoryDim]) -> Integers:
    """Convert a byte address to an index, which is out of bounds if the byte isn't in the base."""
    index = []
    for dim in dims:
        position, address = divmod(address, dim.stride)
        index.append(position)
    return np.array(index)
