"""Tests for the sampler and the check that ranks hold the same sample."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ExchangeMismatch, TopologyError
from collectives.parallel import distributed_sampler
from collectives.parallel.data import check_same_sample
from collectives.testing import simulate


@pytest.mark.parametrize(
    ("replicate", "groups"),
    [
        ("x", [[0, 1, 2], [3, 4, 5]]),
        (0, [[0, 3], [1, 4], [2, 5]]),
        (("y", "x"), [[0, 1, 2, 3, 4, 5]]),
        ((), [[0], [1], [2], [3], [4], [5]]),
    ],
)
def test_sampler_replicates_along_the_axes_and_partitions_across_the_others(
    replicate: Any, groups: list[list[int]]
) -> None:
    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Mesh((2, 3), axes=("y", "x")), adapter)
        return list(distributed_sampler(range(12), exchange, replicate=replicate))

    samples = simulate(6, program)
    assert all(samples[rank] == samples[group[0]] for group in groups for rank in group)
    assert sorted(index for group in groups for index in samples[group[0]]) == list(range(12))


def test_sampler_rejects_invalid_arguments() -> None:
    def program(adapter: Adapter) -> None:
        with pytest.raises(ArgumentError, match="map-style"):
            distributed_sampler(iter([1]), Exchange(Ring, adapter))  # type: ignore[arg-type]
        with pytest.raises(TopologyError, match="distributed_sampler"):
            distributed_sampler([1], Exchange(Mesh((1, 1)), adapter))

    simulate(1, program)


def test_one_different_sample_raises_on_every_rank() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Mesh((2, 2)), adapter)
        sample = torch.arange(6, dtype=torch.bfloat16)
        check_same_sample([sample, sample[::2], sample[0], sample[:0]], exchange, (0, 1), "shard")
        check_same_sample([sample + exchange.rank // 2], exchange, 1, "shard")
        for other in (sample.flip(0), sample.view(2, 3)):
            with pytest.raises(ExchangeMismatch, match="distributed_sampler"):
                check_same_sample([sample if exchange.rank else other], exchange, (0, 1), "shard")

    simulate(4, program)
