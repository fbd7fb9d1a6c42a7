"""The same-node path reads the memory of authenticated ranks only, and checks every frame."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from collectives._network.checked_store import CheckedStore
from collectives._network.transports import intra_node, intra_node_setup
from collectives._network.transports.intra_node import IntraNodeTransport
from collectives._network.transports.intra_node_setup import connect, node_identity
from collectives._protocol.transport import (
    MAX_EAGER_BYTES,
    MAX_HEADER_BYTES,
    ConnectionLostError,
    Message,
    TransportTimeoutError,
)
from collectives._runtime.store_setup import single_process_store
from collectives.errors import ExchangeError, MalformedRecord

pytestmark = [
    pytest.mark.skipif(not node_identity(), reason="needs Linux"),
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
    pytest.mark.usefixtures("readable_own_memory"),
]
TOKEN = "5" * 32
SECRET = ctypes.create_string_buffer(TOKEN.encode())  # A forked process has it at this address.
STEPS = ["listen", "connect", "accept", "probe"]

# ---- authentication ------------------------------------------------------------------------------


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The IDs of the processes whose memory has been read."""
    pids = []
    read = intra_node.read_remote

    def record(pid: int, *args: int) -> None:
        pids.append(pid)
        read(pid, *args)

    monkeypatch.setattr(intra_node, "read_remote", record)
    return pids


def unix_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)


@contextmanager
def other_process(action: Callable[[], object] = lambda: None) -> Iterator[int]:
    """Yield the ID of a process that is no rank, once it has run ``action``."""
    ours, theirs = socket.socketpair()
    pid = os.fork()
    if pid == 0:
        try:
            action()
            theirs.send(b"ready")
            time.sleep(60)
        finally:
            os._exit(0)
    theirs.close()
    try:
        assert ours.recv(5) == b"ready"
        yield pid
    finally:
        ours.close()
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def forged_store(rank: int, endpoint: list[object]) -> Any:
    """Return a store in which someone who is no rank has completed all steps as ``rank``."""
    store = single_process_store()
    for step in STEPS:
        store.set(f"{step}/{rank}", "true")
    store.set(f"listen/{rank}", json.dumps(endpoint))
    return store


@pytest.mark.parametrize("rank", [0, 1])
def test_process_that_is_only_named_in_the_store_is_not_read(rank: int, reads: list[int]) -> None:
    with other_process() as victim:
        store = forged_store(1 - rank, [TOKEN, victim])
        assert connect(CheckedStore(store, rank, 2), range(2), 20) is None
    assert reads == []
    assert not store.check([f"probe/{rank}"])


def test_store_cannot_test_a_guess_about_memory(reads: list[int]) -> None:
    """This is the record with which protocol 6 made rank 0 read and compare memory."""
    with other_process() as victim:
        store = forged_store(1, [[TOKEN, victim, ctypes.addressof(SECRET)]])
        with suppress(MalformedRecord):
            connect(CheckedStore(store, 0, 2), range(2), 1)
    assert reads == []
    assert not store.check(["connect/0"])


@pytest.mark.sample("another process")  # Only root can run the other case.
@pytest.mark.parametrize("owner", ["another process", "another user"])
def test_socket_of_someone_else_is_told_nothing(owner: str, reads: list[int]) -> None:
    if owner == "another user" and os.geteuid() != 0:
        pytest.skip("needs root")
    token = os.urandom(16).hex()

    def listen() -> None:
        if owner == "another user":
            os.setuid(65534)
        listener.listen()  # The kernel records the process that makes this call.

    with unix_socket() as listener:
        listener.bind(intra_node_setup._socket_name(token))
        with other_process(listen) as pid:
            claimed = pid if owner == "another user" else os.getpid()
            assert (
                connect(CheckedStore(forged_store(0, [token, claimed]), 1, 2), range(2), 20) is None
            )
        with listener.accept()[0] as accepted:
            assert accepted.recv(100) == b""
    assert reads == []


@pytest.mark.parametrize("name", ["/tmp/.X11-unix/X0", "a" * 200, "\0", TOKEN + "\n"])
def test_name_of_another_program_is_rejected(name: str) -> None:
    with pytest.raises(
        MalformedRecord, match=r"'listen/0' in the store .rank 1 .* expected a token"
    ):
        connect(CheckedStore(forged_store(0, [name, os.getpid()]), 1, 2), range(2), 20)


def greeting(rank: int, token: str = TOKEN) -> bytes:
    return intra_node_setup._GREETING.pack(rank, ctypes.addressof(SECRET), token.encode())


GREETINGS = {
    "valid": greeting(1),
    "from another process": greeting(1),
    "own rank": greeting(0),
    "no such rank": greeting(7),
    "another token": greeting(1, "6" * 32),
    "short": b"1",
    "long": greeting(1) + b"1",
    "none": b"",
}


@pytest.mark.parametrize("case", GREETINGS)
def test_only_the_rank_itself_is_accepted(
    case: str, reads: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    listen = intra_node_setup._Connector.listen

    def listen_and_greet(self: Any, listener: ExitStack) -> Any:
        endpoint = listen(self, listener)
        name = intra_node_setup._socket_name(endpoint.token)
        if case == "from another process":
            stack.enter_context(other_process(lambda: client.connect(name)))
        else:
            client.connect(name)
        if GREETINGS[case]:
            client.send(GREETINGS[case])
        return endpoint

    monkeypatch.setattr(intra_node_setup._Connector, "listen", listen_and_greet)
    with ExitStack() as stack, unix_socket() as client:
        host = connect(CheckedStore(forged_store(1, [TOKEN, os.getpid()]), 0, 2), range(2), 20)
    assert (host is not None) == (case == "valid")
    assert reads == ([os.getpid()] if case == "valid" else [])


class EditedStore:
    """A store in which rank 2 reads other values for one step of the setup."""

    def __init__(self, store: Any, step: str, edit: Callable[[list[bytes]], list[bytes]]) -> None:
        self.set = store.set
        self.check = store.check
        self._store = store
        self._step = step
        self._edit = edit

    def multi_get(self, keys: list[str]) -> list[bytes]:
        values: list[bytes] = self._store.multi_get(keys)
        return self._edit(values) if keys[0].startswith(self._step) else values


def test_ranks_cannot_be_swapped() -> None:
    store = single_process_store()
    swapped = EditedStore(store, "listen", lambda values: [values[1], values[0], values[2]])
    stores: list[Any] = [store, store, swapped]
    with ThreadPoolExecutor(3) as pool:
        hosts = list(
            pool.map(
                lambda rank: connect(CheckedStore(stores[rank], rank, 3), range(3), 20), range(3)
            )
        )
    assert hosts == [None] * 3


# ---- frames --------------------------------------------------------------------------------------

FRAGMENT = b"F" + bytes(intra_node._MAX_FRAME_BYTES)
OFFER = b"P" + intra_node._LOCATION.pack(ctypes.addressof(SECRET), 32)


@contextmanager
def connected() -> Iterator[tuple[IntraNodeTransport, socket.socket]]:
    """Yield the connections of rank 0, and the raw socket of rank 1."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        ours.settimeout(0)
        connection = intra_node.PeerSocket(0, 1, os.getpid(), ours)
        yield IntraNodeTransport({1: connection}, remote_reads=True), theirs


BAD_FRAMES = {
    "acknowledgment for nothing": [b"A"],
    "short location": [OFFER[:-1]],
    "long location": [OFFER + b"1"],
    "unknown kind": [b"?"],
    "empty fragment": [b"F"],
    "endless fragments": [FRAGMENT] * 4,
    "endless envelopes": [b"E"] * 3,
    "endless offers": [OFFER] * 11,
    "cut off by the kernel": [b"E" + FRAGMENT + b"more"],
}


@pytest.mark.parametrize("case", BAD_FRAMES)
def test_bad_frame_raises(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intra_node, "_MAX_UNREAD_OFFERS", 10)
    *harmless, last = BAD_FRAMES[case]
    with connected() as (host, peer):
        for frame in harmless:
            peer.send(frame)
            host.connections[1].read()
        peer.send(last)
        with pytest.raises(MalformedRecord, match="Unix socket from rank 1 to rank 0"):
            host.connections[1].read()


def test_longest_envelope_arrives() -> None:
    envelope = os.urandom(MAX_HEADER_BYTES + MAX_EAGER_BYTES)
    with connected() as (host, peer), ThreadPoolExecutor(1) as pool:
        peer.settimeout(0)
        sender = IntraNodeTransport(
            {0: intra_node.PeerSocket(1, 0, os.getpid(), peer)}, remote_reads=True
        )
        sender.send_envelope(0, [envelope])
        host.send_envelope(1, [b"reply"])
        reply = pool.submit(sender.receive_envelope, 0, time.monotonic() + 20)
        assert host.receive_envelope(1, time.monotonic() + 20) == envelope
        assert reply.result() == b"reply"


FRAMES = st.one_of(
    st.sampled_from([OFFER, b"A", b"E", b"F", b"P"]),
    st.tuples(st.sampled_from([b"A", b"E", b"F", b"P", b"?"]), st.binary(max_size=17)).map(
        b"".join
    ),
    st.sampled_from([0, 1, 2**63, 2**64 - 1]).map(
        lambda at: b"P" + intra_node._LOCATION.pack(at, 32)
    ),
)


@given(st.lists(FRAMES, max_size=5))
def test_any_frames(frames: list[bytes]) -> None:
    received = torch.zeros(32, dtype=torch.uint8)
    with connected() as (host, peer):
        (work,), _ = host.post([Message(received, 1, receive=True)])
        for frame in frames:
            peer.send(frame)
        try:
            work.wait(deadline=0)
        except MalformedRecord, ConnectionLostError, TransportTimeoutError:
            pass
        except ExchangeError as error:
            assert "can't read the 32-byte tensor" in str(error)  # noqa: PT017
        else:
            assert bytes(received.tolist()) == TOKEN.encode()
