"""When one rank deviates from a warmed-up program, no rank receives wrong data and none hangs."""

from __future__ import annotations

import itertools
import random
from functools import partial
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ExchangeMismatch
from collectives.testing import Simulation
from tests.support import accelerator
from tests.support.operations import OPERATIONS

# All of these are linear, so the expected values of one step can be scaled to any other step.
LINEAR_OPERATIONS = (
    *("shift", "exchange", "neighbor_all_gather", "ring_pass"),
    *("all_gather", "reduce_scatter", "all_reduce", "all_to_all", "broadcast"),
)
# Most combinations have the same size in bytes, so NCCL would not notice a mix-up.
SHAPES = ((2, 3), (3, 2), (3, 1))
DTYPES = (torch.float32, torch.float64, torch.int32)
DEVIATIONS = ("order", "shape", "dtype", "skipped forward", "skipped backward")
WARMUP_STEPS = 1


class Call(NamedTuple):
    exchange: str
    operation: str
    shape: tuple[int, ...]
    dtype: torch.dtype


class Values(NamedTuple):
    """The tensors of one call in the first step, indexed by rank."""

    inputs: list[Tensor]
    outputs: list[Tensor]
    grad_outputs: list[Tensor]
    grad_inputs: list[Tensor]


class Program:
    """A random training step that repeats, and one random deviation from it after warm-up.

    The calls of a step are distinct, because swapping two identical calls is a valid program.
    """

    def __init__(self, seed: int, size: int) -> None:
        rng = random.Random(seed)
        self.size, self.generator = size, torch.Generator().manual_seed(seed)
        candidates = itertools.product("ab", rng.sample(LINEAR_OPERATIONS, 2), SHAPES[:2])
        chosen = rng.sample(list(candidates), rng.randint(2, 3))
        self.calls = [Call(name, op, shape, torch.float32) for name, op, shape in chosen]
        self.values = {call: self._compute_in_one_process(call) for call in self.calls}
        self.marks_steps = rng.random() < 0.5
        self.deviation, self.deviating_rank = DEVIATIONS[seed % 5], rng.randrange(size)
        self.deviating_calls = self._deviate(rng)
        self.wrong: list[str] = []
        self.completed_steps = 0

    def _compute_in_one_process(self, call: Call) -> Values:
        def integers(*shape: int) -> Tensor:  # Sums of these are exact in any order.
            return torch.randint(1, 1000, shape, generator=self.generator, dtype=call.dtype)

        ranks = range(self.size)
        xs = [integers(self.size, *call.shape).requires_grad_() for _ in ranks]
        ys = [OPERATIONS[call.operation].reference(xs, rank) for rank in ranks]
        upstream = [integers(*y.shape) for y in ys]
        gradients = torch.autograd.grad(ys, xs, upstream, materialize_grads=True)
        return Values([x.detach() for x in xs], [y.detach() for y in ys], upstream, list(gradients))

    def _deviate(self, rng: random.Random) -> list[Call]:
        calls = list(self.calls)
        i, j = rng.sample(range(len(calls)), 2)
        if self.deviation == "order":
            calls[i], calls[j] = calls[j], calls[i]
        elif self.deviation == "shape":
            others = [shape for shape in SHAPES if shape != calls[i].shape]
            calls[i] = calls[i]._replace(shape=rng.choice(others))
        elif self.deviation == "dtype":
            calls[i] = calls[i]._replace(dtype=rng.choice(DTYPES[1:]))
        elif self.deviation == "skipped forward":
            del calls[i]
        return calls

    def run(self, adapter: Adapter) -> None:
        """Run one rank for enough steps that the deviation affects every rank."""
        rings = {name: Exchange(Ring, adapter, name=name, timeout=30) for name in "ab"}
        ring = rings["a"]
        for step in range(WARMUP_STEPS + self.size + 1):
            deviates = step == WARMUP_STEPS and ring.rank == self.deviating_rank
            if self.marks_steps:
                ring.mark_step(step)
            calls = self.deviating_calls if deviates else self.calls
            terms = [self._forward(rings[call.exchange], call, scale=step + 1) for call in calls]
            loss = ring.join(torch.stack(terms).sum())
            if not (deviates and self.deviation == "skipped backward"):
                loss.backward()
            self.completed_steps = max(self.completed_steps, step + 1)

    def _forward(self, ring: Exchange, call: Call, scale: int) -> Tensor:
        """Run one call and return its loss term. Its output and its gradient are both checked."""
        operation = OPERATIONS[call.operation].call
        if call not in self.values:
            x = torch.zeros(self.size, *call.shape, dtype=call.dtype, device=ring.device)
            y = operation(ring, x.requires_grad_(x.is_floating_point()))
            self.wrong.append(f"{call} returned, although no other rank called it")
            return y.sum().float()

        def check(what: str, expected: Tensor, found: Tensor | None) -> None:
            if not torch.equal(0 * expected if found is None else found.cpu(), expected):
                self.wrong.append(f"{what} of {call} on rank {ring.rank}")

        x, output, grad_output, grad_input = (scale * v[ring.rank] for v in self.values[call])
        x = x.to(ring.device).requires_grad_()
        x.register_hook(partial(check, "gradient", grad_input))
        y = operation(ring, x)
        check("output", output, y)
        return (y * grad_output.to(ring.device)).sum()


@pytest.mark.slow
@pytest.mark.usefixtures("payloads")
@pytest.mark.parametrize(
    "seeds", [range(200), pytest.param(range(200, 1000), marks=pytest.mark.matrix)], ids=str
)
def test_simulated_ranks(seeds: range) -> None:
    for seed in seeds:
        program = Program(seed, size=(2, 2, 3, 3, 4, 5)[seed % 6])
        with pytest.raises(ExchangeMismatch) as caught:
            Simulation(program.size, seed=seed).run(program.run)
        assert program.wrong == [], seed
        # Unlike NCCL, the simulator compares payload sizes. The envelopes must catch them first.
        assert "does not match its receive" not in str(caught.value), seed
        assert program.completed_steps >= WARMUP_STEPS, (seed, caught.value)


@pytest.mark.slow
@accelerator.ranks(2, 4)
def test_accelerator(world_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLLECTIVES_STALL", "0.2")
    for seed in range(10):
        program = Program(seed, world_size)
        with pytest.raises(ExchangeMismatch):
            program.run(RawDDPAdapter(dist.new_group()))
        assert program.wrong == [], seed
        dist.barrier()  # An unmatched payload would block the stream here.
