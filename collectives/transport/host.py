"""Carries envelopes and CPU tensors over a private gloo backend.

The members of a group create the backend among themselves, and it is never registered with
``torch.distributed``. Aborting it leaves the user's process groups usable, for example to save a
checkpoint after a failure.
"""

from __future__ import annotations

import os
import struct
import time
import weakref
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]  # not in __all__

from ..errors import ContextError
from ..utils.dissemination import dissemination
from ..utils.reporting import at_rank
from ..utils.timeouts import CallTimeoutError, call_with_timeout
from ..utils.torch_internals import new_gloo_backend, process_groups
from . import (
    MAX_HEADER_BYTES,
    ConnectionLostError,
    Message,
    TransportTimeoutError,
    Work,
    address,
    eager_limit,
    memory_of,
    same_host,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor
    from torch.distributed import ProcessGroup

# Larger groups connect each pair of ranks on first use. Smaller ones connect eagerly, which reports
# network problems at startup and keeps working if the store goes away later.
MAX_FULL_MESH_SIZE = 32

# Seconds between the closing notice and the close. This must cover a round trip on a busy host, and
# it delays every error, including Ctrl-C.
_CLOSE_DELAY = 0.2

# Messages with the same tag are matched by order. No message is ever sent with the last one.
_ENVELOPE_TAG, _PAYLOAD_TAG, _BARRIER_TAG, _NOTICE_TAG, _PROBE_TAG = range(0x7FFFFFF0, 0x7FFFFFF5)
_LENGTH = struct.Struct("<I")  # gloo accepts a short message, but does not report its length.


class HostTransport:
    """The :class:`~collectives.transport.Transport` between the members of a process group."""

    def __init__(self, group: ProcessGroup) -> None:
        self.rank, self.size = group.rank(), group.size()
        # A strong reference would keep the sockets of a destroyed group open.
        self._group = weakref.ref(group)
        self._backend: Any = None
        self._same_host: same_host.SameHost | None = None
        self._unconnected = set(range(self.size)) - {self.rank}
        self._mailboxes: dict[int, _Mailbox] = {}
        # gloo's thread sets a peer's byte when its closing notice arrives, so no wait is needed.
        self._notices = bytearray(self.size)
        self._notice_receives: list[_GlooWork] = []
        self._connecting = False
        self._aborted = False
        self._close_at: float | None = None

    @property
    def group(self) -> ProcessGroup:
        """The user's process group, which must still exist."""
        group = self._group()
        assert group is not None
        return group

    @property
    def is_open(self) -> bool:
        """Whether :meth:`open` has succeeded."""
        return self._backend is not None

    def open(self, store: Store, local_ranks: Sequence[int], timeout: float) -> None:
        """Create the backend. All ranks must call this; it blocks and cannot be interrupted.

        Args:
            store: An empty store shared by the ranks of the group.
            local_ranks: The group ranks on this host, including this one.
            timeout: The timeout in seconds.

        Raises:
            ContextError: gloo could not connect.
        """
        # Blocking waits would lock other threads out of a shared client.
        store = store.clone()  # type: ignore[attr-defined]
        lazy = self.size > MAX_FULL_MESH_SIZE
        try:
            backend = new_gloo_backend(
                PrefixStore("gloo", store),
                self.rank,
                self.size,
                address.create_device(
                    self.group,
                    store,
                    is_one_host=len(local_ranks) == self.size,
                    lazy=lazy,
                    timeout=timeout,
                ),
                # connect() enforces the timeout of each call on lazy connections.
                timedelta(days=1) if lazy else timedelta(seconds=timeout),
            )
        except (RuntimeError, ValueError) as error:
            raise self.connection_error(error) from error
        if not lazy:
            for peer in sorted(self._unconnected):
                self._mark_connected(backend, peer)
        if len(local_ranks) > 1:
            self._same_host = same_host.connect(store, self.rank, local_ranks, timeout)
        self._backend = backend

    def connection_error(self, error: Exception) -> ContextError:
        """Return the error to raise when gloo cannot connect."""
        return ContextError(
            f"could not connect to the other ranks over gloo {at_rank(self)}: {error}. Allow"
            " TCP connections between the hosts, or set GLOO_SOCKET_IFNAME to an interface that"
            " reaches all of them. To find the cause, run `python -m collectives doctor` in place"
            " of the script. On an accelerator, Exchange(..., verify=False) skips the checks that"
            " need gloo"
        )

    def connect(self, peer: int, deadline: float) -> None:
        """Connect to ``peer`` unless that has been done. The peer must do the same.

        gloo would connect inside the first send or receive, where it cannot be interrupted.
        """
        if peer not in self._unconnected:
            return
        self._connecting = True
        try:
            call_with_timeout(
                partial(_post_probe, self._backend, peer),
                deadline - time.monotonic(),
                partial(self._check_aborted, peer),
            )
        except CallTimeoutError as error:
            raise TransportTimeoutError from self.connection_error(error)
        except ConnectionLostError:
            raise
        except RuntimeError as error:
            raise self.connection_error(error) from error
        self._connecting = False
        self._mark_connected(self._backend, peer)

    def _mark_connected(self, backend: Any, peer: int) -> None:
        """Record the connection to ``peer``, and post the receive for its closing notice."""
        notice = torch.frombuffer(self._notices, dtype=torch.uint8, count=1, offset=peer)
        message = Message(notice, peer, receive=True)
        self._notice_receives.append(_GlooWork(backend, message, _NOTICE_TAG))
        self._unconnected.remove(peer)

    def is_disconnected(self, peer: int) -> bool:
        """Return whether the connection to ``peer`` was open and has been closed."""
        backend = self._backend
        return backend is not None and peer not in self._unconnected and _is_closed(backend, peer)

    def _check_aborted(self, peer: int) -> None:
        if self._aborted:
            raise ConnectionLostError(peer)

    def send_envelope(
        self, peer: int, header: bytes, payload: Sequence[Tensor], label: object
    ) -> None:
        """Send an envelope. A closed connection is reported by ``receive_envelope``, not here."""
        del label
        parts: list[bytes | memoryview] = [header, *map(memory_of, payload)]
        if self._same_host is not None and peer in self._same_host.connections:
            self._same_host.send_envelope(peer, parts)
            return
        if peer not in self._mailboxes:
            capacity = MAX_HEADER_BYTES + eager_limit(self.size)
            self._mailboxes[peer] = _Mailbox(self._backend, peer, capacity)
        if not (self._aborted or self._notices[peer]):
            self._mailboxes[peer].send(parts)

    def receive_envelope(self, peer: int, deadline: float, label: object) -> bytes:
        """Return the next envelope from ``peer``."""
        del label
        if self._same_host is not None and peer in self._same_host.connections:
            return self._same_host.receive_envelope(peer, deadline)
        if (mailbox := self._mailboxes.get(peer)) is None:  # Another thread has called close().
            raise ConnectionLostError(peer)
        return mailbox.receive(deadline)

    def waiting_order(self, peers: Sequence[int]) -> list[int]:
        """Put the peers on this host first, because a gloo wait does not serve their sockets."""
        return sorted(peers, key=self._mailboxes.__contains__)

    def post(self, messages: Sequence[Message], label: object) -> Sequence[Work]:
        """Post the messages. A closed connection is reported by ``wait``, not here."""
        del label
        works: list[Work] = []
        if self._same_host is not None:
            works, messages = self._same_host.post(messages)
        works += [_GlooWork(self._backend, message, _PAYLOAD_TAG) for message in messages]
        return works

    def barrier(self, timeout: float) -> None:
        """Block until all ranks have called this, using the dissemination algorithm.

        gloo's own barrier takes the GIL on a worker thread after it returns, which aborts the
        process if the interpreter is shutting down by then.
        """
        deadline = time.monotonic() + timeout
        for peers in dissemination(self.rank, self.size):
            messages = []
            for peer in peers:
                self.connect(peer, deadline)
                messages.append(Message(torch.zeros(1, device="cpu"), peer, receive=True))
                messages.append(Message(torch.zeros(1, device="cpu"), peer, receive=False))
            works = [_GlooWork(self._backend, message, _BARRIER_TAG) for message in messages]
            for work in works:
                work.wait(deadline)

    def alive(self) -> bool:
        """Return whether the user's process group has not been destroyed."""
        return self._group() in process_groups()

    def abort(self, error: Exception) -> None:
        """Close all connections, which fails the waits on both ends.

        gloo completes a send once the kernel has the data, and discards unread data when it closes.
        Only one rank of a pair would then have both envelopes, and post a payload that the other
        never posts. The peers are therefore told to send no more envelopes, and those in flight get
        time to arrive. The same-host sockets need neither, because they lose nothing.
        """
        del error  # The peers read it from the store.
        self._aborted = True
        backend, sockets = self._backend, self._same_host
        if sockets is not None:
            sockets.abort()
        if backend is None or self._connecting:  # gloo holds a lock while it connects
            return
        notice = torch.ones(1, dtype=torch.uint8, device="cpu")
        sends = [
            _GlooWork(backend, Message(notice, peer, receive=False), _NOTICE_TAG)
            for peer in list(self._mailboxes)
        ]
        try:
            if any(send.is_posted for send in sends):
                # A thread that another one's abort has woken must not wait all over again.
                self._close_at = self._close_at or time.monotonic() + _CLOSE_DELAY
                time.sleep(max(0.0, self._close_at - time.monotonic()))
        finally:  # A signal handler may raise.
            self._disconnect(backend)

    def _disconnect(self, backend: Any) -> None:
        # gloo's abort() does not wake waiting threads, but a timed-out receive closes every pair.
        for peer in set(range(self.size)) - self._unconnected - {self.rank}:
            with suppress(RuntimeError):
                _post_probe(backend, peer).wait(timedelta(milliseconds=1))

    def close(self) -> None:
        """Release all sockets and threads."""
        self._backend = self._same_host = None
        # A posted receive keeps gloo's connections open, and gloo may write to its buffer until
        # they are closed. The buffers are therefore freed last.
        buffers = [mailbox.inbox for mailbox in self._mailboxes.values()]
        self._mailboxes, self._notice_receives = {}, []
        buffers.clear()


class _Mailbox:
    """The envelopes to and from one peer over gloo.

    gloo sends nothing until the receiver has announced a buffer. The receive for the next envelope
    is therefore always posted in advance, which saves that round trip.
    """

    def __init__(self, backend: Any, peer: int, capacity: int) -> None:
        self.inbox = bytearray(_LENGTH.size + capacity)
        self._backend = backend
        self._message = Message(torch.frombuffer(self.inbox, dtype=torch.uint8), peer, receive=True)
        self._receiving = _GlooWork(backend, self._message, _ENVELOPE_TAG)
        self._works: list[_GlooWork] = []

    def send(self, parts: Sequence[bytes | memoryview]) -> None:
        """Post the concatenation of ``parts``."""
        data = bytearray().join([_LENGTH.pack(sum(map(len, parts))), *parts])
        tensor = torch.frombuffer(data, dtype=torch.uint8)
        message = Message(tensor, self._message.peer, receive=False)
        self._works = [self._receiving, _GlooWork(self._backend, message, _ENVELOPE_TAG)]

    def receive(self, deadline: float) -> bytes:
        """Wait for both envelopes, and return the incoming one."""
        if not self._works:  # The outgoing one was withheld, because one end is about to close.
            raise ConnectionLostError(self._message.peer)
        for work in self._works:
            work.wait(deadline)
        (length,) = _LENGTH.unpack_from(self.inbox)
        envelope = bytes(memoryview(self.inbox)[_LENGTH.size : _LENGTH.size + length])
        self._works, self._receiving = [], _GlooWork(self._backend, self._message, _ENVELOPE_TAG)
        return envelope


class _GlooWork:
    """A message over gloo, with gloo's errors translated to those of ``Work``."""

    __slots__ = ("_done", "_work", "peer")
    in_background = True

    def __init__(self, backend: Any, message: Message, tag: int) -> None:
        self.peer, self._done = message.peer, False
        post = backend.recv if message.receive else backend.send
        try:
            self._work: Any = post([message.tensor], message.peer, tag)
        except RuntimeError:
            self._work = None

    @property
    def is_posted(self) -> bool:
        """Whether gloo has accepted the message, which it does unless the connection is closed."""
        return self._work is not None

    def wait(self, deadline: float) -> None:
        if self._done:  # gloo would block in a second wait.
            return
        if not self.is_posted:
            raise ConnectionLostError(self.peer)
        seconds = max(0.001, deadline - time.monotonic())  # gloo treats 0 as no timeout.
        try:
            self._work.wait(timedelta(0, seconds))
        except RuntimeError as error:
            if "Timed out waiting" in str(error):  # gloo uses one exception type for all failures
                raise TransportTimeoutError from error
            raise ConnectionLostError(self.peer) from error
        except BaseException:  # A signal handler has raised, which it can only once gloo returns.
            self._done = True
            raise
        self._done = True


def backend_name(group: ProcessGroup, device_type: str) -> str | None:
    """Return the name of the group's backend for a device type, or ``None`` if it has none."""
    backends = dict(entry.split(":") for entry in dist.get_backend_config(group).split(","))
    return backends.get(device_type)


def peer_has_exited(group: ProcessGroup, peer: int) -> bool:
    """Return whether the group's connection to ``peer`` is known to be closed.

    This is for use before the private backend exists. Only an eagerly connected gloo group can
    tell.
    """
    if backend_name(group, "cpu") != "gloo" or os.environ.get("TORCH_GLOO_LAZY_INIT"):
        return False
    return _is_closed(group, peer)


def _is_closed(backend: Any, peer: int) -> bool:
    """Probe a gloo connection, which rejects new receives once it is closed."""
    try:
        _post_probe(backend, peer)
    except RuntimeError:
        return True
    return False


def _post_probe(backend: Any, peer: int) -> Any:
    """Post a receive that no send will ever match."""
    return backend.recv([torch.empty(1, device="cpu")], peer, _PROBE_TAG)
