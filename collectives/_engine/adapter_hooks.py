"""Declares the adapter methods the engine calls, since adapters live in a higher layer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from torch.nn import Module

from .._runtime.context import Context


class AdapterHooks(Protocol):
    """The :class:`~collectives.Adapter` hooks that an exchange calls."""

    def context(self) -> Context:
        """Return the rank, world size, device and process group."""

    def attach(self, exchange: Any) -> None:
        """Register an Exchange with the current training loop."""

    def is_attached(self, exchange: Any) -> bool:
        """Return whether the Exchange is registered with the current training loop."""

    def step(self) -> tuple[int, ...]:
        """Return the current position in the training loop."""

    def ddp(self) -> Module | None:
        """Return the DDP wrapper that the framework created."""

    def loaders(self) -> Sequence[object]:
        """Return the data loaders that may be running."""
