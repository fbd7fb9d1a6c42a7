"""Apply boundary conditions, normalization and multiple time steps to the tiles of a grid.

Each function takes this rank's tile and an Exchange on a mesh with the axes "y" and "x". The script
runs them on six simulated ranks and checks the results against a single tile.

    python examples/stencils.py
"""

import torch
from torch import Tensor

from collectives import Adapter, Exchange, Mesh
from collectives.nn import global_mean
from collectives.testing import simulate

DIMS = {-2: "y", -1: "x"}  # The mesh axis that splits each dimension of a field.


def pad_with_walls(u: Tensor, exchange: Exchange[Mesh]) -> Tensor:
    """Pad a tile, with a different boundary condition at each edge of the grid.

    Ranks that don't have a neighbor on one side overwrite that halo, and gradients flow through the
    assignment. At the corners of the grid, the later assignment wins.
    """
    padded = exchange.halo_exchange(u, DIMS, width=1)
    above, below = exchange.topology.shift(exchange.rank, "y")
    if above is None:
        padded[..., 0, :] = 9  # A fixed value (Dirichlet).
    if below is None:
        padded[..., -1, :] = padded[..., -2, :]  # No flux (Neumann).
    left, right = exchange.topology.shift(exchange.rank, "x")
    if left is None:
        padded[..., 0] = -padded[..., 1]  # Zero at the wall itself (no slip).
    if right is None:
        padded[..., -1] = padded[..., -2] + 0.5  # A fixed slope.
    return padded


def normalize(
    x: Tensor,
    exchange: Exchange[Mesh],
    dims: tuple[int, ...],
    axis: tuple[str, ...] | None,
    eps: float = 1e-5,
) -> Tensor:
    """Normalize with the statistics of all tiles, without learnable weights or running statistics.

    - For instance norm, pass ``dims=(2, 3), axis=("y", "x")``.
    - For group norm with a single group, pass ``dims=(1, 2, 3), axis=("y", "x")``.
    - Batch norm also spans the replicas, so it needs ``dims=(0, 2, 3), axis=None``.
    """

    def mean(y: Tensor) -> Tensor:
        return global_mean(y.flatten(0, len(dims) - 1), exchange, axis=axis)

    front = tuple(range(len(dims)))
    cells = x.movedim(dims, front)
    centered = cells - mean(cells)
    return (centered / (mean(centered.square()) + eps).sqrt()).movedim(front, dims)


def diffuse(u: Tensor, exchange: Exchange[Mesh], rounds: int, ticks: int) -> Tensor:
    """Run ``rounds * ticks`` time steps with one exchange per round.

    Each tick uses up one cell of the halo. Any coefficient that varies across the grid also needs a
    halo, cropped the same way as ``inside``. With three ticks, you send a third as many messages,
    but compute the cells near the edges more than once.

    Reapply the boundary condition after every tick, or the field will leak out of the grid and flow
    back in.
    """
    inside = exchange.halo_exchange(torch.ones_like(u), DIMS, width=ticks)  # 0 outside the grid.
    for _ in range(rounds):
        u = exchange.halo_exchange(u, DIMS, width=ticks)
        for used in range(1, ticks + 1):
            u = (u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:]) / 4
            u = u * inside[used:-used, used:-used]  # Reapply the boundary condition.
    return u


def program(adapter: Adapter, shape: tuple[int, int], field: Tensor) -> Tensor:
    """Apply all three functions to this rank's tile, and return the full result."""
    exchange = Exchange(Mesh(shape, axes=("y", "x")), adapter)
    tile = field[exchange.local_slices(field.shape, DIMS)]
    tile = pad_with_walls(tile, exchange).unfold(0, 3, 1).unfold(1, 3, 1).mean((2, 3))
    tile = normalize(tile, exchange, dims=(0, 1), axis=("y", "x"))
    tile = diffuse(tile, exchange, rounds=2, ticks=3)
    strip = exchange.all_gather(tile, dim=-1, axis="x")
    return exchange.all_gather(strip, dim=-2, axis="y")


def main() -> None:
    field = torch.randn(7, 10, dtype=torch.float64)
    (expected,) = simulate(1, program, (1, 1), field)
    difference = (torch.stack(simulate(6, program, (2, 3), field)) - expected).abs().max()
    print(f"max difference from a single process: {difference:.1e}")
    assert difference < 1e-12


if __name__ == "__main__":
    main()
