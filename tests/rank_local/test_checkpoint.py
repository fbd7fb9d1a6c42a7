"""A model with per-rank weights saves the same checkpoint as its single-process equivalent."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable
from fractions import Fraction
from functools import partial
from pathlib import Path
from pickle import UnpicklingError
from typing import Any
from unittest import mock

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import callbacks
from lightning.pytorch.loggers.utilities import _scan_checkpoints  # W&B and MLflow upload these.
from lightning.pytorch.plugins.io import AsyncCheckpointIO, CheckpointIO, TorchCheckpointIO
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.utils.data import DataLoader

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter, RankLocalMixin
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Adapter,
    Exchange,
    Mesh,
    RankLocalParameters,
    Ring,
    independent_replicas,
    rank_local,
    read_checkpoint,
)
from collectives.errors import ArgumentError, CheckpointError, PeerLost
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.checkpoint_models import Mixture, PlainMixture, local_batches, mark, marked_layer
from tests.support.rank_local_jobs import (
    CLIP,
    EXPERTS,
    JOBS,
    Module,
    Reference,
    adam,
    assert_same,
    library_warnings,
    linear,
    loader,
    make_fabric,
    make_trainer,
)
from tests.support.systems import needs_linux

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")

LAYOUTS = [(1, 2), (1, 3), (2, 2)]  # The numbers of replicas and of shards.


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


# ---- from 2 to 3 to 2 x 2 ranks, and then to one process -----------------------------------------


def in_single_process(kind: str, epochs: int) -> tuple[PlainMixture, Any, dict[str, Tensor]]:
    """Return the model, its optimizer and the moving average of its weights."""
    model = PlainMixture(kind)
    optimizer = adam(model.parameters())
    average: dict[str, Tensor] = {}
    for x in local_batches(0, 1) * epochs:
        optimizer.zero_grad()
        model(x).backward()
        assert nn.utils.clip_grad_norm_(model.parameters(), CLIP) > CLIP
        optimizer.step()
        average = {key: (average.get(key, x) + x) / 2 for key, x in model.state_dict().items()}
    return model, optimizer, average


def on_each_layout(rank: int, folder: Path, train: Callable[..., None]) -> None:
    """Run ``train(layout, epoch)`` in a new job for each layout. Ranks that it lacks sit it out."""
    for epoch, layout in enumerate(LAYOUTS):
        size = layout[0] * layout[1]
        if rank < size:
            os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size))
            url = f"file://{folder}/store{epoch}"
            dist.init_process_group("gloo", url, rank=rank, world_size=size)
            train(layout, epoch)
            dist.barrier()
            dist.destroy_process_group()


@pytest.mark.slow
@pytest.mark.ranks(4, backend=None, timeout=200)
@pytest.mark.parametrize("kind", ["slices", "names"])
def test_trainer_moves_between_layouts(kind: str, rank: int, tmp_path: Path) -> None:
    def train(layout: tuple[int, int], epoch: int) -> None:
        saver = callbacks.ModelCheckpoint(tmp_path / "run", "{epoch}", save_top_k=-1)
        hooks = [callbacks.EMAWeightAveraging(decay=0.5)]
        trainer = make_trainer(
            callbacks=[*hooks, saver],
            enable_checkpointing=True,
            gradient_clip_val=CLIP,
            max_epochs=epoch + 1,
        )
        previous = tmp_path / f"run/epoch={epoch - 1}.ckpt" if epoch else None
        batches: Any = local_batches(rank, dist.get_world_size())
        with library_warnings() as messages:
            trainer.fit(Mixture(kind, layout), DataLoader(batches, None), ckpt_path=previous)
        assert messages == []
        again = Mixture.load_from_checkpoint(saver.best_model_path, layout=layout)
        assert_same(again.state_dict(), trainer.lightning_module.state_dict())
        assert [path for _, path, *_ in _scan_checkpoints(saver, {})] == [saver.best_model_path]

    on_each_layout(rank, tmp_path, train)
    path = tmp_path / "run/epoch=2.ckpt"
    loaded = Mixture.load_from_checkpoint(path, weights_only=True)
    _, _, average = in_single_process(kind, 3)
    assert_same(loaded.state_dict(), average)
    assert loaded.hparams["experts"] == 5


def train_in_a_loop(kind: str, runtime: str, path: Path, layout: Any, epoch: int) -> None:
    rank = dist.get_rank()
    fabric = make_fabric() if runtime == "Fabric" else None
    model = PlainMixture(kind, rank % layout[1], layout[1])
    adapter: Any = RawDDPAdapter()
    if fabric is not None:
        fabric.launch()
        adapter = FabricAdapter(fabric)
    model.exchange = Exchange(Mesh(layout, axes=("data", "expert")), adapter)
    local_params = mark(model, kind)
    optimizer = adam(model.parameters())
    owner: Any = fabric or local_params
    wrapped = nn.parallel.DistributedDataParallel(model) if fabric is None else fabric.setup(model)
    state = {"model": model, "optimizer": optimizer}
    if epoch:
        owner.load(path, state)
    for x in local_batches(rank, dist.get_world_size()):
        optimizer.zero_grad()
        wrapped(x).backward()
        local_params.clip_grad_norm_(model.parameters(), CLIP)
        optimizer.step()
    owner.save(path, state)


@pytest.mark.sample("ranks=4-plain-names")
@pytest.mark.ranks(4, backend=None, timeout=200)
@pytest.mark.parametrize("kind", ["slices", "names"])
@pytest.mark.parametrize("runtime", ["Fabric", "plain"])
def test_loops_move_between_layouts(runtime: str, kind: str, rank: int, tmp_path: Path) -> None:
    """Without this library, the file then serves a model and an optimizer in one process."""
    path = tmp_path / "last.ckpt"
    on_each_layout(rank, tmp_path, partial(train_in_a_loop, kind, runtime, path))
    checkpoint = torch.load(path, weights_only=True)
    assert list(checkpoint) == ["model", "optimizer"]
    model = PlainMixture(kind)
    optimizer = adam(model.parameters())
    model.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
    expected, expected_optimizer, _ = in_single_process(kind, 3)
    assert_same(model.state_dict(), expected.state_dict())
    assert_same(optimizer.state_dict()["state"], expected_optimizer.state_dict()["state"])


def test_file_of_single_process_is_divided_among_the_ranks(tmp_path: Path) -> None:
    whole, optimizer, _ = in_single_process("slices", 1)
    torch.save({"model": whole.state_dict(), "optimizer": optimizer.state_dict()}, tmp_path / "a")

    def program(adapter: Any) -> Any:
        model = PlainMixture("slices", adapter.rank, 3)
        model.exchange = Exchange(Mesh((1, 3), axes=("data", "expert")), adapter)
        own = adam(model.parameters())
        mark(model, "slices").load(tmp_path / "a", {"model": model, "optimizer": own})
        return model.experts, own.state[model.experts]["exp_avg"]

    experts, moments = zip(*simulate(3, program), strict=True)
    assert_same(torch.cat(experts), whole.experts)
    assert_same(torch.cat(moments), optimizer.state[whole.experts]["exp_avg"])


# ---- what is stored by shard, or by rank ---------------------------------------------------------


@pytest.mark.slow
@pytest.mark.ranks(2, 3, timeout=100)
@pytest.mark.parametrize("weights_only", [False, True])
def test_model_checkpoint_whose_name_has_a_ranks_own_metric(
    weights_only: bool, rank: int, world_size: int, tmp_path: Path
) -> None:
    saver = callbacks.ModelCheckpoint(
        tmp_path, "{epoch}-{own}", monitor="own", save_last="link", save_weights_only=weights_only
    )
    trainer = make_trainer(max_epochs=2, callbacks=saver, enable_checkpointing=True)
    trainer.fit(Module(EXPERTS), loader(rank), loader(rank))
    dist.barrier()
    assert names(tmp_path) == ["epoch=1-own=-1.0.ckpt", "last.ckpt"]
    expected = Reference(EXPERTS, world_size).fit(2).state(rank)
    for path in ("best", "last"):
        module = Module(EXPERTS)
        trainer.test(module, loader(rank), ckpt_path=path)
        assert_same(module.state_dict(), expected)


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=100)
def test_single_process_reads_all_shards(rank: int, tmp_path: Path) -> None:
    for name in ("experts", "gossip"):
        saver = callbacks.ModelCheckpoint(tmp_path / name, "last")
        options = {"callbacks": saver, "enable_checkpointing": True}
        trainer = make_trainer(precision_plugin=AsyncCheckpointIO(), **options)
        trainer.fit(Module(JOBS[name]), loader(rank))
        dist.barrier()
        expected = Reference(JOBS[name], 3).fit()
        saved = read_checkpoint(tmp_path / name / "last.ckpt")
        assert len(saved) == 3
        for other, checkpoint in enumerate(saved):
            assert_same(checkpoint["state_dict"], expected.state(other))
            parameters = expected.models[other].named_parameters()
            states = {key: expected.optimizer.state[x] for key, x in parameters}
            assert_same(checkpoint["optimizer_states"][0]["state"], states)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_shared_weights_and_their_optimizer_state_are_saved_once(rank: int, tmp_path: Path) -> None:
    module = Module(EXPERTS, shard=(rank, 2))
    module.trunk = nn.Sequential(nn.Linear(3, 20000), nn.Linear(20000, 3)).double()
    trainer = make_trainer()
    trainer.fit(module, loader(rank))
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    with_moments = 3 * sum(x.nbytes for x in module.trunk.parameters())
    assert with_moments < (tmp_path / "last.ckpt").stat().st_size < 1.01 * with_moments


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_load_from_checkpoint_does_not_mistake_a_shard_for_the_full_model(
    rank: int, tmp_path: Path
) -> None:
    def load(name: str, shard: int = 0) -> dict[str, Tensor]:
        options: dict[str, Any] = {"job": JOBS[name], "shard": (shard, 2), "strict": False}
        return Module.load_from_checkpoint(tmp_path / name, **options).state_dict()

    for name in ("gossip", "experts"):
        trainer = make_trainer()
        trainer.fit(Module(JOBS[name]), loader(rank))
        trainer.save_checkpoint(tmp_path / name)
        assert_same(load(name, rank), Reference(JOBS[name], 2).fit().state(rank))
    dist.barrier()
    dist.destroy_process_group()

    with pytest.warns(UserWarning, match="2 independent replicas.* only the first"):
        replica = load("gossip")
    assert_same(replica, Reference(JOBS["gossip"], 2).fit().state(0))
    with pytest.raises(
        CheckpointError, match=r"a different expert\.0\.weight for each of 2 shards"
    ):
        load("experts")
    unmarked = Module(EXPERTS, marked=False, shard=(1, 2))
    with pytest.raises(RuntimeError, match=r"expected torch\.Tensor"):
        unmarked.load_state_dict(torch.load(tmp_path / "experts")["state_dict"], strict=False)
    second = Module(EXPERTS, shard=(1, 2))
    second.load_state_dict(read_checkpoint(tmp_path / "experts")[1]["state_dict"])
    assert_same(second.state_dict(), Reference(EXPERTS, 2).fit().state(1))


def save_layer(adapter: Adapter, path: Path | str, value: float = 1.0, **options: Any) -> None:
    model, local_params = marked_layer(adapter, value, **options)
    local_params.save(path, {"model": model})


def saved_biases(path: Path | str) -> list[float]:
    return [checkpoint["model"]["bias"].item() for checkpoint in read_checkpoint(path)]


SLICED: Any = {"dims": {"bias": 0}}


@pytest.mark.parametrize(
    ("saved", "size", "loading", "message"),
    [
        ({}, 3, {}, "a different bias for each of 2 shards, but this run has 3"),
        ({}, 1, {}, "a different bias for each of 2 shards, but this run has 1"),
        ({}, 2, {"name": "weight", "dims": {"weight": 0}}, "add up to 2 along dim 0"),
        (
            {"name": "*"},
            2,
            {},
            "a different weight for each of 2 shards, but it isn't rank-local",
        ),
        (SLICED, 3, SLICED, r"bias has shape \(2,\) in the checkpoint, .* add up to 3"),
        (
            SLICED,
            2,
            {"rows": 2},
            "the checkpoint has a single bias, but 2 shards of this model have",
        ),
    ],
)
def test_checkpoints_that_do_not_fit_raise_on_all_ranks(
    saved: Any, size: int, loading: Any, message: str, tmp_path: Path
) -> None:
    def load(adapter: Adapter) -> None:
        model, local_params = marked_layer(adapter, **loading)
        with pytest.raises(CheckpointError, match=message):
            local_params.load(tmp_path / "last.ckpt", {"model": model})

    simulate(2, partial(save_layer, **saved), tmp_path / "last.ckpt")
    simulate(size, load)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_a_missing_expert_is_named(rank: int, tmp_path: Path) -> None:
    path = tmp_path / "last.ckpt"
    batches: Any = local_batches(rank, 2)
    trainer = make_trainer()
    trainer.fit(Mixture("names", (1, 2)), DataLoader(batches, None))
    trainer.save_checkpoint(path)
    if rank == 0:
        checkpoint = torch.load(path)
        del checkpoint["state_dict"]["experts.4"]
        torch.save(checkpoint, path)
    dist.barrier()
    with pytest.raises(RuntimeError, match=r"(?s)Missing key.*experts\.4"):
        make_trainer().fit(Mixture("names", (1, 2)), DataLoader(batches, None), ckpt_path=path)


@pytest.mark.parametrize(
    ("dims", "message"),
    [
        ({"bias": 1}, "cannot be concatenated along dim 1"),
        ({"weight": 0}, r"local .* matching \['weight'\]"),
    ],
)
def test_wrong_dims_are_rejected_before_training(dims: dict[str, int], message: str) -> None:
    with pytest.raises(ArgumentError, match=message):
        simulate(2, partial(marked_layer, dims=dims))


def test_other_state_returns_to_its_rank(tmp_path: Path) -> None:
    """The ranks differ in their optimizers, their learning rates and their place in the data."""
    path = tmp_path / "last.ckpt"

    def build(adapter: Any) -> tuple[RankLocalParameters, dict[str, Any]]:
        model, local_params = marked_layer(adapter)
        state = {"model": model, "first": adam([model.weight, model.bias])}
        if adapter.rank == 1:
            state |= {"first": adam([model.bias]), "second": adam([model.weight])}
        return local_params, state

    def program(adapter: Any) -> None:
        local_params, state = build(adapter)
        for x in state["model"].parameters():
            x.grad = x.detach().clone()
        for optimizer in list(state.values())[1:]:
            optimizer.step()
        state["first"].param_groups[0]["lr"] = 1 + adapter.rank
        local_params.save(path, {**state, "position": adapter.rank, "epoch": 3})
        local_params, resumed = build(adapter)
        assert local_params.load(path, resumed) == {"position": adapter.rank, "epoch": 3}
        for key, value in state.items():
            assert repr(resumed[key].state_dict()) == repr(value.state_dict())

    simulate(2, program)


def test_other_state_of_other_ranks_warns(tmp_path: Path) -> None:
    def program(adapter: Any, rows: int) -> Any:
        model, local_params = marked_layer(adapter, rows=rows, **SLICED)
        if adapter.size == 3:
            return local_params.load(tmp_path / "last.ckpt", {"model": model})
        return local_params.save(
            tmp_path / "last.ckpt", {"model": model, "seed": adapter.rank, "step": 1}
        )

    simulate(2, program, 3)
    with pytest.warns(UserWarning, match=r"\['seed'\] differed across the 2 ranks"):
        assert simulate(3, program, 2) == [{"seed": 0, "step": 1}] * 3


def test_submodules_and_averages_are_full_but_a_teacher_is_left_alone(tmp_path: Path) -> None:
    def program(adapter: Any) -> None:
        model = nn.Sequential(linear(adapter.rank))
        local_params = rank_local(model, Exchange(Ring, adapter), "0", samples="own", dims={"0": 0})
        state = {
            "layer": model[0],
            "average": torch.optim.swa_utils.AveragedModel(model),
            "teacher": nn.Sequential(linear(7)),
        }
        local_params.save(tmp_path / "last.ckpt", state)
        local_params.load(tmp_path / "last.ckpt", state)
        assert_same(model[0].bias, linear(adapter.rank).bias)

    simulate(2, program)
    saved = torch.load(tmp_path / "last.ckpt")
    whole = torch.cat([linear(0).bias, linear(1).bias])
    assert_same([saved["layer"]["bias"], saved["average"]["module.0.bias"]], [whole, whole])
    assert_same(saved["teacher"]["0.bias"], linear(7).bias)
    assert "by_rank" not in saved


def test_experts_that_take_turns_are_in_the_order_of_single_process(tmp_path: Path) -> None:
    def build(indices: range) -> tuple[nn.Module, torch.optim.Adam]:
        layers = [nn.ModuleDict({str(i): linear(i + seed) for i in indices}) for seed in (0, 30)]
        model = nn.Sequential(linear(20), *layers, linear(21))
        optimizer = adam(model.parameters())
        for x in model.parameters():
            x.grad = x.detach().clone()
        optimizer.step()
        return model, optimizer

    def program(adapter: Any) -> None:
        model, optimizer = build(range(adapter.rank, 12, 3))
        local_params = rank_local(model, Exchange(Ring, adapter), "1", "2", samples="own")
        local_params.save(tmp_path / "last.ckpt", {"optimizer": optimizer})

    simulate(3, program)
    model, expected = build(range(12))
    loaded = adam(model.parameters())
    loaded.load_state_dict(torch.load(tmp_path / "last.ckpt")["optimizer"])
    assert_same(loaded.state_dict()["state"], expected.state_dict()["state"])


def stepped_layers(layers: list[str], kept: list[str], *, has_groups: bool) -> tuple[Any, Any]:
    """Return a model with the kept layers, and an optimizer whose state tells them apart."""
    model = nn.ModuleDict({name: linear(layers.index(name)) for name in layers if name in kept})
    groups: Any = model.parameters()
    if has_groups:
        groups = [
            {"params": [getattr(x, key) for x in model.values()]} for key in ("weight", "bias")
        ]
    optimizer = adam(groups)
    for x in model.parameters():
        x.grad = x.detach().clone()
    optimizer.step()
    return model, optimizer


@pytest.mark.sample(
    "expert_0 expert_1 expert_2 trunk expert_8 expert_9 expert_10-3-False", "5 4 3 2 1 0-2-True"
)
@pytest.mark.parametrize("has_groups", [False, True])
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize(
    "listed",
    [
        "expert_0 expert_1 expert_2 expert_3",
        "trunk expert_1 expert_0 expert_3 expert_2 head",
        "expert_0 expert_1 expert_2 trunk expert_8 expert_9 expert_10",
        "expert_en expert_fr expert_de",
        "5 4 3 2 1 0",
    ],
)
def test_optimizer_never_guesses_the_order_of_the_experts(
    listed: str, size: int, has_groups: bool, tmp_path: Path
) -> None:
    path = tmp_path / "last.ckpt"
    layers = listed.split()
    experts = [name for name in layers if name not in ("trunk", "head")]
    build = partial(stepped_layers, layers, has_groups=has_groups)

    def program(adapter: Any, *, saves: bool) -> None:
        others = set(experts) - set(experts[adapter.rank :: adapter.size])
        model, optimizer = build([name for name in layers if name not in others])
        local_params = rank_local(model, Exchange(Ring, adapter), *experts, samples="own")
        expected = copy.deepcopy(optimizer.state_dict()["state"])
        if saves:
            local_params.save(path, {"optimizer": optimizer})
            optimizer.load_state_dict(local_params.load(path, {})["optimizer"])
        else:
            optimizer.state.clear()
            local_params.load(path, {"optimizer": optimizer})
        assert_same(optimizer.state_dict()["state"], expected)

    simulate(size, partial(program, saves=True))
    for other_size in (1, 2, 3):
        simulate(other_size, partial(program, saves=False))

    model, optimizer = build(layers)
    expected = copy.deepcopy(optimizer.state_dict()["state"])
    saved = torch.load(path, weights_only=True)["optimizer"]
    with pytest.raises(ValueError, match="doesn't match the size of optimizer's group"):
        optimizer.load_state_dict(saved)
    # This is the remedy of the guide.
    name_of = {x: name for name, x in model.named_parameters()}
    for group, own in zip(saved["param_groups"], optimizer.param_groups, strict=True):
        group["params"] = [name_of[x] for x in own["params"]]
    optimizer.state.clear()
    optimizer.load_state_dict(saved)
    assert_same(optimizer.state_dict()["state"], expected)


def test_plain_optimizer_loads_named_shards_whose_order_is_known(tmp_path: Path) -> None:
    layers = ["embedding", "trunk", "head"]

    def program(adapter: Any) -> None:
        model, optimizer = stepped_layers(layers, layers[adapter.rank :][:2], has_groups=False)
        local_params = rank_local(
            model, Exchange(Ring, adapter), "embedding", "head", samples="own"
        )
        local_params.save(tmp_path / "last.ckpt", {"optimizer": optimizer})

    simulate(2, program)
    model, expected = stepped_layers(layers, layers, has_groups=False)
    loaded = adam(model.parameters())
    loaded.load_state_dict(torch.load(tmp_path / "last.ckpt")["optimizer"])
    assert_same(loaded.state_dict()["state"], expected.state_dict()["state"])


class NamedExperts(pl.LightningModule):
    def __init__(self, indices: range, *, is_marked: bool = True) -> None:
        super().__init__()
        for index in indices:
            self.add_module(f"expert_{index}", linear(index))
        if is_marked:
            rank_local(self, Exchange(Ring, LightningAdapter(self)), "expert_*", samples="own")

    def training_step(self, x: Tensor) -> Any:
        return sum(expert(x).square().mean() for expert in self.children())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return adam(self.parameters())


@pytest.mark.ranks(2, timeout=100)
def test_trainer_resumes_named_experts_in_single_process(rank: int, tmp_path: Path) -> None:
    path = tmp_path / "last.ckpt"
    trainer = make_trainer()
    trainer.fit(NamedExperts(range(rank, 4, 2)), loader(rank))
    trainer.save_checkpoint(path)
    dist.barrier()
    dist.destroy_process_group()

    class OneDevice(RankLocalMixin, SingleDeviceStrategy):
        pass

    def resume(module: NamedExperts) -> dict[str, Any]:
        alone = pl.Trainer(accelerator="cpu", strategy=OneDevice(), barebones=True, max_epochs=1)
        alone.fit(module, loader(0), ckpt_path=path)
        return {name: alone.optimizers[0].state[x] for name, x in module.named_parameters()}

    assert_same(resume(NamedExperts(range(4))), torch.load(path)["optimizer_states"][0]["state"])
    with pytest.raises(ValueError, match="doesn't match the size of optimizer's group"):
        resume(NamedExperts(range(4), is_marked=False))


@pytest.mark.parametrize("is_wrapped_at_first", [False, True])
def test_wrappers_that_hide_from_the_state_dict(is_wrapped_at_first: bool, tmp_path: Path) -> None:
    def program(adapter: Any, is_wrapped: bool) -> Any:
        layer = nn.Linear(1, 6 // adapter.size)
        model = nn.Sequential(checkpoint_wrapper(layer) if is_wrapped else layer)
        name = next(name for name, x in model.named_parameters() if x is layer.bias)
        local_params = rank_local(
            model, Exchange(Ring, adapter), "0", samples="own", dims={"0.*t": 0, name: 0}
        )
        optimizer = torch.optim.SGD(model.parameters(), momentum=0.5)
        state = {"model": model, "optimizer": optimizer}
        if adapter.size == 3:
            local_params.load(tmp_path / "last.ckpt", state)
            return optimizer.state[layer.bias]["momentum_buffer"].tolist()
        layer.bias.grad = torch.arange(3.0) + 3 * adapter.rank
        optimizer.step()
        return local_params.save(tmp_path / "last.ckpt", state)

    simulate(2, program, is_wrapped_at_first)
    assert simulate(3, program, True) == [[0, 1], [2, 3], [4, 5]]


def test_own_state_under_the_name_of_a_shared_tensor_returns_to_its_rank(tmp_path: Path) -> None:
    def program(adapter: Any) -> None:
        model, local_params = marked_layer(adapter)
        errors = {name: torch.tensor([adapter.rank]) for name in ("weight", "bias")}
        local_params.save(tmp_path / "last.ckpt", {"model": model, "errors": errors})
        assert_same(local_params.load(tmp_path / "last.ckpt", {"model": model}), {"errors": errors})

    simulate(3, program)


def test_wrapped_and_nested_state_dicts_move_to_other_ranks(tmp_path: Path) -> None:
    def program(adapter: Any, rows: int) -> Any:
        model, local_params = marked_layer(adapter, rows=rows, **SLICED)
        wrapper = nn.ModuleDict({"ema_model": copy.deepcopy(model), "other": linear(0)})
        if adapter.size == 2:
            state = {"ema": wrapper, "best": {"model": model.state_dict()}}
            return local_params.save(tmp_path / "last.ckpt", state)
        model.load_state_dict(
            local_params.load(tmp_path / "last.ckpt", {"ema": wrapper})["best"]["model"]
        )
        return model.bias.tolist(), wrapper.get_parameter("ema_model.bias").tolist()

    simulate(2, program, 3)
    assert simulate(3, program, 2) == [(x, x) for x in ([1, 1], [1, 2], [2, 2])]


def test_single_process_reads_each_replicas_own_state(tmp_path: Path) -> None:
    def program(adapter: Any) -> None:
        model = linear(adapter.rank)
        optimizer = torch.optim.SGD(model.parameters(), lr=1 + adapter.rank)
        local_params = independent_replicas(model, Exchange(Ring, adapter), init_sync=False)
        local_params.save(
            tmp_path / "a", {"model": model, "optimizer": optimizer, "score": adapter.rank}
        )

    simulate(2, program)
    for rank, saved in enumerate(read_checkpoint(tmp_path / "a")):
        assert_same(saved["model"], linear(rank).state_dict())
        (group,) = saved["optimizer"]["param_groups"]
        assert (saved["score"], group["lr"], group["params"]) == (
            rank,
            1 + rank,
            ["weight", "bias"],
        )


def test_replicas_resume_only_on_as_many_ranks(tmp_path: Path) -> None:
    def program(adapter: Any) -> None:
        model = linear(adapter.rank)
        local_params = independent_replicas(model, Exchange(Ring, adapter), init_sync=False)
        action = local_params.save if adapter.size == 2 else local_params.load
        action(tmp_path / "last.ckpt", {"model": model})

    simulate(2, program)
    with pytest.raises(CheckpointError, match="each of 2 shards, but this run has 3"):
        simulate(3, program)


# ---- failures ------------------------------------------------------------------------------------


class Failing(Module):
    """The last rank fails at the start of the second epoch."""

    def training_step(self, x: Tensor) -> Any:
        if self.current_epoch == 1 and self.global_rank == self.trainer.world_size - 1:
            raise ValueError("bad batch")
        return super().training_step(x)


def check_exception(rank: int, size: int, folder: Path, **options: Any) -> None:
    options |= {"max_epochs": 2, "gradient_clip_val": CLIP, "enable_checkpointing": True}
    for name in ("experts", "gossip"):
        job = JOBS[name]
        savers = [
            callbacks.ModelCheckpoint(
                folder / name, "{own}", save_on_exception=True, every_n_epochs=5
            ),
            callbacks.OnExceptionCheckpoint(folder / name),
        ]
        trainer = make_trainer(callbacks=savers, **options)
        module = Failing(job)
        has_failed = rank == size - 1
        raises = pytest.raises(ValueError if has_failed else PeerLost, match="bad batch")
        with library_warnings() as messages, raises:
            trainer.fit(module, loader(rank), loader(rank))
        # A replica that needs no other rank for its step completes it.
        is_ahead = job.is_independent and not has_failed
        assert len(messages) == (2 if is_ahead and rank == 0 else 0)
        assert all("interrupted after 4 to 5 optimizer steps" in text for text in messages)
        expected = Reference(job, size, clip=CLIP).fit()
        for file in ("own=0.0.ckpt", "on_exception.ckpt"):
            saved = read_checkpoint(folder / name / file)[rank]
            for key, parameter in expected.models[rank].named_parameters():
                assert saved["optimizer_states"][0]["state"][key]["step"] == 4 + is_ahead
                assert_same(saved["state_dict"][key], module.get_parameter(key))
                if not is_ahead:
                    assert_same(saved["state_dict"][key], parameter)
        resumed = Module(job)
        trainer = make_trainer(max_steps=8, **options | {"enable_checkpointing": False})
        resume = partial(trainer.fit, resumed, loader(rank), ckpt_path=savers[1].ckpt_path)
        if job.is_independent:
            with pytest.raises(CheckpointError, match="allow_mixed_steps=True to independent_rep"):
                resume()
            independent_replicas(resumed, resumed.exchange, allow_mixed_steps=True)
        resume()
        assert trainer.global_step == 8


@pytest.mark.slow
@pytest.mark.ranks(2, 3, timeout=120)
def test_all_shards_are_saved_when_one_rank_raises(
    rank: int, world_size: int, tmp_path: Path
) -> None:
    check_exception(rank, world_size, tmp_path)


@pytest.mark.slow
@accelerator.ranks(2)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_all_shards_are_saved_when_one_accelerator_rank_raises(rank: int, tmp_path: Path) -> None:
    check_exception(rank, 2, tmp_path, accelerator="gpu")


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_a_kill_in_the_middle_of_a_save_leaves_the_previous_file(
    rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_half(value: Any, file: Any) -> None:
        if not hasattr(file, "name"):  # This is a message in memory.
            return save(value, file)
        file.write(b"half of a checkpoint")
        file.flush()
        os._exit(0)

    path = tmp_path / "last.ckpt"
    trainer = make_trainer()
    trainer.fit(Module(EXPERTS), loader(rank))
    trainer.save_checkpoint(path)
    previous = path.read_bytes()
    save = torch.save
    monkeypatch.setattr(torch, "save", write_half)
    with pytest.raises(PeerLost):
        trainer.save_checkpoint(path)
    assert path.read_bytes() == previous
    (unfinished,) = set(tmp_path.iterdir()) - {path}
    assert "ckpt" not in unfinished.name  # Lightning would otherwise resume from it.
    monkeypatch.undo()
    simulate(2, save_layer, path)
    assert names(tmp_path) == ["last.ckpt"]


@pytest.mark.parametrize("victim", [0, 1])
def test_state_that_one_rank_cannot_save_raises_on_all(victim: int, tmp_path: Path) -> None:
    def program(adapter: Any) -> None:
        model, local_params = marked_layer(adapter, 5.0)
        extra = (x for x in range(1)) if adapter.rank == victim else None
        with pytest.raises((TypeError, CheckpointError), match="cannot pickle"):
            local_params.save(path, {"model": model, "extra": extra})
        with pytest.raises(CheckpointError, match="is a directory"):
            local_params.save(tmp_path, {"model": model})

    path = tmp_path / "last.ckpt"
    simulate(2, save_layer, path)
    simulate(2, program)
    assert saved_biases(path) == [1, 2]
    assert names(tmp_path) == ["last.ckpt"]


def test_each_replica_loads_its_own_file(tmp_path: Path) -> None:
    def program(adapter: Adapter, axis: str | None, names: str) -> float:
        exchange = Exchange(Mesh((2, 2), axes=("replica", "data")), adapter)
        model = nn.Linear(1, 1, bias=False)
        local_params = independent_replicas(model, exchange, axis=axis, init_sync=False)
        local_params.load(tmp_path / names[exchange.rank], {"model": model})
        return model.weight.item()

    for index in range(4):
        torch.save({"model": {"weight": torch.full((1, 1), float(index))}}, tmp_path / str(index))
    assert simulate(4, program, None, "0123") == [0, 1, 2, 3]
    assert simulate(4, program, "replica", "0022") == [0, 0, 2, 2]
    with pytest.raises(CheckpointError, match="rank 2 was given a different file"):
        simulate(4, program, "replica", "0023")
    with pytest.raises((FileNotFoundError, CheckpointError), match=r"FileNotFoundError|x$"):
        simulate(4, program, None, "012x")


@pytest.mark.parametrize("is_independent", [False, True])
def test_missing_file_or_copy_loads_the_same_checkpoint(
    is_independent: bool, tmp_path: Path
) -> None:
    """A file name can include a per-rank metric, and each rank may download its own copy."""

    def program(adapter: Adapter, names: str | None) -> float:
        model = nn.Linear(1, 1, bias=False)
        nn.init.constant_(model.weight, -1 if names else adapter.rank)
        exchange = Exchange(Ring, adapter)
        if is_independent:
            local_params = independent_replicas(model, exchange, init_sync=False)
        else:
            local_params = rank_local(model, exchange, "weight", samples="own")
        if names is None:
            local_params.save(tmp_path / "a", {"model": model})
        else:
            local_params.load(tmp_path / names[adapter.rank], {"model": model})
        return model.weight.item()

    simulate(3, program, None)
    (tmp_path / "b").write_bytes((tmp_path / "a").read_bytes())
    assert simulate(3, program, "abx") == [0, 1, 2]


def test_shards_cannot_load_different_files(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> float:
        path = tmp_path / f"{adapter.rank}.pt"
        saved, _ = marked_layer(adapter, 1.0)
        torch.save({"model": saved.state_dict()}, path)
        model, local_params = marked_layer(adapter, 7.0)
        with pytest.raises(CheckpointError, match=r"given .*1\.pt, but rank 0 .* torch\.load"):
            local_params.load(path, {"model": model})
        model.load_state_dict(torch.load(path)["model"])
        return model.bias.item() - saved.bias.item()

    assert simulate(2, program) == [0, 0]


@pytest.mark.ranks(2)
def test_replicas_are_not_all_replaced_by_the_first() -> None:
    model = nn.Linear(1, 1, bias=False)
    independent_replicas(model, Exchange(Ring, RawDDPAdapter()), init_sync=False)
    weights = {"by_shard": {i: torch.full((1, 1), float(i)) for i in range(3)}, "num_shards": 3}
    with pytest.raises(CheckpointError, match="a different weight for each of 3 shards"):
        model.load_state_dict({"weight": weights})


def test_path_may_be_a_url(tmp_path: Path) -> None:
    def load(adapter: Adapter) -> float:
        model, local_params = marked_layer(adapter, 7.0)
        local_params.load(url, {"model": model})
        return model.bias.item()

    url = f"memory://{tmp_path.name}/last.ckpt"
    for value in (5.0, 1.0):
        simulate(2, save_layer, url, value)
    assert simulate(2, load) == [1, 2]


@pytest.mark.ranks(2)
def test_a_shard_is_not_saved_as_the_full_model_after_the_job(tmp_path: Path) -> None:
    model, local_params = marked_layer(RawDDPAdapter())
    dist.barrier()
    dist.destroy_process_group()
    with pytest.raises(CheckpointError, match=r"of 2\b.* needs shard 0 of 1"):
        local_params.save(tmp_path / "last.ckpt", {"model": model})


@needs_linux("an ru_maxrss in KiB")
@pytest.mark.slow
@pytest.mark.ranks(4, timeout=100)
def test_rank_0_needs_little_more_memory_than_the_file(rank: int, tmp_path: Path) -> None:
    import resource  # Windows lacks it.

    model, local_params = marked_layer(
        RawDDPAdapter(), rows=2**24, **SLICED
    )  # Each slice has 64 MiB.
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    local_params.save(tmp_path / "last.ckpt", {"model": model})
    extra = 1024 * (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)
    size = (tmp_path / "last.ckpt").stat().st_size
    print(extra / size)
    assert extra < (1.5 if rank == 0 else 0.25) * size


# ---- the options of saving and loading -----------------------------------------------------------

NOT_WEIGHTS = Fraction(1, 3)  # torch.load rejects this class unless weights_only=False.


def test_only_a_trusted_file_may_hold_more_than_weights(tmp_path: Path) -> None:
    path = tmp_path / "last.ckpt"

    def program(adapter: Adapter) -> None:
        model = linear(0)
        local_params = independent_replicas(model, Exchange(Ring, adapter))
        local_params.save(path, {"model": model, "ratio": NOT_WEIGHTS})
        assert local_params.load(path, {"model": model}, weights_only=False) == {
            "ratio": NOT_WEIGHTS
        }
        with pytest.raises((CheckpointError, UnpicklingError), match="Weights only load failed"):
            local_params.load(path, {"model": model})

    simulate(2, program)
    assert [shard["ratio"] for shard in read_checkpoint(path, weights_only=False)] == [
        NOT_WEIGHTS
    ] * 2
    with pytest.raises(UnpicklingError, match="Weights only load failed"):
        read_checkpoint(path)


@pytest.mark.ranks(1)
def test_trainer_passes_on_the_options_of_saving_and_loading(tmp_path: Path) -> None:
    plugin = mock.Mock(CheckpointIO, wraps=TorchCheckpointIO())
    plugin.save_checkpoint.side_effect = lambda checkpoint, path, **_: torch.save(checkpoint, path)
    trainer = make_trainer(limit_train_batches=1)
    trainer.strategy.checkpoint_io = plugin
    module = Module(EXPERTS)
    trainer.fit(module, loader(0))
    trainer.save_checkpoint(tmp_path / "last.ckpt", storage_options={"region": "north"})
    assert plugin.save_checkpoint.call_args.kwargs["storage_options"] == {"region": "north"}
    trainer.test(module, loader(0), ckpt_path=tmp_path / "last.ckpt", weights_only=False)
    assert plugin.load_checkpoint.call_args.kwargs["weights_only"] is False


@pytest.mark.ranks(1)
def test_fabric_passes_on_the_options_of_saving(tmp_path: Path) -> None:
    fabric = make_fabric()
    fabric.launch()
    plugin = fabric.strategy.checkpoint_io = mock.Mock(CheckpointIO)
    model = linear(0)
    independent_replicas(model, Exchange(Ring, FabricAdapter(fabric)))
    fabric.setup(model)
    only_the_bias = {"model": lambda name, _: name == "bias"}
    fabric.strategy.save_checkpoint(tmp_path, {"model": model}, {"region": "north"}, only_the_bias)
    (checkpoint, _), options = plugin.save_checkpoint.call_args
    assert list(checkpoint["model"]) == ["bias"]
    assert options == {"storage_options": {"region": "north"}}
