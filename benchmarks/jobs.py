"""What each rank runs: one job at a time, in several ways that take turns.

``python -m benchmarks`` starts the ranks. Rank 0 prints a row of a Markdown table for each job.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.nn import functional as differentiable
from torch.nn.functional import logsigmoid, normalize

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring
from collectives.nn import SigLipLoss
from collectives.tools.bench import format_ranks, race
from tests.nn.test_losses import OPEN_CLIP, open_clip_losses

USUAL, AGAIN = "usual code", "again (A/A)"
SAME_HOST, OVER_GLOO = "ours, same host", "ours, over gloo"
BARE, MPI = "bare gloo calls", "mpi4py"
SIZES = [4**n for n in range(1, 14)]  # 4 B to 64 MiB

Pair = tuple[Tensor, Tensor]


class Job(NamedTuple):
    """What is to be done, and ways to do it, all with the same result.

    Args:
        title: For the table.
        usual: What people write without this library.
        ours: The same with an Exchange.
        others: More ways, by name.
    """

    title: str
    usual: Callable[[], object]
    ours: Callable[[Exchange], object]
    others: Mapping[str, Callable[[], object]] = {}


def main(file: str) -> None:
    """Be one of 2 or 4 ranks; rank 0 writes into ``file`` how many seconds each call took."""
    samples = {}
    with RawDDPAdapter(device="cpu", timeout=60):
        if dist.get_world_size() == 2:
            ways, jobs = both_ways(Ring(2)), jobs_of_two()
            say("", USUAL, AGAIN, SAME_HOST, OVER_GLOO, BARE, MPI)
            say(*["---"] * 7)
        else:
            ways, jobs = both_ways(Mesh((2, 2), axes=("y", "x"))), iter([halo_job()])
        torch.set_grad_enabled(False)
        for job in jobs:
            ours = {name: partial(job.ours, exchange) for name, exchange in ways.items()}
            calls: dict[str, Callable[[], object]] = {USUAL: job.usual, AGAIN: partial(job.usual)}
            calls |= {**ours, **job.others}
            expected = job.usual()
            for call in calls.values():
                torch.testing.assert_close(call(), expected)
            samples[job.title] = times = race(ways[SAME_HOST], calls, seconds=0.05)
            cells = [faster(times, name) for name in (AGAIN, SAME_HOST, OVER_GLOO, BARE, MPI)]
            say(job.title, format_ranks(median(times[USUAL])), *cells)
            if dist.get_rank() == 0:
                Path(file).write_text(json.dumps(samples))


def both_ways(topology: Ring | Mesh) -> dict[str, Exchange]:
    """Return an Exchange that goes past gloo, and one that does not, each with its own group."""
    ways = {}
    for name, setting in {SAME_HOST: "on", OVER_GLOO: "off"}.items():
        os.environ["COLLECTIVES_SAME_HOST"] = setting
        ways[name] = Exchange(topology, RawDDPAdapter(dist.new_group()))
        ways[name].all_reduce(torch.zeros(1))  # the first exchange of a group decides
    return ways


def faster(times: Mapping[str, list[float]], name: str) -> str:
    """Say how many times as fast as the usual code it was: median, lowest and highest round."""
    if name not in times:
        return "-"
    ratios = [usual / time for usual, time in zip(times[USUAL], times[name], strict=True)]
    return f"{median(ratios):.1f} ({min(ratios):.1f} to {max(ratios):.1f})"


def say(title: str, *cells: str) -> None:
    """Print a row on rank 0."""
    if dist.get_rank() == 0:
        print(f"| {title:<34} |", *(f"{cell:<18} |" for cell in cells), flush=True)


def in_bytes(size: int) -> str:
    """Return a number of bytes in a unit that suits it."""
    for unit, scale in (("MiB", 2**20), ("KiB", 2**10)):
        if size >= scale:
            return f"{size // scale} {unit}"
    return f"{size} B"


# ---- jobs of two ranks ---------------------------------------------------------------------------


def jobs_of_two() -> Iterator[Job]:
    """Yield what two ranks do, of which each is the left and the right neighbor of the other."""
    rank, peer = dist.get_rank(), 1 - dist.get_rank()
    yield from (exchange_job(rank, size) for size in SIZES)
    many = list(torch.full((100, 1024), float(rank)))
    yield Job(
        "100 tensors of 4 KiB",
        lambda: list(zip(*[neighbour_exchange_bidir(peer, peer, x, x) for x in many], strict=True)),
        lambda exchange: exchange.exchange(to_left=many, to_right=many),
    )
    block, weight = torch.ones(4096, 1024), torch.ones(1024, 64)
    yield Job(
        "ring of 16 MiB blocks, with matmul",
        lambda: [x @ weight for x in (block, neighbour_exchange(peer, peer, block))],
        lambda exchange: [x @ weight for _, x in exchange.ring_pass(block)],
    )
    yield siglip_job(rank)


def exchange_job(rank: int, size: int) -> Job:
    """A tensor of so many bytes to each neighbor; bare calls and MPI keep their buffers."""
    peer, (a, b) = 1 - rank, torch.full((2, size // 4), float(rank))
    return Job(
        in_bytes(size),
        partial(neighbour_exchange_bidir, peer, peer, a, b),
        lambda exchange: exchange.exchange(to_left=a, to_right=b),
        {BARE: bare_calls(peer, a, b), **mpi_calls(peer, a, b)},
    )


def neighbour_exchange_bidir(left: int, right: int, to_left: Tensor, to_right: Tensor) -> Pair:
    """Exchange with both neighbors as the function of open_clip does that people copy."""
    from_left, from_right = torch.zeros_like(to_right), torch.zeros_like(to_left)
    operations = [
        dist.P2POp(dist.isend, to_right, right),
        dist.P2POp(dist.isend, to_left, left),
        dist.P2POp(dist.irecv, from_right, right),
        dist.P2POp(dist.irecv, from_left, left),
    ]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    return from_right, from_left


def neighbour_exchange(source: int, destination: int, tensor: Tensor) -> Tensor:
    """Send to one neighbor and receive from the other in the same way."""
    received = torch.zeros_like(tensor)
    send, receive = (dist.isend, tensor, destination), (dist.irecv, received, source)
    for work in dist.batch_isend_irecv([dist.P2POp(*send), dist.P2POp(*receive)]):
        work.wait()
    return received


def bare_calls(peer: int, to_left: Tensor, to_right: Tensor) -> Callable[[], Pair]:
    """Return an exchange by calls of gloo's own methods, into buffers that are kept."""
    assert dist.group.WORLD is not None
    gloo = dist.group.WORLD._get_backend(torch.device("cpu"))
    from_left, from_right = torch.empty_like(to_right), torch.empty_like(to_left)

    def exchange() -> Pair:
        works = [
            gloo.recv([from_left], peer, 0),  # type: ignore[attr-defined]  # not in torch's stubs
            gloo.recv([from_right], peer, 1),  # type: ignore[attr-defined]
            gloo.send([to_right], peer, 0),  # type: ignore[attr-defined]
            gloo.send([to_left], peer, 1),  # type: ignore[attr-defined]
        ]
        for work in works:
            work.wait(timedelta(seconds=60))
        return from_left, from_right

    return exchange


def mpi_calls(peer: int, to_left: Tensor, to_right: Tensor) -> dict[str, Callable[[], Pair]]:
    """Return the same by MPI, if that has started the ranks."""
    if dist.is_torchelastic_launched():
        return {}
    from mpi4py import MPI as mpi  # noqa: N811

    ranks = mpi.COMM_WORLD
    from_left, from_right = torch.empty_like(to_right), torch.empty_like(to_left)
    sends, receives = (to_right.numpy(), to_left.numpy()), (from_left.numpy(), from_right.numpy())

    def exchange() -> Pair:
        requests = [ranks.Irecv(x, peer, tag) for tag, x in enumerate(receives)]
        requests += [ranks.Isend(x, peer, tag) for tag, x in enumerate(sends)]
        mpi.Request.Waitall(requests)
        return from_left, from_right

    return {MPI: exchange}


def siglip_job(rank: int) -> Job:
    """Forward and backward of the sigmoid loss of all images and texts of both ranks."""
    rows, generator = 256, torch.Generator().manual_seed(rank)
    features = normalize(torch.randn(2, rows, 512, generator=generator), dim=2)
    image, text = (x.clone().requires_grad_() for x in features)

    def step(loss: Callable[[Tensor, Tensor, float, float], Tensor]) -> list[Tensor | None]:
        image.grad = text.grad = None
        with torch.enable_grad():
            loss(image, text, 10.0, -10.0).backward()
        return [image.grad, text.grad]

    def gathered(image: Tensor, text: Tensor, scale: float, bias: float) -> Tensor:
        signs = -torch.ones(rows, 2 * rows)
        signs[:, rank * rows :][:, :rows].fill_diagonal_(1)
        texts = torch.cat(differentiable.all_gather(text))
        return -logsigmoid(signs * (scale * image @ texts.T + bias)).sum() / rows

    usual, name = gathered, "all_gather"
    if OPEN_CLIP:
        usual, name = open_clip_losses().SigLipLoss(rank=rank, world_size=2), "open_clip"
    return Job(
        f"SigLIP step, 256 x 512 ({name})",
        partial(step, usual),
        lambda exchange: step(SigLipLoss(exchange)),
    )


# ---- four ranks ----------------------------------------------------------------------------------


def halo_job() -> Job:
    """Halos around the shards of a field on 2 x 2 ranks."""
    row, column = divmod(dist.get_rank(), 2)
    lines = [
        dist.new_subgroups_by_enumeration(ranks)[0]
        for ranks in ([[0, 2], [1, 3]], [[0, 1], [2, 3]])
    ]
    padded = torch.ones(514, 514, 16)
    shard = padded[1:-1, 1:-1]
    alone = shard.contiguous()

    def gather_edges() -> Tensor:
        x = alone
        for dim, (position, line) in enumerate(zip((row, column), lines, strict=True)):
            edge = x.narrow(dim, 0 if position else -1, 1).contiguous()
            edges = [torch.empty_like(edge) for _ in range(2)]
            dist.all_gather(edges, edge, line)
            outside = torch.zeros_like(edge)
            around = (edges[0], x, outside) if position else (outside, x, edges[1])
            x = torch.cat(around, dim)
        return x

    return Job(
        "halo of 512 x 512 x 16, 4 ranks",
        gather_edges,
        lambda exchange: exchange.halo_exchange(shard, {0: "y", 1: "x"}, out=padded),
    )


if __name__ == "__main__":
    main(sys.argv[1])
