"""Tests for ``rank_local`` and ``independent_replicas`` under Fabric and with plain DDP."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.fabric.plugins import MixedPrecision
from lightning.fabric.strategies import ModelParallelStrategy as FabricModelParallel
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from adapters.fabric import FabricAdapter
from adapters.fabric import RankLocalStrategy as FabricRankLocal
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Adapter,
    Exchange,
    Mesh,
    Ring,
    functional,
    independent_replicas,
    rank_local,
    read_checkpoint,
)
from collectives.errors import ArgumentError, CheckpointError, ContextError, ExchangeError
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.fake_world import fake_world
from tests.support.lightning_runners import FABRICS, make_runtime
from tests.support.rank_local_jobs import (
    ACCUMULATE,
    CLIP,
    EXPERTS,
    JOBS,
    Experts,
    Module,
    Net,
    Reference,
    adam,
    assert_same,
    batches,
    clipped_reference,
    jobs_for,
    linear,
    make_fabric,
    random,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning", "ignore:::lightning_fabric")


def launch(job: Experts, namespace: str = "lightning.pytorch", **options: Any) -> tuple[Any, Net]:
    """Return a Fabric and a model that is not yet marked."""
    fabric = make_fabric(namespace, **options)
    fabric.launch()
    return fabric, Net(job, Exchange(job.topology, FabricAdapter(fabric), timeout=60))


def make_optimizer(model: nn.Module) -> torch.optim.Adam:
    return adam([{"params": list(model.parameters())}])  # A group may be empty.


def check_test_loss(model: Net, wrapped: Any, expected: Reference) -> None:
    x = batches(model.exchange.rank)[-1].to(model.exchange.device)
    with torch.no_grad():
        loss = model.exchange.all_reduce(wrapped.eval()(x), "mean")
    assert_same(loss.double(), expected.test_loss())
    assert_same(model.state_dict(), expected.state(model.exchange.rank))


def train_with_fabric(job: Experts, rank: int, size: int, path: Path, **options: Any) -> None:
    """Train two epochs with clipping and accumulation. The second starts from a checkpoint."""
    torch.set_default_dtype(torch.float64)  # Fabric casts the outputs to this.
    for epoch in range(2):
        fabric, model = launch(job, precision="64-true", **options)
        job.mark(model, model.exchange)
        wrapped, optimizer = fabric.setup(model, make_optimizer(model))
        state = {"model": wrapped, "optimizer": optimizer, "epoch": epoch}
        if epoch == 1:
            fabric.load(path, state)
            assert state["epoch"] == 0
        for index, x in enumerate(batches(rank), 1):
            accumulates = index % ACCUMULATE != 0
            with fabric.no_backward_sync(wrapped, enabled=accumulates):
                fabric.backward(wrapped(x.to(fabric.device)) / ACCUMULATE)
            if not accumulates:
                fabric.clip_gradients(wrapped, optimizer, max_norm=CLIP)
                optimizer.step()
                optimizer.zero_grad()
                job.after_step(model, model.exchange)
        fabric.save(path, state)
        check_test_loss(model, wrapped, clipped_reference(job, size).fit(epoch + 1))


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(1, 2, 3, 4, timeout=120)
def test_fabric_matches_single_process(rank: int, world_size: int, tmp_path: Path) -> None:
    for job in jobs_for(world_size):
        for namespace in FABRICS if job is EXPERTS else ["lightning.pytorch"]:
            train_with_fabric(job, rank, world_size, tmp_path / "last.ckpt", namespace=namespace)


def train_with_torch(job: Experts, rank: int, size: int, path: Path, device: str = "cpu") -> None:
    for epoch in range(2):
        exchange = Exchange(job.topology, RawDDPAdapter(device=device), timeout=60)
        model = Net(job, exchange)
        local_params = job.mark(model, exchange)
        model.to(exchange.device)
        has_shared = hasattr(model, "trunk")
        wrapped: Any = DistributedDataParallel(model) if has_shared else model
        optimizer = make_optimizer(model)
        state = {"model": model, "optimizer": optimizer, "epoch": epoch}
        if epoch == 1:
            assert local_params.load(path, state) == {"epoch": 0}
        for index, x in enumerate(batches(rank), 1):
            accumulates = index % ACCUMULATE != 0
            with wrapped.no_sync() if accumulates and has_shared else nullcontext():
                (wrapped(x.to(exchange.device)) / ACCUMULATE).backward()
            if not accumulates:
                local_params.clip_grad_norm_(model.parameters(), CLIP)
                optimizer.step()
                optimizer.zero_grad()
                job.after_step(model, exchange)
        local_params.save(path, state)
        check_test_loss(model, wrapped, clipped_reference(job, size).fit(epoch + 1))


@pytest.mark.slow
@pytest.mark.ranks(1, 2, 3, 4, timeout=120)
def test_plain_ddp_matches_single_process(rank: int, world_size: int, tmp_path: Path) -> None:
    for job in jobs_for(world_size):
        train_with_torch(job, rank, world_size, tmp_path / "last.ckpt")


@pytest.mark.slow
@accelerator.ranks(2, 4)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_loops_on_accelerators(rank: int, world_size: int, tmp_path: Path) -> None:
    job = jobs_for(world_size)[0]
    train_with_torch(job, rank, world_size, tmp_path / "last.ckpt", device="cuda")
    train_with_fabric(job, rank, world_size, tmp_path / "last.ckpt", accelerator="gpu")


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(2, 3)
def test_overflow_under_fabric_skips_the_step_on_all_ranks(rank: int) -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    fabric, model = launch(EXPERTS, precision_plugin=MixedPrecision("16-mixed", "cpu", scaler))
    EXPERTS.mark(model.float(), model.exchange)
    model.get_submodule("expert")[1] = nn.Identity()  # type: ignore[operator]
    wrapped, optimizer = fabric.setup(model, make_optimizer(model))
    before = copy.deepcopy(model.state_dict())
    fabric.backward(wrapped(batches(rank)[0]))
    if rank == 0:
        model.get_parameter("expert.0.bias").grad = torch.full((3,), torch.inf)
    optimizer.step()
    assert scaler.get_scale() == 2.0
    assert_same(model.state_dict(), before)


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(2, 3, timeout=60)
def test_fabric_saves_while_it_handles_one_ranks_exception(
    rank: int, world_size: int, tmp_path: Path
) -> None:
    fabric, model = launch(EXPERTS)
    EXPERTS.mark(model, model.exchange)
    wrapped = fabric.setup(model)
    try:
        if rank == 1:
            raise ValueError("bad batch")  # noqa: TRY301
        wrapped(batches(rank)[0])
    except ValueError, ExchangeError:
        fabric.save(tmp_path / "last.ckpt", {"model": model.state_dict()})
    for other, saved in enumerate(read_checkpoint(tmp_path / "last.ckpt")):
        assert_same(saved["model"], Reference(EXPERTS, world_size).state(other))


@pytest.mark.ranks(2)
def test_fabric_still_loads_ordinary_files(rank: int, tmp_path: Path) -> None:
    fabric, model = launch(EXPERTS)
    teacher = fabric.setup(linear(7))
    fabric.save(tmp_path / "teacher.ckpt", {"teacher": teacher})
    torch.save(Reference(EXPERTS, 1).state(0), tmp_path / f"pretrained{rank}.pt")
    EXPERTS.mark(model, model.exchange)
    wrapped = fabric.setup(model)
    fabric.load(tmp_path / "teacher.ckpt", {"teacher": teacher})
    fabric.load_raw(tmp_path / f"pretrained{rank}.pt", wrapped)
    assert_same(model.state_dict(), Reference(EXPERTS, 1).state(0))


@pytest.mark.ranks(2)
def test_marked_lightning_module_under_fabric(rank: int) -> None:
    fabric, _ = launch(EXPERTS)
    module: Any = Module(EXPERTS, shard=(rank, 2))
    wrapped, optimizer = fabric.setup(module, module.configure_optimizers())
    for x in batches(rank):
        fabric.backward(module.exchange.join(wrapped.training_step(x)))
        optimizer.step()
        optimizer.zero_grad()
    assert_same(module.state_dict(), Reference(EXPERTS, 2).fit().state(rank))


@pytest.mark.ranks(2)
def test_rejections_under_fabric(rank: int) -> None:
    x = batches(rank)[0]
    fabric, model = launch(EXPERTS)
    wrapped = fabric.setup(model)
    with pytest.raises(ContextError, match=r"Call rank_local before fabric\.setup"):
        rank_local(wrapped, model.exchange, "expert", samples="own")
    rank_local(model, model.exchange, "expert", samples="own")
    with pytest.raises(ContextError, match=r"DDP overwrote expert\.0\.weight"):
        wrapped(x)
    fabric = make_runtime("Fabric")
    fabric.launch()
    with pytest.raises(ContextError, match="With Fabric, pass strategy=RankLocalStrategy"):
        fabric.setup(Module(EXPERTS, shard=(rank, 2))).training_step(x)
    fabric, model = launch(JOBS["gossip"])
    with pytest.raises(ArgumentError, match="Call independent_replicas"):
        model.exchange.gossip_(fabric.setup(model))


@pytest.mark.ranks(2)
def test_model_parallel_strategy_is_rejected_under_fabric() -> None:
    other = make_runtime("Fabric", strategy=FabricModelParallel(lambda module, _: module))
    with pytest.raises(ContextError, match=r"ModelParallelStrategy would wrap.*experts-with-fsdp2"):
        rank_local(nn.Linear(1, 1), Exchange(Ring, FabricAdapter(other)), "bias", samples="own")


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_rejections_with_plain_ddp(rank: int) -> None:
    def marked() -> Net:
        model = Net(EXPERTS, exchange)
        rank_local(model, exchange, "expert", samples="own")
        return model

    exchange = Exchange(Ring, RawDDPAdapter())
    x = batches(rank)[0]
    wrapped = DistributedDataParallel(Net(EXPERTS, exchange))
    rank_local(wrapped.module, exchange, "expert", samples="own")
    for late in (wrapped, torch.compile(wrapped, backend="eager")):
        with pytest.raises(Exception, match="DDP overwrote"):
            late(x)
    with pytest.raises(ContextError, match="Call rank_local on the entire module that DDP"):
        DistributedDataParallel(nn.Sequential(marked()))(x)
    with pytest.raises(ContextError, match="call rank_local on it again"):
        copy.deepcopy(marked())(x)
    with pytest.raises(ArgumentError, match="bias is lazy"):
        rank_local(nn.LazyLinear(1), exchange, "bias", samples="own")
    with pytest.raises(ArgumentError, match="bias is on the meta device"):
        rank_local(nn.Linear(1, 1, device="meta"), exchange, "bias", samples="own")
    sharded = marked()
    fully_shard(sharded)
    with pytest.raises(ContextError, match="the model is managed by FSDP or DeepSpeed"):
        sharded(x)
    with pytest.raises(ArgumentError, match="expected attribute names"):
        rank_local(linear(0), exchange, linear(0), samples="own")  # type: ignore[arg-type]


@pytest.mark.sample("ranks=2-copy")
@pytest.mark.ranks(2, timeout=120)
@pytest.mark.parametrize("order", ["compile first", "DDP first", "copy"])
def test_compiled_and_copied_models_keep_their_shards(order: str, rank: int) -> None:
    model = Net(JOBS["classes"], Exchange(Ring, RawDDPAdapter()))
    rank_local(model, model.exchange, "weight", samples="own")
    wrapped: Any
    if order == "compile first":
        wrapped = DistributedDataParallel(torch.compile(model, backend="eager"))
    elif order == "DDP first":
        wrapped = torch.compile(DistributedDataParallel(model), backend="eager")
    else:
        model = copy.deepcopy(model)
        rank_local(model, model.exchange, "weight", samples="own")
        wrapped = DistributedDataParallel(model)
    wrapped(batches(rank)[0]).backward()
    expected = Reference(JOBS["classes"], 2)
    expected.job.mean_loss(expected.models, expected.steps[0]).backward()
    gradients = [x.grad for x in expected.models[rank].parameters()]
    assert_same([x.grad for x in model.parameters()], gradients)


@pytest.mark.ranks(2)
def test_state_dict_of_rank_0_is_rejected_on_other_ranks(rank: int, tmp_path: Path) -> None:
    model = Net(EXPERTS, Exchange(Ring, RawDDPAdapter()))
    rank_local(model, model.exchange, "expert", samples="own")
    if rank == 0:
        torch.save(model.state_dict(), tmp_path / "model.pt")
    dist.barrier()
    state_dict = torch.load(tmp_path / "model.pt", weights_only=True)
    with pytest.raises(CheckpointError, match="shard 0 of 2") if rank else nullcontext():
        model.load_state_dict(state_dict)


def test_shards_reject_a_loss_that_counts_once() -> None:
    x = torch.ones(1, 1)

    def program(adapter: Adapter) -> nn.Module:
        model = nn.Linear(1, 1, bias=False)
        rank_local(model, Exchange(Ring, adapter), "weight", samples="same")
        with pytest.raises(ArgumentError, match="2 times too small"):
            functional.all_reduce(model(x), same_loss=True)
        functional.all_reduce(model(x)).backward()
        torch.testing.assert_close(model.weight.grad, x)
        return model

    models = simulate(2, program)
    simulate(2, lambda _: functional.all_reduce(nn.Linear(1, 1)(x), same_loss=True))
    del models  # Their job had ended, so they did not concern that call.


def test_only_accumulated_gradients_are_divided() -> None:
    def program(adapter: Adapter) -> Any:
        model = nn.Linear(1, 1, bias=False)
        rank_local(model, Exchange(Ring, adapter), "weight", samples="own")
        model.double()  # This replaces the accumulator of the weight.
        loss = 6 * model.weight.sum()
        (returned,) = torch.autograd.grad(loss, model.weight, retain_graph=True)
        loss.backward(retain_graph=True)
        loss.backward(inputs=[model.weight])
        assert model.weight.grad is not None
        return returned.item(), model.weight.grad.item()

    assert simulate(3, program) == [(6, 4)] * 3


@pytest.mark.parametrize("norm_type", [1.0, 2.0, torch.inf])
def test_norm_counts_each_shard_once(norm_type: float) -> None:
    def program(adapter: Adapter) -> float:
        exchange = Exchange(Mesh((2, 3), axes=("data", "shard")), adapter)
        model = linear(0)
        local_params = rank_local(model, exchange, "bias", samples="own", axis="shard")
        model.weight.grad = random(9, 3, 3)
        model.bias.grad = random(exchange.rank % 3, 3)
        return local_params.clip_grad_norm_(model.parameters(), 1.0, norm_type).item()

    gradients = [random(9, 3, 3), *[random(shard, 3) for shard in range(3)]]
    expected = nn.utils.get_total_norm(gradients, norm_type).item()
    assert simulate(6, program) == pytest.approx([expected] * 6, abs=1e-12)


@pytest.mark.parametrize("reentrant", [False, True])
def test_replica_that_gets_no_samples_is_still_included_in_the_average(reentrant: bool) -> None:
    class Skipping(nn.Linear):
        exchange: Exchange

        def forward(self, x: Tensor) -> Tensor:
            x = self.exchange.shift(x, axis="shard")
            if self.exchange.rank < 2:
                x = checkpoint(super().forward, x, use_reentrant=reentrant)
            return self.exchange.join(x.sum())

    def program(adapter: Adapter) -> Any:
        model = Skipping(1, 1)
        model.exchange = Exchange(Mesh((2, 2), axes=("data", "shard"), periodic=True), adapter)
        rank_local(model, model.exchange, "weight", "bias", samples="own", axis="shard")
        model(torch.ones(1, requires_grad=True)).backward()
        return model.bias.grad

    assert simulate(4, program) == [0.25] * 4


@pytest.mark.sample("ranks=2-container-fabric")
@pytest.mark.ranks(2)
@pytest.mark.parametrize("runtime", ["fabric", "raw"])
@pytest.mark.parametrize("variant", ["container", "nested marks", "assign"])
def test_other_ways_to_set_up_a_model(variant: str, runtime: str, rank: int) -> None:
    job = JOBS["classes"]
    fabric, model = launch(job)
    exchange = model.exchange if runtime == "fabric" else Exchange(Ring, RawDDPAdapter())
    if variant != "container":
        rank_local(model, exchange, "weight", samples="own")
    if variant == "assign":
        model.load_state_dict(copy.deepcopy(model.state_dict()), assign=True)
    else:
        container = nn.ModuleDict({"generator": model})
        rank_local(container, exchange, "generator.weight", samples="own")
    wrapped = fabric.setup(model) if runtime == "fabric" else DistributedDataParallel(model)
    wrapped(batches(rank)[0]).backward()
    expected = Reference(job, 2)
    job.mean_loss(expected.models, expected.steps[0]).backward()
    gradients = [x.grad for x in expected.models[rank].parameters()]
    assert_same([x.grad for x in model.parameters()], gradients)


@pytest.mark.ranks(2)
def test_one_optimizer_for_two_marked_models_has_one_norm(rank: int) -> None:
    fabric, net = launch(EXPERTS)
    models = [linear(0), linear(0)]
    for model in models:
        rank_local(model, net.exchange, "bias", samples="own")
        model.bias.grad = torch.full_like(model.bias, rank + 1)
    optimizer = fabric.setup_optimizers(adam([model.bias for model in models]))
    norm = fabric.clip_gradients(fabric.setup(models[0]), optimizer, max_norm=1.0)
    assert norm.item() == pytest.approx((6 * 1 + 6 * 4) ** 0.5)


def test_shard_that_is_replaced_during_training_is_scaled_and_clipped() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = nn.Sequential(nn.Linear(1, 1, bias=False))
        local_params = rank_local(model, exchange, "0", samples="split")
        for _ in range(2):
            model(torch.tensor([6.0 + 2 * exchange.rank])).backward()
            assert local_params.clip_grad_norm_(model.parameters(), 1.0) == 5
            model[0] = nn.Linear(1, 1, bias=False)

    simulate(2, program)


def test_two_models_on_a_mesh_may_get_their_gradients_in_any_order() -> None:
    def program(adapter: Adapter) -> list[Any]:
        exchange = Exchange(Mesh((2, 1), axes=("data", "shard")), adapter)
        models = [nn.Linear(1, 1, bias=False) for _ in range(2)]
        for model in models:
            rank_local(model, exchange, "weight", samples="own", axis="shard")
        order = [0, 1] if exchange.rank else [1, 0]
        torch.cat([models[i](torch.tensor([100.0**i])) for i in order]).sum().backward()
        return [model.weight.grad for model in models]

    assert simulate(2, program) == [[1, 100]] * 2


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("compiles", [False, True])
def test_shard_stays_local_inside_a_later_wrapper(compiles: bool, rank: int) -> None:
    def build() -> Any:
        model: Any = nn.Sequential(nn.Sequential(linear(0), linear(1 + rank)))
        rank_local(model, exchange, "0.1", samples="own")
        block = model[0]
        model[0] = torch.compile(block, backend="eager") if compiles else checkpoint_wrapper(block)
        return model

    exchange = Exchange(Ring, RawDDPAdapter())
    x = torch.ones(3).double()
    with pytest.raises(ContextError, match=r"DDP overwrote .* after compiling"):
        DistributedDataParallel(build())(x)
    model = build()
    rank_local(model, exchange, "0.1", samples="own")
    wrapped = DistributedDataParallel(model)
    wrapped(x).sum().backward()
    *_, bias = model.parameters()
    torch.testing.assert_close(bias, linear(1 + rank).bias)
    torch.testing.assert_close(bias.grad, x / 2)


def test_sparse_gradients_are_averaged_across_replicas() -> None:
    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Mesh((3, 2), axes=("data", "shard")), adapter)
        model = nn.Embedding(6, 1, sparse=True)
        local_params = rank_local(model, exchange, "weight", samples="own", axis="shard")
        if exchange.rank > 1:
            model(torch.tensor([0, exchange.rank])).sum().backward()
        else:
            local_params._local_state.grad_hooks.finish_backward(is_accumulating=False)
        assert model.weight.grad is not None
        assert model.weight.grad.is_sparse
        return (6 * model.weight.grad.to_dense().flatten()).tolist()

    assert simulate(6, program) == [[2, 0, 1, 0, 1, 0], [2, 0, 0, 1, 0, 1]] * 3


def test_independent_replicas_average_along_the_other_axes() -> None:
    def program(adapter: Adapter) -> Tensor | None:
        exchange = Exchange(Mesh((3, 2), axes=("data", "replica")), adapter)
        model = linear(0)
        independent_replicas(model, exchange, axis="replica")
        (exchange.rank * model(torch.ones(3).double())).sum().backward()
        return model.bias.grad

    means = [torch.full((3,), mean, dtype=torch.float64) for mean in (2, 3)]
    torch.testing.assert_close(simulate(6, program), means * 3)


@pytest.mark.parametrize("sparse", [False, True])
def test_replicas_of_a_shard_agree_along_all_other_axes(sparse: bool) -> None:
    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Mesh((2, 2, 3), axes=("host", "shard", "data")), adapter)
        start = torch.tensor([[float(exchange.rank)]])
        model = nn.Embedding.from_pretrained(start, freeze=False, sparse=sparse)
        model.register_buffer("statistic", torch.zeros(()))
        independent_replicas(model, exchange, axis="shard", init_sync=False)
        statistic = model.get_buffer("statistic").fill_(exchange.rank)  # As a BatchNorm does.
        (6 * exchange.rank * model(torch.tensor([0]))).sum().backward()
        assert model.weight.grad is not None
        return model.weight.item(), statistic.item(), model.weight.grad.to_dense().item()

    # The copies are the ranks 0, 1, 2, 6, 7, 8 and 3, 4, 5, 9, 10, 11.
    assert simulate(12, program) == ([(0, 0, 24)] * 3 + [(3, 3, 42)] * 3) * 2


def test_replica_is_clipped_by_its_own_norm_of_the_given_order() -> None:
    def program(adapter: Adapter) -> float:
        model = linear(0)
        local_params = independent_replicas(model, Exchange(Ring, adapter))
        model.bias.grad = torch.full_like(model.bias, 1 + adapter.context().rank)
        return local_params.clip_grad_norm_(model.parameters(), 1.0, norm_type=1).item()

    assert simulate(2, program) == [3, 6]


def test_exchange_over_a_subgroup_is_rejected() -> None:
    with fake_world(1, 2):
        exchange = Exchange(Ring, RawDDPAdapter(dist.new_group([1])))
        with pytest.raises(ArgumentError, match="over all 2 ranks, got one over 1"):
            rank_local(linear(0), exchange, "bias", samples="own")


@pytest.mark.ranks(2)
def test_groups_of_ddp_may_gossip_with_each_other(rank: int) -> None:
    group, _ = dist.new_subgroups(1)
    model = linear(rank)
    Exchange(Ring, RawDDPAdapter()).gossip_(DistributedDataParallel(model, process_group=group))
    assert_same(model.bias, (linear(rank).bias + 2 * linear(1 - rank).bias) / 3)


@pytest.mark.parametrize("is_independent", [False, True])
def test_clipping_raises_on_request_if_the_norm_is_not_finite(is_independent: bool) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = linear(0)
        if is_independent:
            local_params = independent_replicas(model, exchange)
        else:
            local_params = rank_local(model, exchange, "bias", samples="own")
        model.bias.grad = torch.full_like(model.bias, torch.inf)
        assert not local_params.clip_grad_norm_(model.parameters(), 1.0).isfinite()
        with pytest.raises(RuntimeError, match=r"non-finite.*error_if_nonfinite=False"):
            local_params.clip_grad_norm_(model.parameters(), 1.0, error_if_nonfinite=True)

    simulate(2, program)


@pytest.mark.ranks(2)
def test_replicas_that_are_initialized_before_fabric_setup_start_equal(rank: int) -> None:
    fabric, net = launch(EXPERTS)
    model = linear(0)
    independent_replicas(model, net.exchange, init_sync=True)
    nn.init.constant_(model.bias, 1 + rank)
    fabric.setup(model)
    assert model.bias.tolist() == [1, 1, 1]


@pytest.mark.ranks(2)
def test_replicas_that_were_trained_or_resumed_by_submodule_are_kept(
    rank: int, tmp_path: Path
) -> None:
    fabric, net = launch(EXPERTS)
    trained, resumed = (nn.Sequential(linear(0)) for _ in range(2))
    independent_replicas(trained, net.exchange, init_sync=True)
    fabric.setup(trained[0])
    nn.init.constant_(trained.get_parameter("0.bias"), rank)
    fabric.save(tmp_path / "last.ckpt", {"layer": trained[0]})
    independent_replicas(resumed, net.exchange, init_sync=True)
    fabric.load(tmp_path / "last.ckpt", {"layer": resumed[0]})
    for model in (trained, resumed):
        fabric.setup(model)
        assert model.get_parameter("0.bias").tolist() == [rank] * 3


def _gradient_after_launch(fabric: Any, model: nn.Linear) -> Any:
    fabric.backward(fabric.setup(model)(torch.zeros(1)).sum())
    return model.get_parameter("bias").grad.item()  # type: ignore[union-attr]


@pytest.mark.ranks(1, backend=None, timeout=100)
def test_model_may_be_marked_before_fabric_is_launched() -> None:
    fabric = Fabric(accelerator="cpu", devices=2, strategy=FabricRankLocal(start_method="fork"))
    model = nn.Linear(1, 1)
    rank_local(model, Exchange(Ring, FabricAdapter(fabric)), "bias", samples="own")
    gradient: Any = fabric.launch(_gradient_after_launch, model)  # type: ignore[arg-type]
    assert gradient == 0.5
