"""Tests the invariants of the library for every operation, on 1, 2, 3 and 5 ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Graph, Ring
from collectives.errors import ArgumentError
from collectives.nn import ClipLoss, SigLipLoss, ring_attention
from collectives.testing import Simulation, Traffic, simulate
from collectives.topology import Topology
from tests.support.convnets import ShardConv1d
from tests.support.operations import (
    IRREGULAR,
    OPERATIONS,
    Operation,
    backpropagate,
    example,
    reference,
    total,
    weights,
    zeros_if_none,
)
from tests.support.releases import INDUCTOR_MARKS
from tests.support.transports import TRANSPORTS, use_transport

SIZES = (1, 2, 3, 5)


def check(adapter: Adapter, name: str) -> None:
    """Check an operation's values and gradients against a single-process reference."""
    ring, operation = Exchange(Ring, adapter), OPERATIONS[name]
    inputs = [example(rank, ring.size).requires_grad_() for rank in range(ring.size)]
    results = [operation.reference(inputs, rank) for rank in range(ring.size)]
    gradients = backpropagate(results, inputs, list(map(weights, results)))
    x = example(ring.rank, ring.size).requires_grad_()
    y = operation.call(ring, x)
    expected = results[ring.rank]
    assert torch.equal(y, expected) if operation.exact else torch.allclose(y, expected, atol=1e-12)
    ring.join((weights(y) * y).sum()).backward()
    torch.testing.assert_close(x.grad, gradients[ring.rank], atol=1e-12, rtol=1e-12)
    with torch.no_grad():
        assert torch.equal(operation.call(ring, x), y)


@pytest.mark.sample(26)
@pytest.mark.usefixtures("payloads")
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("name", OPERATIONS)
def test_values_and_gradients_match_single_process(name: str, size: int) -> None:
    Simulation(size, seed=size).run(check, name)


@pytest.mark.sample("ranks=3-gloo-separate")
@pytest.mark.parametrize("inline", [True, False], ids=["inline", "separate"])
@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.ranks(*SIZES, timeout=60)
def test_values_and_gradients_on_real_ranks(
    transport: str, inline: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not inline:
        monkeypatch.setattr("collectives._protocol.transport.MAX_EAGER_BYTES", 0)
    use_transport(transport, monkeypatch)
    for name in OPERATIONS:
        check(RawDDPAdapter(), name)


@pytest.mark.parametrize("size", [2, 3])
def test_table_accepts_a_result_that_does_not_require_grad(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    operation = Operation(
        lambda e, x: e.permute(x, [(r, r + 1) for r in range(e.size - 1)]),
        lambda xs, r: xs[r - 1] if r > 0 else torch.zeros_like(xs[0]),
    )
    monkeypatch.setitem(OPERATIONS, "zeros on rank 0", operation)
    Simulation(size).run(check, "zeros on rank 0")


def results_do_not_alias_inputs(adapter: Adapter, operation: Operation) -> None:
    ring = Exchange(Ring, adapter)
    x = example(ring.rank, ring.size)
    before, y = x.clone(), operation.call(ring, x)
    y.add_(1)
    assert torch.equal(x, before)


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("name", OPERATIONS)
def test_results_never_share_memory_with_the_input(name: str, size: int) -> None:
    """This must also hold on a single rank, where nothing is sent."""
    Simulation(size).run(results_do_not_alias_inputs, OPERATIONS[name])


@pytest.mark.parametrize("name", ["shift", "exchange", "neighbor_all_reduce", "halo_exchange"])
def test_traffic_per_rank_is_independent_of_the_world_size(name: str) -> None:
    def traffic_of_rank_0(size: int) -> list[Traffic]:
        simulation = Simulation(size)
        simulation.run(
            lambda adapter: OPERATIONS[name].call(Exchange(Ring, adapter), example(0, 1))
        )
        return [traffic for (source, _), traffic in simulation.traffic.items() if source == 0]

    assert traffic_of_rank_0(4) == traffic_of_rank_0(64) != []


@pytest.mark.sample(30)
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("name", OPERATIONS)
def test_unused_result_leaves_the_gradient_none(name: str, size: int) -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        x = example(ring.rank, size).requires_grad_()
        OPERATIONS[name].call(ring, x * torch.nan)
        ring.join(torch.ones((), requires_grad=True)).backward()
        assert x.grad is None

    Simulation(size).run(program)


def ignored_by_rank_0(adapter: Adapter, operation: Operation) -> Tensor | None:
    ring = Exchange(Ring, adapter)
    x = example(ring.rank, ring.size).requires_grad_()
    y = operation.call(ring, x)
    loss = x.sum() if ring.rank == 0 else (weights(y) * y).sum()
    ring.join(loss).backward()
    ring.shift(x)  # The ranks must still be in step.
    return x.grad


@pytest.mark.sample(26)
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("name", OPERATIONS)
def test_rank_with_unused_result_participates_in_backward(name: str, size: int) -> None:
    """Every rank runs the same backward exchanges, regardless of its autograd graph."""
    operation = OPERATIONS[name]
    inputs = [example(rank, size).requires_grad_() for rank in range(size)]
    results = [operation.reference(inputs, rank) for rank in range(size)]
    losses = [inputs[0].sum(), *((weights(y) * y).sum() for y in results[1:])]
    expected = torch.autograd.grad(torch.stack(losses).sum(), inputs, allow_unused=True)
    actual = Simulation(size).run(ignored_by_rank_0, operation)
    torch.testing.assert_close(actual, expected, atol=1e-12, rtol=1e-12)


def compiled(adapter: Adapter, name: str, backend: str) -> None:
    torch.compiler.reset()
    ring, operation = Exchange(Ring, adapter), OPERATIONS[name]

    def step(x: Tensor) -> Tensor:
        ring.shift(x)  # The compiler must not eliminate this unused exchange.
        y = operation.call(ring, x)
        return ring.join((weights(y) * y).sum())

    _, results, gradients = reference(operation, ring.size)
    x = example(ring.rank, ring.size).requires_grad_()
    loss = torch.compile(step, fullgraph=True, backend=backend)(x)
    loss.backward()
    expected = results[ring.rank]
    assert torch.allclose(loss, (weights(expected) * expected).sum())
    assert x.grad is not None
    assert torch.allclose(x.grad, gradients[ring.rank], atol=1e-12)


COMPILED = [(name, "aot_eager") for name, row in OPERATIONS.items() if row.compiles]


@pytest.mark.sample("all_gather-aot_eager")
@pytest.mark.parametrize(
    ("name", "backend"), [*COMPILED, pytest.param("exchange", "inductor", marks=INDUCTOR_MARKS)]
)
def test_compiles_without_graph_breaks(name: str, backend: str) -> None:
    Simulation(1).run(compiled, name, backend)


@pytest.mark.slow
@pytest.mark.ranks(2, 3, timeout=100)
def test_compiled_operations_on_real_ranks() -> None:
    for name in ("exchange", "all_reduce"):
        compiled(RawDDPAdapter(), name, "aot_eager")


def with_local_input(operation: Operation) -> Operation:
    """Give a placeholder a gradient, since compiled code may turn an absent one into zeros."""
    return Operation(
        lambda exchange, x: operation.call(exchange, x) + x.sum(),
        lambda xs, rank: operation.reference(xs, rank) + xs[rank].sum(),
    )


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3, pytest.param(5, marks=pytest.mark.matrix)])
@pytest.mark.parametrize("fullgraph", [True, False], ids=["one graph", "discovering"])
def test_compiled_collectives_with_a_root(size: int, fullgraph: bool) -> None:
    """The ranks play different roles here, so each one compiles a different graph."""
    names = ["gather", "scatter", "broadcast", "all_reduce, min"]
    if not fullgraph:
        names = [f"{name}, discovering" for name in names[:3]]
    torch.compiler.reset()
    step = torch.compile(run_all, fullgraph=fullgraph, backend="aot_eager")
    operations = {name: with_local_input(OPERATIONS[name]) for name in names}
    simulate(size, check_irregular, Ring(size), operations, step)


# ---- irregular graphs ----------------------------------------------------------------------------

Step = Callable[[Exchange, list[Operation], list[Tensor]], tuple[Tensor, list[Tensor]]]


def run_all(
    exchange: Exchange, operations: list[Operation], inputs: list[Tensor]
) -> tuple[Tensor, list[Tensor]]:
    """Run each operation on a separate input. Return the joined loss and the results."""
    # In torch 2.9, Dynamo fails at a graph break inside zip(strict=True).
    results = [operations[i].call(exchange, inputs[i]) for i in range(len(inputs))]
    return exchange.join(torch.stack([(weights(y) * y).sum() for y in results]).sum()), results


def check_irregular(
    adapter: Adapter, topology: Topology, operations: dict[str, Operation], step: Step
) -> None:
    exchange = Exchange(topology, adapter)
    inputs = [example(exchange.rank, exchange.size).requires_grad_() for _ in operations]
    loss, results = step(exchange, list(operations.values()), inputs)
    loss.backward()
    actual, expected = {}, {}
    for name, x, y in zip(operations, inputs, results, strict=True):
        _, values, gradients = reference(operations[name], exchange.size)
        actual[name], expected[name] = (
            (y, x.grad),
            (values[exchange.rank], gradients[exchange.rank]),
        )
    torch.testing.assert_close(actual, expected, atol=1e-12, rtol=1e-12)


@pytest.mark.sample("open ring")
@pytest.mark.parametrize("topology", IRREGULAR, ids=["graph", "open ring"])
def test_irregular_graphs_in_eager_and_asynchronous_mode(topology: Topology) -> None:
    for name, operation in IRREGULAR[topology].items():
        simulate(topology.size, check_irregular, topology, {name: operation}, run_all)
    simulate(topology.size, check_irregular, topology, IRREGULAR[topology], run_all, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("topology", IRREGULAR, ids=["graph", "open ring"])
def test_irregular_graphs_in_compiled_mode(topology: Topology) -> None:
    """One graph holds all operations, because compiling is slow."""
    torch.compiler.reset()
    operations = {name: row for name, row in IRREGULAR[topology].items() if row.compiles}
    step = torch.compile(run_all, fullgraph=True, backend="aot_eager")
    simulate(topology.size, check_irregular, topology, operations, step)


@pytest.mark.slow
def test_compiled_rank_that_only_sends_receives_its_gradient() -> None:
    def program(adapter: Adapter) -> list[float]:
        exchange = Exchange(Graph(2, [(0, 1)]), adapter)

        @torch.compile(fullgraph=True, backend="aot_eager")
        def loss(w: Tensor) -> Tensor:
            return total((2 * w).sum(), [z.sum() for z in exchange.neighbor_all_gather(2 * w)])

        w = torch.ones(1, requires_grad=True)
        exchange.join(loss(w)).backward()
        assert w.grad is not None
        return w.grad.tolist()

    assert simulate(2, program) == [[22], [2]]


def test_rank_that_only_sends_under_torch_func() -> None:
    """A transform ignores ``join``, so it reaches an exchange only through a result."""

    def program(adapter: Adapter, call: Callable[[Exchange, Tensor], Tensor]) -> float:
        exchange = Exchange(Graph(2, [(0, 1)]), adapter)
        gradient: Tensor = torch.func.grad(partial(call, exchange))(torch.tensor(1.0))
        return gradient.item()

    assert simulate(2, program, lambda e, x: e.neighbor_all_reduce(x)) == [1.5, 0.5]
    with pytest.raises(ArgumentError, match=r"only sends .*rank 0 of 2.* exchange\.grad"):
        simulate(2, program, lambda e, x: total(x, e.neighbor_all_gather(x)))


# ---- unusual gradients and ambient modes ---------------------------------------------------------


@contextmanager
def default_dtype(dtype: torch.dtype) -> Iterator[None]:
    previous = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    try:
        yield
    finally:
        torch.set_default_dtype(previous)


Mode = Callable[[], AbstractContextManager[object]]
MODES: dict[str, Mode] = {
    "none": nullcontext,
    "autocast": partial(torch.autocast, "cpu", torch.bfloat16),
    "inference mode": torch.inference_mode,
    "default device": partial(torch.device, "meta"),
    "default dtype": partial(default_dtype, torch.float16),
}


def zero_tensor(like: Tensor) -> Tensor:
    """Return a ZeroTensor, which has no memory. It is the derivative of ``sgn``."""
    x = like.detach().real.clone().requires_grad_()
    return torch.autograd.grad(x.sgn(), x, torch.ones_like(x))[0]


# Each function builds a gradient for the result of an operation.
GRADIENTS: dict[str, Callable[[Tensor], Tensor]] = {
    "ZeroTensor": zero_tensor,
    "sparse": lambda y: weights(y).to_sparse(1),
    "expanded": lambda y: weights(y)[:1].expand(y.shape),
    "conjugate": lambda y: (weights(y) * (1 + 2j)).conj(),
    "negative": lambda y: (weights(y) * (1 + 2j)).conj().imag,
}
# The single-process forms of these operations reject such gradients as well.
UNSUPPORTED = {
    "sparse": {"ring_attention", "halo_exchange", "halo_reduce"},
    "conjugate": {"ring_attention", "all_reduce, min"},
}
# These rows end with torch.stack, which rejects fp16 under CPU autocast, and sparse gradients in
# inference mode.
STACKED = {"exchange", "ring_pass", "neighbor_all_gather"}


def in_mode(size: int, mode: str, program: Callable[[Exchange, Mode], Any]) -> list[Any]:
    """Simulate a program that enters a mode. Only the default dtype is shared by all threads."""
    shared, local = (
        (MODES[mode], nullcontext) if mode == "default dtype" else (nullcontext, MODES[mode])
    )
    with shared():
        return simulate(size, lambda adapter: program(Exchange(Ring, adapter), local))


def check_unusual_gradient(name: str, kind: str, exchange: Exchange, mode: Mode) -> None:
    operation, rank, size = OPERATIONS[name], exchange.rank, exchange.size
    factor = 1 - 1j if kind == "conjugate" else 1
    inputs = [(example(r, size) * factor).requires_grad_() for r in range(size)]
    results = [operation.reference(inputs, r) for r in range(size)]
    upstream = [GRADIENTS[kind](y) for y in results]
    dense = [gradient.to_dense().clone() for gradient in upstream]
    expected = zeros_if_none(backpropagate(results, inputs, dense)[rank], inputs[rank])
    x = inputs[rank]
    with mode():
        y = operation.call(exchange, x)
    label = f"{name} with a {kind} gradient"
    torch.testing.assert_close(y, results[rank], atol=1e-12, rtol=1e-12, msg=label)
    if mode is torch.inference_mode:  # Inference mode can apply only to the backward pass.
        y = operation.call(exchange, x)
    joined = exchange.join(y)
    with mode():
        joined.backward(upstream[rank])
    actual = torch.zeros_like(x) if x.grad is None else x.grad.to_dense()
    torch.testing.assert_close(actual, expected, atol=1e-12, rtol=1e-12, msg=label)


@pytest.mark.sample(4)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("kind", GRADIENTS)
def test_unusual_gradients_in_every_ambient_mode(kind: str, mode: str) -> None:
    names = OPERATIONS.keys() - UNSUPPORTED.get(kind, set())
    if (kind, mode) == ("sparse", "inference mode"):
        names -= STACKED

    def program(exchange: Exchange, enter: Mode) -> None:
        for name in sorted(names):
            check_unusual_gradient(name, kind, exchange, enter)

    for size in (1, 3) if mode == "none" else (2,):
        in_mode(size, mode, program)


@pytest.mark.sample(5)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32], ids=str)
def test_ambient_modes_do_not_change_results(dtype: torch.dtype, mode: str) -> None:
    """Autocast ignores float64. It may affect attention, as it does in one process."""

    def program(exchange: Exchange, enter: Mode) -> dict[str, Tensor]:
        x = example(exchange.rank, exchange.size).to(dtype)
        with enter():
            results = {name: OPERATIONS[name].call(exchange, x) for name in names}
            results["exchange"] = exchange.exchange(to_left=x, to_right=x).from_left
            results["all_reduce, max"] = exchange.all_reduce(x, "max")
            results["consensus_distance"] = exchange.consensus_distance([x, x])
            exchange.gossip_([x, x.clone()])
        return {**results, "gossip_": x}

    names = sorted(OPERATIONS.keys() - STACKED - {"ring_attention"})
    expected = in_mode(2, "none", program)
    torch.testing.assert_close(in_mode(2, mode, program), expected, atol=0, rtol=0)


@pytest.mark.parametrize("mode", MODES)
def test_attention_layers_and_losses_in_every_ambient_mode(mode: str) -> None:
    def forward(exchange: Exchange, conv: ShardConv1d, x: Tensor) -> list[Tensor]:
        qkv, ids = x[None, None], torch.arange(len(x), device="cpu")[None] // 3
        return [
            ring_attention(qkv, qkv, qkv, exchange, is_causal=True, shapes="discover"),
            ring_attention(qkv, qkv, qkv, exchange, document_ids=ids, window_size=2, zigzag=True),
            ClipLoss(exchange)(x, x.sin(), 2.0),
            SigLipLoss(exchange)(x, x.sin(), 2.0, -1.0),
            conv(x.T[None]),
        ]

    def program(exchange: Exchange, enter: Mode) -> list[Tensor | None]:
        x = example(exchange.rank, exchange.size).requires_grad_()
        conv = ShardConv1d(exchange, in_channels=3).double()
        for parameter in conv.parameters():
            torch.nn.init.ones_(parameter)
        with enter():
            results = forward(exchange, conv, x)
        recorded = results if results[0].requires_grad else forward(exchange, conv, x)
        loss = exchange.join(torch.stack([y.square().sum() for y in recorded]).sum())
        with enter():
            loss.backward()
        return [*results, x.grad]

    expected = in_mode(2, "none", program)
    torch.testing.assert_close(in_mode(2, mode, program), expected, atol=1e-12, rtol=1e-12)
