"""An operation along one axis of a mesh equals the same operation on a ring of that axis's ranks.

The axis has three ranks, the other axis two, and the world six. A rank's coordinate also differs
from its rank, so no two of these numbers can be confused. ``test_invariants.py`` tests the
ring itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from typing import Any

import pytest
import torch
from torch import Tensor

from collectives import Adapter, Exchange, Mesh, Ring
from collectives.nn import ClipLoss, SigLipLoss, ring_attention, scan_states
from collectives.testing import simulate
from collectives.topology import Topology
from tests.support.operations import example, weights

AXIS = "ring"  # The only axis of a Ring has this name too.
Call = Callable[[Exchange, Tensor], Any]


def attention(exchange: Exchange, x: Tensor, shapes: str) -> Tensor:
    x = x[None, None]
    options: Any = {"is_causal": True, "zigzag": True, "shapes": shapes}
    return ring_attention(x, x.cos(), x.sin(), exchange, axis=AXIS, **options)


def gather(exchange: Exchange, x: Tensor) -> Tensor:
    rows = exchange.gather(x, 1, axis=AXIS)
    return x if rows is None else rows


def halo_mode(exchange: Exchange[Any]) -> Any:
    return "circular" if all(exchange.topology.periodic_axes) else "zeros"


CALLS: dict[str, Call] = {
    "shift": lambda e, x: e.shift(x, axis=AXIS),
    "permute": lambda e, x: e.permute(x, [(0, 2), (2, 1)], axis=AXIS),
    "exchange": lambda e, x: torch.cat(e.exchange(to_left=x, to_right=2 * x, axis=AXIS)),
    "ring_pass": lambda e, x: torch.cat([block for _, block in e.ring_pass(x, axis=AXIS)]),
    "halo_exchange": lambda e, x: e.halo_exchange(x, {0: AXIS}, (1, 2), halo_mode(e)),
    "halo_reduce": lambda e, x: e.halo_reduce(x, {0: AXIS}, (1, 2), halo_mode(e)),
    "all_gather": lambda e, x: e.all_gather(x, axis=AXIS),
    "all_reduce": lambda e, x: e.all_reduce(x, "mean", axis=AXIS),
    "reduce_scatter": lambda e, x: e.reduce_scatter(x, 0, "mean", axis=AXIS),
    "all_to_all": lambda e, x: e.all_to_all(x, 0, 1, axis=AXIS),
    "broadcast": lambda e, x: e.broadcast(x, 1, axis=AXIS),
    "scatter": lambda e, x: e.scatter(x, 1, axis=AXIS),
    "gather": gather,
    "ring_attention": partial(attention, shapes="discover"),
    "ring_attention of equal shards": partial(attention, shapes="same"),
    "scan_states": lambda e, x: x + scan_states(x.sin(), x, e, axis=AXIS),
    "ClipLoss": lambda e, x: ClipLoss(e, axis=AXIS)(x, x.sin(), 2.0),
    "SigLipLoss": lambda e, x: SigLipLoss(e, axis=AXIS)(x, x.sin(), 2.0, -1.0),
}


def run(call: Call, topology: Topology, seeds: Sequence[int]) -> list[tuple[Tensor, Tensor | None]]:
    """Return the result and the gradient of each rank, whose input depends on its seed."""

    def program(adapter: Adapter) -> tuple[Tensor, Tensor | None]:
        exchange = Exchange(topology, adapter)
        seed = seeds[exchange.rank]
        x = example(seed, 3).requires_grad_()
        y = call(exchange, x)
        exchange.join((1 + seed) * (weights(y) * y).sum()).backward()
        return y, x.grad

    return simulate(topology.size, program)


NON_PERIODIC_CALLS = ["shift", "exchange", "halo_exchange", "halo_reduce"]


@pytest.mark.parametrize(
    ("name", "periodic"), [*product(CALLS, [True]), *product(NON_PERIODIC_CALLS, [False])]
)
def test_an_axis_acts_as_a_ring(name: str, periodic: bool) -> None:
    mesh = Mesh((3, 2), axes=(AXIS, "other"), periodic=periodic)
    on_mesh = run(CALLS[name], mesh, range(6))
    for ranks in ([0, 2, 4], [1, 3, 5]):
        on_ring = run(CALLS[name], Ring(3, periodic=periodic), ranks)
        along_axis = [on_mesh[rank] for rank in ranks]
        torch.testing.assert_close(along_axis, on_ring, atol=1e-12, rtol=1e-12)


@pytest.mark.parametrize("name", ["ring_pass", "ring_attention", "ClipLoss", "SigLipLoss"])
def test_visits_every_rank_even_if_the_axis_is_not_periodic(name: str) -> None:
    on_mesh = run(CALLS[name], Mesh((3, 2), axes=(AXIS, "other")), range(6))
    on_ring = run(CALLS[name], Ring(3), [1, 3, 5])
    torch.testing.assert_close(on_mesh[1::2], on_ring, atol=1e-12, rtol=1e-12)


def test_tuples_of_axes_that_share_an_axis_are_different_groups() -> None:
    mesh = Mesh((2, 2, 2), axes=("z", "y", "x"))
    values = 2.0 ** torch.arange(8).view(2, 2, 2)  # Each set of ranks has a different sum.

    def program(adapter: Adapter) -> None:
        exchange = Exchange(mesh, adapter)
        position = mesh.coords(exchange.rank)
        for dims in [(0,), (0, 1), (0, 2), (1, 2), (0, 1, 2)]:
            axes = tuple(mesh.axes[dim] for dim in dims)
            expected = values.sum(dims, keepdim=True).expand_as(values)
            assert exchange.all_reduce(values[position], axis=axes) == expected[position], axes

    simulate(8, program)
