"""Runs multi-rank tests on an accelerator: the fake one by default, or real GPUs over NCCL. ::

    @accelerator.ranks(2, 3)
    def test_shift(rank, world_size):
        ring = Exchange(Ring, RawDDPAdapter())
        x = torch.full((2,), float(rank), device=accelerator.device())
        assert ring.shift(x).tolist() == [(rank - 1) % world_size] * 2

Only the forked ranks of such a test load the fake, so other tests never see it. The environment
variable ``TEST_ACCELERATOR`` selects "fake" or "cuda". If it is set, an unavailable accelerator
fails the tests instead of skipping them.
"""

from __future__ import annotations

import functools
import inspect
import os
import platform
import socket
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.cuda import nccl

from .fake_accelerator import backend as fake_backend
from .fake_accelerator import build, install
from .fake_accelerator import device as fake_device

_REQUESTED = os.environ.get("TEST_ACCELERATOR")
IS_FAKE = _REQUESTED != "cuda"
DEVICE_TYPE = fake_device.DEVICE_TYPE if IS_FAKE else "cuda"
BACKEND = fake_backend.BACKEND if IS_FAKE else "nccl"

fake_only = pytest.mark.skipif(not IS_FAKE, reason="applies only to the fake accelerator")

Test = Callable[..., None]


def ranks(*sizes: int, timeout: float = 120, group: bool = True) -> Callable[[Test], Test]:
    """Like ``pytest.mark.ranks``, but with one accelerator device per rank.

    Each rank also gets the environment variables that torchrun would set.

    Args:
        sizes: The world sizes to test. Sizes above the number of real GPUs are skipped.
        timeout: The time limit of the test, in seconds.
        group: Whether to call ``init_process_group`` before the test. If False, the test selects
            its device and creates its group, for example through a Trainer.
    """

    def decorate(test: Test) -> Test:
        names = inspect.signature(test).parameters.keys()

        @functools.wraps(test)
        def run_rank(**arguments: Any) -> None:
            rank, size = str(arguments["rank"]), str(arguments["world_size"])
            os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=size, LOCAL_WORLD_SIZE=size)
            if IS_FAKE:
                install()
            if group:
                init_process_group(timeout=timeout / 2)
            test(**{name: arguments[name] for name in names})

        # pytest reads the signature to decide which fixtures to pass.
        fixtures = dict.fromkeys([*names, "rank", "world_size", "accelerator_job"])
        parameters = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in fixtures]
        vars(run_rank)["__signature__"] = inspect.Signature(parameters)
        marker = pytest.mark.ranks(*sizes, timeout=timeout, backend=None)
        marked: Test = pytest.mark.accelerator(marker(run_rank))
        return marked

    return decorate


def require(world_size: int) -> None:
    """Build the fake if it is needed. Skip or fail the test if the accelerator is unavailable."""
    if not IS_FAKE:
        count = torch.cuda.device_count()
        if count == 0:
            pytest.fail("TEST_ACCELERATOR=cuda, but no GPU is visible", pytrace=False)
        if count < world_size:
            pytest.skip(f"requires {world_size} GPUs, found {count}")
    elif reason := build.missing_requirement():
        if _REQUESTED:
            pytest.fail(reason, pytrace=False)
        pytest.skip(reason)
    else:
        build.build()


@pytest.fixture
def accelerator_job(
    world_size: int, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[None]:
    """Set the environment variables that all ranks of an accelerator test share."""
    require(world_size)
    monkeypatch.setenv(fake_backend.DIRECTORY_VARIABLE, str(tmp_path_factory.mktemp("job")))
    # While this socket is bound, the kernel gives its port to no other test. The store can still
    # listen on it, because both sockets set SO_REUSEADDR.
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
        monkeypatch.setenv("MASTER_PORT", str(reservation.getsockname()[1]))
        yield


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """After a run on real GPUs, print the hardware and the versions that were tested."""
    if IS_FAKE:
        return
    gpus = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
    report = {
        "GPUs": ", ".join(f"{count} x {name}" for name, count in Counter(gpus).items()),
        "CUDA": torch.version.cuda,
        "NCCL": dist.is_nccl_available() and ".".join(map(str, nccl.version())),
        "Python": platform.python_version(),
        **{name: version(name) for name in ("torch", "lightning", "torch-collectives")},
    }
    terminalreporter.section("GPU report")
    for name, value in report.items():
        terminalreporter.write_line(f"{name:<19}{value or 'none'}")


def device() -> torch.device:
    """Return the device of this rank."""
    return torch.device(DEVICE_TYPE, int(os.environ["LOCAL_RANK"]))


def init_process_group(backend: str = BACKEND, *, eager: bool = True, timeout: float = 60) -> None:
    """Select this rank's device and create the default process group.

    Args:
        backend: The backend of the group.
        eager: Whether to pass ``device_id=``, as Lightning and Fabric do.
        timeout: The timeout of the group, in seconds.
    """
    torch.accelerator.set_device_index(device())
    dist.init_process_group(
        backend,
        init_method=Path(os.environ[fake_backend.DIRECTORY_VARIABLE], "store").as_uri(),
        rank=int(os.environ["RANK"]),
        world_size=int(os.environ["WORLD_SIZE"]),
        timeout=timedelta(seconds=timeout),
        device_id=device() if eager else None,
    )


def for_lightning() -> Any:
    """Return the ``accelerator=`` argument for ``lightning.Trainer`` and ``lightning.Fabric``."""
    from .fake_accelerator.lightning_accelerator import FakeAccelerator

    return FakeAccelerator() if IS_FAKE else "cuda"


@contextmanager
def host_syncs() -> Iterator[list[str]]:
    """Yield a list that, after the block, holds the call site of every host sync in the block."""
    found: list[str] = []
    if IS_FAKE:
        recorded = torch.get_device_module(DEVICE_TYPE).host_syncs
        start = len(recorded)
        yield found
        found += recorded[start:]
        return
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield found
        finally:
            torch.cuda.set_sync_debug_mode("default")
    syncs = [w for w in caught if "called a synchronizing CUDA operation" in str(w.message)]
    found += [f"sync at {Path(w.filename).name}:{w.lineno}" for w in syncs]
