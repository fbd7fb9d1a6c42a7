"""Tests that inspect or patch private modules of the checksum and the envelope."""

from __future__ import annotations

import random
import time
from typing import Any
from unittest import mock

import pytest
import torch

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._engine import async_request
from collectives._engine.call import Call
from collectives._network.transports.host import HostTransport
from collectives._protocol import envelope
from collectives._protocol.checksum import CHECKSUM_BITS, PRIME, Checksum, head_sum
from collectives._protocol.dissemination import dissemination
from collectives._protocol.envelope import (
    MAX_GRADIENTS,
    Route,
    encode_description,
    encode_position,
    make_key,
)
from collectives._protocol.messages import Payload
from collectives._protocol.plan import Plan
from collectives._protocol.transport import MAX_EAGER_BYTES, MAX_HEADER_BYTES
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.testing import SimulatedAdapter, Simulation, simulate
from tests.support.descriptions import long_label


@pytest.mark.parametrize("largest", [30, pytest.param(300, marks=pytest.mark.slow)])
def test_total_counts_each_rank_exactly_once(largest: int) -> None:
    generator = random.Random(0)
    plan = Plan("all_to_all", (), ())
    for size in range(1, largest + 1):
        ranks = range(5, 5 + 2 * size, 2)
        checksums = [Checksum(plan, ranks, position) for position in range(size)]
        rounds = [dissemination(position, size) for position in range(size)]
        terms = [generator.randrange(PRIME) for _ in ranks]
        sums = [term * PRIME + term for term in terms]
        for index in range(len(rounds[0])):
            sent = list(sums)
            for position, checksum in enumerate(checksums):
                received = {ranks[peer]: sent[peer] for peer in rounds[position][index]}
                sums[position] = checksum.combine(index, sent[position], received)
        assert set(map(head_sum, sums)) == {sum(terms) % PRIME}, size


@pytest.mark.parametrize("extra", [0, 1])
def test_payloads_up_to_the_eager_limit_are_sent_in_the_envelope(extra: int) -> None:
    def program(adapter: SimulatedAdapter) -> None:
        first = torch.full((MAX_EAGER_BYTES - 8 + extra,), adapter.rank, dtype=torch.uint8)
        received = Exchange(Ring, adapter).shift([first, torch.tensor(adapter.rank)])
        assert all((x == (adapter.rank - 1) % 3).all() for x in received)

    simulation = Simulation(3)
    simulation.run(program)
    assert simulation.traffic[0, 1] == (1 + extra, MAX_EAGER_BYTES + extra)


@pytest.mark.parametrize("character", ["a", "键", "\0"])
def test_longest_header_fits_into_the_posted_receive(character: str) -> None:
    """A message that is longer than its buffer would kill the receiver over gloo."""
    label = long_label(character * 1000)
    description = encode_description(label.description)
    position, step = encode_position(label.position)
    key = make_key(0, 1, step, 0)

    def route(outgoing: Payload, incoming: Payload) -> Route:
        return Route(0, 1, outgoing, incoming, description, is_backward=True)

    none_grad_bits = 2 ** (CHECKSUM_BITS + MAX_GRADIENTS) - 1
    header = route(Payload(), Payload()).header(key, label.number, position, none_grad_bits)
    assert len(header) <= MAX_HEADER_BYTES
    incoming = Payload(indices=tuple(range(MAX_GRADIENTS)), checksum_bits=CHECKSUM_BITS)
    assert route(Payload(), incoming).verify(header, key, label) == none_grad_bits
    with pytest.raises(ExchangeMismatch):  # The description is still complete.
        route(Payload(digest=1), incoming).verify(header, key, label)


def test_description_is_encoded_once_for_all_steps() -> None:
    def program(adapter: SimulatedAdapter) -> None:
        exchange = Exchange(Ring, adapter)
        for step in range(5):
            exchange.mark_step(step)
            exchange.shift(torch.ones(1))

    target = "collectives._engine.routing.encode_description"
    with mock.patch(target, wraps=envelope.encode_description) as encode_description:
        simulate(2, program)
    assert encode_description.call_count == 2


def test_more_gradients_than_a_header_can_describe_are_rejected() -> None:
    tensors = [torch.ones(1)] * (MAX_GRADIENTS + 1)
    with pytest.raises(ArgumentError, match=f"at most {MAX_GRADIENTS} tensors"):
        simulate(2, lambda adapter: Exchange(Ring, adapter).shift(tensors))


@pytest.mark.ranks(2)
def test_request_that_an_exception_abandons_does_not_disturb_the_next(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens if a backward kernel runs out of memory while gradients are in flight."""
    monkeypatch.setenv("COLLECTIVES_SAME_NODE", "0")
    exchange, x = Exchange(Ring, RawDDPAdapter(), timeout=20), torch.zeros(10**6)
    exchange.shift(x)
    (call,) = exchange._endpoint.calls.values()
    assert isinstance(call, Call)
    post = HostTransport.post

    def post_late(*args: Any) -> object:
        time.sleep(0.3 * rank)  # Rank 0 drops its handles before any data has moved.
        return post(*args)

    monkeypatch.setattr(HostTransport, "post", post_late)
    async_request.start(call, [x])
    assert (exchange.shift(x + 1 + rank) == 2 - rank).all()


def test_dissemination_reaches_every_rank() -> None:
    for size in range(1, 90):
        heard = [{rank} for rank in range(size)]
        for peers in zip(*(dissemination(rank, size) for rank in range(size)), strict=True):
            heard = [heard[r].union(*(heard[peer] for peer in peers[r])) for r in range(size)]
        assert all(len(ranks) == size for ranks in heard)
