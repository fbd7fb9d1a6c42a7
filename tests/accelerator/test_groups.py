"""Tests for exchanges over subgroups and for device selection."""

from __future__ import annotations

import weakref

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._utils.torch_internals import process_groups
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


@accelerator.ranks(3)
def test_gradients_never_meet_those_of_ddp_on_a_subgroup(rank: int) -> None:
    """DDP reduces its bucket before the backward exchange on rank 1, and after it on rank 0.

    This works only once both communicators are connected, and if a GPU runs both kernels at once.
    """
    group = dist.new_group([0, 1])
    if rank == 2:
        return
    ring = Exchange(Ring, RawDDPAdapter(group))
    layer = torch.nn.Linear(1, 1, bias=False, device=ring.device)
    model = DistributedDataParallel(layer, process_group=group)

    def gradients(*, model_first: bool) -> tuple[float, float]:
        model.zero_grad()
        x = torch.ones(1, device=ring.device, requires_grad=True)
        # Autograd runs the later of two independent nodes first.
        if model_first:
            output = model(torch.ones_like(x))
            total = ring.all_reduce(x)
        else:
            total = ring.all_reduce(x)
            output = model(torch.ones_like(x))
        ring.join((10 * total + output).sum()).backward()
        assert x.grad is not None
        assert layer.weight.grad is not None
        return x.grad.item(), layer.weight.grad.item()

    # The host blocks while NCCL connects in step 1, and while DDP rebuilds its buckets in step 2.
    for _ in range(2):
        gradients(model_first=True)
    assert gradients(model_first=rank == 0) == (20, 1)


@pytest.mark.parametrize("eager", [True, False])
@accelerator.ranks(4, group=False)
def test_later_groups_work_if_only_one_row_has_exchanged(rank: int, eager: bool) -> None:
    accelerator.init_process_group(eager=eager)
    mesh = init_device_mesh("cuda", (2, 2))
    if rank < 2:
        check_ring(RawDDPAdapter(mesh.get_group(1)), [0, 1])
    groups = [
        dist.new_group(use_local_synchronization=True),
        dist.new_group(),
        init_device_mesh("cuda", (2, 2)).get_group(0),
    ]
    if eager:
        groups.append(dist.split_group(split_ranks=[[0, 3], [1, 2]]))
    for group in groups:
        count = torch.ones(1, device=accelerator.device())
        dist.all_reduce(count, group=group)
        assert count.item() == group.size()
