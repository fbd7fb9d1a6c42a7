"""Jobs that send dicts of tensors, Python numbers, lists and records."""

from __future__ import annotations

from functools import partial
from operator import itemgetter
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from collectives import Exchange, gather_samples

from ...baselines import plain
from .job import Job, Jobs, always, named_weights, on_source

Record = dict[str, Any]


def _records() -> list[Record]:
    """Return 1,000 predictions, with the ids that a ``DistributedSampler`` would give this rank."""
    size = dist.get_world_size()
    ids = range(dist.get_rank(), 1000 * size, size)
    return [{"id": i, "label": f"class {i % 10}", "score": i / 7} for i in ids]


def _reduce_gradients(ring: Exchange) -> Job:
    def rival(gradients: dict[str, Tensor]) -> object:
        return plain.unflatten(plain.all_reduce(plain.flatten(gradients)), gradients)

    return Job(always(named_weights(200)), ring.all_reduce, rival)


def _broadcast_state_dict(ring: Exchange) -> Job:
    def rival(state: dict[str, Tensor]) -> object:
        if dist.get_rank() == 0:
            flat = plain.flatten(state)
        else:
            flat = torch.empty(sum(x.numel() for x in state.values()))
        dist.broadcast(flat, 0)
        return plain.unflatten(flat, state)

    return Job(always(named_weights(300)), partial(ring.broadcast, src=0, shapes="same"), rival)


def _broadcast_batch(ring: Exchange) -> Job:
    batch = {"tokens": torch.randint(50_000, (8, 512)), "mask": torch.rand(8, 512) < 0.9}
    return Job(
        always(batch),
        ours=lambda batch: ring.broadcast(batch, 0, shapes="same"),
        rival=lambda batch: {key: plain.broadcast(x) for key, x in batch.items()},
    )


def _reduce_float(ring: Exchange) -> Job:
    def rival(value: float) -> float:
        return plain.all_reduce(torch.tensor(value, dtype=torch.float64)).item()

    return Job(lambda step: step + ring.rank / 4, ring.all_reduce, rival)


def _gather_floats(ring: Exchange) -> Job:
    return Job(always(torch.rand(10_000).tolist()), ring.all_gather, plain.all_gather_list)


def _gather_records(ring: Exchange) -> Job:
    return Job(always(_records()), ring.all_gather, plain.all_gather_list)


def _gather_sample_records(ring: Exchange) -> Job:
    def ours(batches: list[list[Record]]) -> object:
        ids = [record["id"] for batch in batches for record in batch]
        return gather_samples(batches, ring, ids=ids)

    def rival(batches: list[list[Record]]) -> object:
        gathered = plain.all_gather_list([record for batch in batches for record in batch])
        unique = {record["id"]: record for record in gathered}
        return sorted(unique.values(), key=itemgetter("id"))

    records = _records()
    return Job(always([records[i : i + 50] for i in range(0, len(records), 50)]), ours, rival)


def _reduce_metrics(ring: Exchange) -> Job:
    def rival(metrics: dict[str, Tensor]) -> object:
        totals = plain.all_reduce(torch.stack(list(metrics.values())))
        means = map(Tensor.clone, totals.div_(ring.size).unbind())
        return dict(zip(metrics, means, strict=True))

    metrics = {f"metric {index}": torch.rand(()) for index in range(20)}
    return Job(always(metrics), lambda metrics: ring.all_reduce(metrics, "mean"), rival)


def _shift_weights(ring: Exchange) -> Job:
    def rival(weights: dict[str, Tensor]) -> object:
        return plain.unflatten(plain.shift(plain.flatten(weights)), weights)

    return Job(always(named_weights(100)), ring.shift, rival)


def _broadcast_config(ring: Exchange) -> Job:
    def rival(config: Record) -> object:
        objects = [on_source(config)]
        dist.broadcast_object_list(objects, 0)
        return objects[0]

    config = {"run": f"run {ring.rank}", "lr": 3e-4, "layers": [64, 128, 256], "resume": None}
    return Job(always(config), lambda config: ring.broadcast(on_source(config), 0), rival)


JOBS: Jobs = {
    "`shift`, dict of 100 tensors": _shift_weights,
    "`all_reduce`, dict of 20 metrics": _reduce_metrics,
    "`all_reduce`, dict of 200 gradients": _reduce_gradients,
    "`broadcast`, state dict of 300 tensors": _broadcast_state_dict,
    "`broadcast`, batch of tokens and mask": _broadcast_batch,
    "`broadcast`, Python config": _broadcast_config,
    "`all_reduce`, Python float": _reduce_float,
    "`all_gather`, list of 10,000 floats": _gather_floats,
    "`all_gather`, list of 1,000 records": _gather_records,
    "`gather_samples`, 1,000 records": _gather_sample_records,
}
