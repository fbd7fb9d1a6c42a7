"""Reduces this rank's logits to the sums that a contrastive loss needs, without communicating.

``losses.py`` only computes logits through :func:`softmax_sums` and :func:`sigmoid_loss`. They take
the unscaled features and don't expose any tiles, so a fused kernel could replace either one. Both
are implemented in plain PyTorch:

``_logits_tiles``    splits the logits into tiles, and does the matrix multiplications
``_logits_softmax``  reduces the tiles for the softmax loss
``_logits_sigmoid``  reduces the tiles for the sigmoid loss

On a GPU, a single elementwise pass over a tile takes about as long as the matrix multiplication
that produced it, so we use a hand-written backward that needs fewer passes. Double backward works
because that backward is differentiable. ``torch.func``, forward-mode AD and exported programs
differentiate the forward code directly.
"""

from __future__ import annotations

import torch
from torch import Tensor

from .._utils.precision import without_autocast
from ._logits_sigmoid import sum_sigmoid
from ._logits_softmax import SoftmaxSums, sum_softmax
from ._logits_tiles import Logits, prepare_matrix


def softmax_sums(logits: Logits, num_columns: int) -> SoftmaxSums:
    """Return the sums for all rows and for the first ``num_columns`` columns."""
    # Each tile launches about 30 kernels, and only a matrix that fits in one tile isn't recomputed,
    # so larger tiles are faster. Without labels, bf16 tiles never need a float32 copy, and the
    # loss holds two of them at a time, or 512 MiB.
    stays_in_bf16 = logits.columns.dtype == torch.bfloat16 and logits.labels is None
    tile_growth = 8 if stays_in_bf16 else 2
    with without_autocast(logits.rows):
        return sum_softmax(prepare_matrix(logits, tile_growth), num_columns)


def sigmoid_loss(logits: Logits, bias: Tensor) -> Tensor:
    """Return the sum of the binary cross-entropies of ``logits + bias``."""
    with without_autocast(logits.rows):
        return sum_sigmoid(prepare_matrix(logits), bias)
