"""Tests that the contrastive losses match one process and open_clip, in values and gradients."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, logsigmoid, normalize
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.nn import ClipLoss, SigLipLoss
from collectives.testing import Simulation, simulate
from tests.support import accelerator

OPEN_CLIP = importlib.util.find_spec("open_clip")
LOSSES: dict[str, Callable[..., nn.Module]] = {
    "clip": ClipLoss,
    "infonce": partial(ClipLoss, symmetric=False),
    "siglip": SigLipLoss,
}
every_loss = pytest.mark.parametrize("name", LOSSES)
assert_exact = partial(torch.testing.assert_close, rtol=1e-12, atol=1e-12, check_device=False)


def loss_per_pair(name: str, *inputs: Tensor) -> Tensor:
    """Compute the loss of each pair of the global batch in one process."""
    image, text, negatives, scale, bias = inputs
    logits = scale * image @ torch.cat([text, negatives]).T + bias
    if name == "siglip":
        signs = 2 * torch.eye(*logits.shape, dtype=logits.dtype) - 1
        return -logsigmoid(signs * logits).sum(1)
    labels = torch.arange(len(image))
    by_image = cross_entropy(logits, labels, reduction="none")
    by_text = cross_entropy(logits[:, : len(text)].T, labels, reduction="none")
    return by_image if name == "infonce" else (by_image + by_text) / 2


def make_inputs(pairs: int, negatives: int = 0, dim: int = 6) -> list[Tensor]:
    """Return images, correlated texts, hard negatives, a scale and a bias."""
    generator = torch.Generator().manual_seed(pairs)
    noise = torch.randn(2 * pairs + negatives, dim, dtype=torch.float64, generator=generator)
    image, offset, hard = noise.split([pairs, pairs, negatives])
    features = [normalize(x) for x in (image, image + offset, hard)]
    return [*features, torch.tensor(10.0).double(), torch.tensor(-3.0).double()]


def as_leaves(inputs: Sequence[Tensor], *to: Any) -> list[Tensor]:
    return [x.detach().to(*to).requires_grad_() for x in inputs]


def shard(
    inputs: Sequence[Tensor], pairs: Sequence[int], negatives: Sequence[int], position: int
) -> list[Tensor]:
    sizes = (pairs, pairs, negatives)
    return [*[x.split(n)[position] for x, n in zip(inputs[:3], sizes, strict=True)], *inputs[3:]]


def call(loss: nn.Module, *inputs: Tensor) -> Tensor:
    image, text, negatives, scale, bias = inputs
    value: Tensor = loss(image, text, scale, bias, hard_negatives=negatives)
    return value


def check(
    exchange: Exchange,
    name: str,
    pairs: list[int],
    negatives: list[int],
    axis: int = 0,
    run: Callable[..., Tensor] = call,
) -> None:
    """Compare with one process, using a different upstream gradient on every rank."""
    position = exchange.topology.coords(exchange.rank)[axis]  # type: ignore[attr-defined]
    inputs = as_leaves(make_inputs(sum(pairs), sum(negatives)))
    shares = loss_per_pair(name, *inputs).split(pairs)
    expected = torch.stack([x.sum() for x in shares]) * len(pairs) / sum(pairs)
    grads = torch.autograd.grad(expected, inputs, torch.arange(1.0, len(pairs) + 1))

    local = as_leaves(shard(inputs, pairs, negatives, position), exchange.device)
    loss = run(LOSSES[name](exchange, axis=axis), *local)
    ((position + 1) * loss).backward()
    assert_exact(loss, expected[position])
    assert_exact([x.grad for x in local[:3]], shard(grads, pairs, negatives, position)[:3])
    with torch.no_grad():
        assert_exact(exchange.all_reduce([x.grad for x in local[3:]], axis=axis), grads[3:])


BATCHES = [  # The number of pairs and of hard negatives on each rank.
    *[([4] * size, [0] * size) for size in (1, 2, 3, 5)],
    ([1], [1]),
    ([1, 0], [0, 0]),
    ([1, 3], [2, 0]),
    ([3, 0], [0, 0]),
    ([0, 4, 1], [2, 0, 5]),
    ([2, 0, 0, 5, 1], [1, 0, 3, 0, 0]),
]


@every_loss
@pytest.mark.usefixtures("payloads")
@pytest.mark.parametrize(("pairs", "negatives"), BATCHES, ids=str)
def test_matches_one_process(name: str, pairs: list[int], negatives: list[int]) -> None:
    Simulation(len(pairs)).run(
        lambda adapter: check(Exchange(Ring, adapter), name, pairs, negatives)
    )


@every_loss
def test_each_axis_of_a_mesh(name: str) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Mesh((3, 2), periodic=True), adapter)
        check(exchange, name, [2, 3, 1], [0, 1, 0], axis=0)
        check(exchange, name, [2, 3], [1, 1], axis=1)

    simulate(6, program)


@pytest.mark.ranks(1, 2, 3)
def test_ddp_and_checkpointing_with_unequal_batches(rank: int, world_size: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    pairs, negatives = [3, 1, 0][:world_size], [1, 0, 2][:world_size]
    inputs = make_inputs(sum(pairs), sum(negatives))
    for name, make_loss in LOSSES.items():
        check(exchange, name, pairs, negatives, run=partial(checkpoint, call, use_reentrant=False))
        torch.manual_seed(0)
        tower = nn.Linear(6, 6).double()
        reference = loss_per_pair(name, *map(tower, inputs[:3]), *inputs[3:]).mean()
        expected = torch.autograd.grad(reference, list(tower.parameters()))
        model, local = DistributedDataParallel(tower), shard(inputs, pairs, negatives, rank)[:3]
        features = model(torch.cat(local)).split([len(x) for x in local])
        call(make_loss(exchange), *features, *inputs[3:]).backward()
        assert_exact([x.grad for x in tower.parameters()], expected)
        check_half_precision(exchange, name)


@accelerator.ranks(2, 3)
def test_accelerator_matches_one_process_without_host_syncs(rank: int, world_size: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    for name, make_loss in LOSSES.items():
        check_half_precision(exchange, name)
        for pairs, negatives in [batch for batch in BATCHES if len(batch[0]) == world_size]:
            check(exchange, name, pairs, negatives)
            inputs = shard(make_inputs(sum(pairs), sum(negatives)), pairs, negatives, rank)
            local = as_leaves(inputs, exchange.device)
            with accelerator.host_syncs() as syncs:
                call(make_loss(exchange), *local).backward()
            assert syncs == []


# ---- half precision ------------------------------------------------------------------------------


def check_half_precision(exchange: Exchange, name: str) -> None:
    """Check that the error against float64 is at most 1.5 times that of torch in one process."""
    size = exchange.size
    pairs, negatives = [64 // size] * size, [1] * size

    def one_process(inputs: list[Tensor]) -> list[Tensor]:
        loss = loss_per_pair(name, *inputs).mean()
        return [x.double() for x in (loss, *torch.autograd.grad(loss, inputs))]

    for dtype in (torch.bfloat16, torch.float16):
        inputs = as_leaves(make_inputs(sum(pairs), size, dim=32), dtype)
        local = as_leaves(shard(inputs, pairs, negatives, exchange.rank), exchange.device)
        loss = call(LOSSES[name](exchange), *local)
        with torch.no_grad():
            results = [loss, *torch.autograd.grad(loss, local)]
            gathered = exchange.all_gather([x[None] for x in results], shapes="same")
        if exchange.rank:
            continue
        exact, baseline = one_process(as_leaves(inputs, torch.float64)), one_process(inputs)
        eps = torch.finfo(dtype).eps
        ours = [parts.cpu().double() / size for parts in gathered]
        for i in (0, 4, 5):  # The loss, scale and bias. Their error in torch can be tiny by chance.
            limit = max(1.5 * (baseline[i] - exact[i]).abs(), eps * (ours[i].abs().sum() + 0.01))
            assert (ours[i].sum() - exact[i]).abs() <= limit
        target = torch.cat(exact[1:4])
        error = torch.cat([parts.flatten(0, 1) for parts in ours[1:4]]) - target
        assert error.norm() <= 1.5 * (torch.cat(baseline[1:4]) - target).norm()
        assert (error * target).sum().abs() <= eps / 2 * target.square().sum()  # No drift in scale.


@every_loss
@pytest.mark.parametrize("size", [2, 3, 5, 8, pytest.param(32, marks=pytest.mark.matrix)])
def test_half_precision(name: str, size: int) -> None:
    simulate(size, lambda adapter: check_half_precision(Exchange(Ring, adapter), name))


@every_loss
@pytest.mark.parametrize("size", [2, 3, 8])
def test_small_fp16_gradients_are_as_accurate_as_in_one_process(name: str, size: int) -> None:
    """Without loss scaling, the gradients of a large batch are subnormal in fp16."""
    inputs = as_leaves(make_inputs(48, dim=512), torch.float16)

    def one_process(inputs: list[Tensor]) -> Sequence[Tensor]:
        return torch.autograd.grad(loss_per_pair(name, *inputs).mean() / 64, inputs[:2])

    def program(adapter: Adapter) -> Sequence[Tensor]:
        exchange = Exchange(Ring, adapter)
        local = shard(inputs, [48 // size] * size, [0] * size, exchange.rank)
        local = as_leaves(local, torch.float16)
        return torch.autograd.grad(call(LOSSES[name](exchange), *local) / 64, local[:2])

    results = simulate(size, program)
    exact, baseline = one_process(as_leaves(inputs, torch.float64)), one_process(inputs)
    for i in range(2):
        ours = torch.cat([grads[i] for grads in results]).double() / size
        assert (ours - exact[i]).norm() <= 1.5 * (baseline[i] - exact[i]).norm()


@every_loss
def test_fp16_sums_do_not_overflow(name: str) -> None:
    """The mean loss fits in fp16, but its sum over the batch does not."""
    image = torch.tensor([[1.0], [-1.0]]).repeat(256, 1)
    inputs = [image, -image, image[:0], torch.tensor(200.0), torch.tensor(0.0)]

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        local = as_leaves(shard(inputs, [256, 256], [0, 0], exchange.rank), torch.float16)
        loss = call(LOSSES[name](exchange), *local)
        torch.testing.assert_close(loss, loss_per_pair(name, *inputs).mean())
        assert all(grad.isfinite().all() for grad in torch.autograd.grad(loss, local))

    simulate(2, program)


@every_loss
def test_small_losses_are_accurate_in_float32(name: str) -> None:
    x, sizes = torch.eye(4), ([2, 2], [0, 0])
    inputs = as_leaves([x, x, x[:0], torch.tensor(16.0), torch.tensor(-8.0)], torch.float64)
    expected = loss_per_pair(name, *inputs).mean()
    grads = torch.autograd.grad(2 * expected, inputs)

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        local = as_leaves(shard(inputs, *sizes, exchange.rank), torch.float32)
        loss = call(LOSSES[name](exchange), *local)
        actual = [loss, *torch.autograd.grad(loss, local[:2])]
        exact = [expected, *shard(grads, *sizes, exchange.rank)[:2]]
        torch.testing.assert_close(actual, exact, rtol=1e-5, atol=0, check_dtype=False)

    simulate(2, program)


@every_loss
def test_autocast_accepts_mixed_dtypes(name: str) -> None:
    image, text = as_leaves(make_inputs(4)[:2], torch.float32)

    def program(adapter: Adapter) -> None:
        loss = LOSSES[name](Exchange(Ring, adapter))
        expected = torch.autograd.grad(loss(image.bfloat16(), text.bfloat16(), 5.0), (image, text))
        with torch.autocast("cpu", torch.bfloat16):
            value = loss(image, text.bfloat16(), 5.0)
        assert value.dtype == torch.float32
        assert_exact(torch.autograd.grad(value, (image, text)), expected)

    simulate(2, program)


# ---- autograd ------------------------------------------------------------------------------------


@every_loss
@pytest.mark.parametrize("size", [1, 2, 3])
def test_unused_nan_loss_produces_no_gradients(name: str, size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        local = as_leaves([x * torch.nan for x in make_inputs(2)])
        call(LOSSES[name](exchange), *local)
        exchange.join(torch.ones((), requires_grad=True)).backward()
        assert all(x.grad is None for x in local)

    simulate(size, program)


@every_loss
def test_rank_that_ignores_its_loss_still_receives_gradients(name: str) -> None:
    inputs, sizes = as_leaves(make_inputs(6, 6)), [2, 2, 2]
    grads = torch.autograd.grad(loss_per_pair(name, *inputs)[2:].sum() / 2, inputs)

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        local = as_leaves(shard(inputs, sizes, sizes, exchange.rank))
        expected: list[Tensor | None] = [*shard(grads, sizes, sizes, exchange.rank)[:3]]
        if exchange.rank == 0 and name != "clip":  # No other loss depends on these images.
            local[0].detach().fill_(torch.nan)
            expected[0] = None
        loss = call(LOSSES[name](exchange), *local)
        exchange.join(loss if exchange.rank else torch.zeros(())).backward()
        assert_exact([x.grad for x in local[:3]], expected)

    simulate(3, program)


@every_loss
@pytest.mark.parametrize("frozen", [{1}, {0, 1, 2}], ids=str)
def test_frozen_texts(name: str, frozen: set[int]) -> None:
    inputs, sizes = as_leaves(make_inputs(6)), ([2, 2, 2], [0, 0, 0])
    grads = torch.autograd.grad(loss_per_pair(name, *inputs).sum() / 2, inputs)

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        image, text, _, scale, bias = as_leaves(shard(inputs, *sizes, exchange.rank))
        text.requires_grad_(exchange.rank not in frozen)
        LOSSES[name](exchange)(image, text, scale, bias).backward()
        grad_image, grad_text, *_ = shard(grads, *sizes, exchange.rank)
        assert_exact(image.grad, grad_image)
        assert_exact(text.grad, grad_text if text.requires_grad else None)

    simulate(3, program)


@pytest.mark.ranks(2)
def test_function_transforms_match_backward(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    local = shard(make_inputs(6), [3, 3], [0, 0], rank)
    for make_loss in LOSSES.values():
        loss, leaves = partial(call, make_loss(exchange)), as_leaves(local)
        expected = torch.autograd.grad(loss(*leaves), leaves[:2])
        assert_exact(torch.func.grad(loss, (0, 1))(*local), expected)


@every_loss
def test_saved_memory_grows_by_a_few_floats_per_remote_pair(name: str) -> None:
    def program(adapter: Adapter) -> int:
        sizes = []

        def pack(x: Tensor) -> Tensor:
            sizes.append(x.numel())
            return x.detach()

        with torch.autograd.graph.saved_tensors_hooks(pack, lambda x: x):
            call(LOSSES[name](Exchange(Ring, adapter)), *as_leaves(make_inputs(64)))
        return sum(sizes)

    assert simulate(5, program)[0] - simulate(2, program)[0] <= 2 * (3 * 64)


# ---- arguments -----------------------------------------------------------------------------------


@every_loss
@pytest.mark.parametrize("size", [1, 2, 3])
def test_arguments(name: str, size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange, x = Exchange(Ring, adapter), torch.eye(2)
        loss = LOSSES[name](exchange)
        for image, text, negatives in [
            (x[:1], x, None),
            (x, x[:1], None),
            (x[0], x[0], None),
            (x, x.double(), None),
            (x.long(), x.long(), None),
            (x, x, x[None]),
        ]:
            with pytest.raises(ArgumentError, match=r"same shape .* hard_negatives="):
                loss(image, text, 1.0, hard_negatives=negatives)
        with pytest.raises(ArgumentError, match="logit_scale must be a number"):
            loss(x, x, x[0])
        with pytest.raises(ArgumentError, match="periodic axis"):
            LOSSES[name](Exchange(Ring(size, periodic=False), adapter))(x, x, 1.0)
        assert exchange.stats()["exchanges"] == 0
        value = loss(x, x, logit_scale=torch.tensor([2.0]))
        assert loss(x, x, 2.0, None, output_dict=True) == {"contrastive_loss": value}
        empty = loss(x[:0].requires_grad_(), x[:0], 1.0)
        empty.backward()
        assert empty == 0

    simulate(size, program)


@pytest.mark.parametrize(("name", "dim"), [("siglip", 4), ("clip", 4), ("infonce", 5)])
def test_different_losses_or_dimensions_raise_a_mismatch(name: str, dim: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        x = torch.ones(2, dim) if exchange.rank else torch.ones(3, 4)
        LOSSES[name if exchange.rank else "infonce"](exchange)(x, x, 1.0)

    with pytest.raises(ExchangeMismatch, match=r"ClipLoss\(symmetric=False, dim=4"):
        simulate(2, program)


# ---- open_clip -----------------------------------------------------------------------------------


def open_clip_losses() -> Any:
    """Import ``open_clip.loss`` without the rest of the package, which needs torchvision."""
    assert OPEN_CLIP is not None
    package = ModuleType("open_clip")
    package.__path__ = list(OPEN_CLIP.submodule_search_locations or ())
    package.__spec__ = ModuleSpec("open_clip", None, is_package=True)
    vision: Any = ModuleType("torchvision.ops.misc")
    vision.FrozenBatchNorm2d = nn.BatchNorm2d
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "open_clip", package)
        patch.setitem(sys.modules, "torchvision.ops.misc", vision)
        for name in ("torchvision", "torchvision.ops"):
            patch.setitem(sys.modules, name, ModuleType(name))
        return importlib.import_module("open_clip.loss")


@pytest.mark.matrix
@pytest.mark.filterwarnings("ignore:.*is deprecated:FutureWarning")
@pytest.mark.skipif(OPEN_CLIP is None, reason="requires open_clip")
@pytest.mark.ranks(1, 2, 3)
def test_matches_open_clip(rank: int, world_size: int) -> None:
    open_clip, ranks = open_clip_losses(), {"rank": rank, "world_size": world_size}
    exchange = Exchange(Ring, RawDDPAdapter())
    inputs = shard(make_inputs(4 * world_size), [4] * world_size, [0] * world_size, rank)

    def results(loss: nn.Module) -> list[Tensor | None]:
        image, text, _, scale, bias = as_leaves(inputs, torch.float32)
        value = loss(image, text, scale, bias)
        value.backward()
        with torch.no_grad():
            return [value, image.grad, text.grad, *exchange.all_reduce([scale.grad, bias.grad])]

    clip = open_clip.ClipLoss(local_loss=True, gather_with_grad=True, **ranks)
    torch.testing.assert_close(results(ClipLoss(exchange)), results(clip))
    for dist_impl in ("gather", "reduce", "shift", "bidir"):
        siglip = open_clip.SigLipLoss(dist_impl=dist_impl, **ranks)
        torch.testing.assert_close(results(SigLipLoss(exchange)), results(siglip))
