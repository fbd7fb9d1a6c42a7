"""Batch norm matches a single process, both on CPUs and with SyncBatchNorm's CUDA kernels."""

from __future__ import annotations

import copy
import itertools
import warnings
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh
from collectives.errors import KernelWarning
from collectives.nn import _self_check as self_check
from collectives.parallel import full_tensor, shard
from tests.support import accelerator
from tests.support.rules import with_empty_shard
from tests.support.sharded import noise

KERNELS = [
    "batch_norm_stats",
    "batch_norm_gather_stats_with_counts",
    "batch_norm_elemt",
    "batch_norm_backward_reduce",
    "batch_norm_backward_elemt",
]
Split = Callable[[Tensor], Tensor]


def device() -> torch.device:
    return accelerator.device() if torch.cuda.is_available() else torch.device("cpu")


def make_split(world_size: int) -> Split:
    """Shard along two axes on four ranks. On three, leave one without rows."""
    mesh = Mesh((2, 2) if world_size == 4 else (world_size, 1))
    exchange = Exchange(mesh, RawDDPAdapter())

    def split(x: Tensor) -> Tensor:
        dims = {2: 0, 3: 1} if x.dim() > 3 else {0: 0}
        sharded = shard(x, exchange, dims, check=False)
        return with_empty_shard(sharded) if world_size == 3 else sharded

    return split


def make_norm(cls: Any = nn.BatchNorm2d, **options: Any) -> nn.Module:
    norm: nn.Module = cls(4, momentum=0.3, **options)
    for parameter in norm.parameters():
        parameter.data.copy_(noise(4))
    return norm.to(device())


def make_input(*shape: int) -> Tensor:
    return (noise(*shape) + 3).to(device())


def step(norm: nn.Module, full: Tensor, split: Split, order: int = 1) -> dict[str, Any]:
    """Apply a copy of the layer twice, and return the result, the gradients and the buffers."""
    norm = copy.deepcopy(norm)
    x = full.clone().requires_grad_()
    hidden = norm(split(x)).sin()
    y = full_tensor(checkpoint(norm, hidden, use_reentrant=False))
    loss = (y * full.cos()).sum()
    if order == 2:
        with torch.autograd.set_multithreading_enabled(False):
            gradients = torch.autograd.grad(loss, [x, *norm.parameters()], create_graph=True)
        loss = torch.stack([gradient.square().sum() for gradient in gradients]).sum()
    loss.backward()
    results = {name: parameter.grad for name, parameter in norm.named_parameters()}
    return {"y": y.detach(), "x": x.grad, **results, **dict(norm.named_buffers())}


def check(norm: nn.Module, full: Tensor, split: Split, order: int = 1) -> None:
    expected = step(norm, full, lambda x: x, order)
    torch.testing.assert_close(step(norm, full, split, order), expected, rtol=1e-9, atol=1e-9)


def check_results_and_derivatives(world_size: int) -> None:
    warnings.simplefilter("error", KernelWarning)
    split = make_split(world_size)
    image = make_input(2, 4, 7, 5)
    for is_set, order in itertools.product((True, False), (1, 2)):
        norm = make_norm(affine=is_set, track_running_stats=is_set).double()
        check(norm, image, split, order)
        check(norm, image.to(memory_format=torch.channels_last), split, order)
    check(make_norm(nn.BatchNorm1d).double(), make_input(9, 4), split)
    check(make_norm(nn.BatchNorm3d).double(), make_input(1, 4, 5, 3, 2), split)
    check(make_norm().double(), image.transpose(2, 3), split)


@pytest.mark.slow
@pytest.mark.ranks(1, 2, 3, 4, 5)
def test_results_and_derivatives_on_cpus(world_size: int) -> None:
    check_results_and_derivatives(world_size)


@pytest.mark.slow
@accelerator.ranks(1, 2, 3, 4, 5)
def test_results_and_derivatives_on_gpus(world_size: int) -> None:
    check_results_and_derivatives(world_size)


@pytest.mark.parametrize("order", [1, 2])
@pytest.mark.ranks(2)
def test_checkpoint_that_ends_in_batch_norm_updates_the_statistics(order: int) -> None:
    check(make_norm().double(), make_input(2, 4, 7, 5), make_split(2), order)


def check_half_precision_is_as_accurate_as_torch() -> None:
    warnings.simplefilter("error", KernelWarning)
    split = make_split(2)
    # A shard has more elements in a channel than fp16 can count.
    image = make_input(2, 4, 260, 260)
    for dtype in (torch.float16, torch.bfloat16):
        x = image.to(dtype, memory_format=torch.channels_last)
        bare = make_norm(affine=False, track_running_stats=False)
        for norm in (make_norm(), make_norm().to(dtype), bare):
            actual = step(norm, x, split)
            baseline = step(copy.deepcopy(norm).cpu(), x.cpu(), lambda x: x)
            exact = step(copy.deepcopy(norm).cpu().double(), x.cpu().double(), lambda x: x)
            for name, value in exact.items():
                assert actual[name].dtype == baseline[name].dtype
                error = (actual[name].cpu() - value).double().norm()
                baseline_error = (baseline[name] - value).double().norm()
                assert error <= 1.5 * baseline_error + 1e-4 * value.double().norm(), name


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_half_precision_on_cpus() -> None:
    check_half_precision_is_as_accurate_as_torch()


@pytest.mark.slow
@accelerator.ranks(2)
def test_half_precision_on_gpus() -> None:
    check_half_precision_is_as_accurate_as_torch()


@accelerator.ranks(2)
def test_each_kernel_runs_once_without_a_host_sync() -> None:
    x = make_split(2)(make_input(2, 4, 7, 5).float())  # It does not require grad.
    norm = make_norm()
    norm(x).sin().sum().backward()
    norm.bias.requires_grad_(False)
    spies: dict[str, Any] = {name: mock.Mock(wraps=getattr(torch, name)) for name in KERNELS}
    with mock.patch.multiple(torch, **spies), accelerator.host_syncs() as syncs:
        norm(x.requires_grad_()).sin().sum().backward()
    assert syncs == []
    assert [spy.call_count for spy in spies.values()] == [1] * len(KERNELS)


def check_arguments_that_the_kernels_would_misread() -> None:
    split = make_split(2)
    image = make_input(2, 4, 7, 5)
    weight, bias = make_input(4, 2).unbind(1)  # They are not contiguous.
    constant_in_a_shard = image.clone()
    constant_in_a_shard[:, :, :3] = 1

    def normalize(x: Tensor, eps: float) -> Tensor:
        return torch.nn.functional.batch_norm(x, None, None, weight, bias, training=True, eps=eps)

    torch.testing.assert_close(full_tensor(normalize(split(image), 0.1)), normalize(image, 0.1))
    actual = full_tensor(normalize(split(constant_in_a_shard), 0.0))
    torch.testing.assert_close(actual, normalize(constant_in_a_shard, 1e-30))
    with pytest.raises(RuntimeError, match="running_mean should contain 3 elements not 4"):
        make_norm().double()(split(image[:, :3]))


@pytest.mark.ranks(2)
def test_unusual_arguments_on_cpus() -> None:
    check_arguments_that_the_kernels_would_misread()


@accelerator.ranks(2)
def test_unusual_arguments_on_gpus() -> None:
    check_arguments_that_the_kernels_would_misread()


@pytest.mark.slow
@accelerator.ranks(2)
def test_faulty_kernel_on_one_rank_is_replaced(rank: int) -> None:
    split = make_split(2)
    image = make_input(2, 4, 7, 5)
    for name in KERNELS:
        kernel = getattr(torch, name)

        def faulty(*args: Any, kernel: Any = kernel, **kwargs: Any) -> Any:
            result = kernel(*args, **kwargs)
            last = result if isinstance(result, Tensor) else result[1]
            last *= 1.1
            return result

        with (
            mock.patch.object(torch, name, faulty if rank == 0 else kernel),
            mock.patch.dict(self_check._cached_results, clear=True),
            warnings.catch_warnings(record=True) as caught,
        ):
            warnings.simplefilter("always")
            check(make_norm().double(), image, split)
        messages = [str(warning.message) for warning in caught if warning.category is KernelWarning]
        assert len(messages) == (rank == 0), name
        assert all("SyncBatchNorm kernel failed its self-check" in message for message in messages)
