"""The gloo connections of one rank, and what it tells its peers outside of any exchange.

Two kinds of messages bypass the store, which may be slow, or gone with its host:

Heartbeats
    A rank that has waited for a while asks its peer what it is doing.
Notices
    A rank that fails or leaves says why, once, and sends no envelope afterward. Its peer confirms
    with a notice of its own, which is empty if it has nothing to say.

A connection delivers in order, so a notice proves that everything before it has arrived. A failed
rank therefore knows which envelopes it will ever get, and thus which payloads its peers post on an
accelerator. The failed rank also knows when it can close a socket without losing data.
"""

from __future__ import annotations

import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from . import gloo

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

MAX_NOTICE_BYTES = 8 << 10
MAX_HEARTBEAT_BYTES = 2 << 10

_POLL_INTERVAL = 0.005  # In seconds.


class _PeerChannels:
    """The side channels to one peer."""

    def __init__(self, backend: gloo.Backend, peer: int) -> None:
        self.notices = gloo.Channel(backend, peer, gloo.NOTICE_TAG, MAX_NOTICE_BYTES)
        self.heartbeats = gloo.Channel(backend, peer, gloo.HEARTBEAT_TAG, MAX_HEARTBEAT_BYTES)
        self.has_sent_notice = False
        self.notice: bytes | None = None  # The peer's notice, once it has arrived.

    def send_notice_once(self, data: bytes) -> None:
        """Send a notice, unless this peer has had one."""
        if not self.has_sent_notice:
            self.has_sent_notice = True
            self.notices.send([data])


class Links:
    """The connections of a private gloo backend. Any thread may use this.

    Attributes:
        lock: The only lock of the links and of the heartbeat above them. It is reentrant, because a
            signal handler may abort the group while its thread holds it.
        is_connecting: Whether gloo is connecting to a new peer. Meanwhile, gloo holds its own lock,
            so all links stay silent.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.is_connecting = False
        self._backend: Any = None  # A gloo.Backend while there are links.
        self._links: dict[int, _PeerChannels] = {}

    def __contains__(self, peer: int) -> bool:
        return peer in self._links

    @property
    def peers(self) -> list[int]:
        """The ranks to which this one has connected."""
        return list(self._links)

    def add(self, backend: gloo.Backend, peer: int) -> None:
        """Record that the backend has connected to ``peer``."""
        with self.lock:
            self._backend = backend
            self._links[peer] = _PeerChannels(self._backend, peer)

    @contextmanager
    def connecting(self) -> Iterator[None]:
        """Set :attr:`is_connecting`. An exception leaves it set, as gloo keeps connecting."""
        with self.lock:
            self.is_connecting = True
        yield
        self.is_connecting = False

    def _usable(self) -> dict[int, _PeerChannels]:
        if self.is_connecting:
            return {}
        return self._links

    def is_closed(self, peer: int) -> bool:
        """Return whether the connection to ``peer`` was open and has been closed."""
        with self.lock:
            return peer in self._usable() and gloo.is_closed(self._backend, peer)

    def send_unless_leaving(
        self, peer: int, channel: gloo.Channel, parts: Sequence[bytes | memoryview]
    ) -> gloo.Handle | None:
        """Send a message on another channel to ``peer``, unless either end has sent its notice."""
        with self.lock:
            link = self._links.get(peer)
            if link is None:
                return None
            if link.has_sent_notice or self.notice_from(peer) is not None:
                return None
            return channel.send(parts)

    # ---- heartbeats ------------------------------------------------------------------------------

    def send_heartbeat(self, peer: int, data: bytes) -> bool:
        """Send a question, or the answer to one. Return whether there is a link to ``peer``."""
        with self.lock:
            link = self._usable().get(peer)
            if link is None:
                return False
            link.heartbeats.send([data])
            return True

    def receive_heartbeats(self) -> list[tuple[int, bytes]]:
        """Return the heartbeats that have arrived, each with its sender."""
        heartbeats = []
        with self.lock:
            for peer, link in self._usable().items():
                if link.heartbeats.has_arrived():
                    heartbeats.append((peer, link.heartbeats.take()))
                    link.heartbeats.post_receives()
        return heartbeats

    # ---- notices ---------------------------------------------------------------------------------

    def send_notices(self, data: bytes) -> None:
        """Send a notice to each peer that has not had one."""
        with self.lock:
            for link in self._usable().values():
                link.send_notice_once(data)

    def confirm_notices(self) -> dict[int, bytes]:
        """Confirm the notices that have arrived, and return all that are not empty, by sender."""
        notices = {}
        with self.lock:
            for peer, link in self._usable().items():
                notice = self.notice_from(peer)
                if notice is not None:
                    link.send_notice_once(b"")
                if notice:
                    notices[peer] = notice
        return notices

    def notice_from(self, peer: int) -> bytes | None:
        """Return the notice of ``peer``, if it has arrived."""
        with self.lock:
            link = self._usable().get(peer)
            if link is None:
                return None
            if link.notice is None and link.notices.has_arrived():
                link.notice = link.notices.take()
            return link.notice

    def wait_for_notice(self, peer: int, deadline: float) -> None:
        """Wait for the notice of ``peer`` or the close of its connection, if there is a link.

        Args:
            peer: The rank to wait for.
            deadline: The ``time.monotonic()`` value at which to give up.
        """
        while peer in self._usable() and time.monotonic() < deadline:
            if self.notice_from(peer) is not None or self.is_closed(peer):
                return
            time.sleep(_POLL_INTERVAL)

    # ---- shutting down ---------------------------------------------------------------------------

    def disconnect(self) -> None:
        """Close all connections, after which gloo no longer reads or writes any buffer."""
        with self.lock:
            gloo.disconnect(self._backend, self._usable())

    def close(self) -> None:
        """Disconnect, and let go of the backend."""
        with self.lock:
            self.disconnect()
            self._links = {}
            self._backend = None
