"""Building blocks that make up for what gloo's messages cannot do.

A gloo message cannot be polled. Its wait keeps signal handlers from running, and a wait that times
out closes all connections of the rank, before it can tell anyone why. So no thread that matters
ever blocks in gloo: a :class:`Channel` sees in memory that its message has arrived, and a
:class:`Waiter` does the blocking on a thread of its own.
"""

from __future__ import annotations

import struct
import threading
from collections import deque
from contextlib import suppress
from datetime import timedelta
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

import torch

from ..utils.records import malformed
from ..utils.timeouts import start_daemon
from . import Message

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

# Messages with the same tag are matched by order. No message is ever sent with the last one.
ENVELOPE_TAG = 0x7FFFFFF0
PAYLOAD_TAG = 0x7FFFFFF1
BARRIER_TAG = 0x7FFFFFF2
NOTICE_TAG = 0x7FFFFFF3
HEARTBEAT_TAG = 0x7FFFFFF4
_PROBE_TAG = 0x7FFFFFF5

_FOREVER = timedelta(days=3650)
_LENGTH = struct.Struct("<I")
_TRAILER = struct.Struct("<Q")
_FIRST_TRAILER = 0x9E3779B97F4A7C15  # Any number will do that a tensor is unlikely to contain.


class Handle:
    """Messages between this rank and one peer. It must be kept alive until they have completed.

    Attributes:
        is_lost: Whether the connection was closed before the messages had completed.
        finished: A lock that is held while a :class:`Waiter` waits for the messages.
    """

    __slots__ = ("_works", "finished", "is_lost")

    def __init__(self, backend: Any, messages: Iterable[Message], tag: int) -> None:
        self._works: list[Any] = []
        self.is_lost = False
        self.finished: threading.Lock | None = None
        try:
            for tensor, peer, receive in messages:
                post = backend.recv if receive else backend.send
                self._works.append(post([tensor], peer, tag))
        except RuntimeError:
            self.is_lost = True

    def complete(self) -> None:
        """Block in gloo until the messages have completed, or the connection is closed."""
        try:
            while self._works:
                self._works.pop().wait(_FOREVER)  # gloo would block in a second wait for one.
        except RuntimeError:
            self.is_lost = True

    def join(self, timeout: float = -1) -> bool:
        """Return whether the :class:`Waiter` has finished within ``timeout`` seconds."""
        if self.finished is not None and not self.finished.acquire(timeout=timeout):
            return False
        self.finished = None
        return True


class Waiter:
    """A thread that waits for one :class:`Handle` after the other."""

    def __init__(self) -> None:
        self._handles: SimpleQueue[tuple[Handle, threading.Lock] | None] = SimpleQueue()
        start_daemon(self._serve, "collectives-waiter")

    def submit(self, handle: Handle) -> None:
        """Begin to wait for ``handle``. Use :meth:`Handle.join` to learn when that is over."""
        finished = threading.Lock()
        finished.acquire()
        self._handles.put((handle, finished))
        handle.finished = finished

    def close(self) -> None:
        """End the thread once its current wait is over."""
        self._handles.put(None)

    def _serve(self) -> None:
        for handle, finished in iter(self._handles.get, None):
            handle.complete()
            del handle  # After a failure, it still holds tensors and sockets.
            finished.release()


class Channel:
    """Byte strings of varying length, in both directions between this rank and one peer.

    A message is ``length | content | trailer``. gloo accepts a short message without reporting its
    length, so the buffer may end with older data. The trailer counts the messages, and thus shows
    that the next one has arrived completely.

    gloo sends nothing until the receiver has announced a buffer. Receives are therefore posted in
    advance, which saves that trip.

    Args:
        backend: The gloo backend.
        peer: The rank at the other end.
        tag: A tag that no other messages use.
        capacity: The length of the longest content in bytes.
        depth: The number of receives that are posted in advance.
    """

    def __init__(self, backend: Any, peer: int, tag: int, capacity: int, depth: int = 1) -> None:
        self._backend = backend
        self._peer = peer
        self._tag = tag
        self._capacity = capacity
        self._next_sent = _FIRST_TRAILER
        self._next_received = _FIRST_TRAILER
        # Each message waits for a reply, so only the last two can still be on their way.
        self._sends: deque[Handle] = deque(maxlen=2)
        self._receives: deque[tuple[Handle, bytearray, Message]] = deque()
        for _ in range(depth):
            buffer = bytearray(_LENGTH.size + capacity + _TRAILER.size)
            tensor = torch.frombuffer(buffer, dtype=torch.uint8)
            self._post_receive(buffer, Message(tensor, peer, receive=True))

    def _post_receive(self, buffer: bytearray, message: Message) -> None:
        handle = Handle(self._backend, [message], self._tag)
        self._receives.append((handle, buffer, message))

    def send(self, parts: Sequence[bytes | memoryview]) -> Handle:
        """Post the concatenation of ``parts``. This does not block."""
        length = sum(map(len, parts))
        assert length <= self._capacity  # A longer message would kill the peer.
        data = bytearray().join([_LENGTH.pack(length), *parts, _TRAILER.pack(self._next_sent)])
        self._next_sent += 1
        tensor = torch.frombuffer(data, dtype=torch.uint8)
        handle = Handle(self._backend, [Message(tensor, self._peer, receive=False)], self._tag)
        self._sends.append(handle)
        return handle

    @property
    def receiving(self) -> Handle:
        """The receive for the next message."""
        return self._receives[0][0]

    def has_arrived(self) -> bool:
        """Return whether the next message is there. This only reads memory."""
        buffer = self._receives[0][1]
        (length,) = _LENGTH.unpack_from(buffer)
        if length > self._capacity:
            return False
        trailer: int = _TRAILER.unpack_from(buffer, _LENGTH.size + length)[0]
        return trailer == self._next_received

    def take(self) -> bytes:
        """Return the next message, after :meth:`has_arrived` or a wait for :attr:`receiving`.

        Raises:
            MalformedRecord: gloo has delivered less than the message claims to contain.
        """
        handle, buffer, message = self._receives[0]
        if not self.has_arrived():
            what = f"a message from rank {self._peer}"
            raise malformed(what, bytes(buffer), "it is shorter than its header says")
        # gloo's thread is done with the buffer within microseconds.
        handle.join()
        handle.complete()
        (length,) = _LENGTH.unpack_from(buffer)
        content = bytes(memoryview(buffer)[_LENGTH.size : _LENGTH.size + length])
        self._post_receive(buffer, message)
        self._receives.popleft()
        self._next_received += 1
        return content


def post_probe(backend: Any, peer: int) -> Any:
    """Post a receive that no send will ever match."""
    return backend.recv([torch.empty(1, device="cpu")], peer, _PROBE_TAG)


def is_closed(backend: Any, peer: int) -> bool:
    """Probe a gloo connection, which rejects new receives once it is closed."""
    try:
        post_probe(backend, peer)
    except RuntimeError:
        return True
    return False


def disconnect(backend: Any, peers: Iterable[int]) -> None:
    """Close the connections to these peers, which wakes the threads that wait for them."""
    # gloo's abort() does not wake waiting threads, but a timed-out receive closes every pair.
    for peer in peers:
        with suppress(RuntimeError):
            post_probe(backend, peer).wait(timedelta(milliseconds=1))
