"""Tests for ``async_op=True`` over NCCL. Under the emulator, a race also fails a test."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, functional
from collectives.errors import ExchangeMismatch
from tests.support import accelerator, async_placements, asynchronous, cuda_emulator
from tests.support.asynchronous import NAMES, call, finish, join, make_cases, sample


@pytest.mark.slow
@accelerator.ranks(1, 2, 3, 5)
def test_equals_the_blocking_form() -> None:
    asynchronous.check_exchange(RawDDPAdapter())


@pytest.mark.slow
@accelerator.ranks(1, 2, 3, 5)
def test_functions_equal_their_blocking_forms(rank: int, world_size: int) -> None:
    asynchronous.check_functional(rank, world_size, accelerator.device())


@pytest.mark.slow
@accelerator.ranks(1, 2, 3, 5)
def test_equals_the_blocking_form_without_verification() -> None:
    asynchronous.check_exchange(RawDDPAdapter(), verify=False)


@pytest.mark.slow
@accelerator.ranks(4)
def test_axes_of_a_mesh() -> None:
    asynchronous.check_mesh(Exchange(Mesh((2, 2), periodic=(True, False)), RawDDPAdapter()))


@pytest.mark.slow
@accelerator.ranks(2)
def test_training_with_wrappers_and_checkpoints() -> None:
    asynchronous.check_training(Exchange(Ring, RawDDPAdapter()))


@pytest.mark.slow
@pytest.mark.emulator
@accelerator.ranks(3)
def test_kernels_are_queued_between_the_call_and_its_wait(
    rank: int, world_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No stream waits for NCCL until the independent kernels of that pass have been queued."""
    waits = []
    original = dist.Work.wait

    def wait(work: dist.Work, *arguments: Any) -> bool:
        waits.append(cuda_emulator.count_kernels())
        return original(work, *arguments)

    def check(owner: Any, name: str) -> None:
        x = sample(rank, world_size, 4, device=accelerator.device()).requires_grad_()
        weight = torch.ones_like(x, requires_grad=True)
        marks = []

        def mark(_: object = None) -> None:
            marks.append((cuda_emulator.count_nccl_calls(), cuda_emulator.count_kernels()))

        def assert_overlap(calls_before: int) -> None:
            (calls, begin), (_, end) = marks
            assert calls_before < calls == cuda_emulator.count_nccl_calls(), name
            assert begin < end <= min(waits), name
            marks.clear()
            waits.clear()

        waits.clear()
        calls = cuda_emulator.count_nccl_calls()
        pending = call(owner, name, world_size, x, async_op=True)
        mark()
        hidden = weight.sin()
        expert = hidden.sin()
        mark()
        results = finish(pending)
        assert_overlap(calls)

        expert.register_hook(mark)
        hidden.register_hook(mark)
        loss = join(owner, results[0].sum() + expert.sum())
        calls = cuda_emulator.count_nccl_calls()
        loss.backward()
        assert_overlap(calls)

    adapter = RawDDPAdapter()
    monkeypatch.setattr(dist.Work, "wait", wait)
    for owner in (Exchange(Ring, adapter), Exchange(Ring, adapter, verify=False), functional):
        for name in NAMES:
            x = sample(rank, world_size, 4, device=accelerator.device()).requires_grad_()
            asynchronous.observe(  # This connects NCCL.
                owner, rank, partial(call, owner, name, world_size), x, async_op=False
            )
            check(owner, name)


@pytest.mark.slow
@accelerator.ranks(1, 2, 3)
def test_wait_on_another_stream_without_a_host_sync(rank: int, world_size: int) -> None:
    device, adapter = accelerator.device(), RawDDPAdapter()
    main, side = torch.cuda.current_stream(), torch.cuda.Stream()

    def run(owner: Any, case: asynchronous.Case, stream: Any, *, async_op: bool) -> list[Any]:
        x = sample(rank, *case.shape, device=device).requires_grad_()
        with accelerator.host_syncs() as syncs:
            torch.cuda._sleep(5_000_000)
            # Only the library refers to the input, and its memory is reused as soon as it is free.
            started = call(owner, case.name, world_size, 2 * x, async_op=async_op, **case.options)
            _ = [torch.full_like(x, -1) for _ in range(4)]
            with torch.cuda.stream(stream):
                results = [y + 0 for y in finish(started)]
                loss = torch.stack([((rank + 1) * y * y).sum() for y in results]).sum()
            del started
            _ = [torch.full_like(y, -1) for y in [x, *results] * 4]
            main.wait_stream(stream)
            join(owner, loss).backward()
        assert not async_op or not syncs, case
        torch.cuda.synchronize()
        return [results, x.grad]

    for owner in (Exchange(Ring, adapter), Exchange(Ring, adapter, verify=False), functional):
        for case in make_cases(rank, world_size, 3):
            expected = run(owner, case, main, async_op=False)
            for stream in (main, side):
                assert_close(run(owner, case, stream, async_op=True), expected, msg=str(case))


@accelerator.ranks(2)
def test_inputs_that_change_in_flight(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    for name in NAMES:
        weight = nn.Parameter(sample(rank, 2, 64, device=ring.device))
        with torch.no_grad():
            expected = finish(call(ring, name, 2, weight))
            pending = call(ring, name, 2, weight, async_op=True)
        weight.data.add_(1)  # Like a fused optimizer, this changes no version counter.
        assert_close(finish(pending), expected, msg=name)


@accelerator.ranks(2)
def test_async_op_must_be_the_same_in_a_collective(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    with pytest.raises(ExchangeMismatch, match="async_op=True"):
        finish(ring.all_reduce(torch.ones(2, device=ring.device), async_op=rank == 0))


@pytest.mark.slow
@accelerator.ranks(2, timeout=280)
def test_start_and_wait_on_either_side() -> None:
    for place in async_placements.PLACES:
        async_placements.check(place)


@pytest.mark.sample(1)
@pytest.mark.parametrize("order", [1, 2])
@pytest.mark.parametrize("side", ["start", "wait"])
@accelerator.ranks(2, timeout=120)
def test_start_and_wait_on_two_streams(side: str, order: int) -> None:
    async_placements.check_streams(side, order)


@pytest.mark.slow
@accelerator.ranks(2)
def test_backward_frees_no_temporary_that_another_stream_reads(rank: int) -> None:
    device, side = accelerator.device(), torch.cuda.Stream()

    def reuse_memory(_: object) -> None:
        _ = [torch.ones(n, device=device) for n in (2**15, 2**16) * 4]

    def gradient(start: async_placements.Start, stream: Any) -> Any:
        unrelated = torch.ones(2, device=device, requires_grad=True).sum()
        unrelated.register_hook(reuse_memory)  # This runs on the main stream, after the exchange.
        with torch.cuda.stream(stream):
            x = sample(rank, 2, 2**14, device=device).requires_grad_()
            started = start(x)
        (finish(started)[0].square().sum() + unrelated).backward()
        torch.cuda.synchronize()
        return x.grad

    for name, options in async_placements.OPERATIONS:
        expected = gradient(partial(async_placements.with_torch, name, **options), None)
        start = partial(call, functional, name, 2, async_op=True, **options)
        for _ in range(3):
            assert_close(gradient(start, side), expected, msg=str(start))
