"""Compares examples/embeddings.py with plain PyTorch, using a small random BERT."""

from __future__ import annotations

import copy
import re
import textwrap
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning import Fabric, Trainer
from lightning.fabric.utilities import move_data_to_device
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from transformers import BertConfig, BertModel, BertTokenizer

from adapters.fabric import FabricAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, global_batch_sampler
from collectives.nn import ClipLoss
from collectives.testing import simulate
from examples import embeddings
from examples.embeddings import LOGIT_SCALE, Batch, Retriever, Sample
from tests.support import accelerator
from tests.support.docs import ROOT, run_command
from tests.support.lightning_runners import GroupEnvironment

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning's configuration hints.

# Four functions are held out. The rest make batches of 16, 16 and 1, so some ranks get no samples.
NUM_FUNCTIONS = 37
FIELDS = ("query", "code", "negative")


def make_retriever(directory: Path) -> Retriever:
    """Save a model and some source code in ``directory``, and return a float64 retriever."""
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *map(str, range(NUM_FUNCTIONS))]
    tokenizer: Any = BertTokenizer(vocab={word: i for i, word in enumerate(words)})
    tokenizer.save_pretrained(directory)
    sizes: Any = {
        "vocab_size": len(words),
        "hidden_size": 24,
        "intermediate_size": 8,
        "num_hidden_layers": 1,
    }
    torch.manual_seed(0)
    # Lightning restores a checkpoint before applying `precision`, so float32 would round it.
    encoder = BertModel(BertConfig(**sizes), add_pooling_layer=False).double()
    encoder.config.save_pretrained(directory)  # The model's own method only writes on rank 0.
    torch.save(encoder.state_dict(), directory / "pytorch_model.bin")
    # The texts have different lengths, so the padding depends on a rank's other samples.
    texts = [" + ".join([str(i)] * (1 + i % 3)) for i in range(NUM_FUNCTIONS)]
    functions = [f"def f():\n    '{text}'\n    return {text}\n" for text in texts]
    (directory / "functions.py").write_text("".join(functions), encoding="utf-8")
    options: Any = {"batch_size": 16, "chunk_size": 2, "source": str(directory)}
    return Retriever(str(directory), Ring(), **options)


def plain_loss(model: Retriever, samples: list[Sample]) -> Tensor:
    """Compute the loss without this library, and find false negatives by their text."""
    batch = model.collate(samples)
    queries, functions, negatives = (model(batch[field]) for field in FIELDS)
    is_false = torch.tensor([[a["code"] == b["negative"] for b in samples] for a in samples])
    negative_scores = (queries @ negatives.T).masked_fill(is_false, -torch.inf)
    scores = torch.cat([queries @ functions.T, negative_scores], dim=1)
    return cross_entropy(LOGIT_SCALE * scores, torch.arange(len(samples)))


def plain_accuracy(model: Retriever) -> str:
    batch = model.collate(model.held_out)
    best = (model(batch["query"]) @ model(batch["code"]).T).argmax(1)
    return f"{(best == torch.arange(len(best))).double().mean():.1%}"


def train_single_process(model: Retriever, num_epochs: int) -> list[float]:
    """Train without Lightning, and return each step's loss."""

    def list_batches(adapter: Any) -> list[list[int]]:
        ring = Exchange(Ring, adapter)
        sampler = global_batch_sampler(model.samples, ring, batch_size=16, replicate=())
        batches: list[list[int]] = []
        for epoch in range(num_epochs):
            sampler.set_epoch(epoch)
            batches += sampler
        return batches

    optimizer = model.configure_optimizers()
    losses = []
    for indices in simulate(1, list_batches)[0]:
        loss = plain_loss(model, [model.samples[i] for i in indices])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


@pytest.mark.slow
def test_documented_commands_match_an_uninterrupted_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = make_retriever(tmp_path)
    monkeypatch.chdir(tmp_path)
    Path("examples").symlink_to(ROOT / "examples")
    script = textwrap.dedent(str(embeddings.__doc__).split("\n\n")[2])
    first, second = script.replace("\\\n", "").splitlines()
    options = "--model.name . --model.source . --trainer.precision 64-true"

    output = run_command(f"{first} {options}") + run_command(f"{second} {options}")

    losses = train_single_process(model, num_epochs=10)
    expected = [f"step {step}: loss {loss:.4f}" for step, loss in enumerate(losses, 1)]
    assert re.findall(r"step \d+: loss .*", output) == expected
    assert re.findall(r"among 4 functions: (.*)", output)[-1] == plain_accuracy(model)
    checkpoint = torch.load("lightning_logs/embeddings/last.ckpt")
    torch.testing.assert_close(checkpoint["state_dict"], model.state_dict(), rtol=0, atol=1e-12)


def flat_gradient(model: torch.nn.Module) -> Tensor:
    return torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])


class Towers(torch.nn.Module):
    """Embeds all of a batch's texts in one forward pass, for use without a Trainer."""

    def __init__(self, retriever: Retriever) -> None:
        super().__init__()
        self.retriever = copy.deepcopy(retriever)

    def forward(self, batch: Batch) -> list[Tensor]:
        return [self.retriever.embed(batch, field) for field in FIELDS]


def check_runtimes(rank: int, world_size: int, directory: Path, **options: Any) -> None:
    """Compare one step on unequal batches with one process.

    Without a Trainer, four ranks form a 2 x 2 mesh and only share negatives within its rows.
    """
    retriever = make_retriever(directory / str(rank))
    shards = [retriever.samples[r**2 : (r + 1) ** 2] for r in range(world_size)]
    batch = retriever.collate(shards[rank])
    size = 2 if world_size == 4 else world_size
    mesh = Mesh((-1, size), axes=("groups", "negatives"), periodic=True)

    def check(model: torch.nn.Module, group_size: int) -> None:
        reference = copy.deepcopy(retriever)
        groups = [shards[i : i + group_size] for i in range(0, world_size, group_size)]
        losses = [plain_loss(reference, [x for shard in group for x in shard]) for group in groups]
        torch.stack(losses).mean().backward()
        expected = flat_gradient(reference)
        assert (flat_gradient(model).cpu() - expected).norm() <= 1e-10 * expected.norm()

    def compute_loss(model: torch.nn.Module, exchange: Exchange) -> Any:
        moved = move_data_to_device(batch, exchange.device)
        queries, functions, negatives = model(moved)
        loss = ClipLoss(exchange, axis="negatives", symmetric=False)
        labels = {"labels": moved["id"], "negative_labels": moved["negative_id"]}
        return loss(queries, functions, LOGIT_SCALE, hard_negatives=negatives, **labels)

    options |= {"strategy": "ddp", **accelerator.placement(world_size)}
    model: torch.nn.Module
    module = make_retriever(directory / str(rank))
    module.samples = module.samples[: world_size**2]  # A single global batch.
    trainer = Trainer(max_steps=1, limit_val_batches=0, barebones=True, **options)
    trainer.fit(module)
    check(module, world_size)

    fabric = Fabric(**options)
    fabric.launch()
    model = fabric.setup_module(Towers(retriever))
    fabric.backward(compute_loss(model, Exchange(mesh, FabricAdapter(fabric))))
    check(model, size)

    exchange = Exchange(mesh, RawDDPAdapter())
    model = DistributedDataParallel(Towers(retriever).to(exchange.device))
    compute_loss(model, exchange).backward()
    check(model, size)


@pytest.mark.ranks(3, 4, timeout=120)
def test_gradients_match_single_process(rank: int, world_size: int, tmp_path: Path) -> None:
    check_runtimes(rank, world_size, tmp_path, accelerator="cpu", plugins=[GroupEnvironment()])


@pytest.mark.slow
@accelerator.ranks(2, group=False)
def test_gradients_match_single_process_on_an_accelerator(
    rank: int, world_size: int, tmp_path: Path
) -> None:
    check_runtimes(rank, world_size, tmp_path, accelerator="gpu")
