"""The gloo connections of one rank, and what it tells its peers outside of any exchange.

Two kinds of messages bypass the store, which may be slow, or gone with its host:

Heartbeats
    A rank that has waited for a while asks its peer what it is doing.
Notices
    A rank that fails or leaves says why, once, and sends no envelope afterward. Its peer answers
    with a notice of its own, which is empty if it has nothing to say.

A connection delivers in order, so a notice proves that everything before it has arrived. That
matters twice. A failed rank knows which envelopes it will ever get, and thus which payloads its
peers post on an accelerator. And it knows when it can close a socket without losing data.
"""

from __future__ import annotations

import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from . import gloo

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

MAX_NOTICE_BYTES = 8 << 10
MAX_HEARTBEAT_BYTES = 2 << 10

_ANSWER_POLL_INTERVAL = 0.005  # In seconds.


class _Link:
    """The side channels to one peer."""

    def __init__(self, backend: Any, peer: int) -> None:
        self.notices = gloo.Channel(backend, peer, gloo.NOTICE_TAG, MAX_NOTICE_BYTES)
        self.heartbeats = gloo.Channel(backend, peer, gloo.HEARTBEAT_TAG, MAX_HEARTBEAT_BYTES)
        self.has_sent_notice = False
        self.notice: bytes | None = None


class Links:
    """The connections of a private gloo backend. Any thread may use this.

    Args:
        backend: The backend.
    """

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        self._links: dict[int, _Link] = {}
        # A signal handler may abort the group while its thread holds the lock.
        self._lock = threading.RLock()
        self._is_connecting = False

    def __contains__(self, peer: int) -> bool:
        return peer in self._links

    @property
    def peers(self) -> list[int]:
        """The ranks to which this one has connected."""
        return list(self._links)

    def add(self, peer: int) -> None:
        """Record that gloo has connected to ``peer``."""
        with self._lock:
            self._links[peer] = _Link(self._backend, peer)

    @contextmanager
    def connecting(self) -> Iterator[None]:
        """Keep all threads out of gloo, which holds a lock while it connects to a new peer.

        After an exception, gloo is still connecting, so the links stay silent for good.
        """
        with self._lock:
            self._is_connecting = True
        yield
        self._is_connecting = False

    def _usable(self) -> dict[int, _Link]:
        return {} if self._is_connecting else self._links

    def is_closed(self, peer: int) -> bool:
        """Return whether the connection to ``peer`` was open and has been closed."""
        with self._lock:
            return peer in self._usable() and gloo.is_closed(self._backend, peer)

    def send_unless_leaving(
        self, peer: int, channel: gloo.Channel, parts: Sequence[bytes | memoryview]
    ) -> gloo.Handle | None:
        """Send a message on another channel to ``peer``, unless either end has sent its notice."""
        with self._lock:
            link = self._links.get(peer)
            if link is None or link.has_sent_notice or self.notice_from(peer) is not None:
                return None
            return channel.send(parts)

    # ---- heartbeats ------------------------------------------------------------------------------

    def send_heartbeat(self, peer: int, data: bytes) -> bool:
        """Send a question, or the answer to one. Return whether there is a link to ``peer``."""
        with self._lock:
            link = self._usable().get(peer)
            if link is not None:
                link.heartbeats.send([data])
            return link is not None

    def receive_heartbeats(self) -> list[tuple[int, bytes]]:
        """Return the heartbeats that have arrived, each with its sender."""
        with self._lock:
            return [
                (peer, link.heartbeats.take())
                for peer, link in self._usable().items()
                if link.heartbeats.has_arrived()
            ]

    # ---- notices ---------------------------------------------------------------------------------

    def send_notices(self, data: bytes) -> None:
        """Send a notice to each peer that has not had one."""
        with self._lock:
            for link in self._usable().values():
                self._send_notice(link, data)

    def receive_notices(self) -> dict[int, bytes]:
        """Answer the notices that have arrived, and return all that are not empty, by sender."""
        notices = {}
        with self._lock:
            for peer, link in self._usable().items():
                notice = self.notice_from(peer)
                if notice is not None:
                    self._send_notice(link, b"")
                if notice:
                    notices[peer] = notice
        return notices

    def notice_from(self, peer: int) -> bytes | None:
        """Return the notice of ``peer``, if it has arrived."""
        with self._lock:
            link = self._usable().get(peer)
            if link is None:
                return None
            if link.notice is None and link.notices.has_arrived():
                link.notice = link.notices.take()
            return link.notice

    def wait_for_notices(self, peers: Iterable[int], deadline: float) -> None:
        """Wait until each of these peers has sent its notice or closed its connection.

        Args:
            peers: The ranks to wait for. Those without a link are ignored.
            deadline: The ``time.monotonic()`` value at which to give up.
        """
        for peer in peers:
            while peer in self._usable() and time.monotonic() < deadline:
                if self.notice_from(peer) is not None or self.is_closed(peer):
                    break
                time.sleep(_ANSWER_POLL_INTERVAL)

    @staticmethod
    def _send_notice(link: _Link, data: bytes) -> None:
        if not link.has_sent_notice:
            link.has_sent_notice = True
            link.notices.send([data])

    def close(self) -> None:
        """Close all connections. After that, gloo no longer writes to any buffer."""
        with self._lock:
            gloo.disconnect(self._backend, self._usable())
            self._links = {}
            self._backend = None
