"""Runs an action, such as a delay or a crash, at a chosen point while two ranks connect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

from collectives._network.transports import pairwise
from collectives._network.transports.pairwise import PairwiseBackend

# The points at which a test can inject an action. Each value contains the object to patch, the name
# of the function to wrap, and whether the action runs after that function rather than before it.
POINTS: dict[str, tuple[object, str, bool]] = {
    "before reading the ports": (PairwiseBackend, "_share_ports", False),
    "before sending its address": (PairwiseBackend, "_send_key", False),
    "after sending its address": (PairwiseBackend, "_send_key", True),
    "before using the connection": (pairwise, "new_gloo_backend", True),
    "after connecting": (PairwiseBackend, "connect", True),
}
PAIR_POINTS = list(POINTS)[1:]  # These are reached for every new pair, not just the first exchange.


def run_at(point: str, action: Callable[[], object]) -> None:
    """From now on, call ``action`` whenever this process reaches ``point``."""
    owner, name, is_after = POINTS[point]
    method = getattr(owner, name)

    def patched(*arguments: Any) -> Any:
        if not is_after:
            action()
        result = method(*arguments)
        if is_after:
            action()
        return result

    mock.patch.object(owner, name, patched).start()
