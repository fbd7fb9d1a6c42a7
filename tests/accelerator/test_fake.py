"""The fake accelerator detects every mistake that docs/gpu.md says it detects."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from tests.support import accelerator
from tests.support.fake_accelerator import backend, build

pytestmark = accelerator.fake_only


def full(value: float, size: int = 2, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.full((size,), value, dtype=dtype, device=accelerator.device())


def post(sends: Sequence[Tensor], receives: Sequence[Tensor]) -> dist.Work:
    """Post a batch between two ranks, with crossed tags that the backend must ignore."""
    peer = 1 - dist.get_rank()
    batch = [dist.P2POp(dist.isend, x, peer, tag=i) for i, x in enumerate(sends)]
    batch += [dist.P2POp(dist.irecv, x, peer, tag=1 - i) for i, x in enumerate(receives)]
    (work,) = dist.batch_isend_irecv(batch)
    return work


def wait_for(path: Path) -> None:
    while not path.exists():
        time.sleep(0.01)


@accelerator.ranks(1, group=False)
def test_device_behaves_like_cuda() -> None:
    x = full(1.0).requires_grad_()
    for other in ("cpu", "fakegpu:3"):
        with pytest.raises(RuntimeError, match="device"):
            torch.add(x, torch.ones(2, device=other))
    assert torch.empty_like(x).isnan().all()

    threads = []
    x.register_hook(lambda _: threads.append(threading.get_ident()))
    x.sum().backward()
    assert threads[0] != threading.get_ident()

    torch.accelerator.set_device_index(2)
    indices = []
    thread = threading.Thread(target=lambda: indices.append(torch.ones(1, device="fakegpu").device))
    thread.start()
    thread.join()
    assert (indices[0].index, torch.ones(1, device="fakegpu").device.index) == (0, 2)

    on_host = x.detach().to("cpu", non_blocking=True)
    assert on_host.isnan().all()
    torch.accelerator.synchronize()
    assert on_host.tolist() == [1, 1]


@accelerator.ranks(1)
def test_host_syncs_are_counted() -> None:
    x = full(1.0)
    blocking: list[Callable[[], object]] = [
        *(x[0].item, x.cpu, x.tolist, x.nonzero, dist.barrier, torch.accelerator.synchronize),
        torch.accelerator.current_stream().synchronize,
        lambda: torch.equal(x, x),
        lambda: torch.tensor([1], device=x.device),
        lambda: x[x > 0],
        lambda: x[torch.tensor([0])],
    ]
    for call in blocking:
        with accelerator.host_syncs() as syncs:
            call()
        assert syncs, call
        assert "test_fake.py" in syncs[0]
    with accelerator.host_syncs() as syncs:
        dist.all_reduce(x + torch.ones(2).to(x.device, non_blocking=True))
    assert syncs == []


@accelerator.ranks(2)
def test_messages_match_by_order_and_arrive_after_wait(rank: int, tmp_path: Path) -> None:
    first, second = full(0), full(0)
    if rank == 1:
        wait_for(tmp_path / "waited")  # This deadlocks if wait() blocks the host of rank 0.
    work = post([full(rank), full(rank + 5)], [first, second])
    assert first.isnan().all()
    work.wait()
    (tmp_path / "waited").touch()
    assert (first[0].item(), second[0].item()) == (1 - rank, 6 - rank)

    if rank == 0:
        post([], [first]).wait()
        assert dist.group.WORLD is not None
        dist.group.WORLD.abort()
        assert first.isnan().all()


@accelerator.ranks(1)
def test_unsupported_tensors_are_rejected() -> None:
    with pytest.raises(RuntimeError, match="cpu"):
        dist.all_reduce(torch.ones(2))
    with pytest.raises(TypeError, match="int16"):
        dist.all_reduce(full(1).short())
    with pytest.raises(ValueError, match="contiguous"):
        dist.all_reduce(full(1, 4)[::2])
    with pytest.raises(ValueError, match="bound to fakegpu:0"):
        dist.all_reduce(full(1).to("fakegpu:1"))
    with pytest.raises(ValueError, match="sizes"):
        dist.all_gather_single(full(1, 3), full(1))


@accelerator.ranks(3)
def test_collectives(rank: int) -> None:
    def result(collective: Callable[..., Any], out: Tensor, *arguments: object) -> list[float]:
        collective(out, *arguments, async_op=True).wait()
        return out.tolist()

    x = torch.arange(3.0, device=accelerator.device()) + 3 * rank
    assert result(dist.all_gather_single, full(0, 9), x) == list(range(9))
    assert result(dist.reduce_scatter_single, full(0, 1), x) == [9 + 3 * rank]
    assert result(dist.all_to_all_single, full(0, 3), x) == [rank, 3 + rank, 6 + rank]
    assert result(dist.all_reduce, x.clone()) == [9, 12, 15]
    assert result(dist.all_reduce, x.clone(), dist.ReduceOp.MAX) == [6, 7, 8]
    assert result(dist.broadcast, x.clone(), 1) == [3, 4, 5]
    assert result(dist.reduce, x.clone(), 2) == ([9, 12, 15] if rank == 2 else x.tolist())
    # The exact sum 258 is a bf16 number, but 256 + 1 rounds to 256 at each hop.
    assert result(dist.all_reduce, full(1 if rank else 256, 1, torch.bfloat16)) == [256]


def different_sizes(rank: int) -> None:
    post([full(rank)], [full(0, 1)]).wait()


def different_collectives(rank: int) -> None:
    dist.all_reduce(full(0), dist.ReduceOp.MAX if rank else dist.ReduceOp.SUM)


def overwrite_before_wait(rank: int) -> None:
    x = full(rank)
    work = post([x], [full(0)])
    x += 1
    work.wait()


def both_send_first(rank: int) -> None:
    post([full(rank)], [])
    post([], [full(0)]).wait()


def new_group_on_one_rank(rank: int) -> None:
    if rank == 0:
        dist.new_group([0], use_local_synchronization=True)


def first_batch_on_one_rank(rank: int) -> None:
    if rank == 0:
        post([full(0)], [])


def same_device(_: int) -> None:
    dist.all_reduce(torch.ones(1, device="fakegpu:0"))


@pytest.mark.parametrize(
    ("mistake", "expected"),
    [
        (different_sizes, "mismatch"),
        (different_collectives, "mismatch"),
        (overwrite_before_wait, "data race"),
        (both_send_first, "s for ['0 to 1 #1']"),
        (new_group_on_one_rank, "s for ['ncclCommSplit on rank 1"),
        (first_batch_on_one_rank, "s for ['ncclCommInitRank on rank 1"),
        (same_device, "duplicate device"),
    ],
)
@accelerator.ranks(2, group=False)
def test_violations_terminate_the_rank(
    rank: int,
    mistake: Callable[[int], None],
    expected: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each rank makes the mistake in a thread, and the violation is written to a shared file."""
    log = tmp_path / "stderr"
    exit_marker = tmp_path / f"exit {backend.VIOLATION_EXIT_CODE}"

    def record_exit(code: int) -> None:
        (tmp_path / f"exit {code}").touch()
        threading.Event().wait()

    def run() -> None:
        mistake(rank)
        torch.accelerator.synchronize()

    # Both ranks must be running before the short timeout of the expected hangs starts.
    (tmp_path / str(rank)).touch()
    wait_for(tmp_path / str(1 - rank))
    lazy = mistake in (first_batch_on_one_rank, same_device)
    accelerator.init_process_group(eager=not lazy, timeout=2 if "s for" in expected else 60)
    monkeypatch.setattr("sys.stderr", log.open("a"))
    monkeypatch.setattr(os, "_exit", record_exit)
    threading.Thread(target=run, daemon=True).start()
    wait_for(exit_marker)
    while expected not in log.read_text():
        time.sleep(0.01)


def test_other_tests_do_not_see_the_fake() -> None:
    accelerator.require(1)
    assert not hasattr(torch, "fakegpu")
    assert str(torch.accelerator.current_accelerator()) not in ("fakegpu", "privateuseone")


@pytest.mark.parametrize("requested", [None, "fake"])
def test_missing_compiler_skips_unless_the_fake_was_requested(
    requested: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    accelerator.require(1)
    monkeypatch.setenv("CXX", "no-such-compiler")
    monkeypatch.setattr(accelerator, "_REQUESTED", requested)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception), match="no-such") as caught:
        accelerator.require(1)
    assert caught.type is (pytest.fail.Exception if requested else pytest.skip.Exception)


def test_the_fake_supports_the_pinned_torch() -> None:
    constraints = Path(__file__).parents[2] / "constraints.txt"
    assert f"\ntorch=={build.TORCH_VERSION}." in constraints.read_text()
