"""Converted methods other than forward behave like the methods that they replace."""

from __future__ import annotations

import copy
import inspect
import pickle
import warnings

import pytest
import torch
from torch import nn

from adapters.fabric import FabricAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.parallel import (
    ShardedTensor,
    context_parallel,
    domain_parallel,
    full_tensor,
    remove_parallelism,
)
from tests.support.lightning_runners import make_runtime
from tests.support.sharded import CLONES, noise

X = noise(2, 6, 4)
METHODS = ["decode", "generate"]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Linear(4, 4, dtype=torch.float64)

    def forward(self, x):
        return self.decode(x)

    def decode(self, x):
        return self.embedding(x).sin()

    def generate(self, x):
        return self(x)


MODEL = Model()


def convert(name, exchange):
    model = copy.deepcopy(MODEL)
    if name == "generate":
        return context_parallel(model, exchange, embedding=model.embedding)
    return domain_parallel(model, exchange, dims={1: "ring"}, methods=(name,))


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.ranks(2)
def test_fabric_runs_a_marked_method_through_ddp(name):
    warnings.filterwarnings("error", "context_parallel")
    reference = copy.deepcopy(MODEL)
    reference(X).sum().backward()
    fabric = make_runtime("Fabric")
    fabric.launch()
    exchange = Exchange(Ring, FabricAdapter(fabric))
    for by_name in (True, False):
        module = convert(name, exchange)
        model = fabric.setup(module)
        model.mark_forward_method(name if by_name else getattr(module, name))
        for _ in range(2):
            model.zero_grad()
            y = getattr(model, name)(X)
            assert isinstance(y, ShardedTensor) == (name == "decode")
            fabric.backward(exchange.join(y.sum()))
            torch.testing.assert_close(
                module.embedding.weight.grad, reference.embedding.weight.grad
            )


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.ranks(2)
def test_fabric_rejects_an_unmarked_method(name):
    fabric = make_runtime("Fabric")
    fabric.launch()
    module = convert(name, Exchange(Ring, RawDDPAdapter()))
    for copied in (module, *(clone(module) for clone in CLONES.values())):
        with pytest.raises(RuntimeError, match=rf"mark_forward_method\('{name}'\)"):
            getattr(fabric.setup(copied), name)(X)


@pytest.mark.parametrize("clone", CLONES)
@pytest.mark.parametrize("name", METHODS)
@pytest.mark.ranks(2)
def test_a_copy_runs_its_own_weights_and_can_be_restored(name, clone):
    exchange = Exchange(Ring, RawDDPAdapter())
    model = domain_parallel(convert(name, exchange), exchange, dims={1: "ring"}, methods=(name,))
    copied = CLONES[clone](model)
    nn.init.zeros_(model.embedding.weight)
    method = getattr(copied, name)
    assert inspect.signature(method) == inspect.signature(getattr(MODEL, name))
    torch.testing.assert_close(full_tensor(method(X)), MODEL(X))
    assert b"collectives" not in pickle.dumps(remove_parallelism(copied))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=250)
def test_a_converted_method_compiles():
    model = convert("decode", Exchange(Ring, RawDDPAdapter()))
    for function in (model, model.decode):
        y = torch.compile(function, backend="aot_eager")(X)
        assert isinstance(y, ShardedTensor)
        torch.testing.assert_close(full_tensor(y), MODEL(X))
