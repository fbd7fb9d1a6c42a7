"""Runs multi-rank tests on CUDA devices over NCCL. ::

    @accelerator.ranks(2, 3)
    def test_shift(rank, world_size):
        ring = Exchange(Ring, RawDDPAdapter())
        x = torch.full((2,), float(rank), device=accelerator.device())
        assert ring.shift(x).tolist() == [(rank - 1) % world_size] * 2

``make test-cuda`` runs these tests under the emulator, and ``make test-gpu`` runs them on real
GPUs, where one is enough for most tests. Under the emulator, a test also fails if the emulator
reports a problem while it runs, or if it's skipped, unless ``CUDA_VISIBLE_DEVICES`` hides the GPUs
that it needs.

With ``-m "not accelerator"``, which is the default, any GPUs on the machine are hidden from the
tests.

When you write a test:

- The ranks may share one GPU, so use :func:`device` instead of the rank, and pass
  ``**placement(world_size)`` to a Trainer or Fabric. If each rank needs its own GPU, call
  :func:`require`.
- Real GPUs use TF32, so use float64 or turn TF32 off if you need exact convolutions.
- Triton kernels run in Triton's slow interpreter, so keep their inputs tiny. Add missing features
  to ``triton_interpreter.py``.
- Before ``from_pretrained``, call ``hub_kernels.use_local_kernels``, because tests must not
  download anything.
"""

from __future__ import annotations

import ctypes
import functools
import inspect
import os
import platform
import re
import shlex
import socket
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from datetime import timedelta
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.cuda import nccl

import collectives

from . import cuda_emulator

IS_EMULATED = cuda_emulator.IS_ACTIVE

_STORE_VARIABLE = "TEST_STORE_URL"
_SHARES_GPU = "shares_gpu"
_TOO_FEW_GPUS = "this test's ranks can't share a GPU"
_JOB_DIRECTORY = pytest.StashKey[Path]()

# Lightning constructs DDP on a side stream, so PyTorch emits this warning in the first backward
# pass. test_emulator.py reproduces it without our library.
lightning_ddp = pytest.mark.filterwarnings("ignore:The AccumulateGrad node's stream does not match")

Test = Callable[..., None]


def ranks(*sizes: int, timeout: float = 120, group: bool = True) -> Callable[[Test], Test]:
    """Like ``pytest.mark.ranks``, but each rank has a CUDA device.

    Each rank also gets the environment variables that torchrun would set.

    Args:
        sizes: The world sizes to test. If there are fewer GPUs than ranks, all ranks share the
            first GPU, and each rank is its own node.
        timeout: The test's time limit, in seconds.
        group: Whether to call ``init_process_group`` before the test. If False, the test has to
            select its device and create the group itself, e.g. through a Trainer.
    """

    def decorate(test: Test) -> Test:
        names = inspect.signature(test).parameters.keys()

        @functools.wraps(test)
        def run_rank(**arguments: Any) -> None:
            rank, size = str(arguments["rank"]), str(arguments["world_size"])
            os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=size, LOCAL_WORLD_SIZE=size)
            if shares_gpu(int(size)):
                os.environ.update(own_node(rank))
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


def count_gpus() -> int:
    """Return the number of GPUs without breaking ranks that are forked later.

    If there's no driver, PyTorch falls back to querying the CUDA runtime, and after that Lightning
    won't fork.
    """
    try:
        ctypes.CDLL("libnvidia-ml.so.1")
    except OSError:
        return 0
    return torch.cuda.device_count()


def shares_gpu(world_size: int) -> bool:
    """Return whether a job of this size has more ranks than there are GPUs."""
    return world_size > torch.cuda.device_count()


def own_node(rank: int | str) -> dict[str, str]:
    """Return the environment variables that make a rank the only one on its node.

    NCCL only rejects two ranks on one GPU if they also have the same host. With these variables,
    the ranks take turns on the GPU, and NCCL connects them with sockets on the loopback interface.
    """
    nccl = {"NCCL_HOSTID": str(rank), "NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
    return {"NODE_RANK": str(rank), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", **nccl}


def on_own_node(script: str) -> list[str]:
    """Return torchrun's last arguments for running a script with each rank as its own node."""
    variables = own_node("$RANK") | {"GROUP_RANK": "$RANK"}
    settings = " ".join(f"{name}={value}" for name, value in variables.items())
    return ["--no-python", "sh", "-c", f"{settings} exec {shlex.join([sys.executable, script])}"]


def ranks_per_node(world_size: int) -> int:
    """Return how many of the current test's ranks are on each node."""
    has_own_node = "NCCL_HOSTID" in os.environ and os.environ.get("LOCAL_WORLD_SIZE") == "1"
    return 1 if has_own_node else world_size


def placement(world_size: int) -> dict[str, Any]:
    """Return the ``devices`` and ``num_nodes`` for a Trainer or Fabric on the test's ranks."""
    devices = ranks_per_node(world_size)
    return {"devices": devices, "num_nodes": world_size // devices}


def require(world_size: int) -> None:
    """Skip a test whose ranks can't share a GPU if there are too few, or fail it if there's none.

    For example, a launcher that's given ``devices=2`` needs two GPUs.
    """
    count = torch.cuda.device_count()
    if count == 0:
        pytest.fail("no GPU is visible. Use `make test-cuda` to emulate GPUs.", pytrace=False)
    if count < world_size:
        pytest.skip(f"{_TOO_FEW_GPUS}: it needs {world_size}, found {count}")


def device() -> torch.device:
    """Return this rank's device."""
    return torch.device("cuda", int(os.environ["LOCAL_RANK"]))


def init_process_group(backend: str = "nccl", *, eager: bool = True, timeout: float = 60) -> None:
    """Select this rank's device and create the default process group.

    Args:
        backend: The process group backend.
        eager: Whether to pass ``device_id=``, as Lightning and Fabric do.
        timeout: The process group timeout, in seconds.
    """
    torch.cuda.set_device(device())
    dist.init_process_group(
        backend,
        init_method=os.environ[_STORE_VARIABLE],
        rank=int(os.environ["RANK"]),
        world_size=int(os.environ["WORLD_SIZE"]),
        timeout=timedelta(seconds=timeout),
        device_id=device() if eager else None,
    )


@contextmanager
def host_syncs() -> Iterator[list[str]]:
    """Yield a list that gets one entry per host sync in the block, filled in when it exits.

    PyTorch reports the call site for most syncs. Under the emulator, the rest are counted as well.
    """
    found: list[str] = []
    start = cuda_emulator.count_host_syncs() if IS_EMULATED else 0
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield found
        finally:
            torch.cuda.set_sync_debug_mode("default")
    syncs = [w for w in caught if "called a synchronizing CUDA operation" in str(w.message)]
    found += [f"sync at {Path(w.filename).name}:{w.lineno}" for w in syncs]
    if IS_EMULATED:
        unreported = cuda_emulator.count_host_syncs() - start - len(found)
        found += ["sync at an unknown call site"] * unreported


# ---- The pytest plugin ---------------------------------------------------------------------------


def pytest_configure(config: pytest.Config) -> None:
    """Hide the GPUs from CPU tests, since Lightning and FSDP2 would use them automatically."""
    if "not accelerator" in config.option.markexpr:
        os.environ["CUDA_VISIBLE_DEVICES"] = "-1"  # On Windows, an empty value would unset it.


@pytest.fixture
def job_directory(
    request: pytest.FixtureRequest,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> Path:
    """Give the test its own emulator directory, so that its reports can be checked afterwards."""
    directory = tmp_path_factory.mktemp("job")
    request.node.stash[_JOB_DIRECTORY] = directory
    monkeypatch.setenv(cuda_emulator.DIRECTORY_VARIABLE, str(directory))
    return directory


@pytest.fixture
def accelerator_job(
    world_size: int,
    job_directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    record_property: Callable[[str, object], None],
) -> Iterator[None]:
    """Set the environment variables shared by all the processes in an accelerator test."""
    require(1)
    record_property(_SHARES_GPU, shares_gpu(world_size))
    monkeypatch.setenv(_STORE_VARIABLE, (job_directory / "store").as_uri())
    # Keep this socket bound so that the kernel doesn't give the port to another test. The store can
    # still listen on it, because both sockets set SO_REUSEADDR.
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
        monkeypatch.setenv("MASTER_PORT", str(reservation.getsockname()[1]))
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Under the emulator, turn emulator reports and skipped accelerator tests into failures."""
    report = yield
    problems = []
    must_run = IS_EMULATED and item.get_closest_marker("accelerator") is not None
    may_need_root = item.get_closest_marker("scale") is not None
    lacks_gpus = "CUDA_VISIBLE_DEVICES" in os.environ and _TOO_FEW_GPUS in report.longreprtext
    may_skip = may_need_root or lacks_gpus
    if must_run and not may_skip and report.skipped and not hasattr(report, "wasxfail"):
        problems.append("every accelerator test must run under the emulator")
    if IS_EMULATED and call.when == "call" and _JOB_DIRECTORY in item.stash:
        problems += _check_reports(item)
    if problems:
        vars(report).pop("wasxfail", None)
        report.longrepr = "\n".join([*problems, report.longreprtext])
        report.outcome = "failed"
    return report


def _check_reports(item: pytest.Item) -> list[str]:
    """Compare the emulator's reports with the patterns in the test's ``reports`` marker."""
    patterns = [pattern for marker in item.iter_markers("reports") for pattern in marker.args]
    reports = cuda_emulator.read_reports(item.stash[_JOB_DIRECTORY])
    unexpected = [text for text in reports if not any(re.match(p, text) for p in patterns)]
    missing = [p for p in patterns if not any(re.match(p, text) for text in reports)]
    return [
        *(f"emulator: {text}" for text in unexpected),
        *(f"the emulator did not report {pattern!r}" for pattern in missing),
    ]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """After the accelerator tests, print the hardware and software versions they ran on."""
    if not torch.cuda.device_count():
        return
    gpus = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
    passed = terminalreporter.stats.get("passed", [])
    shared = sum((_SHARES_GPU, True) in result.user_properties for result in passed)
    report = {
        "GPUs": ", ".join(f"{count} x {name}" for name, count in Counter(gpus).items()),
        "Shared GPU": f"the ranks shared one GPU in {shared} of the {len(passed)} passing tests",
        "CUDA": torch.version.cuda,
        "NCCL": "emulated" if IS_EMULATED else ".".join(map(str, nccl.version())),
        "Python": platform.python_version(),
        **{name: version(name) for name in ("torch", "lightning")},
        "torch-collectives": collectives.__version__,
    }
    terminalreporter.section("GPU report")
    for name, value in report.items():
        terminalreporter.write_line(f"{name:<19}{value}")
