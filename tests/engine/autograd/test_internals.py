"""Tests that inspect or patch private modules of the backward pass."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor
from torch.nn.functional import embedding
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives._engine import graph_search
from collectives._engine.autograd import communicate, none_grads
from collectives._engine.guards import skipped_backward
from collectives._engine.request import Request
from collectives._operations import algorithms
from collectives._utils.autograd_graph import edges_without_tokens
from collectives._utils.torch_internals import is_hook_node, saved_tensors_freed
from collectives.errors import ExchangeMismatch
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.pairs import COLLECTIVES, run_with_grad_modes
from tests.support.programs.generate import programs
from tests.support.programs.oracle import check_simulated
from tests.support.programs.search import search


@pytest.mark.sample("ranks=3")
@accelerator.ranks(2, 3)
def test_double_backward_order_does_not_depend_on_autograd_sequence_numbers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The main thread and the device thread number their autograd nodes independently."""
    exchange = Exchange(Ring, RawDDPAdapter())
    x, w = (torch.ones(2, device=exchange.device, requires_grad=True) for _ in range(2))
    phases, finish = list[str](), Request.finish

    def record_phase(request: Request) -> None:
        phases.append(request.handshake.label.description.phase)
        finish(request)

    monkeypatch.setattr(Request, "finish", record_phase)

    def create_nodes(*_: Tensor) -> None:
        with torch.enable_grad():
            for _index in range(1000):
                w.sin()

    # Advance the counter of the main thread on rank 0, and of the device thread on the others.
    if exchange.rank == 0:
        create_nodes()
    else:
        y = x.sum()
        y.register_hook(create_nodes)
        y.backward()
    for _ in range(3):
        hidden, data = exchange.shift(x * w), exchange.shift(3 * w)
        (grad,) = torch.autograd.grad(hidden.square().sum(), x, create_graph=True)
        loss = exchange.join((grad + data).sum())
        assert torch.autograd.grad(loss, w)[0].tolist() == [7, 7]
        assert phases[-3:] == ["backward of backward", "backward", "backward"]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("uses_results", [False, True])
def test_visits_grow_linearly_with_the_ticks(is_async: bool, uses_results: bool) -> None:
    def program(adapter: Adapter, ticks: int) -> None:
        exchange = Exchange(Ring(2, periodic=False), adapter)
        x: Any = torch.ones(1, requires_grad=True)
        for _ in range(ticks):
            x = x.tanh()
            y = exchange.shift(-x, async_op=True).wait() if is_async else exchange.shift(-x)
            x = y if uses_results else x
        exchange.join(x).backward()

    def count_visits(ticks: int) -> int:
        with (
            mock.patch.object(
                graph_search, "saved_tensors_freed", wraps=saved_tensors_freed
            ) as freed,
            mock.patch.object(none_grads, "is_hook_node", wraps=is_hook_node) as none_grad_walk,
            mock.patch.object(
                skipped_backward,
                "edges_without_tokens",
                wraps=edges_without_tokens,
            ) as watched,
        ):
            simulate(2, program, ticks)
        return len(freed.mock_calls) + len(none_grad_walk.mock_calls) + len(watched.mock_calls)

    # The counts vary a little with the order of a set. Quadratic growth would give a factor near 4.
    assert count_visits(40) < 2.3 * count_visits(20)


@pytest.mark.slow
def test_a_bug_is_found_and_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    run = communicate.Backward.run

    def distorted(*arguments: Any) -> list[Tensor | None]:
        return [None if x is None else x * (1 + 1e-6) for x in run(*arguments)]

    monkeypatch.setattr(communicate.Backward, "run", distorted)
    with pytest.raises(AssertionError, match="the gradient of") as raised:
        search(programs(), check_simulated, 40, seed=0)
    error: Any = raised.value
    (text,) = [note for note in error.__notes__ if "\nstep:" in note]
    assert len(text.strip().splitlines()) <= 7, text


# ---- grad modes that differ ----------------------------------------------------------------------


@pytest.mark.sample(4)
@pytest.mark.parametrize(("size", "max_direct_bytes"), [(2, 10**6), (3, 10**6), (3, 0)])
@pytest.mark.parametrize("name", COLLECTIVES)
def test_no_grad_raises_exactly_if_a_gradient_would_be_lost(
    name: str, size: int, max_direct_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(algorithms, "MAX_DIRECT_BYTES", max_direct_bytes)
    ranks = range(size)
    for trainable, off in itertools.product(itertools.product([False, True], repeat=size), ranks):
        xs = [torch.full((size, 2), 1.0 + rank, requires_grad=trainable[rank]) for rank in ranks]
        sent = [x.detach() if rank == off else x for rank, x in enumerate(xs)]
        constants = [x.detach() for x in xs]
        results = [COLLECTIVES[name].reference(sent, constants, rank) for rank in ranks]
        if any(y.requires_grad for y in results[off]):
            with pytest.raises(ExchangeMismatch, match=rf"rank {off} is under torch\.no_grad"):
                simulate(size, run_with_grad_modes, name, trainable, {off})
            continue
        losses = [y.square().sum() for ys in results for y in ys]
        sum(losses, torch.zeros((), requires_grad=True)).backward()
        found = simulate(size, run_with_grad_modes, name, trainable, {off})
        assert_close(found, [x.grad for x in xs])


@pytest.mark.parametrize("max_direct_bytes", [0, 10**6], ids=["ring", "direct"])
def test_reentrant_checkpoint_in_which_one_rank_contributes_a_gradient(
    max_direct_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is no token chain inside it, so the results must lead to every hop."""
    monkeypatch.setattr(algorithms, "MAX_DIRECT_BYTES", max_direct_bytes)

    def program(adapter: Adapter) -> list[float]:
        exchange = Exchange(Ring, adapter)
        w = torch.ones(1, requires_grad=True)

        def block(w: Tensor) -> Tensor:
            return w + exchange.all_gather(w.detach() if exchange.rank else w).sum()

        checkpoint(block, w, use_reentrant=True).backward()
        assert w.grad is not None
        return w.grad.tolist()

    assert simulate(3, program) == [[4], [1], [1]]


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
