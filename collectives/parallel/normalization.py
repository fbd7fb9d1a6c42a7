"""Normalization with statistics that are combined across ranks.

Batch, group and instance norm all compute local moments, combine them with a differentiable
all-reduce, and apply an affine map. The two autograd functions here use the fused batch norm
kernels, save only the input, and round the input gradient of fp16/bf16 tensors only once.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

if TYPE_CHECKING:
    from .partition import Partition


def normalize(
    x: Tensor,
    partition: Partition,
    weight: Tensor | None,
    bias: Tensor | None,
    eps: float,
    group_size: int = 1,
) -> tuple[Tensor, Tensor, Tensor]:
    """Normalize each group of ``group_size`` channels of an ``(N, C, ...)`` shard.

    Returns:
        The normalized shard, and the global mean and biased variance of shape ``(C,)``.
    """
    local_mean, local_var, proxy = _Moments.apply(x)  # type: ignore[no-untyped-call]
    share = math.prod(x.shape[dim] / split.size for dim, split in partition.splits.items())
    # Use float64 because the variance is recovered as E[x^2] - E[x]^2, which cancels digits.
    moments = torch.stack([local_mean.double(), local_var + local_mean.double().square()])
    moments = partition.sum(share * moments.view(2, -1, group_size).mean(2, keepdim=True))
    mean, mean_square = moments.expand(2, -1, group_size).flatten(1)
    var = (mean_square - mean.square()).clamp(min=0)
    center = mean.detach().to(proxy.dtype)
    scale = (var + eps).rsqrt() * (1 if weight is None else weight)
    shift = (center - mean) * scale + (0 if bias is None else bias)
    y = _Affine.apply(x, proxy, center, scale.to(proxy.dtype), shift.to(proxy.dtype))  # type: ignore[no-untyped-call]
    return y, mean.detach(), var.detach()


def _per_channel(values: Tensor, x: Tensor) -> Tensor:
    return values.reshape(-1, *[1] * (x.dim() - 2))


class _Moments(torch.autograd.Function):
    """Returns the mean and variance of each channel, and a proxy for the input.

    The proxy has the shape of the input, at least float32 precision, and no data. ``_Affine``
    returns its part of the input gradient through the proxy so that it is not rounded separately.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        # The dtype of the running statistics determines the dtype of the results.
        running = x.new_zeros(2, x.shape[1], dtype=torch.promote_types(x.dtype, torch.float32))
        mean, var = torch.batch_norm_update_stats(x, running[0], running[1], 0.0)
        ctx.save_for_backward(x, mean)
        ctx.set_materialize_grads(False)
        return mean, var, mean.new_zeros(()).expand(x.shape)

    @staticmethod
    def backward(
        ctx: Any, grad_mean: Tensor | None, grad_var: Tensor | None, grad: Tensor | None
    ) -> Tensor | None:
        if grad_mean is None and grad_var is None:
            return grad
        x, mean = ctx.saved_tensors
        count = x.numel() // x.shape[1]
        slope = torch.zeros_like(mean) if grad_var is None else 2 * grad_var / count
        offset = (0 if grad_mean is None else grad_mean / count) - slope * mean
        if grad is None:
            grad = torch.zeros_like(x, dtype=mean.dtype)
        return grad.addcmul_(x, _per_channel(slope, x)).add_(_per_channel(offset, x))


class _Affine(torch.autograd.Function):
    """Computes ``(x - center) * scale + shift`` per channel, for a constant ``center``."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, _proxy: Tensor, center: Tensor, scale: Tensor, shift: Tensor
    ) -> Tensor:
        ctx.save_for_backward(x, center, scale)
        ctx.set_materialize_grads(False)
        # A variance of 0 with eps=1 makes the kernel divide by exactly 1.
        var = torch.zeros_like(center)
        return torch.nn.functional.batch_norm(x, center, var, scale, shift, eps=1.0)

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, ...]:
        if grad is None:
            return (None,) * 5
        x, center, scale = ctx.saved_tensors
        if torch.is_grad_enabled():  # The kernel's double backward assumes local statistics.
            dims = [0, *range(2, x.dim())]
            grad_scale = (grad * (x - _per_channel(center, x))).sum(dims)
            grad_shift = grad.sum(dims, dtype=scale.dtype)
        else:
            _, grad_scale, grad_shift = torch.ops.aten.native_batch_norm_backward(
                grad, x, scale, None, None, center, torch.ones_like(center),
                train=True, eps=1.0, output_mask=[False, True, True],
            )  # fmt: skip
        return None, grad * _per_channel(scale, x), None, grad_scale, grad_shift
