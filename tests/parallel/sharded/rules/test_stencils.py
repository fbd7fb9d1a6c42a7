"""Convolution, pooling and padding of sharded tensors match one process."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError
from collectives.parallel import full_tensor, shard
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.rules import (
    FIELD,
    KERNEL,
    Placement,
    check_autocast,
    check_gathers,
    check_half_precision,
    check_saves_only_the_input,
    check_stays_sharded,
    every_mesh,
    every_placement,
    half_dtypes,
    rank_counts,
)
from tests.support.sharded import Function, check, noise, on_mesh


def block(x: Tensor) -> Tensor:
    return F.group_norm(F.conv2d(x.tanh(), KERNEL.to(x), padding=1), 2)


SHARDED: dict[str, Function] = {
    "global max with ties": lambda x: F.adaptive_max_pool2d(x - x.detach() + FIELD.sign(), 1),
    "pixel shuffle": lambda x: F.pixel_shuffle(x, 2),
    "checkpoint": partial(checkpoint, block, use_reentrant=False),
    "reentrant checkpoint": partial(checkpoint, block, use_reentrant=True),
    "pixel unshuffle": lambda x: F.pixel_unshuffle(F.pad(x, (1, 0, 0, 5)), 2),
    "adaptive pooling": lambda x: F.adaptive_avg_pool2d(F.pad(x, (1, 0, 0, 5)), (4, 3)),
    "convolution of empty shards": lambda x: F.conv2d(x[:, :, :3], KERNEL[:, :, :1, :1]),
    "circular padding": lambda x: F.pad(x, (1, 2, 3, 0), mode="circular"),
    "tile of only padding": lambda x: F.conv2d(x, KERNEL, padding=(9, 7), stride=2),
    "positional options": lambda x: F.avg_pool2d(
        F.conv_transpose2d(x, KERNEL, None, 2, 1, 1), 3, 2, 1, True
    ),
}


@pytest.mark.parametrize("name", SHARDED)
@every_placement
def test_operations_that_stay_sharded(name: str, placement: Placement) -> None:
    check_stays_sharded(SHARDED[name], placement)


# Each function is listed with what its rule needs, if it has one.
GATHERED: dict[str, tuple[Function, str | None]] = {
    "adaptive pooling": (
        lambda x: F.adaptive_avg_pool2d(x, 2),
        "an output size that divides the input size",
    ),
}


@pytest.mark.parametrize("name", GATHERED)
@every_mesh
def test_operations_that_gather(name: str, mesh: tuple[int, ...]) -> None:
    function, need = GATHERED[name]
    check_gathers(function, mesh, need)


SUMS: dict[str, Function] = {
    "convolution": lambda x: F.conv2d(x, KERNEL.round().to(x), padding=1),
    "global pool": lambda x: F.adaptive_avg_pool2d(1024 * x, 1),  # The sum overflows in fp16.
}


@pytest.mark.parametrize("name", SUMS)
@rank_counts
@half_dtypes
def test_half_precision_is_as_accurate_as_torch(dtype: torch.dtype, size: int, name: str) -> None:
    check_half_precision(SUMS[name], dtype, size)


@pytest.mark.parametrize("name", SUMS)
def test_result_follows_autocast(name: str) -> None:
    check_autocast(SUMS[name])


def test_global_3d_pooling_follows_autocast() -> None:
    check_autocast(lambda x: F.adaptive_avg_pool3d(x, 1) + F.adaptive_max_pool3d(x, 1))


def test_backward_saves_no_copy_of_the_input() -> None:
    check_saves_only_the_input(SUMS["convolution"])


def test_double_backward() -> None:
    check(block, FIELD, (3,), order=2)


def test_channels_last_is_preserved() -> None:
    def program(adapter: Adapter) -> bool:
        x = shard(FIELD.to(memory_format=torch.channels_last), Exchange(Ring, adapter), {2: 0})
        y = F.batch_norm(SUMS["convolution"](x), None, None, training=True)
        return y.is_contiguous(memory_format=torch.channels_last)

    assert all(simulate(3, program))


class LargeOperators(TorchDispatchMode):
    """Lists the operators that write half of a shard of ``IMAGE`` on three ranks, and all calls."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.names: list[str] = []
        self.calls: list[object] = []

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: Any = (), kwargs: Any = None
    ) -> Any:
        self.calls.append(func)
        if any(cls is not Tensor for cls in types):
            return NotImplemented
        result = func(*args, **(kwargs or {}))
        first = result[0] if isinstance(result, tuple) else result
        is_written = isinstance(first, Tensor) and not first.is_meta and not func.is_view
        if is_written and first.numel() >= IMAGE.numel() / 6:
            self.names.append(func.overloadpacket.__name__)
        return result


IMAGE = noise(2, 4, 36, 8)


@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last], ids=str)
def test_convolution_copies_the_shard_once_for_each_use(memory_format: torch.memory_format) -> None:
    def operators(split: Function) -> tuple[list[str], list[str]]:
        x = split().requires_grad_()
        grad = split()
        with LargeOperators() as forward:
            y = F.conv2d(x, KERNEL, padding=1)
        with LargeOperators() as backward:
            torch.autograd.grad(y, x, grad)
        return forward.names, backward.names

    for forward, backward in on_mesh(operators, IMAGE.to(memory_format=memory_format), (3,)):
        assert forward == ["cat", "convolution"]
        assert backward == ["cat", "convolution_backward", "clone"]  # The tile was not saved.


def test_caches_do_not_change_the_operators() -> None:
    """A selective checkpoint expects the operators of the forward pass in its recomputation."""

    def operators(split: Function) -> list[list[object]]:
        x = split()
        runs = []
        for _ in range(2):
            with LargeOperators() as mode:
                F.conv2d(F.conv2d(x, KERNEL), KERNEL, padding=1)
            runs.append(mode.calls)
        return runs

    full = noise(2, 4, 13, 23).to(memory_format=torch.channels_last)  # No other test has its shape.
    for first, second in on_mesh(operators, full, (2,)):
        assert first == second


def test_ranks_may_differ_in_their_memory_formats() -> None:
    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Ring, adapter)
        full = FIELD.to(memory_format=torch.channels_last) if exchange.rank else FIELD
        return full_tensor(F.conv2d(shard(full, exchange, {2: 0}, check=False), KERNEL, padding=1))

    torch.testing.assert_close(simulate(2, program), [F.conv2d(FIELD, KERNEL, padding=1)] * 2)


def test_options_may_be_tensors_that_change() -> None:
    def pad_twice(x: Tensor) -> Tensor:
        width: Any = torch.tensor(1)
        y = F.pad(x, (0, 0, width, 0))[:, :, 1:]
        width += 1
        return F.pad(y, (0, 0, width, 0))

    check(pad_twice, FIELD, (2,))


@pytest.mark.parametrize(
    "options",
    [{"padding": -1}, {"padding": "full"}, {"padding": "same", "stride": 2}, {"stride": (1, 1, 1)}],
    ids=str,
)
def test_invalid_options_of_a_convolution_raise_as_in_torch(options: dict[str, Any]) -> None:
    with pytest.raises(RuntimeError) as expected:
        F.conv2d(FIELD, KERNEL, **options)
    with pytest.raises(RuntimeError, match=re.escape(str(expected.value))):
        on_mesh(lambda split: F.conv2d(split(), KERNEL, **options), FIELD, (2,))


@pytest.mark.parametrize("saved_operator", [torch.ops.aten.convolution.default, None], ids=str)
def test_selective_checkpoint_with_empty_caches(saved_operator: object) -> None:
    def policy(_: object, func: Any, *_args: object, **_kwargs: object) -> bool:
        creates_memory = func.overloadpacket.__name__.startswith(("empty", "new_", "zeros"))
        return func is saved_operator or (saved_operator is None and creates_memory)

    def function(x: Tensor) -> Any:
        x = x.contiguous(memory_format=torch.channels_last)
        contexts = partial(create_selective_checkpoint_contexts, policy)
        convolve = partial(F.conv2d, weight=KERNEL, padding=1)
        return checkpoint(
            lambda x: convolve(convolve(x).tanh()), x, use_reentrant=False, context_fn=contexts
        )

    # No other test has these shapes.
    check(function, noise(2, 4, 11, 17 if saved_operator else 19), (2,))


@pytest.mark.matrix
@pytest.mark.ranks(2)
def test_backward_inside_a_compiled_function() -> None:
    def step(x: Tensor) -> None:
        block(x).square().sum().backward()

    expected = FIELD.clone().requires_grad_()
    step(expected)
    actual = FIELD.clone().requires_grad_()
    torch.compile(step, backend="aot_eager")(shard(actual, Exchange(Ring, RawDDPAdapter()), {2: 0}))
    torch.testing.assert_close(actual.grad, expected.grad)


@pytest.mark.slow
@accelerator.ranks(2)
def test_gradient_penalty_on_an_accelerator_needs_one_thread() -> None:
    """The ranks create different numbers of nodes, and the loss has two independent terms."""
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=20)
    split = partial(shard, exchange=exchange, dims={2: "ring"})

    def critic(x: Tensor, weights: Tensor) -> Tensor:
        for weight in weights:
            x = F.conv2d(x, weight, padding=1).tanh()
            x = F.avg_pool2d(x, kernel_size=(3, 1), stride=(2, 1), padding=(1, 0))
            x = F.interpolate(x, scale_factor=(2, 1))
        return x.sum()

    def step(split: Function, *, has_threads: bool = False) -> Tensor:
        weights = noise(6, 2, 2, 3, 3).cuda().requires_grad_()
        real, mixed = noise(2, 1, 2, 16, 4).cuda()
        score = critic(split(real), weights)
        mixed_score = critic(split(mixed.requires_grad_()), weights)
        with torch.autograd.set_multithreading_enabled(has_threads):
            (slope,) = torch.autograd.grad(mixed_score, mixed, create_graph=True)
        (gradient,) = torch.autograd.grad(score + slope.square().sum(), weights)
        return gradient

    with pytest.raises(ArgumentError, match="set_multithreading_enabled"):
        step(split, has_threads=True)
    for _ in range(3):
        torch.testing.assert_close(step(split), step(lambda x: x))
