"""Programs in which autograd produces tensors without dense memory, or skips an exchange."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor
from torch.nn.functional import embedding

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives._operations import algorithms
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


# ---- sparse gradients ----------------------------------------------------------------------------

IDS = torch.tensor([0, 2, 2])


def look_up(table: Tensor) -> Tensor:
    return embedding(IDS, table, sparse=True).square().sum()


# Each entry computes a loss, and says how many times the losses of three ranks read a local table.
LOOKUPS: dict[str, tuple[Callable[[Exchange, Tensor], Tensor], list[int]]] = {
    "shift": (lambda e, w: look_up(e.shift(w)), [1, 1, 1]),
    "pytree": (lambda e, w: sum(map(look_up, e.shift([w, w])), look_up(w)), [3, 3, 3]),
    "exchange": (lambda e, w: look_up(e.exchange(to_left=w, to_right=w)[0]), [1, 1, 1]),
    "neighbor_all_gather": (lambda e, w: look_up(e.neighbor_all_gather(w)[0]), [1, 1, 1]),
    "ring_pass": (lambda e, w: look_up(dict(e.ring_pass(w))[1]), [0, 3, 0]),
    "all_gather": (lambda e, w: look_up(e.all_gather(w)), [3, 0, 0]),
    "broadcast": (lambda e, w: look_up(e.broadcast(w, 1)), [0, 3, 0]),
    "all_reduce": (lambda e, w: look_up(e.all_reduce(w, "mean")), [1, 1, 1]),
}  # fmt: skip


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("max_direct_bytes", [0, 1024], ids=["ring", "direct"])
def test_received_tensor_can_be_a_sparse_embedding_table(
    max_direct_bytes: int, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(algorithms, "MAX_DIRECT_BYTES", max_direct_bytes)
    once = torch.tensor([[2, 2], [0, 0], [4, 4]], dtype=dtype)

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        for name, (loss, counts) in LOOKUPS.items():
            w = torch.ones(3, 2, dtype=dtype, requires_grad=True)
            exchange.join(loss(exchange, w)).backward()
            actual = torch.zeros_like(w) if w.grad is None else w.grad.to_dense()
            torch.testing.assert_close(actual, counts[exchange.rank] * once, msg=name)

    simulate(3, program)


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
    with pytest.raises(ExchangeMismatch, match=r"Replace autograd\.grad with exchange\.grad"):
        simulate(2, broadcast_steps, torch.empty_like, api)
    assert simulate(2, broadcast_steps, torch.empty_like, "backward") == [6, 2]
    assert simulate(2, broadcast_steps, lambda w: torch.empty_like(w) + 0 * w.sum(), api) == [6, 2]
