"""Identifies the node that this process runs on, and looks up other nodes by name."""

from __future__ import annotations

import socket
from pathlib import Path


def boot_id() -> str:
    """Return an ID for the running kernel. Processes with the same ID share a monotonic clock."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()
    except OSError:
        return socket.gethostname()


def resolve(name: str) -> list[str]:
    """Return the IP addresses for a hostname, or an empty list if it doesn't resolve."""
    try:
        entries = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return [str(socket_address[0]) for *_, socket_address in entries]
