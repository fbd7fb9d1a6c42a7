"""Deep models with small tensors, so that a step's time is mostly the host's work."""

from __future__ import annotations

import torch
from torch import Tensor, nn

BERT_LAYERS = 12
BATCH_SIZE = 4
TOKENS = 8
WIDTH = 32  # Both models return this many features per sample.

_VOCABULARY = 128
_HEADS = 4
_RESNET_WIDTHS = (4, 8, 16, WIDTH)


def encoder(layers: int = BERT_LAYERS) -> nn.Sequential:
    """Return a stack of BERT's layers. It preserves the shape ``(batch, TOKENS, WIDTH)``."""
    stack = nn.Sequential()
    for _ in range(layers):
        layer = nn.TransformerEncoderLayer(
            WIDTH, _HEADS, 4 * WIDTH, dropout=0.0, activation="gelu", batch_first=True
        )
        stack.append(layer)
    return stack


class Bert(nn.Module):
    """A transformer with BERT's structure. It has no dropout, so that results can be compared."""

    def __init__(self, layers: int = BERT_LAYERS) -> None:
        super().__init__()
        self.words = nn.Embedding(_VOCABULARY, WIDTH)
        self.positions = nn.Parameter(torch.randn(TOKENS, WIDTH))
        self.norm = nn.LayerNorm(WIDTH)
        self.encoder = encoder(layers)
        self.pooler = nn.Linear(WIDTH, WIDTH)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return one feature vector per sequence."""
        hidden = self.encoder(self.norm(self.words(tokens) + self.positions))
        return torch.tanh(self.pooler(hidden[:, 0]))


def random_tokens(batch_size: int = BATCH_SIZE) -> Tensor:
    """Return a batch for :class:`Bert`."""
    return torch.randint(_VOCABULARY, (batch_size, TOKENS))


def _convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Sequential:
    convolution = nn.Conv2d(inputs, outputs, size, stride, padding=size // 2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))


class _ResidualBlock(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs  # A block that doubles the channels halves the resolution.
        self.body = nn.Sequential(
            _convolution(inputs, outputs, 3, stride), nn.ReLU(), _convolution(outputs, outputs, 3)
        )
        self.shortcut = nn.Identity() if stride == 1 else _convolution(inputs, outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(self.body(x) + self.shortcut(x))


def resnet() -> nn.Sequential:
    """Return a ResNet-18 for small images, with 1/16 of the usual channels and no classifier."""
    inputs = _RESNET_WIDTHS[0]
    model = nn.Sequential(_convolution(3, inputs, 3), nn.ReLU())
    for outputs in _RESNET_WIDTHS:
        model.extend([_ResidualBlock(inputs, outputs), _ResidualBlock(outputs, outputs)])
        inputs = outputs
    return model.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten()])


def random_images(batch_size: int = BATCH_SIZE) -> Tensor:
    """Return a batch for :func:`resnet`."""
    return torch.randn(batch_size, 3, 16, 16)


def similarity_loss(features: Tensor, others: Tensor) -> Tensor:
    """Return a loss that pushes this rank's features away from the other features."""
    return (features @ others.T / WIDTH).logsumexp(1).mean()
