"""Tracks a rank's gloo connections, and sends the messages that aren't part of any exchange.

Three kinds of messages bypass the store, since it may be slow or may have gone down with its node:

Status messages
    A rank that has waited for a while sends its peer a probe. The peer replies with its status.
Exit messages
    A rank that fails or exits sends the reason once, and sends no more envelopes after that. The
    peer confirms with its own exit message, which is empty if it has nothing to report.
Forwarded causes
    A rank that receives the cause of a failure forwards it immediately, even if it hasn't failed
    yet itself. In a large job, this is how the cause reaches ranks with no link to the failed one.

Connections deliver messages in order, so once an exit message arrives, so has everything sent
before it. This lets a failed rank determine exactly which envelopes it will receive, and therefore
which payloads its peers will post on the accelerator. It also shows when the rank can close a
socket without losing data.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

from ..._runtime.polling import poll_until
from . import gloo

MAX_EXIT_MESSAGE_BYTES = 8 << 10
MAX_STATUS_MESSAGE_BYTES = 2 << 10

_POLL_INTERVAL = 0.005  # In seconds.


class Links:
    """Tracks a private gloo backend's connections. Safe to use from any thread.

    Attributes:
        lock: A single lock shared by the links and ``StatusProbe``. It's reentrant because a signal
            handler may abort the group while the interrupted thread is holding it.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._backend: Any = None  # A gloo.Backend while there are links.
        self._is_closed = False
        self._status_messages = gloo.SideChannels(gloo.STATUS_TAG, MAX_STATUS_MESSAGE_BYTES)
        self._exit_messages = gloo.SideChannels(gloo.EXIT_TAG, MAX_EXIT_MESSAGE_BYTES)
        self._causes = gloo.SideChannels(gloo.CAUSE_TAG, MAX_EXIT_MESSAGE_BYTES)
        self._local_exit_message: bytes | None = None
        self._notified: set[int] = set()  # Peers we've already sent an exit message to.
        self._received_exit_messages: dict[int, bytes] = {}

    def __contains__(self, peer: int) -> bool:
        return peer in self._exit_messages.channels

    @property
    def peers(self) -> list[int]:
        """The ranks that this rank has connected to."""
        return list(self._exit_messages.channels)

    def add(self, backend: gloo.Backend, peer: int) -> None:
        """Record that the backend has connected to ``peer``."""
        with self.lock:
            if self._is_closed:
                gloo.disconnect(backend, [peer])
                return
            self._backend = backend
            for channels in (self._status_messages, self._exit_messages, self._causes):
                channels.add(backend, peer)
            if self._local_exit_message is not None:
                # The peer connected after we failed or exited.
                self._send_exit_message_once(peer, self._local_exit_message)

    def is_closed(self, peer: int) -> bool:
        """Return whether the connection to ``peer`` was opened and has since closed."""
        with self.lock:
            return peer in self and gloo.is_closed(self._backend, peer)

    def send_unless_exiting(
        self, peer: int, channel: gloo.Channel, segments: Sequence[bytes | memoryview]
    ) -> gloo.Handle | None:
        """Send to ``peer`` on ``channel``, unless either side has sent its exit message."""
        with self.lock:
            if (
                self._is_closed
                or peer in self._notified
                or self.exit_message_from(peer) is not None
            ):
                return None
            return channel.send(segments)

    # ---- status messages -------------------------------------------------------------------------

    def send_status_message(self, peer: int, data: bytes) -> bool:
        """Send a status probe or reply. Return whether there is a link to ``peer``."""
        with self.lock:
            if peer not in self:
                return False
            self._status_messages.channels[peer].send([data])
            return True

    def receive_status_messages(self) -> list[tuple[int, bytes]]:
        """Return the status probes and replies that have arrived, as (sender, data) pairs."""
        with self.lock:
            messages = self._status_messages.take_all()
            for peer in messages:
                self._status_messages.channels[peer].post_receives()
        return list(messages.items())

    # ---- forwarded causes ------------------------------------------------------------------------

    def forward_cause(self, data: bytes) -> None:
        """Forward a failure's cause to the peers that may not have it yet. Call this only once."""
        with self.lock:
            for peer, channel in self._causes.channels.items():
                if peer not in self._notified:
                    channel.send([data])

    def receive_causes(self) -> dict[int, bytes]:
        """Return the forwarded causes that arrived since the last call, by sender."""
        with self.lock:
            return self._causes.take_all()

    # ---- exit messages ---------------------------------------------------------------------------

    def send_exit_messages(self, data: bytes) -> None:
        """Send each peer at most one exit message, including peers that connect later."""
        with self.lock:
            self._local_exit_message = self._local_exit_message or data
            for peer in self.peers:
                self._send_exit_message_once(peer, data)

    def _send_exit_message_once(self, peer: int, data: bytes) -> None:
        if peer not in self._notified and peer in self:
            self._notified.add(peer)
            self._exit_messages.channels[peer].send([data])

    def confirm_exit_messages(self) -> dict[int, bytes]:
        """Confirm the exit messages that have arrived, and return the non-empty ones by sender."""
        with self.lock:
            self._received_exit_messages.update(self._exit_messages.take_all())
            for peer in self._received_exit_messages.keys() - self._notified:
                self._send_exit_message_once(peer, b"")
            return {peer: data for peer, data in self._received_exit_messages.items() if data}

    def exit_message_from(self, peer: int) -> bytes | None:
        """Return the exit message from ``peer``, if it has arrived."""
        with self.lock:
            channel = self._exit_messages.channels.get(peer)
            if channel is not None and channel.has_arrived():
                self._received_exit_messages[peer] = self._exit_messages.take(peer)
            return self._received_exit_messages.get(peer)

    def wait_for_exit_message(self, peer: int, deadline: float) -> None:
        """If there's a link to ``peer``, wait for its exit message or for the link to close.

        Args:
            peer: The rank to wait for.
            deadline: The ``time.monotonic()`` value at which to give up.
        """
        for _ in poll_until(deadline, _POLL_INTERVAL):
            if peer not in self or self.exit_message_from(peer) is not None or self.is_closed(peer):
                return

    # ---- shutting down ---------------------------------------------------------------------------

    def disconnect(self) -> None:
        """Close all connections, after which gloo no longer reads or writes any buffer."""
        with self.lock:
            gloo.disconnect(self._backend, self.peers)

    def close(self) -> None:
        """Disconnect and release the backend."""
        with self.lock:
            self.disconnect()
            self._is_closed = True
            for channels in (self._status_messages, self._exit_messages, self._causes):
                channels.clear()
            self._backend = None
