"""The five steps of cross-rank batch norm, following ``nn.SyncBatchNorm``.

Each rank's shard has shape ``(N, C, ...)``. All statistics, sums and parameters have shape ``(C,)``
and at least float32 precision. ``invstd`` is ``1 / sqrt(variance + eps)``.

PyTorch only has kernels for these steps on CUDA, where we run a self-check the first time they're
used. If it fails, and on other devices, we use ordinary operators. Both implementations follow the
same steps, so the ranks' communication matches no matter which one each rank uses.
"""

from __future__ import annotations

import math
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from ..._core import passes_self_check

# The kernels use an int32 for the number of elements per channel, summed across all ranks.
_MAX_COUNT = 2**30


class ChannelStatistics(NamedTuple):
    """Per-channel statistics."""

    mean: Tensor
    invstd: Tensor


class RunningStatistics(NamedTuple):
    """Batch norm's running statistics, and the momentum used to update them."""

    mean: Tensor | None
    var: Tensor | None
    momentum: float


def per_channel(values: Tensor, x: Tensor) -> Tensor:
    """Reshape a vector so that it broadcasts along the channels of ``x``."""
    spatial_shape = [1] * (x.dim() - 2)
    return values.reshape(-1, *spatial_shape)


def non_channel_dims(x: Tensor) -> list[int]:
    """Return the dimensions of ``x`` to reduce over when computing per-channel statistics."""
    return [0, *range(2, x.dim())]


def _scale(statistics: ChannelStatistics, weight: Tensor | None) -> Tensor:
    return statistics.invstd if weight is None else statistics.invstd * weight


class PlainNormKernels:
    """Implements each step with ordinary operators."""

    def local_statistics(self, x: Tensor, eps: float) -> ChannelStatistics:
        """Return the statistics of a shard."""
        wide_dtype = torch.promote_types(x.dtype, torch.float32)
        dims = non_channel_dims(x)
        # On CPUs, these two passes are several times faster than var_mean.
        mean = x.mean(dims, dtype=wide_dtype)
        var = (x - per_channel(mean, x)).square_().mean(dims)
        invstd = (var + eps).rsqrt()
        return ChannelStatistics(mean, invstd)

    def combine(
        self, of_ranks: ChannelStatistics, counts: Tensor, running: RunningStatistics, eps: float
    ) -> ChannelStatistics:
        """Return the full tensor's statistics, and update the running statistics.

        Args:
            of_ranks: Every shard's statistics, with shape ``(ranks, C)``.
            counts: The number of elements per channel in each shard, as floats. All must be
                positive.
            running: The buffers to update.
            eps: The epsilon that was used to compute each ``invstd``.
        """
        count = counts.sum()
        shares = counts[:, None] / count
        mean = (shares * of_ranks.mean).sum(0)
        # The total variance is the variance within the shards plus the variance between their
        # means.
        var_within = of_ranks.invstd.pow(-2) - eps
        var_between = (of_ranks.mean - mean).square()
        var = (shares * (var_within + var_between)).sum(0)
        # Like the kernel, update the buffers without incrementing their versions.
        if running.mean is not None:
            running.mean.data.lerp_(mean, running.momentum)
        if running.var is not None:
            unbiased_var = var * count / (count - 1)
            running.var.data.lerp_(unbiased_var, running.momentum)
        invstd = (var + eps).rsqrt()
        return ChannelStatistics(mean, invstd)

    def normalize(
        self, x: Tensor, statistics: ChannelStatistics, weight: Tensor | None, bias: Tensor | None
    ) -> Tensor:
        """Apply batch norm to a shard."""
        y = x - per_channel(statistics.mean, x)
        y *= per_channel(_scale(statistics, weight), x)
        if bias is not None:
            y += per_channel(bias, x)
        return y.to(x.dtype)

    def gradient_sums(self, grad: Tensor, x: Tensor, statistics: ChannelStatistics) -> Tensor:
        """Return the sums of ``grad`` and of ``grad * (x - mean)`` over a shard, stacked."""
        centered = x - per_channel(statistics.mean, x)
        dims = non_channel_dims(x)
        plain_sum = grad.sum(dims, dtype=centered.dtype)
        weighted_sum = centered.mul_(grad).sum(dims)
        return torch.stack([plain_sum, weighted_sum])

    def input_gradient(
        self,
        grad: Tensor,
        x: Tensor,
        statistics: ChannelStatistics,
        weight: Tensor | None,
        sums: Tensor,
        count: int,
    ) -> Tensor:
        """Return a shard's input gradient, given the full tensor's sums and element count."""
        plain_mean, weighted_mean = (sums / count).unbind()
        slope = weighted_mean * statistics.invstd.square()
        # Work in place, so that we only allocate one tensor of the shard's size.
        result = x - per_channel(statistics.mean, x)
        result *= per_channel(-slope, x)  # The gradient through the variance.
        result -= per_channel(plain_mean, x)  # The gradient through the mean.
        result += grad
        result *= per_channel(_scale(statistics, weight), x)
        return result.to(x.dtype)


class FusedNormKernels(PlainNormKernels):
    """Implements each step with one of the kernels that ``nn.SyncBatchNorm`` uses."""

    def local_statistics(self, x: Tensor, eps: float) -> ChannelStatistics:
        mean, invstd = torch.batch_norm_stats(x, eps)
        return ChannelStatistics(mean, invstd)

    def combine(
        self, of_ranks: ChannelStatistics, counts: Tensor, running: RunningStatistics, eps: float
    ) -> ChannelStatistics:
        mean, invstd = torch.batch_norm_gather_stats_with_counts(
            # The kernel only uses `input` to choose the dtype of the counts. We pass the means,
            # which are at least float32, because the counts could overflow in fp16.
            input=of_ranks.mean,
            mean=of_ranks.mean,
            invstd=of_ranks.invstd,
            running_mean=running.mean,
            running_var=running.var,
            momentum=running.momentum,
            eps=eps,
            counts=counts,
        )
        return ChannelStatistics(mean, invstd)

    def normalize(
        self, x: Tensor, statistics: ChannelStatistics, weight: Tensor | None, bias: Tensor | None
    ) -> Tensor:
        # The kernel ignores eps.
        return torch.batch_norm_elemt(x, weight, bias, *statistics, eps=0.0)

    def gradient_sums(self, grad: Tensor, x: Tensor, statistics: ChannelStatistics) -> Tensor:
        # We can omit the weight. It only determines the dtype of the parameter gradients, which we
        # don't use.
        plain_sum, weighted_sum, _, _ = torch.batch_norm_backward_reduce(
            grad, x, *statistics, weight=None, input_g=True, weight_g=False, bias_g=False
        )
        return torch.stack([plain_sum, weighted_sum])

    def input_gradient(
        self,
        grad: Tensor,
        x: Tensor,
        statistics: ChannelStatistics,
        weight: Tensor | None,
        sums: Tensor,
        count: int,
    ) -> Tensor:
        # The kernel sums the per-rank counts, so we can just pass the total. We use torch.full
        # because a CUDA graph can capture a fill, but not a copy from the host.
        counts = torch.full((1,), count, dtype=torch.int32, device=x.device)
        plain_sum, weighted_sum = sums.unbind()
        return torch.batch_norm_backward_elemt(
            grad, x, *statistics, weight, plain_sum, weighted_sum, counts
        )


_PLAIN = PlainNormKernels()
_FUSED = FusedNormKernels()


def choose_kernels(x: Tensor, eps: float) -> PlainNormKernels:
    """Return the fused kernels if they support the full tensor ``x`` and pass the self-check."""
    # Without a positive eps, a channel that's constant within a shard has an infinite invstd there.
    if not x.is_cuda or eps <= 0 or x.numel() > _MAX_COUNT * x.shape[1]:
        return _PLAIN
    compare = partial(_compare, x.device, x.dtype)
    if passes_self_check("A SyncBatchNorm kernel", x.device, x.dtype, compare):
        return _FUSED
    return _PLAIN


def _compare(device: torch.device, dtype: torch.dtype) -> dict[str, tuple[Tensor, Tensor]]:
    """Run both implementations on a small batch, in each memory format.

    PyTorch uses different kernels for each format.
    """
    height = 7
    shape = (2, 8, height, 6)
    element_count = math.prod(shape)
    angles = torch.arange(element_count, dtype=torch.float32, device=device)
    angles = angles.view(shape)
    # Make the shards' means differ, and make the gradient correlate with the input.
    trend = torch.arange(height, device=device)[:, None]
    x = angles.sin() + trend
    grad = (3 * angles).cos() + x / 2
    x = x.to(dtype)
    grad = grad.to(dtype)

    pairs = {}
    for memory_format in (torch.contiguous_format, torch.channels_last):
        for is_affine in (True, False):
            run = partial(_run_two_shards, x, grad, memory_format, is_affine)
            actual = run(_FUSED)
            expected = run(_PLAIN)
            for name in expected:
                label = f"{name} ({memory_format}, affine={is_affine})"
                pairs[label] = (actual[name], expected[name])
    return pairs


def _run_two_shards(
    x: Tensor,
    grad: Tensor,
    memory_format: torch.memory_format,
    is_affine: bool,
    kernels: PlainNormKernels,
) -> dict[str, Tensor]:
    """Run every step for the first of two uneven shards, and return the results by name."""
    eps = 0.25  # Large enough to affect the results.
    first_height = 3
    chunks = x.tensor_split([first_height], dim=2)
    shards = [chunk.contiguous(memory_format=memory_format) for chunk in chunks]
    shard = shards[0]
    shard_grad = grad[:, :, :first_height]
    shard_grad = shard_grad.contiguous(memory_format=memory_format)

    means = []
    invstds = []
    shard_counts = []
    for chunk in shards:
        mean, invstd = kernels.local_statistics(chunk, eps)
        element_count = chunk[:, 0].numel()
        means.append(mean)
        invstds.append(invstd)
        shard_counts.append(mean.new_full((), element_count))
    of_ranks = ChannelStatistics(mean=torch.stack(means), invstd=torch.stack(invstds))
    counts = torch.stack(shard_counts)

    channel_count = x.shape[1]
    ramp = torch.linspace(1, 2, channel_count, dtype=counts.dtype, device=x.device)
    weight = None
    bias = None
    if is_affine:
        weight = ramp
        bias = -ramp
    running_mean = ramp.clone()
    running_var = ramp.clone()
    running = RunningStatistics(running_mean, running_var, momentum=0.75)
    statistics = kernels.combine(of_ranks, counts, running, eps)
    sums = kernels.gradient_sums(shard_grad, shard, statistics)
    count = x[:, 0].numel()
    return {
        "the mean": statistics.mean,
        "the inverse standard deviation": statistics.invstd,
        "the running mean": running_mean,
        "the running variance": running_var,
        "the output": kernels.normalize(shard, statistics, weight, bias),
        "the sum of the gradient": sums[0],
        "the weighted sum of the gradient": sums[1],
        "the gradient": kernels.input_gradient(shard_grad, shard, statistics, weight, sums, count),
    }
