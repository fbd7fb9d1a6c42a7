"""Stops a pretrained encoder's fine-tuning with SIGTERM, resumes it, and compares the weights."""

from __future__ import annotations

import multiprocessing
import os
import random
import signal
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import numpy as np
import torch
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from torch import Tensor
from torch.nn.functional import cross_entropy, normalize
from torch.nn.utils import parameters_to_vector
from torch.utils.data import Dataset, WeightedRandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import AutoModel, AutoTokenizer

from adapters.lightning import LightningAdapter, Preemption
from collectives import Exchange, Ring, SeededDataset, global_batch_sampler
from examples.embeddings import load_pairs

from ..harness import format_table

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
BATCH_SIZE = 12
STEPS_PER_EPOCH = 4
STOP = 6  # The middle of the second and last epoch.


class Pairs(Dataset[list[str]]):
    """Docstrings and their functions, with random words dropped."""

    def __init__(self) -> None:
        self.pairs = load_pairs(Path(sysconfig.get_path("stdlib"), "json"))
        self.pairs += load_pairs(Path(sysconfig.get_path("stdlib"), "logging"))
        self.tokenizer = AutoTokenizer.from_pretrained(MODEL)

    def __len__(self) -> int:
        return len(self.pairs)

    def __getitem__(self, index: int) -> list[str]:
        query, code = (text.split() for text in self.pairs[index])
        query = [word for word in query if random.random() > 0.1]
        code = [word for word in code[int(torch.randint(3, ())) :] if np.random.rand() > 0.1]
        return [" ".join(query), " ".join(code)]

    def collate(self, pairs: list[list[str]]) -> dict[str, Tensor]:
        """Tokenize the texts, which alternate between queries and functions."""
        texts = [text for pair in pairs for text in pair]
        options = {"max_length": 24, "padding": "max_length", "truncation": True}
        return dict(self.tokenizer(texts, return_tensors="pt", **options))


class Plain(L.LightningModule):
    """The job in plain Lightning, with a loader that saves its position."""

    def __init__(self, dropout: float, num_workers: int, stop: int) -> None:
        super().__init__()
        self.num_workers = num_workers
        self.stop = stop
        options: Any = {"hidden_dropout_prob": dropout, "attention_probs_dropout_prob": dropout}
        self.encoder = AutoModel.from_pretrained(MODEL, add_pooling_layer=False, **options)
        self.encoder.double().train()
        self.data = Pairs()
        weights = [len(query) for query, _ in self.data.pairs]
        self.order = WeightedRandomSampler(weights, BATCH_SIZE * STEPS_PER_EPOCH)

    def train_dataloader(self) -> Any:
        """Let Lightning split the weighted sampler across the ranks."""
        batch_size = BATCH_SIZE // self.trainer.world_size
        options = {"collate_fn": self.data.collate, "num_workers": self.num_workers}
        return StatefulDataLoader(self.data, batch_size=batch_size, sampler=self.order, **options)

    def gather(self, features: Tensor) -> Tensor:
        """Return all ranks' features."""
        gathered: Any = self.all_gather(features, sync_grads=True)
        return gathered.flatten(0, -2)  # type: ignore[no-any-return]

    def training_step(self, tokens: dict[str, Tensor]) -> Tensor:
        """Score each query against all ranks' functions."""
        hidden = self.encoder(**tokens).last_hidden_state
        features = self.gather(normalize((hidden * tokens["attention_mask"][..., None]).sum(1)))
        return cross_entropy(20 * features[0::2] @ features[1::2].T, torch.arange(BATCH_SIZE))

    def on_train_batch_end(self, *_: object) -> None:
        """Stop between two batches."""
        if self.global_step == self.stop:
            self.preempt()

    def preempt(self) -> None:
        """Do what Lightning's SIGTERM handler does, without the broadcast that makes it hang."""
        self.trainer._signal_connector.received_sigterm = True

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return the optimizer."""
        return torch.optim.SGD(self.parameters(), lr=1e-3, momentum=0.9)


class Ours(Plain):
    """The same job, following docs/howto/resuming.md."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.ring = Exchange(Ring(), LightningAdapter(self))
        self.sampler = global_batch_sampler(
            self.order, self.ring, batch_size=BATCH_SIZE, replicate=()
        )

    def train_dataloader(self) -> Any:
        """Seed each sample."""
        options = {"collate_fn": self.data.collate, "num_workers": self.num_workers}
        return StatefulDataLoader(SeededDataset(self.data), batch_sampler=self.sampler, **options)

    def on_train_batch_start(self, _batch: object, batch_idx: int) -> None:
        """Seed the dropout."""
        torch.manual_seed(hash((0, self.current_epoch, batch_idx, self.sampler.rank)))

    def preempt(self) -> None:
        """Send this rank a SIGTERM."""
        os.kill(os.getpid(), signal.SIGTERM)

    def gather(self, features: Tensor) -> Tensor:
        """Return all ranks' features."""
        return self.ring.all_gather(features)


def train(kind: str, folder: str, dropout: str, ranks: str, workers: str, stop: str) -> None:
    """Run one job, which resumes from the folder's checkpoint if it has one."""
    L.seed_everything(0, workers=True)
    module = {"plain": Plain, "ours": Ours}[kind](float(dropout), int(workers), int(stop))
    initial = parameters_to_vector(module.parameters()).detach()
    callbacks: list[Any] = [Preemption()] if kind == "ours" else []
    trainer = L.Trainer(
        accelerator="cpu",
        devices=int(ranks),
        max_epochs=2,
        logger=False,
        enable_progress_bar=False,
        default_root_dir=folder,
        callbacks=[*callbacks, OnExceptionCheckpoint(folder)],
    )
    path = Path(folder, "on_exception.ckpt")
    trainer.fit(module, ckpt_path=path if path.exists() else None)
    if trainer.is_global_zero:
        update = parameters_to_vector(module.parameters()).detach() - initial
        torch.save(update, Path(folder, "update.pt"))


def find_update(kind: str, dropout: float, *runs: tuple[int, int, int]) -> Tensor:
    """Launch a job for each (ranks, workers, stop), and return the total change in the weights."""
    with tempfile.TemporaryDirectory() as folder:
        for run in runs:
            command = [sys.executable, "-m", __name__, kind, folder, *map(str, (dropout, *run))]
            environment = {**os.environ, "OMP_NUM_THREADS": "1"}
            subprocess.run(command, check=True, timeout=600, env=environment)
        update: Tensor = torch.load(Path(folder, "update.pt"))
    return update


def compare(kind: str, dropout: float, *, reference: int, before: int, after: int) -> str:
    """Compare a resumed run with an uninterrupted one, given each job's number of ranks."""
    expected = find_update(kind, dropout, (reference, 1, -1))
    workers = 2 if kind == "ours" else 1  # StatefulDataLoader can't change its number of workers.
    error = find_update(kind, dropout, (before, 1, STOP), (after, workers, -1)) - expected
    return f"{error.abs().max():.1e} ({error.norm() / expected.norm():.0%} of the update)"


def report() -> str:
    """Return the table."""
    jobs = {
        "Three ranks, then two, compared with a single process": (0.0, 1, 3, 2),
        "Two ranks throughout, with dropout": (0.1, 2, 2, 2),
    }
    rows = []
    for name, (dropout, reference, before, after) in jobs.items():
        ranks = {"reference": reference, "before": before, "after": after}
        rows.append([name, *(compare(kind, dropout, **ranks) for kind in ("ours", "plain"))])
    return format_table(["job", "ours", "plain Lightning"], rows)


if __name__ == "__main__":
    multiprocessing.set_forkserver_preload([__spec__.name])  # Saves each worker's imports.
    train(*sys.argv[1:])
