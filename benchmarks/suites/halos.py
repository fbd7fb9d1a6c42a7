"""Times a wave solver and a standalone halo, forward and backward, on a non-periodic 2 x 2 mesh."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from collectives import Exchange, Mesh

from ..baselines import direct
from ..baselines.messages import post, wait_for
from ..harness import Times, device, is_tiny, run_ranks
from .exchange import Job, format_results, measure

MESH = Mesh((2, 2), axes=("y", "x"))
DIMS = {-2: "y", -1: "x"}
SHOTS = 4  # The number of waves that the solver simulates at the same time.

Peers = Sequence[int | None]  # The previous and next rank, or None at the mesh boundary.
Program = Callable[[direct.Map], Tensor]  # The argument is a function that adds a halo to a tile.

# ---- The baseline: a halo of width 1, including corners, that copies the tile once per pass ------


def swap_edges(x: Tensor, dim: int, rows: Sequence[int], peers: Peers) -> list[Tensor | None]:
    """Send an edge to each neighbor and return the edges received from them."""
    sends = []
    receives = []
    results: list[Tensor | None] = []
    for row, peer in zip(rows, peers, strict=True):
        received = None
        if peer is not None:
            edge = x.select(dim, row).contiguous()
            received = torch.empty_like(edge)
            sends.append((peer, edge))
            receives.append((peer, received))
        results.append(received)
    wait_for(post(sends=sends, receives=receives))
    return results


def add_halo(neighbors: Mapping[int, Peers], x: Tensor) -> Tensor:
    """Return the padded tile. Columns are exchanged after rows, so they include the corners."""
    *batch, height, width = x.shape
    layout = torch.channels_last if x.stride(1) == 1 else torch.contiguous_format
    shape = (*batch, height + 2, width + 2)
    padded = torch.empty(shape, dtype=x.dtype, device=x.device, memory_format=layout)
    padded[..., 1:-1, 1:-1] = x
    for dim, view in [(-2, padded[..., 1:-1]), (-1, padded)]:
        halos = swap_edges(view, dim, (1, -2), neighbors[dim])
        for row, halo in zip((0, -1), halos, strict=True):
            if halo is None:
                view.select(dim, row).zero_()
            else:
                view.select(dim, row).copy_(halo)
    return padded


def fold_halo(neighbors: Mapping[int, Peers], grad: Tensor) -> Tensor:
    """Add the gradients of the neighbors' halos to the rows those halos were copied from."""
    grad = grad.clone()  # Autograd may pass the same tensor to other nodes.
    for dim, view in [(-1, grad), (-2, grad[..., 1:-1])]:
        edge_grads = swap_edges(view, dim, (0, -1), neighbors[dim])
        for row, edge_grad in zip((1, -2), edge_grads, strict=True):
            if edge_grad is not None:
                view.select(dim, row).add_(edge_grad)
    return grad[..., 1:-1, 1:-1]


# ---- The jobs ------------------------------------------------------------------------------------


def make_job(title: str, program: Program, inputs: Sequence[Tensor], gradient: Tensor) -> Job:
    """Return a job that runs a program and computes the gradients of its inputs."""
    neighbors = {dim: MESH.shift(dist.get_rank(), axis) for dim, axis in DIMS.items()}
    pad = direct.differentiable(partial(add_halo, neighbors), adjoint=partial(fold_halo, neighbors))

    @torch.enable_grad()
    def baseline() -> object:
        result = program(pad)
        return result, torch.autograd.grad(result, inputs, gradient)

    @torch.enable_grad()
    def ours(exchange: Exchange) -> object:
        result = program(partial(exchange.halo_exchange, dims=DIMS))
        return result, torch.autograd.grad(exchange.join(result), inputs, gradient)

    return Job(title, baseline, ours)


def solver_job(side: int, ticks: int) -> Job:
    """Return a job for the solver in examples/waves.py, which exchanges a halo every time step."""
    start = torch.randn(SHOTS, side, side, device=device(), requires_grad=True)
    weight = torch.full((side, side), 0.2, device=device(), requires_grad=True)

    def solve(pad: direct.Map) -> Tensor:
        before = now = start
        for _ in range(ticks):
            u = pad(now)
            around = u[:, :-2, 1:-1] + u[:, 2:, 1:-1] + u[:, 1:-1, :-2] + u[:, 1:-1, 2:]
            before, now = now, 2 * now - before + weight * (around - 4 * now)
        return now

    title = f"solver, {ticks} ticks on {SHOTS} x {side} x {side}"
    return make_job(title, solve, [start, weight], torch.randn_like(start))


def halo_job(side: int) -> Job:
    """Return a job that only adds a halo to a convolution's input."""

    def activations(size: int) -> Tensor:
        x = torch.randint(8, (2, 64, size, size))  # Sums of these values are exact in bfloat16.
        return x.to(device(), torch.bfloat16, memory_format=torch.channels_last)

    x = activations(side).requires_grad_()
    title = f"halo alone, 2 x 64 x {side} x {side} in bf16"
    return make_job(title, lambda pad: pad(x), [x], activations(side + 2))


def jobs() -> Iterator[Job]:
    """Yield one job for each row of the table."""
    if is_tiny():
        yield solver_job(side=4, ticks=1)
        yield halo_job(side=4)
        return
    yield solver_job(side=30, ticks=16)
    yield solver_job(side=128, ticks=8)
    yield solver_job(side=512, ticks=4)
    yield halo_job(side=128)


def measure_halos() -> dict[str, Times]:
    """Time the jobs on this rank."""
    torch.manual_seed(dist.get_rank())
    return measure(MESH, jobs())


def report() -> str:
    """Run the jobs on four ranks and return the table."""
    return format_results(run_ranks(MESH.size, measure_halos)[0])
