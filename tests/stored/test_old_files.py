"""Tests that the files from earlier versions still load, with the right values."""

from __future__ import annotations

import io
import pickle
import pkgutil
import re
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from torch.testing import assert_close

from collectives import Exchange, Ring, read_checkpoint
from collectives.errors import CheckpointError, ContextError, ExchangeClosed
from collectives.parallel import ShardedTensor, full_tensor, remove_parallelism
from tests.stored.models import (
    BATCH,
    CHECKPOINT_KINDS,
    PICKLE_KINDS,
    RUNTIMES,
    STEPS,
    TABLE,
    TOPOLOGIES,
    LightningNet,
    Run,
    WithHyperparameters,
    WithSampler,
    WithSeededData,
    local_slice,
    make_encoder,
    make_replica,
    make_stream_loader,
    position,
    reference,
    reference_loss,
)

FOLDERS = sorted(Path(__file__).parent.glob("files_*"))


@pytest.fixture(params=FOLDERS, ids=lambda path: path.name)
def folder(request: pytest.FixtureRequest) -> Any:
    return request.param


def load(path: Path) -> Any:
    return torch.load(path, weights_only=False)


def load_model(folder: Path, runtime: str, kind: str, moment: str) -> Any:
    rank = dist.get_rank() if kind == "slices" and dist.is_initialized() else 0
    return load(folder / f"{runtime}_{kind}_{moment}_{rank}.pt")


def assert_trained(model: Any, *runs: int) -> None:
    """Compare this rank's weights with a single process that ran the given numbers of steps."""
    if model.kind == "replicas":
        trunk, table = reference(model.kind, *runs, table=local_slice(TABLE))
    else:
        trunk, table = reference(model.kind, *runs)
        if model.kind in CHECKPOINT_KINDS:
            table = local_slice(table)
    assert_close(model.weights(), (trunk, table))


def test_files_are_small_and_contain_no_paths(folder: Path) -> None:
    for path in folder.iterdir():
        data = path.read_bytes()
        assert len(data) < 10_000, path
        assert not re.search(rb"/(tmp|home|root|work|Users)\b|site-packages", data), path


# ---- checkpoints ---------------------------------------------------------------------------------


@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.ranks(2)
def test_checkpoints_resume(folder: Path, runtime: str) -> None:
    for kind in CHECKPOINT_KINDS:
        run = Run(runtime, kind)
        assert run.fit(folder / f"{runtime}_{kind}.ckpt") == position()
        assert_trained(run.model, 2 * STEPS)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*rank 0's")
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.ranks(1, 4)
def test_checkpoints_resume_on_another_number_of_ranks(folder: Path, runtime: str) -> None:
    for kind in ("distinct_names", "slices"):
        run = Run(runtime, kind)
        assert run.fit(folder / f"{runtime}_{kind}.ckpt") == 10
        assert_trained(run.model, 2 * STEPS)


@pytest.mark.parametrize("kind", ["distinct_names", "slices"])
def test_merged_checkpoints_load_in_a_single_process(folder: Path, kind: str) -> None:
    model = LightningNet.load_from_checkpoint(folder / f"lightning_{kind}.ckpt", kind=kind)
    assert_trained(model, STEPS)
    assert_close(model(BATCH), reference_loss(kind, *reference(kind, STEPS)))


@pytest.mark.parametrize("kind", ["same_names", "replicas"])
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_each_shard_can_be_read(folder: Path, runtime: str, kind: str) -> None:
    shards = read_checkpoint(folder / f"{runtime}_{kind}.ckpt")
    assert [shard["position"] for shard in shards] == [10, 11]
    for index, shard in enumerate(shards):
        if kind == "replicas":
            trunk, table = reference(kind, STEPS, table=TABLE.chunk(2)[index])
        else:
            trunk, table = reference(kind, STEPS)
            table = table.chunk(2)[index]
        weights = shard["state_dict" if runtime == "lightning" else "model"]
        assert_close((weights["trunk.0.weight"], weights["table"]), (trunk, table))


@pytest.mark.ranks(2)
def test_merged_state_dict_loads_into_a_shard(folder: Path) -> None:
    model = Run("raw", "slices").model
    model.load_state_dict(torch.load(folder / "raw_slices.ckpt")["model"])
    assert_trained(model, STEPS)


@pytest.mark.ranks(2)
def test_state_dict_only_loads_into_its_shard(folder: Path) -> None:
    run = Run("raw", "slices")
    rank = dist.get_rank()
    with pytest.raises(CheckpointError, match=f"belong to shard {1 - rank} of 2"):
        run.model.load_state_dict(torch.load(folder / f"state_dict_{1 - rank}.pt"))
    run.model.load_state_dict(torch.load(folder / f"state_dict_{rank}.pt"))
    assert_trained(run.model, STEPS)
    run.fit()
    assert_trained(run.model, STEPS, STEPS)


@pytest.mark.ranks(2)
def test_hyperparameters(folder: Path) -> None:
    checkpoint = torch.load(folder / "hyperparameters.ckpt")
    saved: Any = WithHyperparameters(**checkpoint["hyper_parameters"]).hparams
    assert saved.topologies == TOPOLOGIES
    assert repr(saved.topologies) == repr(TOPOLOGIES)
    assert set(saved.topologies.values()) == set(TOPOLOGIES.values())
    x = torch.tensor([1.0 + dist.get_rank()])
    adapter = saved.exchange._adapter
    for name, topology in TOPOLOGIES.items():
        expected = Exchange(topology, adapter)
        actual = Exchange(saved.topologies[name], adapter)
        options: Any = {"step": 1} if name in ("cycle", "exponential") else {}
        assert actual.neighbor_all_reduce(x, **options) == expected.neighbor_all_reduce(
            x, **options
        )
    assert saved.exchange._endpoint.settings == (Ring, adapter, "argument", None, False, True)
    assert saved.exchange.all_reduce(x) == 3


@pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint")
@pytest.mark.parametrize("folder", FOLDERS[2:], ids=lambda path: path.name)
def test_sampler(folder: Path) -> None:
    path = folder / "sampler.ckpt"
    batches = [[3, 2, 6, 7], [8, 4, 5, 9], [1, 0, 10]]
    assert list(load(folder / "sampler.pt").sampler) == batches
    model = WithSampler.load_from_checkpoint(path)
    trainer = pl.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False, max_epochs=1)
    trainer.fit(model, ckpt_path=path)
    assert model.batches == batches[1:]


@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on the loader.
@pytest.mark.parametrize("folder", FOLDERS[4:], ids=lambda path: path.name)
def test_seeded_data(folder: Path) -> None:
    batches = [
        [[7, 28], [5, 76], [5, 14], [1, 52]],
        [[8, 10], [0, 33], [3, 37], [5, 83]],
        [[1, 23], [8, 50], [4, 27]],
    ]
    assert [x.tolist() for x in load(folder / "seeded.pt").train_dataloader()] == batches
    model = WithSeededData.load_from_checkpoint(folder / "seeded.ckpt")
    trainer = pl.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False, max_epochs=1)
    trainer.fit(model, ckpt_path=folder / "seeded.ckpt")
    assert model.batches == batches[1:]

    sampler = WithSeededData(model.hparams.topology).sampler
    sampler.resume_from(torch.load(folder / "loader.pt"))
    assert list(sampler) == [[index for index, _ in batch] for batch in batches[1:]]


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.
@pytest.mark.parametrize("folder", FOLDERS[4:], ids=lambda path: path.name)
@pytest.mark.ranks(2)
def test_stream(folder: Path, rank: int) -> None:
    loader = make_stream_loader()
    loader.load_state_dict(torch.load(folder / f"stream_{rank}.pt"))
    assert list(loader) == [2, 3]
    loader.load_state_dict(torch.load(folder / "stream_0.pt"))
    with pytest.raises(CheckpointError, match="another rank's position"):
        list(loader)


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize("folder", FOLDERS[5:], ids=lambda path: path.name)
@pytest.mark.ranks(1)
def test_stream_on_fewer_ranks(folder: Path) -> None:
    loader = make_stream_loader()
    loader.load_state_dict(torch.load(folder / "stream_0.pt"))
    with pytest.raises(CheckpointError, match="changed from 2 to 1"):
        list(loader)


@pytest.mark.parametrize("folder", FOLDERS[3:], ids=lambda path: path.name)
@pytest.mark.ranks(2)
def test_mixed_steps(folder: Path, rank: int) -> None:
    state = make_replica(allow_mixed_steps=True)
    state["model"].rank_local_parameters.load(folder / "mixed_steps.ckpt", state)
    assert state["model"]["weight"].item() == pytest.approx(-1 - rank)
    state = make_replica()
    with pytest.raises(CheckpointError, match="allow_mixed_steps=True"):
        state["model"].rank_local_parameters.load(folder / "mixed_steps.ckpt", state)


# ---- pickled models ------------------------------------------------------------------------------


@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.ranks(2)
def test_pickled_models_resume(folder: Path, runtime: str, moment: str) -> None:
    runs = [STEPS] if moment == "after" else []
    for kind in PICKLE_KINDS:
        model = load_model(folder, runtime, kind, moment)
        assert_trained(model, *runs)
        assert model.exchange._endpoint.settings[2:] == ("stored", 45, True, True)
        run = Run(runtime, kind, model)
        if kind == "slices" and runtime == "fabric":  # Only a new adapter has a Fabric.
            model.exchange = Exchange(Ring, run.adapter)
        if runtime != "lightning":
            model.mark()
        run.fit()
        assert_trained(model, *runs, STEPS)
        if kind in ("domain", "context"):
            assert isinstance(model.trunk(BATCH[None]), ShardedTensor)
            remove_parallelism(model)
            assert type(model.trunk(BATCH[None])) is torch.Tensor


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_pickled_models_run_in_a_single_process(folder: Path, runtime: str) -> None:
    for kind in PICKLE_KINDS:
        model = load_model(folder, runtime, kind, "after")
        if kind == "slices":
            with torch.no_grad(), pytest.raises(ContextError, match="only one rank's shard"):
                model(BATCH)
        else:
            assert_close(model(BATCH), reference_loss(kind, *reference(kind, STEPS)))


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("folder", FOLDERS[3:], ids=lambda path: path.name)
@pytest.mark.ranks(2)
def test_converted_encoder(folder: Path) -> None:
    encoder, exchange = load(folder / "encoder.pt")
    assert not exchange.check_samples
    x = torch.arange(16.0).double().cos().view(2, 4, 2)
    padding = torch.arange(4) >= torch.tensor([[4], [1]])
    assert_close(full_tensor(encoder(x, None, padding)), make_encoder()(x, None, padding))


@pytest.mark.ranks(2)
def test_early_read_in_another_program_is_forgotten(folder: Path) -> None:
    for path in sorted(folder.glob("early_read*.pt")):
        model = load(path).to("cpu")
        Run("lightning", "plain", model).fit()
        assert_trained(model, STEPS)


@pytest.mark.ranks(2)
def test_exchanges_keep_their_group(folder: Path) -> None:
    exchanges = load(folder / "exchanges.pt")
    assert exchanges["default"].all_reduce(torch.ones(1)) == 2
    assert exchanges["alone"].all_reduce(torch.ones(1)) == 1
    with pytest.raises(ContextError, match="process groups cannot be pickled"):
        _ = exchanges["other"].size
    with pytest.raises(ExchangeClosed):
        _ = exchanges["closed"].size


def library_objects(model: object) -> dict[type, Any]:
    """Return one instance of each of our classes that's reachable from a model."""
    found: dict[type, Any] = {}

    class Collector(pickle.Pickler):
        def reducer_override(self, value: object) -> Any:
            is_ours = type(value).__module__.startswith(("collectives", "adapters"))
            if is_ours and hasattr(value, "__dict__"):
                found.setdefault(type(value), value)
            return NotImplemented

    Collector(io.BytesIO()).dump(model)
    return found


@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.ranks(2)
def test_unpickled_objects_have_every_attribute(folder: Path, runtime: str) -> None:
    """A new attribute needs a default on its class, even if resuming never reads it."""
    for kind in PICKLE_KINDS:
        old = library_objects(load_model(folder, runtime, kind, "before"))
        for cls, new in library_objects(Run(runtime, kind).model).items():
            missing = [name for name in vars(new) if not hasattr(old.get(cls, new), name)]
            assert not missing, cls


# The first pickles can also contain these names. Most come from converted transformers models,
# which we can't store because they depend on the version of transformers.
OTHER_NAMES = {
    "adapters._lightning.callback": "configure_callbacks",
    "collectives._rank_local.gradients": "_unscale",
    "collectives._rank_local.selection": "_NamesAndPatterns",
    "collectives._rank_local.state": "_before_ddp_forward",
    "collectives._training.initial_values": "InitialValues",
    "collectives.exchange": "GroupAdapter",
    "collectives.nn.losses": "SigLipLoss",
    "collectives.parallel.context": "_UnshardedMethod",
    "collectives.parallel.hf_trainer": "HFTrainerAdapter",
    "collectives.parallel.huggingface.attention": "_attention _has_sharded_mask",
    "collectives.parallel.huggingface.compiling": "_checkpoint_and_compile",
    "collectives.parallel.huggingface.fused_loss": "_FusedForward",
    "collectives.parallel.huggingface.kernels": "_RegistryEntry",
    "collectives.parallel.huggingface.layers": "LayerForward",
    "collectives.parallel.huggingface.masks": "_create_mask _may_be_sharded",
    "collectives.parallel.huggingface.model": "_ShardedForward _shard_positions",
    "collectives.parallel.huggingface.state": "TextConversion TokenArguments",
    "collectives.parallel.metrics": "_GatherFromReplicas",
    "collectives.parallel.overrides": "_MixedPrecisionForward",
}


def test_other_names_in_old_pickles_still_exist() -> None:
    for module, names in OTHER_NAMES.items():
        for name in names.split():
            assert callable(pkgutil.resolve_name(f"{module}:{name}"))
