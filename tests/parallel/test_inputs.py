"""Converted models compare all their inputs between the ranks, and shard them evenly."""

from __future__ import annotations

import copy
from collections import UserDict
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from collectives import Adapter, Exchange, Ring
from collectives.errors import ExchangeMismatch
from collectives.parallel import context_parallel, domain_parallel, full_tensor, shard, to_local
from collectives.testing import simulate
from tests.support.docs import advises


class Patches(nn.Module):
    """Embeds a video as tokens, as a diffusion transformer does."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Conv3d(1, 2, kernel_size=1)

    def forward(self, video: Tensor, condition: object = None) -> Tensor:  # noqa: ARG002
        patches: Tensor = self.embedding(video)
        return patches.flatten(2).transpose(1, 2)


@dataclass
class Condition:
    text: Tensor


def by_tokens(model: Patches, exchange: Exchange) -> Patches:
    return context_parallel(model, exchange, embedding=model.embedding)


def by_height(model: Patches, exchange: Exchange) -> Patches:
    return domain_parallel(model, exchange, dims={3: "ring"})


CONDITIONS: dict[str, Callable[[int], object]] = {
    "int": lambda n: n,
    "float": lambda n: 0.5 + n * 1e-9,
    "bool": bool,
    "array": lambda n: np.full(2, n),
    "bf16": lambda n: torch.full((2,), n, dtype=torch.bfloat16),
    "complex": lambda n: torch.tensor([0.5j * n]),
    "list in a dict": lambda n: {"texts": [torch.ones(2), torch.full((2,), n)]},
    "mapping": lambda n: UserDict(text=torch.tensor(n)),
    "dataclass": lambda n: Condition(torch.tensor(n)),
}


@pytest.mark.parametrize("name", CONDITIONS)
@pytest.mark.parametrize("convert", [by_tokens, by_height])
def test_any_argument_that_differs_raises(
    convert: Callable[[Patches, Exchange], Patches], name: str
) -> None:
    original = Patches()
    video = torch.randn(1, 1, 2, 4, 4)
    condition = CONDITIONS[name]

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = convert(copy.deepcopy(original), exchange)
        model(video, condition=condition(1))
        with pytest.raises(
            ExchangeMismatch, check=advises(r"different samples.*noise or timesteps")
        ):
            model(video, condition=condition(exchange.rank))

    simulate(2, program)


def test_objects_without_comparable_values_are_accepted() -> None:
    original = Patches()

    def program(adapter: Adapter) -> None:
        model = by_tokens(copy.deepcopy(original), Exchange(Ring, adapter))
        others = [object(), np.array([object()]), 2**100, torch.eye(2).to_sparse(), Condition]
        model(torch.ones(1, 1, 2, 4, 4), others)

    simulate(2, program)


@pytest.mark.parametrize("grid", [(3, 2, 2), (1, 6, 2), (4, 6, 5), (1, 1, 6)], ids=str)
def test_patches_are_divided_evenly_whatever_the_number_of_frames(grid: tuple[int, ...]) -> None:
    original = Patches()
    video = torch.randn(1, 1, *grid)

    @torch.no_grad()
    def program(adapter: Adapter) -> None:
        tokens = by_tokens(copy.deepcopy(original), Exchange(Ring, adapter))(video)
        assert to_local(tokens).size(1) == video.numel() // 3
        torch.testing.assert_close(full_tensor(tokens), original(video))

    simulate(3, program)


@pytest.mark.parametrize("own_exchange", [False, True])
def test_an_input_that_is_sharded_along_another_dimension_is_moved(own_exchange: bool) -> None:
    """A transformer shards its latents by frames, but the VAE decodes them one frame at a time."""
    video = torch.randn(1, 1, 3, 6, 2)

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = domain_parallel(nn.Tanh(), exchange, dims={3: "ring"})
        if own_exchange:
            exchange = Exchange(Ring, adapter)
        x = video.clone().requires_grad_()
        y = model(shard(x, exchange, {2: "ring"}))
        assert to_local(y.detach()).shape == (1, 1, 3, 2, 2)
        torch.testing.assert_close(full_tensor(y), video.tanh())
        y.sum().backward()
        torch.testing.assert_close(x.grad, 1 - video.tanh().square())

    simulate(3, program)
