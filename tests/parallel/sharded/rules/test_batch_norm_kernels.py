"""Batch norm matches a single process, both on CPUs and with SyncBatchNorm's CUDA kernels."""

from __future__ import annotations

import copy
import itertools
import warnings
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from collectives.errors import KernelWarning
from collectives.parallel import full_tensor
from tests.support import accelerator
from tests.support.batch_norm_kernels import (
    KERNELS,
    check,
    make_input,
    make_norm,
    make_split,
    step,
)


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
