"""Detects attention that falls back to the unfused kernel, which can happen without a warning."""

from __future__ import annotations

import re
from typing import Any

from torch.utils._python_dispatch import TorchDispatchMode

from .cases import Step

_FUSED_BACKWARD = re.compile(r"(_scaled_dot_product)?_(flash|cudnn|efficient)_attention_backward")


class FallbackError(Exception):
    """Raised when a step doesn't use the kernel that it's supposed to measure."""


class _OperatorNames(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.names: set[str] = set()

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.names.add(func.overloadpacket.__name__)
        return func(*args, **kwargs or {})


def require_fused_attention(step: Step) -> None:
    """Run a step, and raise :class:`FallbackError` unless its backward used a fused kernel."""
    with _OperatorNames() as operators:
        step()
    if not any(map(_FUSED_BACKWARD.fullmatch, operators.names)):
        raise FallbackError("no fused attention operator ran")
