"""Runs the model of examples/embeddings.py with a small random BERT in every runtime."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from lightning import Fabric, Trainer
from lightning.fabric.utilities import move_data_to_device
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from transformers import BertConfig, BertModel

from adapters.fabric import FabricAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh
from collectives.nn import ClipLoss
from examples.embeddings import (
    LOGIT_SCALE,
    Batch,
    DistributedRetriever,
    Retriever,
    concatenate,
    flat_gradient,
)
from tests.support import accelerator
from tests.support.lightning_runners import GroupEnvironment

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning's configuration hints.


def make_batch(size: int) -> Batch:
    mask = (torch.arange(6) < torch.randint(2, 7, (size, 1))).long()
    return [{"input_ids": torch.randint(50, (size, 6)), "attention_mask": mask} for _ in range(3)]


def check_runtimes(rank: int, world_size: int, **options: Any) -> None:
    """Compare one step on unequal batches with one process. Four ranks form a 2 x 2 mesh."""
    torch.manual_seed(0)
    sizes: Any = {
        "vocab_size": 50,
        "hidden_size": 24,
        "intermediate_size": 8,
        "num_hidden_layers": 1,
    }
    encoder = BertModel(BertConfig(**sizes), add_pooling_layer=False).double().train(False)
    size = 2 if world_size == 4 else world_size
    mesh = Mesh((world_size // size, size), axes=("groups", "negatives"), periodic=True)
    batches = [make_batch(1 + 2 * r) for r in range(world_size)]
    reference = Retriever(copy.deepcopy(encoder))
    groups = [concatenate(batches[i : i + size]) for i in range(0, world_size, size)]
    torch.stack([reference.training_step(group) for group in groups]).mean().backward()
    expected = flat_gradient(reference)

    def check(model: torch.nn.Module) -> None:
        assert (flat_gradient(model).cpu() - expected).norm() <= 1e-10 * expected.norm()

    def compute_loss(model: torch.nn.Module, exchange: Exchange) -> Any:
        queries, documents, negatives = model(move_data_to_device(batches[rank], exchange.device))
        loss = ClipLoss(exchange, axis="negatives", symmetric=False)
        return loss(queries, documents, LOGIT_SCALE, hard_negatives=negatives)

    options |= {"devices": world_size, "strategy": "ddp"}
    model: torch.nn.Module
    module = DistributedRetriever(copy.deepcopy(encoder), mesh, chunk_size=2)
    trainer = Trainer(max_steps=1, barebones=True, use_distributed_sampler=False, **options)
    dataset: Any = [batches[rank]]
    trainer.fit(module, DataLoader(dataset, batch_size=None))
    check(module)

    fabric = Fabric(**options)
    fabric.launch()
    model = fabric.setup_module(Retriever(copy.deepcopy(encoder)))
    fabric.backward(compute_loss(model, Exchange(mesh, FabricAdapter(fabric))))
    check(model)

    exchange = Exchange(mesh, RawDDPAdapter())
    model = DistributedDataParallel(Retriever(encoder).to(exchange.device))
    compute_loss(model, exchange).backward()
    check(model)


@pytest.mark.ranks(3, 4, timeout=120)
def test_gradients_match_single_process(rank: int, world_size: int) -> None:
    check_runtimes(rank, world_size, accelerator="cpu", plugins=[GroupEnvironment()])


@pytest.mark.slow
@accelerator.ranks(2, group=False)
def test_gradients_match_single_process_on_an_accelerator(rank: int, world_size: int) -> None:
    check_runtimes(rank, world_size, accelerator="gpu")
