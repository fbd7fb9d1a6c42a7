"""Splits this rank's logits into tiles, and does the matrix multiplications for both passes.

A large logit matrix is computed in tiles of a few columns each, and the tiles are recomputed in
backward. Every tile spans all rows, so only the rows' gradient has to be accumulated across tiles,
and each rank has few rows.

In this example, rank 1 has pairs 2 to 4 out of five, and there's one hard negative. Each ``+``
marks a *diagonal* logit, i.e. the logit for an image and its paired text. The diagonal starts at
offset 2::

                tile 0    tile 1
                0 1 2     3 4 negative
    image 2     . . +     . . .
    image 3     . . .     + . .
    image 4     . . .     . + .

Under forward-mode AD, the forward code avoids in-place operations, because the constant folding in
``torch.func.linearize`` would drop or repeat those operations.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from .._utils.compiler import is_tracing
from .._utils.precision import upcast, without_autocast
from .._utils.torch_internals import dispatch_modes_active, forward_ad_active, transforms_active

type Tensors = tuple[Tensor, ...]
type Gradients = tuple[Tensor | None, ...]

_LOGITS_PER_TILE = 2**24  # 64 MiB in float32.
# A tile's width is a multiple of this. Every tile reads all rows, so narrower tiles would be slow.
_MIN_COLUMNS_PER_TILE = 128
# cuBLAS's fastest kernels need every row of a matrix to start at a multiple of 16 bytes.
_COLUMN_ALIGNMENT = 8
_FP16_PEAK = 2**15  # The largest power of two in fp16.
_TINY = 1e-30  # Far below any scale or gradient that matters, but safe to divide by in float32.


class Logits(NamedTuple):
    """The inputs that define this rank's logits, ``scale * rows @ columns.T``.

    Attributes:
        rows: This rank's image features. Under autocast, they may be more precise than ``columns``.
        columns: All ranks' text features followed by their hard negatives, in the dtype to use for
            the matrix multiplications.
        scale: The logit scale, as a 0-dim tensor in at least float32.
        labels: The labels for the global batch. They correspond to the matrix's leading columns.
        negative_labels: The labels for all ranks' hard negatives, i.e. for the remaining columns.
        offset: The column that contains the first row's diagonal logit.
    """

    rows: Tensor
    columns: Tensor
    scale: Tensor
    labels: Tensor | None
    negative_labels: Tensor | None
    offset: int


class Centering(NamedTuple):
    """Constants that avoid most of bf16's rounding error. They don't need gradients.

    bf16 rounds a logit of 90 to a multiple of 0.5, which changes its exponential by up to 28%. So
    we subtract the mean logit inside the matrix multiplication, before it rounds. Multiplying the
    rows by the scale would round them again, so we only multiply them by a power of two, and apply
    the rest afterward. The tiles therefore contain ``factor * (rows @ columns.T + bias)``.

    Attributes:
        factor: The rest of the scale, after moving a power of two into the rows. Its shape is
            ``(1,)``, because a 0-dim tensor would be rounded to the tile's dtype.
        bias: The negated mean of ``rows @ columns.T``, repeated for each column so that cuBLAS can
            add it without another pass over the tile. It has at least one element.
        shift: ``factor`` times one element of ``bias``, i.e. what centering adds to each logit.
    """

    factor: Tensor
    bias: Tensor
    shift: Tensor

    def undo(self, x: Tensor, counts: Tensor | None = None) -> Tensor:
        """Convert centered logits, or sums of ``counts`` of them, to actual logits in float32."""
        return x - (self.shift if counts is None else self.shift * counts)


class Tile(NamedTuple):
    """The lazily computed logit matrix, or one tile of it. See :class:`Logits` for the rest.

    Attributes:
        rows: The scaled rows. If the columns are in fp16, the rows are in float32, because their
            gradient is ``scale`` times smaller than the features' and could underflow.
        columns: The columns followed by padding, or the slice of them that belongs to this tile.
        centering: How the logits are centered. This is only used for bf16.
        num_columns: The number of columns in the full matrix, without the padding.
        max_width: The largest number of columns in a tile.
        start: The column in the full matrix where this tile starts.
    """

    rows: Tensor
    columns: Tensor
    labels: Tensor | None
    negative_labels: Tensor | None
    centering: Centering | None
    offset: int
    num_columns: int
    max_width: int
    start: int = 0

    def split(self) -> list[Tile]:
        """Split the matrix into tiles. There's always at least one."""
        width = self.max_width
        if len(self.columns) <= width:
            return [self]
        chunks = enumerate(self.columns.split(width))
        return [self._replace(columns=chunk, start=index * width) for index, chunk in chunks]

    def multiply(self) -> Tensor:
        """Compute the logits, except for the centering's factor. Don't modify the result."""
        if self.centering is not None:
            return torch.addmm(self.slice_columns(self.centering.bias), self.rows, self.columns.T)
        if self.columns.dtype == torch.float16:
            return _multiply_in_fp16(self.rows, self.columns.T)
        return self.rows @ self.columns.T

    def compute(self) -> Tensor:
        """Compute the logits, centered if in bf16, as a new tensor that's safe to modify."""
        x = self.multiply()
        # Selective checkpointing may save the product, and then we aren't allowed to modify it.
        if not is_tracing() and dispatch_modes_active():
            x = x.clone()
        if self.centering is None:
            return x
        # With labels, the positives' gradients nearly cancel, so keep the logits in float32.
        if self.labels is not None:
            return x * self.centering.factor
        if forward_ad_active():
            return (x * self.centering.factor).to(x.dtype)
        return x.mul_(self.centering.factor)

    def diagonal(self, x: Tensor) -> Tensor:
        """Return a view of the elements in ``x`` that correspond to the diagonal logits."""
        return x.diagonal(self.offset - self.start)

    def fill_diagonal(self, x: Tensor, value: float) -> Tensor:
        """Return ``x`` with ``value`` on the diagonal. This may overwrite ``x``."""
        if forward_ad_active():
            return x.masked_fill(self.diagonal_mask(x), value)
        self.diagonal(x).fill_(value)
        return x

    def diagonal_mask(self, x: Tensor) -> Tensor:
        """Return a mask, shaped like ``x``, that selects the diagonal logits."""
        rows, columns = (torch.arange(size, device=x.device) for size in x.shape)
        return rows[:, None] + self.offset == columns + self.start

    def slice_columns(self, x: Tensor) -> Tensor:
        """Return this tile's slice of a tensor with one value per column in the full matrix."""
        return x[self.start : self.start + len(self.columns)]

    def other_positives(self, labels: Tensor) -> Tensor:
        """Return a mask of the off-diagonal logits whose row and column have the same label."""
        mask = labels.narrow(0, self.offset, len(self.rows))[:, None] == self.slice_columns(labels)
        mask = self.fill_diagonal(mask, 0)
        num_others = len(self.columns) - mask.size(1)  # Hard negatives and padding.
        return pad(mask, (0, num_others)) if num_others else mask

    def mask_ignored(self, x: Tensor) -> Tensor:
        """Mask the padding and the hard negatives with the same label as the row.

        A masked logit is so low that both its exponential and its softplus are exactly zero. This
        may overwrite ``x``.
        """
        stop = max(self.num_columns - self.start, 0)
        if stop < len(self.columns):
            x = _mask(x, torch.ones_like(x[:1, stop:], dtype=torch.bool), start=stop)
        if self.labels is None or self.negative_labels is None:
            return x
        # The tile may contain texts, hard negatives or both.
        num_texts = len(self.slice_columns(self.labels))
        column_labels = self.slice_columns(torch.cat([self.labels, self.negative_labels]))
        mask = self.labels.narrow(0, self.offset, len(x))[:, None] == column_labels[num_texts:]
        return _mask(x, mask, start=num_texts)


def _mask(x: Tensor, mask: Tensor, start: int) -> Tensor:
    """Apply a mask to the columns from ``start`` on, as far as it reaches. May overwrite ``x``."""
    lowest = torch.finfo(x.dtype).min  # -inf would produce NaN if an entire row is masked.
    stop = start + mask.size(1)
    if is_transformed():
        return x.masked_fill(pad(mask, (start, x.size(1) - stop)), lowest)
    x[:, start:stop].masked_fill_(mask, lowest)
    return x


def is_transformed() -> bool:
    """Return whether a transform or tracer needs to differentiate without our custom backward."""
    return transforms_active() or forward_ad_active() or is_tracing()


# ---- Preparing the matrix ------------------------------------------------------------------------


def prepare_matrix(logits: Logits, tile_growth: int = 1) -> Tile:
    """Apply the scale, align the columns and choose the tiles' width.

    On accelerators, the tiles are ``tile_growth`` times as large as on CPUs.
    """
    rows, columns, scale, labels, negative_labels, offset = logits
    num_columns = len(columns)
    logits_per_tile = _LOGITS_PER_TILE
    if not rows.is_cpu:
        logits_per_tile *= tile_growth
        if padding := -num_columns % _COLUMN_ALIGNMENT:
            columns = pad(columns, (0, 0, 0, padding))
    width = max(logits_per_tile // max(len(rows), 1), _MIN_COLUMNS_PER_TILE)
    width -= width % _MIN_COLUMNS_PER_TILE

    centering = None
    if columns.dtype == torch.bfloat16:
        # Leave out hard negatives that may be masked, since those mustn't affect the result.
        num_unmasked = num_columns if labels is None else len(labels)
        rows, centering = _scale_and_center(rows, columns, scale, num_unmasked)
    else:
        rows = scale * upcast(rows)
    if columns.dtype == torch.float16 and not _can_multiply_in_fp16(rows):
        columns = columns.float()
    return Tile(rows, columns, labels, negative_labels, centering, offset, num_columns, width)


def _scale_and_center(
    rows: Tensor, columns: Tensor, scale: Tensor, count: int
) -> tuple[Tensor, Centering]:
    """Return the rows in bf16, multiplied by a power of two, and the matching constants.

    The logits are centered on their mean over the first ``count`` columns.
    """
    factor = (scale.detach()[None] + _TINY).frexp().mantissa  # The scale may be zero.
    rows = (scale / factor * rows).bfloat16()
    total = torch.dot(rows.detach().sum(0), columns[:count].detach().sum(0))
    bias = total.expand(max(len(columns), 1)) / -max(len(rows) * count, 1)
    return rows, Centering(factor, bias, shift=factor * bias[:1])


def _can_multiply_in_fp16(rows: Tensor) -> bool:
    """Return whether we can use ``out_dtype``, which has no derivative and no CPU kernel."""
    return (
        rows.is_cuda
        and len(rows) > 0  # An empty tile has no largest gradient to scale by.
        and torch.version.hip is None
        and not torch.backends.cuda.matmul.allow_fp16_accumulation
        and not is_transformed()
    )


def _multiply_in_fp16(first: Tensor, second: Tensor) -> Tensor:
    """Multiply on tensor cores, but return float32, which doesn't overflow or underflow."""
    return torch.mm(first.half(), second.half(), out_dtype=torch.float32)


# ---- Backward ------------------------------------------------------------------------------------


def save_matrix(ctx: Any, matrix: Tile, *tensors: Tensor | None) -> None:
    """Save a matrix and any other tensors for backward."""
    rows, columns, *ctx.constants = matrix
    ctx.save_for_backward(rows, columns, *tensors)


def load_matrix(ctx: Any) -> tuple[Tile, list[Any]]:
    """Return what :func:`save_matrix` saved."""
    rows, columns, *tensors = ctx.saved_tensors
    if columns.dtype == torch.float16 and (torch.is_grad_enabled() or is_transformed()):
        # The fp16 multiplication has no derivative. Get the same logits in float32 by rounding the
        # rows as forward did, without rounding their gradient.
        rows = rows + (rows.half() - rows).detach()
        columns = columns.float()
    return Tile(rows, columns, *ctx.constants), tensors


def backpropagate(
    ctx: Any, matrix: Tile, compute_grad_logits: Callable[[Tile], Tensor]
) -> Gradients:
    """Return the gradients for the rows and the columns, or ``None`` for a side that's frozen.

    ``compute_grad_logits`` returns the gradient for a tile's logits, which we may overwrite.
    """
    grad_rows = None
    grad_columns = []
    with without_autocast(matrix.rows):
        for tile in matrix.split():
            grad_logits, unit = _round_gradient(compute_grad_logits(tile), tile.columns.dtype)
            if ctx.needs_input_grad[0]:
                tile_grad = _multiply_gradient(grad_logits, tile.columns, unit)
                grad_rows = tile_grad if grad_rows is None else upcast(grad_rows).add_(tile_grad)
            if ctx.needs_input_grad[1]:
                tile_grad = _multiply_gradient(grad_logits.T, tile.rows, unit)
                grad_columns.append(tile_grad.to(tile.columns.dtype))
            del grad_logits  # Free the memory so that the next tile can reuse it.
    if len(grad_columns) > 1:
        grad_columns = [torch.cat(grad_columns)]
    grads = grad_rows, next(iter(grad_columns), None)
    if matrix.centering is None:
        return grads
    return tuple(None if x is None else x.mul_(matrix.centering.factor) for x in grads)


def _round_gradient(grad_logits: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor | None]:
    """Convert the gradient to ``dtype``. In fp16, also return the unit that it's measured in."""
    if dtype != torch.float16:
        return grad_logits.to(dtype), None
    # The logit gradients would underflow with a large batch, and overflow with a large loss scale.
    # Move the largest one to the top of fp16's range, so one that's 2**29 times smaller still has
    # full precision.
    unit = torch.linalg.vector_norm(grad_logits, torch.inf) / _FP16_PEAK + _TINY
    return grad_logits.div_(unit).half(), unit


def _multiply_gradient(grad_logits: Tensor, features: Tensor, unit: Tensor | None) -> Tensor:
    if unit is None:
        return grad_logits @ features
    return _multiply_in_fp16(grad_logits, features).mul_(unit)
