"""Computes a mean over the global batch across all ranks."""

from __future__ import annotations

import torch
from torch import Tensor

from .._group_exchanges import GroupOrMesh, check_exchange_or_group, find_exchange
from .._operations.collective_call import Axes
from .._utils.precision import HALF_DTYPES
from .._utils.reporting import describe_argument, rank_error, see_docs
from ..exchange import Exchange
from ..topology.mesh import reject_axis_numbers

_NAME = "global_mean"


def global_mean(
    x: Tensor,
    exchange: Exchange | None = None,
    *,
    mask: Tensor | None = None,
    axis: Axes = None,
    group: GroupOrMesh = None,
) -> Tensor:
    """Return the mean over all ranks' samples, without gathering them.

    Every rank gets ``x.mean(0)`` (or ``x[mask].mean(0)``) for the global batch. All ranks must make
    the call, even if their batch is empty. The sum is computed in at least float32 and the count in
    int64. Both are sent in a single ``all_reduce``, and there's no host sync.

    ``x`` receives the gradient of the losses **summed across ranks**. DDP and FSDP divide by the
    number of ranks, so if every rank computes its loss from the result, you don't need any
    additional scaling. Double backward and ``torch.compile`` with ``fullgraph=True`` are both
    supported.

    Args:
        x: A tensor of shape ``(rows, *features)``. The number of rows may differ across ranks. To
            average over all elements, pass ``x.flatten()``.
        exchange: An Exchange over the ranks that share the global batch. If you omit it, the call
            works like ``collectives.functional`` and doesn't need ``join``.
        mask: A boolean tensor on the same device as ``x`` that is ``True`` for the rows to include.
            Excluded rows may contain NaN, and their gradient is zero. However, as with ``x[mask]``,
            a NaN target can still leak into the gradients of the operations that computed ``x``.
            The mask may cover multiple leading dimensions of ``x``, such as ``(batch, tokens)``. In
            that case, the mean is taken over all of those dimensions, and their sizes may differ
            across ranks.
        axis: The name of the mesh axis to average over, or a tuple of names. Defaults to all
            ranks.
        group: The process group or one-dimensional ``DeviceMesh`` that shares the global batch, if
            you don't pass an Exchange. Defaults to all ranks.

    Returns:
        A tensor of shape ``features`` with the same dtype as ``x``, or float32 if ``x`` is an
        integer or boolean tensor. **If no rank has any rows to average, the result is zero,**
        whereas ``torch.mean`` would return NaN.

    Raises:
        ArgumentError: If ``x`` is a scalar, or ``mask`` has the wrong dtype, shape or device.
        TopologyError: If an axis doesn't exist.
        ExchangeError: If the ``all_reduce`` fails or the calls don't match across ranks.

    Example:
        >>> def program(adapter):
        ...     x = torch.tensor([[1.0, 1.0], [4.0, 0.0]])[adapter.rank]
        ...     return global_mean(x).item(), global_mean(x, mask=x > 0).item()
        >>> simulate(2, program)
        [(1.5, 2.0), (1.5, 2.0)]

    Source: ``torch.nn.SyncBatchNorm``, which also weights each rank by its count.
    """
    check_exchange_or_group(_NAME, exchange, group)
    if exchange is None:
        exchange = find_exchange(group, x)
    if axis is not None and not isinstance(axis, str):
        axes = axis if isinstance(axis, (tuple, list)) else [axis]
        reject_axis_numbers(
            exchange.topology,
            axes,
            _NAME,
            "To average over more than dim 0, flatten those dims into it.",
        )
    _check_rows(exchange, x)
    if mask is None:
        rows = x
        count = x.new_full((), x.size(0), dtype=torch.int64)
    else:
        _check_mask(exchange, mask, x)
        rows = _zero_masked_rows(x, mask)
        count = mask.sum()
    total = rows.sum(0, dtype=torch.promote_types(x.dtype, torch.float32))
    total, count = exchange.all_reduce((total, count), axis=axis)
    mean = total / count.clamp(min=1)
    return mean.to(x.dtype) if x.dtype in HALF_DTYPES else mean


def _zero_masked_rows(x: Tensor, mask: Tensor) -> Tensor:
    """Flatten ``x`` to one row per mask element, zeroing the rows where the mask is ``False``."""
    # x[mask] would cause a host sync, and x * mask wouldn't remove NaNs.
    feature_dims = (1,) * (x.dim() - mask.dim())
    is_counted = mask.reshape(*mask.shape, *feature_dims)
    return torch.where(is_counted, x, 0).flatten(0, mask.dim() - 1)


def _check_rows(exchange: Exchange, x: object) -> None:
    if not isinstance(x, Tensor) or x.dim() == 0:
        problem = f"x must be a tensor with a batch dimension, got {describe_argument(x)}"
        hint = (
            "Pass one value per sample, such that their mean is your loss."
            f" {see_docs('errors.md#mean-of-a-scalar')}"
        )
        raise rank_error(exchange, _NAME, problem, hint)


def _check_mask(exchange: Exchange, mask: object, x: Tensor) -> None:
    if not isinstance(mask, Tensor) or mask.dtype != torch.bool or mask.device != x.device:
        problem = f"mask must be a boolean tensor on {x.device}, got {describe_argument(mask)}"
        hint = (
            "If the mask is 1 for the rows to include and 0 for the rest, use"
            " torch.as_tensor(mask, device=x.device).bool()."
        )
        raise rank_error(exchange, _NAME, problem, hint)
    if mask.dim() == 0 or mask.shape != x.shape[: mask.dim()]:
        problem = f"mask has shape {tuple(mask.shape)}, but x has shape {tuple(x.shape)}"
        hint = "The mask's shape must match the leading dimensions of x, just like in x[mask]."
        raise rank_error(exchange, _NAME, problem, hint)
