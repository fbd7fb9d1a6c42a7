"""Checks every kind of operation and its gradient against a single process, in one job per size."""

from __future__ import annotations

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import cross_entropy, logsigmoid
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, even_steps, functional, gather_samples
from collectives.nn import ClipLoss, SigLipLoss
from tests.support.large_jobs import (
    in_single_process,
    init_process_group,
    large_job,
    on_cpus,
    on_gpus,
)
from tests.support.operations import OPERATIONS, Operation, example, reference, weights

pytestmark = [pytest.mark.scale, pytest.mark.timeout(900)]

Expected = dict[str, tuple[list[Tensor], list[Tensor]]]  # Each rank's output and gradient.

MESH_SHAPES = {8: (2, 4), 33: (3, 11), 65: (5, 13)}
LARGE_NUMEL = 2**17  # 1 MiB of float64, which is too large to be sent inside an envelope.


def uneven(x: Tensor, rank: int) -> Tensor:
    """Return a batch of 0 to 3 samples, depending on the rank."""
    return x[: rank % 4]


def enlarged(x: Tensor) -> Tensor:
    return x[0, :2].repeat(LARGE_NUMEL // 2)


def chunk_sizes(source: int, size: int) -> list[int]:
    return [(source + 2 * destination) % 3 for destination in range(size)]


def uneven_all_to_all(exchange: Exchange, x: Tensor) -> Tensor:
    sizes = chunk_sizes(exchange.rank, exchange.size)
    return exchange.all_to_all(x[: sum(sizes)], sizes=sizes)


def uneven_chunks(xs: list[Tensor], rank: int) -> Tensor:
    chunks = []
    for source, x in enumerate(xs):
        sizes = chunk_sizes(source, len(xs))
        chunks.append(x[: sum(sizes)].split(sizes)[rank])
    return torch.cat(chunks)


def global_loss(loss: type[ClipLoss | SigLipLoss], exchange: Exchange, x: Tensor) -> Tensor:
    share = loss(exchange)(x[:2], x[2:4], 0.5)
    assert isinstance(share, Tensor)
    return exchange.all_reduce(share, "mean")


def global_logits(xs: list[Tensor]) -> Tensor:
    images = torch.cat([x[:2] for x in xs])
    texts = torch.cat([x[2:4] for x in xs])
    return 0.5 * images @ texts.T


def clip_loss(xs: list[Tensor], _rank: int) -> Tensor:
    logits = global_logits(xs)
    labels = torch.arange(len(logits))
    return (cross_entropy(logits, labels) + cross_entropy(logits.T, labels)) / 2


def siglip_loss(xs: list[Tensor], _rank: int) -> Tensor:
    logits = global_logits(xs)
    signs = 2 * torch.eye(len(logits)) - 1
    return -logsigmoid(signs * logits).sum() / len(logits)


ON_RING = OPERATIONS | {
    "shift, large": Operation(lambda e, x: e.shift(enlarged(x)), lambda xs, r: enlarged(xs[r - 1])),
    "all_reduce, large": Operation(
        lambda e, x: e.all_reduce(enlarged(x)),
        lambda xs, _: enlarged(torch.stack(xs).sum(0)),
        exact=False,
    ),
    "neighbor_all_to_all": Operation(
        lambda e, x: torch.stack(e.neighbor_all_to_all([x, 2 * x])),
        lambda xs, r: torch.stack([2 * xs[r - 1], xs[(r + 1) % len(xs)]]),
    ),
    "all_gather, uneven": Operation(
        lambda e, x: e.all_gather(uneven(x, e.rank)),
        lambda xs, _: torch.cat([uneven(x, rank) for rank, x in enumerate(xs)]),
    ),
    "all_to_all, uneven": Operation(uneven_all_to_all, uneven_chunks),
    "functional all_gather and split": Operation(
        lambda _, x: functional.split(functional.all_gather(x, same_loss=True).flip(0)),
        lambda xs, r: xs[-1 - r].flip(0),
    ),
    "functional all_reduce and sum_gradient": Operation(
        lambda _, x: functional.sum_gradient(functional.all_reduce(x, same_loss=True)),
        lambda xs, _: torch.stack(xs).sum(0),
        exact=False,
    ),
    "ClipLoss": Operation(partial(global_loss, ClipLoss), clip_loss, exact=False),
    "SigLipLoss": Operation(partial(global_loss, SigLipLoss), siglip_loss, exact=False),
}


def mesh_row(xs: list[Tensor], rank: int) -> list[Tensor]:
    _, width = MESH_SHAPES[len(xs)]
    first = rank - rank % width
    return xs[first : first + width]


def mesh_column(xs: list[Tensor], rank: int) -> list[Tensor]:
    _, width = MESH_SHAPES[len(xs)]
    return xs[rank % width :: width]


def padded_tile(xs: list[Tensor], rank: int) -> Tensor:
    _, width = MESH_SHAPES[len(xs)]
    strips = [torch.cat(mesh_row(xs, first), dim=1) for first in range(0, len(xs), width)]
    image = torch.nn.functional.pad(torch.cat(strips), (1, 1, 1, 1))
    row, column = divmod(rank, width)
    tile_height, tile_width = xs[rank].shape
    strip = image.narrow(0, row * tile_height, tile_height + 2)
    return strip.narrow(1, column * tile_width, tile_width + 2).clone()


ON_MESH = {
    "halo_exchange, 2-D": Operation(lambda e, x: e.halo_exchange(x, {0: "y", 1: "x"}), padded_tile),
    "all_gather along x": Operation(
        lambda e, x: e.all_gather(x, axis="x"), lambda xs, r: torch.cat(mesh_row(xs, r))
    ),
    "all_reduce along y": Operation(
        lambda e, x: e.all_reduce(x, axis="y"),
        lambda xs, r: torch.stack(mesh_column(xs, r)).sum(0),
        exact=False,
    ),
}


def compute_expected(world_size: int) -> Expected:
    expected = {}
    for name, operation in (ON_RING | ON_MESH).items():
        _, outputs, gradients = reference(operation, world_size)
        expected[name] = ([output.detach() for output in outputs], gradients)
    return expected


def check_table(exchange: Exchange, table: dict[str, Operation], expected: Expected) -> None:
    rank = exchange.rank
    for name, operation in table.items():
        if rank == 0:
            print("Checking", name)  # If the job fails or hangs, this shows where.
        x = example(rank, exchange.size).to(exchange.device).requires_grad_()
        output = operation.call(exchange, x)
        exchange.join((weights(output).to(x.device) * output).sum()).backward()
        gradient = torch.zeros_like(x) if x.grad is None else x.grad

        outputs, gradients = expected[name]
        tolerance = 0 if operation.exact else 1e-10
        assert_close(output.cpu(), outputs[rank], rtol=tolerance, atol=tolerance)
        assert_close(gradient.cpu(), gradients[rank], rtol=1e-10, atol=1e-10)


def check_evaluation(ring: Exchange) -> None:
    """Evaluate a dataset that doesn't divide evenly across the ranks."""
    count = 2 * ring.size + 3
    ids = torch.arange(ring.rank, count, ring.size)
    batches = list(even_steps(ids.split(1), ring, mode="max_size"))
    assert len(batches) == 3
    outputs = [10 * batch.to(ring.device) for batch in batches if batch is not None]
    expected = list(range(0, 10 * count, 10))
    assert gather_samples(outputs, ring, ids=ids).tolist() == expected
    on_last_rank = gather_samples(outputs, ring, ids=ids, dst=ring.size - 1)
    if ring.rank == ring.size - 1:
        assert on_last_rank is not None
        assert on_last_rank.tolist() == expected
    else:
        assert on_last_rank is None


def check_everything(backend: str, expected: Expected) -> None:
    device = init_process_group(backend)
    with RawDDPAdapter(device=device) as adapter:
        ring = Exchange(Ring, adapter)
        mesh = Exchange(Mesh(MESH_SHAPES[ring.size], axes=("y", "x")), adapter)
        check_table(ring, ON_RING, expected)
        check_table(mesh, ON_MESH, expected)
        check_evaluation(ring)
    dist.destroy_process_group()


@pytest.mark.parametrize(("world_size", "backend"), [*on_cpus(8, 33, 65), *on_gpus(8, 33)])
def test_operations_match_a_single_process(world_size: int, backend: str) -> None:
    expected = in_single_process(partial(compute_expected, world_size))
    with large_job(partial(check_everything, backend, expected), world_size) as job:
        job.check(timeout=600)
