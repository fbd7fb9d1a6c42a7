"""Tests for scan_states on a mesh. tests/operations covers its gradients and precision."""

from __future__ import annotations

import torch
from torch import Tensor

from collectives import Adapter, Exchange, Mesh
from collectives.nn import scan_states
from collectives.testing import simulate


def test_a_linear_recurrence_along_an_axis_of_a_mesh() -> None:
    """Two sequences are each sharded over three ranks, with one decay per head."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(2, 12, 4, 5, dtype=torch.float64, generator=generator)
    decays = torch.rand(2, 12, 4, 1, dtype=torch.float64, generator=generator)

    def recur(h: Tensor, sequence: int, positions: slice) -> Tensor:
        for x, decay in zip(inputs[sequence, positions], decays[sequence, positions], strict=True):
            h = decay * h + x
        return h

    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Mesh((3, 2), axes=("sequence", "batch")), adapter)
        part, batch = divmod(exchange.rank, 2)
        shard = slice(4 * part, 4 * part + 4)
        state = recur(torch.zeros(4, 5, dtype=torch.float64), batch, shard)
        initial = scan_states(decays[batch, shard].prod(0), state, exchange, axis="sequence")
        return recur(initial, batch, shard)

    results = simulate(6, program)
    for rank, h in enumerate(results):
        part, batch = divmod(rank, 2)
        expected = recur(torch.zeros(4, 5, dtype=torch.float64), batch, slice(4 * part + 4))
        torch.testing.assert_close(h, expected, rtol=1e-12, atol=1e-12)
