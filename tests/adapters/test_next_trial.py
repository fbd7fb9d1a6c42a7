"""A trial that has ended doesn't keep its process group alive, even before a garbage collection.

Otherwise, rank 0 would keep serving the old store, and the next group would read stale addresses.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from contextlib import suppress
from itertools import product
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter, RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, rank_local
from collectives.errors import ContextError, ExchangeMismatch
from tests.support.lightning_runners import make_runtime

MISTAKES = ["none", "forward", "backward"]


def step(ring: Exchange, x: Tensor, mistake: str) -> Tensor:
    if mistake == "forward":
        x = ring.all_reduce(x[:, : 1 + ring.rank])
    x = ring.shift(x)
    if mistake == "backward" and ring.rank == 0:
        x = ring.all_gather(x)
    return x.sum()


class Model(pl.LightningModule):
    def __init__(self, mistake: str, *, has_shard: bool) -> None:
        super().__init__()
        self.mistake = mistake
        self.layers = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
        self.ring = Exchange(Ring, LightningAdapter(self))
        if has_shard:
            rank_local(self, self.ring, "layers.1", samples="split")

    def training_step(self, batch: Tensor) -> Tensor:
        return step(self.ring, self.layers(batch), self.mistake)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit(mistake: str, *, has_shard: bool = False) -> None:
    strategy = RankLocalStrategy() if has_shard else "ddp"
    trainer = make_runtime("Trainer", max_epochs=1, strategy=strategy)
    data: Any = torch.ones(4, 2) + dist.get_rank()
    trainer.fit(Model(mistake, has_shard=has_shard), DataLoader(data))


def fit_shards(mistake: str) -> None:
    fit(mistake, has_shard=True)


def custom_loop(mistake: str) -> None:
    model = DistributedDataParallel(torch.nn.Linear(2, 2))
    ring = Exchange(Ring, RawDDPAdapter(), verify=mistake != "settings" or dist.get_rank() == 0)
    ring.join(step(ring, model(torch.ones(1, 2)), mistake)).backward()


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("trial", "mistake"),
    [*product([fit, fit_shards, custom_loop], MISTAKES), (custom_loop, "settings")],
)
@pytest.mark.ranks(2)
def test_group_is_freed_when_it_is_destroyed(trial: Callable[[str], None], mistake: str) -> None:
    group = weakref.ref(dist.group.WORLD)
    expected = ContextError if mistake == "settings" else ExchangeMismatch
    gc.disable()
    try:
        with suppress(*[expected] * (mistake != "none")):
            trial(mistake)
            assert mistake == "none"
        dist.destroy_process_group()
        assert group() is None
    finally:
        gc.enable()
