"""Runs the recipe in "Streaming shards", and compares it with a single process in plain PyTorch."""

import itertools
import multiprocessing
import os
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.nn.functional import cross_entropy, logsigmoid

from adapters.lightning import RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, global_batch_sampler
from collectives.errors import ArgumentError, CheckpointError
from collectives.nn import SigLipLoss, gradient_cache
from tests.support import docs
from tests.support.lightning_runners import make_runtime
from tests.support.resume_job import DOCUMENTS, QUERIES, fork_ranks, make_trainer
from tests.support.systems import needs_fork

# litdata reads this on import. Its version check is off by default, and would contact PyPI.
os.environ["LITDATA_DISABLE_VERSION_CHECK"] = "1"
litdata = pytest.importorskip("litdata")

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

PAGE = "docs/howto/streaming.md"
SIZES = [7] * 6 + [5]  # An epoch has batches of 10, 10, 10, 10 and 7.
OPTIONS = {"batch_size": 10, "streams": 5}
EPOCHS = 3
END = 5 * EPOCHS


def recipe(name):
    ((_, code),) = docs.blocks(PAGE)
    namespace = {}
    exec(compile(code, PAGE, "exec"), namespace)
    return namespace[name]


def write_shards(folder, sample=lambda i: {"id": i, "image": QUERIES[i], "text": DOCUMENTS[i]}):
    path = folder / "shards"
    path.mkdir()
    cache = litdata.streaming.Cache(str(path), chunk_size=SIZES[0])
    for i in range(sum(SIZES)):
        cache[i] = sample(i)
    cache.done()
    cache.merge()
    return str(path)


class Towers(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.image = nn.Linear(4, 3, dtype=torch.float64)
        self.text = nn.Linear(4, 3, dtype=torch.float64)
        self.seen = []

    def forward(self, batch):
        self.seen.append(batch["id"].tolist())
        features = self.image(batch["image"]), self.text(batch["text"])
        return [nn.functional.normalize(x) for x in features]


def single_process():
    """Train on tensors in memory, without stopping. We only use the library to seed the order."""
    ring = Exchange(Ring, RawDDPAdapter(alone=True))
    order = partial(recipe("shard_order"), SIZES, **OPTIONS)
    sampler = global_batch_sampler(lambda _: order(), ring, batch_size=10, replicate=())
    towers = Towers()
    optimizer = torch.optim.AdamW(towers.parameters())
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for ids in map(torch.tensor, sampler):
            images, texts = towers({"id": ids, "image": QUERIES[ids], "text": DOCUMENTS[ids]})
            logits = 20 * images @ texts.T
            targets = torch.arange(len(ids))
            optimizer.zero_grad()
            ((cross_entropy(logits, targets) + cross_entropy(logits.T, targets)) / 2).backward()
            optimizer.step()
    return towers


def train(rank, *, path, folder, start, stop, workers, rank_local):
    # Python would preload a user's script. Otherwise, each worker spends seconds on its imports.
    multiprocessing.set_forkserver_preload(["litdata", "collectives"])
    module = recipe("Clip")(Towers(), path, workers=workers, **OPTIONS)
    trainer = make_runtime(
        "Trainer",
        strategy=RankLocalStrategy() if rank_local else "ddp",
        max_epochs=EPOCHS,
        max_steps=stop,
        callbacks=ModelCheckpoint(folder, "{step}", every_n_train_steps=stop),
        enable_checkpointing=True,
        use_distributed_sampler=True,
        default_root_dir=folder,
    )
    trainer.fit(module, ckpt_path=folder / f"step={start}.ckpt" if start else None)
    torch.save((module.towers.seen, module.towers.state_dict()), folder / f"{rank}.pt")


@needs_fork
@pytest.mark.ranks(1, backend=None, timeout=280)
@pytest.mark.parametrize(
    ("runs", "rank_local"),
    [  # Each run has a number of ranks, a number of workers and the step that it stops after.
        pytest.param([(3, 0, 2), (2, 0, END)], False, id="3 to 2"),
        pytest.param([(2, 0, 7), (3, 0, END)], True, id="2 to 3 with RankLocalStrategy"),
        pytest.param([(3, 0, 1), (2, 0, 3), (3, 0, END)], True, id="twice in one epoch"),
        pytest.param([(2, 0, 4), (3, 0, 5), (2, 0, END)], False, id="at the end of an epoch"),
        pytest.param([(3, 2, 1), (2, 2, 3), (3, 1, END)], False, id="workers"),
        pytest.param([(2, 2, 7), (3, 0, 9), (2, 2, END)], True, id="workers and RankLocalStrategy"),
    ],
)
def test_resumed_job_matches_a_single_process(runs, rank_local, tmp_path):
    job = partial(train, path=write_shards(tmp_path), folder=tmp_path, rank_local=rank_local)
    batches = []
    for size, workers, stop in runs:
        fork_ranks(size, partial(job, start=len(batches), stop=stop, workers=workers), tmp_path)
        seen, weights = zip(*(torch.load(tmp_path / f"{i}.pt") for i in range(size)), strict=True)
        batches += [list(itertools.chain(*step)) for step in zip(*seen, strict=True)]
        assert len(batches) == stop

    epochs = [list(itertools.chain(*epoch)) for epoch in itertools.batched(batches, 5, strict=True)]
    assert [sorted(ids) for ids in epochs] == [list(range(sum(SIZES)))] * EPOCHS
    assert len(set(map(tuple, epochs))) == EPOCHS
    expected = single_process()
    assert batches == expected.seen
    for own in weights:
        torch.testing.assert_close(own, expected.state_dict(), rtol=0, atol=1e-12)


def pretrain(rank, *, path, folder, start, stop):
    """Run the contrastive guide's complete job, which reads its shards with this recipe."""
    names = {"torch": torch, "normalize": nn.functional.normalize, "SigLipLoss": SigLipLoss}
    for _, code in docs.blocks("docs/howto/contrastive.md"):
        if "class Towers" in code or "def pretrain(" in code:
            exec(code, names)
    names["gradient_cache"] = lambda *args, **_: gradient_cache(*args, chunk_size=2)
    names["shard_loader"] = partial(recipe("shard_loader"), workers=0, **OPTIONS)
    names["Trainer"] = partial(make_runtime, "Trainer", use_distributed_sampler=True)
    encoders = Towers()
    towers = names["Towers"](encoders.image, encoders.text).double()
    names["pretrain"](
        towers,
        path,
        devices=torch.distributed.get_world_size(),
        ckpt_path=folder / f"step={start}.ckpt" if start else None,
        max_epochs=EPOCHS,
        max_steps=stop,
        callbacks=ModelCheckpoint(folder, "{step}", every_n_train_steps=stop),
        enable_checkpointing=True,
        default_root_dir=folder,
    )
    torch.save([weight.full_tensor() for weight in towers.parameters()], folder / f"{rank}.pt")


@needs_fork
@pytest.mark.ranks(1, backend=None, timeout=280)
def test_siglip_with_fsdp2_resumes_on_fewer_ranks(tmp_path):
    path = write_shards(tmp_path, lambda i: (QUERIES[i], DOCUMENTS[i]))
    job = partial(pretrain, path=path, folder=tmp_path)
    fork_ranks(3, partial(job, start=0, stop=2), tmp_path)
    fork_ranks(2, partial(job, start=2, stop=END), tmp_path)

    towers = Towers()
    log_scale = torch.tensor([10.0]).log().double().requires_grad_()
    bias = torch.tensor([-10.0], dtype=torch.float64, requires_grad=True)
    weights = [log_scale, bias, *towers.parameters()]
    optimizer = torch.optim.AdamW(weights)
    for ids in map(torch.tensor, single_process().seen):
        images, texts = towers({"id": ids, "image": QUERIES[ids], "text": DOCUMENTS[ids]})
        logits = log_scale.exp() * images @ texts.T + bias
        optimizer.zero_grad()
        (-logsigmoid((2 * torch.eye(len(ids)) - 1) * logits).sum() / len(ids)).backward()
        optimizer.step()
    torch.testing.assert_close(torch.load(tmp_path / "0.pt"), weights, rtol=0, atol=1e-12)


def test_changed_order_is_rejected(tmp_path):
    make_module = partial(recipe("Clip"), Towers(), write_shards(tmp_path), workers=0, **OPTIONS)
    trainer = make_trainer(max_steps=2)
    trainer.fit(make_module())
    trainer.save_checkpoint(tmp_path / "stop.ckpt")
    for change in ({"streams": 2}, {"batch_size": 20}):
        with pytest.raises(CheckpointError, match="the epoch began with"):
            make_trainer(max_epochs=1).fit(make_module(**change), ckpt_path=tmp_path / "stop.ckpt")


@needs_fork
@pytest.mark.ranks(1, backend=None, timeout=100)
def test_last_batch_that_is_too_small_is_rejected(tmp_path):
    path = write_shards(tmp_path)

    def program(_rank):
        module = recipe("Clip")(Towers(), path, batch_size=15, streams=5, workers=0)
        with pytest.raises(ArgumentError, match="has 2 samples for 3 replicas"):
            make_runtime("Trainer").fit(module)

    fork_ranks(3, program, tmp_path)


@pytest.mark.parametrize("streams", [5, 7, 20])
def test_streams_must_divide_the_batch_size(streams):
    with pytest.raises(ValueError, match="must divide batch_size=12"):
        recipe("shard_order")([70] * 12, 12, streams)


def test_each_rank_reads_its_own_shards():
    order = recipe("shard_order")([100] * 24, 12, 6)
    by_rank = np.split(order.reshape(-1, 12) // 100, 3, axis=1)
    assert [len(np.unique(shards)) for shards in by_rank] == [8, 8, 8]
