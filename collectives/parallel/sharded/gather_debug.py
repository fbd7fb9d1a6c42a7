"""Reports operations that gather a large sharded tensor."""

from __future__ import annotations

import math
import warnings
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

from torch import Tensor

from ...errors import ArgumentError, GatherWarning
from .._core import at_rank, find_call_site
from ..torch_internals import Operator
from .layout import Layout

type DebugMode = Literal["warn", "error", "ignore"]


class RuleRejection(NamedTuple):
    """Records which function or operator's rule declined a call, and what the rule requires."""

    operation: object
    need: str


# The function or operator that is currently being handled by a rule.
current_operation: ContextVar[object] = ContextVar("current_operation", default="backward")
# Why a rule declined the current call, or None if no rule declined it.
current_rejection: ContextVar[RuleRejection | None] = ContextVar("current_rejection", default=None)


@dataclass
class _DebugSettings:
    mode: DebugMode = "warn"
    min_bytes: int = 2**20
    reported: set[tuple[str, str]] = field(default_factory=set)  # (operation, call site) pairs.


_settings = _DebugSettings()


def set_gather_debug_mode(mode: DebugMode, min_bytes: int = 2**20) -> None:
    """Choose what happens when an operation has to gather a :class:`ShardedTensor`.

    Gathering gives exact results, but every rank temporarily stores the full tensor. This setting
    applies to the entire process and must be the same on all ranks. It doesn't affect
    :func:`full_tensor`, so call that for an intentional gather.

    Two cases briefly allocate a full-size tensor without being reported: random functions such as
    ``randn_like``, and the backward pass of a matrix product with a plain tensor that sums over the
    sharded dimension. For masked pooling, write ``(y * mask).sum(1)`` instead.

    Args:
        mode: "warn", the default, emits a ``GatherWarning`` once per operation and line of code.
            "error" raises ``ArgumentError`` before anything is sent. "ignore" does neither.
        min_bytes: Only report a gather if the full tensor has at least this many bytes.

    Raises:
        ArgumentError: ``mode`` is unknown.

    Example:
        >>> from collectives.parallel import shard
        >>> def program(adapter):
        ...     x = shard(torch.ones(1024, 1024), Exchange(Ring(), adapter), {0: "ring"})
        ...     try:
        ...         torch.fft.rfft2(x)
        ...     except ValueError as error:
        ...         return str(error).partition(" (")[0]
        >>> set_gather_debug_mode("error")
        >>> simulate(2, program)[0]
        'aten._fft_r2c gathers 4,194,304 bytes'
        >>> set_gather_debug_mode("warn")

    Source: ``torch.cuda.set_sync_debug_mode``.
    """
    if mode not in get_args(DebugMode.__value__):
        raise ArgumentError(
            f"set_gather_debug_mode: mode must be 'warn', 'error' or 'ignore', got {mode!r}"
        )
    _settings.mode = mode
    _settings.min_bytes = min_bytes
    _settings.reported.clear()


def report_gather(local: Tensor, gathered: Layout) -> None:
    """Warn or raise if gathering the sharded dimensions of ``gathered`` moves too much data."""
    if _settings.mode == "ignore" or not gathered.splits:
        return
    # Don't report a single row, e.g. logits[:, -1]. The user wants all ranks to have that row.
    if any(split.size <= 1 for split in gathered.splits.values()):
        return
    shape = tuple(gathered.global_shape(local.shape))
    nbytes = local.element_size() * math.prod(shape)
    if nbytes < _settings.min_bytes:
        return

    name = _name_of(current_operation.get())
    site = find_call_site()
    message = (
        f"{name} gathers {nbytes:,} bytes (a sharded tensor of shape {shape}) at {site}"
        f" {at_rank(gathered.exchange)}. The result is still exact, but every rank has to store"
        f" the full tensor.{_explain_rejection()} If you meant to gather the tensor and the"
        " operation doesn't modify it, call collectives.parallel.full_tensor first."
    )
    if _settings.mode == "error":
        raise ArgumentError(message)
    key = (name, str(site))
    if key not in _settings.reported:
        _settings.reported.add(key)
        warnings.warn_explicit(message, GatherWarning, site.filename, site.line)


def _explain_rejection() -> str:
    rejection = current_rejection.get()
    if rejection is None:
        return ""
    return (
        f" To stay sharded, {_name_of(rejection.operation)} needs {rejection.need}. If you change"
        " the call's options or sizes for that, it may compute a different result."
    )


def _name_of(operation: object) -> str:
    if isinstance(operation, Operator):
        return str(operation.overloadpacket)
    return str(getattr(operation, "__name__", operation))
