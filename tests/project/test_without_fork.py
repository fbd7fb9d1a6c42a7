"""The README's scripts and three faults, on ranks that start without fork and without torchrun.

Windows can't fork, and its torchrun needs torch 2.16, so most tests with several processes can't
run there. On every system, ``make test`` runs the README's first example from here.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable

import pytest

from tests.support.background import LIMIT_SECONDS, Process, Start, start_two_ranks
from tests.support.docs import script
from tests.support.systems import IS_WINDOWS

pytestmark = [
    pytest.mark.timeout(2 * LIMIT_SECONDS + 60),
    pytest.mark.xdist_group("without fork"),  # Their ranks should not slow each other down.
]


def slow_on_linux(test: Callable[[Start], None]) -> Callable[[Start], None]:
    """Mark a test as slow on Linux.

    There, the pre-merge checks already cover it in ``tests/faults`` and ``tests/integration``.
    """
    return pytest.mark.slow(test) if sys.platform == "linux" else test


# ---- the README ----------------------------------------------------------------------------------

# This prints one string, because the writes of ranks that share a log would interleave.
PRINT_BIAS = "print(f'bias {model.module.bias.grad.tolist()}')"


def test_readme_lightning(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONWARNINGS", "default::ResourceWarning")
    output = start(script("README.md", "train_lightning.py")).finish()
    assert "Starting with 2 processes" in output
    assert "`max_epochs=1` reached" in output
    assert "unclosed <socket" not in output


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


def with_workers(name: str) -> str:
    """Return a README script that gets its batch from a loader with a default worker."""
    code = script("README.md", name)
    loader = "torch.utils.data.DataLoader(torch.randn(8, 8), batch_size=8, num_workers=1)"
    batch = "torch.randn(8, 8, device=ring.device)"
    assert batch in code
    return code.replace(batch, f"next(iter({loader}))")


@pytest.mark.slow
def test_readme_fabric_with_workers(start: Start) -> None:
    """Default workers import the script again, so it needs a main guard."""
    start(with_workers("train_fabric.py")).finish()


@pytest.mark.slow
def test_readme_torchrun_with_workers(start: Start) -> None:
    for process in start_two_ranks(start, with_workers("train_torchrun.py")):
        process.finish()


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
