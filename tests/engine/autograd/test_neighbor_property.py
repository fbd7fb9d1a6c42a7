"""Neighbor operations have the gradients of one process, whichever inputs require grad."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Pending, Ring, functional
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.pairs import mesh_shape
from tests.support.transports import TRANSPORTS, use_transport

Results = Sequence[Sequence[Tensor]]  # For each of the two inputs, the results that it leads to.


class Case(NamedTuple):
    """Each rank passes two tensors to one operation, and computes a loss from some results."""

    seed: int
    operation: str
    topology: Ring | Mesh
    axis: int
    trained: list[list[bool]]  # For each input and rank.
    async_op: bool
    reentrant: bool | None  # None stands for no checkpoint.
    joins: bool

    def source(self, rank: int, offset: int = 1, axis: int | None = None) -> int | None:
        return self.topology.neighbors(rank, self.axis if axis is None else axis, offset)[0]

    @property
    def pairs(self) -> list[tuple[int, int]]:
        rng = random.Random(self.seed)
        ranks = range(self.topology.size)
        count = rng.randint(1, len(ranks))
        return list(zip(rng.sample(ranks, count), rng.sample(ranks, count), strict=True))


OPERATIONS = [
    "shift",
    "permute",
    "exchange of one pytree",
    "exchange of two tensors",
    "functional.exchange",
    "ring_pass",
    "halo_exchange",
    "halo_reduce",
    "neighbor_allgather",
    "neighbor_alltoall",
    "neighbor_allreduce",
]


def draw_case(seed: int, size: int) -> Case:
    rng = random.Random(f"{seed} {size}")
    operation = OPERATIONS[seed % len(OPERATIONS)]
    is_functional = operation.startswith("functional")
    topology: Ring | Mesh = Ring(size, periodic=rng.random() < 0.5)
    if not is_functional and rng.random() < 0.4:
        topology = Mesh(mesh_shape(size), periodic=(rng.random() < 0.5, rng.random() < 0.5))
    axis = rng.randrange(len(topology.shape))
    # There, a rank forwards blocks after the last one that it sees, so only join leads to them.
    needs_join = operation == "ring_pass" and not topology.periodic_axes[axis]
    shares = rng.choices([0, 0.3, 0.6, 1], k=2)
    return Case(
        seed,
        operation,
        topology,
        axis,
        trained=[[rng.random() < share for _ in range(size)] for share in shares],
        async_op=rng.random() < 0.5,
        reentrant=rng.choice([None, False] if needs_join else [None, False, True]),
        joins=needs_join or (not is_functional and rng.random() < 0.6),
    )


def run_operation(case: Case, exchange: Exchange, a: Tensor, b: Tensor) -> Results:
    def call(function: Callable[..., Any], *args: object, **options: object) -> Any:
        result = function(*args, **options, async_op=case.async_op)
        return result.wait() if isinstance(result, Pending) else result

    tree = (a, b)
    axis = case.axis
    periodic = case.topology.periodic_axes[axis]
    operations: dict[str, Callable[[], Sequence[Any]]] = {
        "shift": lambda: [call(exchange.shift, tree, axis=axis)],
        "permute": lambda: [call(exchange.permute, tree, case.pairs)],
        "exchange of one pytree": lambda: call(
            exchange.exchange, to_left=tree, to_right=tree, axis=axis
        ),
        "exchange of two tensors": lambda: [
            call(exchange.exchange, to_left=b, to_right=a, axis=axis)
        ],
        "functional.exchange": lambda: [
            call(functional.exchange, to_left=b, to_right=a, periodic=periodic)
        ],
        "ring_pass": lambda: [block for _, block in exchange.ring_pass(tree, axis=axis)],
        "halo_exchange": lambda: [[exchange.halo_exchange(x, {0: axis}) for x in tree]],
        "halo_reduce": lambda: [[exchange.halo_reduce(x, {0: axis}) for x in tree]],
        "neighbor_allgather": lambda: exchange.neighbor_allgather(tree),
        "neighbor_alltoall": lambda: exchange.neighbor_alltoall(
            [tree] * 2 * len(case.topology.shape)
        ),
        "neighbor_allreduce": lambda: [
            exchange.neighbor_allreduce(tree, [1.0] * (1 + 2 * len(case.topology.shape)))
        ],
    }
    return list(zip(*operations[case.operation](), strict=True))


def reference(case: Case, index: int, xs: Sequence[Tensor], rank: int) -> list[Tensor]:
    """Return the results of one rank for the input at ``index``, given that input of all ranks."""

    def of(source: int | None) -> Tensor:
        return torch.zeros_like(xs[0]) if source is None else xs[source]

    left = of(case.source(rank))
    right = of(case.source(rank, -1))
    axes = range(len(case.topology.shape))
    around = [of(case.source(rank, offset, axis)) for axis in axes for offset in (1, -1)]
    earlier = [case.source(rank, hop) for hop in range(case.topology.shape[case.axis])]
    return {
        "shift": [left],
        "permute": [of({to: source for source, to in case.pairs}.get(rank))],
        "exchange of one pytree": [left, right],
        "exchange of two tensors": [right if index else left],
        "functional.exchange": [right if index else left],
        "ring_pass": [xs[source] for source in earlier if source is not None],
        "halo_exchange": [torch.cat([left[-1:], xs[rank], right[:1]])],
        "halo_reduce": [xs[rank][1:-1] + torch.stack([left[-1], right[0]])],
        "neighbor_allgather": around,
        "neighbor_alltoall": around,
        "neighbor_allreduce": [sum(around, xs[rank])],
    }[case.operation]


def make_leaves(case: Case, rank: int, device: torch.device | str = "cpu") -> list[Tensor]:
    """Return a weight that only the loss uses, and the two inputs."""
    values = torch.randn(3, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(rank))
    # Unless join is in effect, torch runs a backward pass only on a rank that trains something.
    has_weight = not case.joins or bool(case.reentrant) or (case.seed + rank) % 3 > 0
    flags = [has_weight, *(trained[rank] for trained in case.trained)]
    pairs = zip(values, flags, strict=True)
    return [x.to(device, copy=True).requires_grad_(flag) for x, flag in pairs]


def loss_of(case: Case, rank: int, weight: Tensor, results: Results) -> Tensor:
    rng = random.Random(f"{case.seed} {rank}")
    terms = [y for ys in results for y in ys if rng.random() < 0.4]
    if not case.joins or case.reentrant:  # join does not reach into a reentrant checkpoint.
        # One result of each trained input must suffice, even if its own sender is frozen.
        for ys, trained in zip(results, case.trained, strict=True):
            if any(trained):
                terms.append(ys[-1] if case.operation == "ring_pass" else rng.choice(ys))
    return sum([(y + rank).sin().sum() for y in terms], weight.sum()).square()


def run_in_one_process(case: Case) -> list[list[Tensor | None]]:
    leaves = [make_leaves(case, rank) for rank in range(case.topology.size)]
    weights, *inputs = zip(*leaves, strict=True)
    loss = torch.zeros((), requires_grad=True)
    for rank, weight in enumerate(weights):
        results = [reference(case, index, xs, rank) for index, xs in enumerate(inputs)]
        loss = loss + loss_of(case, rank, weight, results)
    loss.backward()
    return [[x.grad for x in own] for own in leaves]


def check_on_rank(adapter: Adapter, case: Case, expected: list[list[Tensor | None]]) -> None:
    exchange = Exchange(case.topology, adapter)

    def step(weight: Tensor, a: Tensor, b: Tensor) -> Tensor:
        results = run_operation(case, exchange, a, b)
        for ys, trained in zip(results, case.trained, strict=True):
            assert any(trained) or not any(y.requires_grad for y in ys), case
        return loss_of(case, exchange.rank, weight, results)

    run: Callable[..., Any] = step
    if case.reentrant is not None:
        run = partial(checkpoint, step, use_reentrant=case.reentrant)
    for _ in range(2):  # The second step shows what the first has left behind.
        leaves = make_leaves(case, exchange.rank, exchange.device)
        loss = run(*leaves)
        if case.joins:
            loss = exchange.join(loss)
        # A ring pass along an axis of one rank is no exchange.
        if loss.requires_grad or case.topology.shape[case.axis] > 1:
            loss.backward()
        torch.testing.assert_close(
            [x.grad for x in leaves],
            expected[exchange.rank],
            check_device=False,
            rtol=1e-12,
            atol=1e-12,
            msg=lambda text: f"{case}: {text}",
        )
    exchange.mark_step()


@pytest.mark.parametrize(
    "seeds", [range(22), pytest.param(range(22, 330), marks=pytest.mark.slow)], ids=str
)
@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_simulated_ranks(size: int, seeds: range) -> None:
    for seed in seeds:
        case = draw_case(seed, size)
        print(case)  # pytest shows it after a failure.
        simulate(size, check_on_rank, case, run_in_one_process(case), seed=seed)


def check_real_rank(size: int) -> None:
    for seed in range(330, 374):
        case = draw_case(seed, size)
        check_on_rank(RawDDPAdapter(), case, run_in_one_process(case))


@pytest.mark.slow
@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.ranks(1, 2, 3, 5, timeout=120)
def test_real_ranks(world_size: int, transport: str, monkeypatch: pytest.MonkeyPatch) -> None:
    use_transport(transport, monkeypatch)
    check_real_rank(world_size)


@pytest.mark.sample("ranks=3")
@accelerator.ranks(1, 2, 3, 4, 5)
def test_accelerator(world_size: int) -> None:
    check_real_rank(world_size)
