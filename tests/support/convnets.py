"""Small convolutional models, and helpers to compare domain_parallel with a single process."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor, nn

from collectives import Adapter, Exchange, Mesh
from collectives.parallel import domain_parallel, full_tensor
from collectives.testing import simulate


class ShardConv1d(nn.Conv1d):
    """Computes this rank's shard of a circular ``nn.Conv1d(..., 3, padding=1)``."""

    def __init__(self, exchange: Exchange, in_channels: int = 1, out_channels: int = 1) -> None:
        super().__init__(in_channels, out_channels, kernel_size=3)
        self.exchange = exchange

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(self.exchange.halo_exchange(x, {2: 0}, mode="circular"))


class ResNet(nn.Module):
    """A ResNet stem and one residual block with squeeze-and-excitation."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Sequential(
            nn.Conv2d(3, 4, 7, 2, 3), nn.BatchNorm2d(4), nn.ReLU(True), nn.MaxPool2d(3, 2, 1)
        )
        self.block = nn.Sequential(nn.Conv2d(4, 4, 3, padding=1), nn.BatchNorm2d(4))
        self.gate = nn.Conv2d(4, 4, 1)
        self.head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, 5))

    def forward(self, x: Tensor) -> Any:
        x = self.stem(x)
        y = self.block(x) * self.gate(x.mean((2, 3), keepdim=True)).sigmoid()
        y += x
        return self.head(y.relu_())


class UNet(nn.Module):
    """A U-Net that upsamples once by interpolation and once by a transposed convolution."""

    def __init__(self, ndim: int) -> None:
        super().__init__()

        def layer(name: str, *args: int) -> Any:
            return getattr(nn, f"{name}{ndim}d")(*args)

        def block(channels: int, norm: nn.Module) -> nn.Module:
            return nn.Sequential(layer("Conv", channels, 4, 3, 1, 1), norm, nn.LeakyReLU(0.1, True))

        self.top = block(3, layer("BatchNorm", 4))
        self.middle = block(4, nn.GroupNorm(2, 4))
        self.bottom = block(4, layer("InstanceNorm", 4))
        self.pool = layer("MaxPool", 2)
        self.up = layer("ConvTranspose", 8, 4, 2, 2)
        self.head = layer("Conv", 8, 5, 3, 1, 1)
        self.mode = ("linear", "bilinear", "trilinear")[ndim - 1]

    def forward(self, x: Tensor) -> Any:
        top = self.top(x)
        middle = self.middle(self.pool(top))
        y = self.bottom(self.pool(middle))
        y = nn.functional.interpolate(y, middle.shape[2:], mode=self.mode, align_corners=True)
        y = self.up(torch.cat([middle, y], 1), output_size=top.shape)
        return self.head(torch.cat([top, y], dim=1))


def flat_gradients(model: nn.Module) -> Tensor:
    return torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])


def relative_error(actual: Tensor, expected: Tensor) -> float:
    return float((actual - expected).norm() / expected.norm())


def check_model(model: nn.Module, x: Tensor, shape: tuple[int, ...]) -> None:
    """Check that outputs, gradients and buffers on a simulated mesh match a single process."""

    def step(module: nn.Module) -> tuple[Tensor, Tensor, list[Tensor]]:
        y = full_tensor(module(x))
        y.sin().sum().backward()
        return y.detach(), flat_gradients(module), list(module.buffers())

    def program(adapter: Adapter) -> tuple[Tensor, Tensor, list[Tensor]]:
        exchange, dims = Exchange(Mesh(shape), adapter), {2 + i: i for i in range(len(shape))}
        return step(domain_parallel(copy.deepcopy(model), exchange, dims=dims))

    outputs, gradients, buffers = zip(*simulate(Mesh(shape).size, program), strict=True)
    expected_output, expected_gradients, expected_buffers = step(model)
    assert max(relative_error(output, expected_output) for output in outputs) < 1e-10
    assert relative_error(sum(gradients) / len(gradients), expected_gradients) < 1e-10
    torch.testing.assert_close(buffers[-1], expected_buffers, rtol=1e-10, atol=1e-10)
