"""Tests for the drop-in replacements of open_clip's functions."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from collectives import compat
from collectives.errors import ArgumentError, ContextError


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(1, 2, 3, 5)
def test_bidir_exchange_does_not_swap_sides(rank: int, world_size: int) -> None:
    left, right = (rank - 1) % world_size, (rank + 1) % world_size
    sides = torch.tensor([10.0 * rank]), torch.tensor([10.0 * rank + 1])
    from_right, from_left = compat.neighbour_exchange_bidir(left, right, *sides)
    assert (from_right.item(), from_left.item()) == (10 * right, 10 * left + 1)
    arrived = compat.neighbour_exchange(left, right, torch.full((3, 2), float(rank)).t())
    assert arrived.eq(left).all()
    assert not arrived.requires_grad


@pytest.mark.ranks(1, 2, 3)
def test_gradients_return_to_the_sender(rank: int, world_size: int) -> None:
    left, right = (rank - 1) % world_size, (rank + 1) % world_size
    to_left, to_right, onward = (torch.ones(2, requires_grad=True) for _ in range(3))
    from_right, from_left = compat.neighbour_exchange_bidir_with_grad(
        left, right, to_left, to_right
    )
    passed = compat.neighbour_exchange_with_grad(left, right, onward)
    loss = (rank + 1) * from_right.sum() + 100 * (rank + 1) * from_left.sum() + passed.sum()
    loss.backward()
    expected = [left + 1.0, 100 * (right + 1.0), 1.0]
    for x, weight in zip((to_left, to_right, onward), expected, strict=True):
        torch.testing.assert_close(x.grad, torch.full((2,), weight))


@pytest.mark.ranks(2)
def test_destroyed_group_is_not_kept_alive(rank: int) -> None:
    group = dist.new_group()
    compat.neighbour_exchange(1 - rank, 1 - rank, torch.ones(1), group)
    dist.barrier()
    dist.destroy_process_group(group)
    reference = weakref.ref(group)
    del group
    gc.collect()
    assert reference() is None


@pytest.mark.parametrize(
    ("hint", "call"),
    [
        ("neighbour_exchange_with_grad", lambda x: compat.neighbour_exchange(0, 0, x)),
        ("bidir_with_grad", lambda x: compat.neighbour_exchange_bidir(0, 0, x.detach(), x)),
    ],
)
def test_dropping_a_gradient_raises(hint: str, call: Callable[[Tensor], object]) -> None:
    x = torch.ones(2, requires_grad=True)
    with pytest.raises(ArgumentError, match=rf"rank 0 of 1.*{hint}.* detach the tensor"):
        call(x)
    call(x.detach())
    with torch.no_grad():  # The forward of an autograd.Function also runs in this mode.
        call(x)


@pytest.mark.slow
def test_dropping_a_gradient_raises_in_compiled_code() -> None:
    step = torch.compile(lambda x: compat.neighbour_exchange(0, 0, 2 * x), backend="aot_eager")
    assert step(torch.ones(1)) == 2
    with pytest.raises(ArgumentError, match="neighbour_exchange_with_grad"):
        step(torch.ones(1, requires_grad=True))


@pytest.mark.ranks(3)
def test_open_clips_autograd_function_still_works(rank: int) -> None:
    left, right = (rank - 1) % 3, (rank + 1) % 3

    class NeighbourExchange(torch.autograd.Function):
        @staticmethod
        def forward(_: Any, x: Tensor) -> Tensor:
            return compat.neighbour_exchange(left, right, x)

        @staticmethod
        def backward(_: Any, gradient: Tensor) -> Tensor:
            return compat.neighbour_exchange(right, left, gradient)

    x = torch.tensor(float(rank), requires_grad=True)
    received = NeighbourExchange.apply(x)  # type: ignore[no-untyped-call]
    (rank * received).backward()
    assert received == left
    assert x.grad == right


@pytest.mark.ranks(4)
def test_subgroups_use_global_ranks(rank: int) -> None:
    groups = [dist.new_group([0, 2]), dist.new_group([1, 3])]
    group, peer = groups[rank % 2], (rank + 2) % 4
    assert compat.neighbour_exchange(peer, peer, torch.tensor(rank), group=group).item() == peer
    sides = torch.tensor(10 * rank), torch.tensor(10 * rank + 1)
    from_right, from_left = compat.neighbour_exchange_bidir(peer, peer, *sides, group=group)
    assert (from_right.item(), from_left.item()) == (10 * peer, 10 * peer + 1)
    with pytest.raises(ArgumentError, match="global rank of a group member"):
        compat.neighbour_exchange_bidir(peer, (rank + 1) % 4, *sides, group=group)
    with pytest.raises(ArgumentError, match=rf"global rank of a group member \({rank % 2}, "):
        compat.neighbour_exchange(peer, (rank + 1) % 4, torch.tensor(rank), group=group)
    with pytest.raises(ContextError, match="on ranks that belong to the group"):
        compat.neighbour_exchange(peer, peer, torch.tensor(rank), group=groups[1 - rank % 2])
