"""The gloo connections of one rank, and what it tells its peers outside of any exchange.

Three kinds of messages bypass the store, which may be slow, or gone with its host:

Heartbeats
    A rank that has waited for a while asks its peer what it is doing.
Notices
    A rank that fails or leaves says why, once, and sends no envelope afterward. Its peer confirms
    with a notice of its own, which is empty if it has nothing to say.
Forwarded causes
    A rank that hears of a failure passes the cause on immediately, even though it may not have
    failed yet itself. In a large job, that's how it reaches ranks with no link to the failed rank.

A connection delivers in order, so a notice proves that everything before it has arrived. A failed
rank therefore knows which envelopes it will ever get, and thus which payloads its peers post on an
accelerator. The failed rank also knows when it can close a socket without losing data.
"""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING, Any

from . import gloo

if TYPE_CHECKING:
    from collections.abc import Sequence

MAX_NOTICE_BYTES = 8 << 10
MAX_HEARTBEAT_BYTES = 2 << 10

_POLL_INTERVAL = 0.005  # In seconds.


class Links:
    """The connections of a private gloo backend. Any thread may use this.

    Attributes:
        lock: The only lock of the links and of the heartbeat above them. It is reentrant, because a
            signal handler may abort the group while its thread holds it.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._backend: Any = None  # A gloo.Backend while there are links.
        self._is_closed = False
        self._heartbeats = gloo.SideChannels(gloo.HEARTBEAT_TAG, MAX_HEARTBEAT_BYTES)
        self._notices = gloo.SideChannels(gloo.NOTICE_TAG, MAX_NOTICE_BYTES)
        self._causes = gloo.SideChannels(gloo.CAUSE_TAG, MAX_NOTICE_BYTES)
        self._own_notice: bytes | None = None
        self._notified: set[int] = set()  # The peers that we've sent a notice or a confirmation.
        self._received_notices: dict[int, bytes] = {}

    def __contains__(self, peer: int) -> bool:
        return peer in self._notices.channels

    @property
    def peers(self) -> list[int]:
        """The ranks to which this one has connected."""
        return list(self._notices.channels)

    def add(self, backend: gloo.Backend, peer: int) -> None:
        """Record that the backend has connected to ``peer``."""
        with self.lock:
            if self._is_closed:
                gloo.disconnect(backend, [peer])
                return
            self._backend = backend
            for channels in (self._heartbeats, self._notices, self._causes):
                channels.add(backend, peer)
            if self._own_notice is not None:  # The peer connected after we failed or exited.
                self._send_notice_once(peer, self._own_notice)

    def is_closed(self, peer: int) -> bool:
        """Return whether the connection to ``peer`` was open and has been closed."""
        with self.lock:
            return peer in self and gloo.is_closed(self._backend, peer)

    def send_unless_leaving(
        self, peer: int, channel: gloo.Channel, parts: Sequence[bytes | memoryview]
    ) -> gloo.Handle | None:
        """Send a message on another channel to ``peer``, unless either end has sent its notice."""
        with self.lock:
            if self._is_closed or peer in self._notified or self.notice_from(peer) is not None:
                return None
            return channel.send(parts)

    # ---- heartbeats ------------------------------------------------------------------------------

    def send_heartbeat(self, peer: int, data: bytes) -> bool:
        """Send a question, or the answer to one. Return whether there is a link to ``peer``."""
        with self.lock:
            if peer not in self:
                return False
            self._heartbeats.channels[peer].send([data])
            return True

    def receive_heartbeats(self) -> list[tuple[int, bytes]]:
        """Return the heartbeats that have arrived, each with its sender."""
        with self.lock:
            heartbeats = self._heartbeats.take_all()
            for peer in heartbeats:
                self._heartbeats.channels[peer].post_receives()
        return list(heartbeats.items())

    # ---- forwarded causes ------------------------------------------------------------------------

    def forward_cause(self, data: bytes) -> None:
        """Send a cause to the peers that may still need it. Call this at most once."""
        with self.lock:
            for peer, channel in self._causes.channels.items():
                if peer not in self._notified:
                    channel.send([data])

    def receive_causes(self) -> dict[int, bytes]:
        """Return the forwarded causes that arrived since the last call, by sender."""
        with self.lock:
            return self._causes.take_all()

    # ---- notices ---------------------------------------------------------------------------------

    def send_notices(self, data: bytes) -> None:
        """Send a notice to each peer that has not had one, including peers that connect later."""
        with self.lock:
            self._own_notice = self._own_notice or data
            for peer in self.peers:
                self._send_notice_once(peer, data)

    def _send_notice_once(self, peer: int, data: bytes) -> None:
        if peer not in self._notified and peer in self:
            self._notified.add(peer)
            self._notices.channels[peer].send([data])

    def confirm_notices(self) -> dict[int, bytes]:
        """Confirm the notices that have arrived, and return all that are not empty, by sender."""
        with self.lock:
            self._received_notices.update(self._notices.take_all())
            for peer in self._received_notices.keys() - self._notified:
                self._send_notice_once(peer, b"")
            return {peer: notice for peer, notice in self._received_notices.items() if notice}

    def notice_from(self, peer: int) -> bytes | None:
        """Return the notice of ``peer``, if it has arrived."""
        with self.lock:
            channel = self._notices.channels.get(peer)
            if channel is not None and channel.has_arrived():
                self._received_notices[peer] = self._notices.take(peer)
            return self._received_notices.get(peer)

    def wait_for_notice(self, peer: int, deadline: float) -> None:
        """Wait for the notice of ``peer`` or the close of its connection, if there is a link.

        Args:
            peer: The rank to wait for.
            deadline: The ``time.monotonic()`` value at which to give up.
        """
        while peer in self and time.monotonic() < deadline:
            if self.notice_from(peer) is not None or self.is_closed(peer):
                return
            time.sleep(_POLL_INTERVAL)

    # ---- shutting down ---------------------------------------------------------------------------

    def disconnect(self) -> None:
        """Close all connections, after which gloo no longer reads or writes any buffer."""
        with self.lock:
            gloo.disconnect(self._backend, self.peers)

    def close(self) -> None:
        """Disconnect, and let go of the backend."""
        with self.lock:
            self.disconnect()
            self._is_closed = True
            for channels in (self._heartbeats, self._notices, self._causes):
                channels.clear()
            self._backend = None
