"""A converted model stays an ordinary model, and the conversion can be undone."""

from __future__ import annotations

import copy
import functools
import gc
import inspect
import pickle
import threading
import weakref
from pathlib import Path
from types import MethodType
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning import LightningModule, Trainer
from torch import Tensor, nn
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ContextError, ExchangeError, TopologyError
from collectives.parallel import (
    ShardedTensor,
    context_parallel,
    domain_parallel,
    full_tensor,
    remove_parallelism,
)
from collectives.testing import simulate
from tests.support.sharded import CLONES, noise

X = noise(2, 6, 4)
KINDS = ["context", "domain", "both"]


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Linear(4, 4, dtype=torch.float64)

    def forward(self, x: Tensor, scale: float = 1.0) -> Tensor:
        y: Tensor = self.embedding(x)
        return y * scale

    def generate(self, x: Tensor) -> Any:
        return self(x)


MODEL = Model()


def convert(kind: str, exchange: Exchange, model: Model | None = None) -> Model:
    model = copy.deepcopy(MODEL) if model is None else model
    if kind in ("context", "both"):
        context_parallel(model, exchange, embedding=model.embedding)
    if kind in ("domain", "both"):
        domain_parallel(model, exchange, dims={1: 0})
    return model


def assert_plain(y: Tensor) -> None:
    assert type(y) is Tensor
    torch.testing.assert_close(y, MODEL(X))


def assert_sharded(y: Tensor) -> None:
    assert isinstance(y, ShardedTensor)
    torch.testing.assert_close(full_tensor(y), MODEL(X))


@pytest.mark.parametrize("kind", KINDS)
def test_removal_leaves_nothing_behind(kind: str) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = convert(kind, exchange)
        assert_sharded(model(X))
        container = nn.Sequential(model)
        assert remove_parallelism(container) is container
        if exchange.rank == 0:
            assert_plain(model(X))
        assert vars(model).keys() == vars(MODEL).keys()
        assert b"collectives" not in pickle.dumps(model)

        assert_sharded(convert(kind, exchange, model)(X))
        remove_parallelism(remove_parallelism(model))
        reference = weakref.ref(exchange)
        del exchange
        gc.collect()
        assert reference() is None

    simulate(2, program)


@pytest.mark.parametrize("kind", KINDS)
def test_removal_from_a_copy_leaves_the_original_converted(kind: str) -> None:
    def program(adapter: Adapter) -> None:
        model = convert(kind, Exchange(Ring, adapter))
        assert_plain(remove_parallelism(copy.deepcopy(model))(X))
        assert_sharded(model(X))

    simulate(2, program)


@pytest.mark.parametrize("clone", CLONES)
@pytest.mark.parametrize("kind", KINDS)
def test_a_copy_of_the_embedding_leaves_the_model_out(kind: str, clone: str) -> None:
    def program(adapter: Adapter) -> None:
        model = convert(kind, Exchange(Ring, adapter))
        model.lock = threading.Lock()  # type: ignore[assignment]  # It cannot be copied.
        assert_plain(CLONES[clone](model.embedding)(X))
        assert_sharded(model(X))

    simulate(2, program)


@pytest.mark.parametrize("kind", KINDS)
def test_a_call_on_one_rank_is_told_to_remove_the_conversion(kind: str) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        if exchange.rank == 0:
            convert(kind, exchange)(X)

    with pytest.raises(ExchangeError, match=r"remove_parallelism\(copy\.deepcopy\(model\)\)"):
        simulate(2, program)


@pytest.mark.parametrize("kind", KINDS)
def test_the_wrappers_of_others_survive(kind: str) -> None:
    def program(adapter: Adapter) -> None:
        calls = []

        def wrap(model: Model, label: str) -> None:
            forward = model.forward

            @functools.wraps(forward)
            def wrapper(*args: Any, **kwargs: Any) -> Tensor:
                calls.append(label)
                return forward(*args, **kwargs)

            vars(model)["forward"] = wrapper

        for labels in (["inner"], ["outer", "inner"]):
            model = copy.deepcopy(MODEL)
            wrap(model, "inner")
            convert(kind, Exchange(Ring, adapter), model)
            if "outer" in labels:
                wrap(model, "outer")
            assert_sharded(model(X))
            assert_plain(remove_parallelism(model)(X))
            assert calls == labels * 2
            calls.clear()

    simulate(2, program)


def test_a_shallow_copy_is_not_saved_with_the_state_of_the_original() -> None:
    model = convert("domain", Exchange(Ring, RawDDPAdapter()))
    for original in (model, copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        shallow = copy.copy(original)
        for save in (copy.deepcopy, pickle.dumps):
            save(original)
            with pytest.raises(ArgumentError, match=r"Create the copy with copy\.deepcopy"):
                save(shallow)


def test_an_override_can_be_taken_apart_like_a_bound_method() -> None:
    def program(adapter: Adapter) -> None:
        model: Any = convert("domain", Exchange(Ring, adapter))
        assert inspect.signature(model.forward) == inspect.signature(MODEL.forward)
        for function in (model.forward.__func__, inspect.unwrap(model.forward)):
            model.forward = MethodType(function, model)
            assert inspect.signature(model.forward) == inspect.signature(MODEL.forward)
            assert_sharded(model(X))
        zeros = copy.deepcopy(model)
        for parameter in zeros.parameters():
            nn.init.zeros_(parameter)
        assert not zeros(X).any()

    simulate(2, program)


class Module(LightningModule):
    def __init__(self, kind: str) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.model = convert(kind, Exchange(Ring(2), LightningAdapter(self)))

    def training_step(self, batch: Tensor) -> Any:
        return self.model(batch).sum()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0)


@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers.
@pytest.mark.parametrize("kind", KINDS)
def test_a_checkpoint_runs_in_single_process(kind: str, tmp_path: Path) -> None:
    data: Any = X
    trainer = Trainer(max_steps=1, barebones=True, accelerator="cpu")
    trainer.fit(Module(kind), DataLoader(data))
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    assert_plain(Module.load_from_checkpoint(tmp_path / "last.ckpt").model(X))


@pytest.mark.parametrize("kind", KINDS)
def test_a_job_of_the_wrong_size_is_not_hidden(kind: str) -> None:
    with pytest.raises(TopologyError, match=r"first call .*remove_parallelism\(model\)"):
        simulate(1, lambda adapter: convert(kind, Exchange(Ring(2), adapter))(X))


@pytest.mark.sample("ranks=2-context")
@pytest.mark.ranks(2)
@pytest.mark.parametrize("kind", KINDS)
def test_a_model_outlives_its_job(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model = convert(kind, Exchange(Mesh((2,)), RawDDPAdapter()))
    assert_sharded(model(X))
    assert_sharded(pickle.loads(pickle.dumps(model))(X))
    monkeypatch.setenv("RANK", str(dist.get_rank()))
    monkeypatch.setenv("WORLD_SIZE", "2")
    dist.barrier()
    dist.destroy_process_group()
    assert_plain(model(X))
    assert_plain(pickle.loads(pickle.dumps(model))(X))


@pytest.mark.parametrize("kind", KINDS)
def test_a_missing_process_group_is_not_hidden(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    model = convert(kind, Exchange(Ring, RawDDPAdapter()))
    with pytest.raises(ContextError, match=r"no process group(.|\n)*remove_parallelism"):
        model(X)
    assert_plain(remove_parallelism(model)(X))


def test_a_rejected_conversion_changes_nothing() -> None:
    model = copy.deepcopy(MODEL)
    exchange = Exchange(Ring, RawDDPAdapter())
    with pytest.raises(ArgumentError):
        context_parallel(model, exchange, embedding=MODEL.embedding)
    with pytest.raises(ArgumentError):
        domain_parallel(model, exchange, dims={1: 0}, methods=("forward", "decode"))
    assert b"collectives" not in pickle.dumps(model)
    with pytest.raises(ArgumentError, match="expected a module, got OrderedDict"):
        remove_parallelism(model.state_dict())  # type: ignore[type-var]
