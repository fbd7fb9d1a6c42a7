"""The README's scripts and three faults, on ranks that start without fork and without torchrun.

Windows has neither, so these are its only tests of exchanges between processes. On every system,
``make test`` runs the README's first example from here.
"""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.docs import ROOT, script
from tests.support.systems import IS_WINDOWS

# This limit only ends a hang. Under Wine on a busy machine, Lightning takes minutes to start.
LIMIT_SECONDS = 600
pytestmark = [
    pytest.mark.timeout(2 * LIMIT_SECONDS + 60),
    pytest.mark.xdist_group("without fork"),  # Their ranks should not slow each other down.
]


class Process:
    """A Python script that runs in the background, with its output in a file."""

    def __init__(self, path: Path, **variables: str) -> None:
        self._log = path.with_suffix(f".{variables.get('RANK', '0')}.log")
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", **variables}
        if sys.platform == "darwin":  # The name of a Mac often does not resolve.
            environment.setdefault("GLOO_SOCKET_IFNAME", "lo0")
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, path], cwd=path.parent, env=environment, stdout=log, stderr=log
            )

    def finish(self) -> str:
        """Wait until the script has succeeded, and return its output."""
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
    """A function that starts code in a new process, which ends with the test at the latest."""
    with ExitStack() as stack:

        def start(code: str, **variables: str) -> Process:
            path = tmp_path / "script.py"
            if not path.exists():  # Another rank may be reading it.
                path.write_text(code, encoding="utf-8")
            process = Process(path, **variables)
            stack.callback(process.kill)
            return process

        yield start


def start_two_ranks(start: Start, code: str) -> list[Process]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    job = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    return [start(code, RANK=rank, LOCAL_RANK=rank, **job) for rank in "01"]


def slow_on_linux(test: Callable[[Start], None]) -> Callable[[Start], None]:
    """On Linux, the gate checks the same in ``tests/faults`` and ``tests/integration``."""
    return pytest.mark.slow(test) if sys.platform == "linux" else test


# ---- the README ----------------------------------------------------------------------------------

# This prints one string, because the writes of ranks that share a log would interleave.
PRINT_BIAS = "print(f'bias {model.module.bias.grad.tolist()}')"


def test_readme_lightning(start: Start) -> None:
    output = start(script("README.md", "train_lightning.py")).finish()
    assert "Starting with 2 processes" in output
    assert "`max_epochs=1` reached" in output


@slow_on_linux
def test_readme_fabric(start: Start) -> None:
    output = start(script("README.md", "train_fabric.py") + PRINT_BIAS).finish()
    assert "Starting with 2 processes" in output
    assert "bias [" in output


@slow_on_linux
def test_readme_torchrun(start: Start) -> None:
    processes = start_two_ranks(start, script("README.md", "train_torchrun.py") + PRINT_BIAS)
    biases = [re.findall(r"^bias .*", process.finish(), re.MULTILINE) for process in processes]
    assert biases[0] == biases[1] != []


@slow_on_linux
def test_global_batch(start: Start) -> None:
    for process in start_two_ranks(start, script("docs/howto/functional.md", "global_batch.py")):
        process.finish()


# ---- faults --------------------------------------------------------------------------------------

# The clock starts after a first exchange and a barrier, so that a slow start does not count.
FAULT = """
import json, os, signal, time
import torch
import torch.distributed as dist
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import ExchangeError

dist.init_process_group("gloo")
x = torch.ones(1)
Exchange(Ring, RawDDPAdapter(device="cpu")).shift(x)
exchange = Exchange(Ring, RawDDPAdapter(device="cpu"), timeout={timeout})
dist.barrier()
if exchange.rank == 1:
    {fault}
started = time.monotonic()
try:
    exchange.shift(x)
except ExchangeError as error:
    print("raised", json.dumps([type(error).__name__, str(error), time.monotonic() - started]))
"""
LONG_TIMEOUT = 10 * LIMIT_SECONDS  # A rank that waits for this, even at its exit, fails the test.


def seconds_until_error(process: Process, kind: str, pattern: str) -> float:
    """Check that a rank has raised this error and exited, and return how long its call took."""
    output = process.finish()
    report = re.search(r"^raised (.*)", output, re.MULTILINE)
    assert report, output
    name, message, seconds = json.loads(report[1])
    assert name == kind, message
    assert re.search(pattern, message), message
    print(f"{name} after {seconds:.2f} s")
    return float(seconds)


@slow_on_linux
def test_mismatch_raises_on_both_ranks(start: Start) -> None:
    code = FAULT.format(fault="x = torch.ones(2)", timeout=LONG_TIMEOUT)
    for process in start_two_ranks(start, code):
        assert seconds_until_error(process, "ExchangeMismatch", "shape") < 5


@slow_on_linux
def test_survivor_of_a_killed_peer_raises_and_exits(start: Start) -> None:
    # On Windows, os.kill ends a process at once, whatever the signal.
    kill = f"os.kill(os.getpid(), signal.{'SIGTERM' if IS_WINDOWS else 'SIGKILL'})"
    # The pause lets rank 0 leave torch's barrier, which the death of a peer could fail.
    code = FAULT.format(fault=f"time.sleep(1); {kill}", timeout=LONG_TIMEOUT)
    survivor, _ = start_two_ranks(start, code)
    assert seconds_until_error(survivor, "PeerLost", "rank 1") < 5


@slow_on_linux
def test_idle_peer_raises_at_the_timeout(start: Start) -> None:
    code = FAULT.format(fault=f"time.sleep({LONG_TIMEOUT})", timeout=2)
    waiting, _ = start_two_ranks(start, code)
    assert 2 <= seconds_until_error(waiting, "ExchangeTimeout", "rank 1") < 2 + 3
