"""No thread of the library keeps a process from exiting normally, and no error gets lost."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from torch.distributed import (  # type: ignore[attr-defined]  # not in __all__
    DistNetworkError,
    FileStore,
    PrefixStore,
    Store,
    TCPStore,
)

from collectives._network.store_health import StoreHealth, read_key
from collectives._runtime.store_setup import single_process_store
from tests.support.systems import HAS_LIBUV, needs_hash_store, needs_linux

# At any moment of the shutdown, one of these abandoned calls returns from C++.
ABANDONS_CALLS = """
import contextlib, datetime, functools, sys
import torch.distributed as dist
from collectives._runtime.timeouts import CallTimeoutError, call_with_timeout

store = dist.HashStore()
for number in range(200):
    wait = functools.partial(store.wait, ["key"], datetime.timedelta(seconds=0.02 * (number + 1)))
    with contextlib.suppress(CallTimeoutError, RuntimeError):
        call_with_timeout(wait, 0)
sys.exit(3)
"""


@needs_hash_store
@pytest.mark.slow
def test_call_that_returns_during_the_shutdown_does_not_abort_the_process() -> None:
    command = [sys.executable, "-c", ABANDONS_CALLS]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 3, result.stderr


# The parent only prints the error of the first rank that exits, so rank 1 exits last.
SPAWNED_RANK_RAISES = """
import atexit, pathlib, sys, time
import torch
import torch.distributed as dist
from collectives import functional

def train(rank):
    store = pathlib.Path("store").resolve().as_uri()
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2)
    if rank == 1:
        atexit.register(time.sleep, 100)
    functional.all_reduce(torch.ones(1))
    if rank == 1:
        try:
            raise ValueError("bad batch")
        except ValueError:
            {handler}
    functional.all_reduce(torch.ones(1))

if __name__ == "__main__":
    torch.multiprocessing.spawn(train, nprocs=2)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("handler", "cause"),
    [("raise", "raised ValueError: bad batch"), ("sys.exit(0)", "exited")],
    ids=["error", "normal exit"],
)
def test_peers_quote_the_error_of_a_spawned_rank(handler: str, cause: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SPAWNED_RANK_RAISES.format(handler=handler))
    command = [sys.executable, "train.py"]
    result = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
    )
    assert f"PeerLost: rank 1 {cause}" in result.stderr


SPAWNED_RANK_PICKLES_EXIT = """
import pathlib, pickle, sys
from sys import exit
import torch
import torch.distributed as dist
from collectives import functional

def train(rank):
    store = pathlib.Path("store").resolve().as_uri()
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2)
    _ = functional.all_reduce(torch.ones(1))
    assert pickle.loads(pickle.dumps([sys.exit, exit])) == [exit, exit]

if __name__ == "__main__":
    torch.multiprocessing.spawn(train, nprocs=2)
"""


@pytest.mark.slow
def test_spawned_rank_keeps_the_original_sys_exit(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SPAWNED_RANK_PICKLES_EXIT)
    subprocess.run([sys.executable, "train.py"], cwd=tmp_path, timeout=120, check=True)


@pytest.mark.parametrize("kind", [pytest.param("hash", marks=needs_hash_store), "file", "tcp"])
def test_reading_a_key_neither_blocks_nor_writes(kind: str, tmp_path: Path) -> None:
    stores: dict[str, Callable[[], Store]] = {
        "hash": single_process_store,
        "file": partial(FileStore, str(tmp_path / "store"), 1),
        "tcp": partial(TCPStore, "127.0.0.1", 0, is_master=True, use_libuv=HAS_LIBUV),
    }
    store = PrefixStore("prefix", stores[kind]())
    assert read_key(store, "key") is None
    assert not store.check(["key"])
    for value in ("", "value"):
        store.set("key", value)
        assert read_key(store, "key") == value.encode()


def test_unresponsive_store_is_waited_for_once_and_used_again_when_it_recovers() -> None:
    health = StoreHealth()
    recovered = threading.Event()
    calls = []

    def request() -> str:
        calls.append(threading.current_thread())
        with health.track_requests():
            recovered.wait()
        return "answer"

    assert health.attempt(request) is None
    assert health.attempt(request) is None
    (blocked,) = calls
    recovered.set()
    blocked.join()
    assert health.attempt(request) == "answer"


def test_store_that_is_gone_gets_one_request() -> None:
    """For each request that fails, torch logs a stack trace."""
    server = TCPStore("127.0.0.1", 0, is_master=True, use_libuv=HAS_LIBUV)
    client = mock.Mock(wraps=TCPStore("127.0.0.1", server.port, use_libuv=HAS_LIBUV))
    del server
    health = StoreHealth()
    for _ in range(3):
        with pytest.raises(DistNetworkError):
            health.read(client, "key")
    assert len(client.method_calls) == 1


def test_store_that_is_monitored_gets_no_request_once_it_is_gone() -> None:
    server = TCPStore("127.0.0.1", 0, is_master=True, use_libuv=HAS_LIBUV)
    store = PrefixStore("prefix", TCPStore("localhost", server.port, use_libuv=HAS_LIBUV))
    health = StoreHealth(store)
    assert health.read(store, "key") is None
    del server
    with pytest.raises(DistNetworkError), health.track_requests():
        pass


@needs_linux("/proc")
def test_watching_the_store_opens_no_connection_and_leaves_the_client_blocking() -> None:
    store = TCPStore("127.0.0.1", 0, is_master=True)
    sockets = {path.readlink() for path in Path("/proc/self/fd").iterdir() if path.is_socket()}
    socket.setdefaulttimeout(5)
    try:
        health = StoreHealth(store)
    finally:
        socket.setdefaulttimeout(None)
    assert health._probe is not None
    descriptor = health._probe._descriptor
    assert Path(f"/proc/self/fd/{descriptor}").readlink() in sockets
    assert os.get_blocking(descriptor)
    del health
    assert not Path(f"/proc/self/fd/{descriptor}").exists()


def test_store_stays_in_use_if_only_the_watched_connection_closes() -> None:
    store = TCPStore("127.0.0.1", 0, is_master=True, use_libuv=HAS_LIBUV)
    store.set("key", "value")
    health = StoreHealth(store)
    assert health._probe is not None
    with socket.create_connection(("127.0.0.1", store.port)) as watched:
        health._probe._descriptor = watched.fileno()
        watched.shutdown(socket.SHUT_RDWR)
        assert health.read(store, "key") == b"value"


def test_closing_waits_for_the_request_in_flight() -> None:
    health = StoreHealth()
    closing = threading.Thread(target=health.close)
    with health.track_requests():
        closing.start()
        closing.join(timeout=0.1)
        assert closing.is_alive() or health.is_unresponsive
    closing.join()
    with pytest.raises(DistNetworkError), health.track_requests():
        pass


@pytest.mark.slow
def test_closing_does_not_wait_for_an_unresponsive_store() -> None:
    health = StoreHealth()
    with health.track_requests():
        health.close()
        assert health.is_unresponsive
