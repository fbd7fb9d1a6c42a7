"""The ranks that split a sample compare it and their weights, and share one random state."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
from lightning import seed_everything

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ExchangeMismatch
from collectives.parallel.consistency import check_same_sample, sample_weights, share_random_state
from collectives.testing import simulate
from tests.support.docs import advises


def test_one_different_sample_raises_on_every_rank() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Mesh((2, 2)), adapter)
        sample = torch.arange(6, dtype=torch.bfloat16)
        check_same_sample([sample, sample[::2], sample[0], sample[:0]], exchange, (0, 1), "shard")
        check_same_sample([sample + exchange.rank // 2], exchange, [1], "shard")
        for other in (sample.flip(0), sample.view(2, 3)):
            with pytest.raises(ExchangeMismatch, check=advises("distributed_sampler")):
                check_same_sample([sample if exchange.rank else other], exchange, (0, 1), "shard")

    simulate(4, program)


def test_sampled_weights_cover_the_first_and_the_last_trainable_layers() -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(9)))
    before = sample_weights(model)
    assert before.numel() < 3000
    for index in (0, 8):
        torch.nn.init.zeros_(model.get_parameter(f"{index}.weight"))
        assert not sample_weights(model).equal(before)
        before = sample_weights(model)
    assert sample_weights(torch.nn.ReLU()).numel() == 0


@pytest.mark.ranks(3)
@pytest.mark.parametrize("draws_before", [0, 1])  # One draw leaves a second Gaussian in a cache.
def test_all_ranks_continue_with_the_random_numbers_of_the_first(
    rank: int, draws_before: int
) -> None:
    def draw() -> list[float]:
        return [torch.randn(()).item(), np.random.randn(), random.gauss(0, 1)]

    def prepare(seed: int) -> None:
        seed_everything(seed)
        for _ in range(draws_before + seed):
            draw()

    prepare(0)
    expected = [draw(), draw(), draw()]
    prepare(rank)
    share_random_state(Exchange(Ring, RawDDPAdapter()), ["ring"], torch.device("cpu"))
    assert [draw(), draw(), draw()] == expected
