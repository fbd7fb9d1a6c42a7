"""Tracks traffic and wait times for each operation."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple


class Volume(NamedTuple):
    """The traffic to and from other ranks in one run of a call."""

    messages_sent: int
    bytes_sent: int
    bytes_received: int


class Statistics:
    """Traffic counters for one of an Exchange's operations, including its backward pass.

    Attributes:
        waited: Time the host spent blocked, in seconds.
        waited_by_peer: How much of that time was spent waiting for each peer to reach the same
            call, keyed by global rank.
    """

    def __init__(self) -> None:
        self.exchanges = 0
        self.messages_sent = 0
        self.bytes_sent = 0
        self.bytes_received = 0
        self.seconds = 0.0
        self.waited = 0.0
        self.waited_by_peer: defaultdict[int, float] = defaultdict(float)

    def add_exchange(self, volume: Volume | None, seconds: float, waited: float) -> None:
        """Count an exchange that took ``seconds`` and blocked the host for ``waited`` seconds."""
        self.exchanges += 1
        if volume is not None:
            self.messages_sent += volume.messages_sent
            self.bytes_sent += volume.bytes_sent
            self.bytes_received += volume.bytes_received
            self.seconds += seconds
            self.waited += waited

    def add_bytes(self, sent: int, received: int) -> None:
        """Count bytes that aren't in a call's ``Volume``, because they vary from run to run."""
        self.bytes_sent += sent
        self.bytes_received += received

    def add_wait(self, global_rank: int, seconds: float) -> None:
        """Count the time spent waiting for a peer to reach the same call."""
        self.waited_by_peer[global_rank] += seconds

    def merge(self, other: Statistics, *, sign: int = 1) -> None:
        """Add the counters from ``other``, or subtract them if ``sign=-1``."""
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
