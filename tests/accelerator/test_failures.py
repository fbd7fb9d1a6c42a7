"""After warm-up, mismatches, peer failures, timeouts and Ctrl-C behave as they do on CPUs."""

from __future__ import annotations

import inspect
import os
import signal
import threading
import time
from collections.abc import Callable
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import ExchangeError, ExchangeMismatch, ExchangeTimeout, PeerLost
from tests.support import accelerator, cuda_emulator


def data(size: int = 2) -> Tensor:
    return torch.full((size,), 1.0 + dist.get_rank(), device=accelerator.device())


def make_warmed_up_ring(name: str = "a", timeout: float = 30) -> Exchange:
    """Return a ring that has already run forward and backward with the shapes of these tests."""
    ring = Exchange(Ring, RawDDPAdapter(), name=name, timeout=timeout)
    dist.barrier()
    for _ in range(2):
        ring.shift(data())
        ring.join(ring.shift(data().requires_grad_()).sum()).backward()
    dist.barrier()
    return ring


def check_default_group_works() -> None:
    """Run an all-reduce, which also checks that no unmatched message blocks the stream."""
    total = torch.ones(1, device=accelerator.device())
    dist.all_reduce(total)
    assert total.item() == dist.get_world_size()


def skip_backward(a: Exchange, _: Exchange, deviate: bool) -> None:
    loss = a.join(a.shift(data().requires_grad_()).sum())
    if deviate:
        a.shift(data().requires_grad_())
    else:
        loss.backward()


def skip_step(a: Exchange, _: Exchange, deviate: bool) -> None:
    a.mark_step(2 if deviate else 1)
    a.shift(data())


def swap_calls(a: Exchange, b: Exchange, deviate: bool) -> None:
    (b if deviate else a).shift(data())


def short_batch(a: Exchange, _: Exchange, deviate: bool) -> None:
    a.shift(data(1 if deviate else 2))


def other_reduction(a: Exchange, _b: Exchange, deviate: bool) -> None:
    _ = a.all_reduce(data(), "mean" if deviate else "sum")


@pytest.mark.parametrize(
    "program", [skip_backward, skip_step, swap_calls, short_batch, other_reduction]
)
@accelerator.ranks(2)
def test_mismatch_raises(rank: int, program: Callable[[Exchange, Exchange, bool], None]) -> None:
    a, b = make_warmed_up_ring("a"), make_warmed_up_ring("b")
    with pytest.raises(ExchangeMismatch):
        program(a, b, rank == 1)
    check_default_group_works()


@pytest.mark.parametrize("operation", [Exchange.shift, Exchange.all_reduce])
@accelerator.ranks(5)
def test_mismatch_blocks_no_stream_on_distant_ranks(
    rank: int, operation: Callable[[Exchange, Tensor], Tensor]
) -> None:
    """Ranks 0 and 4 agree with both of their neighbors, so they may post their payloads."""
    ring = make_warmed_up_ring()
    expected = operation(ring, data()).tolist()

    def train() -> None:
        for _ in range(5):
            assert operation(ring, data(1 if rank == 2 else 2)).tolist() == expected

    with pytest.raises(ExchangeMismatch):
        train()
    check_default_group_works()


@pytest.mark.parametrize("size", [2, 1], ids=["known shape", "new shape"])
@accelerator.ranks(2)
def test_peer_exception_is_reported_with_its_cause(rank: int, size: int) -> None:
    ring = make_warmed_up_ring()
    if rank == 1:
        with pytest.raises(MemoryError), ring:
            raise MemoryError("out of memory")
    else:
        with pytest.raises(PeerLost, match="rank 1 raised MemoryError: out of memory"):
            ring.shift(data(size))
    check_default_group_works()


@pytest.mark.slow
@accelerator.ranks(2)
def test_second_exchange_can_have_a_longer_timeout(rank: int) -> None:
    make_warmed_up_ring(timeout=3)
    patient = Exchange(Ring, RawDDPAdapter(), timeout=60)
    time.sleep(3.5 * rank)
    assert patient.shift(data()).tolist() == [2 - rank] * 2


@accelerator.ranks(2)
def test_second_exchange_can_have_a_shorter_timeout(rank: int) -> None:
    make_warmed_up_ring()
    impatient = Exchange(Ring, RawDDPAdapter(), timeout=0.3)
    if rank == 0:
        start = time.monotonic()
        with pytest.raises(ExchangeTimeout):
            impatient.shift(data())
        assert 0.3 <= time.monotonic() - start < 3.3
    check_default_group_works()


@accelerator.ranks(2)
def test_abort_keeps_returned_results_valid(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    ring = make_warmed_up_ring()
    post, delayed = dist.batch_isend_irecv, []

    def post_late(batch: list[dist.P2POp]) -> list[dist.Work]:
        delayed.append(batch)
        time.sleep(0.5 * rank)  # Rank 0 aborts while its payload is still in flight.
        return post(batch)

    monkeypatch.setattr(dist, "batch_isend_irecv", post_late)
    y = ring.shift(data())
    ring.abort("the disk is full")
    assert delayed
    assert y.tolist() == [2 - rank] * 2
    with pytest.raises(ExchangeError, match="the disk is full"):
        ring.shift(data())


@pytest.mark.parametrize(
    "details",
    [" \nNCCL Last Error: ", ", NCCL version 2.29.7\nncclSystemError: ...\nLast error:\n"],
    ids=["torch 2.16", "torch 2.13"],
)
@accelerator.ranks(2)
def test_error_includes_the_cause_that_nccl_reports(
    details: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cause = "Error while creating shared memory segment /dev/shm/nccl-0: No space left on device"
    error = RuntimeError(f"unhandled system error (run with NCCL_DEBUG=INFO){details}{cause}")
    monkeypatch.setattr(dist, "batch_isend_irecv", mock.Mock(side_effect=error))
    with pytest.raises(ExchangeError, match=f"unhandled system error .*: {cause}\nThis rank"):
        Exchange(Ring, RawDDPAdapter()).shift(data())


@pytest.mark.parametrize("full_ranks", [[1], [0, 1, 2]], ids=["one rank", "all ranks"])
@pytest.mark.emulator
@pytest.mark.sample(1)
@accelerator.ranks(3)
def test_skipping_batches_cannot_hide_a_failed_exchange(rank: int, full_ranks: list[int]) -> None:
    """A common handler skips the batch if the error's message says "out of memory"."""
    ring = Exchange(Ring, RawDDPAdapter())
    finished = []

    def train() -> None:
        for step in range(6):
            x = torch.ones(4 << 20 if step == 1 else 1, device=ring.device)
            if step == 1 and rank in full_ranks:
                cuda_emulator.leave_free(0)
            try:
                ring.all_gather(x)
            except RuntimeError as error:
                if "out of memory" in str(error):
                    continue
                raise
            finished.append(step)

    with pytest.raises(PeerLost, match="an earlier exchange failed") as caught:
        train()
    assert finished == [0]
    assert "out of memory" in str(caught.value.__cause__)


@pytest.mark.slow
@accelerator.ranks(3)
def test_peer_may_finish_while_nccl_still_connects_to_another(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 0 only sends to rank 1, and leaves while rank 1 is still waiting for rank 2."""
    chain, x = Exchange(Ring(3, periodic=False), RawDDPAdapter()), data()
    chain.all_reduce(x).tolist()
    post = dist.batch_isend_irecv

    def post_late(batch: list[dist.P2POp]) -> list[dist.Work]:
        time.sleep(2 * (rank == 2))
        return post(batch)

    monkeypatch.setattr(dist, "batch_isend_irecv", post_late)
    y = chain.shift(x)
    if rank == 0:
        chain._endpoint.communicator.release("exited")
    assert y.tolist() == [rank] * 2


@pytest.mark.slow
@accelerator.ranks(2)
def test_ctrl_c_interrupts_backward(rank: int) -> None:
    """Backward waits in the device's autograd thread, where Python runs no signal handlers."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    ring = make_warmed_up_ring()
    loss = ring.join(ring.shift(data().requires_grad_()).sum())
    if rank == 0:
        threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
        start = time.monotonic()
        with pytest.raises(KeyboardInterrupt):
            loss.backward()
        # The guaranteed latency is 1 s. The rest is slack for a busy machine.
        assert time.monotonic() - start < 4
    check_default_group_works()


@accelerator.ranks(2)
def test_error_in_backward_names_the_forward_call_site(rank: int) -> None:
    ring = make_warmed_up_ring()
    y, line = ring.shift(data().requires_grad_()), inspect.stack(0)[0].lineno
    dist.barrier()
    if rank == 1:
        ring.abort("the disk is full")
    else:
        with pytest.raises(PeerLost, match=rf"test_failures\.py:{line}\b"):
            ring.join(y.sum()).backward()


@pytest.mark.slow
@accelerator.ranks(2)
def test_double_backward_is_independent_of_autograd_sequence_numbers(rank: int) -> None:
    """The main thread and the device thread number their autograd nodes independently.

    The engine runs ready nodes in the order of these numbers. Here the two counters overtake each
    other at a different step on each rank.
    """
    ring = Exchange(Ring, RawDDPAdapter())

    def loss_of(shift: Callable[[Tensor], Tensor], x: Tensor, w: Tensor) -> Tensor:
        x = x.clone().requires_grad_()
        hidden = shift(x * w)
        for _ in range(30):
            hidden = hidden.sin()
        other = shift(3 * w)
        (gradient,) = torch.autograd.grad(hidden.sum(), x, create_graph=True)
        return gradient.square().sum() + other.square().sum()

    inputs, all_weights = torch.rand(2, 2, 3, dtype=torch.float64)
    w = all_weights[rank].to(ring.device).requires_grad_()
    for _ in range(150 if rank == 0 else 0):
        w.sin()
    found = []
    for _ in range(30):
        w.grad = None
        ring.join(loss_of(ring.shift, inputs[rank].to(ring.device), w)).backward()
        found.append(w.grad)

    all_weights = all_weights.clone().requires_grad_()
    loss = loss_of(lambda x: x.roll(1, 0), inputs, all_weights)
    (expected,) = torch.autograd.grad(loss, all_weights)
    torch.testing.assert_close(found, [expected[rank]] * 30, check_device=False)
