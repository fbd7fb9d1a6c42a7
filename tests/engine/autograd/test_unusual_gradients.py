"""Programs in which autograd produces tensors without dense memory, or skips an exchange."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ExchangeMismatch
from collectives.testing import simulate

# ---- ZeroTensor ----------------------------------------------------------------------------------


@pytest.mark.ranks(2)
def test_zero_tensors_are_sent_as_zeros() -> None:
    """The second derivative of ``abs`` is a ZeroTensor, whose data pointer is null."""
    exchange = Exchange(Ring, RawDDPAdapter())
    w, x = torch.tensor(2.0, requires_grad=True), torch.ones(3, requires_grad=True)
    (gradient,) = torch.autograd.grad(exchange.shift(w * x).abs().sum(), x, create_graph=True)
    exchange.join(gradient.square().sum()).backward()
    assert w.grad == 12
    (zeros,) = torch.autograd.grad(x.sgn().sum(), x)
    assert exchange.shift(zeros).tolist() == [0, 0, 0]
    assert exchange.shift(zeros[1:]).tolist() == [0, 0]  # This data pointer is 4.
    assert all(block.eq(0).all() for _, block in exchange.ring_pass(zeros))
    assert (
        exchange.halo_exchange(zeros, {0: "ring"}, out=torch.ones(5), mode="circular").eq(0).all()
    )


# ---- lazy negation -------------------------------------------------------------------------------


def test_lazy_negative_that_is_sent_both_ways_is_one_tensor() -> None:
    def program(adapter: Adapter) -> list[bool]:
        exchange = Exchange(Ring, adapter)
        x = (torch.ones(2, requires_grad=exchange.rank == 0) * 1j).conj().imag
        results = exchange.exchange(to_left=x, to_right=x)
        assert [y.tolist() for y in results] == [[-1, -1]] * 2
        exchange.join(results[0].sum()).backward()
        return [y.requires_grad for y in results]

    assert simulate(3, program) == [[True, True]] * 3


def test_sparse_gradient_can_be_differentiated_again() -> None:
    def program(adapter: Adapter) -> None:
        exchange, w = Exchange(Ring, adapter), torch.ones(3, 2, requires_grad=True)
        rows, scale = torch.tensor([[0, 2]]), torch.ones(2, 2, requires_grad=True)
        upstream = torch.sparse_coo_tensor(rows, scale, (3, 2), check_invariants=True)
        (gradient,) = torch.autograd.grad(exchange.shift(w * w), w, upstream, create_graph=True)
        exchange.join(gradient.sum()).backward()
        torch.testing.assert_close(scale.grad, torch.full((2, 2), 2.0))

    simulate(2, program)


# ---- backward passes that are restricted to some inputs ------------------------------------------


def broadcast_steps(adapter: Adapter, placeholder: Callable[[Tensor], Tensor], api: str) -> float:
    exchange, w = Exchange(Ring, adapter), torch.ones(1, requires_grad=True)
    for _ in range(2):
        y = exchange.broadcast(2 * w if exchange.rank == 0 else placeholder(w), 0)
        loss, w.grad = exchange.join((y * w).sum()), None
        if api == "grad":
            (w.grad,) = torch.autograd.grad(loss, w)
        else:
            torch.autograd.backward(loss, inputs=[w] if api == "inputs" else None)
    assert w.grad is not None
    return w.grad.item()


@pytest.mark.parametrize("api", ["inputs", "grad"])
def test_exchange_that_only_some_ranks_need_raises_and_has_fixes(api: str) -> None:
    """Autograd prunes a node that does not lead to the inputs, even if a peer needs it."""
    with pytest.raises(ExchangeMismatch, match=r"use exchange\.grad on all ranks instead"):
        simulate(2, broadcast_steps, torch.empty_like, api)
    assert simulate(2, broadcast_steps, torch.empty_like, "backward") == [6, 2]
    assert simulate(2, broadcast_steps, lambda w: torch.empty_like(w) + 0 * w.sum(), api) == [6, 2]
