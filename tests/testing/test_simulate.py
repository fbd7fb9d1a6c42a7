"""Simulated ranks: what they return, how they take turns, and what they report."""

from __future__ import annotations

import copy
import os
import signal
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta

import pytest
import torch

from collectives import Exchange, Ring
from collectives.errors import ArgumentError, ExchangeClosed, ExchangeMismatch, PeerLost
from collectives.testing import SimulatedAdapter, Simulation, Traffic, check_adjoint, simulate
from collectives.transport import Message, Work

TAGS = pytest.mark.parametrize("tags", [True, False], ids=["tags", "no tags"])


@pytest.fixture(autouse=True)
def no_thread_is_left() -> Iterator[None]:
    before = threading.enumerate()
    yield
    assert threading.enumerate() == before


def post(adapter: SimulatedAdapter, *messages: Message, name: str = "a test") -> Work:
    (work,) = adapter.transport.post(messages, name)
    return work


def wait(work: Work) -> None:
    work.wait(timedelta(0))


def pass_on(
    adapter: SimulatedAdapter, steps: int = 1, *, tag: int = 7, name: str = "a test"
) -> float:
    """Pass my rank on to the right, ``steps`` times."""
    right, left = (adapter.rank + 1) % adapter.size, (adapter.rank - 1) % adapter.size
    block = torch.tensor([float(adapter.rank)])
    for _ in range(steps):
        arrived = torch.empty(1)
        messages = Message(arrived, left, tag, True), Message(block, right, tag, False)
        wait(post(adapter, *messages, name=name))
        block = arrived
    return block.item()


# ---- what ranks do -------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [2, 3, 5, 256, 1024])
def test_a_ring_passes_every_block_on_and_counts_its_traffic(size: int) -> None:
    simulation = Simulation(size)
    assert simulation.run(pass_on, 3) == [(rank - 3) % size for rank in range(size)]
    edges = [(rank, (rank + 1) % size) for rank in range(size)]
    assert simulation.traffic == dict.fromkeys(edges, Traffic(messages=3, bytes=12))


def test_a_seed_gives_its_own_order_again_and_the_same_results() -> None:
    def order(seed: int | None) -> tuple[int, ...]:
        seen: list[int] = []

        def program(adapter: SimulatedAdapter) -> float:
            for _ in range(3):
                seen.append(adapter.rank)
                pass_on(adapter)
            return pass_on(adapter, 2)

        assert simulate(4, program, seed=seed) == [2, 3, 0, 1]
        return tuple(seen)

    orders = {seed: order(seed) for seed in range(10)}
    assert orders == {seed: order(seed) for seed in range(10)}
    assert len(set(orders.values())) > 5
    assert order(None)[:4] == (0, 1, 2, 3)


def test_exactly_one_rank_runs_at_a_time() -> None:
    running: list[int] = []

    def program(adapter: SimulatedAdapter) -> None:
        for _ in range(20):
            assert not running
            running.append(adapter.rank)
            torch.randn(100, 100) @ torch.randn(100, 100)
            running.remove(adapter.rank)
            pass_on(adapter)

    simulate(6, program, seed=3)


@pytest.mark.parametrize(("buffered", "received"), [(False, 2.0), (True, 1.0)])
def test_a_send_reads_its_tensor_when_it_is_received(buffered: bool, received: float) -> None:
    def program(adapter: SimulatedAdapter) -> float:
        tensor = torch.tensor([1.0])
        work = post(adapter, Message(tensor, 1 - adapter.rank, 0, adapter.rank == 1))
        if adapter.rank == 0:
            tensor.fill_(2.0)
        wait(work)
        return tensor.item()

    assert simulate(2, program, buffered=buffered) == [2.0, received]


@TAGS
def test_messages_match_by_tag_or_else_by_order(tags: bool) -> None:
    def program(adapter: SimulatedAdapter) -> list[float]:
        order, receive = ((3, 1, 2), True) if adapter.rank else ((1, 2, 3), False)
        tensors = {tag: torch.tensor(0.0 if receive else float(tag)) for tag in order}
        wait(post(adapter, *(Message(tensors[t], 1 - adapter.rank, t, receive) for t in order)))
        return [tensors[tag].item() for tag in (1, 2, 3)]

    assert Simulation(2, tags=tags).run(program)[1] == ([1, 2, 3] if tags else [2, 3, 1])


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.no_grad, torch.inference_mode])
def test_ranks_start_in_the_callers_grad_mode_and_keep_their_own(mode: type[torch.no_grad]) -> None:
    def program(adapter: SimulatedAdapter) -> tuple[bool, bool]:
        seen = torch.is_grad_enabled(), torch.is_inference_mode_enabled()
        torch.set_grad_enabled(adapter.rank == 1)
        pass_on(adapter, 2)  # in inference mode this receives into inference tensors
        assert torch.is_grad_enabled() == (adapter.rank == 1)
        return seen

    with mode():
        here = torch.is_grad_enabled(), torch.is_inference_mode_enabled()
        assert simulate(3, program) == [here] * 3


def test_threads_of_torch_are_shared_out_and_given_back() -> None:
    before = torch.get_num_threads()
    torch.set_num_threads(4)
    try:
        assert simulate(2, lambda _: torch.get_num_threads()) == [2, 2]
        assert simulate(8, lambda _: torch.get_num_threads()) == [1] * 8
        assert torch.get_num_threads() == 4
    finally:
        torch.set_num_threads(before)


def test_a_rank_can_simulate_ranks_of_its_own_and_copy_its_adapter() -> None:
    assert simulate(2, lambda _: simulate(3, pass_on)) == [[2, 0, 1]] * 2
    assert simulate(3, lambda adapter: pass_on(copy.deepcopy(adapter))) == [2, 0, 1]


# ---- what they say -------------------------------------------------------------------------------


def report_of(
    size: int, program: Callable[[SimulatedAdapter], object], *, tags: bool = True
) -> str:
    with pytest.raises(ExchangeMismatch) as caught:
        Simulation(size, tags=tags).run(program)
    return str(caught.value)


def test_blocking_sends_around_a_ring_wait_for_ever_unless_they_are_buffered() -> None:
    def program(adapter: SimulatedAdapter) -> None:
        for peer, receive in ((adapter.rank + 1) % 3, False), ((adapter.rank - 1) % 3, True):
            wait(post(adapter, Message(torch.ones(1), peer, 5, receive)))

    report = report_of(3, program)
    assert "deadlock: 3 of 3 ranks wait" in report
    assert "rank 2 sends float32[1] to rank 0 (tag 5) in a test" in report
    simulate(3, program, buffered=True)


def test_the_report_of_many_ranks_begins_next_to_the_cause() -> None:
    def program(adapter: SimulatedAdapter) -> None:
        for step in range(50):
            if (adapter.rank, step) != (30, 10):
                pass_on(adapter, tag=step, name=f"exchange {step}")

    lines = report_of(64, program).splitlines()
    assert [line.split()[1] for line in lines[1:4]] == ["29", "30", "31"]
    assert lines[1].endswith("in exchange 10")
    assert len(lines) < 20


def no_grad_on_one_rank(adapter: SimulatedAdapter) -> None:
    with torch.set_grad_enabled(adapter.rank != 1):
        Exchange(Ring, adapter).shift(torch.ones(2, requires_grad=True))


def missing_join(adapter: SimulatedAdapter) -> None:
    x = torch.ones(2, requires_grad=True)
    shifted = Exchange(Ring, adapter).shift(x)
    (x if adapter.rank == 0 else shifted).sum().backward()


def other_order(adapter: SimulatedAdapter) -> None:
    exchange = Exchange(Ring, adapter)
    for offset in (1, -1) if adapter.rank else (-1, 1):
        exchange.shift(torch.ones(2), offset)


def one_step_less(adapter: SimulatedAdapter) -> None:
    pass_on(adapter, 1 + (adapter.rank > 0))


def other_size(adapter: SimulatedAdapter) -> None:
    if adapter.rank < 2:
        tensor = torch.ones(1 + adapter.rank)
        wait(post(adapter, Message(tensor, 1 - adapter.rank, 0, adapter.rank == 1)))


def send_without_receive(adapter: SimulatedAdapter) -> None:
    if adapter.rank == 0:
        post(adapter, Message(torch.ones(1), 1, 0, False))


@TAGS
@pytest.mark.parametrize(
    ("program", "texts"),
    [
        (no_grad_on_one_rank, "rank 1|grad|no grad"),
        (missing_join, "rank 0 has ended|backward|loss = exchange.join(loss)"),
        (other_order, "rank 0|shift(offset=1|shift(offset=-1"),
        (
            one_step_less,
            "rank 0 has finished; its last exchange was a test|rank 1 receives float32[1] from",
        ),
        (other_size, "do not fit|rank 0 sends float32[1] to|rank 1 receives float32[2] from"),
        (send_without_receive, "without their other end|rank 0 sends float32[1] to rank 1"),
    ],
)
def test_a_report_names_the_ranks_and_what_they_did(
    program: Callable[[SimulatedAdapter], object], texts: str, tags: bool
) -> None:
    report = report_of(3, program, tags=tags)
    assert all(text in report for text in texts.split("|")), report


def test_a_report_is_raised_in_every_rank_and_may_be_handled_there() -> None:
    def program(adapter: SimulatedAdapter) -> str:
        if adapter.rank == 0:
            return "ended"
        for _ in range(2):  # the second time at once
            with pytest.raises(ExchangeMismatch, match="deadlock"):
                pass_on(adapter)
        return "handled"

    assert simulate(3, program) == ["ended", "handled", "handled"]


def test_the_first_exception_is_raised_and_the_other_ranks_are_ended() -> None:
    ended: list[int] = []

    def program(adapter: SimulatedAdapter) -> None:
        try:
            pass_on(adapter)
            if adapter.rank == 2:
                raise KeyError("mine")
            pass_on(adapter)
        finally:
            ended.append(adapter.rank)

    with pytest.raises(KeyError, match="mine") as caught:
        simulate(5, program)
    assert sorted(ended) == [0, 1, 2, 3, 4]
    assert getattr(caught.value, "__notes__", ["rank 2 of 5"])[0].count("rank 2 of 5") == 1


def test_abort_ends_every_wait() -> None:
    def program(adapter: SimulatedAdapter) -> None:
        if adapter.rank == 0:
            adapter.transport.abort()
        with pytest.raises(PeerLost, match="rank 0 of 3 has aborted"):
            pass_on(adapter)

    simulate(3, program)


def test_ctrl_c_ends_ranks_that_wait_and_one_that_computes_for_ever() -> None:
    def program(adapter: SimulatedAdapter) -> None:
        if adapter.rank == 0:
            pass_on(adapter)
        os.kill(os.getpid(), signal.SIGINT)
        while True:
            pass

    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs ignore it
    try:
        with pytest.raises(KeyboardInterrupt):
            simulate(3, program)
    finally:
        signal.signal(signal.SIGINT, before)


def test_what_cannot_be_is_refused() -> None:
    with pytest.raises(ArgumentError, match="at least 1 rank, got 0"):
        simulate(0, pass_on)
    adapter, _ = simulate(2, lambda adapter: adapter)
    assert not adapter.transport.alive()
    with pytest.raises(ExchangeClosed, match="after the end of the simulation"):
        pass_on(adapter)


# ---- check_adjoint -------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_check_adjoint_accepts_a_right_gradient_and_refuses_a_wrong_one(size: int) -> None:
    def program(adapter: SimulatedAdapter) -> None:
        exchange = Exchange(Ring, adapter)
        x = torch.randn(3, dtype=torch.float64)
        assert check_adjoint(exchange, lambda x: {"y": exchange.shift(x, 2)}, x) < 1e-12
        with pytest.raises(AssertionError, match="relative error"):
            check_adjoint(exchange, lambda x: exchange.shift(x + x.detach()), x)

    simulate(size, program)
