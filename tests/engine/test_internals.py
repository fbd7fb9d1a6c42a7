"""Tests that inspect or patch private modules of the engine."""

from __future__ import annotations

import gc
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives._engine import endpoint, routing
from collectives._engine.call import Call
from collectives._engine.gradient_flow import RequiresGradFlags
from collectives._network import connection
from collectives._network.checked_store import CheckedStore
from collectives._network.deadlock_detector import DeadlockDetector
from collectives._network.exit_barrier import ExitBarrier
from collectives._network.progress import Activity
from collectives._operations.pytrees.send import send_trees
from collectives._protocol.plan import Plan, Transfer
from collectives.errors import ArgumentError, ExchangeError, PeerLost
from collectives.testing import simulate
from tests.support import accelerator, docs
from tests.support.correct_programs import Program
from tests.support.stores import CountingStore
from tests.support.transports import use_transport

STALL = 0.02


@pytest.mark.slow
@pytest.mark.parametrize(
    ("transport", "seeds"),
    [
        ("same_node", range(8)),
        ("gloo", range(8, 16)),
        ("sockets", range(1000, 1008)),
        pytest.param("same_node", range(16, 500), marks=pytest.mark.matrix),
        pytest.param("gloo", range(500, 1000), marks=pytest.mark.matrix),
    ],
    ids=str,
)
@pytest.mark.timeout(900)
@pytest.mark.ranks(6, timeout=800)
def test_ranks_delayed_past_the_stall_threshold(
    transport: str, seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECTIVES_STALL", str(STALL))
    use_transport(transport, monkeypatch)
    # The stricter rules for accelerators must not report a correct program either.
    monkeypatch.setattr(connection, "Activity", lambda **_: Activity(has_streams=True))
    adapters = [RawDDPAdapter(), RawDDPAdapter(dist.new_group())]
    for adapter in adapters:  # The first exchange of a group needs all ranks.
        Exchange(Mesh((6,)), adapter).all_reduce(torch.ones(1))
    for seed in seeds:
        Program(seed, [(2, 3), (3, 2)][seed % 2]).run(adapters, delay=4 * STALL)


def step(exchange: Exchange, length: int, axis: str | None = None) -> None:
    x = torch.ones(length, 4, device=exchange.device, requires_grad=True)
    y = exchange.all_reduce(exchange.shift(x, axis=axis), axis=axis)
    exchange.join(exchange.all_gather(y, axis=axis).sum()).backward()


def check_long_steps_do_not_use_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    store = CountingStore()

    def counted(real, *others):
        return DeadlockDetector(CheckedStore(store, real.rank, real.size), *others)

    monkeypatch.setattr(connection, "DeadlockDetector", counted)
    exchange = Exchange(Ring, RawDDPAdapter())
    with Exchange(Ring, RawDDPAdapter()) as closed:
        step(closed, 1)
    dist.barrier()
    step(exchange, 1)

    # Only the time between the exchanges is counted, since a busy machine can stall any of them.
    time.sleep(1.0)  # The detector withdraws the status of such a stall.
    before = store.operations
    time.sleep(2.0)
    assert store.operations == before
    dist.barrier()


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_long_step_makes_no_request_to_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLLECTIVES_STALL", "0.5")
    check_long_steps_do_not_use_the_store(monkeypatch)


@pytest.mark.slow
@accelerator.ranks(2)
def test_long_step_on_gpus_makes_no_request_to_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    check_long_steps_do_not_use_the_store(monkeypatch)


@pytest.mark.ranks(2)
def test_calls_that_never_recur_share_one_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    def count_calls() -> int:
        gc.collect()
        return sum(type(x) is Call for x in gc.get_objects())

    monkeypatch.setattr(endpoint, "_MAX_CACHED_TRANSFERS", 120)
    layers = [Exchange(Ring, RawDDPAdapter()) for _ in range(10)]
    before = count_calls()
    for length in range(1, 30):
        for layer in layers:
            with torch.no_grad():  # Otherwise the token chain would keep the calls.
                layer.shift(torch.ones(length))
    assert 0 < count_calls() - before <= 20
    assert all(len(layer._endpoint.calls) == 2 for layer in layers)  # Only the oldest are dropped.


@pytest.mark.ranks(2)
def test_new_shapes_reuse_what_does_not_depend_on_them(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())

    def step(length: int) -> None:
        x = torch.ones(length + rank, requires_grad=True)
        gathered = ring.all_gather(x)
        ring.join(ring.shift({"a": gathered, "b": gathered[1:]})["a"].sum()).backward()

    step(1)
    with (
        mock.patch.object(routing, "local_copies") as find_copies,
        mock.patch.object(RequiresGradFlags, "_find_flow") as find_flow,
    ):
        step(3)
    assert not find_copies.called
    assert not find_flow.called


@pytest.mark.ranks(2)
def test_outlines_are_freed_with_their_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "_MAX_CACHED_TRANSFERS", 120)
    ring = Exchange(Ring, RawDDPAdapter())
    with torch.no_grad():
        for key in range(50):
            ring.shift({key: torch.ones(1)})
    assert 0 < len(ring._endpoint.outlines) <= len(ring._endpoint.calls) <= 20


LIBRARY = (docs.ROOT / "adapters", docs.ROOT / "collectives")


def our_frames(error: BaseException) -> list[str]:
    """Return the names of the library's functions in the traceback."""
    frames = traceback.extract_tb(error.__traceback__)
    ours = [frame for frame in frames if any(map(Path(frame.filename).is_relative_to, LIBRARY))]
    return [frame.name for frame in ours]


def catch(function: Callable[..., object], *args: object) -> ExchangeError:
    with pytest.raises(ExchangeError) as caught:
        _ = function(*args)
    return caught.value


@pytest.mark.ranks(1, backend=None)
def test_end_of_an_adapter_block(monkeypatch: pytest.MonkeyPatch) -> None:
    def lose_peer(*_: object) -> None:
        raise PeerLost

    def block() -> None:
        with RawDDPAdapter(rank=0, world_size=1):
            pass

    monkeypatch.setattr(ExitBarrier, "wait", lose_peer)
    assert our_frames(catch(block)) == []
    torch.distributed.destroy_process_group()


MESSAGES = {
    "inputs": "1 sends and 2 receives, but got 2 inputs and 2 templates.*one input per send",
    "templates": "1 sends and 2 receives, but got 1 inputs and 1 templates.*default_like=",
    "destination": "peer [13] does not exist.*Use one of the Exchange's ranks",
    "source": "peer -1 does not exist.*or None",
}


def faulty_shift(ring: Exchange, x: Tensor, fault: str, as_pytree: bool) -> list[Tensor]:
    """Shift ``x``, and receive zeros from nobody. Without a fault, all remedies are applied."""
    destination = ring.size if fault == "destination" else (ring.rank + 1) % ring.size
    source = (ring.rank - 1) % ring.size
    nobody = -1 if fault == "source" else None
    plan = Plan("faulty", (Transfer(destination),), (Transfer(source), Transfer(nobody)))
    tree = (x, "a value, which is sent first") if as_pytree else x
    inputs = [tree, tree] if fault == "inputs" else [tree]
    templates = None if fault in ("inputs", "templates") else [tree, tree]
    received = send_trees(ring, plan, inputs, default_like=templates)
    return [result[0] if as_pytree else result for result in received]


def raise_and_fix(adapter: Adapter, fault: str, mode: str) -> None:
    ring = Exchange(Ring, adapter)
    x = torch.tensor(ring.rank + 1.0)
    ring.shift(x)
    shift = torch.compile(faulty_shift, backend="aot_eager") if mode == "compiled" else faulty_shift
    if ring.rank == 0:  # If this rank sent anything, the next call would not match.
        with pytest.raises(ArgumentError, match=f"faulty.*{MESSAGES[fault]}"):
            shift(ring, x, fault, mode == "pytree")
    received = faulty_shift(ring, x, "", mode == "pytree")
    assert [y.item() for y in received] == [(ring.rank - 1) % ring.size + 1, 0]


@pytest.mark.parametrize("has_group", [True, False], ids=["group", "no group"])
@pytest.mark.parametrize(
    "mode", ["tensor", "pytree", pytest.param("compiled", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("fault", MESSAGES)
def test_error_and_its_fix(fault: str, mode: str, has_group: bool) -> None:
    if mode == "compiled":
        torch.compiler.reset()
    if has_group:
        simulate(3, raise_and_fix, fault, mode)
    else:
        raise_and_fix(RawDDPAdapter(device="cpu"), fault, mode)


@pytest.mark.parametrize("channels", [(0, 0), (0, 2)], ids=["repeated", "never sent"])
def test_a_receive_from_this_rank_needs_its_own_send(channels: tuple[int, int]) -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        inputs = [torch.tensor(1.0), torch.tensor(10.0)]
        sends = (Transfer(ring.rank, 0), Transfer(ring.rank, 1))
        receives = tuple(Transfer(ring.rank, channel) for channel in channels)
        with pytest.raises(ArgumentError, match=r"without a matching send.*its own channel"):
            send_trees(ring, Plan("copies", sends, receives), inputs)
        assert list(send_trees(ring, Plan("copies", sends, sends), inputs)) == inputs

    simulate(2, program)
    program(RawDDPAdapter(device="cpu"))
