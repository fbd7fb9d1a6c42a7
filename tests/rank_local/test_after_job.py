"""After the job, one rank's shard must not act as the full model, and a full model must run."""

from __future__ import annotations

import copy
import pickle
import weakref
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.fabric.plugins.environments.lightning import LightningEnvironment
from torch import Tensor, nn
from torch._dynamo.testing import CompileCounter

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter, RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, functional, independent_replicas, rank_local
from collectives.errors import CheckpointError, ContextError
from collectives.testing import simulate
from tests.support.operations import OPERATIONS, example
from tests.support.rank_local_jobs import (
    adam,
    assert_same,
    linear,
    loader,
    make_fabric,
    make_trainer,
    random,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")

X = random(0, 4, 3)
MESSAGE = r"only one rank's shard.*\(rank 0 of 1\)\. .* save a checkpoint on all ranks, then load"
is_rejected = partial(pytest.raises, ContextError, match=MESSAGE)


class Layer(nn.Module):
    """A layer with four experts. :meth:`keep_own` deletes the ones that belong to other ranks."""

    def __init__(self, exchange: Any) -> None:
        super().__init__()
        self.exchange = exchange
        self.experts = nn.ModuleDict({str(i): linear(i) for i in range(4)})

    def keep_own(self) -> None:
        for name in list(self.experts):
            if int(name) % self.exchange.size != self.exchange.rank:
                del self.experts[name]

    def forward(self, x: Tensor) -> Any:
        rows = self.exchange.all_gather(x)
        return self.exchange.reduce_scatter(sum(f(rows).tanh() for f in self.experts.values()))


class Mixture(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.exchange = Exchange(Ring, LightningAdapter(self))
        self.trunk = linear(9)
        self.mixture = Layer(self.exchange)
        rank_local(self, self.exchange, "mixture.experts", samples="own")

    def configure_model(self) -> None:
        if dist.is_initialized():
            self.mixture.keep_own()

    def forward(self, x: Tensor) -> Any:
        return self.mixture(self.trunk(x))

    def embed(self, x: Tensor) -> Any:
        return self.exchange.all_reduce(sum(f(x) for f in self.mixture.experts.values()))

    def training_step(self, x: Tensor) -> Any:
        return (self(x) - x).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return adam(self.parameters())


def end_job(runtime: Any) -> None:
    if runtime is not None:  # Unlike the environment of the tests, Lightning's needs no group.
        environment = LightningEnvironment()
        environment.set_global_rank(dist.get_rank())
        environment.set_world_size(dist.get_world_size())
        runtime.strategy.cluster_environment = environment
    dist.barrier()
    dist.destroy_process_group()


def ways_to_run(model: Mixture) -> list[Callable[[Tensor], Any]]:
    return [
        model,
        torch.no_grad()(model),
        torch.inference_mode()(model),
        model.forward,
        model.mixture,
        model.embed,
        copy.deepcopy(model).eval(),
        pickle.loads(pickle.dumps(model)),
        lambda x: torch.export.export(model, (x,), strict=False).module()(x),
    ]


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
def test_shard_is_rejected_after_fit_and_the_checkpoint_runs(rank: int, tmp_path: Path) -> None:
    path = tmp_path / "last.ckpt"
    model = Mixture()
    trainer = make_trainer()
    trainer.fit(model, loader(rank))
    trainer.save_checkpoint(path)
    loaded_in_job = Mixture()  # This is load_from_checkpoint, step by step.
    loaded_in_job.configure_model()
    loaded_in_job.load_state_dict(torch.load(path)["state_dict"])
    compiled = torch.compile(model, backend="aot_eager")
    expected = model(X).detach()
    assert_same(compiled(X), expected)
    end_job(trainer)

    for run in ways_to_run(model) + ways_to_run(loaded_in_job):
        with is_rejected():
            run(X)
    with pytest.raises(Exception, match=MESSAGE):  # Dynamo may wrap the error.
        compiled(X)
    with pytest.raises(Exception, match=MESSAGE):
        torch.export.export(model, (X,), strict=True)
    with pytest.raises(CheckpointError, match=r"of 2\b.* needs shard 0 of 1"):
        pl.Trainer(accelerator="cpu", devices=1, barebones=True).predict(model, loader(0))
    restored = copy.deepcopy(model)  # This is how a loop usually returns to its best weights.
    restored.load_state_dict({name: x.clone() for name, x in model.state_dict().items()})
    with is_rejected():
        restored(X)
    with is_rejected():
        pickle.loads(pickle.dumps(model.mixture))(X)
    model.trunk(X)
    model.mixture.experts[str(rank)](X)
    assert model.exchange.size == 1
    model.load_state_dict(torch.load(path)["state_dict"], strict=False)  # It lacks two experts.
    with is_rejected():
        model(X)

    whole = Mixture.load_from_checkpoint(path)
    for run in ways_to_run(whole):
        run(X)
    assert_same(whole(X), expected)
    assert_same(torch.compile(whole, backend="aot_eager", fullgraph=True)(X), expected)


@pytest.mark.ranks(1, timeout=100)
def test_model_that_one_rank_has_trained_is_a_full_model(rank: int) -> None:
    model = Mixture()
    trainer = make_trainer()
    trainer.fit(model, loader(rank))
    expected = model(X)
    end_job(trainer)
    assert_same(model(X), expected)


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=100)
@pytest.mark.parametrize("has_room", [False, True])
def test_main_process_runs_only_if_it_holds_all_shards(has_room: bool) -> None:
    class Forked(Mixture):
        def configure_model(self) -> None:
            self.mixture.experts.update({str(i): linear(i) for i in range(4)})
            super().configure_model()

    model = Forked()
    if not has_room:
        del model.mixture.experts["1"]
    before = model(X)
    options: Any = {"accelerator": "cpu", "devices": 2, "barebones": True, "max_epochs": 1}
    pl.Trainer(strategy=RankLocalStrategy(start_method="fork"), **options).fit(model, loader(0))
    if has_room:
        assert not torch.equal(model(X), before)
    else:
        with is_rejected():
            model(X)


@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("uses_fabric", [False, True])
def test_shard_is_rejected_after_a_loop(uses_fabric: bool, tmp_path: Path) -> None:
    fabric = None
    if uses_fabric:
        fabric = make_fabric()
        fabric.launch()
    exchange = Exchange(Ring, RawDDPAdapter() if fabric is None else FabricAdapter(fabric))
    model = Layer(exchange)
    model.keep_own()
    rank_local(model, exchange, "experts", samples="own").save(tmp_path / "a", {"model": model})
    expected = model(X).detach()
    end_job(fabric)
    with is_rejected():
        model(X)
    with pytest.raises(ContextError, match=f"{MESSAGE}.*use a new Exchange"):
        _ = exchange.all_reduce(X)  # We can't tell whether X came from the shard.
    assert_same(Exchange(Ring, RawDDPAdapter()).all_reduce(X), X)

    saved = torch.load(tmp_path / "a")["model"]
    whole = Layer(exchange)  # It shares the Exchange with the shard.
    whole.load_state_dict(saved)
    assert_same(whole(X), expected)
    model.experts.update({str(i): linear(50) for i in range(4)})
    model.load_state_dict(saved)
    assert_same(model(X), expected)


def pickled_layer(adapter: Any, mark: Callable[..., object]) -> Layer:
    """Return a layer as another process would unpickle it."""
    exchange = Exchange(Ring, adapter)
    model = Layer(exchange)
    mark(model, exchange)
    return copy.deepcopy(model, {id(adapter): RawDDPAdapter()})


def mark_experts(model: Layer, exchange: Exchange) -> None:
    rank_local(model, exchange, "experts", samples="own")


@pytest.mark.ranks(1)
def test_shard_is_rejected_in_a_job_of_one_rank() -> None:
    for model in simulate(2, pickled_layer, mark_experts):
        with is_rejected(), torch.no_grad():
            model(X)


class AnyOperation(Layer):
    def forward(self, call: Any) -> Any:
        return call(self.exchange, example(0, 1))


def check_every_operation_is_rejected() -> None:
    def program(adapter: Any) -> AnyOperation:
        model = AnyOperation(Exchange(Ring, adapter))
        mark_experts(model, model.exchange)
        return copy.deepcopy(model, {id(adapter): RawDDPAdapter()})

    model, _ = simulate(2, program)
    # These layers combine pieces of a sequence, of which one rank has all, and not of a model.
    for name in sorted(OPERATIONS.keys() - {"scan_states", "ring_attention"}):
        print(name)
        with is_rejected(), torch.no_grad():
            model(OPERATIONS[name].call)


def test_every_operation_is_rejected_without_a_group() -> None:
    check_every_operation_is_rejected()


@pytest.mark.ranks(1)
def test_every_operation_is_rejected_in_a_group_of_one_rank() -> None:
    check_every_operation_is_rejected()


def test_pass_without_operations_is_rejected() -> None:
    """A sharded classifier doesn't communicate, but would only score its own classes."""

    def program(adapter: Any) -> nn.Sequential:
        model = nn.Sequential(linear(0), linear(1 + adapter.rank))
        rank_local(model, Exchange(Ring, adapter), "1", samples="own")
        return copy.deepcopy(model, {id(adapter): RawDDPAdapter()})

    model, _ = simulate(2, program)
    with pytest.raises(ContextError, match=f"{MESSAGE}.*call it directly"), torch.no_grad():
        model(X)
    assert_same(model[0](X), linear(0)(X))


def test_functional_operation_is_rejected_for_a_shard_but_not_for_another_model(
    tmp_path: Path,
) -> None:
    def program(adapter: Any) -> nn.Sequential:
        exchange = Exchange(Ring, adapter)
        layer = Layer(exchange)
        layer.keep_own()
        model = nn.Sequential(layer)
        rank_local(model, exchange, "0.experts", samples="own").save(tmp_path / "a", {"m": model})
        return copy.deepcopy(model, {id(adapter): RawDDPAdapter()})

    model: Any = simulate(3, program)[0]
    model[0].exchange = functional
    for run in (model, model.forward, model[0]):
        with is_rejected(), torch.no_grad():
            run(X)
    full = nn.Sequential(Layer(functional))
    full.load_state_dict(torch.load(tmp_path / "a")["m"])
    assert_same(full(X), sum(linear(i)(X).tanh() for i in range(4)))


def test_model_whose_shards_the_user_has_merged_or_deleted_runs() -> None:
    def mark_own(model: Layer, exchange: Exchange) -> None:
        model.keep_own()
        mark_experts(model, exchange)

    first, second = simulate(2, pickled_layer, mark_own)
    first.experts.update(dict(second.experts.items()))
    second.experts = nn.ModuleDict({"identity": nn.Identity()})
    with torch.no_grad():
        torch.testing.assert_close(first(X), Layer(functional)(X))
        assert_same(second(X), X.tanh())


@pytest.mark.slow
def test_replicas_share_one_compiled_graph() -> None:
    def program(adapter: Any) -> nn.Module:
        model = linear(0)
        independent_replicas(model, Exchange(Ring, adapter), init_sync=False)
        return copy.deepcopy(model, {id(adapter): RawDDPAdapter()})

    counter = CompileCounter()
    replica, _ = simulate(2, program)
    for model in [copy.deepcopy(replica) for _ in range(3)]:
        with torch.no_grad():
            torch.compile(model, backend=counter, fullgraph=True)(X)
    assert counter.frame_count == 1


def test_each_replica_is_a_full_model() -> None:
    for model in simulate(2, pickled_layer, partial(independent_replicas, init_sync=False)):
        assert_same(model(X), Layer(functional)(X))


def test_a_shard_from_a_finished_job_keeps_no_activation_of_another_model_alive() -> None:
    def program(adapter: Any) -> nn.Module:
        layer = Layer(Exchange(Ring, adapter))
        layer.keep_own()
        rank_local(layer, layer.exchange, "experts", samples="own")
        return layer

    class Other(nn.Module):
        def forward(self, x: Tensor) -> bool:
            hidden = 2 * x
            reference = weakref.ref(hidden)
            _ = functional.all_reduce(x)
            del hidden
            return reference() is None

    _shards = simulate(2, program)
    assert Other()(X)
