"""A call that a hand-written reentrant checkpoint repeats is never matched with a new call."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from collectives import Adapter, Exchange, Ring, functional
from collectives.errors import ExchangeMismatch
from collectives.testing import simulate

Block = Callable[[Tensor], Tensor]
Checkpoint = Callable[[Block, Tensor], Tensor]


class Recompute(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, block: Block, x: Tensor) -> Tensor:
        ctx.block = block
        ctx.save_for_backward(x)
        return block(x)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[None, Tensor]:
        x = ctx.saved_tensors[0].detach().requires_grad_()
        with torch.enable_grad():
            ctx.block(x).backward(gradient)
        return None, x.grad


hand_written: Callable[..., Any] = Recompute.apply

SUMS: dict[str, Callable[[Exchange, Tensor], Tensor]] = {
    "floats": lambda ring, x: ring.all_reduce(x),
    "integers": lambda ring, x: ring.all_reduce(x.long()),
    "async": lambda ring, x: ring.all_reduce(x, async_op=True).wait(),
    "discovered shapes": lambda ring, x: ring.all_gather(x).sum(),
    "shift": lambda ring, x: x + ring.shift(x),
}


def train(
    adapter: Adapter, recompute: Checkpoint, name: str, *, takes_turns: bool, detaches: bool = False
) -> list[float]:
    """Return each step's gradient. With ``takes_turns``, only one rank's loss uses the block."""
    ring = Exchange(Ring, adapter)

    def block(x: Tensor) -> Tensor:
        if detaches:
            return SUMS[name](ring, x.detach()) * x
        with torch.no_grad():
            scale = SUMS[name](ring, x)
        return scale * x

    gradients = []
    for step in range(2):
        x = torch.tensor([10.0 * step + ring.rank + 1], requires_grad=True)
        y = recompute(block, x)
        is_used = not takes_turns or step == ring.rank
        ring.join((y if is_used else x).sum()).backward()
        assert x.grad is not None
        gradients.append(x.grad.item())
    return gradients


@pytest.mark.parametrize("name", SUMS)
def test_ranks_repeat_a_call_in_different_steps(name: str) -> None:
    with pytest.raises(ExchangeMismatch, match="only some ranks recompute") as caught:
        simulate(2, partial(train, takes_turns=True), hand_written, name)
    assert "Use checkpoint(..., use_reentrant=False)" in str(caught.value)
    assert "detach a call's input instead of using torch.no_grad()" in str(caught.value)


@pytest.mark.parametrize("name", SUMS)
def test_following_the_hint(name: str) -> None:
    recompute = partial(checkpoint, use_reentrant=False)
    program = partial(train, takes_turns=True, detaches=True)
    assert simulate(2, program, recompute, name) == [[3, 1], [1, 23]]


@pytest.mark.parametrize("name", SUMS)
def test_all_ranks_repeat_a_call(name: str) -> None:
    assert simulate(2, partial(train, takes_turns=False), hand_written, name) == [[3, 23]] * 2


@pytest.mark.parametrize("name", SUMS)
def test_hint_for_a_checkpoint_in_another_library(name: str) -> None:
    def program(adapter: Adapter, *, uses_output: bool) -> list[Any]:
        ring = Exchange(Ring, adapter)
        total = torch.no_grad()(SUMS[name])
        gradients = []
        for step in range(2):
            x = torch.tensor([10.0 * step + ring.rank + 1], requires_grad=True)
            y = hand_written(lambda x: total(ring, x) * x, x)
            loss = (y if step == ring.rank else x).sum()
            ring.join(loss + 0 * y.sum() if uses_output else loss).backward()
            gradients.append(x.grad)
        return gradients

    with pytest.raises(ExchangeMismatch, match=r"can't edit the checkpoint, add 0 \* output.sum"):
        simulate(2, partial(program, uses_output=False))
    assert simulate(2, partial(program, uses_output=True)) == [[3, 1], [1, 23]]


def test_a_functional_call_and_its_hint() -> None:
    def block(x: Tensor) -> Tensor:
        with torch.no_grad():
            scale = functional.all_reduce(x)
        return scale * x

    def program(adapter: Adapter, *, uses_output: bool) -> list[Any]:
        gradients = []
        for step in range(2):
            x = torch.tensor(10.0 * step + adapter.rank + 1, requires_grad=True)
            y = hand_written(block, x)
            loss = y if step == adapter.rank else x
            if uses_output:
                loss = loss + 0 * y.sum()
            loss.backward()
            gradients.append(x.grad)
        return gradients

    with pytest.raises(ExchangeMismatch, match="use the checkpoint's output that way"):
        simulate(2, partial(program, uses_output=False))
    assert simulate(2, partial(program, uses_output=True)) == [[3, 1], [1, 23]]


def test_a_hook_on_a_checkpoint_matches_a_call_after_backward() -> None:
    def program(adapter: Adapter) -> list[Tensor]:
        ring = Exchange(Ring, adapter)
        x = torch.ones(1, requires_grad=True)
        y = hand_written(lambda x: x * ring.shift(x.detach()), x)
        sums = []
        if ring.rank == 0:
            y.grad_fn.register_hook(lambda *_: sums.append(ring.all_reduce(torch.ones(1))))
        y.backward()
        with torch.no_grad():
            return sums or [ring.all_reduce(torch.ones(1))]

    assert simulate(2, program) == [[2], [2]]


def test_a_function_that_sends_its_gradient_matches_a_call_after_backward() -> None:
    class Swap(torch.autograd.Function):
        @staticmethod
        def forward(ctx: Any, swap: Block, x: Tensor) -> Tensor:
            ctx.swap = swap
            return swap(x)

        @staticmethod
        def backward(ctx: Any, gradient: Tensor) -> tuple[None, Tensor]:
            return None, ctx.swap(gradient)

    def program(adapter: Adapter) -> Tensor | None:
        ring = Exchange(Ring, adapter)
        x = torch.tensor(3.0, requires_grad=True)
        if ring.rank == 0:
            Swap.apply(ring.shift, x).backward()  # type: ignore[no-untyped-call]
        else:
            with torch.no_grad():
                ring.shift(2 * ring.shift(x))
        return x.grad

    assert simulate(2, program) == [6, None]
