"""A tensor that requires grad on no rank arrives from a neighbor without a graph."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, functional
from collectives.errors import ExchangeMismatch
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.pairs import Exchanges


def check_no_grad_tensors_have_no_backward(adapter: Adapter) -> None:
    exchanges = Exchanges.create(adapter)
    ring = exchanges.ring
    x = torch.ones(2, 2, device=ring.device)
    line = exchanges.line
    results = [
        *ring.shift((x, x.long())),
        ring.shift(x, -2, async_op=True).wait(),
        line.shift(x, shapes="discover"),
        *line.exchange(to_left=x, to_right=x, async_op=True).wait(),
        line.halo_exchange(x, {0: "ring"}),
        *exchanges.graph.neighbor_all_gather(x),
        *(block for each in (ring, line) for _, block in each.ring_pass(x)),
    ]
    assert not any(y.requires_grad for y in results)
    for _ in range(100):
        ring.shift(x, async_op=True)  # Nobody waits for these.
    envelopes = ring._endpoint.communicator.sequence.last_sent
    before = dict(envelopes)
    ring.join(x.sum()).backward()
    assert envelopes == before


@pytest.mark.sample("3")
@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_no_grad_tensors_have_no_backward(size: int) -> None:
    simulate(size, check_no_grad_tensors_have_no_backward)


@pytest.mark.ranks(2)
def test_no_grad_tensors_have_no_backward_between_processes() -> None:
    check_no_grad_tensors_have_no_backward(RawDDPAdapter())


@accelerator.ranks(2)
def test_no_grad_tensors_have_no_backward_on_the_accelerator() -> None:
    check_no_grad_tensors_have_no_backward(RawDDPAdapter())


@pytest.mark.parametrize("async_op", [False, True])
def test_labels_alongside_features_outlive_the_step(async_op: bool) -> None:
    def program(adapter: Adapter) -> Tensor | None:
        ring = Exchange(Ring, adapter)
        w = torch.tensor(1.0 + ring.rank, requires_grad=True)
        bank = torch.zeros(100)
        for _ in range(3):
            result: Any = ring.shift((w * w, w.detach().expand(100)), async_op=async_op)
            features, labels = result.wait() if async_op else result
            before = ring.stats()["bytes_sent"]
            ring.join(features * bank.mean()).backward()
            assert ring.stats()["bytes_sent"] - before == features.nbytes
            bank = labels
        return w.grad

    assert simulate(3, program) == [4, 16, 36]  # Two steps add 2 * w * w each.


def test_pytrees_that_differ_need_no_join() -> None:
    """Rank 0 has no result in the place of its trained input, and rank 1 gets labels there."""

    def program(adapter: Adapter) -> Tensor | None:
        ring = Exchange(Ring, adapter)
        w = torch.ones((), requires_grad=True)
        tree: Any = w.detach() if ring.rank else (w.detach(), 3 * w)
        received = ring.shift(tree, shapes="discover")
        if ring.rank:
            labels, received = received
            assert not labels.requires_grad
        received.backward()
        return w.grad

    assert simulate(2, program) == [3, None]


def test_labels_do_not_take_the_place_of_another_pytree() -> None:
    def program(adapter: Adapter) -> list[bool]:
        ring = Exchange(Ring, adapter)
        w = torch.ones((), requires_grad=True)
        tree = [w] if ring.rank else [w.detach(), w]
        return [y.requires_grad for y in ring.shift(tree, shapes="discover")]

    assert simulate(2, program) == [[True], [False, True]]


def test_rank_that_uses_only_the_labels_is_told_to_join() -> None:
    def program(adapter: Adapter, joins: bool) -> Tensor | None:
        ring = Exchange(Ring, adapter)
        w = torch.ones((), requires_grad=True)
        features, labels = ring.shift((3 * w, torch.ones(())))
        loss = features if ring.rank else w * labels
        (ring.join(loss) if joins else loss).backward()
        return w.grad

    with pytest.raises(ExchangeMismatch, match=r"exchange\.join\(loss\)"):
        simulate(2, program, False)
    assert simulate(2, program, True) == [4, None]


@pytest.mark.parametrize("waits", [False, True])
def test_frozen_stage_joins_the_loss_of_each_microbatch(waits: bool) -> None:
    def program(adapter: Adapter) -> Tensor | None:
        ring = Exchange(Ring, adapter)
        w = torch.ones((), requires_grad=ring.rank == 1)
        start = partial(ring.permute, torch.ones(()), [(0, 1)], async_op=True)
        early = [start(), start()] if waits else []
        for _ in range(2):
            pending = early.pop(0) if waits else start()
            ring.all_reduce(torch.ones(()), async_op=True).wait()
            ring.join(w * pending.wait() if waits or ring.rank else w).backward()
        return w.grad

    assert simulate(2, program) == [None, 2]


def test_frozen_sender_may_run_under_no_grad() -> None:
    def program(adapter: Adapter, frozen: int) -> Tensor | None:
        line = Exchange(Ring(2, periodic=False), adapter)
        w = torch.ones((), requires_grad=True)
        with torch.set_grad_enabled(line.rank != frozen):
            received = line.shift(3 * w)
        line.join(w * received).backward()
        return w.grad

    assert simulate(2, program, 0) == [0, 3]
    with pytest.raises(ExchangeMismatch, match=r"rank 1 is under torch\.no_grad\(\), so rank 0"):
        simulate(2, program, 1)


def test_half_precision_sum_needs_one_grad_mode() -> None:
    def program(adapter: Adapter, modes: list[bool]) -> Tensor:
        ring = Exchange(Ring, adapter)
        with torch.set_grad_enabled(modes[ring.rank]):
            return ring.neighbor_all_reduce(torch.ones((), dtype=torch.bfloat16))

    with pytest.raises(ExchangeMismatch, match=r"any rank .*grad mode.* all ranks"):
        simulate(2, program, [True, False])
    assert simulate(2, program, [False, False]) == [1, 1]


@pytest.mark.filterwarnings("ignore:None of the inputs")
def test_checkpoint_whose_input_requires_grad_on_only_some_ranks() -> None:
    def program(adapter: Adapter, reentrant: bool) -> Tensor | None:
        ring = Exchange(Ring, adapter)
        x = torch.ones((), requires_grad=ring.rank == 0)
        for _ in range(2):
            y = checkpoint(ring.shift, ring.shift(x), use_reentrant=reentrant)
            ring.join(ring.rank * y).backward()
        return x.grad

    with pytest.raises(ExchangeMismatch, match="use_reentrant=False"):
        simulate(3, program, True)
    assert simulate(3, program, False) == [4, None, None]


@pytest.mark.slow
@pytest.mark.parametrize("compiled", [{0}, {1, 2}], ids=str)
@pytest.mark.ranks(3, timeout=200)
def test_compiled_neighbors_match_eager_ones(rank: int, compiled: set[int]) -> None:
    ring = Exchange(Ring, RawDDPAdapter())

    def loss(x: Tensor) -> Tensor:
        from_left, from_right = ring.exchange(to_left=x.detach(), to_right=x)
        return (rank * from_left * from_right).sum()

    if rank in compiled:
        loss = torch.compile(loss, backend="aot_eager", fullgraph=True)
    for trained in itertools.product([False, True], repeat=3):
        x = torch.ones(2, requires_grad=trained[rank])
        ring.join(loss(x)).backward()
        assert_close(x.grad, torch.full_like(x, (rank + 1) % 3) if trained[rank] else None)


@pytest.mark.parametrize(
    "shift",
    [
        functional.shift,
        partial(functional.permute, pairs=[(0, 1), (1, 2), (2, 0)]),
        lambda x: functional.halo_exchange(x, 0, mode="circular")[:1],
    ],
)
def test_functions_accept_frozen_inputs_on_some_ranks(shift: Callable[[Tensor], Tensor]) -> None:
    def program(adapter: Adapter, trained: tuple[bool, ...]) -> Tensor | None:
        rank = adapter.context().rank
        x = torch.ones(1, requires_grad=trained[rank])
        (shift(x) * torch.tensor(1.0 + rank, requires_grad=True)).backward()
        return x.grad

    for trained in itertools.product([False, True], repeat=3):
        expected = [slope if flag else None for slope, flag in zip((2, 3, 1), trained, strict=True)]
        assert simulate(3, program, trained) == expected


@pytest.mark.ranks(2)
def test_group_that_is_first_used_inside_a_transform(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter(), timeout=20)
    assert torch.func.grad(lambda x: x * ring.size)(torch.ones(())) == 2
    w = torch.ones((), requires_grad=True)
    received = ring.shift(torch.ones(()) if rank else 3 * w)
    ring.join(received + w).backward()
    assert w.grad == (1 if rank else 4)
