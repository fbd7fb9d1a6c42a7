"""Tests for ``rank_local`` and ``independent_replicas`` under a Trainer."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch import callbacks, strategies
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.tuner.tuning import Tuner
from torch import Tensor, nn

from adapters.lightning import LightningAdapter, RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Exchange,
    RankLocalParameters,
    Ring,
    independent_replicas,
    rank_local,
    read_checkpoint,
)
from collectives.errors import ArgumentError, ContextError, ExchangeClosed, ExchangeMismatch
from tests.support import accelerator
from tests.support.docs import advice_for
from tests.support.rank_local_jobs import (
    CLIP,
    CLIPPED,
    EXPERTS,
    JOBS,
    Experts,
    MeshExperts,
    Module,
    Reference,
    Spawned,
    SpawnedExperts,
    Stages,
    StandaloneModule,
    adam,
    assert_same,
    batches,
    check_life_cycle,
    clipped_reference,
    jobs_for,
    library_warnings,
    linear,
    loader,
    make_trainer,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning", "ignore:::pytorch_lightning")


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(1, 2, 3, 4, timeout=200)
def test_life_cycle_matches_single_process(rank: int, world_size: int, tmp_path: Path) -> None:
    for job in jobs_for(world_size):
        check_life_cycle(job, rank, world_size, tmp_path)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
def test_life_cycle_in_the_standalone_package(rank: int, tmp_path: Path) -> None:
    for job in (EXPERTS, JOBS["stages"]):
        check_life_cycle(job, rank, 2, tmp_path, StandaloneModule, namespace="pytorch_lightning")


@pytest.mark.sample("ranks=2")
@accelerator.ranks(2, 4)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_life_cycle_on_accelerators(rank: int, world_size: int, tmp_path: Path) -> None:
    for job in jobs_for(world_size):
        check_life_cycle(job, rank, world_size, tmp_path, accelerator="gpu")


@pytest.mark.slow
@pytest.mark.ranks(2, 4, timeout=100)
def test_gradients_have_the_right_scale_without_clipping(rank: int, world_size: int) -> None:
    for job in jobs_for(world_size):
        module = Module(job)
        make_trainer().fit(module, loader(rank))
        assert_same(module.state_dict(), Reference(job, world_size).fit().state(rank))


@pytest.mark.slow
@pytest.mark.ranks(5, timeout=200)
def test_life_cycle_on_five_ranks(rank: int, tmp_path: Path) -> None:
    for name in ("experts", "classes", "gossip"):  # The pipeline has only three stages.
        check_life_cycle(JOBS[name], rank, 5, tmp_path)


class FloatExperts(MeshExperts):
    """Experts in float32, because autocast leaves float64 alone."""

    def build(self, model: Any, rank: int, size: int) -> None:
        super().build(model, rank, size)
        model.float()

    def loss(self, model: Any, x: Tensor, exchange: Exchange) -> Tensor:
        return super().loss(model, x.float(), exchange)


def check_bf16_on_a_mesh(rank: int, folder: Path, **options: Any) -> None:
    """Train an epoch with clipping, resume for another, and compare with one float64 process."""
    options |= {"precision": "bf16-mixed", **CLIPPED}
    trainer = make_trainer(**options)
    trainer.fit(Module(FloatExperts()), loader(rank))
    trainer.save_checkpoint(folder / "last.ckpt")
    module = Module(FloatExperts())
    make_trainer(max_epochs=2, **options).fit(module, loader(rank), ckpt_path=folder / "last.ckpt")
    initial = clipped_reference(MeshExperts(), 4).state(rank)
    expected = clipped_reference(MeshExperts(), 4).fit(2).state(rank)
    for name in ("trunk.weight", "expert.0.weight"):
        error = module.get_parameter(name).double() - expected[name]
        update = expected[name] - initial[name]
        assert 0 < error.norm() < 0.05 * update.norm(), name


@pytest.mark.slow
@pytest.mark.ranks(4, timeout=100)
def test_bf16_on_a_mesh(rank: int, tmp_path: Path) -> None:
    check_bf16_on_a_mesh(rank, tmp_path)


@pytest.mark.slow
@accelerator.ranks(4)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_bf16_on_a_mesh_of_accelerators(rank: int, tmp_path: Path) -> None:
    check_bf16_on_a_mesh(rank, tmp_path, accelerator="gpu")


class Pairs(MeshExperts):
    """Two independent replicas, each trained by two data-parallel ranks without any exchange."""

    def mark(self, model: nn.Module, exchange: Exchange) -> RankLocalParameters:
        return independent_replicas(model, exchange, axis="expert", init_sync=False)

    def loss(self, model: Any, x: Tensor, _exchange: object = None) -> Tensor:
        output: Tensor = model.expert(model.trunk(x))
        return output.square().mean()


@pytest.mark.slow
@pytest.mark.ranks(4, timeout=100)
def test_replicas_of_two_ranks_each(rank: int) -> None:
    job = Pairs()
    module = Module(job)
    make_trainer(**CLIPPED).fit(module, loader(rank))
    expected = nn.Module()
    job.build(expected, rank % 2, 4)
    optimizer = adam(expected.parameters())
    rows = [torch.cat(pair) for pair in zip(batches(rank % 2), batches(rank % 2 + 2), strict=True)]
    for x in torch.cat(rows).chunk(2):
        optimizer.zero_grad()
        job.loss(expected, x).backward()
        nn.utils.clip_grad_norm_(expected.parameters(), CLIP)
        optimizer.step()
    assert_same(module.state_dict(), expected.state_dict())


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_weight_averaging_survives_a_checkpoint(rank: int, tmp_path: Path) -> None:
    job = JOBS["classes"]
    path = tmp_path / "ema.ckpt"
    saver = callbacks.LambdaCallback(on_train_epoch_end=lambda t, _: t.save_checkpoint(path))
    trainer = make_trainer(callbacks=[callbacks.EMAWeightAveraging(decay=0.5), saver])
    trainer.fit(Module(job, shard=(rank, 2)), loader(rank))
    module = Module(job, shard=(rank, 2))
    trainer = make_trainer(max_epochs=2, callbacks=[callbacks.EMAWeightAveraging(decay=0.5)])
    trainer.fit(module, loader(rank), ckpt_path=path)
    expected = Reference(job, 2)
    average: Any = torch.optim.swa_utils.AveragedModel(
        expected.models, avg_fn=lambda old, new, _: (old + new) / 2
    )
    expected.fit(2, after_step=lambda: average.update_parameters(expected.models))
    assert_same(module.state_dict(), average.module[rank].state_dict())


class BuiltInSetup(Module):
    """Builds its weights after the callbacks have copied it."""

    configure_model = pl.LightningModule.configure_model

    def setup(self, stage: str) -> None:  # noqa: ARG002 - Lightning passes it by name.
        if not list(self.children()):
            self.job.build(self, self.global_rank, self.trainer.world_size)


class MarkedInConfigureModel(Module):
    """Calls ``rank_local`` in a hook that ``WeightAveraging`` calls too."""

    def configure_model(self) -> None:
        super().configure_model()
        self.job.mark(self, self.exchange)


AVERAGERS: dict[str, Callable[[], Any]] = {
    "ema": lambda: callbacks.EMAWeightAveraging(decay=0.5),
    "swa": lambda: callbacks.StochasticWeightAveraging(0.05, swa_epoch_start=1),
}


each_averager = pytest.mark.parametrize("averager", ["ema", "swa"])


@pytest.mark.slow
@each_averager
@pytest.mark.ranks(2, timeout=100)
def test_weight_averaging_rejects_rank_local_parameters_that_are_built_in_setup(
    rank: int, averager: str
) -> None:
    trainer = make_trainer(callbacks=[AVERAGERS[averager]()])
    with pytest.raises(ContextError, match="copied the model before all of its rank-local modules"):
        trainer.fit(BuiltInSetup(JOBS["classes"]), loader(rank))


@pytest.mark.slow
@each_averager
@pytest.mark.ranks(2, timeout=200)
def test_averages_of_the_shards_are_resumed(rank: int, tmp_path: Path, averager: str) -> None:
    def fit(epochs: int, **options: Any) -> dict[str, Tensor]:
        module = Module(JOBS["classes"], shard=(rank, 2))
        if averager == "ema":
            module = MarkedInConfigureModel(JOBS["classes"], marked=False)
        saver = callbacks.ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
        hooks = [AVERAGERS[averager](), saver]
        trainer = make_trainer(max_epochs=epochs, callbacks=hooks, enable_checkpointing=True)
        trainer.fit(module, loader(rank), **options)
        return module.state_dict()

    assert_same(fit(3), fit(3, ckpt_path=tmp_path / "epoch=1.ckpt", weights_only=False))


@pytest.mark.slow
@pytest.mark.ranks(4, timeout=100)
def test_average_on_a_mesh_in_bf16_with_clipping_and_a_resume(rank: int, tmp_path: Path) -> None:
    def fit(hooks: list[Any], epochs: int, **options: Any) -> Module:
        module = Module(FloatExperts(), shard=(rank, 4))
        settings = {"precision": "bf16-mixed", "max_epochs": epochs, **CLIPPED}
        make_trainer(callbacks=hooks, **settings).fit(module, loader(rank), **options)
        return module

    path = tmp_path / "first.ckpt"
    saver = callbacks.LambdaCallback(on_train_epoch_end=lambda t, _: t.save_checkpoint(path))
    fit([AVERAGERS["ema"](), saver], 1)
    resumed = fit([AVERAGERS["ema"]()], 2, ckpt_path=path, weights_only=False)
    uninterrupted = fit([AVERAGERS["ema"]()], 2)
    assert_same(resumed.state_dict(), uninterrupted.state_dict())


class WrapsLate(Module):
    """Renames its expert in the strategy's ``setup``, as ``torch.compile`` would."""

    def configure_optimizers(self) -> Any:
        self.expert: nn.Module = nn.Sequential(self.expert)
        return super().configure_optimizers()


@pytest.mark.slow
@pytest.mark.ranks(1)
def test_average_survives_the_renaming_of_tensors() -> None:
    plain = Module(EXPERTS, shard=(0, 1))
    wrapped = WrapsLate(EXPERTS, shard=(0, 1))
    for module in (plain, wrapped):
        make_trainer(callbacks=[AVERAGERS["ema"]()]).fit(module, loader(0))
    assert_same(list(wrapped.parameters()), list(plain.parameters()))


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=200)
def test_average_of_a_second_forked_fit_saves_its_own_weights(tmp_path: Path) -> None:
    def make(**options: Any) -> pl.Trainer:
        return pl.Trainer(
            accelerator="cpu",
            devices=2,
            strategy=RankLocalStrategy(start_method="fork"),
            max_epochs=1,
            logger=False,
            default_root_dir=tmp_path,
            enable_progress_bar=False,
            **options,
        )

    module = Spawned(SpawnedExperts(), shard=(0, 2))
    make(enable_checkpointing=False).fit(module)
    first = module.state_dict()["expert.0.weight"]["by_shard"]
    make(callbacks=[AVERAGERS["ema"]()]).fit(module)
    second = module.state_dict()["expert.0.weight"]["by_shard"]
    (path,) = tmp_path.glob("checkpoints/*.ckpt")
    assert_same(torch.load(path)["state_dict"]["expert.0.weight"]["by_shard"], second)
    assert not torch.equal(first[1], second[1])


def with_adjacency(job: Experts, shard: tuple[int, int], adjacency: Tensor) -> Module:
    module = Module(job, shard=shard)
    module.get_submodule("expert").register_buffer("adjacency", adjacency)
    return module


@pytest.mark.slow
@pytest.mark.ranks(1, 2, 3)
@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.filterwarnings("ignore:Validating sparse tensor")  # torch.load, on torch 2.16
@pytest.mark.parametrize("layout", [torch.sparse_coo, torch.sparse_csr], ids=["coo", "csr"])
def test_shard_may_have_a_sparse_buffer(
    rank: int, world_size: int, tmp_path: Path, layout: torch.layout
) -> None:
    shard = (rank, world_size)
    adjacency = torch.eye(2 + rank).to_sparse(layout=layout)
    trainer = make_trainer()
    trainer.fit(with_adjacency(EXPERTS, shard, adjacency), loader(rank))
    trainer.save_checkpoint(tmp_path / "first.ckpt")
    module = with_adjacency(EXPERTS, shard, adjacency * 5)
    make_trainer(max_epochs=2).fit(module, loader(rank), ckpt_path=tmp_path / "first.ckpt")
    state = module.state_dict()
    assert_same(state.pop("expert.adjacency"), adjacency)
    assert_same(state, Reference(EXPERTS, world_size).fit(2).state(rank))


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_shard_with_replicas_rejects_a_sparse_buffer(rank: int) -> None:
    module = with_adjacency(MeshExperts(), (rank, 4), torch.eye(2).to_sparse())
    with pytest.raises(ArgumentError, match="expected a dense tensor"):
        make_trainer().fit(module, loader(rank))


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_repeated_rank_local_call_uses_the_new_exchange(rank: int) -> None:
    module = Module(EXPERTS)
    module.exchange.close()
    module.exchange = Exchange(Ring, LightningAdapter(module))
    with pytest.raises(ExchangeClosed, match=r"repeat any calls .* the closed one"):
        make_trainer().fit(copy.deepcopy(module), loader(rank))
    EXPERTS.mark(module, module.exchange)
    make_trainer().fit(module, loader(rank))
    assert_same(module.state_dict(), Reference(EXPERTS, 2).fit().state(rank))


class Overflowing(Module):
    """In the first step, one local gradient of rank 0 is infinite."""

    fused = False

    def on_after_backward(self) -> None:
        if self.global_step == 0 and self.global_rank == 0:
            gradient = next(self.parameters()).grad
            assert gradient is not None
            gradient.fill_(torch.inf)

    def configure_optimizers(self) -> Any:
        return adam(self.parameters(), fused=self.fused)


@pytest.mark.slow
@pytest.mark.ranks(2, 3, timeout=100)
def test_overflow_skips_the_step_on_all_ranks(rank: int, world_size: int, tmp_path: Path) -> None:
    """Autocast leaves float64 alone, so the comparison can be exact."""
    for job, fused in ((EXPERTS, False), (EXPERTS, True), (JOBS["stages"], False)):
        module = Overflowing(job)
        module.fused = fused
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        plugin = MixedPrecision("16-mixed", "cpu", scaler)
        trainer = make_trainer(precision_plugin=plugin)
        trainer.fit(module, loader(rank))
        expected = Reference(job, world_size)
        job.mean_loss(expected.models, expected.steps.pop(0))  # This still updates batch norm.
        assert_same(module.state_dict(), expected.fit().state(rank))
        assert scaler.get_scale() == 2.0
        trainer.save_checkpoint(tmp_path / "half.ckpt")
        assert torch.load(tmp_path / "half.ckpt")[MixedPrecision.__name__]["scale"] == 2.0


class Manual(Module):
    def training_step(self, x: Tensor) -> None:
        optimizer: Any = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(super().training_step(x))
        self.clip_gradients(optimizer, CLIP, "norm")
        optimizer.step()


@pytest.mark.slow
@pytest.mark.ranks(2, 4, timeout=100)
def test_manual_optimization(rank: int, world_size: int) -> None:
    for job in jobs_for(world_size):
        module = Manual(job)
        module.automatic_optimization = False
        make_trainer(strategy=RankLocalStrategy(find_unused_parameters=True)).fit(
            module, loader(rank)
        )
        assert_same(module.state_dict(), Reference(job, world_size, clip=CLIP).fit().state(rank))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
def test_copies_and_compiled_modules_train_like_the_original(rank: int) -> None:
    module = Module(EXPERTS)
    make_trainer().fit(module, loader(rank))
    expected = Reference(EXPERTS, 2).fit()
    expected.optimizer = adam(expected.models.parameters())
    expected.fit()
    for twin in (copy.deepcopy(module), pickle.loads(pickle.dumps(module))):
        make_trainer().fit(twin, loader(rank))
        assert_same(twin.state_dict(), expected.state(rank))
    make_trainer().fit(torch.compile(module, backend="eager"), loader(rank))
    assert_same(module.state_dict(), expected.state(rank))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_trainer_can_tune_and_then_run_a_module_that_is_not_marked(
    rank: int, tmp_path: Path
) -> None:
    trainer = make_trainer(default_root_dir=tmp_path)
    module = Module(EXPERTS)
    Tuner(trainer).lr_find(module, loader(rank), num_training=3, update_attr=False)
    assert_same(module.state_dict(), Reference(EXPERTS, 2).state(rank))
    trainer.fit(module, loader(rank))
    assert_same(module.state_dict(), Reference(EXPERTS, 2).fit().state(rank))
    trainer.test(Module(EXPERTS, marked=False), loader(rank))
    trainer.save_checkpoint(tmp_path / "plain.ckpt")
    assert [path.name for path in tmp_path.iterdir() if path.is_file()] == ["plain.ckpt"]


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("hook", ["setup", "configure_model"])
def test_exchange_and_rank_local_may_be_set_up_in_each_stage(hook: str, rank: int) -> None:
    def create(self: Any, **_: object) -> None:
        Module.configure_model(self)
        self.exchange = Exchange(Ring, LightningAdapter(self), timeout=60)
        rank_local(self, self.exchange, "expert", samples="split")

    def initialize(self: Any) -> None:
        pl.LightningModule.__init__(self)
        self.job = EXPERTS

    module = type("Late", (Module,), {"__init__": initialize, hook: create})()
    trainer = make_trainer(**CLIPPED)
    trainer.fit(module, loader(rank))
    trainer.test(module, loader(rank))
    assert_same(module.state_dict(), clipped_reference(EXPERTS, 2).fit().state(rank))


class Thawing(Module):
    thawed = "expert"

    def on_train_start(self) -> None:
        self.get_submodule(self.thawed).requires_grad_()


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_parameters_that_are_unfrozen_later(rank: int) -> None:
    module = Thawing(EXPERTS, shard=(rank, 2))
    module.get_submodule("expert").requires_grad_(False)
    make_trainer().fit(module, loader(rank))
    assert_same(module.state_dict(), Reference(EXPERTS, 2).fit().state(rank))

    module = Thawing(EXPERTS, shard=(rank, 2))
    module.thawed = "trunk"
    module.get_submodule("trunk").requires_grad_(False)
    with pytest.raises(Exception, match=r"trunk\.\w+ was frozen when training started"):
        make_trainer().fit(module, loader(rank))
    make_trainer().fit(module, loader(rank))  # It has been unfrozen between the two runs.


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_ranks_may_call_forward_a_different_number_of_times(rank: int) -> None:
    class Uneven(Module):
        def forward(self, x: Tensor) -> Tensor:
            return x

        def training_step(self, x: Tensor) -> Any:
            return super().training_step(self(x) if rank else x)

    make_trainer(max_epochs=3).fit(Uneven(EXPERTS), loader(rank))


@pytest.mark.ranks(2, timeout=100)
def test_buffer_that_a_shard_registers_later_is_local(rank: int) -> None:
    class Pruning(Module):
        def on_train_start(self) -> None:
            self.get_submodule("expert").register_buffer("mask", torch.tensor(rank))

    module = Pruning(EXPERTS, shard=(rank, 2))
    module.register_buffer("shared", torch.zeros(1))  # DDP then copies buffers in every step.
    make_trainer().fit(module, loader(rank))
    assert module.get_buffer("expert.mask") == rank


@pytest.mark.ranks(2, timeout=100)
def test_frozen_parameter_that_differs_but_is_not_named_raises(rank: int) -> None:
    class Teaching(Module):
        def on_train_start(self) -> None:
            self.get_parameter("teacher.bias").fill_(rank)

    module = Teaching(EXPERTS, shard=(rank, 2))
    module.teacher = linear(0).requires_grad_(False)
    with pytest.raises(ExchangeMismatch, match=r"\(teacher\.bias\).*only 'teacher\.bias' to rank_"):
        make_trainer().fit(module, loader(rank))


@pytest.mark.slow
@pytest.mark.ranks(4, timeout=100)
def test_replicas_are_averaged_after_a_backward_pass_that_lightning_does_not_see(rank: int) -> None:
    class Raw(Module):
        def training_step(self, x: Tensor) -> None:
            optimizer: Any = self.optimizers()
            optimizer.zero_grad()
            output = self.get_submodule("expert")(x)
            cached = output.detach().requires_grad_()
            self.manual_backward(self.get_submodule("trunk")(cached).square().mean())
            output.backward(cached.grad)
            optimizer.step()

    module = Raw(MeshExperts())
    module.automatic_optimization = False
    make_trainer().fit(module, loader(rank))
    assert (
        module.exchange.all_gather(module.get_parameter("expert.0.bias"), axis="data")
        .unique()
        .numel()
        == 3
    )


@pytest.mark.slow
@pytest.mark.ranks(2, 4, timeout=100)
def test_second_backward_pass_in_a_hook_is_averaged(rank: int, world_size: int) -> None:
    class Caching(Module):
        def training_step(self, x: Tensor) -> Any:
            self.features = self.get_submodule("trunk")(x)
            self.cached = self.features.detach().requires_grad_()
            return self.get_submodule("expert")(self.cached).square().mean()

        def on_after_backward(self) -> None:
            self.features.backward(self.cached.grad)

    module = Caching(jobs_for(world_size)[0])
    make_trainer().fit(module, loader(rank))
    assert module.exchange.consensus_distance(module.get_submodule("trunk")) == 0
    assert not torch.equal(module.get_parameter("trunk.weight"), linear(0).weight)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_another_model_can_reuse_rank_local_modules_after_the_run(rank: int) -> None:
    module = Module(EXPERTS)
    make_trainer().fit(module, loader(rank))
    bias = module.get_parameter("expert.0.bias")
    bias.grad = None
    bias.sum().backward()
    assert_same(bias.grad, torch.ones_like(bias))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_own_loop_after_fit_needs_rank_local_again(rank: int) -> None:
    class Callable(Module):
        forward = Module.training_step

    job = JOBS["classes"]
    module = Callable(job)
    make_trainer(limit_train_batches=0).fit(module, loader(rank))
    with pytest.raises(ContextError, match="call rank_local on it again"):
        nn.parallel.DistributedDataParallel(module)(batches(rank)[0])
    job.mark(module, module.exchange)
    wrapped = nn.parallel.DistributedDataParallel(module)
    wrapped(batches(rank)[0]).backward()
    expected = Reference(job, 2)
    job.mean_loss(expected.models, expected.steps[0]).backward()
    assert_same(
        module.get_parameter("weight").grad, expected.models[rank].get_parameter("weight").grad
    )


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_trained_replicas_are_not_synchronized_again(rank: int) -> None:
    module = Module(JOBS["gossip"], marked=False, shard=(rank, 2))
    independent_replicas(module, module.exchange, init_sync=True)
    make_trainer().fit(module, loader(rank))
    best = {key: x.clone() for key, x in module.state_dict().items()}
    module.load_state_dict(best)
    make_trainer().validate(module, loader(rank))
    assert_same(module.state_dict(), best)


@pytest.mark.slow
@pytest.mark.ranks(2, 3, timeout=100)
@pytest.mark.parametrize("placeholder", ["constant", "times zero"])
def test_pipeline_whose_loss_is_on_one_rank_warns(
    placeholder: str, rank: int, world_size: int
) -> None:
    class LastLoss(Stages):
        def loss(self, model: Any, x: Tensor, exchange: Exchange) -> Tensor:
            loss = self.last_loss(model, x, exchange)
            if rank == world_size - 1:
                return loss
            return x.new_ones(()) if placeholder == "constant" else 0 * loss

    with library_warnings() as messages:
        make_trainer().fit(Module(LastLoss()), loader(rank))
    assert len(messages) == (rank < world_size - 1)
    assert all("exchange.all_reduce(own_loss)" in advice_for(message) for message in messages)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_initial_weights_of_replicas(rank: int, tmp_path: Path) -> None:
    def start(init_sync: bool | None, ckpt_path: Path | None = None) -> tuple[Any, Tensor]:
        module = Module(JOBS["gossip"], marked=False, shard=(rank, 2))
        independent_replicas(module, module.exchange, init_sync=init_sync)
        trainer = make_trainer()
        trainer.validate(module, loader(rank), ckpt_path=ckpt_path)
        return trainer, module.get_parameter("net.0.bias")

    torch.manual_seed(2**40 + rank)  # An unseeded process has such a seed.
    with pytest.raises(ArgumentError, match="Pass init_sync=True"):
        start(None)
    trainer, _ = start(False)
    trainer.save_checkpoint(tmp_path / "start.ckpt")
    assert_same(start(False)[1], linear(rank).bias)
    assert_same(start(True)[1], linear(0).bias)
    assert_same(start(True, tmp_path / "start.ckpt")[1], linear(rank).bias)
    torch.manual_seed(rank)
    assert_same(start(None)[1], linear(rank).bias)


@pytest.mark.ranks(2, timeout=100)
@pytest.mark.filterwarnings("ignore:fit. DDP will overwrite")
def test_gossip_without_rank_local_raises(rank: int) -> None:
    with pytest.raises(Exception, match=r"DDP averages .* Call independent_replicas"):
        make_trainer().fit(Module(JOBS["gossip"], marked=False), loader(rank))


@pytest.mark.ranks(2, timeout=100)
@pytest.mark.filterwarnings("ignore:fit. DDP will overwrite")
def test_rejections(rank: int) -> None:
    def fit(module: Any, **options: Any) -> None:
        make_trainer(**options).fit(module, loader(rank))

    class Late(Module):
        def on_fit_start(self) -> None:
            rank_local(self, self.exchange, "expert", samples="split")

    with pytest.raises(ContextError, match="Call rank_local in __init__ or setup"):
        fit(Late(EXPERTS, marked=False))
    module = Module(EXPERTS, marked=False)
    rank_local(module, module.exchange, "exprt", samples="split")
    with pytest.raises(ArgumentError, match=r"matching \['exprt'\].*\['expert', 'trunk'\]"):
        fit(module)
    with pytest.raises(ArgumentError, match="Pass all the names in a single call"):
        rank_local(module, module.exchange, "expert", samples="split")
    module = Module(EXPERTS, shard=(rank, 2))
    module.add_module(f"forgotten{rank}", linear(0))
    with pytest.raises(
        ExchangeMismatch, match=r"only some ranks have forgotten0\.bias of shape \(3,\)"
    ):
        fit(module)
    with pytest.raises(ArgumentError, match=r'the paths of submodules, e\.g\. "model\.expert"'):
        rank_local(module.get_submodule("trunk"), module.exchange, "bias", samples="split")
    with pytest.raises(ContextError, match=r"With a Trainer, use LightningAdapter\(self\)"):
        rank_local(pl.LightningModule(), Exchange(Ring, RawDDPAdapter()), "expert", samples="split")
    with pytest.raises(ArgumentError, match="sync_batchnorm=False"):
        fit(Module(EXPERTS), sync_batchnorm=True)
    module = Module(EXPERTS)
    vars(module)["configure_optimizers"] = lambda: torch.optim.LBFGS(module.parameters())
    with pytest.raises(ContextError, match="LBFGS needs the same parameters on all ranks"):
        fit(module)


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_model_parallel_strategy_is_rejected(rank: int) -> None:
    strategy = strategies.ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)
    with pytest.raises(ContextError, match=r"ModelParallelStrategy would wrap.*experts-with-fsdp2"):
        make_trainer(strategy=strategy).fit(Module(EXPERTS), loader(rank))


def check_main_process(start_method: Any, job: Experts, shard: Any, folder: Path) -> None:
    def make(devices: int = 2) -> pl.Trainer:
        return pl.Trainer(
            accelerator="cpu",
            devices=devices,
            strategy=RankLocalStrategy(start_method=start_method) if devices > 1 else "auto",
            precision="64-true",
            max_epochs=1,
            default_root_dir=folder,
            logger=False,
            use_distributed_sampler=False,
            enable_progress_bar=False,
        )

    module = Spawned(job, shard=shard)
    trainer = make()
    trainer.fit(module)
    path = folder / f"{type(job).__name__}.ckpt"
    trainer.save_checkpoint(path)
    results = [trainer.test(module)]
    if start_method == "fork":
        results.append(trainer.test(Spawned(job, shard=shard), ckpt_path="best"))
        results.append(make().test(Spawned(job, shard=shard), ckpt_path=path))
    if start_method == "fork" and shard is not None:
        with pytest.raises(Exception, match="each of 2 shards, but this run has 3"):
            make(3).test(module)
        with pytest.raises(Exception, match="cannot run the sharded model on its own"):
            make(1).test(module)
        results.append(make().test(module))
        with torch.no_grad():
            module.get_parameter("expert.0.bias").zero_()
        assert not module.state_dict()["expert.0.bias"]["by_shard"][0].any()
    expected = Reference(job, 2).fit()  # A fork cannot follow a backward pass.
    for (result,) in results:
        assert result["loss"] == pytest.approx(expected.test_loss().item(), abs=1e-12)
    saved = [checkpoint["state_dict"] for checkpoint in read_checkpoint(path)]
    if isinstance(job, Stages):  # Their names differ, so the file has the whole model.
        assert_same(saved, [expected.state(0) | expected.state(1)])
    else:
        assert_same(saved, [expected.state(0), expected.state(1)])


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=280)
@pytest.mark.parametrize("job", ["experts", "stages"])
def test_forked_ranks_return_all_shards_to_the_main_process(job: str, tmp_path: Path) -> None:
    """The stages are created in the ranks, so the main process has no attribute for them."""
    if job == "experts":
        check_main_process("fork", SpawnedExperts(), (0, 2), tmp_path)
    else:
        check_main_process("fork", JOBS["stages"], None, tmp_path)


class Sliced(pl.LightningModule):
    """Each rank has two elements of ``weight``, and rank r lowers them by r + 1 in each step."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.full((2,), 10.0))
        self.exchange = Exchange(Ring, LightningAdapter(self))
        rank_local(self, self.exchange, "weight", samples="own", dims={"weight": 0})

    def forward(self) -> Tensor:
        return self.exchange.all_gather(self.weight)

    def training_step(self, _batch: object) -> Tensor:
        return self.exchange.size * (self.global_rank + 1) * self.weight.sum()

    def train_dataloader(self) -> list[int]:
        return [0]

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=1)


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=100)
def test_forked_ranks_continue_with_their_slices() -> None:
    module = Sliced()
    for _ in range(2):
        options: Any = {"accelerator": "cpu", "devices": 2, "barebones": True, "max_epochs": 1}
        pl.Trainer(strategy=RankLocalStrategy(start_method="fork"), **options).fit(module)
    assert module.state_dict()["weight"].tolist() == [8, 8, 6, 6]


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=60)
def test_trained_module_may_teach_another_but_not_be_inside_it() -> None:
    teacher = Sliced()
    trainer = make_trainer(precision="32-true")
    trainer.fit(teacher)

    class Student(pl.LightningModule):
        def test_step(self, *_: object) -> None:
            assert teacher().tolist() == [9, 9, 8, 8]

    student = Student()
    trainer.test(student, [[0]])
    student.teacher = teacher
    with pytest.raises(ContextError, match="on the outer LightningModule instead"):
        trainer.test(student, [[0]])


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=100)
def test_forked_ranks_reject_rank_local_unless_the_main_process_called_it() -> None:
    class Late(Spawned):
        def setup(self, stage: str) -> None:  # noqa: ARG002
            rank_local(self, self.exchange, "expert", samples="split")

    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=RankLocalStrategy(start_method="fork"),
        barebones=True,
    )
    with pytest.raises(Exception, match="Call rank_local in __init__, even if you create"):
        trainer.fit(Late(EXPERTS, marked=False))


@pytest.mark.matrix
@pytest.mark.ranks(1, backend=None, timeout=280)
def test_spawned_ranks_return_all_shards_to_the_main_process(tmp_path: Path) -> None:
    check_main_process("spawn", SpawnedExperts(), (0, 2), tmp_path)
