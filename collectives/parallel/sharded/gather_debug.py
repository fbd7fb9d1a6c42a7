"""Reports operations that gather a large sharded tensor."""

from __future__ import annotations

import math
import warnings
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from ...errors import ArgumentError, GatherWarning
from ...utils.call_site import find_call_site
from ...utils.reporting import at_rank

if TYPE_CHECKING:
    from torch import Tensor

    from .layout import Layout

# The function or operator whose rule is running.
current_operation: ContextVar[object] = ContextVar("current_operation", default="backward")
# While this is set, gathers of any size are appended to it instead of being reported.
recorded_gathers: ContextVar[list[object] | None] = ContextVar("recorded_gathers", default=None)


@dataclass
class _Settings:
    mode: str = "warn"
    min_bytes: int = 2**20
    reported: set[tuple[str, str]] = field(default_factory=set)


_settings = _Settings()


def set_gather_debug_mode(mode: Literal["warn", "error", "ignore"], min_bytes: int = 2**20) -> None:
    """Choose what happens when an operation has to gather a :class:`ShardedTensor`.

    Such an operation is exact, but every rank temporarily holds the whole tensor. The setting
    applies to the whole process and must be the same on all ranks. It does not affect
    :func:`gather`.

    Args:
        mode: "warn", the default, emits a ``GatherWarning`` once per operation and line of code.
            "error" raises ``ArgumentError`` before anything is sent. "ignore" does neither.
        min_bytes: The size of the whole tensor, in bytes, from which a gather is reported.

    Raises:
        ArgumentError: ``mode`` is unknown.

    Example:
        >>> from collectives.parallel import shard
        >>> def program(adapter):
        ...     x = shard(torch.ones(1024, 1024), Exchange(Ring, adapter), {0: "ring"})
        ...     try:
        ...         torch.fft.rfft2(x)
        ...     except ValueError as error:
        ...         return str(error).partition(" of shape")[0]
        >>> set_gather_debug_mode("error")
        >>> simulate(2, program)[0]
        'aten._fft_r2c gathers 4,194,304 bytes, a sharded tensor'
        >>> set_gather_debug_mode("warn")

    Source: ``torch.cuda.set_sync_debug_mode``.
    """
    if mode not in ("warn", "error", "ignore"):
        raise ArgumentError(
            f"set_gather_debug_mode: mode must be 'warn', 'error' or 'ignore', got {mode!r}"
        )
    _settings.mode, _settings.min_bytes = mode, min_bytes
    _settings.reported.clear()


def report_gather(local: Tensor, gathered: Layout) -> None:
    """Warn or raise if gathering the sharded dimensions of ``gathered`` moves too much data."""
    if gathered.splits and (record := recorded_gathers.get()) is not None:
        record.append(current_operation.get())
        return
    # Sending a single row to all ranks, as in logits[:, -1], is what was asked for.
    sizes = [split.size for split in gathered.splits.values()]
    if _settings.mode == "ignore" or not sizes or min(sizes) <= 1:
        return
    shape = gathered.global_shape(local.shape)
    nbytes = local.element_size() * math.prod(shape)
    if nbytes < _settings.min_bytes:
        return
    operation = current_operation.get()
    name = getattr(operation, "overloadpacket", None) or getattr(operation, "__name__", operation)
    site = find_call_site()
    message = (
        f"{name} gathers {nbytes:,} bytes, a sharded tensor of shape {tuple(shape)}, at {site}"
        f" {at_rank(gathered.exchange)}. The result is exact, but every rank holds the whole"
        " tensor. Use operations that stay sharded, or call collectives.parallel.gather first"
        " if this is intended"
    )
    if _settings.mode == "error":
        raise ArgumentError(message)
    if (key := (str(name), str(site))) not in _settings.reported:
        _settings.reported.add(key)
        warnings.warn_explicit(message, GatherWarning, site.filename, site.line)
