"""Programs without mistakes, which must never be reported as deadlocks."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from collectives import Adapter, Exchange, Mesh

# The larger one does not fit into an envelope.
LENGTHS = (3, 40_000)
OPERATIONS: dict[str, Callable[[Exchange, Tensor, str], Tensor]] = {
    "shift": lambda e, x, axis: e.shift(x, axis=axis),
    "async shift": lambda e, x, axis: e.shift(x, axis=axis, async_op=True).wait(),
    "exchange": lambda e, x, axis: torch.add(*e.exchange(to_left=x, to_right=x, axis=axis)) / 2,
    "all_reduce": lambda e, x, axis: e.all_reduce(x, "mean", axis=axis),
}


class Call(NamedTuple):
    """An operation that each row or column of the mesh repeats its own number of times."""

    group: int
    operation: str
    axis: str
    repeats: Sequence[int]
    late_rank: int | None
    closes: bool  # Whether the call uses a separate Exchange that's closed afterward.


class Program:
    """A few steps on a periodic mesh over two groups, each with one or two backward passes."""

    def __init__(self, seed: int, shape: tuple[int, int]) -> None:
        rng = random.Random(seed)
        self.mesh = Mesh(shape, axes=("y", "x"), periodic=True)
        self.length = rng.choice(LENGTHS)
        self.steps = [[self._call(rng) for _ in range(rng.randint(1, 3))] for _ in range(2)]
        self.passes = [rng.randint(1, 2) for _ in self.steps]
        self.late_in_backward = [self._late_rank(rng) for _ in self.steps]
        self.first_step = 2 * seed

    def _late_rank(self, rng: random.Random) -> int | None:
        return rng.randrange(self.mesh.size) if rng.random() < 0.3 else None

    def _call(self, rng: random.Random) -> Call:
        repeats = [rng.randint(0, 2) for _ in range(max(self.mesh.shape))]
        operation, axis = rng.choice(sorted(OPERATIONS)), rng.choice("yx")
        late_rank = self._late_rank(rng)
        return Call(rng.randrange(2), operation, axis, repeats, late_rank, rng.random() < 0.3)

    def _repeats(self, call: Call, rank: int) -> int:
        y, x = self.mesh.coords(rank)
        return call.repeats[y if call.axis == "x" else x]

    def matrix(self, calls: Sequence[Call]) -> Tensor:
        """Return the linear map from the inputs of all ranks to their results."""
        result = torch.eye(self.mesh.size, dtype=torch.float64)
        for call in calls:
            dim = "yx".index(call.axis)
            for repeat in range(2):
                grid = result.view(*self.mesh.shape, -1)
                if call.operation == "all_reduce":
                    new = grid.mean(dim, keepdim=True).expand_as(grid)
                elif call.operation == "exchange":
                    new = (grid.roll(1, dim) + grid.roll(-1, dim)) / 2
                else:
                    new = grid.roll(1, dim)
                active = [[self._repeats(call, rank) > repeat] for rank in range(self.mesh.size)]
                result = torch.where(torch.tensor(active), new.reshape_as(result), result)
        return result

    def run(self, adapters: Sequence[Adapter], delay: float) -> None:
        """Run one rank and check its values and gradients against a single-process reference."""
        exchanges = [Exchange(self.mesh, adapter, timeout=60) for adapter in adapters]
        rank, weights = exchanges[0].rank, 1 + torch.arange(self.mesh.size, dtype=torch.float64)
        for index, calls in enumerate(self.steps):
            for exchange in exchanges:
                exchange.mark_step(self.first_step + index)
            y = x = weights[rank].repeat(self.length).requires_grad_()
            for call in calls:
                time.sleep(delay if call.late_rank == rank else 0)
                own = Exchange(self.mesh, adapters[call.group], timeout=60)
                for _ in range(self._repeats(call, rank)):
                    exchange = own if call.closes else exchanges[call.group]
                    y = OPERATIONS[call.operation](exchange, y, call.axis)
                own.close()
            loss = exchanges[1].join(exchanges[0].join(weights[rank] * y.sum()))
            for _ in range(self.passes[index]):
                loss.backward(retain_graph=True)
                time.sleep(delay if self.late_in_backward[index] == rank else 0)
            matrix = self.matrix(calls)
            torch.testing.assert_close(y, (matrix @ weights)[rank].expand_as(y))
            gradient = self.passes[index] * (weights @ matrix)[rank]
            torch.testing.assert_close(x.grad, gradient.expand_as(x))
