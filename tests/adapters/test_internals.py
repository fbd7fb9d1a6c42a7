"""A release of Lightning that lacks a private name costs one feature, and one warning."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch.loggers.logger import DummyLogger
from torch import nn

from adapters._lightning import internals
from adapters.fabric import FabricAdapter
from collectives import Exchange, Ring, rank_local
from tests.support.lightnings import make_runtime
from tests.support.parts import (
    EXPERTS,
    Module,
    Reference,
    assert_same,
    loader,
    make_trainer,
    own_warnings,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")

ADAPTERS = Path(internals.__file__).parents[1]
FEATURES = [x for x in vars(internals).values() if isinstance(x, internals.Feature)]
TRAINER_FEATURES = [x for x in FEATURES if x is not internals.FABRIC_CHECKPOINTS]
NAMES = sorted({name for x in TRAINER_FEATURES for name in x.names + x.package_names})


@contextmanager
def hidden(root: object, path: str) -> Iterator[None]:
    """Hide an attribute from the adapters. Lightning itself still needs it."""
    owner_path, _, name = path.rpartition(".")
    owner = attrgetter(owner_path)(root) if owner_path else root
    look_up: Any = type(owner).__getattribute__

    def get(self: object, attribute: str) -> Any:
        if attribute == name and Path(sys._getframe(1).f_code.co_filename).is_relative_to(ADAPTERS):
            raise AttributeError(name)
        return look_up(self, attribute)

    if isinstance(owner, ModuleType):
        owner.__class__ = type("Hiding", (ModuleType,), {"__getattribute__": get})
        yield
        owner.__class__ = ModuleType
    elif isinstance(owner, type):
        with mock.patch.object(owner, name, Absent()):
            yield
    else:
        with mock.patch.object(type(owner), "__getattribute__", get):
            yield


class Absent:
    """Stands in for a method of a class that the test's Trainer does not use."""

    def __get__(self, *_: object) -> None:
        raise AttributeError


def fit_without(path: str, rank: int) -> list[str]:
    """Check training with parts, validation and a logger, and return the warnings."""
    module = Module(EXPERTS)
    trainer = make_trainer(logger=DummyLogger(), log_every_n_steps=1)
    trainer.strategy.connect(module)
    is_in_package = any(path in feature.package_names for feature in FEATURES)
    internals._warn_once.cache_clear()
    with hidden(pl if is_in_package else trainer, path), own_warnings() as messages:
        trainer.fit(module, loader(rank), loader(rank))
    assert_same(module.state_dict(), Reference(EXPERTS, 2).fit().state(rank))
    return messages


@pytest.mark.slow_except("ranks=2-fit_loop.epoch_loop._should_check_val_fx")
@pytest.mark.parametrize("path", NAMES)
@pytest.mark.ranks(2, timeout=60)
def test_each_feature_that_needs_a_name_warns_once(path: str, rank: int) -> None:
    losses = [x.loss for x in TRAINER_FEATURES if path in x.names + x.package_names]
    messages = fit_without(path, rank)
    assert len(messages) == len(losses)
    for loss in losses:
        assert any(path in message and loss in message for message in messages)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=60)
def test_name_that_is_not_needed_causes_no_warning(rank: int) -> None:
    assert fit_without("fit_loop.epoch_loop._broadcast_sigterm_tensor", rank) == []


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=60)
def test_fabric_saves_without_its_private_name(tmp_path: Path) -> None:
    fabric = make_runtime("Fabric")
    fabric.launch()
    model = nn.Linear(1, 1)
    rank_local(model, Exchange(Ring, FabricAdapter(fabric)), "bias", samples="own")
    (name,) = internals.FABRIC_CHECKPOINTS.names
    with hidden(fabric.strategy, name), own_warnings() as messages:
        fabric.save(tmp_path / "last.ckpt", {"model": model})
    assert [name in message for message in messages] == [True]
    assert set(torch.load(tmp_path / "last.ckpt")["model"]) >= {"weight", "bias"}


def test_private_names_are_in_one_module_and_belong_to_a_feature() -> None:
    """A name that is read with a default needs neither."""
    paths = [*NAMES, *internals.FABRIC_CHECKPOINTS.names]
    declared = {name for path in paths for name in path.split(".")}
    for file in ADAPTERS.rglob("*.py"):
        lines = [x for x in file.read_text("utf-8").splitlines() if "# private Lightning API" in x]
        names = set(re.findall(r"(?<!self)\.(_[a-z]\w+)", "\n".join(lines)))
        allowed = declared if file.name == "internals.py" else set()
        assert names <= allowed, file.name
