"""Verifies on the host that two ranks are making the same call before they send any data.

All headers have the same size and tag, so a header always matches the peer's next header, whichever
exchange that belongs to. Both ranks then see the same pair of headers and reach the same verdict.
"""

from __future__ import annotations

import struct
import time
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache
from typing import TYPE_CHECKING

import torch

from ..errors import ExchangeMismatch
from ..transport import HEADER_TAG, Message
from .flight_recorder import Description, explain_mismatch
from .messages import step_digest

if TYPE_CHECKING:
    from collections.abc import Iterable

    from ..transport import Transport, Work
    from .flight_recorder import Entry

HEADER_BYTES = 512
# The sequence number and the digests of the step, the sends and the receives. Only these fields are
# compared. The rest of the header is a truncated description for the error message.
_KEY = struct.Struct("<4Q")
_TEXT_BYTES = HEADER_BYTES - _KEY.size
_MAX_FIELD_BYTES = 64


class HeaderCheck:
    """The header exchange between this rank and the peers of one exchange."""

    def __init__(self, transport: Transport, entry: Entry) -> None:
        self._transport, self._entry = transport, entry
        self._pending: dict[int, list[Work]] = {}
        self._received: dict[int, bytearray] = {}
        self._step = step_digest(entry.description.step, entry.description.loop)

    def run(self, peers: Iterable[int], deadline: float) -> None:
        """Exchange and compare headers with ``peers``.

        Raises:
            ExchangeMismatch: A peer is in a different exchange.
        """
        entry = self._entry
        self._pending.clear()
        for peer in peers:
            header = bytearray(_KEY.pack(entry.sequence_number, self._step, *entry.peers[peer]))
            header += _encode(entry.description)
            self._received[peer] = bytearray(HEADER_BYTES)
            messages = (
                control_message(header, peer, HEADER_TAG, receive=False),
                control_message(self._received[peer], peer, HEADER_TAG, receive=True),
            )
            self._pending[peer] = list(self._transport.post(messages, entry))
        for peer in self._pending:
            self._check(peer, deadline)

    def matched_peers(self) -> set[int]:
        """Return the peers whose header exchange succeeded before the transport was aborted."""
        matched = set()
        for peer in self._pending:
            with suppress(RuntimeError):
                self._check(peer, deadline=0)
                matched.add(peer)
        return matched

    def _check(self, peer: int, deadline: float) -> None:
        works = self._pending[peer]
        while works:
            works[0].wait(time_until(deadline))
            del works[0]
        entry, header = self._entry, self._received[peer]
        sequence_number, step, sends, receives = _KEY.unpack_from(header)
        expected = (entry.sequence_number, self._step, *entry.peers[peer])
        if (sequence_number, step, receives, sends) == expected:
            return
        local, remote = _decode(_encode(entry.description)), _decode(header[_KEY.size :])
        differences, remedy = explain_mismatch(
            entry.sequence_number, local, sequence_number, remote
        )
        rank = self._transport.rank
        raise ExchangeMismatch(
            f"the ranks are in different exchanges; {differences} (rank {rank} / rank {peer})"
            f"\n    rank {rank} is in {entry}"
            f"\n    rank {peer} is in exchange #{sequence_number} {remote.operation}\n{remedy}"
        )


def control_message(buffer: bytearray, peer: int, tag: int, *, receive: bool) -> Message:
    """Return a control message that shares memory with ``buffer``."""
    return Message(torch.frombuffer(buffer, dtype=torch.uint8), peer, tag, receive, control=True)


def time_until(deadline: float) -> timedelta:
    """Return the time left, but at least 1 ms, because gloo treats 0 as no timeout."""
    return timedelta(0, max(0.001, deadline - time.monotonic()))


@lru_cache(maxsize=1024)
def _encode(description: Description) -> bytes:
    *fields, tensors = (field.replace("\0", "").encode() for field in description)
    text = b"\0".join([*(field[:_MAX_FIELD_BYTES] for field in fields), tensors])
    return text[:_TEXT_BYTES].ljust(_TEXT_BYTES)


def _decode(text: bytes | bytearray) -> Description:
    return Description(*text.decode(errors="replace").rstrip(" ").split("\0"))
