"""Helpers for the ``gather_samples`` tests."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
import torch.distributed as dist

from collectives import (
    Exchange,
    Ring,
    gather_samples,
)
from collectives.errors import ArgumentError
from collectives.testing import simulate
from tests.support.docs import advises
from tests.support.lightning_runners import GroupRanks


class Pair(NamedTuple):
    first: Any
    second: Any


def on_ranks(size: int) -> Callable[[Callable[[Exchange], None]], None]:
    """Run the decorated function immediately on a simulated ring."""

    def run(program: Callable[[Exchange], None]) -> None:
        simulate(size, lambda adapter: program(Exchange(Ring, adapter)))

    return run


def assert_rejected(message: str, outputs: Any, loader: Any, exchange: Exchange) -> None:
    """Check that this rank raises an error and that the ranks can still communicate afterward."""
    with pytest.raises(ArgumentError, check=advises(f"gather_samples: .*{message}")):
        gather_samples(outputs, exchange, loader=loader)
    assert exchange.all_reduce(1) == exchange.size


def make_trainer(namespace: str, **options: Any) -> Any:
    base: Any = importlib.import_module(f"{namespace}.plugins.environments").ClusterEnvironment
    return importlib.import_module(namespace).Trainer(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy="ddp",
        plugins=[type("Environment", (GroupRanks, base), {})()],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **{"max_epochs": 2, "limit_train_batches": 1, **options},
    )
