"""Tests that train with context_parallel on real processes, in each supported runtime."""

from __future__ import annotations

import pickle
import subprocess
import sys
from copy import deepcopy
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
import transformers.models.llama.modeling_llama  # noqa: F401 - Forked ranks inherit the import.
from lightning.fabric import Fabric
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, distributed_sampler
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.parallel import ShardedTensor, context_parallel
from tests.support import accelerator, cuda_emulator
from tests.support.docs import advises
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    make_batch,
    relative_error,
    small_gemma3,
    small_model,
    with_images,
)
from tests.support.lightning_runners import GroupEnvironment

pytestmark = pytest.mark.filterwarnings(
    "ignore::lightning.fabric.utilities.warnings.PossibleUserWarning"
)

BATCH = make_batch("padded", batch_size=4)
DATASET: Any = [{name: x[i] for name, x in BATCH.items()} for i in range(4)]


def topology(world_size: int) -> Mesh:
    shape = (2, 2) if world_size == 4 else (1, world_size)
    return Mesh(shape, axes=("data", "context"), periodic=True)


def make_loader(exchange: Exchange) -> DataLoader[Batch]:
    sampler = distributed_sampler(DATASET, exchange, replicate="context")
    return DataLoader(DATASET, batch_size=2 // sampler.num_replicas, sampler=sampler)


def train(model: Any, loader: Any, accumulate: int = 1) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for epoch in range(2):
        loader.sampler.set_epoch(epoch)
        for step, batch in enumerate(loader, 1):
            (model(**batch).loss / accumulate).backward()
            if step % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()


def weights(model: Any) -> torch.Tensor:
    full = [p.full_tensor() if isinstance(p, DTensor) else p for p in model.parameters()]
    return torch.cat([p.detach().cpu().flatten() for p in full])


def check_trained(model: Any, accumulate: int = 1) -> Any:
    """Check the weight updates against single-process training, and return the reference model."""
    reference = small_model()
    initial = weights(reference)
    # Each data-parallel replica averages the loss over its own labels.
    replicas = topology(dist.get_world_size()).shape[0]
    loader = DataLoader(DATASET, 2 // replicas, sampler=DistributedSampler(DATASET, 1, 0))
    train(reference, loader, accumulate * replicas)
    assert relative_error(weights(model) - initial, weights(reference) - initial) < 1e-5
    return reference


class FineTune(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.exchange = Exchange(topology, LightningAdapter(self))
        self.model = context_parallel(small_model(), self.exchange, axis="context")
        self.model.gradient_checkpointing_enable()

    def train_dataloader(self) -> DataLoader[Batch]:
        return make_loader(self.exchange)

    def val_dataloader(self) -> DataLoader[Batch]:
        sampler = distributed_sampler(DATASET, self.exchange, replicate="context", shuffle=False)
        return DataLoader(DATASET, batch_size=4, sampler=sampler)

    def training_step(self, batch: Batch) -> Any:
        return self.model(**batch).loss

    def validation_step(self, batch: Batch) -> None:
        self.validation_loss = self.model(**batch).loss

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.5)


def make_trainer(world_size: int, **options: Any) -> pl.Trainer:
    if "accelerator" not in options:
        options |= {"accelerator": "cpu", "plugins": [GroupEnvironment()]}
    return pl.Trainer(
        **accelerator.placement(world_size),
        strategy="ddp",
        max_epochs=2,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )


@pytest.mark.sample("ranks=3")
@pytest.mark.ranks(3, 4, timeout=120)
def test_trainer_with_accumulation_checkpointing_and_validation(world_size: int) -> None:
    module = FineTune()
    make_trainer(world_size, accumulate_grad_batches=2).fit(module)
    reference = check_trained(module.model, accumulate=2)
    (batch,) = module.val_dataloader()
    torch.testing.assert_close(module.validation_loss, reference(**batch).loss)


@pytest.mark.ranks(2, timeout=120)
def test_fabric(world_size: int) -> None:
    fabric = Fabric(
        accelerator="cpu", devices=world_size, strategy="ddp", plugins=[GroupEnvironment()]
    )
    fabric.launch()
    exchange = Exchange(topology, FabricAdapter(fabric))
    model = fabric.setup(context_parallel(small_model(), exchange, axis="context"))
    train(model, fabric.setup_dataloaders(make_loader(exchange)))
    check_trained(model)
    with pytest.raises(ExchangeMismatch, check=advises("distributed_sampler")):
        train(model, fabric.setup_dataloaders(DataLoader(DATASET)))


@pytest.mark.sample("ranks=2-lightning-gemma3")
@pytest.mark.parametrize(
    ("runtime", "name"),
    [
        pytest.param(runtime, name, marks=() if name == quick else pytest.mark.matrix)
        for runtime, quick in (("lightning", "gemma3"), ("fabric", "mamba2"), ("fsdp2", "gpt_oss"))
        for name in ("qwen3_5_text", "mamba2", "gemma2", "gpt_oss", "gemma3")
    ],
)
@pytest.mark.ranks(2, timeout=120)
def test_ulysses_hybrid_and_vision_language_models(runtime: str, name: str) -> None:
    original = small_gemma3() if name == "gemma3" else small_model(name)
    batch = with_images(BATCH) if name == "gemma3" else BATCH
    model, loader = deepcopy(original), DataLoader([batch] * 2, batch_size=None)  # type: ignore[arg-type, var-annotated]
    if runtime == "lightning":
        module = FineTune()
        module.model = context_parallel(model, module.exchange, axis="context")
        module.train_dataloader = lambda: loader  # type: ignore[method-assign]
        options = {"use_distributed_sampler": False, "limit_val_batches": 0, "max_steps": 1}
        make_trainer(2, **options).fit(module)
    else:
        if runtime == "fabric":
            fabric = Fabric(
                accelerator="cpu", strategy="ddp", devices=2, plugins=GroupEnvironment()
            )
            fabric.launch()
            exchange = Exchange(topology, FabricAdapter(fabric))
            wrapped = fabric.setup(context_parallel(model, exchange, axis="context"))
        else:
            wrapped = context_parallel(model, Exchange(topology, RawDDPAdapter()), axis="context")
            for submodule in (*model.get_decoder().layers, model):
                fully_shard(submodule)
        wrapped(**batch).loss.backward()
        torch.optim.SGD(model.parameters(), lr=0.5).step()
    _, gradient = loss_and_gradient(original, batch)
    assert relative_error(weights(original) - weights(model), 0.5 * gradient) < 1e-4


@pytest.mark.slow
@pytest.mark.ranks(4, timeout=120)
def test_fsdp2_must_reduce_over_the_context_axis() -> None:
    exchange = Exchange(topology, RawDDPAdapter())
    grid = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "context"))

    def train_sharded(mesh: Any, *, layers: bool = True) -> Any:
        model = context_parallel(small_model(), exchange, axis="context")
        model.gradient_checkpointing_enable()
        for module in (*model.model.layers, model) if layers else (model,):
            fully_shard(module, mesh=mesh)
        train(model, make_loader(exchange))
        return model

    check_trained(train_sharded(init_device_mesh("cpu", (4,))))
    with pytest.raises(ArgumentError, match="mesh that includes both the data-parallel axis and"):
        train_sharded(grid["data"])
    with pytest.raises(ExchangeMismatch, match=r"different weights.*and any data-parallel replica"):
        train_sharded(grid["data"], layers=False)
    check_trained(train_sharded(grid))  # This is the mesh that both hints ask for.


@pytest.mark.slow
@accelerator.lightning_ddp
@accelerator.ranks(2, group=False)
def test_trainer_on_an_accelerator(world_size: int) -> None:
    module = FineTune()
    make_trainer(world_size, accelerator="gpu").fit(module)
    check_trained(module.model)


@pytest.mark.slow
@pytest.mark.emulator
@pytest.mark.parametrize("wrapper", ["ddp", "fsdp2"])
@accelerator.ranks(3, 4)
def test_one_nccl_kernel_at_a_time(wrapper: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reductions of each layer's gradients are interleaved with the exchanges of the others."""
    monkeypatch.setenv(cuda_emulator.SERIAL_VARIABLE, "1")
    exchange = Exchange(topology, RawDDPAdapter())
    model = context_parallel(small_model().cuda(), exchange, axis="context")
    if wrapper == "fsdp2":
        for module in (*model.model.layers, model):
            fully_shard(module)
        train(model, make_loader(exchange))
    else:
        ddp = DistributedDataParallel(model, device_ids=[exchange.device], bucket_cap_mb=0.01)
        train(ddp, make_loader(exchange))
    check_trained(model)


@pytest.mark.slow
@accelerator.ranks(3)
def test_a_step_synchronizes_with_the_host_only_before_the_first_layer() -> None:
    exchange, device = Exchange(topology, RawDDPAdapter()), accelerator.device()
    model = context_parallel(small_model("mistral").to(device), exchange, axis="context")
    without_layers = small_model("mistral", num_hidden_layers=0).to(device)
    context_parallel(without_layers, exchange, axis="context")
    # The batches are compared and the mask is read. transformers itself looks for documents.
    for kind, expected in (("padded", 2), ("packed", 3)):
        batch = {name: x.to(device) for name, x in make_batch(kind).items()}
        for module in (model, without_layers):
            for _ in range(3):  # The first three steps also compare plain operands.
                module(**batch).loss.backward()
            with accelerator.host_syncs() as syncs:
                module(**batch).loss.backward()
            assert len(syncs) == expected, syncs


@pytest.mark.matrix
@pytest.mark.ranks(2, timeout=240)
def test_compiled_model() -> None:
    exchange = Exchange(topology, RawDDPAdapter())
    model = context_parallel(small_model(), exchange, axis="context")
    graphs: list[str] = []

    def backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph.code)
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    train(DistributedDataParallel(torch.compile(model, backend=backend)), make_loader(exchange))
    check_trained(model)
    assert any("silu" in code for code in graphs)  # The layers are compiled.


@pytest.mark.matrix
@pytest.mark.parametrize("wrapper", ["fsdp2", "compile", "pickle"])
@pytest.mark.ranks(2, timeout=240)
def test_encoder(wrapper: str) -> None:
    exchange = Exchange(topology, RawDDPAdapter())
    model, reference = (small_model("bert", "ForMaskedLM", is_decoder=False) for _ in range(2))
    wrapped = context_parallel(model, exchange, axis="context")
    if wrapper == "fsdp2":
        for module in (*model.bert.encoder.layer, model):
            fully_shard(module)
    elif wrapper == "compile":
        wrapped = DistributedDataParallel(torch.compile(model, backend="aot_eager"))
    else:
        wrapped = DistributedDataParallel(pickle.loads(pickle.dumps(model)))
    for trained in (wrapped, reference):
        train(trained, make_loader(exchange))
    output = wrapped(**BATCH)
    assert isinstance(output.logits, ShardedTensor)
    torch.testing.assert_close(output.loss, reference(**BATCH).loss)


@pytest.mark.matrix
def test_torchrun() -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command = [*torchrun, "-m", "tests.parallel.huggingface.test_training"]
    subprocess.run(command, cwd=Path(__file__).parents[3], timeout=240, check=True)


if __name__ == "__main__":
    with RawDDPAdapter(device="cpu") as adapter:
        ring = Exchange(topology, adapter)
        converted = context_parallel(small_model(), ring, axis="context")
        train(DistributedDataParallel(converted), make_loader(ring))
        check_trained(converted)
