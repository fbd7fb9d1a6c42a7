"""The end of a job in real scripts. ``faults/exit_scenarios.py`` has the full table, on forks."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.background import LIMIT_SECONDS, Start, start_two_ranks
from tests.support.systems import HAS_LIBUV, needs_fork

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * LIMIT_SECONDS + 60)]
needs_torchrun = pytest.mark.skipif(not HAS_LIBUV, reason="torchrun can't start without libuv.")

PRELUDE = """
import os, sys, time
from pathlib import Path
import torch
import torch.distributed as dist
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring

def shift(group=None):
    Exchange(Ring, RawDDPAdapter(group, device="cpu")).shift(torch.ones(1))

def save_after(name):
    while not Path(name).exists():
        time.sleep(0.05)
    Path("saved").touch()

rank = int(os.environ.get("RANK", 0))
"""
ENDINGS = {
    "timeout": """
        with RawDDPAdapter(device="cpu") as adapter:
            shift()
            adapter._job._timeout = 1  # The start of the job may need longer.
            if rank == LATE:
                save_after("exited")
        """,
    "sys.exit": """
        with RawDDPAdapter(device="cpu"):
            shift()
            if rank != LATE:
                sys.exit(0)
            save_after("exited")
        """,
    "two groups": """
        dist.init_process_group("gloo")
        shift()
        shift(dist.new_group())
        if rank == LATE:
            save_after("exited")
        """,
}


@pytest.mark.parametrize("late", [0, 1])
@pytest.mark.parametrize("name", ENDINGS)
def test_rank_outlives_its_peer(name: str, late: int, start: Start, tmp_path: Path) -> None:
    code = f"{PRELUDE}LATE = {late}{textwrap.dedent(ENDINGS[name])}"
    processes = start_two_ranks(start, code)
    output = processes[1 - late].finish()
    (tmp_path / "exited").touch()
    output += processes[late].finish()
    assert (tmp_path / "saved").exists()
    assert "failed on SocketImpl" not in output


def test_error_of_an_earlier_notebook_cell_is_not_fatal(start: Start) -> None:
    code = """
        import contextlib
        sys.last_value = NameError()
        with contextlib.suppress(ValueError), RawDDPAdapter(device="cpu"):
            if rank == 1:
                raise ValueError
        """
    outputs = [p.finish() for p in start_two_ranks(start, PRELUDE + textwrap.dedent(code))]
    assert "Exiting the `with` block anyway" in outputs[0]


def torchrun(code: str, folder: Path) -> subprocess.CompletedProcess[str]:
    (folder / "script.py").write_text(PRELUDE + textwrap.dedent(code))
    options = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    command = [sys.executable, "-m", "torch.distributed.run", *options, "script.py"]
    return subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False
    )


@needs_torchrun
def test_torchrun_lets_rank_0_evaluate_beyond_the_timeout(tmp_path: Path) -> None:
    code = """
        with RawDDPAdapter(device="cpu") as adapter:
            shift()
            adapter._job._timeout = 1
            if rank == 0:
                save_after("left")
        Path("left").touch()
        """
    result = torchrun(code, tmp_path)
    assert result.returncode == 0, result.stderr
    assert (tmp_path / "saved").exists()


@needs_torchrun
def test_torchrun_lets_a_failed_rank_save_in_a_finally_clause(tmp_path: Path) -> None:
    code = """
        try:
            with RawDDPAdapter(device="cpu"):
                shift()
                dist.barrier()
                if rank == 0:
                    raise ValueError("the evaluation has failed")
        finally:
            if rank == 0:
                dist.destroy_process_group()
                time.sleep(8)
                Path("saved").touch()
        """
    result = torchrun(code, tmp_path)
    assert result.returncode != 0
    assert "ValueError: the evaluation has failed" in result.stderr
    assert (tmp_path / "saved").exists()


@needs_fork
def test_exit_of_a_forked_worker_that_hosts_the_store_is_no_crash(start: Start) -> None:
    """Such a worker runs no exit handlers."""
    code = """
        def work():
            with RawDDPAdapter(device="cpu"):
                shift()
                if rank == 0:
                    sys.exit(0)
                save_after("exited")

        worker = torch.multiprocessing.get_context("fork").Process(target=work)
        worker.start()
        worker.join()
        Path("exited").touch()
        sys.exit(worker.exitcode)
        """
    for process in start_two_ranks(start, PRELUDE + textwrap.dedent(code)):
        process.finish()
