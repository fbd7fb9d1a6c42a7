"""Tests for reading launcher environment variables and selecting a device."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from adapters.raw_ddp import RawDDPAdapter
from collectives._runtime import device_selection
from collectives._runtime.launch import (
    Launch,
    address_of,
    describe_incomplete_launch,
    find_launch,
    job_id,
    local_and_node_rank,
)
from collectives._training import job
from collectives.errors import ContextError


def env(text: str) -> dict[str, str]:
    return dict(variable.split("=") for variable in text.split())


def under(environ, function, *args):
    """Call ``function`` with only these environment variables set."""
    with mock.patch.dict(os.environ, environ, clear=True):
        return function(*args)


TORCHRUN = env(
    "RANK=3 WORLD_SIZE=4 LOCAL_RANK=1 LOCAL_WORLD_SIZE=2 GROUP_RANK=1"
    " TORCHELASTIC_RUN_ID=none"  # torchrun's default ID, which does not identify a job.
)
OPEN_MPI = env(
    "OMPI_COMM_WORLD_RANK=3 OMPI_COMM_WORLD_SIZE=4 OMPI_COMM_WORLD_LOCAL_RANK=1"
    " OMPI_COMM_WORLD_LOCAL_SIZE=2 PMIX_NAMESPACE=host-17@1"
)
HYDRA = env("PMI_RANK=3 PMI_SIZE=4 MPI_LOCALRANKID=1 MPI_LOCALNRANKS=2")
SRUN = env(
    "SLURM_JOB_ID=86 SLURM_STEP_ID=2 SLURM_PROCID=3 SLURM_NTASKS=4 SLURM_STEP_NUM_TASKS=4"
    " SLURM_STEP_NUM_NODES=2 SLURM_LOCALID=1 SLURM_NODEID=1"
    " SLURM_STEP_NODELIST=gpu[07-09,12],login1"
)
ONE_TASK = env("SLURM_PROCID=0 SLURM_LOCALID=0 SLURM_NODEID=0 SLURM_STEP_NUM_TASKS=1")
BATCH_SCRIPT = env("ENVIRONMENT=BATCH SLURM_PROCID=0 SLURM_LOCALID=0 SLURM_NTASKS=4")
POD = env("PET_NNODES=4 PET_NPROC_PER_NODE=1 KUBERNETES_PORT=tcp://10.0.0.1:443")
IN_POD = {**POD, "RANK": "3", "WORLD_SIZE": "4"}


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        (TORCHRUN, Launch("torchrun", 3, 4, 1, 1, single_node=False, job="")),
        ({**TORCHRUN, "TORCHELASTIC_RUN_ID": "7"}, Launch("torchrun", 3, 4, 1, 1, False, "7")),
        ({**TORCHRUN, "LOCAL_WORLD_SIZE": "4"}, Launch("torchrun", 3, 4, 1, 1, True, "")),
        (OPEN_MPI, Launch("Open MPI", 3, 4, 1, 1, False, "host-17@1")),
        (HYDRA, Launch("mpirun (PMI)", 3, 4, 1, 1, False, "")),
        (SRUN, Launch("srun", 3, 4, 1, 1, False, "86.2")),
        ({**SRUN, "SLURM_STEP_NUM_NODES": "1"}, Launch("srun", 3, 4, 1, 1, True, "86.2")),
        # Nested launchers: torchrun in srun, mpirun in srun, and srun --mpi=pmi2.
        ({**SRUN, "SLURM_PROCID": "0", **TORCHRUN}, Launch("torchrun", 3, 4, 1, 1, False, "")),
        ({**SRUN, "SLURM_PROCID": "0", **HYDRA}, Launch("mpirun (PMI)", 3, 4, 1, 1, False, "")),
        ({**SRUN, "PMI_RANK": "3", "PMI_SIZE": "4"}, Launch("srun", 3, 4, 1, 1, False, "86.2")),
        # A single srun task spawns the ranks.
        ({**ONE_TASK, **env("RANK=1 WORLD_SIZE=2")}, Launch("torchrun", 1, 2, None, 0, False, "")),
        # Each Kubeflow pod runs either a single process or torchrun.
        (IN_POD, Launch("Kubeflow", 3, 4, 0, 3, False, "")),
        ({**IN_POD, **TORCHRUN}, Launch("torchrun", 3, 4, 1, 1, False, "")),
        ({"RANK": "1", "WORLD_SIZE": "2"}, Launch("torchrun", 1, 2, None, 0, False, "")),
        # An sbatch script is a single process until it calls srun.
        (BATCH_SCRIPT, None),
        ({**BATCH_SCRIPT, **SRUN}, Launch("srun", 3, 4, 1, 1, False, "86.2")),
        ({"SLURM_NTASKS": "4", "SLURM_JOB_ID": "7"}, None),  # An salloc shell.
        ({"LOCAL_RANK": "1", "NODE_RANK": "0", "WORLD_SIZE": "2"}, None),  # Lightning's launcher
        ({"RANK": "x", "WORLD_SIZE": "2"}, None),
        ({"RANK": "2", "WORLD_SIZE": "2"}, None),
        ({}, None),
    ],
)
def test_find_launch(environ: dict[str, str], expected: Launch | None) -> None:
    assert under(environ, find_launch) == expected


FIRST_TASK = {**SRUN, **env("SLURM_PROCID=0 SLURM_GTIDS=0,1 SLURM_TASK_PID=99999999")}
SCRIPT = "/bin/bash /var/spool/slurmd/job00086/slurm_script"
STAT = "99999999 (a (b) c) S 77 99999999 99999999 {terminal} -1 4194304"


@pytest.mark.parametrize(
    ("command", "variables", "is_alone"),
    [
        ("/usr/bin/bash", "SLURM_PTY_PORT=1", True),
        ("zsh -i -l", "SLURM_PTY_PORT=1", True),
        ("bash --rcfile rc", "SLURM_PTY_PORT=1", True),
        ("bash", "", False),  # All tasks read their commands from srun's input.
        ("bash", "SLURM_PTY_PORT=1 SLURM_PROCID=1", False),
        ("bash -e train.sh", "SLURM_PTY_PORT=1", False),
        ("train --fast", "SLURM_PTY_PORT=1", False),
        (SCRIPT, "SLURM_GTIDS=0", True),  # A task has submitted this job.
        (SCRIPT, "", False),  # The script has run `srun $0`.
        ("python train.py", "SLURM_GTIDS=0", False),
    ],
)
def test_command_of_a_slurm_task_overrules_its_variables(
    command: str, variables: str, is_alone: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {
        Path("/proc/99999999/cmdline"): command.replace(" ", "\0") + "\0",
        Path("/proc/99999999/stat"): STAT.format(terminal=34816),
    }
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_text", lambda path, **_: files.get(path, ""))
        launch = under({**FIRST_TASK, **env(variables)}, find_launch)
    assert (launch is None) == is_alone


@pytest.mark.parametrize("stat", [STAT.format(terminal=0), ""], ids=["no terminal", "unknown"])
def test_shell_without_a_terminal_is_a_rank(stat: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """``srun bash <<EOF`` inherits SLURM_PTY_PORT if it's started from an interactive shell."""
    files = {Path("/proc/99999999/cmdline"): "/usr/bin/bash\0", Path("/proc/99999999/stat"): stat}
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_text", lambda path, **_: files.get(path, ""))
        launch = under({**FIRST_TASK, "SLURM_PTY_PORT": "1"}, find_launch)
    assert launch is not None
    assert (launch.rank, launch.size) == (0, 4)


@pytest.mark.parametrize(("step", "command"), [("batch", "python train.py"), ("0", SCRIPT)])
def test_daemon_of_a_slurm_task_overrules_its_command(
    step: str, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {
        Path("/proc/99999999/cmdline"): command.replace(" ", "\0") + "\0",
        Path("/proc/99999999/status"): "Pid:\t99999999\nPPid:\t77\n",
        Path("/proc/77/cmdline"): f"slurmstepd: [86.{step}]\0",
    }
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_text", lambda path, **_: files[path])
        launch = under({**FIRST_TASK, "SLURM_GTIDS": "0"}, find_launch)
    assert (launch is None) == (step == "batch")


def test_variables_count_if_the_slurm_task_is_invisible() -> None:
    assert under({**FIRST_TASK, "SLURM_PTY_PORT": "1"}, find_launch) is not None


@pytest.mark.parametrize(
    ("environ", "missing"),
    [
        ({"RANK": "1"}, "sets RANK=1, but"),
        ({"WORLD_SIZE": "2", "LOCAL_RANK": "1"}, "sets WORLD_SIZE=2, LOCAL_RANK=1, but"),
        ({"LOCAL_RANK": "1"}, "sets LOCAL_RANK=1, but"),
        ({"RANK": "2", "WORLD_SIZE": "2"}, "sets RANK=2, WORLD_SIZE=2, but"),
        ({"RANK": "-1", "WORLD_SIZE": "2"}, "sets RANK=-1, WORLD_SIZE=2, but"),
        ({"SLURM_PROCID": "4", "SLURM_NTASKS": "4"}, "sets SLURM_PROCID=4, but"),
        ({**ONE_TASK, "WORLD_SIZE": "2", "LOCAL_RANK": "0"}, "sets WORLD_SIZE=2, LOCAL_RANK=0"),
        (POD, "PET_NNODES=4 is set, but torchrun did not start this process"),
        ({**IN_POD, "PET_NPROC_PER_NODE": "2"}, "PET_NPROC_PER_NODE=2 is set, but torchrun"),
        ({**POD, "RANK": "", "LOCAL_RANK": ""}, "PET_NNODES=4 is set, but torchrun"),
        # These are complete, or consistent with a single process.
        ({}, ""),
        ({"RANK": "0"}, ""),
        ({"WORLD_SIZE": "1"}, ""),
        ({"LOCAL_RANK": "0"}, ""),
        (TORCHRUN, ""),
        (IN_POD, ""),
        ({**POD, "PET_NNODES": "1", "PET_NPROC_PER_NODE": "gpu"}, ""),
    ],
)
def test_incomplete_variables_are_reported(environ: dict[str, str], missing: str) -> None:
    found = under(environ, describe_incomplete_launch)
    assert missing in found if missing else not found


def test_empty_port_counts_as_unset():
    launch = under(FIRST_TASK, find_launch)._replace(single_node=True)
    assert under({"MASTER_PORT": ""}, address_of, launch) == under({}, address_of, launch)


def test_launcher_node_rank_is_ignored_if_the_global_rank_differs() -> None:
    assert under(TORCHRUN, local_and_node_rank, 3, 4) == (1, 1)
    assert under({**TORCHRUN, "NODE_RANK": "0"}, local_and_node_rank, 2, 3) == (1, 0)
    assert under({}, local_and_node_rank, 5, 6) == (5, 0)


def address(environ: dict[str, str]) -> tuple[str, int]:
    launch = under(environ, find_launch)
    assert launch is not None
    return under(environ, address_of, launch)


def test_rendezvous_address_defaults_to_first_node_and_job_port() -> None:
    assert address({**SRUN, "MASTER_ADDR": "gpu1", "MASTER_PORT": "29500"}) == ("gpu1", 29500)
    host, port = address(SRUN)
    assert host == "gpu07"
    assert 15_000 <= port < 32_000
    assert port != address({**SRUN, "SLURM_STEP_ID": "3"})[1]
    assert address({**SRUN, "SLURM_STEP_NODELIST": "tux[3,5]-x"})[0] == "tux3-x"
    assert address({**HYDRA, "MPI_LOCALNRANKS": "4"})[0] == "127.0.0.1"


def test_open_mpi_ranks_agree_on_the_address_under_sbatch() -> None:
    """mpirun starts rank 0 itself, and uses an srun step for the other nodes."""
    job = {**OPEN_MPI, "SLURM_JOB_NODELIST": "node[01-02]"}
    first = address({**job, **env("OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_LOCAL_RANK=0")})
    assert address({**job, **ONE_TASK, "SLURM_STEP_NODELIST": "node02"}) == first
    assert first[0] == "node01"


@pytest.mark.parametrize(
    ("environ", "text"),
    [
        (TORCHRUN, "Set MASTER_ADDR and MASTER_PORT to an address and port on rank 0's node"),
        ({**SRUN, "SLURM_PROCID": "0"}, "srun did not provide rank 0's address"),  # On node 1.
        ({**SRUN, "MASTER_PORT": "65536"}, "MASTER_PORT: expected a number .*, got '65536'"),
        ({**SRUN, "MASTER_PORT": "http"}, "MASTER_PORT: expected a number .*, got 'http'"),
    ],
)
def test_invalid_address_raises(environ: dict[str, str], text: str) -> None:
    with pytest.raises(ContextError, match=text):
        address(environ)


@pytest.mark.parametrize(
    ("kind", "count", "local_rank", "expected"),
    [
        (None, 0, 3, "cpu"),
        ("mps", 1, 0, "cpu"),
        ("cuda", 4, 3, "cuda:3"),
        ("cuda", 1, 3, "cuda:0"),  # srun --gpus-per-task=1 exposes one device per process.
        ("cuda", 1, None, "cuda:0"),
        ("cuda", 2, 2, "expected a local rank below 2.*got 2"),
        ("cuda", 2, None, "expected a local rank below 2.*got None"),
    ],
)
def test_device_is_selected_by_local_rank(
    kind: str | None,
    count: int,
    local_rank: int | None,
    expected: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    module = SimpleNamespace(device_count=lambda: count)
    monkeypatch.setattr(device_selection, "accelerator_kind", lambda: kind)
    monkeypatch.setattr(torch, "get_device_module", lambda _: module)
    if "expected" in expected:
        with pytest.raises(ContextError, match=expected):
            device_selection.pick_device(local_rank)
    else:
        assert device_selection.pick_device(local_rank) == torch.device(expected)


@pytest.mark.parametrize(
    ("environ", "world_size", "expected"),
    [
        (SRUN, 4, "86.2"),
        (SRUN, 8, ""),  # The job consists of two steps.
        ({**TORCHRUN, "TORCHELASTIC_RUN_ID": "7", "ROLE_WORLD_SIZE": "4"}, 4, "7"),
        ({**TORCHRUN, "TORCHELASTIC_RUN_ID": "7", "ROLE_WORLD_SIZE": "2"}, 4, ""),
        ({}, 4, ""),
    ],
)
def test_job_id_counts_only_if_its_launcher_started_all_ranks(
    environ: dict[str, str], world_size: int, expected: str
) -> None:
    assert under(environ, job_id, world_size) == expected


HYDRA_VARIABLES = "PMI_RANK={rank} PMI_SIZE={size} MPI_LOCALRANKID={rank} MPI_LOCALNRANKS={size}"


@pytest.fixture
def port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def set_variables(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    for variable in text.split():
        monkeypatch.setenv(*variable.split("="))


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.ranks(1, backend=None)
def test_waiting_rank_logs_the_address(
    number: int, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_variables(monkeypatch, HYDRA_VARIABLES.format(rank=number, size=2))
    monkeypatch.setenv("MASTER_PORT", str(port))
    monkeypatch.setattr(job, "_WARN_AFTER", 0)
    with mock.patch.object(job, "_log") as log, pytest.raises(ContextError):
        RawDDPAdapter(device="cpu", timeout=1).__enter__()
    log.warning.assert_called_once()
    template, *values = log.warning.call_args.args
    message = template % tuple(values)
    assert f"at 127.0.0.1:{port}." in message
    assert "set MASTER_ADDR" in message
