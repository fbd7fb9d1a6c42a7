r"""Fine-tune a text retriever on three ranks, stop mid-epoch, and resume on two.

The task is code search: given the first line of a docstring, find the function it belongs to. The
data comes from Python's standard library. Each query is scored against the functions and hard
negatives from all ranks, and the script prints the loss and the accuracy on held-out functions.

    python examples/embeddings.py fit --config examples/embeddings.yaml \
        --trainer.devices 3 --trainer.max_steps 10
    python examples/embeddings.py fit --config examples/embeddings.yaml \
        --trainer.devices 2 --ckpt_path lightning_logs/embeddings/last.ckpt

Every step trains on the same global batch no matter how many ranks there are. Up to rounding, you
get the same losses and weights as from a single uninterrupted run with `--trainer.devices 1`.
"""

import ast
import sysconfig
from pathlib import Path
from typing import Any

import lightning as L
import torch
from lightning.pytorch.cli import LightningCLI
from torch import Tensor
from torch.nn.functional import normalize
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import AutoModel, AutoTokenizer

from adapters.lightning import LightningAdapter
from collectives import Exchange, global_batch_sampler
from collectives.nn import ClipLoss, global_mean, gradient_cache
from collectives.topology import Topology

LOGIT_SCALE = 20.0
Sample = dict[str, Any]  # A query, its function and a hard negative, with both functions' IDs.
Batch = dict[str, Any]  # The same fields, as tensors.


class Retriever(L.LightningModule):
    """Embeds queries and functions with the same encoder.

    Args:
        name: A BERT model on the Hugging Face Hub, or a local directory.
        topology: How the ranks are arranged. Leave out the size, so that it fits any job.
        batch_size: The number of queries per step, summed over all ranks.
        chunk_size: The number of texts whose activations a rank keeps in memory at once.
        source: A directory of Python files to train on, instead of the standard library.
    """

    def __init__(
        self,
        name: str,
        topology: Topology,
        batch_size: int,
        chunk_size: int,
        source: str | None = None,
    ) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.batch_size = batch_size
        self.chunk_size = chunk_size
        self.exchange = Exchange(topology, LightningAdapter(self))
        self.loss = ClipLoss(self.exchange, symmetric=False)
        self.tokenizer = AutoTokenizer.from_pretrained(name)
        self.encoder = AutoModel.from_pretrained(
            name,
            add_pooling_layer=False,  # DDP raises an error for unused parameters.
            hidden_dropout_prob=0.0,  # Dropout masks would depend on the number of ranks.
            attention_probs_dropout_prob=0.0,
        ).train()
        pairs = load_pairs(Path(source or sysconfig.get_path("stdlib")))
        self.held_out = add_negatives(pairs[::10])
        del pairs[::10]
        self.samples = add_negatives(pairs)

    def forward(self, tokens: dict[str, Tensor]) -> Tensor:
        """Return mean-pooled, L2-normalized embeddings for a batch of texts."""
        hidden = self.encoder(**tokens).last_hidden_state
        mask = tokens["attention_mask"].unsqueeze(-1)
        return normalize((hidden * mask).sum(1))

    def embed(self, batch: Batch, field: str) -> Tensor:
        features = gradient_cache(self, batch[field], chunk_size=self.chunk_size)
        return features[: len(batch["id"])]  # Drop the placeholder if the batch is empty.

    def training_step(self, batch: Batch) -> Tensor:
        # A hard negative may be another query's function. The labels mask it for that query.
        loss = self.loss(
            self.embed(batch, "query"),
            self.embed(batch, "code"),
            LOGIT_SCALE,
            hard_negatives=self.embed(batch, "negative"),
            labels=batch["id"],
            negative_labels=batch["negative_id"],
        )
        global_loss = self.exchange.all_reduce(loss.detach(), "mean")
        self.print(f"step {self.global_step + 1}: loss {global_loss:.4f}")
        return loss

    def validation_step(self, batch: Batch) -> None:
        functions = self.exchange.all_gather(self.embed(batch, "code"))
        ids = self.exchange.all_gather(batch["id"])
        best = (self.embed(batch, "query") @ functions.T).argmax(1)
        accuracy = global_mean(ids[best] == batch["id"], self.exchange)
        self.print(f"held-out top-1 accuracy among {len(ids)} functions: {accuracy:.1%}")

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=2e-5)

    def train_dataloader(self) -> StatefulDataLoader:
        return self.make_loader(self.samples, self.batch_size)

    def val_dataloader(self) -> StatefulDataLoader:
        return self.make_loader(self.held_out, len(self.held_out))

    def make_loader(self, samples: list[Sample], batch_size: int) -> StatefulDataLoader:
        # A plain DataLoader would resume too, but Lightning would warn that it can't.
        sampler = global_batch_sampler(
            samples, self.exchange, batch_size=batch_size, replicate=(), allow_empty=True
        )
        return StatefulDataLoader(samples, batch_sampler=sampler, collate_fn=self.collate)

    def collate(self, samples: list[Sample]) -> Batch:
        batch: Batch = {}
        for field in ("id", "negative_id"):
            batch[field] = torch.tensor([sample[field] for sample in samples], dtype=torch.long)
        options = {"max_length": 48, "padding": True, "truncation": True, "return_tensors": "pt"}
        for field in ("query", "code", "negative"):
            # An epoch's last batch may not have a sample for every rank, but BERT needs one.
            texts = [sample[field] for sample in samples] or ["placeholder"]
            batch[field] = dict(self.tokenizer(texts, **options))
        return batch


def load_pairs(directory: Path) -> list[tuple[str, str]]:
    """Return each function's summary and its code without the docstring. No text appears twice."""
    pairs = []
    seen = set[str]()
    for path in sorted(directory.glob("*.py")):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.FunctionDef) and (docstring := ast.get_docstring(node)):
                node.body = node.body[1:]
                pair = (docstring.partition("\n")[0], ast.unparse(node))
                if seen.isdisjoint(pair):
                    pairs.append(pair)
                    seen.update(pair)
    return pairs


def add_negatives(pairs: list[tuple[str, str]]) -> list[Sample]:
    """Use the next function as each query's hard negative, since it's usually a related one."""
    samples = []
    for i, (query, code) in enumerate(pairs):
        j = (i + 1) % len(pairs)
        _, negative = pairs[j]
        samples.append(
            {"query": query, "code": code, "negative": negative, "id": i, "negative_id": j}
        )
    return samples


if __name__ == "__main__":
    LightningCLI(Retriever, save_config_callback=None)
