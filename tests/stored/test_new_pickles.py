"""Tests that new pickles only refer to public classes and functions."""

from __future__ import annotations

import copy
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, restore_pickled
from collectives.errors import CheckpointError
from collectives.nn import SigLipLoss
from collectives.parallel import context_parallel, metric_sync_fn
from tests.stored.models import (
    BATCH,
    CHECKPOINT_KINDS,
    PICKLE_KINDS,
    RUNTIMES,
    TOPOLOGIES,
    LightningNet,
    Run,
    WithSampler,
    local_slice,
)
from tests.support.docs import ROOT
from tests.support.lightning_runners import make_runtime
from tests.support.pickles import private_globals


@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.ranks(2)
def test_models_before_and_after_a_run(runtime: str) -> None:
    for kind in sorted({*PICKLE_KINDS, *CHECKPOINT_KINDS}):
        run = Run(runtime, kind)
        assert not private_globals(run.model)
        run.fit()
        assert not private_globals(run.model)


def test_model_after_an_early_read() -> None:
    model = LightningNet("plain")
    assert model.exchange.rank == 0
    assert not private_globals(model)


@pytest.mark.ranks(2)
def test_model_with_an_adapter_from_the_trainer() -> None:
    trainer = make_runtime("Trainer", max_epochs=1)
    model = LightningNet("plain")
    model.exchange = Exchange(Ring, LightningAdapter(trainer))
    batches: Any = [local_slice(BATCH)]
    trainer.fit(model, torch.utils.data.DataLoader(batches, batch_size=None))
    assert not private_globals(model)


@pytest.mark.ranks(2)
def test_objects_that_a_model_may_contain() -> None:
    model = Run("raw", "slices").model
    wrapped = DistributedDataParallel(model)
    model.exchange.join(wrapped(local_slice(BATCH))).backward()
    scaler = torch.amp.GradScaler("cpu")
    model.rank_local_parameters.sync_scaler(scaler)
    objects = [
        wrapped,
        scaler,
        TOPOLOGIES,
        SigLipLoss(group=torch.distributed.new_group([0, 1])),
        Exchange.from_device_mesh(init_device_mesh("cpu", (2,))),
        metric_sync_fn(model.exchange, replicate="ring"),
    ]
    assert not private_globals(objects)


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_converted_transformer() -> None:
    from tests.support.language_models import make_batch, small_model

    exchange = Exchange(Ring, RawDDPAdapter(device="cpu"))
    model = context_parallel(small_model(), exchange, fused_loss=True).train()
    assert not private_globals(model)
    model.gradient_checkpointing_enable()
    model.disable_input_require_grads()  # Its hook is a local function, which can't be pickled.
    batch = make_batch("plain")
    loss = model(**batch).loss
    exchange.join(loss).backward()
    assert not private_globals(model)
    torch.testing.assert_close(pickle.loads(pickle.dumps(model))(**batch).loss, loss)


def test_sampler_has_no_private_names() -> None:
    assert private_globals(WithSampler(Mesh((-1,)))) == set()


def test_name_from_a_newer_version() -> None:
    with pytest.raises(CheckpointError, match=r"'parallel\.unknown', so it was saved by a newer"):
        restore_pickled("parallel.unknown")


class LabeledExchange(Exchange[Ring]):
    arguments = ""


def test_subclass_keeps_its_attributes() -> None:
    exchange = LabeledExchange(Ring, RawDDPAdapter(), name="labeled", timeout=7, verify=False)
    exchange.arguments = "mine"
    for copied in (copy.deepcopy(exchange), pickle.loads(pickle.dumps(exchange))):
        assert vars(copied).keys() == vars(exchange).keys()
        assert copied.arguments == "mine"
        assert copied._endpoint.settings[2:] == ("labeled", 7, False, True)


@pytest.mark.slow
def test_new_process_imports_what_the_pickle_needs(tmp_path: Path) -> None:
    path = tmp_path / "trunk.pt"
    torch.save(Run("raw", "domain").model.trunk, path)
    code = (
        "import sys, torch; torch.load(sys.argv[1], weights_only=False)(torch.ones(1, 2).double())"
    )
    subprocess.run([sys.executable, "-c", code, path], cwd=ROOT, check=True, timeout=120)
