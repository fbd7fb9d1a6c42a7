"""Reduces this rank's logits to the sums that a contrastive loss needs, without communicating.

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

On a GPU, a single elementwise pass over a tile takes as long as the matrix multiplication that
produced it, so we use a hand-written backward that needs fewer passes. Both forward and backward
only use differentiable operations. This means that double backward works, and that ``torch.func``,
forward-mode AD and exported programs can differentiate the forward code directly.

Under forward-mode AD, the forward code avoids in-place operations, because the constant folding in
``torch.func.linearize`` would drop or repeat those operations.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from typing import Any, NamedTuple, override

import torch
from torch import Tensor
from torch.nn.functional import pad, softplus

from .._utils.compiler import disable_compile, is_tracing
from .._utils.precision import upcast, without_autocast
from .._utils.torch_internals import dispatch_modes_active, forward_ad_active, transforms_active

type Tensors = tuple[Tensor, ...]
type Gradients = tuple[Tensor | None, ...]

_LOGITS_PER_TILE = 2**24  # 64 MiB in float32.
_MIN_COLUMNS_PER_TILE = 128  # Every tile reads all rows, so narrower tiles would be slow.
_SOFTPLUS_THRESHOLD = 40  # Above this, softplus(x) equals x even in float64.


class Logits(NamedTuple):
    """The lazily computed matrix ``rows @ columns.T``, or one tile of it.

    Attributes:
        rows: This rank's image features, multiplied by the logit scale.
        columns: All ranks' text features followed by their hard negatives, or the slice of them
            that belongs to this tile.
        labels: The labels for the global batch. They correspond to the matrix's leading columns.
        negative_labels: The labels for all ranks' hard negatives, i.e. for the remaining columns.
        offset: The column in the full matrix that contains the first row's diagonal logit.
        start: The column in the full matrix where this tile starts.
    """

    rows: Tensor
    columns: Tensor
    labels: Tensor | None
    negative_labels: Tensor | None
    offset: int
    start: int = 0

    def tiles(self) -> list[Logits]:
        """Split the matrix into tiles. There's always at least one."""
        width = max(_LOGITS_PER_TILE // max(len(self.rows), 1), _MIN_COLUMNS_PER_TILE)
        if len(self.columns) <= width:
            return [self]
        chunks = enumerate(self.columns.split(width))
        return [self._replace(columns=chunk, start=index * width) for index, chunk in chunks]

    def compute(self) -> Tensor:
        """Compute the logits as a new tensor that's safe to modify in place."""
        product = self.rows @ self.columns.T
        # Selective checkpointing may save the product, in which case we aren't allowed to modify
        # it.
        return product.clone() if not is_tracing() and dispatch_modes_active() else product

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
        num_negatives = len(self.columns) - mask.size(1)
        return pad(mask, (0, num_negatives))

    def mask_false_negatives(self, x: Tensor) -> Tensor:
        """Mask the logits whose hard negative has the same label as the row. May overwrite ``x``.

        A masked logit is so low that both its exponential and its softplus are exactly zero.
        """
        if self.labels is None or self.negative_labels is None:
            return x
        # The tile may contain texts, hard negatives or both.
        num_texts = len(self.slice_columns(self.labels))
        column_labels = self.slice_columns(torch.cat([self.labels, self.negative_labels]))
        mask = self.labels.narrow(0, self.offset, len(x))[:, None] == column_labels[num_texts:]
        lowest = torch.finfo(x.dtype).min  # -inf would produce NaN if an entire row is masked.
        if _is_transformed():
            return x.masked_fill(pad(mask, (num_texts, 0)), lowest)
        x[:, num_texts:].masked_fill_(mask, lowest)
        return x


def _is_transformed() -> bool:
    """Return whether a transform or tracer needs to differentiate without our custom backward."""
    return transforms_active() or forward_ad_active() or is_tracing()


def _backpropagate(
    ctx: Any, logits: Logits, compute_grad_logits: Callable[[Logits], Tensor]
) -> Gradients:
    """Return the gradients for the rows and the columns, or ``None`` for a side that's frozen."""
    grad_rows = None
    grad_columns = []
    with without_autocast(logits.rows):
        for tile in logits.tiles():
            grad_logits = compute_grad_logits(tile).to(tile.rows.dtype)
            if ctx.needs_input_grad[0]:
                tile_grad = grad_logits @ tile.columns
                grad_rows = tile_grad if grad_rows is None else upcast(grad_rows).add_(tile_grad)
            if ctx.needs_input_grad[1]:
                grad_columns.append(grad_logits.T @ tile.rows)
            del grad_logits  # Free the memory so that the next tile can reuse it.
    if len(grad_columns) > 1:
        return grad_rows, torch.cat(grad_columns)
    return grad_rows, next(iter(grad_columns), None)


# ---- Softmax -------------------------------------------------------------------------------------


class SoftmaxSums(NamedTuple):
    """The logit statistics that the softmax loss needs. All sums exclude the diagonal logits.

    The sum of exponentials in a row or column is ``total * exp(maximum)``, not counting false
    negatives. The maxima are only there to prevent overflow, so they don't need gradients.

    Attributes:
        diagonal: The diagonal logits.
        positives: The sum of the off-diagonal positive logits in each column. Empty if there are no
            labels.
    """

    row_maxima: Tensor
    column_maxima: Tensor
    row_totals: Tensor
    column_totals: Tensor
    diagonal: Tensor
    positives: Tensor

    def append(self, tile: SoftmaxSums) -> SoftmaxSums:
        """Combine these sums with the next tile's sums."""
        row_maxima = torch.maximum(self.row_maxima, tile.row_maxima)
        first, second = (rescale(x.row_totals, x.row_maxima, row_maxima) for x in (self, tile))
        return SoftmaxSums(
            row_maxima=row_maxima,
            column_maxima=torch.cat([self.column_maxima, tile.column_maxima]),
            row_totals=first + second,
            column_totals=torch.cat([self.column_totals, tile.column_totals]),
            diagonal=torch.cat([self.diagonal, tile.diagonal]),
            positives=torch.cat([self.positives, tile.positives]),
        )


def rescale(totals: Tensor, maxima: Tensor, larger_maxima: Tensor) -> Tensor:
    """Rescale ``totals`` so they represent the same sums of exponentials with ``larger_maxima``."""
    return totals * (upcast(maxima) - larger_maxima).exp()


def softmax_sums(logits: Logits, num_columns: int) -> SoftmaxSums:
    """Return the sums for all rows and for the first ``num_columns`` columns."""
    with without_autocast(logits.rows):
        if _is_transformed():
            return _sum_softmax(logits, num_columns)[0]
        return SoftmaxSums(*_Softmax.apply(logits.rows, logits.columns, logits, num_columns))


def _sum_softmax(logits: Logits, num_columns: int) -> tuple[SoftmaxSums, Tensors]:
    """Return the sums and, if there is only one tile, its exponentials."""
    tiles = logits.tiles()
    if len(tiles) == 1:
        return _sum_softmax_tile(logits, num_columns)
    tile_sums = (_sum_softmax_tile(tile, num_columns)[0] for tile in tiles)
    return reduce(SoftmaxSums.append, tile_sums), ()


def _sum_softmax_tile(tile: Logits, num_columns: int) -> tuple[SoftmaxSums, Tensors]:
    x = tile.compute()
    dtype = torch.promote_types(x.dtype, torch.float32)
    if tile.labels is not None and _is_transformed():
        # Upcast so that autograd sums the gradients in at least float32, like _Softmax.backward.
        x = x.to(dtype)
    diagonal = tile.diagonal(x).to(dtype, copy=True)
    positives = diagonal.new_empty(0)
    if tile.labels is not None:
        positives = torch.where(tile.other_positives(tile.labels), x, 0).sum(0, dtype=dtype)
    x = _mask_for_softmax(tile, x)
    summed_columns = x[:, : max(num_columns - tile.start, 0)]
    row_maxima = _maxima(x, dim=1)
    column_maxima = _maxima(summed_columns, dim=0)
    by_row, by_column = _exponentiate(x, row_maxima, column_maxima)
    row_totals = by_row.sum(1, dtype=dtype)
    column_totals = by_column.sum(0, dtype=dtype)
    sums = SoftmaxSums(row_maxima, column_maxima, row_totals, column_totals, diagonal, positives)
    return sums, (by_row, by_column)


def _mask_for_softmax(tile: Logits, x: Tensor) -> Tensor:
    x = tile.mask_false_negatives(x)
    # Don't use -inf, which would produce NaN in a row that only contains its diagonal logit.
    return tile.fill_diagonal(x, torch.finfo(x.dtype).min)


def _maxima(x: Tensor, dim: int) -> Tensor:
    if x.size(dim) == 0:
        return x.new_full((x.size(1 - dim),), torch.finfo(x.dtype).min)
    return x.detach().amax(dim)


def _exponentiate(x: Tensor, row_maxima: Tensor, column_maxima: Tensor) -> Tensors:
    """Return the row-wise and column-wise exponentials. The row-wise ones may overwrite ``x``.

    The results are ``exp(x - row_max)`` and ``exp(x - column_max)``. We can't derive the second
    from the first, which underflows if an entire column is far below the row maxima.
    """
    by_column = x[:, : len(column_maxima)] - column_maxima
    if forward_ad_active():
        return (x - row_maxima[:, None]).exp(), by_column.exp()
    return x.sub_(row_maxima[:, None]).exp_(), by_column.exp_()


class _Softmax(torch.autograd.Function):
    """Computes the softmax sums, with a hand-written backward.

    ``rows`` and ``columns`` are passed separately because autograd doesn't look inside ``logits``.
    """

    @staticmethod
    @override
    def forward(
        ctx: Any, rows: Tensor, columns: Tensor, logits: Logits, num_columns: int
    ) -> Tensors:
        sums, exponentials = _sum_softmax(logits, num_columns)
        maxima = sums.row_maxima, sums.column_maxima
        ctx.offset = logits.offset
        labels = logits.labels, logits.negative_labels
        ctx.save_for_backward(rows, columns, *labels, *maxima, *exponentials)
        ctx.mark_non_differentiable(*maxima)
        ctx.set_materialize_grads(False)
        return tuple(sums)

    @staticmethod
    @override
    @disable_compile
    def backward(ctx: Any, *grads: Any) -> Gradients:
        if all(grad is None for grad in grads):
            return None, None, None, None
        rows, columns, labels, negative_labels, *saved = ctx.saved_tensors
        row_maxima, column_maxima, *exponentials = saved
        # If this rank doesn't use its loss, only the column sums have gradients.
        grad = SoftmaxSums(*grads)
        # With labels, the gradient of a positive logit is the sum of two terms that nearly cancel,
        # so compute it in at least float32.
        dtype = rows.dtype if labels is None else torch.promote_types(rows.dtype, torch.float32)
        row_weights = _or_zeros(grad.row_totals, row_maxima).to(dtype)
        column_weights = _or_zeros(grad.column_totals, column_maxima).to(dtype)
        grad_diagonal = _or_zeros(grad.diagonal, row_maxima)

        def compute_grad_logits(tile: Logits) -> Tensor:
            # Double backward has to recompute the exponentials, since the saved ones have no graph.
            if exponentials and not torch.is_grad_enabled():
                by_row, by_column = exponentials
            else:
                x = _mask_for_softmax(tile, tile.compute())
                by_row, by_column = _exponentiate(x, row_maxima, tile.slice_columns(column_maxima))
            grad_logits: Tensor = by_row * row_weights[:, None]
            summed_columns = grad_logits.narrow(1, 0, by_column.size(1))
            summed_columns.addcmul_(by_column, tile.slice_columns(column_weights))
            if labels is not None and grad.positives is not None:
                grad_logits.addcmul_(
                    tile.other_positives(labels), tile.slice_columns(grad.positives)
                )
            diagonal = tile.diagonal(grad_logits)
            first_row = max(tile.start - tile.offset, 0)
            diagonal.copy_(grad_diagonal[first_row:][: len(diagonal)])
            return grad_logits

        logits = Logits(rows, columns, labels, negative_labels, ctx.offset)
        return *_backpropagate(ctx, logits, compute_grad_logits), None, None


def _or_zeros(grad: Tensor | None, like: Tensor) -> Tensor:
    return torch.zeros_like(like) if grad is None else grad


# ---- Sigmoid -------------------------------------------------------------------------------------


def sigmoid_loss(logits: Logits, bias: Tensor) -> Tensor:
    """Return the sum of the binary cross-entropies of ``logits + bias``."""
    # Add a dimension, because a 0-dim bias would be rounded to the logits' dtype. Clone it so the
    # caller can still modify the bias before backward, as they could after an ordinary addition.
    bias = bias[None].clone()
    with without_autocast(logits.rows):
        if _is_transformed():
            return _sum_sigmoid(logits, bias)[0]
        total: Tensor = _Sigmoid.apply(logits.rows, logits.columns, logits, bias)
        return total


def _sum_sigmoid(logits: Logits, bias: Tensor) -> tuple[Tensor, Tensor | None]:
    """Return the loss and, if there is only one tile, its logits with the positives negated."""
    sums = []
    signed = None
    for tile in logits.tiles():
        signed = _signed_logits(tile, bias)
        sums.append(softplus(signed, threshold=_SOFTPLUS_THRESHOLD).sum())
    if len(sums) == 1:
        return sums[0], signed
    return torch.stack(sums).sum(), None


def _signed_logits(tile: Logits, bias: Tensor) -> Tensor:
    return _negate_positives(tile, tile.mask_false_negatives(tile.compute() + bias))


def _negate_positives(tile: Logits, x: Tensor) -> Tensor:
    if tile.labels is not None:
        x = torch.where(tile.other_positives(tile.labels), -x, x)
    if forward_ad_active():
        return torch.where(tile.diagonal_mask(x), -x, x)
    tile.diagonal(x).neg_()
    return x


class _Sigmoid(torch.autograd.Function):
    @staticmethod
    @override
    def forward(ctx: Any, rows: Tensor, columns: Tensor, logits: Logits, bias: Tensor) -> Tensor:
        total, signed = _sum_sigmoid(logits, bias)
        ctx.offset = logits.offset
        ctx.save_for_backward(rows, columns, logits.labels, logits.negative_labels, bias, signed)
        ctx.set_materialize_grads(False)
        return total

    @staticmethod
    @override
    @disable_compile
    def backward(ctx: Any, grad: Tensor | None) -> Gradients:
        if grad is None:
            return None, None, None, None
        rows, columns, labels, negative_labels, bias, saved = ctx.saved_tensors
        tile_sums: list[Tensor] = []

        def compute_grad_logits(tile: Logits) -> Tensor:
            signed = saved
            if signed is None or torch.is_grad_enabled():
                signed = _signed_logits(tile, bias)
            grad_logits = torch.ops.aten.softplus_backward(grad, signed, 1, _SOFTPLUS_THRESHOLD)
            grad_logits = _negate_positives(tile, grad_logits)
            if ctx.needs_input_grad[-1]:
                tile_sums.append(grad_logits.sum())
            return grad_logits

        logits = Logits(rows, columns, labels, negative_labels, ctx.offset)
        grad_rows, grad_columns = _backpropagate(ctx, logits, compute_grad_logits)
        grad_bias = reduce(torch.add, tile_sums)[None] if tile_sums else None
        return grad_rows, grad_columns, None, grad_bias
