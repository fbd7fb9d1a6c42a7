"""The mean over the global batch of all ranks."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor

from .._group_exchanges import check_exchange_or_group, find_exchange
from .._utils.precision import HALF_DTYPES
from .._utils.reporting import describe_argument, rank_error

if TYPE_CHECKING:
    from .._group_exchanges import GroupOrMesh
    from .._operations.collective_call import Axes
    from ..exchange import Exchange

_NAME = "global_mean"


def global_mean(
    x: Tensor,
    exchange: Exchange | None = None,
    *,
    mask: Tensor | None = None,
    axis: Axes = None,
    group: GroupOrMesh = None,
) -> Tensor:
    """Return the mean over the rows of all ranks, without gathering the rows.

    Every rank gets ``x.mean(0)``, or ``x[mask].mean(0)``, of the global batch. Every rank must make
    the call, even a rank without rows. The sum is computed in at least float32 and the count in
    int64. Both travel in one ``all_reduce``, and the host does not wait for the device.

    ``x`` receives the gradient of the **sum over ranks** of the losses. DDP and FSDP divide by the
    number of ranks, so a loss that all ranks compute from the result needs no further scaling.
    Double backward is supported, and so is ``torch.compile`` with ``fullgraph=True``.

    Args:
        x: A tensor of shape ``(rows, *features)``. The number of rows may differ between ranks. For
            the mean of all elements, pass ``x.flatten()``.
        exchange: An Exchange over the ranks that share the global batch. Without an Exchange, the
            call works like ``collectives.functional``, and needs no ``join``.
        mask: A boolean tensor on the device of ``x`` that is ``True`` for the rows that count. The
            other rows may hold NaN, and get a gradient of zero. As with ``x[mask]``, a NaN target
            can still reach the gradients of the operations that have computed ``x``. A mask may
            span several leading dimensions of ``x``, such as ``(batch, tokens)``. The mean then
            removes all of these dimensions, and their sizes may differ between ranks.
        axis: The mesh axis to average over, or a tuple of axes. Defaults to all ranks.
        group: Without an Exchange, the process group or one-dimensional ``DeviceMesh`` that shares
            the global batch. Defaults to all ranks.

    Returns:
        A tensor of shape ``features`` in the dtype of ``x``, or in float32 if ``x`` holds
        integers or booleans. **If no rank has a row that counts, the result is zero,** whereas
        ``torch.mean`` returns NaN.

    Raises:
        ArgumentError: If ``x`` is a scalar, or ``mask`` has the wrong dtype, shape or device.
        TopologyError: If an axis does not exist.
        ExchangeError: If the ``all_reduce`` fails or the calls of two ranks do not match.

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
    """Return one row for each element of the mask, with zeros where the mask is ``False``."""
    # x[mask] would make the host wait for the device, and x * mask would keep a NaN.
    feature_dims = (1,) * (x.dim() - mask.dim())
    is_counted = mask.reshape(*mask.shape, *feature_dims)
    return torch.where(is_counted, x, 0).flatten(0, mask.dim() - 1)


def _check_rows(exchange: Exchange, x: object) -> None:
    if not isinstance(x, Tensor) or x.dim() == 0:
        problem = f"x must be a tensor with a dimension of rows, got {describe_argument(x)}"
        hint = "pass one value for each row, such as a loss with reduction='none'"
        raise rank_error(exchange, _NAME, problem, hint)


def _check_mask(exchange: Exchange, mask: object, x: Tensor) -> None:
    if not isinstance(mask, Tensor) or mask.dtype != torch.bool or mask.device != x.device:
        problem = f"mask must be a boolean tensor on {x.device}, got {describe_argument(mask)}"
        hint = "for zeros and ones, pass torch.as_tensor(mask, device=x.device).bool()"
        raise rank_error(exchange, _NAME, problem, hint)
    if mask.dim() == 0 or mask.shape != x.shape[: mask.dim()]:
        problem = f"mask has shape {tuple(mask.shape)}, but x has shape {tuple(x.shape)}"
        hint = "give the mask the leading dimensions of x, as for x[mask]"
        raise rank_error(exchange, _NAME, problem, hint)
