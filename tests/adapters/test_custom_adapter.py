"""An adapter for a fourth runtime needs only ``context()``, and the core calls its other hooks."""

from __future__ import annotations

import copy
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Context, Exchange, Ring, gather_samples, rank_local
from collectives.errors import ArgumentError, ContextError
from collectives.testing import simulate
from tests.support.docs import blocks


def from_recipe(rank: int, size: int) -> Any:
    """Return the adapter of the architecture page, for a runtime that reports these values."""
    (code,) = (code for _, code in blocks("docs/architecture.md") if "(Adapter):" in code)
    namespace: dict[str, Any] = {}
    exec(code, namespace)
    runtime = SimpleNamespace(
        rank=rank, world_size=size, local_rank=rank, node_rank=0, device=torch.device("cpu")
    )
    return namespace["MyAdapter"](runtime)


class Fixed(Adapter):
    """Reports the context of the recipe, with some changes."""

    def __init__(self, rank: int, size: int, **changes: Any) -> None:
        self.reported: Context = replace(from_recipe(rank, size).context(), **changes)

    def context(self) -> Context:
        return self.reported


@pytest.mark.ranks(3)
def test_adapter_of_the_architecture_page(rank: int) -> None:
    adapter = from_recipe(rank, 3)
    exchange = Exchange(Ring, adapter)

    x = torch.ones((), requires_grad=True)
    exchange.join(rank * exchange.shift(x)).backward()
    assert x.grad == (rank + 1) % 3

    dataset: Any = torch.arange(7)
    loader = DataLoader(dataset, batch_size=2, sampler=DistributedSampler(dataset))
    assert torch.equal(gather_samples(list(loader), exchange, loader=loader), dataset)

    model = torch.nn.Linear(1, 1)
    torch.nn.init.constant_(model.weight, rank)
    with pytest.raises(ContextError, match="rank_local: MyAdapter doesn't support") as rejection:
        rank_local(model, exchange, "weight", samples="own")
    hint: dict[str, Any] = {}
    exec(str(rejection.value).split("`")[1], hint)
    type(adapter).adopt = hint["adopt"]
    rank_local(model, copy.copy(exchange), "weight", samples="own")
    assert DistributedDataParallel(model).module.weight == rank

    dist.destroy_process_group()
    with pytest.raises(ContextError, match="no process group: the runtime runs 3 processes"):
        exchange.shift(x)
    adapter.runtime = from_recipe(0, 1).runtime
    assert exchange.size == 1


@pytest.mark.ranks(3)
def test_the_context_must_agree_with_its_group(rank: int) -> None:
    x = torch.tensor(rank)
    half_alone = [Fixed(0, 1, group=None), Fixed(0, 1, alone=True)]
    for adapter in (from_recipe((rank + 1) % 3, 3), from_recipe(rank, 4), *half_alone):
        with pytest.raises(ContextError, match=r"the runtime and torch\.distributed disagree"):
            _ = Exchange(Ring, adapter).rank
    assert Exchange(Ring, Fixed(0, 1, group=None, alone=True)).shift(x) == rank

    # In torch, group=None is the default group. Here, each rank would run by itself.
    with pytest.raises(ContextError, match=r"group=None \(rank . of 3\).* dist.group.WORLD"):
        Exchange(Ring, Fixed(rank, 3, group=None)).shift(x)

    pair = dist.new_group([1, 2])
    with pytest.raises(ContextError, match="not a member" if rank == 0 else "disagree"):
        Exchange(Ring, Fixed(rank, 3, group=pair)).shift(x)
    if rank > 0:
        assert Exchange(Ring, Fixed(rank - 1, 2, group=pair)).shift(x) == 3 - rank


def test_launched_processes_run_alone_only_on_purpose(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ContextError, match="each process as an independent job"):
        Exchange(Ring, from_recipe(0, 1)).shift(torch.ones(1))
    assert Exchange(Ring, Fixed(0, 1, alone=True)).size == 1
    assert Exchange(Ring, Hooks(RawDDPAdapter(alone=True))).size == 1
    assert simulate(2, lambda x: Exchange(Ring, Hooks(x)).size) == [2, 2]


@pytest.mark.ranks(2)
def test_the_adapter_of_a_device_mesh_accepts_rank_local_parameters(rank: int) -> None:
    exchange = Exchange.from_device_mesh(init_device_mesh("cpu", (2,)))
    model = torch.nn.Linear(1, 1)
    torch.nn.init.constant_(model.weight, rank)
    rank_local(model, exchange, "weight", samples="own")
    assert DistributedDataParallel(model).module.weight == rank


class Hooks(Adapter):
    """Notes the calls of its hooks."""

    def __init__(self, adapter: Adapter) -> None:
        self.adapter = adapter
        self.calls: list[str] = []
        self.known: Exchange | None = None

    def context(self) -> Context:
        return self.adapter.context()

    def attach(self, exchange: Exchange) -> None:
        self.calls.append("attach")
        self.known = exchange

    def is_attached(self, exchange: Exchange) -> bool:
        return exchange is self.known

    def step(self) -> tuple[int, ...]:
        self.calls.append("step")
        return (0,)

    def count_batches(self, _: object) -> None:
        return None


def test_an_adapter_must_derive_from_the_base_class() -> None:
    lookalike: Any = SimpleNamespace(context=RawDDPAdapter().context)
    with pytest.raises(ArgumentError, match=r"must subclass collectives\.Adapter"):
        Exchange(Ring, lookalike)


def test_rank_and_size_come_from_the_context() -> None:
    assert simulate(2, lambda x: (Hooks(x).rank, Hooks(x).size)) == [(0, 2), (1, 2)]


def test_hooks_are_called() -> None:
    def program(adapter: Adapter) -> None:
        hooks = Hooks(adapter)
        exchange = Exchange(Ring, hooks)
        exchange.shift(torch.ones(1))
        exchange.gossip_([torch.ones(1)])  # This needs the default of ddp().
        hooks.known = None  # A new loop starts.
        exchange.shift(torch.ones(1))
        assert hooks.calls == ["attach", "step", "step", "attach", "step"]

    simulate(2, program)


def test_a_framework_that_counts_batches_must_know_a_shuffled_loader() -> None:
    exchange = Exchange(Ring, Hooks(RawDDPAdapter(device="cpu")))
    assert repr(exchange) == "Exchange(Ring, Hooks)"
    dataset: Any = torch.arange(7)
    loader = DataLoader(dataset, sampler=DistributedSampler(dataset, num_replicas=1, rank=0))
    with pytest.raises(ArgumentError, match="the sampler shuffles"):
        gather_samples(list(loader), exchange, loader=loader)
