"""A rank's tile holds the rows that it has asked for, and their gradients return to the owners."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias

from collectives import Adapter, Exchange, Ring
from collectives.parallel.sharded.halos import apply_with_halos, plan_halo
from collectives.parallel.sharded.layout import Split
from collectives.testing import simulate
from collectives.topology._group import group_along

COUNTS = [4, 0, 1, 3]
NEEDED = {
    "own rows": [range(4), range(0), range(4, 5), range(5, 8)],
    "several shards": [range(7), range(3, 6), range(2, 8), range(1, 8)],
    "around both ends": [range(-3, 2), range(-8, 16), range(4, 10), range(7, 13)],
    "only outside": [range(-3, -1), range(8, 9), range(0), range(5, 8)],
    "no own rows": [range(5, 8), range(1), range(2), range(3, 5)],
}


@pytest.mark.parametrize("wraps", [True, False])
@pytest.mark.parametrize("name", NEEDED)
def test_tiles_and_their_gradients(name: str, wraps: bool) -> None:
    full = torch.arange(1.0, 9.0, requires_grad=True)
    padded = full.repeat(3) if wraps else F.pad(full, (8, 8))
    tiles = [padded[rows.start + 8 : rows.stop + 8] for rows in NEEDED[name]]
    (gradient,) = torch.autograd.grad(torch.cat(tiles).pow(3).sum(), full, create_graph=True)
    gradient.square().sum().backward()

    def program(adapter: Adapter) -> object:
        exchange = Exchange(Ring, adapter)
        group = group_along(exchange.topology, exchange.rank, [0])
        halo = plan_halo(-1, Split.consecutive(group, COUNTS), tuple(NEEDED[name]), wraps=wraps)
        local = full.detach().split(COUNTS)[exchange.rank].clone().requires_grad_()
        halos = [] if halo is None else [halo]
        cubes = apply_with_halos(lambda tile: tile.pow(3), local, exchange, halos)
        assert cubes.equal(tiles[exchange.rank].pow(3))
        (first,) = torch.autograd.grad(cubes.sum(), local, create_graph=True)
        first.square().sum().backward()
        return first, local.grad

    assert full.grad is not None
    expected = zip(gradient.split(COUNTS), full.grad.split(COUNTS), strict=True)
    torch.testing.assert_close(simulate(4, program), list(expected))
