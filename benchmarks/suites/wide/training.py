"""Jobs for the rest of a training loop: data loading, evaluation, gossip and checkpoints."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.utils import clip_grads_with_norm_, get_total_norm

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Graph, even_steps, gather_samples, rank_local

from ...baselines import plain
from .job import Job, Jobs, always


def _even_steps(ring: Exchange) -> Job:
    def rival(length: int) -> Iterator[int]:
        for batch in chain(range(length), [None]):
            finished_ranks = plain.all_reduce(torch.tensor(int(batch is None)))
            if batch is None or finished_ranks:
                return
            yield batch

    return Job(
        always(20 + ring.rank),
        ours=lambda length: list(
            even_steps((batch for batch in range(length)), ring, mode="min_size")
        ),
        rival=lambda length: list(rival(length)),
    )


def _gather_sorted(ids: Sequence[Tensor], fields: Iterable[Sequence[Tensor]]) -> list[Tensor]:
    """Gather each field's batches and sort the samples by id. The lengths are only sent once."""
    local_ids = torch.cat(list(ids))
    lengths = plain.all_lengths(local_ids)
    order = plain.all_gather(local_ids, lengths).argsort()
    gathered = [plain.all_gather(torch.cat(list(batches)), lengths) for batches in fields]
    return [x.index_select(0, order) for x in gathered]


def _gather_logits(ring: Exchange) -> Job:
    ids = torch.arange(ring.rank, 10_000 * ring.size, ring.size).split(250)

    def rival(batches: list[Tensor]) -> Tensor:
        return _gather_sorted(ids, [batches])[0]

    logits = [torch.randn(len(batch), 10) for batch in ids]
    return Job(always(logits), lambda batches: gather_samples(batches, ring, ids=list(ids)), rival)


def _gather_dicts(ring: Exchange) -> Job:
    batch_size = 32
    ids = torch.arange(ring.rank, 100 * batch_size * ring.size, ring.size).split(batch_size)

    def output() -> dict[str, Tensor]:
        return {
            "logits": torch.randn(batch_size, 10),
            "label": torch.randint(10, (batch_size,)),
            "loss": torch.rand(batch_size),
        }

    def rival(batches: list[dict[str, Tensor]]) -> object:
        fields = {key: [batch[key] for batch in batches] for key in batches[0]}
        return dict(zip(fields, _gather_sorted(ids, fields.values()), strict=True))

    outputs = [output() for _ in ids]
    return Job(always(outputs), lambda batches: gather_samples(batches, ring, ids=list(ids)), rival)


def _model() -> nn.Sequential:
    return nn.Sequential(*(nn.Linear(64, 64) for _ in range(20)))


def _gossip(ring: Exchange) -> Job:
    graph = Exchange(Graph.complete, RawDDPAdapter())
    our_weights = [weight.detach() for weight in _model().parameters()]
    rival_weights = deepcopy(our_weights)

    def ours(_: None) -> object:
        graph.gossip_(our_weights)
        return our_weights

    def rival(_: None) -> object:
        flat = torch.cat([weight.flatten() for weight in rival_weights])
        mean = plain.all_gather(flat[None]).sum(0).div_(ring.size)
        chunks = mean.split([weight.numel() for weight in rival_weights])
        for weight, chunk in zip(rival_weights, chunks, strict=True):
            weight.copy_(chunk.view_as(weight))
        return rival_weights

    return Job(always(None), ours, rival)


def _neighbor_all_gather(ring: Exchange) -> Job:
    return Job(
        always(torch.randn(64, 64)),
        ours=lambda x: tuple(ring.neighbor_all_gather(x)),
        rival=plain.from_both_neighbors,
    )


def _clip_gradients(ring: Exchange) -> Job:
    model = nn.ModuleDict({"experts": _model()})
    local_params = rank_local(model, ring, "experts", samples="split")
    weights = list(model.parameters())
    gradients = [torch.randn_like(weight) for weight in weights]
    for weight, gradient in zip(weights, gradients, strict=True):
        weight.grad = gradient
    limit = 1e6  # This is never reached, so both sides see the same gradients in every step.

    def rival(_: None) -> Tensor:
        norm = plain.all_reduce(get_total_norm(gradients).double().square()).sqrt()
        clip_grads_with_norm_(weights, limit, norm)
        return norm

    return Job(always(None), lambda _: local_params.clip_grad_norm_(weights, limit), rival)


def _checkpoint(ring: Exchange) -> Job:
    model = nn.ModuleDict({"experts": _model()})
    plain_model = deepcopy(model)
    local_params = rank_local(model, ring, "experts", samples="split")
    folder = TemporaryDirectory()  # Deleted along with the job, whose input refers to it.
    name = plain.all_gather_list([folder.name])[0]

    def ours(_: object) -> object:
        local_params.save(Path(name, "ours.ckpt"), {"model": model})
        local_params.load(Path(name, "ours.ckpt"), {"model": model})
        return list(model.parameters())

    def rival(_: object) -> object:
        shards: list[Any] | None = [None] * ring.size if ring.rank == 0 else None
        dist.gather_object(plain_model.state_dict(), shards, dst=0)
        if ring.rank == 0:
            torch.save(shards, Path(name, "rival.ckpt"))
        dist.barrier()
        plain_model.load_state_dict(torch.load(Path(name, "rival.ckpt"))[ring.rank])
        return list(plain_model.parameters())

    return Job(always(folder), ours, rival)


JOBS: Jobs = {
    "`even_steps`, stream of 20 batches": _even_steps,
    "`gather_samples`, 10,000 x 10 logits": _gather_logits,
    "`neighbor_all_gather`, 16 KiB": _neighbor_all_gather,
    "`gossip_`, 40 tensors": _gossip,
    "`rank_local`, clip 40 gradients": _clip_gradients,
    "`rank_local`, save and load a checkpoint": _checkpoint,
}
EVALUATION_JOBS: Jobs = {"`gather_samples`, 100 dict batches": _gather_dicts}
