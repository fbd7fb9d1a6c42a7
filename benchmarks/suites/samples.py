"""Times ``gather_samples`` against plain PyTorch, on detection and classification outputs."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, gather_samples

from ..baselines.messages import all_gather, peers, post, wait_for
from ..harness import Times, measure_cost, run_ranks
from .exchange import BASELINE, REPEAT, format_results, make_exchanges

IMAGES = 2000
MAX_BOXES = 100
ROWS = 1_000_000
ROW_BYTES = 24
BATCH_SIZE = 256
ROUNDS = 5

Record = dict[str, Tensor]


def detect() -> Record:
    """Return a random record in the format that torchvision's detection models produce."""
    count = int(torch.randint(MAX_BOXES + 1, ()))
    return {
        "boxes": torch.rand(count, 4),
        "scores": torch.rand(count),
        "labels": torch.randint(80, (count,)),
    }


def gather_flat(records: list[Record], ids: Tensor) -> list[Record]:
    """Gather one tensor per key and return the records, sorted by id and deduplicated."""
    own_counts = torch.tensor([record["scores"].size(0) for record in records])
    ids, counts = all_gather(torch.stack([ids, own_counts], dim=1)).unbind(1)
    lengths = counts.view(dist.get_world_size(), -1).sum(1).tolist()
    columns = {}
    for key in records[0]:
        flat = torch.cat([record[key] for record in records])
        columns[key] = all_gather(flat, lengths).split_with_sizes(counts.tolist())
    rows = dict(zip(ids.tolist(), range(len(ids)), strict=True))
    return [{key: column[rows[i]] for key, column in columns.items()} for i in sorted(rows)]


def measure_records(form: str) -> Times:
    """Time each way of gathering the records on this rank. ``form`` is "ids" or "loader"."""
    torch.manual_seed(dist.get_rank())
    dataset: Any = range(IMAGES)
    loader = DataLoader(dataset, batch_size=8, sampler=DistributedSampler(dataset, shuffle=False))
    outputs = [[detect() for _ in batch] for batch in loader]
    options: dict[str, Any] = {form: list(loader) if form == "ids" else loader}

    def baseline() -> list[Record]:
        ids = torch.cat(options["ids"]) if form == "ids" else torch.tensor(list(loader.sampler))
        return gather_flat([record for output in outputs for record in output], ids)

    def pickled() -> list[Record]:
        own = [record for output in outputs for record in output]
        gathered: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(gathered, own)
        return [record for records in zip(*gathered, strict=True) for record in records]

    calls: dict[str, Callable[[], Any]] = {BASELINE: baseline, REPEAT: baseline}
    for name, exchange in make_exchanges(Ring(2)).items():
        calls[name] = partial(gather_samples, outputs, exchange, **options)
    calls["`all_gather_object`"] = pickled
    expected = baseline()
    for name, call in calls.items():
        for record, other in zip(call(), expected, strict=True):
            if not all(torch.equal(record[key], other[key]) for key in other):
                raise AssertionError(f"{name}: the records differ")
    return time_calls(calls)


def classify() -> list[Record]:
    """Return this rank's outputs, batched as with ``DistributedSampler(shuffle=False)``."""
    torch.manual_seed(dist.get_rank())
    ids = torch.arange(dist.get_rank(), ROWS, dist.get_world_size())
    return [{"id": x.clone(), "logits": torch.rand(len(x), 4)} for x in ids.split(BATCH_SIZE)]


def gather(x: Tensor, dst: int) -> Tensor:
    """Concatenate equal-sized tensors on rank ``dst``. Other ranks get their own tensor back."""
    if dist.get_rank() != dst:
        wait_for(post(sends=[(dst, x)]))
        return x
    chunks = x.new_empty(dist.get_world_size(), *x.shape)
    works = post(receives=[(peer, chunks[peer]) for peer in peers()])
    chunks[dst] = x
    wait_for(works)
    return chunks.flatten(0, 1)


def gather_columns(outputs: list[Record], dst: int | None) -> Record | None:
    """Gather one tensor per key and sort the rows by id. The ids must be unique."""
    columns = {}
    for key in outputs[0]:
        own = torch.cat([output[key] for output in outputs])
        columns[key] = all_gather(own) if dst is None else gather(own, dst)
    if dst not in (None, dist.get_rank()):
        return None
    # Sort with NumPy, as the library does. It's much faster than PyTorch on ids like these.
    order = torch.from_numpy(columns["id"].numpy().argsort(kind="stable"))
    return {key: column.index_select(0, order) for key, column in columns.items()}


def measure_rows(dst: int | None) -> Times:
    """Time each way of gathering the classification outputs on this rank."""
    outputs = classify()
    ids = [output["id"] for output in outputs]
    baseline = partial(gather_columns, outputs, dst)
    calls: dict[str, Callable[[], Any]] = {BASELINE: baseline, REPEAT: baseline}
    for name, exchange in make_exchanges(Ring(2)).items():
        calls[name] = partial(gather_samples, outputs, exchange, ids=ids, dst=dst)
    expected = baseline()
    for call in calls.values():
        torch.testing.assert_close(call(), expected, rtol=0, atol=0)
    return time_calls(calls)


def measure_memory(dst: int | None) -> float:
    """Return the extra peak memory, in MiB, when first gathering the classification outputs."""
    outputs = classify()
    ids = [output["id"] for output in outputs]
    exchange = Exchange(Ring, RawDDPAdapter())
    gather_samples(outputs[:1], exchange, ids=ids[:1], dst=dst)  # Connect the ranks first.
    return measure_cost(partial(gather_samples, outputs, exchange, ids=ids, dst=dst)).memory


def time_calls(calls: dict[str, Callable[[], Any]]) -> Times:
    """Time each call once per round. The calls are slow enough that once will do."""
    times: Times = {name: [] for name in calls}
    for _ in range(ROUNDS):
        for name, call in calls.items():
            gc.collect()  # Don't charge this call for collecting an earlier call's garbage.
            dist.barrier()
            start = time.perf_counter()
            call()
            times[name].append(time.perf_counter() - start)
    return times


def report() -> str:
    """Run the jobs on two ranks, and return the timing table and a summary of memory usage."""
    results = {}
    for form in ("ids", "loader"):
        title = f"{IMAGES:,} records with up to {MAX_BOXES} boxes, `{form}=`"
        results[title] = run_ranks(2, partial(measure_records, form))[0]
    sentences = [f"The narrow rows take up {ROWS * ROW_BYTES / 2**20:.0f} MiB in total."]
    for dst in (None, 0):
        title = f"{ROWS:,} rows of {ROW_BYTES} bytes, `dst={dst}`"
        results[title] = run_ranks(2, measure_rows, dst)[0]
        first, second = run_ranks(2, measure_memory, dst, equalize=False)
        sentences.append(
            f"With `dst={dst}`, the call increases peak memory by {first:.0f} MiB on rank 0"
            f" and {second:.0f} MiB on rank 1."
        )
    return format_results(results) + "\n\n" + "\n".join(sentences)
