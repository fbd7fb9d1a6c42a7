"""Tests under real launchers, and under an imitated Kubeflow. tests/slurm has those under SLURM.

Each launch takes seconds, so these tests run only in ``make matrix``.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from tests.support import local_ray
from tests.support.cells import RUNTIMES, runtimes
from tests.support.docs import blocks, script
from tests.support.hosts import Cluster, missing_requirement
from tests.support.script import check_reports

ROOT = Path(__file__).parents[2]
TRAIN = ("-m", "tests.support.script")
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2")
MPI = Path(os.environ.get("MPI_BIN", Path(sys.executable).parent))  # Set by `make matrix`.
TIMEOUT = 280.0  # In seconds. A launch takes 5 to 20 s on an idle machine.

LAUNCHER_PREFIXES = (
    *("RANK", "WORLD_SIZE", "LOCAL_", "NODE_RANK", "GROUP_", "MASTER_", "TORCHELASTIC_", "PET_"),
    *("SLURM_", "OMPI_", "PMI", "MPI_", "KUBERNETES_"),
)

# A command, and the variables that its launcher sets.
Command = tuple[Sequence[str], Mapping[str, object]]


def environment(folder: Path, variables: Mapping[str, object]) -> dict[str, str]:
    """Return the current environment with its launcher variables replaced by ``variables``."""
    known = {
        name: value for name, value in os.environ.items() if not name.startswith(LAUNCHER_PREFIXES)
    }
    fixed = {"PYTHONPATH": ROOT, "OMP_NUM_THREADS": 1, "TMPDIR": folder, "GLOO_SOCKET_IFNAME": "lo"}
    return {**known, **{name: str(value) for name, value in {**fixed, **variables}.items()}}


@contextlib.contextmanager
def launch_process(folder: Path, start: Command, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    command, variables = start
    with log.open("w") as output:
        process = subprocess.Popen(
            command,
            env=environment(folder, variables),
            cwd=folder,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            yield process
        finally:
            if process.poll() is None:
                # SIGTERM lets torchrun stop its workers, which run in separate sessions.
                os.killpg(process.pid, signal.SIGTERM)
            process.wait()


def run(folder: Path, *starts: Command) -> str:
    """Run commands concurrently, assert that all succeed, and return their output."""
    logs = [folder / f"log-{number}" for number in range(len(starts))]
    with contextlib.ExitStack() as stack:
        processes = [
            stack.enter_context(launch_process(folder, start, log))
            for start, log in zip(starts, logs, strict=True)
        ]
        deadline = time.monotonic() + TIMEOUT
        with contextlib.suppress(subprocess.TimeoutExpired):
            for process in processes:
                process.wait(max(0.0, deadline - time.monotonic()))
        ended = [process.poll() for process in processes]
    output = "\n".join(log.read_text() for log in logs)
    assert ended == [0] * len(starts), f"ended with {ended}\n{output}"
    return output


def needs(package: str) -> None:
    if find_spec(package) is None:
        pytest.skip(f"{package} is missing; `make matrix` installs it")


# ---- launchers: each function returns the commands that run the script `train` -------------------


def self_launched(runtime: str, train: list[str]) -> list[Command]:
    """Let the Trainer, Fabric or ``torch.multiprocessing`` launch the ranks."""
    strategy = ["ddp_spawn"] if runtime == "raw" else []
    return [([sys.executable, *train, *strategy], {})]


def torchrun(_: str, train: list[str]) -> list[Command]:
    return [([*TORCHRUN, *train], {})]


def torchrun_elastic(runtime: str, train: list[str]) -> list[Command]:
    """Allow one restart. Lightning needs a fresh store for it (pytorch/pytorch#135712)."""
    variables = {} if runtime == "raw" else {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": 1}
    return [([*TORCHRUN, "--max-restarts=1", *train], variables)]


def kubeflow(_: str, train: list[str]) -> list[Command]:
    """Imitate the environment of two pods with one process each."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": server.getsockname()[1]}
    job = {**address, "WORLD_SIZE": 2, "KUBERNETES_PORT": "tcp://10.0.0.1:443"}
    job |= {"PET_NNODES": 2, "PET_NPROC_PER_NODE": 1, "HOSTS": 2, "RANKS": 1}
    return [([sys.executable, *train], {**job, "RANK": r, "PET_NODE_RANK": r}) for r in range(2)]


def mpirun(_: str, train: list[str]) -> list[Command]:
    program, command = str(MPI / Path(sys.executable).name), shutil.which("mpirun", path=str(MPI))
    if command is None:
        pytest.skip("mpirun is missing; `make matrix` installs one")
    options = ("--allow-run-as-root", "--oversubscribe", "-n", "2")
    return [([command, *options, program, *train], {})]


def ray(_: str, train: list[str]) -> list[Command]:
    needs("ray")
    if reason := local_ray.missing_requirement():
        pytest.skip(reason)
    command, variables = local_ray.isolate([sys.executable, *train], home=Path(train[-1]))
    return [(command, {**variables, "UNDER_RAY": 1})]


def framework(runtime: str, train: list[str]) -> list[Command]:
    needs(runtime)
    return [([*TORCHRUN, *train], {"DS_ACCELERATOR": "cpu"})]


Launcher = Callable[[str, list[str]], list[Command]]
ELASTIC = "torchrun elastic restart after a rank is killed"
LAUNCHERS: list[tuple[str, Launcher, tuple[str, ...]]] = [
    ("started by the script itself", self_launched, RUNTIMES),
    ("torchrun", torchrun, RUNTIMES),
    (ELASTIC, torchrun_elastic, RUNTIMES),
    ("Kubeflow (imitated environment)", kubeflow, RUNTIMES),
    ("mpirun", mpirun, RUNTIMES),
    ("Ray Train", ray, RUNTIMES),
    ("Accelerate, with HFTrainerAdapter", framework, ("accelerate",)),
    ("DeepSpeed, ZeRO stage 1, on the CPU", framework, ("deepspeed",)),
]


def cases() -> Iterator[object]:
    for feature, launcher, supported in LAUNCHERS:
        for runtime in supported:
            cell = pytest.mark.cell(feature, runtime if runtime in RUNTIMES else "raw")
            yield pytest.param(launcher, runtime, marks=cell)


@pytest.mark.matrix
@pytest.mark.parametrize(("launcher", "runtime"), list(cases()))
def test_launched_job_matches_single_process(
    launcher: Launcher, runtime: str, tmp_path: Path
) -> None:
    output = run(tmp_path, *launcher(runtime, [*TRAIN, runtime, str(tmp_path)]))
    elastic, one_per_host = launcher is torchrun_elastic, launcher is kubeflow
    check_reports(tmp_path, per_host=1 if one_per_host else 2, epochs=1 + elastic)
    assert ("exitcode: -9" in output) == elastic


# The notebook cells run in order in one kernel.
CELLS = (
    "from pathlib import Path\nfrom tests.support.script import main",
    *(
        f"Path({runtime!r}).mkdir()\nmain({runtime!r}, Path({runtime!r}).absolute(), {strategy!r})"
        for runtime, strategy in zip(RUNTIMES, ("auto", "ddp_notebook", "ddp_fork"), strict=True)
    ),
)


@pytest.mark.matrix
@pytest.mark.cell("ddp_fork, ddp_notebook", "lightning")
@pytest.mark.cell("ddp_fork, ddp_notebook", "fabric")
@pytest.mark.cell("ddp_fork, ddp_notebook", "raw")
def test_launch_from_a_jupyter_kernel(tmp_path: Path) -> None:
    needs("nbclient")
    new: dict[str, object] = {"cell_type": "code", "metadata": {}, "outputs": []}
    new["execution_count"] = None
    cells = [{**new, "id": f"cell-{n}", "source": source} for n, source in enumerate(CELLS)]
    notebook = {"cells": cells, "metadata": {}, "nbformat": 4, "nbformat_minor": 5}
    (tmp_path / "training.ipynb").write_text(json.dumps(notebook))
    execute = "from nbclient.cli import main; main()"
    command = [sys.executable, "-c", execute, "--timeout=150", "training.ipynb"]
    run(tmp_path, (command, {"HOME": tmp_path}))
    for runtime in RUNTIMES:
        check_reports(tmp_path / runtime)


# ---- Ray Tune ------------------------------------------------------------------------------------

RUN_TUNE = """
import json, pathlib, runpy
from tests.support.local_ray import local_ray

with local_ray(cpus=3):
    results = runpy.run_path("train_tune.py", run_name="__main__")["results"]
    assert not results.errors, results.errors
    losses = [(result.config["lr"], result.metrics["loss"]) for result in results]
pathlib.Path("losses.json").write_text(json.dumps(losses))
"""


def loss_of_trial(lr: float) -> float:
    """Return the last loss of a trial of train_tune.py, computed in one process."""
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 4)
    batches = torch.randn(2, 16, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    losses: list[float] = []
    for _ in range(5):
        x = model(batches)
        loss = (x - x.roll(1, dims=0).cos()).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses[-1]


@pytest.mark.matrix
@pytest.mark.cell("Ray Tune, with a plain training loop", "raw")
def test_trials_of_ray_tune_match_single_process(tmp_path: Path) -> None:
    shutil.copy(ROOT / "examples/train_tune.py", tmp_path)
    output = run(tmp_path, *ray("raw", ["-c", RUN_TUNE, str(tmp_path)]))
    losses = dict(json.loads((tmp_path / "losses.json").read_text()))
    assert losses == pytest.approx({lr: loss_of_trial(lr) for lr in (0.01, 0.1)}, rel=1e-5)
    assert "{'lr': 0.1}" in output


# ---- a port that is in use -----------------------------------------------------------------------

PORT_IN_USE = "port in use: an error, and its remedies"
PORT_ERROR = "name: EADDRINUSE, message: address already in use"


@pytest.fixture
def busy_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def save_readme_script(runtime: str, folder: Path) -> None:
    name = "train_torchrun.py" if runtime == "raw" else f"train_{runtime}.py"
    (folder / "train.py").write_text(script("README.md", name))


def port_commands(runtime: str, port: int, busy_port: int) -> list[Command]:
    """Return the guide's commands that choose a free port and that name ``port``, in this order.

    Both commands inherit ``busy_port`` as ``MASTER_PORT``.
    """
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    variables = {"PATH": path, "MASTER_PORT": busy_port}
    lines = [line for _, code in blocks("docs/hangs.md") for line in code.splitlines()]
    launcher = "torchrun" if runtime == "raw" else "python"
    return [
        (["env", *line.replace("29501", str(port)).split()], variables)
        for line in lines
        if launcher in line and line.endswith(" train.py")
    ]


def run_to_failure(folder: Path, start: Command) -> str:
    """Run a command, assert that it fails, and return its output."""
    log = folder / "log"
    with launch_process(folder, start, log) as process:
        status = process.wait(TIMEOUT)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # Lightning's other ranks outlive rank 0.
    assert status == 1, log.read_text()
    return log.read_text()


@pytest.mark.matrix
@runtimes(PORT_IN_USE)
def test_port_in_use_raises(runtime: str, busy_port: int, tmp_path: Path) -> None:
    save_readme_script(runtime, tmp_path)
    _, with_named_port = port_commands(runtime, busy_port, busy_port)
    output = run_to_failure(tmp_path, with_named_port)
    assert re.search(f"DistNetworkError: .*port: {busy_port}, .*{PORT_ERROR}", output), output


@pytest.mark.matrix
@runtimes(PORT_IN_USE)
def test_fixes_for_a_port_in_use(runtime: str, busy_port: int, tmp_path: Path) -> None:
    save_readme_script(runtime, tmp_path)
    with socket.socket() as reservation:
        # The job can listen on the reserved port, because both sockets set SO_REUSEADDR.
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        free_port = reservation.getsockname()[1]
        with_any_port, with_named_port = port_commands(runtime, free_port, busy_port)
        run(tmp_path, with_any_port)
        run(tmp_path, with_named_port)


# ---- two hosts -----------------------------------------------------------------------------------


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    if reason := missing_requirement():
        pytest.skip(reason)
    with Cluster(2) as hosts:
        yield hosts


def run_on_both_hosts(cluster: Cluster, *arguments: str, options: Sequence[str] = ()) -> str:
    """Run torchrun with two ranks on each host, assert that it succeeds, and return its output."""
    variables = {"HOSTS": 2, "TMPDIR": cluster.directory}
    job = cluster.torchrun(arguments, ranks_per_node=2, env=variables, options=options)
    return job.check(TIMEOUT)


@pytest.mark.matrix
@pytest.mark.parametrize(
    "runtime",
    [
        pytest.param(r, marks=pytest.mark.cell("torchrun on two hosts (emulated)", r))
        for r in RUNTIMES
    ],
)
def test_training_on_two_nodes(runtime: str, cluster: Cluster, tmp_path: Path) -> None:
    run_on_both_hosts(cluster, *TRAIN, runtime, str(tmp_path))
    check_reports(tmp_path, size=4)


@pytest.mark.matrix
@pytest.mark.cell("rank_local on two hosts (emulated)", "lightning")
def test_experts_on_two_nodes(cluster: Cluster, tmp_path: Path) -> None:
    run_on_both_hosts(cluster, "-m", "tests.support.rank_local_script", str(tmp_path))
    assert (tmp_path / "MeshExperts.ckpt").is_file()  # The script has resumed from it.


@pytest.mark.matrix
@pytest.mark.cell(ELASTIC, "raw")
def test_two_nodes_restart_after_a_rank_is_killed(cluster: Cluster, tmp_path: Path) -> None:
    # Restarts require a dynamic rendezvous.
    options = ["--max-restarts=1", "--rdzv-backend=c10d", "--rdzv-endpoint=host0", "--rdzv-id=job"]
    run_on_both_hosts(cluster, *TRAIN, "raw", str(tmp_path), options=options)
    check_reports(tmp_path, size=4, epochs=2)


# ---- doctor command ------------------------------------------------------------------------------

DOCTOR = ("-m", "collectives", "doctor", "--timeout=40")


@pytest.mark.matrix
@pytest.mark.cell("doctor", "raw")
def test_doctor_under_torchrun(tmp_path: Path) -> None:
    assert "doctor: no problems" in run(tmp_path, ([*TORCHRUN, *DOCTOR], {}))


@pytest.mark.matrix
@pytest.mark.cell("doctor", "raw")
def test_doctor_on_two_nodes(cluster: Cluster) -> None:
    assert "doctor: no problems" in run_on_both_hosts(cluster, *DOCTOR)
