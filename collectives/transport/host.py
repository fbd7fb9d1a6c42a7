"""Carries control messages and CPU tensors over a private gloo backend.

The members of a group create the backend among themselves, and it is never registered with
``torch.distributed``. Aborting it leaves the user's process groups usable, for example to save a
checkpoint after a failure.
"""

from __future__ import annotations

import os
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
from ..utils.timeouts import CallTimeoutError, call_with_timeout
from ..utils.torch_internals import new_gloo_backend, process_groups
from . import (
    BARRIER_TAG,
    PROBE_TAG,
    ConnectionLostError,
    Message,
    TransportTimeoutError,
    Work,
    same_host,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from torch.distributed import ProcessGroup

# Larger groups connect each pair of ranks on first use. Smaller ones connect eagerly, which reports
# network problems at startup and keeps working if the store goes away later.
MAX_FULL_MESH_SIZE = 32


class HostTransport:
    """The :class:`~collectives.transport.Transport` between the members of a process group."""

    tagged = True

    def __init__(self, group: ProcessGroup) -> None:
        self.rank, self.size = group.rank(), group.size()
        # A strong reference would keep the sockets of a destroyed group open.
        self._group = weakref.ref(group)
        self._backend: Any = None
        self._same_host: same_host.SameHost | None = None
        self._unconnected = set(range(self.size)) - {self.rank}
        self._connecting = False
        self._aborted = False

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
                _gloo_device(lazy=lazy),
                # connect_peers() enforces the timeout of each call on lazy connections.
                timedelta(days=1) if lazy else timedelta(seconds=timeout),
            )
        except (RuntimeError, ValueError) as error:
            raise self.connection_error(error) from error
        if not lazy:
            self._unconnected.clear()
        if len(local_ranks) > 1:
            self._same_host = same_host.connect(store, self.rank, local_ranks, timeout)
        self._backend = backend

    def connection_error(self, error: Exception) -> ContextError:
        """Return the error to raise when gloo cannot connect."""
        return ContextError(
            f"could not connect to the other ranks over gloo (rank {self.rank} of {self.size}):"
            f" {error}. Set GLOO_SOCKET_IFNAME to a network interface that reaches all hosts. On an"
            ' accelerator, Exchange(..., verify="off") skips the checks that need gloo'
        )

    def connect_peers(self, peers: Iterable[int], timeout: float) -> None:
        """Connect to those of ``peers`` that have not been used yet. They must do the same.

        gloo would connect inside the first send or receive, where it cannot be interrupted.
        """
        if not self._unconnected:
            return
        deadline = time.monotonic() + timeout
        for peer in sorted(self._unconnected.intersection(peers)):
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
            self._unconnected.remove(peer)

    def is_disconnected(self, peer: int) -> bool:
        """Return whether the connection to ``peer`` was open and has been closed."""
        backend = self._backend
        return backend is not None and peer not in self._unconnected and _is_closed(backend, peer)

    def _check_aborted(self, peer: int) -> None:
        if self._aborted:
            raise ConnectionLostError(peer)

    def post(self, messages: Sequence[Message], description: object) -> Sequence[Work]:
        """Post the messages. A closed connection is reported by ``wait``, not here."""
        del description
        works: list[Work] = []
        # Same-host messages come first because they only make progress while they are waited on.
        if self._same_host is not None:
            works, messages = self._same_host.post(messages)
        if messages:
            works += [_GlooWork(self._backend, message) for message in messages]
        return works

    def barrier(self, timeout: float) -> None:
        """Block until all ranks have called this, using the dissemination algorithm.

        gloo's own barrier takes the GIL on a worker thread after it returns, which aborts the
        process if the interpreter is shutting down by then.
        """
        buffers = torch.zeros(2, 1, device="cpu")
        for exponent in range((self.size - 1).bit_length()):
            source = (self.rank - 2**exponent) % self.size
            destination = (self.rank + 2**exponent) % self.size
            self.connect_peers((source, destination), timeout)
            messages = [
                Message(buffers[0], source, BARRIER_TAG, receive=True),
                Message(buffers[1], destination, BARRIER_TAG, receive=False),
            ]
            for work in self.post(messages, "barrier"):
                work.wait(timedelta(seconds=timeout))

    def alive(self) -> bool:
        """Return whether the user's process group has not been destroyed."""
        return self._group() in process_groups()

    def abort(self) -> None:
        """Close all connections, which fails the waits on both ends."""
        self._aborted = True
        backend, sockets = self._backend, self._same_host
        if sockets is not None:
            sockets.abort()
        if backend is None or self._connecting:  # gloo holds a lock while it connects
            return
        # gloo's abort() does not wake waiting threads, but a timed-out receive closes every pair.
        for peer in set(range(self.size)) - self._unconnected - {self.rank}:
            with suppress(RuntimeError):
                _post_probe(backend, peer).wait(timedelta(milliseconds=1))

    def close(self) -> None:
        """Release all sockets and threads."""
        self._backend = self._same_host = None


class _GlooWork:
    """A message over gloo, with gloo's errors translated to those of ``Work``."""

    __slots__ = ("_peer", "_work")

    def __init__(self, backend: Any, message: Message) -> None:
        self._peer = message.peer
        post = backend.recv if message.receive else backend.send
        try:
            self._work = post([message.tensor], message.peer, message.tag)
        except RuntimeError:
            self._work = None

    def wait(self, timeout: timedelta) -> None:
        if self._work is None:
            raise ConnectionLostError(self._peer)
        try:
            if same_host.active_connections():
                # The peer may be blocked on a same-host message that only this thread can move.
                wait = partial(self._work.wait, timeout)
                call_with_timeout(wait, timeout.total_seconds() + 1, partial(same_host.progress, 0))
            else:
                self._work.wait(timeout)
        except RuntimeError as error:
            if "Timed out waiting" in str(error):  # gloo uses one exception type for all failures
                raise TransportTimeoutError from error
            raise ConnectionLostError(self._peer) from error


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
    return backend.recv([torch.empty(1, device="cpu")], peer, PROBE_TAG)


def _gloo_device(*, lazy: bool) -> object:
    """Choose the network interface in the same way as ``init_process_group``."""
    gloo = dist.ProcessGroupGloo
    if interface := os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")[0]:
        return gloo.create_device(interface=interface, lazy_init=lazy)
    return gloo.create_default_device(lazy_init=lazy)
