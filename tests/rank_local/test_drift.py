"""Tests for tensors that differ across ranks although they weren't passed to ``rank_local``."""

from __future__ import annotations

import copy
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter, RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, rank_local, read_checkpoint
from collectives.errors import ExchangeMismatch
from collectives.testing import simulate
from tests.support.rank_local_jobs import (
    CLIP,
    EXPERTS,
    Module,
    Net,
    Reference,
    adam,
    assert_same,
    batches,
    linear,
    loader,
    make_fabric,
    make_trainer,
    random,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning", "ignore:::lightning_fabric")

CLIPPING = r"differ across ranks \(trunk\..*PyTorch's clip_grad_norm_"


# ---- clipping ------------------------------------------------------------------------------------


class Clipping(Module):
    first_clipped_step = 0

    def on_before_optimizer_step(self, _optimizer: object) -> None:
        if self.global_step >= self.first_clipped_step:
            nn.utils.clip_grad_norm_(self.parameters(), CLIP)


@pytest.mark.ranks(3, timeout=100)
def test_trainer_rejects_clipping_by_one_ranks_norm(rank: int) -> None:
    trainer = make_trainer()
    with pytest.raises(ExchangeMismatch, match=CLIPPING):
        trainer.fit(Clipping(EXPERTS), loader(rank))
    assert trainer.global_step == 1
    module = Module(EXPERTS)
    make_trainer(gradient_clip_val=CLIP).fit(module, loader(rank))
    assert_same(module.state_dict(), Reference(EXPERTS, 3, clip=CLIP).fit().state(rank))


@pytest.mark.ranks(3, timeout=100)
def test_fabric_rejects_clipping_by_one_ranks_norm(rank: int) -> None:
    def train(steps: int, *, follows_hint: bool) -> Net:
        fabric = make_fabric(precision="64-true")
        fabric.launch()
        model = Net(EXPERTS, Exchange(Ring, FabricAdapter(fabric)))
        EXPERTS.mark(model, model.exchange)
        wrapped, optimizer = fabric.setup(model, adam(model.parameters()))
        for x in batches(rank)[:steps]:
            fabric.backward(wrapped(x))
            if follows_hint:
                fabric.clip_gradients(wrapped, optimizer, max_norm=CLIP)
            else:
                nn.utils.clip_grad_norm_(model.parameters(), CLIP)
            optimizer.step()
            optimizer.zero_grad()
        return model

    with pytest.raises(ExchangeMismatch, match=CLIPPING):
        train(2, follows_hint=False)
    expected = Reference(EXPERTS, 3, clip=CLIP).fit().state(rank)
    assert_same(train(4, follows_hint=True).state_dict(), expected)


@pytest.mark.ranks(2, timeout=100)
def test_clipping_that_keeps_the_ranks_in_sync_runs(rank: int) -> None:
    model = Net(EXPERTS, Exchange(Ring, RawDDPAdapter()))
    EXPERTS.mark(model, model.exchange)
    wrapped = DistributedDataParallel(model)
    optimizer = adam(model.parameters())
    for x in batches(rank):
        wrapped(x).backward()
        nn.utils.clip_grad_norm_(model.get_submodule("trunk").parameters(), CLIP)
        nn.utils.clip_grad_value_(model.parameters(), CLIP)
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.ranks(2, timeout=100)
def test_clipping_by_one_ranks_norm_raises_with_accumulation(rank):
    trainer = make_trainer(accumulate_grad_batches=2)
    with pytest.raises(ExchangeMismatch, match=CLIPPING):
        trainer.fit(Clipping(EXPERTS), loader(rank))
    assert trainer.global_step == 1


# ---- temporary perturbations ---------------------------------------------------------------------


def sharpness_aware_pass(net, forward, no_sync=nullcontext, *, restores=True):
    """Add the gradient at a point that's uphill on this rank's batch."""
    with no_sync():
        forward().backward()
    original = copy.deepcopy(net.state_dict())
    with torch.no_grad():
        for x in net.parameters():
            x.add_(0.05 * x.grad.sign())
    net.zero_grad()
    forward().backward()
    if restores:
        net.load_state_dict(original)


def train_sharpness_aware(rank, shards, **options):
    net = nn.Sequential(linear(0), linear(1 + rank % shards))
    grid = Exchange(Mesh((-1, shards), axes=("data", "expert")), RawDDPAdapter())
    rank_local(net, grid, "1", samples="split", axis="expert")
    ddp = DistributedDataParallel(net)
    optimizer = adam(net.parameters())
    for x in batches(rank):
        sharpness_aware_pass(net, lambda x=x: ddp(x).square().mean(), ddp.no_sync, **options)
        optimizer.step()
        optimizer.zero_grad()
    return net


@pytest.mark.ranks(3, timeout=100)
@pytest.mark.parametrize("shards", [3, 1])
def test_sharpness_aware_minimization_matches_a_single_process(shards, rank):
    trunk = linear(0)
    experts = [linear(1 + i) for i in range(shards)]
    nets = nn.ModuleList(nn.Sequential(trunk, experts[i % shards]) for i in range(3))
    optimizer = adam(nets.parameters())
    for xs in zip(*map(batches, range(3)), strict=True):
        means = dict.fromkeys(nets.parameters(), 0)
        for net, x in zip(nets, xs, strict=True):
            net.zero_grad()
            sharpness_aware_pass(net, lambda net=net, x=x: net(x).square().mean())
            for parameter in net.parameters():
                means[parameter] += parameter.grad / 3
        for parameter, mean in means.items():
            parameter.grad = mean
        optimizer.step()
    assert_same(train_sharpness_aware(rank, shards).state_dict(), nets[rank].state_dict())


@pytest.mark.ranks(2, timeout=100)
def test_perturbation_that_is_not_undone_raises(rank):
    with pytest.raises(ExchangeMismatch, match="the shared parameters differ across ranks"):
        train_sharpness_aware(rank, 2, restores=False)


# ---- moving averages -----------------------------------------------------------------------------


class Averaged(pl.LightningModule):
    def __init__(self, seed: int, *names: str, is_frozen: bool = True) -> None:
        super().__init__()
        self.net = nn.ModuleDict({"trunk": linear(0), "expert": linear(seed)})
        self.ema = copy.deepcopy(self.net).requires_grad_(not is_frozen)
        self.exchange = Exchange(Ring, LightningAdapter(self), timeout=60)
        rank_local(self, self.exchange, *names, samples="split")

    def training_step(self, x: Tensor) -> Any:
        return own_loss(self.net, x)

    def on_train_batch_end(self, *_: object) -> None:
        update(self.ema, self.net)

    def configure_optimizers(self) -> Any:
        return adam(self.net.parameters())


def own_loss(net: Any, x: Tensor) -> Any:
    return net["expert"](net["trunk"](x)).square().mean()


@torch.no_grad()
def update(average: nn.Module, net: nn.Module) -> None:
    for mean, x in zip(average.parameters(), net.parameters(), strict=True):
        mean.lerp_(x, 0.01)


@pytest.mark.sample("ranks=2-True")
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("is_frozen", [True, False])
def test_unmarked_average_of_a_shard_raises(is_frozen: bool, rank: int) -> None:
    # If the experts start out equal, the average only differs after the first step.
    for seed, steps in [(1 + rank, 0), (1, 1)]:
        trainer = make_trainer(strategy=RankLocalStrategy(find_unused_parameters=not is_frozen))
        with pytest.raises(
            ExchangeMismatch, match=r"expert\.bias.*add only 'ema.expert' to"
        ) as caught:
            trainer.fit(Averaged(seed, "net.expert", is_frozen=is_frozen), loader(rank))
        assert "clip" not in str(caught.value)
        assert trainer.global_step == steps


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=100)
def test_marked_average_matches_a_single_process(rank: int, tmp_path: Path) -> None:
    trainer = make_trainer()
    trainer.fit(Averaged(1 + rank, "net.expert", "ema.expert"), loader(rank))
    trainer.save_checkpoint(tmp_path / "a")

    trunk = linear(0)
    nets = nn.ModuleList(nn.ModuleDict({"trunk": trunk, "expert": linear(i)}) for i in (1, 2, 3))
    averages = copy.deepcopy(nets)
    optimizer = adam(nets.parameters())
    for xs in zip(*map(batches, range(3)), strict=True):
        optimizer.zero_grad()
        (sum(map(own_loss, nets, xs)) / 3).backward()
        optimizer.step()
        update(averages, nets)
    saved = read_checkpoint(tmp_path / "a")[rank]["state_dict"]
    for name, x in averages[rank].state_dict().items():
        assert_same(saved[f"ema.{name}"], x)


def averaged_table(rows):
    net = nn.ModuleDict({"trunk": linear(0), "table": nn.Embedding.from_pretrained(rows)})
    return nn.ModuleDict({"net": net, "ema": copy.deepcopy(net).requires_grad_(False)})


def test_following_the_hints_for_an_average_gives_a_file_for_a_single_process(tmp_path):
    def step(model, *, updates=True):
        for x in model.net.parameters():
            x.data += x.data.sin() + 1
        if updates:
            update(model.ema, model.net)

    def program(adapter):
        def run(rows, *names, updates=True):
            model = averaged_table(rows.clone())
            dims = dict.fromkeys(names, 0)
            local_params = rank_local(model, ring, *names, samples="own", dims=dims)
            step(model, updates=updates)
            local_params.save(tmp_path / "a", {"model": model})

        ring = Exchange(Ring, adapter)
        rows = random(ring.rank, 2, 3)
        with pytest.raises(ExchangeMismatch, match=r"add only 'ema.table' to .* and to dims="):
            run(rows, "net.table")
        with pytest.raises(ExchangeMismatch, match=r"of 3\)\. If only some ranks update them"):
            run(rows, "net.table", "ema.table", updates=ring.rank == 0)
        run(rows, "net.table", "ema.table")
        return rows

    expected = averaged_table(torch.cat(simulate(3, program)))
    step(expected)
    loaded = averaged_table(torch.zeros(6, 3).double())
    loaded.load_state_dict(torch.load(tmp_path / "a")["model"])
    assert_same(loaded.state_dict(), expected.state_dict())


def test_hint_names_a_copy_that_is_not_named_like_the_original():
    def program(adapter):
        model = nn.ModuleDict({"expert": linear(adapter.rank)})
        model.slow = copy.deepcopy(model.expert).requires_grad_(False)
        with pytest.raises(ExchangeMismatch, match=r"add only 'slow.bias', 'slow.weight' to"):
            rank_local(model, Exchange(Ring, adapter), "expert", samples="own")

    simulate(2, program)


def test_frozen_teacher_may_rely_on_the_broadcast() -> None:
    def program(adapter: Adapter) -> Any:
        teacher = linear(5 + adapter.rank).requires_grad_(False)
        model = nn.ModuleDict({"expert": linear(adapter.rank), "teacher": teacher})
        rank_local(model, Exchange(Ring, adapter), "expert", samples="own")
        return teacher.state_dict()

    assert_same(simulate(3, program), [linear(5).state_dict()] * 3)


# ---- buffers -------------------------------------------------------------------------------------


def test_unmarked_buffer_that_differs_raises() -> None:
    def program(adapter: Adapter) -> None:
        def mark(seed: int, *names: str) -> Tensor:
            model = linear(0)
            model.register_buffer("classes", random(seed, 2))
            rank_local(model, Exchange(Ring, adapter), "weight", "bias", *names, samples="own")
            return model.get_buffer("classes")

        with pytest.raises(
            ExchangeMismatch, match=r"buffers classes differ[^.]*\. [^.]* same seed"
        ):
            mark(adapter.rank)
        assert_same(mark(adapter.rank, "classes"), random(adapter.rank, 2))
        assert_same(mark(0), random(0, 2))

    simulate(3, program)


def test_seeding_a_random_buffer_gives_a_file_for_a_single_process(tmp_path):
    def build(rows):
        model = nn.Embedding.from_pretrained(rows)
        generator = torch.Generator().manual_seed(0)
        model.register_buffer("projection", torch.randn(3, generator=generator))
        return model

    def program(adapter):
        model = build(random(0, 5, 3).tensor_split(3)[adapter.rank])
        ring = Exchange(Ring, adapter)
        local_params = rank_local(model, ring, "weight", samples="own", dims={"weight": 0})
        local_params.save(tmp_path / "a", {"model": model})

    simulate(3, program)
    assert_same(torch.load(tmp_path / "a")["model"], build(random(0, 5, 3)).state_dict())


# ---- saving --------------------------------------------------------------------------------------


def marked_layer(adapter: Adapter) -> tuple[nn.Linear, Any]:
    model = linear(0).float()
    return model, rank_local(model, Exchange(Ring, adapter), "bias", samples="own")


def test_rounding_errors_are_not_drift(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> None:
        model, local_params = marked_layer(adapter)
        model.weight.data *= 1 + adapter.rank * torch.finfo(torch.float32).eps
        if adapter.rank == 0:  # Nothing is lost if only rank 0 has a parameter.
            model.add_module("average", linear(1))
        local_params.save(tmp_path / "a", {"model": model})

    simulate(3, program)


def test_parameter_that_rank_0_lacks_raises_after_saving(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> None:
        model, local_params = marked_layer(adapter)
        if adapter.rank == 2:
            model.add_module("average", linear(1))
        with pytest.raises(ExchangeMismatch, match=r"average\.bias.* was saved with only rank 0's"):
            local_params.save(tmp_path / "a", {"model": model})

    simulate(3, program)
    assert_same(read_checkpoint(tmp_path / "a")[0]["model"], linear(0).float().state_dict())


def test_saving_after_an_exception_does_not_raise_another_one(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> None:
        model, local_params = marked_layer(adapter)
        try:
            model.weight.data += 1 / (1 - adapter.rank)  # Only rank 0 finishes this step.
        except ZeroDivisionError:
            local_params.save(tmp_path / "a", {"model": model})
        else:
            local_params.save(tmp_path / "a", {"model": model})

    with pytest.warns(UserWarning, match="was saved with only rank 0's values"):
        simulate(2, program)


# ---- healthy models ------------------------------------------------------------------------------


def test_shared_layers_may_resemble_an_expert_or_have_spectral_norm() -> None:
    def program(adapter: Adapter) -> list[str]:
        ring = Exchange(Ring, adapter)
        model = nn.Module()
        model.stem = nn.Sequential(nn.Linear(2, 2), nn.LayerNorm(2))
        nn.utils.parametrizations.spectral_norm(model.stem[0])
        model.experts = nn.ModuleDict({str(ring.rank): nn.LayerNorm(2)})
        rank_local(model, ring, f"experts.{ring.rank}", samples="own")
        return [name for name in model.state_dict() if name.startswith("experts")]

    assert simulate(2, program) == [[f"experts.{r}.weight", f"experts.{r}.bias"] for r in range(2)]


@pytest.mark.ranks(2, timeout=60)
def test_ddp_join_allows_uneven_inputs(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter(), timeout=20)
    model = nn.Sequential(nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False))
    nn.init.ones_(model[1].weight)  # type: ignore[arg-type]
    rank_local(model, ring, "1", samples="own")
    ddp = DistributedDataParallel(model)
    with ddp.join():
        for _ in range(3 + rank):
            ddp.zero_grad()
            ddp(torch.ones(1)).backward()
    assert model[0].weight.grad == [1, 0.5][rank]
