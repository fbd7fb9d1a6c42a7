"""Reduces tiles of logits to the sums that the softmax loss needs, in plain PyTorch."""

from __future__ import annotations

from contextlib import suppress
from functools import reduce
from typing import Any, NamedTuple, override

import torch
from torch import Tensor
from torch.nn.functional import pad

from .._utils.compiler import disable_compile
from .._utils.precision import upcast
from .._utils.torch_internals import forward_ad_active
from .._utils.torch_internals.checkpoints import inside_checkpoint
from ._logits_tiles import (
    Gradients,
    Tensors,
    Tile,
    backpropagate,
    is_transformed,
    load_matrix,
    save_matrix,
)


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


def count_labels(labels: Tensor, among: Tensor) -> Tensor:
    """Return how often each label occurs in ``among``. Unlike ``unique``, this doesn't sync."""
    ordered = among.sort().values
    return torch.searchsorted(ordered, labels, right=True) - torch.searchsorted(ordered, labels)


def sum_softmax(matrix: Tile, num_columns: int) -> SoftmaxSums:
    """Return the sums for all rows and the first ``num_columns`` columns, in at least float32."""
    if is_transformed():
        sums = _sum_softmax(matrix, num_columns)[0]
    else:
        sums = SoftmaxSums(*_Softmax.apply(matrix.rows, matrix.columns, matrix, num_columns))
    if matrix.centering is None:
        return sums
    undo = matrix.centering.undo
    if (labels := matrix.labels) is not None:
        local_labels = labels.narrow(0, matrix.offset, len(matrix.rows))
        num_later = len(labels) - len(local_labels) - matrix.offset
        on_diagonal = pad(torch.ones_like(local_labels), (matrix.offset, num_later))
        counts = count_labels(labels, among=local_labels) - on_diagonal
        sums = sums._replace(positives=undo(sums.positives[: len(counts)], counts))
    return sums._replace(
        row_maxima=undo(sums.row_maxima),
        column_maxima=undo(sums.column_maxima),
        diagonal=undo(sums.diagonal),
    )


def _sum_softmax(matrix: Tile, num_columns: int) -> tuple[SoftmaxSums, Tensors]:
    """Return the sums and, if there is only one tile, its exponentials."""
    tiles = matrix.split()
    if len(tiles) == 1:
        return _sum_softmax_tile(matrix, num_columns)
    tile_sums = (_sum_softmax_tile(tile, num_columns)[0] for tile in tiles)
    return reduce(SoftmaxSums.append, tile_sums), ()


def _sum_softmax_tile(tile: Tile, num_columns: int) -> tuple[SoftmaxSums, Tensors]:
    x = tile.compute()
    dtype = torch.promote_types(x.dtype, torch.float32)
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


def _mask_for_softmax(tile: Tile, x: Tensor) -> Tensor:
    x = tile.mask_ignored(x)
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

    ``rows`` and ``columns`` are passed separately because autograd doesn't look inside ``matrix``.
    """

    @staticmethod
    @override
    def forward(ctx: Any, rows: Tensor, columns: Tensor, matrix: Tile, num_columns: int) -> Tensors:
        sums, exponentials = _sum_softmax(matrix, num_columns)
        maxima = sums.row_maxima, sums.column_maxima
        save_matrix(ctx, matrix, *maxima)
        # Backward overwrites and frees the exponentials, which it couldn't do with saved tensors.
        # An activation checkpoint can only free saved tensors, so we keep nothing inside one.
        ctx.exponentials = [] if inside_checkpoint() else list(exponentials)
        ctx.mark_non_differentiable(*maxima)
        ctx.set_materialize_grads(False)
        return tuple(sums)

    @staticmethod
    @override
    @disable_compile
    def backward(ctx: Any, *grads: Any) -> Gradients:
        exponentials, ctx.exponentials = ctx.exponentials, []
        if all(grad is None for grad in grads):
            return None, None, None, None
        matrix, (row_maxima, column_maxima) = load_matrix(ctx)
        rows, labels = matrix.rows, matrix.labels
        # If this rank doesn't use its loss, only the column sums have gradients.
        grad = SoftmaxSums(*grads)
        # With labels, the gradient of a positive logit is the sum of two terms that nearly cancel,
        # so compute it in at least float32.
        dtype = rows.dtype if labels is None else torch.promote_types(rows.dtype, torch.float32)
        row_weights = _or_zeros(grad.row_totals, row_maxima).to(dtype)
        column_weights = _or_zeros(grad.column_totals, column_maxima).to(dtype)
        grad_diagonal = _or_zeros(grad.diagonal, row_maxima)

        def compute_grad_logits(tile: Tile) -> Tensor:
            # Double backward has to recompute the exponentials, since the saved ones have no graph.
            if exponentials and not torch.is_grad_enabled():
                by_row, by_column = exponentials
                exponentials.clear()
            else:
                x = _mask_for_softmax(tile, tile.compute())
                by_row, by_column = _exponentiate(x, row_maxima, tile.slice_columns(column_maxima))
            grad_logits = _weigh(by_row, row_weights[:, None])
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

        return *backpropagate(ctx, matrix, compute_grad_logits), None, None


def _weigh(x: Tensor, weights: Tensor) -> Tensor:
    """Return ``x * weights``, overwriting ``x`` if possible to save the memory of a third tile."""
    if x.dtype == weights.dtype and not torch.is_grad_enabled():
        # With is_grads_batched=True, the product is larger than x, so vmap rejects this.
        with suppress(RuntimeError):
            return x.mul_(weights)
    return x * weights


def _or_zeros(grad: Tensor | None, like: Tensor) -> Tensor:
    return torch.zeros_like(like) if grad is None else grad
