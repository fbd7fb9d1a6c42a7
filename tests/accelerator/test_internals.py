"""Tests that inspect or patch private modules on GPUs."""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, gather_samples
from collectives._network.transports import device, host
from collectives._operations import host_values
from collectives._utils.torch_internals import default_store, process_groups
from collectives._utils.torch_internals.private_groups import user_and_private_groups
from collectives.errors import ExchangeMismatch, ExchangeTimeout, PeerLost
from tests.support import accelerator
from tests.support.rings import check_ring
from tests.support.simulated_nccl import sent_envelopes
from tests.support.transports import use_transport


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["eager", "async", "compiled", "checkpoint", "reentrant"])
@accelerator.ranks(4)
def test_only_a_wrong_size_takes_an_envelope_to_every_rank(
    rank: int, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As in a large job, ranks 0 and 2 are not connected until they compare their sizes.
    use_transport("gloo", monkeypatch)
    monkeypatch.setattr(host, "MAX_FULL_MESH_SIZE", 1)
    ring = Exchange(Ring, RawDDPAdapter())
    sizes = [2 + (rank + other) % 4 for other in range(4)]  # The table is symmetric.

    def route(x: Tensor, cat_sizes: list[int]) -> Tensor:
        if mode == "async":
            return ring.all_to_all(x, sizes=sizes, cat_sizes=cat_sizes, async_op=True).wait() ** 2
        return ring.all_to_all(x, sizes=sizes, cat_sizes=cat_sizes) ** 2

    forward: Callable[..., Tensor] = route
    if mode == "compiled":
        forward = torch.compile(route, backend="aot_eager", fullgraph=True, dynamic=True)
    elif mode in ("checkpoint", "reentrant"):
        forward = partial(checkpoint, route, use_reentrant=mode == "reentrant")
    x = torch.randn(sum(sizes), device=ring.device, requires_grad=True)
    ring.join(forward(x, sizes).sum()).backward()
    assert_close(x.grad, 2 * x)
    assert len(sent_envelopes(ring)) == 2

    message = r"rank 2 sends .*size 4\b.* rank 0 .*size 5 .*all_to_all"
    with (
        mock.patch.object(dist, "all_to_all_single") as nccl_call,
        pytest.raises(ExchangeMismatch, match=message),
    ):
        forward(x, sizes if rank else [2, 3, 5, 4])  # The sum is right.
    nccl_call.assert_not_called()
    dist.barrier()


@pytest.mark.emulator
# ---- a whole job ---------------------------------------------------------------------------------


@accelerator.ranks(6, timeout=240)
def test_gather_samples_needs_a_logarithmic_number_of_host_peers(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_values, "MAX_ONE_ROUND_RANKS", 1)  # As in a larger group.
    ring = Exchange(Ring, RawDDPAdapter())

    def step(ids: Tensor) -> dict[str, Any]:
        on_gpu = ids.to(ring.device)
        return {"cpu": ids, "gpu": on_gpu, "records": [{"x": x} for x in on_gpu]}

    batches = [torch.tensor([i, 0][: i % 3], dtype=torch.int64) for i in range(6)]
    own = batches[rank]
    for dst in (None, 1):
        for ids in (own, list(map(str, own.tolist()))):
            result = gather_samples([step(own)], ring, ids=ids, dst=dst)
            expected = step(torch.cat(batches).unique()) if dst in (None, rank) else None
            torch.testing.assert_close(result, expected)
    assert len(sent_envelopes(ring)) == 3


def data(size: int = 2) -> Tensor:
    return torch.full((size,), 1.0 + dist.get_rank(), device=accelerator.device())


def check_default_group_works() -> None:
    """Run an all-reduce, which also checks that no unmatched message blocks the stream."""
    total = torch.ones(1, device=accelerator.device())
    dist.all_reduce(total)
    assert total.item() == dist.get_world_size()


@pytest.mark.slow
@accelerator.ranks(3)
def test_cycle_through_a_stream_of_a_rank_that_is_not_connected(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 1 holds back the payload of rank 0, for which rank 2 waits without a connection."""
    monkeypatch.setenv("COLLECTIVES_STALL", "0.3")
    monkeypatch.setattr(host, "MAX_FULL_MESH_SIZE", 1)
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=30)
    pairs = [(1, 0), (2, 1)]
    exchange.permute(data(), pairs).sum().item()
    if rank == 0:
        exchange.permute(data(), pairs).sum().item()
    else:
        with pytest.raises(ExchangeMismatch, match="are waiting for each other"):
            _ = exchange.permute(data(), pairs if rank == 1 else [(0, 2)])
    dist.barrier()


@accelerator.ranks(3)
def test_failed_rank_delivers_its_last_payload_before_it_exits(
    rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 1 agrees with rank 0 and fails because of rank 2. Rank 0 posts only as rank 1 exits."""
    chain, post = Exchange(Ring(3, periodic=False), RawDDPAdapter()), dist.batch_isend_irecv
    chain.shift(data()).tolist()
    dist.barrier()
    matched, exiting = tmp_path / "matched", tmp_path / "exiting"

    def wait_for(flag: Path) -> None:
        while not flag.exists():
            time.sleep(0.01)

    def post_late(batch: list[dist.P2POp]) -> list[dist.Work]:
        matched.touch()
        wait_for(exiting)
        return post(batch)

    if rank == 0:
        monkeypatch.setattr(dist, "batch_isend_irecv", post_late)
        chain.shift(data()).tolist()
    elif rank == 1:
        with pytest.raises(PeerLost, match="the disk is full"):
            chain.shift(data())
        monkeypatch.setattr(device, "_EXIT_TIMEOUT", 60)
        monkeypatch.setattr(device, "time", mock.Mock(wraps=time, sleep=lambda _: exiting.touch()))
        chain._endpoint.communicator.release("exited", at_exit=True)
        assert exiting.exists()
    else:
        wait_for(matched)
        chain.abort("the disk is full")
    check_default_group_works()


# The first use of each of these functions blocks the host until NCCL has connected to the peers.
CONNECTING_CALLS: dict[str, Callable[..., Tensor]] = {
    "new_private_group": Exchange.shift,
    "batch_isend_irecv": Exchange.shift,
    "all_to_all_single": partial(Exchange.all_to_all, shapes="same"),
}


@pytest.mark.sample(1)
@pytest.mark.reports("unmatched")
@pytest.mark.parametrize("fate", ["dies", "freezes"])
@pytest.mark.parametrize("function", CONNECTING_CALLS)
@accelerator.ranks(2, 3, 5)
def test_peer_stops_before_nccl_has_connected(
    rank: int, world_size: int, function: str, fate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ring, x = Exchange(Ring, RawDDPAdapter()), data(world_size)
    module = device if function == "new_private_group" else dist
    if module is dist:
        ring.all_reduce(x).tolist()
    dist.barrier()
    if rank == 1:
        stop = partial(os._exit, 0) if fate == "dies" else threading.Event().wait
        monkeypatch.setattr(module, function, lambda *_, **__: stop())

    def train(timeout: float) -> None:
        timed = Exchange(Ring, RawDDPAdapter(), timeout=timeout)
        for _ in range(world_size):  # Distant ranks post their first payload without rank 1.
            CONNECTING_CALLS[function](timed, x)

    start = time.monotonic()
    if fate == "dies":
        with pytest.raises(PeerLost, match="rank 1 exited before NCCL finished connecting"):
            train(timeout=60)
    else:
        with pytest.raises((ExchangeTimeout, PeerLost), match=r"did not connect|no response"):
            train(timeout=4)
    assert time.monotonic() - start < 15


@pytest.mark.parametrize("subgroup", [False, True])
@accelerator.ranks(2)
def test_private_group_ends_with_a_retry_or_with_its_parent(
    subgroup: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The Lightning adapter releases the communicator after every failed ``fit``."""
    group = dist.new_group() if subgroup else None
    groups_of_user = len(process_groups())
    shut_down = []
    shutdown = dist.ProcessGroup.shutdown

    def record_shutdown(self: dist.ProcessGroup) -> None:
        if self.group_desc == "torch-collectives":
            shut_down.append(weakref.ref(self))
        shutdown(self)

    monkeypatch.setattr(dist.ProcessGroup, "shutdown", record_shutdown)
    for retries in range(3):
        check_ring(RawDDPAdapter(group), [0, 1])
        assert len(shut_down) == retries
        dist.barrier()
        Exchange(Ring, RawDDPAdapter(group))._endpoint.communicator.release("was pruned")
    assert len(process_groups()) == groups_of_user
    dist.destroy_process_group(group)
    assert [reference() for reference in shut_down] == [None] * 3


# ---- private groups follow their parent ----------------------------------------------------------


def backend_of(group: Any) -> Any:
    return group._get_backend(accelerator.device())


def private_options() -> list[Any]:
    """Return the options of the private groups, in order of creation."""
    return [backend_of(x).options for x in user_and_private_groups() if x not in process_groups()]


def set_timeout(seconds: float) -> None:
    group: Any = dist.group.WORLD
    group.set_timeout(timedelta(seconds=seconds))


@pytest.mark.slow
@pytest.mark.parametrize("longer", ["group", "exchange", "plain torch"])
@accelerator.ranks(3)
def test_pause_within_a_longer_timeout_fails_no_rank(rank: int, longer: str) -> None:
    """Rank 1 posts nothing until rank 2 arrives, so the message of rank 0 waits in NCCL."""
    x = torch.full((1,), float(rank), device=accelerator.device())

    def pass_on(timeout: float | None) -> float:
        if longer != "plain torch":
            ring = Exchange(Ring, RawDDPAdapter(), timeout=timeout)
            return ring.permute(x, [(0, 1), (1, 2)], shapes="same").item()
        y = torch.zeros_like(x)
        operations = [dist.P2POp(dist.isend, x, rank + 1)] if rank < 2 else []
        operations += [dist.P2POp(dist.irecv, y, rank - 1)] if rank > 0 else []
        for work in dist.batch_isend_irecv(operations):
            work.wait()
        return y.item()

    dist.barrier()
    set_timeout(5)
    pass_on(None)
    if longer != "exchange":
        set_timeout(60)
    if rank == 2:
        time.sleep(8)
    assert pass_on(60 if longer == "exchange" else None) == max(rank - 1, 0)
    # The watchdog notes a timeout at once, but may take a minute to end the process.
    for group in user_and_private_groups():
        assert backend_of(group).get_error().name == "SUCCESS"


@accelerator.ranks(4)
def test_private_groups_have_the_timeout_of_the_latest_exchange() -> None:
    def timeouts_after(axis: int, **settings: Any) -> list[float]:
        mesh = Exchange(Mesh((2, 2)), RawDDPAdapter(), **settings)
        mesh.all_reduce(torch.ones(1, device=mesh.device), axis=axis)
        return [options._timeout.total_seconds() for options in private_options()]

    assert timeouts_after(0) == [60, 60]
    set_timeout(90)
    assert timeouts_after(1) == [90, 90, 90]
    # Without envelopes, only NCCL can enforce a timeout that is shorter than the group's.
    assert timeouts_after(0, timeout=30, verify=False) == [30, 30, 30]
    assert timeouts_after(0, timeout=30) == [90, 90, 90]
    assert timeouts_after(0, timeout=120) == [120, 120, 120]


@pytest.mark.parametrize("is_split", [False, True])
@accelerator.ranks(4)
def test_private_groups_inherit_the_options_of_their_parent(is_split: bool) -> None:
    given: Any = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    given.config.max_ctas = 4
    given.config.net_name = "Socket"
    given.config.comm_name = "parent"
    given._timeout = timeout = timedelta(seconds=60)
    if is_split:
        group = dist.split_group(split_ranks=[[0, 1, 2, 3]], timeout=timeout, pg_options=given)
    else:
        group = dist.new_group(timeout=timeout, pg_options=given)
    mesh = Exchange(Mesh((2, 2)), RawDDPAdapter(group))
    assert mesh.all_reduce(torch.ones(1, device=mesh.device), axis=0).item() == 2

    parent = backend_of(group).options
    of_all_ranks, of_axis = private_options()
    for options in (parent, of_all_ranks, of_axis):
        assert options.is_high_priority_stream
        assert (options.config.max_ctas, options.config.net_name) == (4, "Socket")
    for options in (of_all_ranks, of_axis):
        assert options.split_from is None
        assert options.group_name != parent.group_name
        assert options.config.comm_name != parent.config.comm_name
    assert parent.global_ranks_in_group == [0, 1, 2, 3]
    dist.destroy_process_group(group)


@pytest.mark.slow
@pytest.mark.reports("unmatched")
@pytest.mark.parametrize("subgroup", [False, True])
@accelerator.ranks(4, timeout=60)
def test_abort_returns_although_a_peer_has_died(rank: int, subgroup: bool) -> None:
    """Our groups have to be aborted too, because shutting them down would wait for rank 3.

    Only PyTorch's own collective is in flight. If one of our exchanges were, NCCL would make the
    abort wait for it (see docs/gpus.md#known-risks).
    """
    group = dist.new_group() if subgroup else None
    mesh = Exchange(Mesh((2, 2)), RawDDPAdapter(group), verify=False)
    x = torch.ones(1, device=mesh.device)
    _ = mesh.permute(x, [(0, 1), (1, 0), (2, 3), (3, 2)])
    _ = mesh.all_reduce(x, axis=0)
    dist.all_reduce(x, group=group)
    torch.cuda.synchronize()
    store = default_store()
    if rank == 3:
        store.wait([f"posted by {other}" for other in range(3)])
        os._exit(0)

    dist.all_reduce(x, group=group)
    store.set(f"posted by {rank}", "")
    time.sleep(1)
    started = time.monotonic()
    dist.distributed_c10d._abort_process_group(group)
    torch.cuda.synchronize()
    assert time.monotonic() - started < 10
