"""Tests the counts, dtypes and rounding errors that matter when the losses run on GPUs.

Counts come from meta tensors, which are tiled like an accelerator's.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.nn import ClipLoss, SigLipLoss, _logits_tiles, losses
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.live_memory import LiveMemory

every_loss = pytest.mark.parametrize("make_loss", [ClipLoss, SigLipLoss])
MakeLoss = Callable[..., Any]


class Kernels(TorchDispatchMode):
    """Records the operators that launch a kernel, and the matrices that get multiplied."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.count = 0
        self.products: list[list[Tensor]] = []  # Both factors and the result, as meta tensors.

    def __torch_dispatch__(
        self, operator: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = operator(*args, **(kwargs or {}))
        name = operator.__name__.split(".")[0]
        self.count += not operator.is_view and "empty" not in name
        if name in ("mm", "addmm"):
            matrices = [x for x in tree_leaves((args, result)) if isinstance(x, Tensor)][-3:]
            layout = partial(torch.empty_strided, device="meta")
            self.products.append([layout(x.shape, x.stride(), dtype=x.dtype) for x in matrices])
        return result


@pytest.fixture
def unobserved(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the copy that the losses make in case a dispatch mode is a selective checkpoint."""
    monkeypatch.setattr(_logits_tiles, "dispatch_modes_active", lambda: False)


def step_on_meta(make_loss: MakeLoss, ranks: int, pairs: int, mode: TorchDispatchMode) -> None:
    """Run one rank's forward and backward passes in bf16, with a copy in place of each gather."""

    def gather(_exchange: object, x: Tensor, *_: object) -> Tensor:
        return torch.cat([x] * ranks)

    def program(adapter: Adapter) -> None:
        loss = make_loss(Exchange(Ring, adapter))
        if adapter.rank == 0:
            features = torch.empty(2, pairs, 768, device="meta", dtype=torch.bfloat16)
            image, text = (x.requires_grad_() for x in features)
            scale = torch.empty((), device="meta", requires_grad=True)
            with mode:
                loss(image, text, scale).backward()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(losses, "all_gather_for_loss", gather)
        simulate(ranks, program)


def results(
    loss: Callable[..., Tensor], inputs: Sequence[Tensor], weight: float = 1, **options: Any
) -> list[Tensor]:
    """Return the loss and its gradients in float64 on the CPU."""
    leaves = [x.detach().requires_grad_() for x in inputs]
    value = loss(*leaves, **options)
    grads = torch.autograd.grad(weight * value, leaves)
    return [x.detach().cpu().double() for x in (value, *grads)]


def relative_error(actual: Sequence[Tensor], exact: Sequence[Tensor]) -> float:
    return float(
        torch.cat(list(actual)).dist(torch.cat(list(exact))) / torch.cat(list(exact)).norm()
    )


def similar_pairs(pairs: int, dim: int, dtype: torch.dtype) -> list[Tensor]:
    """Return images and texts whose cosines are all near 0.9, like a text embedding model's."""
    generator = torch.Generator().manual_seed(0)
    common, topics, *noises = torch.randn(4, pairs, dim, generator=generator)
    return [normalize(6.7 * common[0] + topics + 2 * noise).to(dtype) for noise in noises]


def use_small_tiles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_logits_tiles, "_LOGITS_PER_TILE", 0)
    monkeypatch.setattr(_logits_tiles, "_MIN_COLUMNS_PER_TILE", 8)


# ---- kernels and memory --------------------------------------------------------------------------


@pytest.mark.usefixtures("unobserved")
def test_kernels_for_8_ranks_with_4096_pairs() -> None:
    kernels = Kernels()
    step_on_meta(ClipLoss, 8, 4096, kernels)
    assert kernels.count <= 100
    assert len(kernels.products) == 3


@pytest.mark.usefixtures("unobserved")
def test_peak_memory_is_about_a_quarter_of_two_cross_entropies_and_grows_linearly() -> None:
    def usual(image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
        labels = torch.arange(len(image), device="meta")
        by_image, by_text = (
            cross_entropy((scale * x @ torch.cat([y] * 8).T).float(), labels)
            for x, y in [(image, text), (text, image)]
        )
        return by_image + by_text

    def peak(make_loss: MakeLoss, pairs: int) -> int:
        memory = LiveMemory()
        step_on_meta(make_loss, 8, pairs, memory)
        return memory.peak_bytes

    assert 0 < peak(ClipLoss, 4096) <= 0.28 * peak(lambda _: usual, 4096)
    assert peak(ClipLoss, 16384) <= 2 * peak(ClipLoss, 8192)


@pytest.mark.parametrize("pairs", [768, 1000, 1001, 5001])
@every_loss
def test_leading_dimensions_are_aligned(make_loss: MakeLoss, pairs: int) -> None:
    """With 1,001 or 5,001 pairs per rank, the number of columns is odd."""
    kernels = Kernels()
    step_on_meta(make_loss, 31 if pairs < 5000 else 7, pairs, kernels)
    assert kernels.products
    assert all(max(x.stride()) % 8 == 0 for product in kernels.products for x in product)


def test_backward_frees_the_tile_and_can_run_again() -> None:
    inputs = [x.requires_grad_() for x in similar_pairs(256, 4, torch.float32)]
    with LiveMemory() as memory:
        loss = ClipLoss()(*inputs, 10.0)
        first = torch.autograd.grad(loss, inputs, retain_graph=True)
    assert memory.live_bytes < 256 * 256
    torch.testing.assert_close(torch.autograd.grad(loss, inputs), first, rtol=0, atol=0)


def test_checkpoint_keeps_no_tile() -> None:
    inputs = [x.requires_grad_() for x in similar_pairs(256, 4, torch.float32)]
    with LiveMemory() as memory:
        loss = checkpoint(ClipLoss(), *inputs, 10.0, use_reentrant=False)
    assert loss.requires_grad
    assert memory.live_bytes < 256 * 256


def check_batched_gradients(device: torch.device) -> None:
    weights = torch.tensor([1.0, 2.0], device=device)
    for loss in (ClipLoss(), SigLipLoss()):
        for dtype in (torch.float32, torch.bfloat16, torch.float16):
            inputs = [x.to(device).requires_grad_() for x in similar_pairs(5, 8, dtype)]
            expected = torch.autograd.grad(loss(*inputs, 10.0), inputs)
            actual = torch.autograd.grad(
                loss(*inputs, 10.0), inputs, weights, is_grads_batched=True
            )
            torch.testing.assert_close(actual, [torch.stack([x, 2 * x]) for x in expected])


def test_batched_gradients_of_a_single_tile() -> None:
    check_batched_gradients(torch.device("cpu"))


@pytest.mark.slow
@accelerator.ranks(1)
def test_batched_gradients_on_accelerators() -> None:
    check_batched_gradients(accelerator.device())


# ---- bf16 ----------------------------------------------------------------------------------------


def check_bf16_error(make_loss: MakeLoss, device: torch.device, pairs: int, dim: int) -> None:
    features = similar_pairs(pairs, dim, torch.bfloat16)
    loss = partial(make_loss(), logit_scale=100.0, logit_bias=-97.0)
    exact = results(loss, [x.to(device, torch.float64) for x in features])
    actual = results(loss, [x.to(device) for x in features])
    assert relative_error(actual[1:2], exact[1:2]) <= 8e-3
    assert relative_error(actual[2:], exact[2:]) <= 8e-3


@every_loss
@pytest.mark.parametrize(
    ("pairs", "dim"), [(128, 256), pytest.param(1024, 768, marks=pytest.mark.slow)]
)
def test_bf16_gradients_of_similar_pairs(make_loss: MakeLoss, pairs: int, dim: int) -> None:
    check_bf16_error(make_loss, torch.device("cpu"), pairs, dim)


@pytest.mark.parametrize(
    ("make_loss", "scale", "num_hard"), [(ClipLoss, 100.0, 16), (SigLipLoss, 20.0, 0)]
)
def test_bf16_gradients_of_a_trained_model(
    make_loss: MakeLoss, scale: float, num_hard: int
) -> None:
    """Most pairs match well, so the gradient comes from logits that are far below the diagonal."""
    image, noise = torch.randn(2, 128, 256, generator=torch.Generator().manual_seed(0))
    text = image + noise / 2
    text[:num_hard] = noise[:num_hard]
    features = [normalize(x).bfloat16() for x in (image, text)]
    loss = partial(make_loss(), logit_scale=scale, logit_bias=-10.0)
    exact = results(loss, [x.double() for x in features])
    assert relative_error(results(loss, features)[1:], exact[1:]) <= 1.2e-2


@every_loss
def test_empty_batch_in_bf16(make_loss: MakeLoss) -> None:
    features = torch.empty(0, 8, dtype=torch.bfloat16)
    loss, *gradients = results(make_loss(), [features, features, torch.ones(()), torch.ones(())])
    assert [x.sum().item() for x in (loss, *gradients)] == [0] * 5


@pytest.mark.slow
@every_loss
@pytest.mark.filterwarnings("ignore:Attempted to insert a get_attr Node")  # Raised in linearize.
def test_linearize_in_bf16(make_loss: MakeLoss) -> None:
    image, text = similar_pairs(5, 8, torch.bfloat16)
    loss = partial(make_loss(), text_features=text, logit_scale=10.0)
    _, derivative = torch.func.linearize(loss, image)
    expected = (torch.func.grad(loss)(image) * text).sum(dtype=torch.float32)
    torch.testing.assert_close(derivative(text), expected, rtol=0.05, atol=0.02)


@pytest.mark.slow
@accelerator.ranks(1)
def test_bf16_gradients_of_similar_pairs_on_accelerators() -> None:
    for make_loss in (ClipLoss, SigLipLoss):
        check_bf16_error(make_loss, accelerator.device(), 1024, 768)


@every_loss
@pytest.mark.parametrize("scale", [0.0, -3.0, 14.3])
@pytest.mark.parametrize("tiled", [False, True])
def test_ranks_center_bf16_logits_differently(
    make_loss: MakeLoss, scale: float, tiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One rank's pairs match and another's are opposites, and they share labels."""
    if tiled:
        use_small_tiles(monkeypatch)
    image, text = similar_pairs(12, 16, torch.bfloat16)
    text[5:] *= -1

    def program(adapter: Adapter) -> None:
        loss = make_loss(Exchange(Ring, adapter))
        *features, labels = (
            x.split([5, 0, 7])[adapter.rank] for x in (image, text, torch.arange(12) % 3)
        )
        scalars = torch.tensor(scale), torch.tensor(-1.0)
        exact = results(loss, [x.double() for x in (*features, *scalars)], labels=labels)
        actual = results(loss, [*features, *scalars], labels=labels)
        for x, expected in zip(actual, exact, strict=True):
            assert x.dist(expected) <= 0.03 * expected.norm() + 1e-3

    simulate(3, program)


def check_derivatives(loss: Callable[..., Tensor], inputs: list[Tensor], tolerance: float) -> None:
    """Compare each way to differentiate a loss with the same way in float64."""

    def derivatives(inputs: list[Tensor]) -> list[Tensor]:
        leaves = [x.detach().requires_grad_() for x in inputs]
        first = torch.autograd.grad(loss(*leaves), leaves, create_graph=True)
        second = torch.autograd.grad(first[0].square().sum(), leaves)
        functional = torch.func.grad(loss, (0, 1))(*inputs)
        tangent = torch.func.jvp(loss, tuple(inputs), tuple(x.detach() for x in first))[1]
        return [x.double() for x in (*first, *second, *functional, tangent)]

    exact = derivatives([x.double() for x in inputs])
    for actual, expected in zip(derivatives(inputs), exact, strict=True):
        assert actual.dist(expected) <= tolerance * expected.norm()


def check_half_precision_derivatives(make_loss: MakeLoss, device: torch.device) -> None:
    def loss(image: Tensor, texts: Tensor, **labels: Tensor) -> Tensor:
        text, negatives = texts.split(len(image))
        value: Tensor = make_loss()(image, text, 5.3, -2.0, hard_negatives=negatives, **labels)
        return value

    features = normalize(torch.randn(24, 16, generator=torch.Generator().manual_seed(0)))
    labels = torch.arange(11, device=device) % 7
    labeled = partial(loss, labels=labels, negative_labels=labels[:2])
    for dtype in (torch.bfloat16, torch.float16):
        inputs = [x.to(device, dtype) for x in features.split([11, 13])]
        tolerance = 3 * torch.finfo(dtype).eps
        check_derivatives(loss, inputs, tolerance)
        check_derivatives(labeled, inputs, tolerance)


@pytest.mark.slow
@every_loss
def test_half_precision_derivatives(make_loss: MakeLoss) -> None:
    check_half_precision_derivatives(make_loss, torch.device("cpu"))


@pytest.mark.slow
@every_loss
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_exported_loss_has_the_same_gradients(make_loss: MakeLoss, dtype: torch.dtype) -> None:
    inputs = [*similar_pairs(5, 8, dtype), torch.tensor(10.0)]
    examples = tuple(x.requires_grad_() for x in inputs)
    exported = torch.export.export(make_loss(), examples, strict=False).module()
    actual, expected = (results(loss, inputs) for loss in (exported, make_loss()))
    torch.testing.assert_close(actual, expected, rtol=0.02, atol=0.01)


@pytest.mark.slow
@accelerator.ranks(1)
@pytest.mark.parametrize("tiled", [False, True])
def test_half_precision_derivatives_with_padded_columns(
    tiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if tiled:
        use_small_tiles(monkeypatch)
    for make_loss in (ClipLoss, SigLipLoss):
        check_half_precision_derivatives(make_loss, accelerator.device())


# ---- fp16 ----------------------------------------------------------------------------------------


@accelerator.ranks(2)
def test_fp16_uses_tensor_cores_without_host_syncs(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    features = [x.to(exchange.device) for x in similar_pairs(5 + rank, 16, torch.float32)]
    inputs = [x.requires_grad_() for x in features]
    for make_loss in (ClipLoss, SigLipLoss):
        with torch.autocast("cuda", torch.float16):
            make_loss(exchange)(*inputs, 10.0).backward()  # Connect the ranks.
            with accelerator.host_syncs() as syncs, Kernels() as kernels:
                make_loss(exchange)(*inputs, 10.0).backward()
        assert syncs == []
        dtypes = [[x.dtype for x in product] for product in kernels.products]
        assert dtypes == [[torch.float16, torch.float16, torch.float32]] * 3


@pytest.mark.slow
@accelerator.ranks(1)
@pytest.mark.parametrize("weight", [2.0**-20, 1.0, 2.0**24])
def test_fp16_logit_gradients_neither_underflow_nor_overflow(weight: float) -> None:
    """The texts are frozen, so that no gradient has to fit in fp16, whatever the loss scale."""
    generator = torch.Generator().manual_seed(0)
    image, text, negatives = (
        normalize(torch.randn(count, 8, generator=generator) + 1).to(accelerator.device())
        for count in (8, 8, 300_001)
    )

    def loss(image: Tensor, module: nn.Module) -> Tensor:
        own, hard = (x.half().to(image.dtype) for x in (text, negatives))
        with torch.autocast("cuda", torch.float16):
            value: Tensor = module(image, own, 4.0, -16.0, hard_negatives=hard)
        return value

    for module in (ClipLoss(), SigLipLoss()):
        exact = results(loss, [image.double()], weight, module=module)
        actual = results(loss, [image], weight, module=module)
        assert relative_error(actual[1:], exact[1:]) <= 2e-3


@pytest.mark.slow
@accelerator.ranks(1)
def test_fp16_gradients_only_overflow_if_their_values_do() -> None:
    """At this loss scale, the diagonal's gradient is above 65,504, but no feature's is."""
    features = [x.to(accelerator.device()) for x in similar_pairs(8, 64, torch.float16)]
    loss = partial(ClipLoss(), logit_scale=1.0)
    exact = results(loss, [x.double() for x in features], 2.0**20)
    assert relative_error(results(loss, features, 2.0**20)[1:], exact[1:]) <= 3e-3
    assert not results(loss, features, 2.0**30)[2].isfinite().all()
    assert not results(loss, features, 0.0)[2].any()


@pytest.mark.slow
@accelerator.ranks(1)
def test_fp16_with_fp16_accumulation_or_no_pairs(monkeypatch: pytest.MonkeyPatch) -> None:
    """cuBLAS can't return float32 if it accumulates in fp16."""
    features = [x.to(accelerator.device()) for x in similar_pairs(8, 16, torch.float16)]
    loss = partial(ClipLoss(), logit_scale=1.0)
    assert results(loss, [x[:0] for x in features], hard_negatives=features[0])[0] == 0
    monkeypatch.setattr(torch.backends.cuda.matmul, "allow_fp16_accumulation", True)
    with Kernels() as kernels:
        results(loss, features)
    assert {x.dtype for product in kernels.products for x in product} == {torch.float32}
