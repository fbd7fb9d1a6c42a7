"""Rules for normalization layers, which combine their statistics across ranks.

Batch norm follows the same steps as ``nn.SyncBatchNorm``, in a single autograd function. Activation
checkpointing therefore recomputes it, and updates its running statistics, exactly as often as it
would for PyTorch's kernel.

Group and instance norm compute local moments, combine them with a differentiable all-reduce, and
apply an affine transform. So does batch norm's double backward. The two autograd functions for
this, ``_Moments`` and ``_Affine``, use PyTorch's batch norm kernels, save only the input, and round
the input gradient of fp16/bf16 tensors only once.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Any, override

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ..._core import disable_compile, upcast
from ..dispatch import Function, function_rule, require
from ..layout import Layout
from ..local import assemble, localize, relayout, replicate
from ..tensor import ShardedTensor, layout_of
from ..transfer import communicating, memory_format_of, sum_over
from .batch_norm_kernels import (
    ChannelStatistics,
    PlainNormKernels,
    RunningStatistics,
    choose_kernels,
    non_channel_dims,
    per_channel,
)
from .operands import channel_dim, require_only_spatial_splits, without_empty_shards
from .reductions import sharded_mean


@function_rule(F.batch_norm)
def _batch_norm(
    func: Function,
    x: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    *,
    weight: Tensor | None,
    bias: Tensor | None,
    training: bool,
    momentum: float,
    eps: float,
) -> Tensor:
    layout = layout_of(x)
    require(x.dim() > 1, "an input with a channel dimension")
    require(channel_dim(x) not in layout.splits, "unsharded channels")
    require(x.numel() > 0, "a non-empty tensor")
    per_channel_arguments = (running_mean, running_var, weight, bias)
    if training:
        _require_kernel_arguments(x, per_channel_arguments)
    layout = without_empty_shards(layout)
    local = localize(x, layout)

    if training:
        running = RunningStatistics(running_mean, running_var, momentum)
        kernels = choose_kernels(x, eps)
        y = _BatchNorm.apply(local, weight, bias, layout, running, eps, kernels)
    else:
        replicated = [replicate(argument, layout) for argument in per_channel_arguments]
        y = func(local, *replicated, training=False, momentum=momentum, eps=eps)
        if y.requires_grad:
            match_format = partial(_match_input_format, is_contiguous=local.is_contiguous())
            y.register_hook(match_format)
    result = assemble(y, layout, like=x)
    return relayout(result, layout_of(x))


@function_rule(F.group_norm)
def _group_norm(
    func: Function,
    x: Tensor,
    num_groups: int,
    *,
    weight: Tensor | None,
    bias: Tensor | None,
    eps: float,
) -> Tensor:
    layout = _layout_for_groups(x)
    local = localize(x, layout)
    channel_count = x.shape[1]
    # Run on a tiny input to validate the arguments and find the result dtype under autocast.
    with torch.no_grad():
        tiny = local.new_zeros(1, channel_count, 2)
        dtype = func(tiny, num_groups, weight, bias, eps).dtype
    group_size = channel_count // num_groups
    y = _normalize_each_sample(local.to(dtype), layout, weight, bias, eps, group_size)
    result = assemble(y, layout, like=x)
    return relayout(result, layout_of(x))


@function_rule(F.instance_norm)
def _instance_norm(
    _: Function,
    x: Tensor,
    *,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    weight: Tensor | None,
    bias: Tensor | None,
    use_input_stats: bool,
    momentum: float,
    eps: float,
) -> Tensor:
    has_running_statistics = running_mean is not None or not use_input_stats
    require(not has_running_statistics, "track_running_stats=False")
    require(x.dim() > 2, "an input with a spatial dimension")
    layout = _layout_for_groups(x)
    y = _normalize_each_sample(localize(x, layout), layout, weight, bias, eps, group_size=1)
    result = assemble(y, layout)
    return relayout(result, layout_of(x))


def _layout_for_groups(x: Tensor) -> Layout:
    """Return the layout to use for computing group or instance norm."""
    layout = layout_of(x)
    require_only_spatial_splits(x)
    require(x.numel() > 0, "a non-empty tensor")
    return without_empty_shards(layout)


def _normalize_each_sample(
    local: Tensor,
    layout: Layout,
    weight: Tensor | None,
    bias: Tensor | None,
    eps: float,
    group_size: int,
) -> Tensor:
    """Normalize an ``(N, C, ...)`` shard by treating it as one sample with ``N * C`` channels."""
    sample_count = len(local)
    spatial_shape = local.shape[2:]
    folded = local.reshape(1, -1, *spatial_shape)
    if weight is not None:
        weight = weight.repeat(sample_count)
    if bias is not None:
        bias = bias.repeat(sample_count)
    y = _normalize(folded, layout, weight, bias, eps, group_size)
    return y.view(local.shape)


@function_rule(F.layer_norm, F.rms_norm)
def _layer_norm(func: Function, x: Tensor, shape: Sequence[int], **options: Any) -> Tensor:
    layout = layout_of(x)
    dims = range(-len(shape), 0)
    are_dims_local = layout.splits.keys().isdisjoint(dims)
    if are_dims_local:
        options = {name: replicate(option, layout) for name, option in options.items()}
        y = func(localize(x, layout), shape, **options)
        return assemble(y, layout)

    trailing_shape = x.shape[-len(shape) :]
    require(
        trailing_shape == tuple(shape), "an input whose trailing dimensions match normalized_shape"
    )
    eps = options["eps"]
    # With eps=None, the rms_norm kernel picks its own value.
    require(eps is not None, "an explicit eps")
    require(x.is_floating_point(), "a real floating-point tensor")
    # Normalize a single element to find the result dtype under autocast.
    element = torch.ones(1, dtype=x.dtype, device=x.device)
    dtype = func(element, [1]).dtype

    y = upcast(x)
    if func is F.layer_norm:
        y = y - sharded_mean(y, dims, keepdim=True)
    mean_square = sharded_mean(y * y, dims, keepdim=True)
    y = y * (mean_square + eps).rsqrt()

    local = localize(y, layout)
    weight = options["weight"]
    bias = options.get("bias")  # rms_norm doesn't take a bias.
    if weight is not None:
        local = local * localize(weight, layout)
    if bias is not None:
        local = local + localize(bias, layout)
    return assemble(local.to(dtype), layout)


# ---- cross-rank statistics -----------------------------------------------------------------------


def _normalize(
    x: Tensor,
    layout: Layout,
    weight: Tensor | None,
    bias: Tensor | None,
    eps: float,
    group_size: int = 1,
) -> Tensor:
    """Normalize each group of ``group_size`` channels of an ``(N, C, ...)`` shard."""
    local_mean, local_var, proxy = _Moments.apply(x)
    mean, var = _combine_moments(local_mean, local_var, layout, group_size)

    # We compute (x - center) * scale + shift, where center is the mean, rounded and detached. The
    # shift corrects for the rounding error and carries the mean's gradient.
    center = mean.detach().to(proxy.dtype).contiguous()  # The kernels assume that it's contiguous.
    scale = (var + eps).rsqrt()
    if weight is not None:
        scale = scale * weight
    shift = (center - mean) * scale
    if bias is not None:
        shift = shift + bias
    # Stack scale and shift so that a single all-reduce sums both gradients.
    stacked = torch.stack([scale, shift])
    stacked = replicate(stacked, layout)
    scale, shift = stacked.to(proxy.dtype)
    y: Tensor = _Affine.apply(x, proxy, center, scale, shift)
    return y


def _combine_moments(
    local_mean: Tensor, local_var: Tensor, layout: Layout, group_size: int
) -> tuple[Tensor, Tensor]:
    """Return the mean and biased variance of each channel's group, across all ranks.

    We can't average variances across ranks, but we can average the means of ``x`` and ``x**2``. For
    example, with ``[1, 3 | 8]``, the ranks have means 2 and 8, mean squares 5 and 64, and weights
    2/3 and 1/3. That gives a mean of 4, a mean square of 74/3, and a variance of 74/3 - 4**2 =
    26/3. The subtraction loses precision, so we compute everything in float64.
    """
    local_mean_square = local_var + local_mean.double().square()
    by_channel = torch.stack([local_mean.double(), local_mean_square])
    grouped_shape = (2, -1, group_size)  # (moments, groups, channels per group)
    by_group = by_channel.view(grouped_shape).mean(2, keepdim=True)

    share = 1.0
    for split in layout.splits.values():
        share *= split.count / split.size
    contribution = share * by_group
    combined = assemble(contribution, layout.unsharded(), total=layout.axes)
    mean, mean_square = combined.expand(grouped_shape).flatten(1)
    var = (mean_square - mean.square()).clamp(min=0)
    return mean, var


def _match_input_format(grad: Tensor | None, *, is_contiguous: bool) -> Tensor | None:
    """Convert a gradient to the same memory format as batch norm's input.

    With a batch size of one, PyTorch's CPU kernel can mistake channels-last for contiguous. It then
    silently gives wrong results unless the input and the gradient have the same format.
    """
    if grad is None or len(grad) > 1:
        return grad
    if grad.is_contiguous() == is_contiguous:
        return grad
    if is_contiguous:
        return grad.contiguous()
    channels_last = grad.movedim(1, -1).contiguous()
    return channels_last.movedim(-1, 1)


class _Moments(torch.autograd.Function):
    """Returns the mean and variance of each channel, and a proxy for the input.

    The proxy is a placeholder with the input's shape, at least float32 precision, and no data. The
    input's gradient has two terms, one from this function and one from ``_Affine``. ``_Affine``
    returns its term as the proxy's gradient, so that we can add the two before rounding to the
    input's dtype.
    """

    @staticmethod
    @override
    def forward(ctx: Any, x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        # The dtype of the running statistics determines the dtype of the results.
        dtype = torch.promote_types(x.dtype, torch.float32)
        channel_count = x.shape[1]
        running_mean, running_var = x.new_zeros(2, channel_count, dtype=dtype)
        mean, var = torch.batch_norm_update_stats(x, running_mean, running_var, momentum=0.0)
        ctx.save_for_backward(x, mean)
        ctx.set_materialize_grads(False)
        proxy = mean.new_zeros(()).expand(x.shape)
        return mean, var, proxy

    @staticmethod
    @override
    def backward(
        ctx: Any, grad_mean: Tensor | None, grad_var: Tensor | None, grad_proxy: Tensor | None
    ) -> Tensor | None:
        if grad_mean is None and grad_var is None:
            return grad_proxy
        x, mean = ctx.saved_tensors
        count = x.numel() // x.shape[1]

        # The moments' contribution to the gradient is
        # (grad_mean + 2 * grad_var * (x - mean)) / count, which we write as slope * x + offset.
        slope = torch.zeros_like(mean) if grad_var is None else 2 * grad_var / count
        offset = -slope * mean
        if grad_mean is not None:
            offset = offset + grad_mean / count

        grad = grad_proxy
        if grad is None:
            grad = torch.zeros_like(x, dtype=mean.dtype)
        grad.addcmul_(x, per_channel(slope, x))
        return grad.add_(per_channel(offset, x))


class _Affine(torch.autograd.Function):
    """Computes ``(x - center) * scale + shift`` per channel. ``center`` gets no gradient."""

    @staticmethod
    @override
    def forward(
        ctx: Any, x: Tensor, _proxy: Tensor, center: Tensor, scale: Tensor, shift: Tensor
    ) -> Tensor:
        ctx.save_for_backward(x, center, scale)
        ctx.set_materialize_grads(False)
        # A variance of 0 with eps=1 makes the kernel divide by exactly 1.
        var = torch.zeros_like(center)
        return F.batch_norm(x, center, var, weight=scale, bias=shift, eps=1.0)

    @staticmethod
    @override
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, ...]:
        if grad is None:
            return (None,) * 5
        x, center, scale = ctx.saved_tensors
        # With create_graph=True, avoid the kernel. Its double backward assumes local statistics.
        if torch.is_grad_enabled():
            other_dims = non_channel_dims(x)
            centered = x - per_channel(center, x)
            grad_scale = (grad * centered).sum(other_dims)
            grad_shift = grad.sum(other_dims, dtype=scale.dtype)
        else:
            _, grad_scale, grad_shift = torch.ops.aten.native_batch_norm_backward(
                _match_input_format(grad, is_contiguous=x.is_contiguous()),
                x,
                weight=scale,
                running_mean=None,
                running_var=None,
                save_mean=center,
                save_invstd=torch.ones_like(center),
                train=True,
                eps=1.0,
                output_mask=[False, True, True],
            )
        grad_proxy = grad * per_channel(scale, x)
        return None, grad_proxy, None, grad_scale, grad_shift


# ---- batch norm in training mode -----------------------------------------------------------------


def _require_kernel_arguments(x: Tensor, arguments: Sequence[Tensor | None]) -> None:
    """Leave unusual arguments to PyTorch, since ``_BatchNorm``'s kernels don't validate them."""
    require(x.is_floating_point(), "a real floating-point tensor")
    for argument in arguments:
        if argument is None:
            continue
        is_plain = argument.is_floating_point() and not isinstance(argument, ShardedTensor)
        require(is_plain, "plain floating-point parameters and buffers")
        matches_input = argument.shape == x.shape[1:2] and argument.device == x.device
        require(matches_input, "one value per channel, on the input's device")


def _as_vector(x: Tensor | None, dtype: torch.dtype) -> Tensor | None:
    """Convert a parameter or buffer to the format the kernels expect. Usually a no-op."""
    if x is None:
        return None
    return x.to(dtype).contiguous()


def _gather_statistics(
    local: ChannelStatistics, count: int, layout: Layout
) -> tuple[ChannelStatistics, Tensor]:
    """Gather every shard's statistics and element count, with one row per rank."""
    # Every rank could compute all the counts, but sending them is cheaper than copying them from
    # the host.
    own_count = local.mean.new_full((1,), count)
    own_row = torch.cat([local.mean, local.invstd, own_count])
    rows = own_row[None]
    with communicating():
        for axis in layout.axis_names:
            rows = layout.exchange.all_gather(rows, axis=axis, shapes="same")
    channel_count = len(local.mean)
    widths = [channel_count, channel_count, 1]
    mean, invstd, counts = rows.split_with_sizes(widths, dim=1)
    return ChannelStatistics(mean, invstd), counts.squeeze(1)


class _BatchNorm(torch.autograd.Function):
    """Training-mode batch norm for a shard, with one collective per mesh axis in each pass.

    The weight and bias gradients come from the same all-reduced sums as the input gradient, so
    every rank gets their values for the full tensor.
    """

    @staticmethod
    @override
    def forward(
        ctx: Any,
        x: Tensor,
        weight: Tensor | None,
        bias: Tensor | None,
        layout: Layout,
        running: RunningStatistics,
        eps: float,
        kernels: PlainNormKernels,
    ) -> Tensor:
        dense = x.contiguous(memory_format=memory_format_of(x))
        local = kernels.local_statistics(dense, eps)
        count = x.numel() // x.shape[1]
        of_ranks, counts = _gather_statistics(local, count, layout)

        # The kernel updates the buffers in place, so if we had to convert one, we copy the result
        # back.
        dtype = local.mean.dtype
        mean = _as_vector(running.mean, dtype)
        var = _as_vector(running.var, dtype)
        updated = RunningStatistics(mean, var, running.momentum)
        statistics = kernels.combine(of_ranks, counts, updated, eps)
        for buffer, value in ((running.mean, mean), (running.var, var)):
            if buffer is None or value is None:
                continue
            if value is not buffer:
                buffer.data.copy_(value)

        ctx.kernels = kernels
        ctx.layout = layout
        ctx.eps = eps
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(x, weight, *statistics)
        weight = _as_vector(weight, dtype)
        bias = _as_vector(bias, dtype)
        return kernels.normalize(dense, statistics, weight, bias)

    @staticmethod
    @override
    @disable_compile
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, ...]:
        x, weight, mean, invstd = ctx.saved_tensors
        if grad is None:
            return (None,) * 7

        gradients: Sequence[Tensor | None]
        if torch.is_grad_enabled():  # The backward pass uses create_graph=True.
            gradients = _recorded_gradients(grad, x, weight, ctx.layout, ctx.eps)
        else:
            statistics = ChannelStatistics(mean, invstd)
            gradients = _fused_gradients(ctx.kernels, grad, x, weight, statistics, ctx.layout)

        results: list[Tensor | None] = [None] * 7
        for index, gradient in enumerate(gradients):
            if ctx.needs_input_grad[index]:  # A parameter that is None must not get a gradient.
                results[index] = gradient
        return tuple(results)


def _fused_gradients(
    kernels: PlainNormKernels,
    grad: Tensor,
    x: Tensor,
    weight: Tensor | None,
    statistics: ChannelStatistics,
    layout: Layout,
) -> tuple[Tensor | None, ...]:
    """Return the gradients of ``x`` (if it requires grad), the weight and the bias."""
    memory_format = memory_format_of(x)
    dense = x.contiguous(memory_format=memory_format)
    grad = grad.contiguous(memory_format=memory_format)
    local_sums = kernels.gradient_sums(grad, dense, statistics)
    sums = sum_over(layout.exchange, local_sums, layout.axes)

    grad_x = None
    if x.requires_grad:
        global_shape = layout.global_shape(x.shape)
        count = math.prod(global_shape) // x.shape[1]
        weight = _as_vector(weight, sums.dtype)
        grad_x = kernels.input_gradient(grad, dense, statistics, weight, sums, count)
    grad_bias, weighted_sum = sums.unbind()
    grad_weight = weighted_sum * statistics.invstd
    return grad_x, grad_weight, grad_bias


def _recorded_gradients(
    grad: Tensor, x: Tensor, weight: Tensor | None, layout: Layout, eps: float
) -> tuple[Tensor, ...]:
    """Recompute the forward pass to get differentiable gradients for ``x``, weight and bias."""
    dtype = torch.promote_types(x.dtype, torch.float32)
    bias = x.new_zeros(x.shape[1], dtype=dtype)  # None of the gradients depend on the bias's value.
    if weight is None:
        weight = torch.ones_like(bias)
    # Differentiate with respect to aliases. Otherwise, autograd would follow x back to any earlier
    # use of the same weight.
    x = x.view_as(x).requires_grad_()
    weight = weight.view_as(weight).requires_grad_()
    bias.requires_grad_()
    y = _normalize(x, layout, weight, bias, eps)
    return torch.autograd.grad(y, (x, weight, bias), grad, create_graph=True)
