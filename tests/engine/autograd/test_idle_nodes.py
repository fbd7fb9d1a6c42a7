"""Zeros that stand in for ``None`` gradients never reach a leaf, as zeros or as NaN."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, functional
from collectives.testing import simulate
from tests.support import accelerator

Encoder = Callable[[Tensor, Tensor], Tensor]


def parameter(exchange: Exchange, value: float = 1) -> Tensor:
    return torch.full((2,), float(value), device=exchange.device, requires_grad=True)


def gradient(x: Tensor) -> list[float] | None:
    return None if x.grad is None else x.grad.tolist()


# ---- custom Functions upstream of an exchange ----------------------------------------------------


class Multiply(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, w: Tensor) -> Tensor:
        ctx.save_for_backward(x, w)
        return x * w

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
        x, w = ctx.saved_tensors
        return grad * w, grad * x


class CheckpointWithGrad(torch.autograd.Function):
    """A hand-written checkpoint that takes the weights as inputs, as in diffusion models."""

    @staticmethod
    def forward(ctx: Any, run_function: Encoder, *inputs: Tensor) -> Tensor:
        ctx.run_function, ctx.inputs = run_function, inputs
        return run_function(*inputs)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        inputs = [x.detach().requires_grad_() for x in ctx.inputs]
        with torch.enable_grad():
            output = ctx.run_function(*inputs)
        return None, *torch.autograd.grad(output, inputs, grad)


def reentrant(x: Tensor, w: Tensor) -> Any:
    return checkpoint(lambda x: x * w, x.detach().requires_grad_(), use_reentrant=True)


ENCODERS: dict[str, Encoder] = {
    "function": Multiply.apply,
    "reentrant": reentrant,
    "nested": lambda x, w: checkpoint(Multiply.apply, x, w, use_reentrant=True),
    "hand-written": partial(CheckpointWithGrad.apply, torch.mul),
}


def check_encoder(exchange: Exchange, encode: Encoder) -> None:
    w = parameter(exchange)
    for value in (torch.nan, 3):  # The first batch is skipped.
        loss = exchange.all_gather(encode(torch.full_like(w, value), w)).sum()
        if loss.isnan():
            continue
        exchange.join(loss).backward()
    assert gradient(w) == [3 * exchange.size] * 2

    w, head = parameter(exchange, 0), parameter(exchange)
    ones = torch.ones_like(w)
    _ = exchange.all_reduce(encode(ones, w.square().mean().sqrt()))  # An RMSE of 0.
    _ = exchange.all_reduce(encode(ones, head))
    exchange.join(w.sum()).backward()
    assert (gradient(w), gradient(head)) == ([1, 1], None)

    w = parameter(exchange)  # Real zeros aren't None.
    exchange.join(0 * exchange.shift(encode(ones, w)).sum()).backward()
    assert gradient(w) == [0, 0]


@pytest.mark.parametrize("name", ENCODERS)
@pytest.mark.parametrize("size", [2, 3])
def test_function_that_only_feeds_unused_results(size: int, name: str) -> None:
    simulate(size, lambda adapter: check_encoder(Exchange(Ring, adapter), ENCODERS[name]))


def test_function_with_an_unused_result_under_create_graph() -> None:
    def program(adapter: Adapter) -> list[float] | None:
        ring = Exchange(Ring, adapter)
        w = parameter(ring)
        _ = ring.all_reduce(ENCODERS["function"](torch.full_like(w, torch.nan), w))
        (first,) = ring.grad(ring.shift(w).pow(3).sum(), w, create_graph=True)
        assert first is not None
        ring.join(first.sum()).backward()
        return gradient(w)

    assert simulate(3, program) == [[6, 6]] * 3


def test_empty_gradient_is_not_mistaken_for_none() -> None:
    def program(adapter: Adapter) -> list[float] | None:
        ring = Exchange(Ring, adapter)
        w = parameter(ring)
        empty = ENCODERS["function"](w[:0], w[:0])
        ring.shift(empty)
        ring.join(empty.sum()).backward()
        return gradient(w)

    assert simulate(2, program) == [[0, 0]] * 2


@pytest.mark.parametrize("weight", [0, 2])
def test_idle_checkpoint_keeps_a_gradient_from_another_rank(weight: int) -> None:
    def program(adapter: Adapter) -> list[float] | None:
        ring = Exchange(Ring, adapter)
        w = parameter(ring)
        y = ring.shift(checkpoint(ring.shift, w, use_reentrant=True))
        ring.join(weight * y.sum() if ring.rank == 2 else parameter(ring).sum()).backward()
        return gradient(w)

    assert simulate(3, program) == [[weight] * 2, None, None]


class SumGradients(torch.autograd.Function):
    @staticmethod
    def forward(_ctx: Any, x: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def backward(_ctx: Any, grad: Tensor) -> Tensor:
        total = grad.clone()
        dist.all_reduce(total)
        return total


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_idle_function_may_communicate(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    w = parameter(ring)
    y = ring.shift(SumGradients.apply(w))  # type: ignore[no-untyped-call]
    ring.join(y.sum() if rank else parameter(ring).sum()).backward()
    assert gradient(w) == [1, 1]


@pytest.mark.slow
@pytest.mark.ranks(3)
def test_megatron_style_functions_that_only_feed_unused_results() -> None:
    def encode(x: Tensor, w: Tensor) -> Tensor:
        return functional.all_reduce(functional.sum_gradient(x * w), same_loss=True)

    ring = Exchange(Ring, RawDDPAdapter())
    w = parameter(ring)
    ring.all_gather(encode(torch.full_like(w, torch.nan), w))
    ring.join(parameter(ring).sum()).backward()
    assert gradient(w) is None


# ---- exchanges inside a compiled graph -----------------------------------------------------------

METRICS: dict[str, Callable[[Exchange, Tensor], Any]] = {
    "all_reduce": lambda e, x: e.all_reduce(x, "mean"),
    "two in a row": lambda e, x: e.shift(e.shift(x).sqrt()),
    "two in parallel": lambda e, x: e.shift(x) + e.all_reduce(x.sqrt(), "max"),
    "only rank 0 receives": lambda e, x: e.permute(x, [(1, 0)]),
}


def check_metric(exchange: Exchange, compile_step: Any, metric: Any, *, joins: bool) -> None:
    """Log an RMSE of 0, which comes from a head that the loss doesn't use."""

    def step(w: Tensor, head: Tensor) -> tuple[Tensor, Tensor]:
        features = 2 * w
        error = features * head
        logged = metric(exchange, (error * error).mean().sqrt()).detach()
        return exchange.join(features.sum()) if joins else features.sum(), logged

    compiled = compile_step(step)
    for _ in range(2):
        w, head = parameter(exchange, 0), parameter(exchange)
        loss, _ = compiled(w, head.clone() if joins else head)
        (loss if joins else exchange.join(loss)).backward()
        assert (gradient(w), gradient(head)) == ([2, 2], None)


def check_unused_leaf(exchange: Exchange, compile_step: Any) -> None:
    def step(w: Tensor, head: Tensor) -> Any:
        return exchange.all_reduce({"loss": w.sum(), "rmse": (w * head).sqrt()})["loss"]

    w, head = parameter(exchange, 0), parameter(exchange)
    exchange.join(compile_step(step)(w, head)).backward()
    assert (gradient(w), gradient(head)) == ([exchange.size] * 2, None)


def check_end_of_line(exchange: Exchange, compile_step: Any) -> None:
    line = Exchange(Ring(exchange.size, periodic=False), RawDDPAdapter())
    is_last = line.rank == line.size - 1
    w = parameter(line, 0 if is_last else 1)
    line.join(compile_step(lambda w: line.shift(w.sqrt()).sum())(w)).backward()
    assert gradient(w) == (None if is_last else [0.5, 0.5])


def check_one_rank_uses_the_result(exchange: Exchange, compile_step: Any) -> None:
    """Only rank 1 uses what it receives, so only rank 0 gets a gradient, even if it's zero."""

    def step(w: Tensor, scale: Tensor) -> Tensor:
        y = exchange.shift(w.sqrt())
        return (scale * y if exchange.rank == 1 else scale).sum()

    compiled = compile_step(step)
    for scale in (2, 0):
        w = parameter(exchange, exchange.rank == 0)
        exchange.join(compiled(w, parameter(exchange, scale))).backward()
        assert gradient(w) == ([scale / 2] * 2 if exchange.rank == 0 else None)


def check_sent_tensor_is_also_an_output(exchange: Exchange, compile_step: Any) -> None:
    def step(w: Tensor) -> tuple[Tensor, Tensor]:
        loss = (3 * w).sum()
        return loss, exchange.all_reduce(loss).detach()

    w = parameter(exchange)
    exchange.join(compile_step(step)(w)[0]).backward()
    assert gradient(w) == [3, 3]


def check_skipped_steps(exchange: Exchange, compile_step: Any) -> None:
    step = compile_step(lambda x, w: exchange.all_gather(x * w, shapes="same").square().sum())
    w = parameter(exchange)
    for value in (torch.nan, torch.nan, 3):
        loss = step(torch.full_like(w, value).detach(), w)
        if not loss.isnan():
            exchange.join(loss).backward()
    assert gradient(w) == [18 * exchange.size] * 2


def check_compiled(backend: str) -> None:
    def compile_step(function: Any) -> Any:
        torch.compiler.reset()
        return torch.compile(function, backend=backend, fullgraph=True)

    exchange = Exchange(Ring, RawDDPAdapter())
    check_encoder(exchange, compile_step(lambda x, w: x * w))
    for i, metric in enumerate(METRICS.values()):
        check_metric(exchange, compile_step, metric, joins=i % 2 == 1)
    check_unused_leaf(exchange, compile_step)
    check_end_of_line(exchange, compile_step)
    check_one_rank_uses_the_result(exchange, compile_step)
    check_sent_tensor_is_also_an_output(exchange, compile_step)
    check_skipped_steps(exchange, compile_step)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["eager", "aot_eager"])
@pytest.mark.ranks(3, timeout=240)
def test_compiled(backend: str) -> None:
    check_compiled(backend)


@pytest.mark.matrix
@pytest.mark.filterwarnings("ignore:::torch")
@pytest.mark.ranks(2, timeout=480)
def test_inductor() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    compile_step = partial(torch.compile, fullgraph=True)
    check_metric(exchange, compile_step, METRICS["two in a row"], joins=True)
    check_one_rank_uses_the_result(exchange, compile_step)


@pytest.mark.slow
@accelerator.ranks(2, timeout=240)
def test_accelerator() -> None:
    for encode in ENCODERS.values():
        check_encoder(Exchange(Ring, RawDDPAdapter()), encode)
    check_compiled("aot_eager")


@pytest.mark.slow
@pytest.mark.parametrize("verify", [True, False])
@accelerator.ranks(2, timeout=240)
def test_flags_need_no_host_sync(rank: int, verify: bool) -> None:
    """Without verification, the step can also be captured in a CUDA graph."""
    line = Exchange(Ring(2, periodic=False), RawDDPAdapter(), verify=verify)
    torch.cuda.set_stream(torch.cuda.Stream())
    send = torch.compile(lambda w: line.shift(w.sqrt()).sum(), backend="aot_eager", fullgraph=True)
    w = parameter(line, 1 - rank)

    def step() -> None:
        w.grad = None
        line.join(send(w)).backward()

    step()
    with accelerator.host_syncs() as syncs:
        step()
    assert not syncs
    if not verify:
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
            step()
        graph.replay()
    assert gradient(w) == (None if rank else [0.5, 0.5])


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
@pytest.mark.parametrize("wrapper", ["ddp", "fsdp2"])
def test_compiled_sender_under_a_wrapper(rank: int, wrapper: str) -> None:
    """Only rank 0's layer gets a gradient, but both ranks have to take part in averaging it."""
    line = Exchange(Ring(2, periodic=False), RawDDPAdapter())
    send = torch.compile(lambda x, w: line.shift((x * w).sqrt()), backend="aot_eager")

    class Sender(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight = nn.Parameter(torch.ones(2))

        def forward(self, x: Tensor) -> Any:
            return send(x, self.weight)

    layer = Sender()
    if wrapper == "ddp":
        model: Any = nn.parallel.DistributedDataParallel(layer)
    else:
        model = fully_shard(layer, mesh=init_device_mesh("cpu", (2,)))
    for _ in range(2):
        model.zero_grad()
        line.join(model(torch.full((2,), 1.0 - rank)).sum()).backward()
        found: Any = layer.weight.grad
        assert (found if wrapper == "ddp" else found.full_tensor()).tolist() == [0.25, 0.25]


# ---- calls without a token chain -----------------------------------------------------------------


def check_unused_leaf_in_torch_func(call: Any, factor: int) -> None:
    def loss(w: Tensor, head: Tensor) -> Any:
        return call({"used": w, "rmse": (0 * w * head).sqrt()})["used"].pow(3).sum()

    ones, batch = torch.ones(2), torch.ones(3, 2)
    first = torch.func.grad(loss)
    assert first(ones, ones).tolist() == [3 * factor] * 2
    assert torch.func.grad(lambda w: first(w, ones).sum())(ones).tolist() == [6 * factor] * 2
    assert torch.func.jvp(first, (ones, ones), (ones, ones))[1].tolist() == [6 * factor] * 2
    assert torch.func.vmap(first)(batch, batch).tolist() == [[3 * factor] * 2] * 3


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_unused_leaf_in_torch_func() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    check_unused_leaf_in_torch_func(ring.shift, 1)
    check_unused_leaf_in_torch_func(ring.all_gather, ring.size)
    check_unused_leaf_in_torch_func(ring.all_reduce, ring.size**3)


@pytest.mark.slow
@pytest.mark.parametrize("hops", [1, 2])
@pytest.mark.ranks(3)
def test_functional_with_create_graph(rank: int, world_size: int, hops: int) -> None:
    """The last ranks send the root of 0 past the end of the line."""
    arrives = rank + hops < world_size
    w = torch.full((2,), float(arrives), requires_grad=True)
    root = w.sqrt()
    y = root * root * root * root
    for _ in range(hops):
        y = functional.shift(y, periodic=False)
    loss = y.pow(2).sum() + w.sum()
    (first,) = torch.autograd.grad(loss, w, create_graph=True)
    first.sum().backward()
    assert first.tolist() == [4 * arrives + 1] * 2
    assert gradient(w) == ([12, 12] if arrives else None)
