"""The index arithmetic of convolution, pooling and padding along one dimension.

A rank computes its output rows by applying the unchanged operation to a *tile* of the input. The
operation pads the tile as if it were the full tensor. That is correct at the boundary of the
tensor, and elsewhere it affects only rows that the rank then crops. Cropping is a copy in
both passes, so a convolution instead gets its padding as a part of the tile.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterator


class Stencil(Protocol):
    """Relates the output rows of an operation to its input rows. It is a tuple of integers."""

    def __iter__(self) -> Iterator[int]: ...

    def __hash__(self) -> int: ...

    def output_size(self, size: int) -> int:
        """Return the number of output rows for an input of ``size`` rows."""

    def tile(self, rows: range, size: int) -> range:
        """Return input rows from which the operation computes the output ``rows`` correctly."""

    def first_output(self, tile: range) -> int:
        """Return the global index of the first row that the operation computes from ``tile``."""


class Window(NamedTuple):
    """The geometry of pooling.

    Attributes:
        extent: The dilated kernel size.
        stride: The distance between two windows.
        before: The padding before the first row.
        after: The padding after the last row.
        ceil_mode: Whether a last window that is only partly filled counts.

    Example:
        Output rows 3 to 5 read input rows 5 to 11. The tile starts at row 4, a multiple of the
        stride, so that its windows are those of the full tensor. Its first output is row 2, which
        has read padding in place of input row 3, and is cropped.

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
        first_window_start = rows.start * self.stride - self.before
        last_window_start = rows[-1] * self.stride - self.before
        last_window_stop = last_window_start + self.extent
        # Including the rows that a large stride skips often makes the tile equal to the shard.
        skipped_stop = rows.stop * self.stride
        stop = max(last_window_stop, skipped_stop)
        tile = _clip(first_window_start, stop, size, min_rows=self.extent)
        aligned_start = tile.start - tile.start % self.stride
        return range(aligned_start, tile.stop)

    def first_output(self, tile: range) -> int:
        return tile.start // self.stride


class PaddedWindow(NamedTuple):
    """The geometry of a convolution that does not pad, because its tile includes the zeros.

    The attributes are those of :class:`Window`.

    Example:
        Output rows 0 to 2 read input rows 0 to 5, and row -1, which is padding. The convolution
        computes exactly these three rows from that tile.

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
        first_window_start = rows.start * self.stride - self.before
        last_window_start = rows[-1] * self.stride - self.before
        last_window_stop = last_window_start + self.extent
        # Including the rows that a large stride skips often makes the tile equal to the shard. With
        # an extent of 1 and a stride of 2, output rows 0 to 2 read the rows 0, 2 and 4, and the
        # tile also gets row 5. It must not get row 6, which would complete another window.
        next_window_stop = last_window_stop + self.stride
        skipped_stop = rows.stop * self.stride
        skipped_stop = min(skipped_stop, next_window_stop - 1, size)
        stop = max(last_window_stop, skipped_stop)
        return range(first_window_start, stop)

    def first_output(self, tile: range) -> int:
        padded_start = tile.start + self.before
        return padded_start // self.stride


class TransposedWindow(NamedTuple):
    """The geometry of a transposed convolution.

    Input row ``i`` adds to the ``extent`` output rows from ``i * stride - padding`` on.

    Example:
        Output rows 6 to 11 get contributions from input rows 2 to 5. That tile gives the output
        from row 4 on, of which the first two rows are cropped.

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
        # The tile must hold every input row that contributes to `rows`. Before the padding is
        # cropped, the example's rows are 7 to 12. The window of input row 1 ends at 5, that of row
        # 2 at 7, and that of row 6, which does not exist, would start at 12.
        first_uncropped = first_row + self.padding
        last_uncropped = last_row + self.padding
        last_too_early = (first_uncropped - self.extent) // self.stride
        first_contributing = last_too_early + 1
        last_contributing = last_uncropped // self.stride

        # The output of the tile, from which the operation crops the padding, must cover `rows`.
        first_covering = first_row // self.stride
        last_too_short = (last_row - self.output_size(1)) // self.stride
        last_covering = last_too_short + 1

        first = min(first_contributing, first_covering)
        last = max(last_contributing, last_covering)
        return _clip(first, last + 1, size, min_rows=1)

    def first_output(self, tile: range) -> int:
        return tile.start * self.stride


class Padding(NamedTuple):
    """The geometry of non-circular padding. Negative widths crop.

    Example:
        Output rows 6 to 11 are input rows 4 to 9. Padding that tile gives the output from row 4
        on, whose first two rows are padding that the full tensor does not have there.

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
        # A negative width crops the tile too, which therefore needs that many more rows.
        cropped_before = max(-self.before, 0)
        cropped_after = max(-self.after, 0)
        unpadded_start = rows.start - self.before
        unpadded_stop = rows.stop - self.before
        start = unpadded_start - cropped_before
        stop = unpadded_stop + cropped_after
        # Reflection requires an input that is larger than the padding.
        total_width = abs(self.before) + abs(self.after)
        return _clip(start, stop, size, min_rows=total_width + 1)

    def first_output(self, tile: range) -> int:
        return tile.start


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
