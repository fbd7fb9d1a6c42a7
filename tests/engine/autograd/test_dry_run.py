"""Dry runs give the right shapes and FLOPs, and are never matched with a real call."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.fx.experimental.proxy_tensor import make_fx
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, functional
from collectives.errors import ArgumentError
from collectives.nn import ClipLoss, SigLipLoss, gradient_cache, ring_attention
from collectives.testing import simulate
from tests.support.fake_world import fake_world
from tests.support.operations import IRREGULAR, OPERATIONS, Operation, reference

Call = Callable[[Exchange, Tensor], Any]
Mode = Callable[[], AbstractContextManager[Any]]
MODES: list[Any] = [partial(torch.device, "meta"), FakeTensorMode]
each_mode = pytest.mark.parametrize("mode", MODES, ids=["meta", "fake"])
REAL = torch.ones(1, 12, dtype=torch.int64)


def new_input() -> Tensor:
    return torch.ones(12, 3, dtype=torch.float64, requires_grad=True)


def check_shapes(exchange: Exchange, operation: Operation, mode: Mode) -> None:
    _, results, _ = reference(operation, size=3)
    expected = results[exchange.rank]
    with mode():
        x = new_input()
        with torch.no_grad():
            assert operation.call(exchange, x).shape == expected.shape
        y = operation.call(exchange, x)
        exchange.join(y.sum()).backward()
    assert (y.shape, y.dtype) == (expected.shape, expected.dtype)
    assert (type(y), y.device) == (type(x), x.device)
    # A dry run assumes that the ranks are alike, which isn't true of an exclusive prefix sum.
    if all(result.requires_grad for result in results):
        assert x.grad is not None


def check_untouched(exchange: Exchange) -> None:
    communicator = exchange._endpoint.communicator
    assert not any(exchange.stats().values())
    assert communicator.activity.num_exchanges == 0
    assert communicator.order.join() is None
    assert type(communicator.order.root_token) is Tensor
    assert exchange.device.type == "cpu"


def on_one_rank(program: Callable[[Exchange], object], rank: int = 1, topology: Any = Ring) -> None:
    """Run a program on one of three ranks. A real call would fail, because the peers make none."""

    def run(adapter: Adapter) -> None:
        exchange = Exchange(topology, adapter)
        if exchange.rank == rank:
            program(exchange)
            check_untouched(exchange)

    simulate(3, run)


@each_mode
@pytest.mark.parametrize("name", OPERATIONS)
def test_shapes_or_rejection_on_a_real_group(name: str, mode: Mode) -> None:
    def program(exchange: Exchange) -> None:
        runs = OPERATIONS[name].dry_runs
        with nullcontext() if runs else pytest.raises(ArgumentError, match="has no data to send"):
            check_shapes(exchange, OPERATIONS[name], mode)

    on_one_rank(program, rank=0)
    on_one_rank(program, rank=2)


@pytest.mark.parametrize("name", OPERATIONS)
def test_shapes_on_the_fake_backend(name: str) -> None:
    runs = name not in ("broadcast, discovering", "scatter, discovering")
    for rank, mode in zip([0, 1, 2], [*MODES, nullcontext], strict=True):
        outcome = nullcontext() if runs else pytest.raises(ArgumentError, match="shapes='same'")
        with fake_world(rank, 3), outcome:
            check_shapes(Exchange(Ring, RawDDPAdapter(device="cpu")), OPERATIONS[name], mode)


@pytest.mark.parametrize("rank", range(3))
def test_boundaries_and_graphs_need_the_fake_backend(rank: int) -> None:
    for topology, operations in IRREGULAR.items():
        for name, operation in operations.items():
            program = partial(check_shapes, operation=operation, mode=MODES[0])
            if "discover" not in name:
                with fake_world(rank, 3):
                    program(Exchange(topology, RawDDPAdapter(device="cpu")), mode=FakeTensorMode)
            passes_no_tensor = name == "neighbor_all_to_all" and rank > 0
            if not operation.dry_runs and not passes_no_tensor:
                with pytest.raises(ArgumentError, match="use PyTorch's 'fake' backend"):
                    on_one_rank(program, rank, topology)


def attend(exchange: Exchange, x: Tensor, **options: Any) -> Tensor:
    heads = x[None, None]
    return ring_attention(heads, heads, heads, exchange, **options)


REJECTED: dict[str, Call] = {
    "discovery": lambda e, x: e.shift(x, shapes="discover"),
    "discovery in ring_pass": lambda e, x: list(e.ring_pass(x, shapes="discover")),
    "like": lambda e, x: e.shift(x, like=REAL),
    "value": lambda e, x: e.all_gather({"x": x, "name": "a"}),
    "value in the other direction": lambda e, x: e.exchange(to_left=x, to_right=1),
    "real tensor": lambda e, x: e.all_reduce([x, REAL]),
    "real tensor in the other direction": lambda e, x: e.exchange(to_left=x, to_right=REAL),
    "no rows": lambda e, x: e.all_gather(x[:0]),
    "no rows for a neighbor": lambda e, x: e.shift(x[:0]),
    "no rows for all neighbors": lambda e, x: e.neighbor_all_gather(x[:0]),
    "async permute": lambda e, x: e.permute(x, [(0, 1)], async_op=True),
    "documents": lambda e, x: attend(e, x, document_ids=REAL),
    "gossip": lambda e, x: e.gossip_([x]),
    "functional": lambda e, x: functional.shift(x, periodic=False),
}


@pytest.mark.parametrize("name", REJECTED)
def test_a_call_that_may_be_real_elsewhere_is_rejected(name: str) -> None:
    def program(exchange: Exchange) -> None:
        with pytest.raises(ArgumentError, match="meta tensor has no data to send"):
            REJECTED[name](exchange, new_input().to("meta"))

    on_one_rank(program)


def test_python_values_are_not_sent_under_fake_tensor_mode() -> None:
    with pytest.raises(ArgumentError, match="FakeTensorMode cannot provide"):
        on_one_rank(lambda exchange: run_in(FakeTensorMode, exchange, lambda e, _: e.all_reduce(1)))


def run_in(mode: Mode, exchange: Exchange, call: Call) -> None:
    with mode():
        x = new_input()
        exchange.join(call(exchange, x).sum()).backward()
    assert x.grad is not None


PROGRAMS: dict[str, Call] = {
    "pytree": lambda e, x: e.shift({"x": x, "ids": x.long()})["x"],
    "async": lambda e, x: e.all_gather(x, async_op=True).wait(),
    "larger than the memory": lambda e, x: e.all_gather(x.expand(2**40, -1, -1)),
    "clip": lambda e, x: ClipLoss(e)(x, x, 1.0),
    "siglip": lambda e, x: SigLipLoss()(x, x, 1.0, 0.0),
    "attention": partial(attend, is_causal=True, zigzag=True),
    "open halo": lambda e, x: functional.halo_exchange(x, 0, mode="reflect"),
    "same loss": lambda e, x: functional.all_gather(functional.split(x), same_loss=True),
    "sum_gradient": lambda e, x: functional.sum_gradient(x),
    "checkpoint": lambda e, x: checkpoint(ClipLoss(e), x, x, 1.0, use_reentrant=False),
    "reentrant": lambda e, x: checkpoint(e.shift, x, use_reentrant=True),
    "second derivative": lambda e, x: e.grad(e.shift(x).sin().sum(), x, create_graph=True)[0],
}


@each_mode
@pytest.mark.ranks(2)
def test_one_rank_makes_dry_runs_before_and_inside_real_steps(rank: int, mode: Mode) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=30)

    def dry_runs() -> None:
        if rank == 0:
            for call in PROGRAMS.values():
                run_in(mode, exchange, call)

    dry_runs()  # This is the first use of the Exchange and of `functional`.
    check_untouched(exchange)
    assert not exchange._endpoint.communicator.connection.is_connected
    for step in range(2):
        exchange.mark_step(step)
        x = torch.full((2,), float(rank), requires_grad=True)
        y = exchange.permute(x, [(0, 1), (1, 0)], fill=-17)
        order = exchange._endpoint.communicator.order
        token = order.token
        loss = functional.sum_gradient(x).sum()
        dry_runs()
        assert order.token is token
        loss = loss + functional.sum_gradient(x).sum()
        # On rank 0, only the token chain leads to the permute.
        exchange.join(loss + y.sum() if rank else loss).backward()
        assert y.tolist() == [1 - rank] * 2
        assert x.grad is not None
        assert x.grad.tolist() == [5 - rank] * 2
    assert exchange.stats()["exchanges"] == 4


def test_flops_match_the_real_call_with_no_grad_tensors() -> None:
    def count(adapter: Adapter, device: str) -> int:
        exchange = Exchange(Ring, adapter)
        x = torch.ones(4, 4, device=device, requires_grad=True)
        frozen = torch.ones(5, 4, device=device)
        with FlopCounterMode(display=False) as counter:
            sides = exchange.exchange(to_left=x @ x, to_right=frozen)
            received = [*sides, *exchange.all_gather([frozen, x @ x])]
            torch.cat([y @ x for y in received]).sum().backward()
        return int(counter.get_total_flops())

    assert simulate(3, count, "meta") == simulate(3, count, "cpu")


@pytest.mark.parametrize("tracing_mode", ["real", "fake"])
def test_make_fx_does_not_trace_a_dry_run(tracing_mode: Any) -> None:
    with fake_world(0, 2):
        exchange = Exchange(Ring, RawDDPAdapter(device="cpu"))
        with pytest.raises(ArgumentError, match=r"don't trace|a fake tensor has no data"):
            make_fx(lambda x: exchange.shift(x) + 1, tracing_mode=tracing_mode)(torch.ones(2))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_a_compiled_model_leaves_no_trace(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=60)

    @torch.compile(backend="aot_eager")
    def model(x: Tensor) -> Tensor:
        return exchange.all_reduce(exchange.shift(2 * x))

    if rank == 0:
        meta = new_input().to("meta")
        assert model(meta).is_meta
        with pytest.raises(ArgumentError, match="has no data to send"):
            torch.compile(lambda x: exchange.all_reduce([x, 1]), backend="aot_eager")(meta)
        check_untouched(exchange)
    assert model(new_input()).eq(4).all()


@each_mode
def test_gradient_cache_counts_the_flops_of_a_real_run(mode: Mode) -> None:
    def count_flops() -> int:
        with FlopCounterMode(display=False) as counter:
            gradient_cache(torch.nn.Linear(4, 4), torch.ones(8, 4), chunk_size=4).sum().backward()
        return int(counter.get_total_flops())

    expected = count_flops()
    with mode():
        assert count_flops() == expected


def test_rank_without_a_loss_calls_backward_on_the_fake_backend() -> None:
    with fake_world(1, 2):
        exchange = Exchange(Ring, RawDDPAdapter(device="cpu"))
        assert exchange.gather(new_input(), 0) is None
        exchange.join(torch.zeros(())).backward()
