"""Reduces tiles of logits to the sigmoid loss, in plain PyTorch."""

from __future__ import annotations

from functools import reduce
from typing import Any, override

import torch
from torch import Tensor
from torch.nn.functional import softplus

from .._utils.compiler import disable_compile
from .._utils.torch_internals import forward_ad_active
from ._logits_tiles import Gradients, Tile, backpropagate, is_transformed, load_matrix, save_matrix

_SOFTPLUS_THRESHOLD = 40  # Above this, softplus(x) equals x even in float64.


def sum_sigmoid(matrix: Tile, bias: Tensor) -> Tensor:
    """Return the sum of the binary cross-entropies of the logits plus ``bias``."""
    # Add a dimension, because a 0-dim bias would be rounded to the logits' dtype. Clone it so the
    # caller can still modify the bias before backward, as they could after an ordinary addition.
    bias = bias[None].clone()
    if matrix.centering is not None:
        bias = matrix.centering.undo(bias)
    if is_transformed():
        return _sum_sigmoid(matrix, bias)[0]
    total: Tensor = _Sigmoid.apply(matrix.rows, matrix.columns, matrix, bias)
    return total


def _sum_sigmoid(matrix: Tile, bias: Tensor) -> tuple[Tensor, Tensor | None]:
    """Return the loss and, if there is only one tile, its logits with the positives negated."""
    sums = []
    signed = None
    for tile in matrix.split():
        del signed  # Free the memory so that this tile can reuse it.
        signed = _signed_logits(tile, bias)
        sums.append(softplus(signed, threshold=_SOFTPLUS_THRESHOLD).sum())
    if len(sums) == 1:
        return sums[0], signed
    return torch.stack(sums).sum(), None


def _signed_logits(tile: Tile, bias: Tensor) -> Tensor:
    if tile.centering is None:
        x = tile.multiply() + bias
    else:
        x = torch.addcmul(bias, tile.multiply(), tile.centering.factor)
    return _negate_positives(tile, tile.mask_ignored(x))


def _negate_positives(tile: Tile, x: Tensor) -> Tensor:
    if tile.labels is not None:
        x = torch.where(tile.other_positives(tile.labels), -x, x)
    if forward_ad_active():
        return torch.where(tile.diagonal_mask(x), -x, x)
    tile.diagonal(x).neg_()
    return x


class _Sigmoid(torch.autograd.Function):
    @staticmethod
    @override
    def forward(ctx: Any, rows: Tensor, columns: Tensor, matrix: Tile, bias: Tensor) -> Tensor:
        total, signed = _sum_sigmoid(matrix, bias)
        save_matrix(ctx, matrix, bias, signed)
        ctx.set_materialize_grads(False)
        return total

    @staticmethod
    @override
    @disable_compile
    def backward(ctx: Any, grad: Tensor | None) -> Gradients:
        if grad is None:
            return None, None, None, None
        matrix, (bias, saved) = load_matrix(ctx)
        tile_sums: list[Tensor] = []

        def compute_grad_logits(tile: Tile) -> Tensor:
            signed = saved
            if signed is None or torch.is_grad_enabled():
                signed = _signed_logits(tile, bias)
            grad_logits = torch.ops.aten.softplus_backward(grad, signed, 1, _SOFTPLUS_THRESHOLD)
            grad_logits = _negate_positives(tile, grad_logits)
            if ctx.needs_input_grad[-1]:
                tile_sums.append(grad_logits.sum())
            return grad_logits

        grad_rows, grad_columns = backpropagate(ctx, matrix, compute_grad_logits)
        grad_bias = reduce(torch.add, tile_sums)[None] if tile_sums else None
        return grad_rows, grad_columns, None, grad_bias
