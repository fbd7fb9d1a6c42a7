"""Lets an operation declare what dry runs and mismatch errors need to know about it.

For example, this operation can take meta tensors, and has its own advice for a shape mismatch::

    @Traits(uses_every_input="always", shape_hint="Pad the blocks to the same size.")
    def block_sum(self, x): ...

Traits are looked up by name, because that's all we have when a call comes from a compiled graph or
from another rank's status. The function must therefore have the same name as its plans. Every trait
is optional, and the defaults are always safe.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Traits:
    """A decorator that tells the lower layers about an operation.

    Args:
        uses_every_input: Whether every rank sends its input, so none has a reason to pass a
            placeholder. If so, a meta or fake tensor can only mean a dry run. Use "if periodic" if
            ranks may only receive at a non-periodic boundary or in a ``Graph`` topology.
        can_discover: Whether ``shapes="discover"`` lets the shapes, dtypes and pytrees differ.
        concatenates: Whether the operation concatenates the ranks' tensors, so that only their
            sizes along one dimension are discovered.
        sends_chunks: Whether each peer gets a different chunk. A shape mismatch then shows the
            chunks instead of the inputs.
        takes_sizes: Whether the operation has a ``sizes=`` argument that all ranks must agree on.
        is_backward_only: Whether only the backward pass communicates, so that a rank skips the
            exchange if its input doesn't require grad.
        shape_hint: Replaces the usual advice if the shapes differ across ranks.
        dtype_hint: Follows the usual advice if the dtypes differ.
        options_hint: Precedes the usual advice if the options differ.
        compares_parameters: Whether the plan's options describe a model's parameters.
    """

    uses_every_input: Literal["always", "if periodic", "no"] = "no"
    can_discover: bool = False
    concatenates: bool = False
    sends_chunks: bool = False
    takes_sizes: bool = False
    is_backward_only: bool = False
    shape_hint: str = ""
    dtype_hint: str = ""
    options_hint: str = ""
    compares_parameters: bool = False

    def __call__[F: Callable[..., object]](self, operation: F) -> F:
        """Declare these traits for an operation, and return its function unchanged."""
        _declared[operation.__name__] = self
        return operation


_declared: dict[str, Traits] = {}  # Only modified at import time.


def traits_of(name: str) -> Traits:
    """Return the traits of the operation with this name, or the defaults if it declared none."""
    return _declared.get(name, Traits())
