"""Selects the transport that a test's CPU ranks communicate over."""

from __future__ import annotations

import pytest

from collectives._network.transports import tcp

# Linux uses the first two. macOS and Windows always use sockets, no matter which one a test
# requests.
TRANSPORTS = ("same_node", "gloo", "sockets")


def use_transport(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Select a transport. Call this on every rank before the first exchange."""
    assert name in TRANSPORTS
    monkeypatch.setenv("COLLECTIVES_SAME_NODE", "1" if name == "same_node" else "0")
    if name == "sockets":
        monkeypatch.setattr(tcp, "REPLACES_GLOO", True)
