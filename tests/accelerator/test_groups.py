"""Tests for exchanges over subgroups and for device selection."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.utils.torch_internals import process_groups
from tests.support import accelerator


def check_ring(adapter: RawDDPAdapter, members: list[int]) -> None:
    """Check that the adapter's ring consists of the given global ranks, in this order."""
    ring = Exchange(Ring, adapter)
    position = members.index(dist.get_rank())
    x = torch.full((1,), float(dist.get_rank()), device=ring.device, requires_grad=True)
    assert ring.rank == position
    assert ring.shift(x.detach()).item() == members[position - 1]
    assert ring.all_gather(x.detach()).tolist() == members
    y = ring.broadcast(x, 1)
    ring.join(y.sum()).backward()
    assert y.item() == members[1]
    if position == 1:
        assert x.grad is not None
        assert x.grad.item() == len(members)


@pytest.mark.parametrize("eager", [True, False])
@accelerator.ranks(3, group=False)
def test_overlapping_subgroups_need_only_their_members(rank: int, eager: bool) -> None:
    accelerator.init_process_group(eager=eager)
    groups = [(dist.new_group(members), members) for members in ([0, 1], [1, 2])]
    for group, members in groups:
        if rank in members:
            check_ring(RawDDPAdapter(group), members)
    check_ring(RawDDPAdapter(), [0, 1, 2])


@accelerator.ranks(4)
def test_unsorted_group_keeps_its_order() -> None:
    members = [2, 0, 3, 1]
    check_ring(RawDDPAdapter(dist.new_group(members, sort_ranks=False)), members)


@pytest.mark.parametrize("subgroup", [False, True])
@accelerator.ranks(3, group=False)
def test_first_exchange_may_leave_a_rank_idle(rank: int, subgroup: bool) -> None:
    """Without ``device_id=``, NCCL connects at a group's first operation, which needs all ranks."""
    accelerator.init_process_group(eager=False)
    ring = Exchange(Ring, RawDDPAdapter(dist.new_group() if subgroup else None))
    y = ring.permute(torch.full((1,), 1.0 + rank, device=ring.device), [(0, 1), (1, 0)])
    if rank < 2:
        assert y.item() == 2 - rank
    dist.barrier(device_ids=[rank])


@accelerator.ranks(2, group=False)
def test_device_without_an_index() -> None:
    with RawDDPAdapter(device="cuda") as adapter:
        assert Exchange(Ring, adapter).device == accelerator.device()
        check_ring(adapter, [0, 1])


@pytest.mark.parametrize("cpu_first", [False, True])
@accelerator.ranks(2, group=False)
def test_exchanges_on_two_devices_share_a_group(cpu_first: bool) -> None:
    accelerator.init_process_group("cpu:gloo,cuda:nccl")
    devices = [torch.device("cpu"), accelerator.device()]
    for device in devices if cpu_first else reversed(devices):
        adapter = RawDDPAdapter(device=device)
        assert Exchange(Ring, adapter).device == device
        check_ring(adapter, [0, 1])


@accelerator.ranks(2)
def test_retries_do_not_accumulate_process_groups() -> None:
    """The Lightning adapter releases the communicator after every failed ``fit``."""
    for _ in range(3):
        check_ring(RawDDPAdapter(), [0, 1])
        dist.barrier()
        Exchange(Ring, RawDDPAdapter()).endpoint.communicator.release("was pruned")
    assert len(process_groups()) == 2
