"""One rank of a large job misbehaves. The others must name it without flooding the log."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from tests.support.large_jobs import init_process_group, large_job, on_cpus, on_gpus

pytestmark = [pytest.mark.scale, pytest.mark.timeout(600)]

Fault = Callable[[Tensor], Tensor]  # Runs on the faulty rank, and returns its next input.

READY = "The first step is done.\n"
DELAY = 30  # Seconds. The first warning about a straggler comes after 10.
MAX_WARNING_LINES = 20


class Outcome(NamedTuple):
    """Each rank's exit code, and what it printed after the first step."""

    exit_codes: list[int | None]
    outputs: list[str]

    def count_lines(self) -> int:
        return sum(len(output.splitlines()) for output in self.outputs)


def faulty_rank(world_size: int) -> int:
    """Return a rank that isn't rank 0 or one of its neighbors."""
    return world_size // 2 + 1


def get_killed(x: Tensor) -> Tensor:
    os.kill(os.getpid(), signal.SIGKILL)
    return x


def raise_error(_x: Tensor) -> Tensor:
    raise ValueError("corrupt batch")


def send_wrong_shape(x: Tensor) -> Tensor:
    return x[1:]


def arrive_late(x: Tensor) -> Tensor:
    time.sleep(DELAY)
    return x


def next_input(x: Tensor, fault: Fault, go: Path) -> Tensor:
    """Wait until every rank has finished the first step, and then inject the fault."""
    print(READY, end="")
    while not go.exists():
        time.sleep(0.1)
    if dist.get_rank() == faulty_rank(dist.get_world_size()):
        return fault(x)
    return x


def with_library(backend: str, fault: Fault, go: Path) -> None:
    device = init_process_group(backend)
    ring = Exchange(Ring, RawDDPAdapter(device=device))
    x = torch.ones(4, device=device)
    ring.all_reduce(ring.shift(x)).tolist()
    x = next_input(x, fault, go)
    assert ring.all_reduce(ring.shift(x)).tolist() == [ring.size] * 4
    dist.destroy_process_group()


def with_plain_pytorch(fault: Fault, go: Path) -> None:
    """Run the same steps. Like ``with_library``, this makes its calls from a single frame."""
    init_process_group("gloo")
    rank = dist.get_rank()
    size = dist.get_world_size()
    x = torch.ones(4)
    for step in range(2):
        if step == 1:
            x = next_input(x, fault, go)
        received = torch.empty_like(x)
        send = dist.isend(x, (rank + 1) % size)
        dist.recv(received, (rank - 1) % size)
        assert send is not None
        send.wait()
        dist.all_reduce(received)


def run(program: Callable[[Path], None], world_size: int, directory: Path) -> Outcome:
    go = directory / "go"
    with large_job(partial(program, go), world_size) as job:
        assert job.wait_for(READY, count=world_size), job.report()
        go.touch()
        # The group's timeout is at least 10 minutes, so a rank that waits for it fails the test.
        exit_codes = job.wait(timeout=180)
        assert None not in exit_codes, job.report()
        outputs = [job.output(rank).partition(READY)[2] for rank in range(world_size)]
    return Outcome(exit_codes, outputs)


def check_survivors(outcome: Outcome, error: str, detail: str = "") -> None:
    """Check that every other rank failed with an error that names the faulty rank."""
    culprit = faulty_rank(len(outcome.outputs))
    for rank, output in enumerate(outcome.outputs):
        if rank != culprit:
            assert outcome.exit_codes[rank] == 1, f"rank {rank}:\n{output}"
            # Only the first line counts. Later ones may name the rank that reported the error.
            pattern = rf"{error}: .*\brank {culprit}\b.*{detail}"
            assert re.search(pattern, output), f"rank {rank}:\n{output}"


@pytest.mark.parametrize(("world_size", "backend"), [*on_cpus(8, 33), *on_gpus(8, 33)])
def test_survivors_name_a_killed_rank(world_size: int, backend: str, tmp_path: Path) -> None:
    outcome = run(partial(with_library, backend, get_killed), world_size, tmp_path)
    check_survivors(outcome, "PeerLost")


@pytest.mark.parametrize(("world_size", "backend"), [*on_cpus(8, 33), *on_gpus(8, 33)])
def test_survivors_name_a_wrong_shape(world_size: int, backend: str, tmp_path: Path) -> None:
    outcome = run(partial(with_library, backend, send_wrong_shape), world_size, tmp_path)
    check_survivors(outcome, "ExchangeMismatch")


@pytest.mark.parametrize(("world_size", "backend"), [*on_cpus(8, 33, 65), *on_gpus(8, 33)])
def test_survivors_quote_an_exception(world_size: int, backend: str, tmp_path: Path) -> None:
    outcome = run(partial(with_library, backend, raise_error), world_size, tmp_path)
    check_survivors(outcome, "PeerLost", "ValueError: corrupt batch")


@pytest.fixture(scope="module")
def lines_from_plain_pytorch(tmp_path_factory: pytest.TempPathFactory) -> int:
    """The number of lines that plain PyTorch prints when one of 65 ranks is killed."""
    outcome = run(partial(with_plain_pytorch, get_killed), 65, tmp_path_factory.mktemp("plain"))
    assert 0 not in outcome.exit_codes
    return outcome.count_lines()


@pytest.mark.parametrize(
    ("fault", "error"), [(get_killed, "PeerLost"), (send_wrong_shape, "ExchangeMismatch")]
)
def test_65_ranks_name_the_culprit_in_no_more_lines_than_plain_pytorch(
    fault: Fault, error: str, lines_from_plain_pytorch: int, tmp_path: Path
) -> None:
    outcome = run(partial(with_library, "gloo", fault), 65, tmp_path)
    check_survivors(outcome, error)
    print(f"{outcome.count_lines()} lines, and {lines_from_plain_pytorch} from plain PyTorch")
    assert outcome.count_lines() <= lines_from_plain_pytorch, outcome.outputs[0]


@pytest.mark.parametrize(("world_size", "backend"), [*on_cpus(8, 65), *on_gpus(33)])
def test_a_few_warnings_name_a_straggler(world_size: int, backend: str, tmp_path: Path) -> None:
    outcome = run(partial(with_library, backend, arrive_late), world_size, tmp_path)
    log = "".join(outcome.outputs)
    assert set(outcome.exit_codes) == {0}, log
    assert re.search(rf"\brank {faulty_rank(world_size)}\b", log), log
    assert "cannot reach" not in log, log
    assert outcome.count_lines() <= MAX_WARNING_LINES, log
