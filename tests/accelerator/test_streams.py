"""Exchanges on side streams, and their memory in the caching allocator.

The emulator reports a missing dependency between streams whatever the timing. The sleeps and the
checks of values give these tests a chance to find one on real GPUs too.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from tests.support import accelerator
from tests.support.operations import OPERATIONS, example


def delay_stream() -> None:
    """Let the host run ahead of the current stream."""
    torch.cuda._sleep(50_000_000)


@pytest.mark.slow
@accelerator.ranks(max(1, accelerator.count_gpus()))
def test_exchange_waits_for_the_current_stream_on_all_gpus(rank: int, world_size: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    with torch.cuda.stream(torch.cuda.Stream()):
        for value in range(3):
            x = torch.empty(1 << 20, device=ring.device)
            delay_stream()
            x.fill_(rank + value)
            assert (ring.shift(x) == (rank - 1) % world_size + value).all()


# ---- Starting and waiting on different streams ---------------------------------------------------

# Each function returns a pytree that no caller refers to, so the library frees its last reference.
PAYLOADS: dict[str, Callable[[Tensor], Any]] = {
    "temporary": lambda x: [x + 0],
    "transposed": lambda x: [x.T],
    "bucketed": lambda x: [x[:2], x[2:]],
}


def overwrite_free_memory(like: Tensor) -> None:
    """Write to the blocks that the caching allocator has for the current stream."""
    _ = [torch.full_like(like, -1) for _ in range(8)]


@pytest.mark.sample(2)
@pytest.mark.filterwarnings("ignore:.*NCCL is faster")
@pytest.mark.parametrize("backend", ["nccl", "gloo"])
@accelerator.ranks(1, 2, 3, 5, group=False)
def test_wait_on_another_stream(rank: int, world_size: int, backend: str) -> None:
    accelerator.init_process_group(backend, eager=backend == "nccl")
    adapter = RawDDPAdapter(device=accelerator.device())
    main, side = torch.cuda.current_stream(), torch.cuda.Stream()
    values = torch.arange(4096.0).view(64, 64)
    x = (values + rank).to(accelerator.device())
    found, expected = [], []
    for periodic in (True, False):
        ring = Exchange(Ring(world_size, periodic=periodic), adapter)
        for payload in PAYLOADS.values():
            delay_stream()
            pending = ring.shift(payload(x), async_op=True)
            with torch.cuda.stream(side):
                delay_stream()
                found.append([y + 0 for y in pending.wait()])
            del pending
            overwrite_free_memory(x)
            source = values + (rank - 1) % world_size
            expected.append(payload(source if periodic or rank > 0 else 0 * source))
    main.wait_stream(side)
    assert_close(found, expected, check_device=False)


@accelerator.ranks(1, 2)
def test_every_stream_that_calls_wait_is_ordered(rank: int, world_size: int) -> None:
    ring, x = Exchange(Ring, RawDDPAdapter()), torch.full((64,), float(rank), device="cuda")
    delay_stream()
    pending, found = ring.shift(x, async_op=True), []
    for _ in range(3):
        with torch.cuda.stream(torch.cuda.Stream()):
            found.append(pending.wait() + 0)
    del pending
    overwrite_free_memory(x)
    torch.cuda.synchronize()
    assert_close(found, [torch.full_like(x, (rank - 1) % world_size)] * 3)


@pytest.mark.sample("ranks=3")
@accelerator.ranks(1, 2, 3, 5)
def test_backward_of_a_wait_on_another_stream(rank: int, world_size: int) -> None:
    """Autograd runs each node on its forward stream, so the gradients also change streams."""
    ring = Exchange(Ring, RawDDPAdapter())
    main, side = torch.cuda.current_stream(), torch.cuda.Stream()
    for name, payload in PAYLOADS.items():
        x = torch.ones(64, 64, device=ring.device, requires_grad=True)
        pending = ring.shift(payload(2 * x), async_op=True)
        with torch.cuda.stream(side):
            loss = sum((rank + 1) * y.sum() for y in pending.wait())
        del pending
        main.wait_stream(side)
        ring.join(loss).backward()
        overwrite_free_memory(x)
        assert_close(x.grad, torch.full_like(x, 2 * ((rank + 1) % world_size + 1)), msg=name)


# ---- Memory --------------------------------------------------------------------------------------


@pytest.mark.slow
@accelerator.ranks(1, 3)
def test_steps_leave_no_memory_behind(rank: int, world_size: int) -> None:
    """Memory must be freed by reference counting, because a GPU cannot wait for the collector."""
    ring = Exchange(Ring, RawDDPAdapter())
    x = example(rank, world_size).to(ring.device).requires_grad_()
    gc.disable()

    def memory_after(steps: int, call: Callable[[Exchange, Tensor], Tensor]) -> tuple[int, int]:
        for _ in range(steps):
            ring.join(call(ring, x).sum()).backward()
            torch.cuda.synchronize()
        return torch.cuda.memory_allocated(), torch.cuda.memory_reserved()

    for name, operation in OPERATIONS.items():
        assert memory_after(2, operation.call) == memory_after(8, operation.call), name
