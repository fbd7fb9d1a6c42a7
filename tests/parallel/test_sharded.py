"""Every operation on a ShardedField either matches the full tensor or raises."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError
from collectives.parallel import gather, shard, to_local
from collectives.testing import simulate

pytestmark = pytest.mark.filterwarnings("ignore:Using padding='same' with even kernel")
Function = Callable[[Any], Any]


def noise(*shape: int) -> Tensor:
    generator = torch.Generator().manual_seed(len(shape) + sum(shape))
    return torch.randn(shape, generator=generator, dtype=torch.float64)


def run(function: Function, full: Tensor, shape: tuple[int, ...], order: int = 1) -> list[Tensor]:
    """Return the output and the input gradient. On one rank, this runs plain torch."""

    def program(adapter: Adapter) -> tuple[Tensor, Tensor]:
        exchange, x = Exchange(Mesh(shape), adapter), full.clone().requires_grad_()
        dims = {2 + axis: axis for axis in range(len(shape))}
        y = gather(function(shard(x, exchange, dims, check=False)))
        # Only rank 0 has a loss. Its weights are exactly representable in fp16 and bf16.
        weights = (16 * noise(*y.shape, 1)[..., 0] + 16).round() / 16 * (exchange.rank == 0)
        loss = (y * weights).sum()
        if order == 2:
            loss = torch.autograd.grad(exchange.join(loss), x, create_graph=True)[0].square().sum()
        exchange.join(loss).backward()
        return y.detach(), torch.zeros_like(x) if x.grad is None else x.grad

    outputs, gradients = zip(*simulate(Mesh(shape).size, program), strict=True)
    return [outputs[-1], sum(gradients)]


def check(function: Function, full: Tensor, shape: tuple[int, ...], order: int = 1) -> None:
    actual, expected = run(function, full, shape, order), run(function, full, (1,), order)
    context = f"{function} on {tuple(full.shape)} over {shape}"
    torch.testing.assert_close(actual, expected, rtol=1e-10, atol=1e-10, msg=context.__add__)


def random_window_function(rng: random.Random, ndim: int) -> Function:
    def ints(low: int, high: int) -> list[int]:
        return [rng.randint(low, high) for _ in range(ndim)]

    def bind(name: str, **options: Any) -> Function:
        return partial(getattr(F, f"{name}{ndim}d"), **options)

    kernel, stride, flag = ints(1, 5), ints(1, 3), rng.random() < 0.5
    conv = {"weight": noise(2, 2, *kernel), "bias": noise(2), "dilation": ints(1, 2)}
    pool = {"kernel_size": kernel, "stride": stride, "ceil_mode": rng.random() < 0.5}
    pool["padding"] = [rng.randint(0, k // 2) for k in kernel]
    extra = [rng.randrange(s) for s in stride]
    sizes: list[Any] = [{"size": ints(2, 20)}, {"scale_factor": rng.choice([0.5, 1.7, 2, 3])}]
    resize = partial(F.interpolate, **rng.choice(sizes))
    pad_mode = rng.choice(["reflect", "replicate", "circular"])
    functions: list[Function] = [
        bind("conv", **conv, stride=stride, padding=ints(0, 4)),
        bind("conv", **conv, padding="same" if flag else "valid"),
        bind("conv_transpose", **conv, stride=stride, padding=ints(0, 4), output_padding=extra),
        bind("max_pool", **pool, dilation=ints(1, 2)),
        bind("avg_pool", **pool, count_include_pad=flag),
        partial(F.pad, pad=ints(-4, 6) + ints(-4, 6), value=2.0),
        partial(F.pad, pad=ints(0, 4) + ints(0, 4), mode=pad_mode),
        partial(resize, mode="nearest" if flag else "nearest-exact"),
        partial(resize, mode=("linear", "bilinear", "trilinear")[ndim - 1], align_corners=flag),
    ]
    return rng.choice(functions)


@pytest.mark.parametrize("count", [80, pytest.param(1500, marks=pytest.mark.matrix)])
def test_random_window_operations(count: int) -> None:
    for seed in range(count):
        rng = random.Random(seed)
        shape = rng.choice([(2,), (3,), (5,), (2, 2), (1, 3)])
        ndim = rng.randint(len(shape), 3)
        full = noise(1, 2, *[rng.randint(9, 14) for _ in range(ndim)])
        check(random_window_function(rng, ndim), full, shape)


FIELD, KERNEL, CHANNELS = noise(2, 4, 7, 5), noise(4, 4, 3, 3), noise(4)
LABELS = FIELD.sin().argmax(1).index_fill(1, torch.arange(3), -100)  # Some shards have no label.


def block(x: Tensor) -> Tensor:
    return F.group_norm(F.conv2d(x.tanh(), KERNEL.to(x), padding=1), 2)


SUPPORTED: dict[str, Function] = {
    "arithmetic": lambda x: (1 - x) / (2 + x**2) + FIELD * torch.where(x > 0, -x, 1 / x),
    "activations": lambda x: F.hardswish(F.silu(F.gelu(F.prelu(x, CHANNELS)), inplace=True)),
    "global shape": lambda x: x * x.shape[2] / x.numel() + torch.arange(x.size(-1)),
    "channels last": lambda x: F.linear(F.layer_norm(x.permute(0, 2, 3, 1), [4]), noise(3, 4)),
    "linear with a vector": lambda x: F.linear(x.permute(0, 2, 3, 1), CHANNELS).mean(1),
    "numpy dimension": lambda x: x - x.mean(np.int64(2), keepdim=True),
    "channel shuffle": lambda x: x.view(2, 2, 2, 7, 5).transpose(1, 2).flatten(1, 2),
    "channel slices": lambda x: torch.cat([x[:, 1:], x.chunk(2, 1)[0], FIELD], 1),
    "channel reductions": lambda x: x.softmax(1).max(1).values + x.var(dim=1) + x.sum(1),
    "spatial means": lambda x: x.mean(2, keepdim=True) * x.sum(-1)[..., None] + x.mean(),
    "global max with ties": lambda x: F.adaptive_max_pool2d(x - x.detach() + FIELD.sign(), 1),
    "pixel shuffle": lambda x: F.pixel_shuffle(x, 2),
    "fewer rows than ranks": lambda x: x + F.interpolate(F.avg_pool2d(x, 5), (7, 5)),
    "regression losses": lambda x: F.mse_loss(x, -FIELD) + F.huber_loss(x, -x, reduction="sum"),
    "hard labels": lambda x: F.cross_entropy(x, LABELS, CHANNELS.abs(), label_smoothing=0.1),
    "soft labels": lambda x: F.cross_entropy(x, FIELD.cos().softmax(1)),
    "checkpoint": partial(checkpoint, block, use_reentrant=False),
    "reentrant checkpoint": partial(checkpoint, block, use_reentrant=True),
}


@pytest.mark.parametrize("name", SUPPORTED)
@pytest.mark.parametrize("shape", [(3,), (2, 2)], ids=str)
def test_supported_operations(name: str, shape: tuple[int, ...]) -> None:
    if name == "reentrant checkpoint" and torch.__version__ < "2.13":
        pytest.skip("older versions of torch.autograd.backward do not call __torch_function__")
    check(SUPPORTED[name], FIELD, shape)


def test_double_backward() -> None:
    check(block, FIELD, (3,), order=2)


UNSUPPORTED: dict[str, Function] = {
    "flatten": lambda x: x.flatten(2),
    "view": lambda x: x.view(2, 4, 5, 7),
    "__getitem__": lambda x: x[:, :, 1:],
    "softmax": lambda x: x.softmax(2),
    "std": lambda x: x.std(),
    "max": lambda x: x.max(FIELD),
    "roll": lambda x: x.roll(1, 2),
    "fft_rfft2": torch.fft.rfft2,
    "cat": lambda x: torch.cat([x, x], 2),
    "layer_norm": lambda x: F.layer_norm(x, (7, 5)),
    "adaptive_avg_pool2d": lambda x: F.adaptive_avg_pool2d(x, 2),
    "interpolate": lambda x: F.interpolate(x, scale_factor=2, mode="bicubic"),
    "add": lambda x: x + to_local(x),
    "add_": lambda x: FIELD.clone().add_(x),
    "mul": lambda x: x * x.transpose(2, 3),
    "rrelu": lambda x: F.rrelu(x, training=True),
    "l1_loss": lambda x: F.l1_loss(x, FIELD, weight=FIELD.abs()),  # type: ignore[call-arg]
}


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_unsupported_operations_raise(name: str) -> None:
    with pytest.raises(ArgumentError, match=rf"cannot apply {name} to .*rank . of 2.*gather"):
        run(UNSUPPORTED[name], FIELD, (2,))


@pytest.mark.parametrize("scale", [1.1, 2.1])
def test_scale_factors_on_which_the_kernels_of_torch_disagree(scale: float) -> None:
    resize = partial(F.interpolate, scale_factor=scale)
    with pytest.raises(ArgumentError, match="recompute_scale_factor=True"):
        run(resize, FIELD, (2,))
    check(partial(resize, recompute_scale_factor=True), FIELD, (2,))


def test_ranks_that_hold_the_same_rows_share_a_dropout_mask() -> None:
    def program(adapter: Adapter) -> Tensor:
        rows = shard(FIELD, Exchange(Mesh((2, 2)), adapter), {2: 0, 3: 1}).mean(3)
        torch.manual_seed(0)
        return gather(F.dropout(rows))

    first, *others = simulate(4, program)
    torch.testing.assert_close(others, [first] * 3)


SUMS: dict[str, Function] = {
    "convolution": lambda x: F.conv2d(x, KERNEL.round().to(x), padding=1),
    "batch norm": lambda x: F.batch_norm(x, None, None, training=True),
    "group norm": lambda x: F.group_norm(x, 2),
    "global pool": lambda x: F.adaptive_avg_pool2d(1024 * x, 1),  # The sum overflows in fp16.
    "interpolate": lambda x: F.interpolate(x, scale_factor=2, mode="bilinear"),
}


@pytest.mark.parametrize("name", SUMS)
@pytest.mark.parametrize("size", [2, 5, pytest.param(32, marks=pytest.mark.matrix)])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_half_precision_is_as_accurate_as_torch(dtype: torch.dtype, size: int, name: str) -> None:
    x, function = (noise(4, 4, 5 * size, 6) + 3).to(dtype), SUMS[name]
    results = run(function, x, (size,)), run(function, x, (1,)), run(function, x.double(), (1,))
    for actual, baseline, exact in zip(*results, strict=True):
        assert actual.dtype == dtype
        assert (actual - exact).norm() <= 1.5 * (baseline - exact).norm()


@pytest.mark.parametrize("name", ["convolution", "batch norm", "group norm"])
def test_backward_saves_no_copy_of_the_input(name: str) -> None:
    def program(adapter: Adapter) -> None:
        exchange, saved = Exchange(Mesh((2, 2)), adapter), set()
        x = shard(noise(2, 4, 32, 32).requires_grad_(), exchange, {2: 0, 3: 1})

        def pack(tensor: Tensor) -> Tensor:
            if tensor.numel() > 1000:
                saved.add(tensor.untyped_storage().data_ptr())
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            SUMS[name](x)
        assert saved == {x.data_ptr()}

    simulate(4, program)


def test_channels_last_is_preserved() -> None:
    def program(adapter: Adapter) -> bool:
        x = shard(FIELD.to(memory_format=torch.channels_last), Exchange(Ring, adapter), {2: 0})
        y: Tensor = SUMS["batch norm"](SUMS["convolution"](x))
        return y.is_contiguous(memory_format=torch.channels_last)

    assert all(simulate(3, program))
