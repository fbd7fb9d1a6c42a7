"""What the engine and the operations see of objects from other layers.

mypy checks each implementation where the upper layer hands its object to the engine.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from torch.nn import Module

    from .._runtime.context import Context


class Runtime(Protocol):
    """The hooks of :class:`~collectives.Adapter` that an exchange calls."""

    def context(self) -> Context:
        """Return the rank, world size, device and process group."""

    def attach(self, exchange: Any) -> None:
        """Register an Exchange with the running loop."""

    def is_attached(self, exchange: Any) -> bool:
        """Return whether the running loop knows the Exchange."""

    def step(self) -> tuple[int, ...]:
        """Return the position of the training loop."""

    def ddp(self) -> Module | None:
        """Return the DDP wrapper that the runtime has created."""


class Parts(Protocol):
    """A model whose weights differ between ranks. ``PartsState`` implements this protocol."""

    def uses(self, exchange: object) -> bool:
        """Return whether the parts were declared with ``exchange``."""

    def is_part(self) -> bool:
        """Return whether the model holds only one rank's part of the weights."""

    def check_forward(self) -> None:
        """Raise if the running forward pass would give the parts wrong gradients."""

    def check_is_whole(self, operation: str, *, is_own_exchange: bool) -> None:
        """Raise if the model holds only a part, and is calling an operation on a single rank."""

    def refuse_same_loss(self) -> None:
        """Raise if ``same_loss=True`` would give the parts wrong gradients."""
