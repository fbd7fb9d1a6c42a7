"""Selects how the CPU ranks of a test communicate."""

from __future__ import annotations

import pytest

from collectives._network.transports import tcp

# Linux uses the first two. macOS and Windows use the sockets, whichever one a test asks for.
TRANSPORTS = ("same_host", "gloo", "sockets")


def use_transport(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Call this on every rank, before the first exchange."""
    assert name in TRANSPORTS
    monkeypatch.setenv("COLLECTIVES_SAME_HOST", "on" if name == "same_host" else "off")
    if name == "sockets":
        monkeypatch.setattr(tcp, "REPLACES_GLOO", True)
