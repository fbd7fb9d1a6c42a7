"""Tests for exchanges over subgroups and for device selection."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import ExchangeError
from tests.support import accelerator, cuda_emulator
from tests.support.rings import check_ring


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
    dist.barrier(device_ids=[accelerator.device().index])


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


@accelerator.ranks(3)
def test_gradients_are_never_mixed_up_with_ddp_buckets_on_a_subgroup(rank: int) -> None:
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


@pytest.mark.parametrize(("backend", "warm_ups"), [("nccl", 0), ("nccl2", 1)])
@accelerator.ranks(3, group=False)
def test_only_other_backends_need_a_collective_before_the_first_message(
    rank: int, backend: str, warm_ups: int
) -> None:
    accelerator.init_process_group(backend, eager=False)
    ring = Exchange(Ring, RawDDPAdapter())
    y = ring.permute(torch.full((1,), 1.0 + rank, device=ring.device), [(0, 1), (1, 0)])
    assert y.item() == [2, 1, 0][rank]
    if accelerator.IS_EMULATED:
        assert cuda_emulator.count_nccl_calls() == warm_ups + (rank < 2)
    dist.barrier(device_ids=[accelerator.device().index])


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@accelerator.ranks(1, group=False)
def test_cpu_tensors_do_not_initialize_cuda(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTORCH_NVML_BASED_CUDA_CHECK")  # A user does not set this.
    ring = Exchange(Ring, RawDDPAdapter())
    ring.shift(torch.ones(1))
    ring.shift({"x": torch.ones(1), "name": "a"}, shapes="discover")
    ring.all_gather([1])
    rows = TensorDataset(torch.ones(1))
    loader = DataLoader(rows, num_workers=1, collate_fn=ring.shift, multiprocessing_context="fork")
    assert list(loader) == [[(1,)]]
    assert not torch.cuda.is_initialized()
    assert ring.shift(torch.ones(1, device="cuda")).device == ring.device


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@accelerator.ranks(2, group=False)
def test_forked_worker_reads_the_ranks_of_a_job_on_gpus(rank: int) -> None:
    accelerator.init_process_group(eager=False)
    ring = Exchange(Ring, RawDDPAdapter())
    assert ring.device == accelerator.device()
    loader = DataLoader(
        TensorDataset(torch.ones(1)),
        num_workers=1,
        collate_fn=lambda _: (ring.rank, ring.size),
        multiprocessing_context="fork",
    )
    assert list(loader) == [(rank, 2)]


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(dist, "shrink_group"), reason="torch cannot shrink a group")
@pytest.mark.parametrize("has_exchanged", [False, True])
@accelerator.ranks(3)
def test_default_group_after_shrink_group(
    rank: int, has_exchanged: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The emulator lacks ``ncclCommShrink``, so a new backend stands in for the shrunk backend."""
    c10d: Any = dist.distributed_c10d
    if has_exchanged:
        check_ring(RawDDPAdapter(), [0, 1, 2])
    dist.barrier()
    if rank == 1:
        dist.destroy_process_group()
        return
    store = vars(dist)["FileStore"](str(tmp_path / "shrunk"))
    backend = SimpleNamespace(shrink=lambda *_: c10d.ProcessGroupNCCL(store, rank // 2, 2))
    monkeypatch.setattr(c10d, "_validate_shrink_backend_requirements", lambda _: backend)
    c10d.shrink_group([1])
    check_ring(RawDDPAdapter(), [0, 1])


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(dist, "_reconfigure"), reason="torch cannot reorder a group")
@pytest.mark.parametrize("order", [[0, 2, 1], [1, 2, 0]], ids=str)
@accelerator.ranks(3, group=False)
def test_reordered_ranks_never_reach_their_former_neighbors(
    rank: int, order: list[int], tmp_path: Path
) -> None:
    """This uses gloo, but the torch of the tests on CPUs has no ``_reconfigure`` yet."""
    api: Any = dist
    store = api.FileStore(str(tmp_path / "reordered"))
    api.init_process_group("gloo", store=store, rank=rank, world_size=3, enable_reconfigure=True)

    def reconfigure(uuid: int, ranks: list[int]) -> None:
        store.set(f"{uuid}/{rank}", api._get_reconfigure_handle())
        api._reconfigure(uuid, [store.get(f"{uuid}/{peer}").decode() for peer in ranks]).wait()

    reconfigure(1, [0, 1, 2])
    ring = Exchange(Ring, RawDDPAdapter(device="cpu"), timeout=5)
    assert ring.all_gather(torch.tensor([rank])).tolist() == [0, 1, 2]
    reconfigure(2, order)
    if order[0] == 0:  # A rank that keeps its number cannot tell that it must connect again.
        with pytest.raises(ExchangeError):
            ring.shift(torch.tensor([rank]))
    else:
        assert ring.all_gather(torch.tensor([rank])).tolist() == order
    dist.barrier()
