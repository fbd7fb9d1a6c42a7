"""Tests that inspect or patch private modules of the operations."""

from __future__ import annotations

import gc
import inspect
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Graph, Mesh, Ring, Schedule, functional
from collectives._engine import async_request, byte_strings
from collectives._engine.async_request import AsyncRequest
from collectives._engine.registry import registry
from collectives._operations import attachments, neighborhood
from collectives._operations import edges as edge_plans
from collectives._operations import gossip as gossip_module
from collectives._operations.host_values import CallKey, gather_bytes
from collectives._protocol.tensor_bytes import memory_of
from collectives._protocol.transport import MAX_EAGER_BYTES
from collectives._utils.memory import needs_snapshot
from collectives.errors import ExchangeError, TopologyError
from collectives.testing import simulate
from collectives.topology import Topology
from collectives.topology.mesh import index_of_axis
from tests.support.echo import BATCH_SIZE, echo_ring
from tests.support.transports import TRANSPORTS, use_transport

SIZE = 4096


def count_collections(step: Callable[[], object]) -> int:
    """Count the garbage collections in a repeated step, if ``SIZE // 2`` containers trigger one."""
    step()
    thresholds = gc.get_threshold()
    gc.set_threshold(SIZE // 2)
    try:
        gc.collect(0)  # Reset the count of new containers.
        before = total_collections()
        step()
        return total_collections() - before
    finally:
        gc.set_threshold(*thresholds)


def total_collections() -> int:
    return sum(generation["collections"] for generation in gc.get_stats())


def test_gathering_descriptions_creates_no_container_per_rank() -> None:
    """``broadcast`` and ``scatter`` do this for shape discovery."""
    ring = echo_ring(SIZE)
    assert count_collections(lambda: gather_bytes(ring, CallKey("test"), bytes(BATCH_SIZE))) == 0


def wait_for(flag: Path) -> None:
    while not flag.exists():
        time.sleep(0.002)


def test_only_inputs_that_cannot_be_watched_are_copied_on_an_accelerator() -> None:
    activation = torch.ones(2, device="meta")  # This device stands for any but the CPU.
    assert not needs_snapshot(activation)
    assert needs_snapshot(activation[:1])
    assert needs_snapshot(torch.ones(2))


@pytest.mark.slow
@pytest.mark.parametrize("keeps", [False, True])
@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.ranks(2)
def test_a_rank_that_never_waits_delivers_before_it_exits(
    rank: int, transport: str, keeps: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    use_transport(transport, monkeypatch)
    group = dist.new_group()
    x = torch.full((4 << 20,), rank + 1.0)
    _ = functional.all_reduce(x[:1], group=group)
    if rank == 0:
        wait_for(tmp_path / "leaving")
        time.sleep(2)
        assert (functional.all_reduce(x, group=group, async_op=True).wait() == 3).all()
        return
    pending = functional.all_reduce(x, group=group, async_op=True)
    if not keeps:
        del pending
    (tmp_path / "leaving").touch()
    dist.destroy_process_group(group)
    registry.release_destroyed()


BATCH = {"x": torch.arange(8.0).view(4, 2), "mask": torch.arange(4) > 1, "names": list("abcd")}
CALLS: dict[str, Callable[[Exchange], Any]] = {
    "broadcast": lambda e: e.broadcast(BATCH if e.rank == 1 else None, 1),
    "scatter": lambda e: e.scatter(BATCH if e.rank == 1 else None, 1, sizes=[1, 0, 3, 0]),
    "all_reduce": lambda e: e.all_reduce(1.5),
    "all_gather": lambda e: e.all_gather([0.5] * 1000 * e.rank),
}


def run(size: int, program: Callable[[Exchange], Any]) -> list[Any]:
    return simulate(size, lambda adapter: program(Exchange(Ring(), adapter)))


@pytest.mark.parametrize("name", ["broadcast", "scatter"])
def test_results_are_those_of_an_exchange(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    attached = run(4, CALLS[name])
    monkeypatch.setattr(attachments, "MAX_ATTACHED_BYTES", 0)
    for result, expected in zip(attached, run(4, CALLS[name]), strict=True):
        assert result.pop("names") == expected.pop("names")
        assert_close(result, expected, rtol=0, atol=0)
        assert result["x"].untyped_storage().nbytes() == result["x"].nbytes


@pytest.mark.parametrize("extra", [-80, -20, 0])
def test_messages_around_the_size_of_an_envelope(extra: int) -> None:
    def program(ring: Exchange) -> None:
        texts = [str(rank) * (MAX_EAGER_BYTES // 2 + extra * rank) for rank in range(2)]
        received = ring.exchange(to_left=texts[ring.rank], to_right=texts[ring.rank][1:])
        assert received == (texts[1 - ring.rank][1:], texts[1 - ring.rank])

    run(2, program)


def test_broadcast_copies_its_attachment_once(monkeypatch: pytest.MonkeyPatch) -> None:
    x = torch.ones(2)
    reads: list[bool] = []

    def record_read(tensor: torch.Tensor) -> memoryview:
        reads.append(tensor is x)
        return memory_of(tensor)

    monkeypatch.setattr(attachments, "memory_of", record_read)
    simulate(4, lambda adapter: Exchange(Ring(), adapter).broadcast(x, 0))
    assert sum(reads) == 1


def test_attachment_of_the_wrong_length_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attachments, "memory_of", lambda _: b"abc")
    with pytest.raises(ExchangeError, match="tensors that don't match its description"):
        run(2, CALLS["broadcast"])


def test_envelope_that_ends_inside_a_message_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(byte_strings, "bytearray", lambda _: bytearray(b"\x7f" * 9), raising=False)
    with pytest.raises(ExchangeError, match="malformed description"):
        run(2, CALLS["all_reduce"])


def count_lines(function: Callable[[], object]) -> int:
    """Count the lines that a function runs in the topologies and the neighborhood operations."""
    modules = (edge_plans, gossip_module, neighborhood)
    files, count = (str(Path(inspect.getfile(Graph)).parent), *map(inspect.getfile, modules)), 0

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal count
        count += event == "line"
        return trace if frame.f_code.co_filename.startswith(files) else None

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return count


@pytest.mark.parametrize(
    "make",
    [
        Schedule.one_peer_exponential,
        lambda size: Schedule.cycle(
            [Graph(size, [(0, 1), (1, 0)], [w / 128] * 2) for w in range(70)]
        ),
        Ring,
    ],
    ids=["exponential", "long period", "ring"],
)
def test_work_per_gossip_step_is_independent_of_the_world_size(
    make: Callable[[int], Topology],
) -> None:
    def program(adapter: Adapter, topology: Topology) -> int:
        exchange, x = Exchange(topology, adapter), torch.ones(1)
        period = getattr(topology, "period", None) or 1
        for step in range(period):
            exchange.gossip_([x], step)
        return count_lines(lambda: exchange.gossip_([x], period))

    # A cached plan for an equal topology from another test would add a call to __eq__.
    edge_plans._plan_graph.cache_clear()
    gossip_module._check_mixing.cache_clear()
    small, large = (max(simulate(size, program, make(size))) for size in (4, 8))
    assert small == large


# ---- asynchronous exchanges ----------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 2])
def test_backward_overlaps_with_computation_as_forward_does(
    monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    events: list[str] = []

    def record_calls(owner: object, name: str) -> None:
        method = getattr(owner, name)

        def wrapper(*arguments: object, **options: object) -> object:
            events.append(name)
            return method(*arguments, **options)

        monkeypatch.setattr(owner, name, wrapper)

    def program(adapter: Adapter) -> None:
        exchange, x = Exchange(Ring, adapter), torch.ones(2, requires_grad=True)
        pending = exchange.shift(x, async_op=True)
        between = x * 2
        between.register_hook(lambda _: events.append("compute"))
        events.append("compute")
        (pending.wait().sum() + between.sum()).backward()

    record_calls(async_request, "start")
    record_calls(async_request.AsyncRequest, "wait")
    simulate(size, program)
    per_rank = ["start", "compute", "wait"] * 2
    assert events == per_rank if size == 1 else sorted(events) == sorted(per_rank * 2)


def random(seed: int, *shape: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(*shape, dtype=torch.float64, generator=generator).requires_grad_()


# ---- overlap -------------------------------------------------------------------------------------


@pytest.mark.ranks(3)
def test_communication_overlaps_with_computation() -> None:
    exchange, found = Exchange(Ring, RawDDPAdapter()), []

    def traced(what: str, inner: Callable[..., object]) -> Callable[..., object]:
        def call(*args: object, **named: object) -> object:
            found.append(what)
            return inner(*args, **named)

        return call

    def compute(block: Tensor) -> Tensor:
        found.append("compute")
        result = block.exp().sum()
        result.register_hook(lambda _: found.append("compute"))
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(async_request, "start", traced("start", async_request.start))
        patch.setattr(AsyncRequest, "wait", traced("wait", AsyncRequest.wait))
        terms = [compute(block) for _, block in exchange.ring_pass(random(0, 3))]
        loss = exchange.join(torch.stack(terms).sum())
        forward = found.copy()
        found.clear()
        loss.backward()
    assert forward == ["start", "compute", "wait", "start", "compute", "wait", "compute"]
    # Each block's gradient is sent while the previous block's gradient is being computed.
    assert found == ["compute", "start", "compute", "wait", "start", "compute", "wait"]


def test_operations_find_axes_by_name_and_index() -> None:
    mesh = Mesh((2, 3), axes=("y", "x"), periodic={"x": True})
    assert [index_of_axis(mesh, axis, "shift") for axis in ("y", "x", 0, 1)] == [0, 1, 0, 1]
    assert index_of_axis(Ring(3), None, "shift") == index_of_axis(Ring(3), "ring", "shift") == 0


@pytest.mark.parametrize(
    ("topology", "axis", "operation", "text"),
    [
        (Mesh((2, 3)), "z", "roll", "roll: axis must be one of"),
        (
            Mesh((2, 3), axes=("y", "x")),
            "z",
            "halo_exchange",
            "halo_exchange: axis must be one of ('y', 'x')",
        ),
        (Graph.complete(3), "x", "shift", "shift: expected a Ring or a Mesh for axis='x', got"),
        (Schedule.cycle([Ring(5)]), None, "shift", "got a Schedule of 5 ranks, which has no axes"),
    ],
)
def test_invalid_axis_names_the_operation(
    topology: Topology, axis: str | None, operation: str, text: str
) -> None:
    with pytest.raises(TopologyError) as caught:
        index_of_axis(topology, axis, operation)
    assert text in str(caught.value)
