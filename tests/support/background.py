"""Pytest plugin whose ``start`` fixture runs a script in the background, even on Windows."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.docs import ROOT

# This limit is only meant to catch hangs. Lightning can take minutes to start under Wine on a busy
# machine.
LIMIT_SECONDS = 600


class Process:
    """A Python script running in the background, with its output redirected to a file."""

    def __init__(self, path: Path, **variables: str) -> None:
        self.cleanup = ExitStack()  # This is closed when the test ends.
        self._log = path.with_suffix(f".{variables.get('RANK', '0')}.log")
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", **variables}
        if sys.platform == "darwin":  # A Mac's hostname often doesn't resolve.
            environment.setdefault("GLOO_SOCKET_IFNAME", "lo0")
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, path], cwd=path.parent, env=environment, stdout=log, stderr=log
            )

    def finish(self) -> str:
        """Wait for the script to exit, check that it succeeded and return its output."""
        try:
            status: int | str = self._process.wait(LIMIT_SECONDS)
        except subprocess.TimeoutExpired:
            status = "still running"
        output = self._log.read_text(errors="replace")
        assert status == 0, output
        return output

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


Start = Callable[..., Process]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """A function that runs code in a new process, which is killed when the test ends."""
    with ExitStack() as stack:

        def start(code: str, **variables: str) -> Process:
            path = tmp_path / "script.py"
            if not path.exists():  # Don't overwrite the script, as another rank may be reading it.
                path.write_text(code, encoding="utf-8")
            process = Process(path, **variables)
            stack.enter_context(process.cleanup)
            stack.callback(process.kill)
            return process

        yield start


def start_two_ranks(start: Start, code: str) -> list[Process]:
    # Keep the port bound, so that no other test gets it while rank 0 is starting. On Linux, rank 0
    # can still listen on it, because both sockets set SO_REUSEADDR.
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    port = reservation.getsockname()[1]
    if sys.platform != "linux":
        reservation.close()
    job = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    processes = [start(code, RANK=rank, LOCAL_RANK=rank, **job) for rank in "01"]
    processes[0].cleanup.enter_context(reservation)
    return processes
