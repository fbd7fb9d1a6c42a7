"""What launchers' environment variables say, and which device a process takes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from collectives.errors import ContextError
from collectives.runtime import device
from collectives.runtime.launch import (
    Launch,
    address_of,
    find_launch,
    find_place,
    unfinished_launch,
)


def env(text: str) -> dict[str, str]:
    return dict(variable.split("=") for variable in text.split())


TORCHRUN = env(
    "RANK=3 WORLD_SIZE=4 LOCAL_RANK=1 LOCAL_WORLD_SIZE=2 GROUP_RANK=1"
    " TORCHELASTIC_RUN_ID=none"  # torchrun's default name, which every job has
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
BATCH_SCRIPT = env("ENVIRONMENT=BATCH SLURM_PROCID=0 SLURM_LOCALID=0 SLURM_NTASKS=4")
POD = env("PET_NNODES=4 PET_NPROC_PER_NODE=1 KUBERNETES_PORT=tcp://10.0.0.1:443")
IN_POD = {**POD, "RANK": "3", "WORLD_SIZE": "4"}


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        (TORCHRUN, Launch("torchrun", 3, 4, 1, 1, one_host=False, job="")),
        ({**TORCHRUN, "TORCHELASTIC_RUN_ID": "7"}, Launch("torchrun", 3, 4, 1, 1, False, "7")),
        ({**TORCHRUN, "LOCAL_WORLD_SIZE": "4"}, Launch("torchrun", 3, 4, 1, 1, True, "")),
        (OPEN_MPI, Launch("Open MPI", 3, 4, 1, 1, False, "host-17@1")),
        (HYDRA, Launch("mpirun (PMI)", 3, 4, 1, 1, False, "")),
        (SRUN, Launch("srun", 3, 4, 1, 1, False, "86.2")),
        ({**SRUN, "SLURM_STEP_NUM_NODES": "1"}, Launch("srun", 3, 4, 1, 1, True, "86.2")),
        # torchrun and mpirun inside srun; srun --mpi=pmi2
        ({**SRUN, "SLURM_PROCID": "0", **TORCHRUN}, Launch("torchrun", 3, 4, 1, 1, False, "")),
        ({**SRUN, "SLURM_PROCID": "0", **HYDRA}, Launch("mpirun (PMI)", 3, 4, 1, 1, False, "")),
        ({**SRUN, "PMI_RANK": "3", "PMI_SIZE": "4"}, Launch("srun", 3, 4, 1, 1, False, "86.2")),
        # Kubeflow: one process in each pod, or torchrun in each
        (IN_POD, Launch("Kubeflow", 3, 4, 0, 3, False, "")),
        ({**IN_POD, **TORCHRUN}, Launch("torchrun", 3, 4, 1, 1, False, "")),
        ({"RANK": "1", "WORLD_SIZE": "2"}, Launch("torchrun", 1, 2, None, 0, False, "")),
        # a batch script is one process, and the steps that it starts with srun are several
        (BATCH_SCRIPT, None),
        ({**BATCH_SCRIPT, **SRUN}, Launch("srun", 3, 4, 1, 1, False, "86.2")),
        ({"SLURM_NTASKS": "4", "SLURM_JOB_ID": "7"}, None),  # a shell that salloc opened
        ({"LOCAL_RANK": "1", "NODE_RANK": "0", "WORLD_SIZE": "2"}, None),  # Lightning's launcher
        ({"RANK": "x", "WORLD_SIZE": "2"}, None),
        ({"RANK": "2", "WORLD_SIZE": "2"}, None),
        ({}, None),
    ],
)
def test_the_process_that_a_launcher_names(
    environ: dict[str, str], expected: Launch | None
) -> None:
    assert find_launch(environ) == expected


@pytest.mark.parametrize(
    ("environ", "missing"),
    [
        ({"RANK": "1"}, "RANK=1 is set, WORLD_SIZE is not"),
        ({"WORLD_SIZE": "2", "LOCAL_RANK": "1"}, "WORLD_SIZE=2 is set, RANK is not"),
        ({"LOCAL_RANK": "1"}, "LOCAL_RANK=1 is set, RANK and WORLD_SIZE are not"),
        ({"RANK": "2", "WORLD_SIZE": "2"}, "RANK=2 is not below WORLD_SIZE=2"),
        ({"RANK": "-1", "WORLD_SIZE": "2"}, "RANK: expected a number, got '-1'"),
        ({"SLURM_PROCID": "4", "SLURM_NTASKS": "4"}, "SLURM_PROCID=4 is not below 4"),
        (POD, "PET_NNODES=4 is for torchrun, which did not start this process"),
        ({**IN_POD, "PET_NPROC_PER_NODE": "2"}, "PET_NPROC_PER_NODE=2 is for torchrun"),
        # complete, or fit for a single process
        ({}, ""),
        ({"RANK": "0"}, ""),
        ({"WORLD_SIZE": "1"}, ""),
        ({"LOCAL_RANK": "0"}, ""),
        (TORCHRUN, ""),
        (IN_POD, ""),
        ({**POD, "PET_NNODES": "1", "PET_NPROC_PER_NODE": "gpu"}, ""),
    ],
)
def test_what_is_missing_in_the_variables_is_named(environ: dict[str, str], missing: str) -> None:
    found = unfinished_launch(environ)
    assert found.startswith(missing) if missing else not found


def test_the_place_comes_from_the_launcher_only_if_it_speaks_of_the_same_rank() -> None:
    assert find_place(TORCHRUN, 3, 4) == (1, 1)
    assert find_place({**TORCHRUN, "NODE_RANK": "0"}, 2, 3) == (1, 0)
    assert find_place({}, 5, 6) == (5, 0)


def address(environ: dict[str, str]) -> tuple[str, int]:
    launch = find_launch(environ)
    assert launch is not None
    return address_of(launch, environ)


def test_ranks_meet_where_the_variables_say_or_at_a_port_that_follows_from_the_job() -> None:
    assert address({**SRUN, "MASTER_ADDR": "gpu1", "MASTER_PORT": "29500"}) == ("gpu1", 29500)
    host, port = address(SRUN)
    assert host == "gpu07"
    assert 15_000 <= port < 32_000
    assert port != address({**SRUN, "SLURM_STEP_ID": "3"})[1]
    assert address({**SRUN, "SLURM_STEP_NODELIST": "tux[3,5]-x"})[0] == "tux3-x"
    assert address({**HYDRA, "MPI_LOCALNRANKS": "4"})[0] == "127.0.0.1"


@pytest.mark.parametrize(
    ("environ", "text"),
    [
        (TORCHRUN, "set both to an address of rank 0"),
        ({**SRUN, "MASTER_PORT": "65536"}, "MASTER_PORT: expected a number .*, got '65536'"),
        ({**SRUN, "MASTER_PORT": "http"}, "MASTER_PORT: expected a number .*, got 'http'"),
    ],
)
def test_an_address_that_cannot_be_is_refused(environ: dict[str, str], text: str) -> None:
    with pytest.raises(ContextError, match=text):
        address(environ)


@pytest.mark.parametrize(
    ("kind", "count", "local_rank", "expected"),
    [
        (None, 0, 3, "cpu"),
        ("mps", 1, 0, "cpu"),
        ("cuda", 4, 3, "cuda:3"),
        ("cuda", 1, 3, "cuda:0"),  # srun --gpus-per-task=1 shows each process its own
        ("cuda", 1, None, "cuda:0"),
        ("cuda", 2, 2, "expected a local rank below 2.*got 2"),
        ("cuda", 2, None, "expected a local rank below 2.*got None"),
    ],
)
def test_a_process_takes_the_device_of_its_local_rank(
    kind: str | None,
    count: int,
    local_rank: int | None,
    expected: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    module = SimpleNamespace(device_count=lambda: count)
    monkeypatch.setattr(device, "accelerator_kind", lambda: kind)
    monkeypatch.setattr(torch, "get_device_module", lambda _: module)
    if "expected" in expected:
        with pytest.raises(ContextError, match=expected):
            device.pick_device(local_rank)
    else:
        assert device.pick_device(local_rank) == torch.device(expected)
