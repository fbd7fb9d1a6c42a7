"""Compares a converted model's values, gradients, memory and gathers with a single-process run."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from collectives import Adapter, Exchange, Mesh
from collectives.errors import GatherWarning
from collectives.parallel import full_tensor, to_local
from collectives.testing import simulate
from tests.support.convnets import flat_gradients, relative_error
from tests.support.sharded import gather_debug_mode


class Job(NamedTuple):
    """A model, a function to convert it, and a step that returns the loss and other values."""

    model: nn.Module
    convert: Callable[[Any, Exchange], nn.Module]
    step: Callable[[Any], dict[str, Tensor]]
    tolerance: float = 1e-9
    # How much a rank's saved activations may exceed its even share, as a fraction of the
    # single-process total. This allows for halos, statistics and unsharded targets, which aren't
    # divided among the ranks.
    memory_overhead: float = 0.07


class Result(NamedTuple):
    values: dict[str, Tensor]
    gradients: Tensor
    saved_bytes: int
    sent_bytes: float


def run(job: Job, exchange: Exchange | None = None) -> Result:
    """Run one step on a copy of the model, converting it first if ``exchange`` is given."""
    model = copy.deepcopy(job.model)
    if exchange is not None:
        model = job.convert(model, exchange)
    storages = {}  # Keep the storages alive so that their addresses aren't reused.

    def record(x: Tensor) -> Tensor:
        storage = to_local(x.detach()).untyped_storage()
        storages[storage.data_ptr()] = storage
        return x.detach()

    with torch.autograd.graph.saved_tensors_hooks(record, lambda x: x):
        values = job.step(model)
    values["loss"].backward()
    sent_bytes = 0 if exchange is None else exchange.stats()["bytes_sent"]
    for x in (*model.parameters(), *model.buffers()):
        storages.pop(x.untyped_storage().data_ptr(), None)
    values = full_tensor({**values, **dict(model.named_buffers())})
    values = {name: x.detach().as_subclass(Tensor) for name, x in values.items()}
    saved_bytes = sum(x.nbytes() for x in storages.values())
    return Result(values, flat_gradients(model), saved_bytes, sent_bytes)


@contextmanager
def record_gathers() -> Iterator[dict[str, int]]:
    """Record which operations trigger a gather, and the largest gather for each, in bytes."""
    gathers: dict[str, int] = {}
    with gather_debug_mode("warn"), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", GatherWarning)
        yield gathers
    for warning in caught:
        print(warning.message)  # If the test fails, this shows which line caused the gather.
        operation, _, size, *_ = str(warning.message).removeprefix("aten.").split()
        gathers[operation] = max(gathers.get(operation, 0), int(size.replace(",", "")))


def check_job(
    name: str,
    job: Job,
    expected: Result,
    shape: tuple[int, ...],
    record_property: Callable[[str, object], None],
    *,
    may_gather: Collection[str] = (),
) -> None:
    """Run a job on a mesh, add a row to the test summary, and compare with a single process."""
    mesh = Mesh(shape, periodic=True)

    def program(adapter: Adapter) -> Result:
        return run(job, Exchange(mesh, adapter))

    with record_gathers() as gathers:
        results = simulate(mesh.size, program)
    memory = max(result.saved_bytes for result in results) / expected.saved_bytes
    sent = max(result.sent_bytes for result in results) / expected.saved_bytes
    gathered = ", ".join(f"{op} ({size / 1024:.0f} KiB)" for op, size in sorted(gathers.items()))
    row = f"{name:28}{'x'.join(map(str, shape)):5}{expected.saved_bytes / 2**20:7.1f}{memory:8.2f}"
    gradients = torch.stack([result.gradients for result in results]).mean(0)
    error = relative_error(gradients, expected.gradients)
    record_property("third_party", f"{row}{sent:7.3f}{error:7.0e}  {gathered or 'nothing'}")

    for result in results:
        tolerance = job.tolerance
        torch.testing.assert_close(result.values, expected.values, rtol=tolerance, atol=tolerance)
    assert error < job.tolerance
    assert memory <= 1 / mesh.size + job.memory_overhead
    assert set(gathers) <= set(may_gather)
