"""A collective makes the connections of torch's own call, and needs its bytes and its memory."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import lightning
import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.testing import assert_close
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, functional, gather_samples
from collectives.nn import ClipLoss, ring_attention, scan_states
from tests.support import accelerator, cuda_emulator, docs

pytestmark = pytest.mark.emulator

RANKS = 4
ROWS = 64
WIDTH = 256
LAYOUTS = {
    "even": [ROWS] * RANKS,
    "one row less": [ROWS, ROWS, ROWS, ROWS - 1],
    "very uneven": [RANKS * ROWS - 1, 0, 1, 0],
}
Group = dist.ProcessGroup
Function = Callable[[Tensor, Group], Tensor]

# torch 2.13 renamed these two functions.
all_gather_single = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
reduce_scatter_single = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor


# ---- torch's own calls, as one writes them without copies ----------------------------------------


def torch_all_gather(x: Tensor, group: Group, sizes: list[int]) -> Tensor:
    result = x.new_empty(sum(sizes), WIDTH)
    if len(set(sizes)) == 1:
        all_gather_single(result, x, group=group)
    else:
        dist.all_gather(list(result.split(sizes)), x, group=group)
    return result


def torch_reduce_scatter(x: Tensor, group: Group, sizes: list[int]) -> Tensor:
    result = x.new_empty(sizes[group.rank()], WIDTH)
    if len(set(sizes)) == 1:
        reduce_scatter_single(result, x, group=group)
    else:
        dist.reduce_scatter(result, list(x.split(sizes)), group=group)
    return result


def torch_all_reduce(x: Tensor, group: Group, op: Any = dist.ReduceOp.SUM) -> Tensor:
    result = x.clone()
    dist.all_reduce(result, op, group=group)
    return result


def torch_all_to_all(x: Tensor, group: Group, leaving: list[int], arriving: list[int]) -> Tensor:
    result = x.new_empty(sum(arriving), WIDTH)
    dist.all_to_all_single(result, x, arriving, leaving, group=group)
    return result


class Case(NamedTuple):
    """One of our calls, the shape of its input, and torch's calls for its two passes."""

    shape: tuple[int, ...]
    ours: Function
    forward: Function
    backward: Function | None = None


def make_cases(rank: int) -> Iterator[tuple[str, Case]]:
    for layout, sizes in LAYOUTS.items():
        part = (sizes[rank], WIDTH)
        whole = (sum(sizes), WIDTH)
        gather = partial(torch_all_gather, sizes=sizes)
        scatter = partial(torch_reduce_scatter, sizes=sizes)
        yield f"all_gather, {layout}", Case(part, ours("all_gather"), gather, scatter)
        reduce_scatter = ours("reduce_scatter", sizes=sizes)
        yield f"reduce_scatter, {layout}", Case(whole, reduce_scatter, scatter, gather)

        arriving = [sizes[rank]] * RANKS
        there = partial(torch_all_to_all, leaving=sizes, arriving=arriving)
        back = partial(torch_all_to_all, leaving=arriving, arriving=sizes)
        all_to_all = ours("all_to_all", sizes=sizes)
        yield f"all_to_all, {layout}", Case(whole, all_to_all, there, back)
        known = partial(all_to_all, cat_sizes=arriving)
        yield f"all_to_all, known, {layout}", Case(whole, known, there, back)

    for op, torch_op in {"sum": dist.ReduceOp.SUM, "mean": dist.ReduceOp.AVG}.items():
        reduce = partial(torch_all_reduce, op=torch_op)
        yield op, Case((ROWS, WIDTH), ours("all_reduce", op=op), reduce, reduce)
    largest = partial(torch_all_reduce, op=dist.ReduceOp.MAX)
    yield "maximum of a scalar", Case((), ours("all_reduce", op="max"), largest)
    yield "maximum of 1 MiB", Case((2048, WIDTH), ours("all_reduce", op="max"), largest)


def ours(name: str, **options: object) -> Callable[..., Tensor]:
    def call(x: Tensor, group: Group, **more: object) -> Tensor:
        result: Tensor = getattr(functional, name)(x, group=group, **options, **more)
        return result

    return call


# ---- measuring -----------------------------------------------------------------------------------


class Cost(NamedTuple):
    """What one rank needs for both passes of a call, on a group that is new."""

    rings: int
    peers: int
    bytes_moved: int
    peak_bytes: int
    kernels: int


def measure(step: Callable[[Group], list[Tensor]]) -> tuple[Cost, list[Tensor]]:
    num_earlier = len(cuda_emulator.communicators())
    group = dist.new_group()
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    allocated = torch.cuda.memory_allocated()
    kernels = cuda_emulator.count_kernels()
    results = step(group)
    new = cuda_emulator.communicators()[num_earlier:]
    cost = Cost(
        rings=sum(c.has_ring for c in new),
        peers=sum(c.send_peers + c.receive_peers for c in new),
        bytes_moved=sum(c.bytes_moved for c in new),
        peak_bytes=torch.cuda.max_memory_allocated() - allocated,
        kernels=cuda_emulator.count_kernels() - kernels,
    )
    on_host = [x.detach().cpu() for x in results]
    dist.destroy_process_group(group)
    return cost, on_host


def compare(name: str, case: Case) -> None:
    x = torch.randn(case.shape).to(accelerator.device(), torch.bfloat16)
    assert dist.group.WORLD is not None
    upstream = case.forward(x, dist.group.WORLD)  # This has the shape of the result.

    def our_step(group: Group) -> list[Tensor]:
        leaf = x.detach().requires_grad_(case.backward is not None)
        y = case.ours(leaf, group)
        return [y, *torch.autograd.grad(y, leaf, upstream)] if case.backward else [y]

    def torch_step(group: Group) -> list[Tensor]:
        y = case.forward(x, group)
        return [y, case.backward(upstream, group)] if case.backward else [y]

    expected_cost, expected = measure(torch_step)
    cost, found = measure(our_step)
    assert cost == expected_cost, name
    assert_close(found, expected, rtol=0, atol=0, msg=name)


@accelerator.ranks(RANKS, timeout=240)
def test_collectives_cost_the_same_as_in_pytorch(rank: int) -> None:
    torch.manual_seed(rank)
    for name, case in make_cases(rank):
        compare(name, case)


@pytest.mark.slow
@accelerator.ranks(RANKS, timeout=240)
def test_asynchronous_calls_on_the_output_of_a_layer_cost_the_same() -> None:
    layer = torch.nn.Linear(4, WIDTH, device=accelerator.device())
    x = layer(torch.randn(RANKS, ROWS, 4, device=accelerator.device()))  # This is a view.
    rows = x.detach().view(-1, WIDTH)
    sizes = [ROWS] * RANKS

    def check(name: str, reference: Function) -> None:
        start = partial(getattr(functional, name), x, async_op=True)
        expected_cost, (expected,) = measure(lambda group: [reference(rows, group)])
        cost, (found,) = measure(lambda group: [start(group=group).wait()])
        assert cost == expected_cost, name
        assert torch.equal(found.view_as(expected), expected), name

    check("all_gather", partial(torch_all_gather, sizes=[len(rows)] * RANKS))
    check("reduce_scatter", partial(torch_reduce_scatter, sizes=sizes))
    check("all_reduce", torch_all_reduce)
    check("all_to_all", partial(torch_all_to_all, leaving=sizes, arriving=sizes))


@pytest.mark.sample(2)
@pytest.mark.parametrize("layout", LAYOUTS)
@accelerator.ranks(RANKS)
def test_another_dim_costs_one_copy_of_the_result(rank: int, layout: str) -> None:
    """With torch, one gathers along the first dimension and then makes the same copy."""
    sizes = LAYOUTS[layout]
    x = torch.randn(sizes[rank], WIDTH, device=accelerator.device())
    columns = x.T.contiguous()
    expected, _ = measure(lambda group: [torch_all_gather(x, group, sizes).T.contiguous()])
    cost, _ = measure(lambda group: [functional.all_gather(columns, 1, group=group)])
    assert cost._replace(kernels=0) == expected._replace(kernels=0)
    assert cost.kernels <= expected.kernels + 1  # Uneven parts are transposed before they leave.


@pytest.mark.slow
@accelerator.ranks(RANKS)
def test_gradients_of_extremes_connect_no_peer() -> None:
    x = torch.ones(2048, WIDTH, device=accelerator.device(), requires_grad=True)

    def step(group: Group) -> list[Tensor]:
        largest = functional.all_reduce(x, "max", group=group)
        smallest = functional.reduce_scatter(x, op="min", group=group)
        return list(torch.autograd.grad(largest.sum() + smallest.sum(), x))

    cost, _ = measure(step)
    assert (cost.rings, cost.peers) == (1, 0)


@accelerator.ranks(2)
def test_kernels_do_not_grow_with_the_number_of_metrics() -> None:
    ring = Exchange(Ring(), RawDDPAdapter())
    metrics = {f"metric{i}": torch.full((), i + 0.0, device=ring.device) for i in range(20)}
    metrics["counts"] = torch.ones(2, 3, device=ring.device)
    _ = ring.all_reduce(metrics)
    before = cuda_emulator.count_kernels()
    totals = ring.all_reduce(metrics)
    assert cuda_emulator.count_kernels() - before == 3  # Pack, copy to NCCL's buffer, and unpack.
    assert_close(totals, {name: 2 * x for name, x in metrics.items()})
    assert all(x.untyped_storage().nbytes() == x.nbytes for x in totals.values())


# ---- the axes of a mesh --------------------------------------------------------------------------


@accelerator.ranks(8, timeout=240)
def test_messages_along_an_axis_are_sent_on_its_communicator() -> None:
    mesh = Exchange(Mesh((2, 4), axes=("data", "context"), periodic=True), RawDDPAdapter())
    x = torch.randn(1, 2, 8, 8, device=mesh.device, requires_grad=True)
    mesh.shift(x.detach(), axis="context")
    _, of_group, of_axis = cuda_emulator.communicators()
    assert (of_group.size, of_group.memory) == (8, 0)
    assert (of_axis.size, of_axis.send_peers, of_axis.receive_peers) == (4, 1, 1)

    results = [
        *mesh.exchange(to_left=x, to_right=x, axis="context"),
        *[block for _, block in mesh.ring_pass(x, axis="context")],
        mesh.halo_exchange(x, {2: "context"}, mode="circular"),
        mesh.scatter(mesh.gather(x, 1, axis="context"), 1, axis="context"),
        mesh.all_gather(x, axis="context"),
        ring_attention(x, x, x, mesh, axis="context", method="ring"),
        scan_states(x, x, mesh, axis="context"),
    ]
    mesh.join(torch.stack([y.sum() for y in results]).sum()).backward()
    _, of_group, of_axis = cuda_emulator.communicators()
    assert (of_group.memory, of_group.bytes_moved) == (0, 0)

    _ = mesh.permute(x.detach(), [(rank, (rank + 1) % 8) for rank in range(8)])
    assert cuda_emulator.communicators()[1].send_peers == 1
    assert cuda_emulator.communicators()[2] == of_axis


@pytest.mark.slow
@accelerator.ranks(8, timeout=240)
def test_memory_of_the_mesh_in_the_guide() -> None:
    mesh = Exchange(Mesh((2, 4), axes=("data", "context")), RawDDPAdapter())
    x = torch.randn(2, 4, 8, 8, device=mesh.device, requires_grad=True)
    features = ring_attention(x, x, x, mesh, axis="context").flatten(1)
    loss = ClipLoss(mesh, axis="data")(features, features.flip(1), 10.0)
    _ = mesh.all_reduce(loss.detach())
    mesh.join(loss).backward()

    _, *ours = cuda_emulator.communicators()
    mib_by_size = {c.size: c.memory // 2**20 for c in ours}
    rows = docs.table("docs/gpus.md", "Communicator memory usage")
    collective, send, receive = (int(mib) for _, mib in rows)
    assert mib_by_size == {4: 3 * (send + receive), 2: collective, 8: collective}
    section = docs.sections("docs/gpus.md")["communicator-memory-usage"]
    assert f"takes {sum(mib_by_size.values()):,} MiB" in section


class Contrastive(lightning.LightningModule):
    """Has 1 GiB of free memory after its first step, and a short batch on one rank at the end."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = torch.nn.Linear(4, 4)
        self.exchange = Exchange(Ring, LightningAdapter(self))
        self.loss = ClipLoss(self.exchange)
        self.outputs: list[dict[str, Tensor]] = []
        self.memory_of_nccl: list[int] = []

    def training_step(self, batch: Tensor) -> Tensor:
        loss: Tensor = self.loss(self.encoder(batch), self.encoder(batch.flip(1)), 10.0)
        return loss

    def on_train_batch_end(self, *_: object) -> None:
        if self.global_step == 1:
            cuda_emulator.leave_free(2**30)
        self.memory_of_nccl.append(sum(c.memory for c in cuda_emulator.communicators()))

    def validation_step(self, batch: Tensor) -> None:
        self.outputs.append({"x": batch})

    def on_validation_epoch_end(self) -> None:
        loader: Any = self.trainer.val_dataloaders
        self.samples = gather_samples(self.outputs, self.exchange, loader=loader)["x"]
        self.memory_of_nccl.append(sum(c.memory for c in cuda_emulator.communicators()))

    def train_dataloader(self) -> Iterator[Tensor]:
        last_rows = 3 if self.global_rank == 7 else 4
        return (torch.randn(rows, 4) for rows in (4, 4, last_rows))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:::lightning")
@accelerator.lightning_ddp
@accelerator.ranks(8, timeout=240, group=False)
def test_short_batch_and_gather_samples_fit_into_one_free_gibibyte() -> None:
    samples: Any = torch.arange(17.0)
    module = Contrastive()
    trainer = lightning.Trainer(
        accelerator="gpu", devices=1, num_nodes=8, strategy="ddp", max_epochs=1, barebones=True
    )
    trainer.fit(module, val_dataloaders=DataLoader(samples, batch_size=2))
    assert module.samples.tolist() == samples.tolist()
    assert module.memory_of_nccl == module.memory_of_nccl[:1] * 4
