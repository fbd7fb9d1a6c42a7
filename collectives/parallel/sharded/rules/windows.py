"""Index arithmetic for convolution, pooling and padding along one dimension.

Each rank computes its output rows by applying the original operation to a *tile* of the input. The
operation pads the tile as if it were the full tensor. At the tensor's boundary, that padding is
correct. Elsewhere, it only affects rows that the rank crops afterward. Cropping costs a copy in
both forward and backward, so for convolutions we include the padding in the tile instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, Protocol


class Stencil(Protocol):
    """A tuple of integers that relates an operation's output rows to its input rows."""

    def __iter__(self) -> Iterator[int]: ...

    def __hash__(self) -> int: ...

    def output_size(self, size: int) -> int:
        """Return the number of output rows for an input of ``size`` rows."""

    def tile(self, rows: range, size: int) -> range:
        """Return the input rows needed to compute the output ``rows`` correctly."""

    def first_output(self, tile: range) -> int:
        """Return the global index of the first row that the operation computes from ``tile``."""


class Window(NamedTuple):
    """The geometry of a pooling operation.

    Attributes:
        extent: The dilated kernel size.
        stride: The distance between consecutive windows.
        before: The padding before the first row.
        after: The padding after the last row.
        ceil_mode: Whether to include a final window that's only partly filled.

    Example:
        Output rows 3 to 5 read input rows 5 to 11. The tile starts at row 4, a multiple of the
        stride, so that its windows line up with the full tensor's. The tile's first output is row
        2, which gets cropped because it read padding instead of input row 3.

        >>> window = Window(extent=3, stride=2, before=1, after=1)
        >>> window.output_size(12)
        6
        >>> window.tile(range(3, 6), size=12)
        range(4, 12)
        >>> window.first_output(range(4, 12))
        2
    """

    extent: int
    stride: int
    before: int = 0
    after: int = 0
    ceil_mode: bool = False

    def output_size(self, size: int) -> int:
        padded_size = self.before + size + self.after
        steps, remainder = divmod(padded_size - self.extent, self.stride)
        full_windows = steps + 1
        # ceil_mode adds a partial window unless that window would start in the padding.
        next_start = full_windows * self.stride - self.before
        has_partial_window = remainder > 0 and next_start < size
        if self.ceil_mode and has_partial_window:
            return full_windows + 1
        return full_windows

    def tile(self, rows: range, size: int) -> range:
        read = _rows_read(self, rows)
        # A stride larger than the kernel skips some input rows. We include them anyway, because the
        # tile is then often identical to this rank's shard.
        skipped_stop = rows.stop * self.stride
        stop = max(read.stop, skipped_stop)
        tile = _clip(read.start, stop, size, min_rows=self.extent)
        aligned_start = tile.start - tile.start % self.stride
        return range(aligned_start, tile.stop)

    def first_output(self, tile: range) -> int:
        return tile.start // self.stride


class PaddedWindow(NamedTuple):
    """The geometry of a convolution whose tile already includes the zero padding.

    The attributes are the same as for :class:`Window`.

    Example:
        Output rows 0 to 2 read input rows 0 to 5, plus row -1, which is padding. Convolving that
        tile gives exactly those three output rows.

        >>> window = PaddedWindow(extent=3, stride=2, before=1, after=1)
        >>> window.tile(range(0, 3), size=12)
        range(-1, 6)
        >>> window.first_output(range(-1, 6))
        0
    """

    extent: int
    stride: int
    before: int
    after: int

    def output_size(self, size: int) -> int:
        window = Window(self.extent, self.stride, self.before, self.after)
        return window.output_size(size)

    def tile(self, rows: range, size: int) -> range:
        read = _rows_read(self, rows)
        # A stride larger than the kernel skips some input rows. We include them anyway, because the
        # tile is then often identical to this rank's shard. For example, with extent 1 and stride
        # 2, output rows 0 to 2 read rows 0, 2 and 4, and we add row 5 to the tile. We can't add row
        # 6, because that would complete another window.
        next_window_stop = read.stop + self.stride
        skipped_stop = rows.stop * self.stride
        skipped_stop = min(skipped_stop, next_window_stop - 1, size)
        stop = max(read.stop, skipped_stop)
        return range(read.start, stop)

    def first_output(self, tile: range) -> int:
        padded_start = tile.start + self.before
        return padded_start // self.stride


class TransposedWindow(NamedTuple):
    """The geometry of a transposed convolution.

    Input row ``i`` contributes to ``extent`` output rows, starting at ``i * stride - padding``.

    Example:
        Output rows 6 to 11 get contributions from input rows 2 to 5. That tile's output starts at
        row 4, so its first two rows are cropped.

        >>> window = TransposedWindow(extent=4, stride=2, padding=1)
        >>> window.output_size(6)
        12
        >>> window.tile(range(6, 12), size=6)
        range(2, 6)
        >>> window.first_output(range(2, 6))
        4
    """

    extent: int
    stride: int
    padding: int = 0
    output_padding: int = 0

    def output_size(self, size: int) -> int:
        last_window_start = (size - 1) * self.stride
        uncropped_size = last_window_start + self.extent
        cropped_size = uncropped_size - 2 * self.padding
        return cropped_size + self.output_padding

    def tile(self, rows: range, size: int) -> range:
        first_row = rows.start
        last_row = rows[-1]
        # The tile must contain every input row that contributes to `rows`. In the class docstring's
        # example, `rows` is 7 to 12 before the padding is cropped. Input row 1 only reaches output
        # row 5, while input row 2 reaches row 7, so the tile starts at row 2. Input row 6 would
        # contribute starting at output row 12, but the input ends at row 5.
        first_uncropped = first_row + self.padding
        last_uncropped = last_row + self.padding
        last_too_early = (first_uncropped - self.extent) // self.stride
        first_contributing = last_too_early + 1
        last_contributing = last_uncropped // self.stride

        # The tile's output must still cover `rows` after the operation crops the padding.
        first_covering = first_row // self.stride
        last_too_short = (last_row - self.output_size(1)) // self.stride
        last_covering = last_too_short + 1

        first = min(first_contributing, first_covering)
        last = max(last_contributing, last_covering)
        return _clip(first, last + 1, size, min_rows=1)

    def first_output(self, tile: range) -> int:
        return tile.start * self.stride


class Padding(NamedTuple):
    """The geometry of non-circular padding. Negative widths crop the tensor.

    Example:
        Output rows 6 to 11 correspond to input rows 4 to 9. Padding that tile gives an output that
        starts at row 4. Its first two rows are padding that doesn't appear there in the full
        output.

        >>> padding = Padding(before=2, after=0)
        >>> padding.tile(range(6, 12), size=10)
        range(4, 10)
        >>> padding.first_output(range(4, 10))
        4
    """

    before: int
    after: int

    def output_size(self, size: int) -> int:
        return self.before + size + self.after

    def tile(self, rows: range, size: int) -> range:
        # A negative width also crops the tile, so the tile needs that many extra rows.
        cropped_before = max(-self.before, 0)
        cropped_after = max(-self.after, 0)
        unpadded_start = rows.start - self.before
        unpadded_stop = rows.stop - self.before
        start = unpadded_start - cropped_before
        stop = unpadded_stop + cropped_after
        # Reflection padding requires the input to be larger than the padding.
        total_width = abs(self.before) + abs(self.after)
        return _clip(start, stop, size, min_rows=total_width + 1)

    def first_output(self, tile: range) -> int:
        return tile.start


def _rows_read(window: Window | PaddedWindow, rows: range) -> range:
    """Return the input rows that the output ``rows`` read, including any padding."""
    first_window_start = rows.start * window.stride - window.before
    last_window_start = rows[-1] * window.stride - window.before
    return range(first_window_start, last_window_start + window.extent)


def _clip(start: int, stop: int, size: int, min_rows: int) -> range:
    """Clip a range to a tensor of ``size`` rows, and extend it to ``min_rows`` rows if possible.

    Example:
        >>> _clip(9, 12, size=10, min_rows=3)
        range(7, 10)
    """
    start = min(start, size - min_rows)
    start = max(start, 0)
    stop = max(stop, start + min_rows)
    stop = min(stop, size)
    return range(start, stop)
