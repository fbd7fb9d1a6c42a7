"""Fine-tune a pretrained text embedding model with in-batch negatives from all ranks.

The task is code search: given the first line of a docstring, find the function it belongs to. The
data comes from Python's standard library. To save memory, a gradient cache runs the encoder on a
few texts at a time. The script checks its first step against a single process without the cache,
and plots the loss and the retrieval accuracy on held-out functions.

    python examples/embeddings.py --devices 2 --accelerator cpu
"""

import argparse
import ast
import copy
import random
import sysconfig
from pathlib import Path
from typing import Any

import lightning as L
import torch
import torch.distributed as dist
from lightning.fabric.utilities import move_data_to_device
from matplotlib.figure import Figure
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize
from torch.utils.data import DataLoader
from transformers import AutoModel, AutoTokenizer

from adapters.lightning import LightningAdapter
from collectives import Exchange, Mesh
from collectives.nn import ClipLoss, gradient_cache

LOGIT_SCALE = 20.0
Triplet = tuple[str, str, str]  # A query, its function, and a hard negative.
Batch = list[dict[str, Tensor]]  # The tokenized queries, functions and hard negatives.


class Retriever(L.LightningModule):
    """The single-device model, which does not use this library."""

    def __init__(self, encoder: nn.Module) -> None:
        super().__init__()
        self.encoder = encoder

    def embed(self, tokens: dict[str, Tensor]) -> Tensor:
        """Return mean-pooled, L2-normalized embeddings for a batch of texts."""
        hidden = self.encoder(**tokens).last_hidden_state
        mask = tokens["attention_mask"].unsqueeze(-1)
        return normalize((hidden * mask).sum(1))

    def forward(self, batch: Batch) -> list[Tensor]:
        return [self.embed(tokens) for tokens in batch]

    def training_step(self, batch: Batch) -> Tensor:
        queries, documents, negatives = self(batch)
        logits = LOGIT_SCALE * queries @ torch.cat([documents, negatives]).T
        return cross_entropy(logits, torch.arange(len(queries), device=logits.device))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=2e-5)


class DistributedRetriever(Retriever):
    """The same model, but scoring each query against the documents from all ranks on an axis."""

    def __init__(self, encoder: nn.Module, mesh: Mesh, chunk_size: int) -> None:
        super().__init__(encoder)
        self.chunk_size = chunk_size
        self.exchange = Exchange(mesh, LightningAdapter(self))
        self.loss = ClipLoss(self.exchange, axis="negatives", symmetric=False)

    def on_train_start(self) -> None:
        # Lightning 2.1 turns dropout on just before this hook. Later versions don't.
        self.encoder.eval()

    def forward(self, batch: Batch) -> list[Tensor]:
        # We only keep the activations for one chunk of texts at a time, however large the batch is.
        return [gradient_cache(self.embed, tokens, chunk_size=self.chunk_size) for tokens in batch]

    def training_step(self, batch: Batch) -> Tensor:
        queries, documents, negatives = self(batch)
        return self.loss(queries, documents, LOGIT_SCALE, hard_negatives=negatives)


def load_triplets() -> list[Triplet]:
    """Return shuffled triplets, making sure that no text appears twice.

    A hard negative is another function from the same module. Docstrings are removed from the code.
    """
    triplets = []
    seen = set[str]()
    for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")):
        documented = []
        undocumented = []
        for node in ast.walk(ast.parse(path.read_bytes())):
            if not isinstance(node, ast.FunctionDef):
                continue
            query = (ast.get_docstring(node) or "").partition("\n")[0]
            if query:
                node.body = node.body[1:]
            code = ast.unparse(node)
            if code not in seen and not query:
                undocumented.append(code)
            elif code not in seen and query not in seen:
                documented.append((query, code))
            seen.update([query, code])
        triplets += [(*pair, other) for pair, other in zip(documented, undocumented, strict=False)]
    random.Random(0).shuffle(triplets)
    return triplets


def concatenate(batches: list[Batch]) -> Batch:
    return [
        {key: torch.cat([tokens[key] for tokens in parts]) for key in parts[0]}
        for parts in zip(*batches, strict=True)
    ]


def flat_gradient(model: nn.Module) -> Tensor:
    return torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None]).double()


class Report(L.Callback):
    """Prints progress, and checks the first step against the single-device model."""

    def __init__(self, held_out: Batch, group_size: int) -> None:
        self.held_out = held_out
        self.group_size = group_size
        self.losses: list[float] = []
        self.accuracies: dict[int, float] = {}

    def on_train_batch_start(self, trainer: L.Trainer, model: Any, batch: Batch, _: int) -> None:
        if trainer.global_step == 0:
            self.first_batches = [batch] * trainer.world_size
            dist.all_gather_object(self.first_batches, move_data_to_device(batch, "cpu"))
        if trainer.global_step % 10 == 0:
            self.evaluate(trainer, model)

    def on_before_backward(self, trainer: L.Trainer, model: Any, loss: Tensor) -> None:
        self.losses.append(float(trainer.strategy.reduce(loss.detach().clone())))
        model.print(f"step {trainer.global_step + 1}: loss {self.losses[-1]:.3f}")

    def on_before_optimizer_step(self, trainer: L.Trainer, model: Any, _: object) -> None:
        if trainer.global_step > 0 or not trainer.is_global_zero:
            return
        reference = Retriever(copy.deepcopy(model.encoder))
        batches = move_data_to_device(self.first_batches, model.device)
        size = self.group_size
        groups = [concatenate(batches[i : i + size]) for i in range(0, len(batches), size)]
        with torch.enable_grad():
            loss = torch.stack([reference.training_step(group) for group in groups]).mean()
            loss.backward()
        expected = flat_gradient(reference)
        loss_error = abs(self.losses[0] / loss.item() - 1)
        grad_error = float((flat_gradient(model) - expected).norm() / expected.norm())
        print(f"relative error vs. single process: loss {loss_error:.1e}, grad {grad_error:.1e}")
        if not (loss_error < 1e-4 and grad_error < 1e-4):
            raise RuntimeError("the distributed step does not match the single-process step")

    def on_train_end(self, trainer: L.Trainer, model: Any) -> None:
        self.evaluate(trainer, model)

    @torch.no_grad()
    def evaluate(self, trainer: L.Trainer, model: Retriever) -> None:
        if trainer.is_global_zero:
            queries, documents = model(move_data_to_device(self.held_out[:2], model.device))
            correct = (queries @ documents.T).argmax(1).cpu() == torch.arange(len(queries))
            accuracy = 100 * correct.float().mean().item()
            self.accuracies[trainer.global_step] = accuracy
            print(f"held-out top-1 accuracy among {len(queries)} functions: {accuracy:.1f}%")

    def plot(self, path: str) -> None:
        figure = Figure(figsize=(9, 3.5), layout="constrained")
        left, right = figure.subplots(1, 2)
        left.plot(range(1, len(self.losses) + 1), self.losses)
        left.set(xlabel="step", ylabel="InfoNCE loss (global batch)")
        right.plot(list(self.accuracies), list(self.accuracies.values()), "o-")
        right.set(xlabel="step", ylabel="held-out top-1 accuracy (%)")
        figure.savefig(path, dpi=120)
        print(f"saved {path}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=2)
    parser.add_argument("--accelerator", default="cpu", help="cpu or cuda")
    parser.add_argument("--groups", type=int, default=1, help="share negatives only within groups")
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
    parser.add_argument("--batch-size", type=int, default=8, help="batch size per rank")
    parser.add_argument("--chunk-size", type=int, default=4, help="texts per encoder call")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--held-out", type=int, default=200, help="number of evaluation queries")
    args = parser.parse_args()
    if args.devices % args.groups:
        parser.error("--devices must be a multiple of --groups")

    tokenizer = AutoTokenizer.from_pretrained(args.model)
    # Keep the encoder in eval mode, since its dropout masks wouldn't match the single-process run.
    # Leave out BERT's pooler, because DDP raises an error for unused parameters.
    encoder = AutoModel.from_pretrained(args.model, add_pooling_layer=False)

    def collate(triplets: list[Triplet]) -> Batch:
        options = {"padding": "max_length", "truncation": True, "return_tensors": "pt"}
        columns = zip(zip(*triplets, strict=True), (24, 48, 48), strict=True)
        return [dict(tokenizer(list(texts), max_length=n, **options)) for texts, n in columns]

    triplets: Any = load_triplets()
    held_out = triplets[: args.held_out]
    train = triplets[args.held_out :]
    # Lightning's DistributedSampler pads the dataset to a multiple of the world size by repeating
    # samples, which can become false negatives. Trimming the dataset avoids the padding.
    train = train[: len(train) - len(train) % args.devices]
    group_size = args.devices // args.groups
    mesh = Mesh((args.groups, group_size), axes=("groups", "negatives"))
    report = Report(collate(held_out), group_size)
    trainer = L.Trainer(
        accelerator=args.accelerator,
        devices=args.devices,
        strategy="ddp",
        max_steps=args.steps,
        callbacks=[report],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = DataLoader(train, args.batch_size, shuffle=True, collate_fn=collate)
    trainer.fit(DistributedRetriever(encoder, mesh, args.chunk_size), loader)
    if trainer.is_global_zero:
        report.plot("embeddings.png")


if __name__ == "__main__":
    main()
