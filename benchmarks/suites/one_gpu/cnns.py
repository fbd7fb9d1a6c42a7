"""Convolutional networks converted with ``domain_parallel``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import max_pool3d

from collectives.parallel import domain_parallel

from ...baselines.by_hand import split_by_rows
from ...harness import Cost, device, dtype, is_tiny
from .cases import CHECKED_STEPS, RANKS, Case, Comparison, Part, Step
from .measuring import attempt, measure
from .mirror import mirrored_rank

Build = Callable[[], nn.Module]
Extent = tuple[int, ...]  # The size of an image or a volume. The ranks split the first dimension.


def _resnet() -> nn.Module:
    """Return ResNet-50 without its head, which the hand-written layers can't split."""
    from transformers import ResNetConfig, ResNetModel

    config = ResNetConfig()
    if is_tiny():
        config = ResNetConfig(depths=[1, 1], embedding_size=8, hidden_sizes=[16, 32])
    resnet = ResNetModel(config)
    model = nn.Sequential(resnet.embedder, *resnet.encoder.stages)
    model.to(memory_format=torch.channels_last)
    return model


def _two_convolutions(inputs: int, outputs: int) -> nn.Sequential:
    block = nn.Sequential()
    for channels in (inputs, outputs):
        block.append(nn.Conv3d(channels, outputs, kernel_size=3, padding=1))
        block.append(nn.InstanceNorm3d(outputs, affine=True))
        block.append(nn.LeakyReLU())
    return block


class _UNet(nn.Module):
    """A 3-D U-Net with two levels, built from nnU-Net's layers."""

    def __init__(self) -> None:
        super().__init__()
        width = 4 if is_tiny() else 32
        self.encoder = _two_convolutions(3, width)
        self.bottom = _two_convolutions(width, 2 * width)
        self.upsample = nn.ConvTranspose3d(2 * width, width, kernel_size=2, stride=2)
        self.decoder = _two_convolutions(2 * width, width)
        self.head = nn.Conv3d(width, 4, kernel_size=1)

    def forward(self, volume: Tensor) -> Tensor:
        fine = self.encoder(volume)
        coarse = self.bottom(max_pool3d(fine, 2))
        merged = torch.cat([fine, self.upsample(coarse)], dim=1)
        logits: Tensor = self.head(self.decoder(merged))
        return logits


def _training_step(model: nn.Module, extent: Extent) -> Step:
    x = torch.randn(1, 3, *extent, device=device())
    if len(extent) == 2:
        x = x.contiguous(memory_format=torch.channels_last)

    def step() -> None:
        with torch.autocast("cuda", dtype()):
            output = model(x)
        output.float().square().mean().backward()
        model.zero_grad()

    return step


def _on_device(build: Build) -> nn.Module:
    with device():
        return build().train()


def _ours(build: Build, extent: Extent) -> Cost:
    with mirrored_rank(RANKS) as exchange:
        model = domain_parallel(_on_device(build), exchange, dims={2: "ring"})
        return measure(_training_step(model, extent), warm_ups=CHECKED_STEPS)


def _unsplit(build: Build, extent: Extent) -> Cost:
    return measure(_training_step(_on_device(build), extent))


def _by_hand(build: Build, extent: Extent) -> Cost:
    height, width = extent
    with mirrored_rank(RANKS):
        model = _on_device(build)
        split_by_rows(model)
        return measure(_training_step(model, (height // RANKS, width)))


def _compare(build: Build, extent: Extent) -> Comparison:
    ours = attempt(partial(_ours, build, extent), must_fit=True)
    unsplit = {"eager": attempt(partial(_unsplit, build, extent))}
    rivals = {}
    if build is _resnet:
        rivals["by hand"] = attempt(partial(_by_hand, build, extent))
    return Comparison(ours, unsplit, rivals)


def _case(name: str, build: Build, extent: Extent) -> Case:
    size = " x ".join(f"{length:,}" for length in extent)
    return Case(f"{name}, {size}", RANKS, partial(_compare, build, extent))


def part() -> Part:
    """Return the cases for ``domain_parallel``."""
    images = [(2048, 2048), (8192, 8192)]
    volume = (256, 256, 256)
    if is_tiny():
        images = [(128, 16)]
        volume = (32, 4, 4)
    cases = [_case("ResNet-50", _resnet, image) for image in images]
    cases.append(_case("3-D U-Net", _UNet, volume))
    description = (
        f"**CNNs with `domain_parallel` on {RANKS} ranks,** with autocast and a batch size of 1."
        " ResNet-50 is channels-last and has no head. Its rival has hand-written halos and batch"
        " norms. The U-Net has two levels, with 32 and 64 channels."
    )
    return Part(description, cases)
