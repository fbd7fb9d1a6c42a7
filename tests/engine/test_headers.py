"""Tests for the header check and the presence masks."""

from __future__ import annotations

import pytest
import torch

from collectives import Exchange, Ring
from collectives.engine.headers import HEADER_BYTES
from collectives.engine.messages import dissemination
from collectives.engine.prepared import Verify
from collectives.errors import ExchangeMismatch
from collectives.testing import SimulatedAdapter, Simulation, simulate


@pytest.mark.parametrize(("tags", "verify"), [(True, "always"), (False, "auto")])
def test_mismatch_is_reported_before_any_payload(tags: bool, verify: Verify) -> None:
    def program(adapter: SimulatedAdapter) -> None:
        exchange = Exchange(Ring, adapter, name="键" * 300, verify=verify)
        exchange.shift(torch.ones(3))
        with pytest.raises(ExchangeMismatch, match=r"different exchanges; tensors: .*float32\[4\]"):
            exchange.shift(torch.ones(3 + adapter.rank))

    simulation = Simulation(2, tags=tags)
    simulation.run(program)
    assert simulation.traffic[0, 1].bytes == 2 * HEADER_BYTES + 3 * 4


@pytest.mark.parametrize(("verify", "messages"), [("auto", 8), ("off", 4)])
def test_untagged_transport_sends_one_header_per_exchange(verify: Verify, messages: int) -> None:
    def program(adapter: SimulatedAdapter) -> None:
        exchange = Exchange(Ring, adapter, verify=verify)
        for _ in range(4):
            exchange.shift(torch.ones(3))

    simulation = Simulation(3, tags=False)
    simulation.run(program)
    assert simulation.traffic[0, 1].messages == messages


def test_different_verify_options_are_a_mismatch() -> None:
    def program(adapter: SimulatedAdapter) -> None:
        Exchange(Ring, adapter, verify="always" if adapter.rank else "auto").shift(torch.ones(128))

    with pytest.raises(ExchangeMismatch):
        simulate(2, program)


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_each_leaf_has_its_own_presence_flag(size: int) -> None:
    def program(adapter: SimulatedAdapter) -> None:
        dtypes = [torch.float32, torch.float64] * 300
        leaves = [torch.ones(1, dtype=dtype, requires_grad=True) for dtype in dtypes]
        torch.cat(Exchange(Ring, adapter).shift(leaves)[::7]).sum().backward()
        assert [x.grad is not None for x in leaves] == [i % 7 == 0 for i in range(600)]

    simulate(size, program)


def test_dissemination_reaches_every_rank() -> None:
    for size in range(1, 90):
        heard = [{rank} for rank in range(size)]
        for peers in zip(*(dissemination(rank, size) for rank in range(size)), strict=True):
            heard = [heard[r].union(*(heard[peer] for peer in peers[r])) for r in range(size)]
        assert all(len(ranks) == size for ranks in heard)
