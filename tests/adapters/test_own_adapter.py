"""An adapter for a fourth runtime needs only ``context()``, and the core calls its other hooks."""

from __future__ import annotations

import copy
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Context, Exchange, Ring, gather_samples, rank_local
from collectives.errors import ArgumentError, ContextError
from collectives.testing import simulate
from tests.support.docs import blocks


@pytest.mark.ranks(3)
def test_adapter_of_the_architecture_page(rank: int) -> None:
    (code,) = (code for _, code in blocks("docs/inside.md") if "(Adapter):" in code)
    namespace: dict[str, Any] = {}
    exec(code, namespace)
    runtime = SimpleNamespace(local_rank=rank, node_rank=0, device=torch.device("cpu"))
    exchange = Exchange(Ring, namespace["MyAdapter"](runtime))

    x = torch.ones((), requires_grad=True)
    exchange.join(rank * exchange.shift(x)).backward()
    assert x.grad == (rank + 1) % 3

    dataset: Any = torch.arange(7)
    loader = DataLoader(dataset, batch_size=2, sampler=DistributedSampler(dataset))
    assert torch.equal(gather_samples(list(loader), exchange, loader=loader), dataset)

    model = torch.nn.Linear(1, 1)
    torch.nn.init.constant_(model.weight, rank)
    rank_local(model, copy.copy(exchange), "weight", samples="own")
    assert DistributedDataParallel(model).module.weight == rank

    dist.destroy_process_group()
    assert exchange.size == 1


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
    with pytest.raises(ArgumentError, match=r"must derive from collectives\.Adapter"):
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


def test_a_runtime_that_counts_batches_must_know_a_shuffled_loader() -> None:
    exchange = Exchange(Ring, Hooks(RawDDPAdapter(device="cpu")))
    assert repr(exchange) == "Exchange(Ring, Hooks)"
    dataset: Any = torch.arange(7)
    loader = DataLoader(dataset, sampler=DistributedSampler(dataset, num_replicas=1, rank=0))
    with pytest.raises(ArgumentError, match="the sampler shuffles"):
        gather_samples(list(loader), exchange, loader=loader)


def test_several_ranks_without_a_group_are_refused() -> None:
    """In torch, ``group=None`` is the default group. Here, each rank would run by itself."""

    class WithoutGroup(Adapter):
        def context(self) -> Context:
            return replace(RawDDPAdapter(device="cpu").context(), rank=1, size=2)

    with pytest.raises(ContextError, match=r"group=None \(rank 1 of 2\).* dist.group.WORLD"):
        Exchange(Ring, WithoutGroup()).shift(torch.ones(1))
