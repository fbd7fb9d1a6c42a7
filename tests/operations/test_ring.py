"""Tests for ring_pass, ring_fold and ring_scan."""

from __future__ import annotations

import contextlib
import gc
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Graph, Mesh, Ring
from collectives.engine import request
from collectives.engine.request import Request
from collectives.errors import ArgumentError, ExchangeError, PendingDropped, TopologyError
from collectives.operations.ring import Route
from collectives.testing import check_adjoint, simulate
from tests.support import accelerator

SIZES = (1, 2, 3, 5)


def random(seed: int, *shape: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(*shape, dtype=torch.float64, generator=generator).requires_grad_()


def gradients(*tensors: Tensor) -> list[Tensor]:
    return [x.grad for x in tensors if x.grad is not None]


def assert_equal(found: object, expected: object) -> None:
    torch.testing.assert_close(found, expected, rtol=1e-12, atol=1e-12)


# ---- comparison with a single process ------------------------------------------------------------

CASES = [
    (Ring(size, periodic=periodic), "ring") for size in SIZES for periodic in (True, False)
] + [
    (Mesh((3, 2), axes=("y", "x"), periodic=(True, False)), "y"),
    (Mesh((2, 2), axes=("y", "x"), periodic=(True, False)), "x"),
]


class Block(NamedTuple):
    vectors: Tensor
    number: Tensor  # This integer leaf has no gradient.


def route(mesh: Ring | Mesh, axis: str, rank: int) -> Route:
    ranks = mesh.along(axis, rank)
    return Route(ranks, ranks.index(rank), mesh.periodic_axes[mesh.axis_index(axis)])


def term(source: int, block: Block, weight: Tensor) -> Tensor:
    return block.number * torch.tanh(block.vectors @ weight) / (source + 1)


def total(
    exchange: Exchange, how: str, axis: str, block: Block, weight: Tensor, skip: bool
) -> Tensor:
    def wanted(source: int, block: Block, weight: Tensor) -> Tensor | None:
        return None if skip and source > exchange.rank else term(source, block, weight)

    if how == "fold":
        return exchange.ring_fold(wanted, block, weight, axis=axis)
    if how == "scan":
        nothing = torch.zeros(3, 4, dtype=torch.float64)

        def step(source: int, carry: Tensor, block: Block, weight: Tensor) -> Tensor:
            x = wanted(source, block, weight)
            return carry if x is None else carry + x

        return exchange.ring_scan(step, nothing, block, weight, axis=axis)
    terms = [
        wanted(source, visiting, weight)
        for source, visiting in exchange.ring_pass(block, axis=axis)
    ]
    return torch.stack([x for x in terms if x is not None]).sum(0)


@pytest.mark.parametrize(("mesh", "axis"), CASES, ids=repr)
@pytest.mark.parametrize("how", ["pass", "fold", "scan"])
@pytest.mark.parametrize("skip", [False, True])
def test_each_loop_matches_single_process(
    mesh: Ring | Mesh, axis: str, how: str, skip: bool
) -> None:
    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(mesh, adapter)
        block, weight = random(exchange.rank, 3, 2), random(exchange.rank + 9, 2, 4)
        number = torch.tensor(exchange.rank + 2)
        value = total(exchange, how, axis, Block(block, number), weight, skip)
        loss = value.square().sum()
        (exchange.join(loss) if how == "pass" else loss).backward()  # Fold and scan need no join.
        exchange.mark_step()  # This raises if a backward was skipped.
        return [value.detach(), *gradients(block, weight)]

    blocks = [random(rank, 3, 2) for rank in range(mesh.size)]
    weights = [random(rank + 9, 2, 4) for rank in range(mesh.size)]
    values = []
    for rank, weight in enumerate(weights):
        hops = range(len(route(mesh, axis, rank).ranks))
        sources = [s for hop in hops if (s := route(mesh, axis, rank).source(hop)) is not None]
        used = [s for s in sources if not (skip and s > rank)]
        terms = [term(s, Block(blocks[s], torch.tensor(s + 2)), weight) for s in used]
        values.append(torch.stack(terms).sum(0))
    torch.stack(values).square().sum().backward()
    expected = [
        [v.detach(), *gradients(b, w)] for v, b, w in zip(values, blocks, weights, strict=True)
    ]
    assert_equal(simulate(mesh.size, program, seed=1), expected)


def siglip_loss(exchange: Exchange, image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
    """Return the loss of this rank's images, on any device."""

    def pairs(source: int, text: Tensor) -> Tensor:
        logits = scale * image @ text.T
        match = torch.eye(len(text), device=text.device) * (source == exchange.rank)
        return -functional.logsigmoid((2 * match - 1) * logits).sum() / len(image)

    return exchange.ring_fold(pairs, text)


@pytest.mark.ranks(*SIZES, timeout=60)
def test_siglip_ddp_gradient_matches_single_process(rank: int, world_size: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    data, mine = random(0, 3 * world_size, 5).detach(), slice(3 * rank, 3 * rank + 3)
    torch.manual_seed(0)
    towers = nn.Linear(5, 8).double()
    model = DistributedDataParallel(towers) if world_size > 1 else towers
    scale = torch.tensor(2.0, dtype=torch.float64)
    image, text = model(data[mine]).split(4, 1)
    siglip_loss(exchange, image, text, scale).backward()
    found = gradients(*towers.parameters())
    towers.zero_grad()
    image, text = towers(data).split(4, 1)
    match = 2 * torch.eye(len(data)) - 1
    (-functional.logsigmoid(match * (scale * image @ text.T)).sum() / len(data)).backward()
    assert_equal(found, gradients(*towers.parameters()))


@pytest.mark.parametrize("size", SIZES)
def test_causal_ring_attention_matches_single_process(size: int) -> None:
    whole = q, k, v = [random(seed, 2, 4 * size, 3) for seed in range(3)]

    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(Ring, adapter)
        mine = slice(4 * exchange.rank, 4 * exchange.rank + 4)
        query, key, value = [x[:, mine].detach().clone().requires_grad_() for x in whole]

        def attend(
            source: int, carry: tuple[Tensor, Tensor], block: tuple[Tensor, Tensor]
        ) -> tuple[Tensor, Tensor]:
            if source > exchange.rank:
                return carry  # The causal mask hides this whole block.
            scores = query @ block[0].transpose(1, 2) * 3**-0.5
            later = torch.ones(4, 4, dtype=torch.bool).triu(1) & (source == exchange.rank)
            scores = scores.masked_fill(later, -torch.inf)
            weight = scores.logsumexp(-1, keepdim=True)
            both = torch.logaddexp(carry[1], weight)
            out = (scores - both).exp() @ block[1]
            return carry[0] * (carry[1] - both).exp() + out, both

        nothing = torch.full((2, 4, 1), -torch.inf, dtype=torch.float64)
        out, _ = exchange.ring_scan(attend, (torch.zeros_like(query), nothing), (key, value))
        out.square().sum().backward()
        return [out.detach(), *gradients(query, key, value)]

    out = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
    out.square().sum().backward()
    parts = [torch.cat(x, dim=1) for x in zip(*simulate(size, program), strict=True)]
    assert_equal(parts, [out.detach(), *gradients(*whole)])


# ---- recomputation -------------------------------------------------------------------------------


@pytest.mark.parametrize("size", SIZES)
def test_arguments_and_captured_tensors_get_gradients(size: int) -> None:
    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(Ring, adapter)
        leaf, base, layer = random(1, 3), random(2, 3), nn.Linear(3, 1, bias=False).double()
        computed = base * 2

        def fn(_: int, block: Tensor, factor: int, nothing: None, layer: nn.Linear) -> Tensor:
            assert nothing is None
            total: Tensor = factor * layer(block).sum() + (leaf * computed).sum()
            return total

        exchange.ring_fold(fn, torch.ones(3).double(), 3, None, layer).backward()
        assert_equal(gradients(leaf, base), [size * 2 * base.detach(), size * 2 * leaf.detach()])
        return gradients(*layer.parameters())

    assert_equal(simulate(size, program), [[torch.full((1, 3), 3.0 * size).double()]] * size)


@pytest.mark.parametrize("size", SIZES)
def test_backward_restores_rng_state(size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        drop = functional.dropout
        check_adjoint(exchange, lambda x: exchange.ring_fold(lambda _, b: drop(b), x), random(0, 9))
        check_adjoint(
            exchange,
            lambda x, y: exchange.ring_scan(lambda _, carry, b: drop(carry) + drop(b), x, y),
            random(1, 9), random(2, 9),
        )  # fmt: skip

    simulate(size, program)


@pytest.mark.parametrize("size", SIZES)
def test_differing_recomputation_raises(size: int) -> None:
    """zhuzilin/ring-flash-attention#36: the state of a custom generator is not restored."""

    def program(adapter: Adapter) -> None:
        exchange, own = Exchange(Ring, adapter), torch.Generator().manual_seed(0)
        loss = exchange.ring_fold(lambda _, b: b * torch.rand((), generator=own), random(0, 1))
        with pytest.raises(ArgumentError, match="different result when it was recomputed"):
            loss.backward()

    simulate(size, program)


# Each function hides a change of its input from a plain sum, or from a tolerance of 1 %.
DISGUISES: dict[str, Callable[[Tensor], Tensor]] = {
    "softmax": lambda y: y.softmax(1),
    "layer_norm": lambda y: functional.layer_norm(y, y.shape[1:]),
    "centered rows": lambda y: y - y.mean(0),
    "large offset": lambda y: y.sin() + 1000,
    "infinity": lambda y: y.exp() + torch.full_like(y, -torch.inf).triu(),
}


@pytest.mark.parametrize("name", DISGUISES)
def test_changing_a_captured_object_raises(name: str) -> None:
    def program(adapter: Adapter, operation: str) -> None:
        exchange, x = Exchange(Ring, adapter), random(0, 8, 256)
        weights: list[Tensor] = []

        def fn(_: int, *inputs: Tensor) -> Tensor:
            return DISGUISES[name](inputs[-1] @ weights[-1])

        losses = []
        for seed in (1, 2):
            weights.append(random(seed, 256, 256) / 16)
            y = exchange.ring_fold(fn, x) if operation == "fold" else exchange.ring_scan(fn, x, x)
            losses.append(y.sigmoid().sum())
        with pytest.raises(
            ArgumentError, match=r"when it was recomputed .* pass it as an argument"
        ):
            exchange.join(losses[0] + losses[1]).backward()

    simulate(1, program, "fold")
    simulate(1, program, "scan")


SCALE = 1.0


@pytest.mark.parametrize("form", ["closure", "helper", "partial", "decorated", "global"])
@pytest.mark.parametrize("size", [1, 3])
def test_rebinding_a_variable_raises_even_if_the_result_is_unchanged(
    size: int, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def program(adapter: Adapter, operation: str) -> None:
        # The result is zero for every weight, but its gradient is not.
        exchange, x = Exchange(Ring, adapter), torch.zeros(3, requires_grad=True)
        weight = torch.ones(3)

        def multiply(_: int, *inputs: Tensor) -> Tensor:
            return inputs[-1] * weight * sum(SCALE for _ in range(1))

        forms: dict[str, Any] = {
            "helper": lambda _, *inputs: multiply(0, *inputs).sin(),
            "partial": partial(multiply, 0),
            "decorated": torch.enable_grad()(multiply),
        }
        fn = forms.get(form, multiply)
        y = exchange.ring_fold(fn, x) if operation == "fold" else exchange.ring_scan(fn, x, x)
        if form == "global":
            exchange.all_reduce(torch.ones(1))  # Simulated ranks share their global variables.
            monkeypatch.setitem(globals(), "SCALE", SCALE + 1)
        else:
            weight = 2 * weight
        name = "SCALE" if form == "global" else "weight"
        with pytest.raises(ArgumentError, match=f"variable '{name}'.* pass it as an argument"):
            y.sum().backward()

    simulate(size, program, "fold")
    simulate(size, program, "scan")


def test_fn_may_count_its_calls_and_capture_equal_constants() -> None:
    def program(adapter: Adapter) -> None:
        exchange, calls = Exchange(Ring, adapter), 0

        def fn(_: int, block: Tensor) -> Tensor:
            nonlocal calls
            calls += 1
            return block.view(shape).to(device).mul(scale).square()

        x = y = random(0, 4)
        for _ in range(2):
            shape, device, scale = y.shape, y.device, len(y) ** -0.5
            y = exchange.ring_fold(fn, y)
        y.sum().backward()
        assert calls == 8
        assert_equal(gradients(x), [x.detach() ** 3 / 2])

    simulate(2, program)


def test_layers_of_a_loop_can_be_passed_as_arguments() -> None:
    def program(adapter: Adapter) -> None:
        exchange, layers = Exchange(Ring, adapter), [nn.Linear(3, 3).double() for _ in range(2)]

        def network(x: Tensor) -> Tensor:
            for layer in layers:
                x = exchange.ring_fold(lambda _, b, layer: layer(b).softmax(1), x, layer)
            return x

        def reference(x: Tensor) -> Tensor:
            for layer in layers:
                x = torch.stack([layer(b).softmax(1) for _, b in exchange.ring_pass(x)]).sum(0)
            return x

        x = random(exchange.rank, 4, 3)
        assert_equal(*[torch.autograd.grad(f(x).square().sum(), x) for f in (network, reference)])

    simulate(2, program)


@pytest.mark.parametrize("size", [1, 3])
def test_backward_restores_autocast_state(size: int) -> None:
    def program(adapter: Adapter) -> list[torch.dtype]:
        exchange, layer, seen = Exchange(Ring, adapter), nn.Linear(4, 4), []

        def fn(_: int, block: Tensor) -> Tensor:
            output: Tensor = layer(block)
            seen.append(output.dtype)
            return output.float().sum()

        with torch.autocast("cpu", dtype=torch.bfloat16):
            loss = exchange.ring_fold(fn, torch.ones(2, 4))
        loss.backward()
        return seen

    assert simulate(size, program) == [[torch.bfloat16] * 2 * size] * size


def test_fold_saves_neither_blocks_nor_activations() -> None:
    def program(adapter: Adapter) -> int:
        exchange, seen = Exchange(Ring, adapter), []

        def fn(source: int, block: Tensor) -> Tensor:
            computed = block.exp()  # Autograd would normally save this result.
            if source != exchange.rank:
                seen.append(weakref.ref(block.untyped_storage()))
                seen.append(weakref.ref(computed.untyped_storage()))
            return computed.sum()

        loss = exchange.ring_fold(fn, random(0, 99))
        exchange.shift(loss.detach())
        gc.collect()
        kept = sum(ref() is not None for ref in seen)
        loss.backward()
        return kept

    assert simulate(5, program) == [0] * 5


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("how", ["pass", "fold", "scan"])
def test_inside_a_checkpoint_and_inside_torch_func(how: str, size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        weight = random(1, 2, 4).detach()

        def loss(x: Tensor) -> Tensor:
            block = Block(x.sin(), torch.tensor(2))
            return total(exchange, how, "ring", block, weight, False).square().sum()

        x = random(exchange.rank, 3, 2)
        (expected,) = torch.autograd.grad(exchange.join(loss(x)), x)
        again = exchange.join(checkpoint(loss, x, use_reentrant=False))
        assert_equal(torch.autograd.grad(again, x)[0], expected)
        exchange.join(checkpoint(loss, x, use_reentrant=True)).backward()
        assert_equal(x.grad, expected)
        assert_equal(torch.func.grad(loss)(x.detach()), expected)

    simulate(size, program)


@pytest.mark.parametrize("size", SIZES)
def test_ranks_without_gradient_or_loss_participate_in_backward(size: int) -> None:
    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(Ring, adapter)
        x = torch.ones(2, requires_grad=exchange.rank > 0)
        for _ in range(2):  # The gradients accumulate.
            value = exchange.ring_fold(lambda _, block: block.square().sum(), x)
            unused = torch.zeros((), requires_grad=True) * 1
            exchange.join(unused if exchange.rank == size - 1 else value).backward()
        return gradients(x)

    expected = torch.full((2,), 4.0 * (size - 1))
    assert_equal(simulate(size, program), [[], *[[expected]] * (size - 1)])


@pytest.mark.parametrize("periodic", [True, False])
def test_fold_over_blocks_of_different_sizes(periodic: bool) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring(3, periodic=periodic), adapter)
        x = random(0, 1 + exchange.rank)
        exchange.ring_fold(lambda _, block: block.exp().sum(), x, shapes="discover").backward()
        assert_equal(x.grad, (3 if periodic else 3 - exchange.rank) * x.exp())

    simulate(3, program)


@accelerator.ranks(2)
def test_accelerator_verifies_recomputation_only_in_the_first_step() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    x = torch.ones(2, device=exchange.device, requires_grad=True)
    for step in range(3):
        with accelerator.host_syncs() as syncs:
            exchange.ring_fold(lambda _, block: block.exp().sum(), x).backward()
            exchange.ring_scan(lambda _, carry, block: carry * block, x, x).sum().backward()
        assert step == 0 or syncs == []
    weight = torch.ones_like(x)

    def forward() -> Tensor:
        return exchange.ring_fold(lambda _, block: (block * weight).sum(), x)

    forward().backward()
    loss = forward()
    weight = 2 * weight
    with pytest.raises(ArgumentError, match="captures the variable 'weight'"):
        loss.backward()
    factors = iter(range(1, 9))
    loss = exchange.ring_fold(lambda _, block: (block * next(factors)).exp().sum(), x)
    with pytest.raises(ArgumentError, match="different result when it was recomputed"):
        loss.backward()


# ---- fp16 and bf16 -------------------------------------------------------------------------------


def half_precision_inputs(size: int, dtype: torch.dtype) -> Tensor:
    """Return the blocks and the weights of all ranks."""
    return (random(0, 2, size, 512).detach() + 1).to(dtype)


def fold_of_products(adapter: Adapter, inputs: Tensor) -> Tensor:
    """Return the result of a fold, and the gradients of its block and its argument."""
    exchange = Exchange(Ring, adapter)
    block, weight = (x.to(exchange.device).requires_grad_() for x in inputs[:, exchange.rank])
    result = exchange.ring_fold(lambda _, block, weight: block * weight, block, weight)
    result.sum().backward()
    assert result.dtype == inputs.dtype
    return torch.stack([result.detach(), *gradients(block, weight)]).cpu()


def assert_as_accurate_as_torch(found: Tensor, inputs: Tensor, rank: int) -> None:
    def reference(inputs: Tensor) -> Tensor:
        blocks, weights = (x.clone().requires_grad_() for x in inputs)
        result = (blocks * weights[:, None]).sum(1)
        result.sum().backward()
        return torch.stack([result.detach(), *gradients(blocks, weights)])[:, rank]

    exact = reference(inputs.double())
    ratio = (found - exact).norm(dim=1) / (reference(inputs) - exact).norm(dim=1)
    assert ratio.max() <= 1.05


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("size", [2, 3, 8, pytest.param(32, marks=pytest.mark.matrix)])
def test_half_precision_fold_is_as_accurate_as_torch(size: int, dtype: torch.dtype) -> None:
    inputs = half_precision_inputs(size, dtype)
    for rank, found in enumerate(simulate(size, fold_of_products, inputs)):
        assert_as_accurate_as_torch(found, inputs, rank)


@accelerator.ranks(3)
def test_half_precision_fold_on_the_accelerator(rank: int, world_size: int) -> None:
    for dtype in (torch.bfloat16, torch.float16):
        inputs = half_precision_inputs(world_size, dtype)
        assert_as_accurate_as_torch(fold_of_products(RawDDPAdapter(), inputs), inputs, rank)


def test_fp16_partial_sums_do_not_overflow() -> None:
    blocks = torch.tensor([[40000], [40000], [-40000]], dtype=torch.float16)
    for found in simulate(3, fold_of_products, torch.stack([blocks, torch.ones_like(blocks)])):
        assert found.flatten().tolist() == [40000, 3, 40000]


# ---- early exit ----------------------------------------------------------------------------------


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("how", ["break", "raise"])
def test_ranks_may_leave_the_loop_at_different_blocks(size: int, how: str) -> None:
    def program(adapter: Adapter) -> tuple[float, float]:
        exchange = Exchange(Ring, adapter)
        mine, seen = torch.tensor(exchange.rank + 1.0, requires_grad=True), torch.zeros(())
        try:
            for source, block in exchange.ring_pass(mine):
                seen = seen + block
                if source == 0:
                    if how == "raise":
                        _ = {"a": 1}["b"]
                    break
        except KeyError:
            pass
        assert exchange.stats().get("ring_pass/exchanges", 0) == size - 1
        assert exchange.shift(torch.tensor(exchange.rank)) == (exchange.rank - 1) % size
        exchange.join(seen).backward()
        return seen.item(), gradients(mine)[0].item()

    assert simulate(size, program) == [(sum(range(r + 2)), size - r) for r in range(size)]


@pytest.mark.parametrize("size", SIZES)
def test_blocks_are_forwarded_after_the_function_raises(size: int) -> None:
    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(Ring, adapter)
        found = []
        with contextlib.suppress(ZeroDivisionError):
            found.append(exchange.ring_fold(lambda _, b: b * (1 // exchange.rank), torch.ones(1)))
        exchange.shift(torch.ones(1))
        return found

    expected = [] if size < 2 else [[torch.tensor([float(size)])]]
    assert_equal(simulate(size, program)[:2], [[], *expected])


def test_in_place_write_before_break_is_reported_by_the_next_call() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        for _, block in exchange.ring_pass(torch.ones(3)):
            block.add_(1)
            break
        with pytest.raises(ExchangeError, match=r"ring_pass.*test_ring.py.*modified in place"):
            exchange.shift(torch.ones(1))

    simulate(2, program)


# ---- overlap -------------------------------------------------------------------------------------


@pytest.mark.ranks(3)
def test_communication_overlaps_with_computation() -> None:
    exchange, found = Exchange(Ring, RawDDPAdapter()), []

    def traced(what: str, inner: Callable[..., object]) -> Callable[..., object]:
        def call(*args: object, **named: object) -> object:
            found.append(what)
            return inner(*args, **named)

        return call

    def fn(_: int, block: Tensor) -> Tensor:
        found.append("compute")
        return block.exp().sum()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(request, "start", traced("start", request.start))
        patch.setattr(Request, "wait", traced("wait", Request.wait))
        loss = exchange.ring_fold(fn, random(0, 3))
        forward = found.copy()
        found.clear()
        loss.backward()
    assert forward == ["start", "compute", "wait", "start", "compute", "wait", "compute"]
    # Each recomputation overlaps with receiving the next block and sending the previous gradient.
    assert found == [
        *("start", "wait", "start", "compute"),
        *("start", "wait", "compute", "wait"),
        *("start", "compute", "wait"),
    ]


# ---- invalid arguments ---------------------------------------------------------------------------

X = torch.ones(2)
INVALID_CALLS: list[tuple[type[Exception], str, Callable[[Exchange], object]]] = [
    (ArgumentError, "got int at tree", lambda e: e.ring_pass([X, 3])),
    (ArgumentError, "meta tensor", lambda e: e.ring_pass(X.to("meta"))),
    (ArgumentError, "shapes must be", lambda e: e.ring_pass(X, shapes="any")),  # type: ignore[arg-type]
    (TopologyError, "axis must be", lambda e: e.ring_pass(X, axis="x")),
    (ArgumentError, "None for every block", lambda e: e.ring_fold(lambda *_: None, X)),
    (ArgumentError, "the result of fn", lambda e: e.ring_fold(lambda *_: 3.0, X)),
    (ArgumentError, "not exchange", lambda e: e.ring_fold(lambda _, b: e.shift(b), X)),
    (ArgumentError, "in place", lambda e: e.ring_scan(lambda _, c, b: c.add_(b), X.clone(), X)),
    (ArgumentError, "initial carry", lambda e: e.ring_scan(lambda _, c, b: (c, b), X, X)),  # type: ignore[arg-type,return-value]
    (ArgumentError, "initial carry", lambda e: e.ring_scan(lambda *_: None, X, X)),  # type: ignore[arg-type]
    (PendingDropped, "discarded", lambda e: (e.start_shift(X) is None, e.ring_pass(X))),
]


@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize(("error", "text", "call"), INVALID_CALLS)
def test_invalid_calls_raise(
    error: type[Exception], text: str, call: Callable[[Exchange], object], size: int
) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        with pytest.raises(error, match=text):
            call(exchange)
        if "in place" not in text:
            assert exchange.shift(torch.tensor(7)) == 7  # The Exchange is still usable.

    simulate(size, program)


def test_fold_rejects_inconsistent_terms_and_graph_topologies() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        for other, text in ((lambda b: b[:1], "same shapes"), (lambda b: (b, b), "same pytree")):
            with pytest.raises(ArgumentError, match=text):
                exchange.ring_fold(lambda s, b, f: b if s == exchange.rank else f(b), X, other)
        with pytest.raises(TopologyError, match="ring_fold"):
            Exchange(lambda size: Graph(size, ()), adapter).ring_fold(lambda _, b: b, X)

    simulate(2, program)


@pytest.mark.parametrize("size", SIZES)
def test_fold_rejects_double_backward(size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange, x = Exchange(Ring, adapter), random(0, 3)
        loss = exchange.ring_fold(lambda _, block: block.square().sum(), x)
        with pytest.raises(ArgumentError, match="write the loop with ring_pass"):
            torch.autograd.grad(loss, x, create_graph=True)

    simulate(size, program)
