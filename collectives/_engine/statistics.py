"""Counts the traffic and the waiting of each operation."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple


class Volume(NamedTuple):
    """What one run of a call sends to other ranks and receives from them."""

    messages_sent: int
    bytes_sent: int
    bytes_received: int


class Statistics:
    """Traffic counters for one operation of an Exchange, including its backward pass.

    Attributes:
        waited: The seconds for which the host was blocked.
        waited_by_peer: The part of that time in which it waited for a peer to reach the same call,
            by global rank.
    """

    def __init__(self) -> None:
        self.exchanges = 0
        self.messages_sent = 0
        self.bytes_sent = 0
        self.bytes_received = 0
        self.seconds = 0.0
        self.waited = 0.0
        self.waited_by_peer: defaultdict[int, float] = defaultdict(float)

    def add(self, volume: Volume | None, seconds: float, waited: float) -> None:
        """Count an exchange that took ``seconds`` and blocked the host for ``waited`` seconds."""
        self.exchanges += 1
        if volume is not None:
            self.messages_sent += volume.messages_sent
            self.bytes_sent += volume.bytes_sent
            self.bytes_received += volume.bytes_received
            self.seconds += seconds
            self.waited += waited

    def merge(self, other: Statistics, *, sign: int = 1) -> None:
        """Add the counters of ``other`` or, with ``sign=-1``, subtract them."""
        self.exchanges += sign * other.exchanges
        self.messages_sent += sign * other.messages_sent
        self.bytes_sent += sign * other.bytes_sent
        self.bytes_received += sign * other.bytes_received
        self.seconds += sign * other.seconds
        self.waited += sign * other.waited
        for peer, seconds in list(other.waited_by_peer.items()):
            self.waited_by_peer[peer] += sign * seconds

    def as_dict(self) -> dict[str, float]:
        """Return the counters as metrics for a logger."""
        return {
            "exchanges": self.exchanges,
            "messages_sent": self.messages_sent,
            "bytes_sent": self.bytes_sent,
            "bytes_received": self.bytes_received,
            "bytes": self.bytes_sent + self.bytes_received,
            "seconds": self.seconds,
            "wait_seconds": self.waited,
        }
