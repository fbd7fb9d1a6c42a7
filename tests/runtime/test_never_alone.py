"""A process that was started as one of multiple ranks must never run as a single process.

The MPI variables were recorded from Open MPI 5.0.11 (mpirun and prterun) and MPICH 5.0.2.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from lightning.fabric import Fabric
from lightning.fabric.plugins.environments.lightning import LightningEnvironment
from lightning.pytorch import LightningModule

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, functional
from collectives.errors import ContextError

ONE_TASK = "SLURM_PROCID=0 SLURM_LOCALID=0 SLURM_NODEID=0 SLURM_STEP_NUM_TASKS=1"
TWO_TASKS = "SLURM_PROCID=0 SLURM_LOCALID=0 SLURM_NODEID=0 SLURM_STEP_NUM_TASKS=2"
INHERITED = "RANK=0 WORLD_SIZE=1 LOCAL_RANK=0"
PRTERUN = "PMIX_NAMESPACE=prterun-node01-420@1 PMIX_RANK={rank} PRTE_LAUNCHED=1"
MPIRUN = (
    "OMPI_COMM_WORLD_RANK={rank} OMPI_COMM_WORLD_SIZE={size} OMPI_COMM_WORLD_LOCAL_RANK={rank}"
    f" OMPI_COMM_WORLD_LOCAL_SIZE={{size}} {PRTERUN}"
)
HYDRA = "PMI_RANK={rank} PMI_SIZE={size} MPI_LOCALRANKID={rank} MPI_LOCALNRANKS={size}"
PMI_PORT = "PMI_ID={rank} PMI_PORT=node01:46399 MPI_LOCALRANKID={rank} MPI_LOCALNRANKS={size}"
GFORKER = "PMI_RANK={rank} PMI_SIZE={size}"
BY_HAND = "RANK={rank} WORLD_SIZE={size}"

LAUNCHERS = {
    "prterun": PRTERUN,
    "mpirun": MPIRUN,
    "mpiexec": HYDRA,
    "mpiexec -pmi-port": PMI_PORT,
    "mpiexec.gforker": GFORKER,
    "by hand": BY_HAND,
}
OUTER = {"shell": "", "srun -n1": ONE_TASK, "pod": INHERITED}

Gather = Callable[[torch.Tensor], torch.Tensor]
ENTRY_POINTS: dict[str, Gather] = {
    "raw": lambda x: Exchange(Ring, RawDDPAdapter()).all_gather(x),
    "lightning": lambda x: Exchange(Ring, LightningAdapter(LightningModule())).all_gather(x),
    "fabric": lambda x: Exchange(Ring, FabricAdapter(make_fabric())).all_gather(x),
    "functional": functional.all_gather,
}


def make_fabric() -> Fabric:
    return Fabric(accelerator="cpu", devices=1, plugins=[LightningEnvironment()])


@pytest.fixture
def port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def set_variables(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    for variable in text.split():
        monkeypatch.setenv(*variable.split("="))


def launch(
    monkeypatch: pytest.MonkeyPatch, session: Path, template: str, *, rank: int, size: int
) -> None:
    """Set a launcher's variables, and create the directories that prterun would."""
    set_variables(monkeypatch, template.format(rank=rank, size=size))
    monkeypatch.setenv("PMIX_SERVER_TMPDIR", str(session))
    for peer in range(size):
        (session / "1" / str(peer)).mkdir(parents=True, exist_ok=True)


@pytest.mark.parametrize("outer", OUTER.values(), ids=OUTER)
@pytest.mark.parametrize("launcher", LAUNCHERS.values(), ids=LAUNCHERS)
@pytest.mark.ranks(1, backend=None)  # A new process, which has never had a process group.
def test_only_a_single_process_runs_alone(
    launcher: str, outer: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    template = f"{outer} {launcher}"
    for number in range(2):
        launch(monkeypatch, tmp_path / "two", template, rank=number, size=2)
        for gather in ENTRY_POINTS.values():
            with pytest.raises(ContextError):
                gather(torch.ones(1))
        assert RawDDPAdapter(alone=True).size == 1

    launch(monkeypatch, tmp_path / "one", template, rank=0, size=1)
    for gather in ENTRY_POINTS.values():
        assert gather(torch.ones(1)).tolist() == [1]
    with RawDDPAdapter(device="cpu") as adapter:
        assert adapter.size == 1


@pytest.mark.parametrize(
    ("variables", "is_alone"),
    [
        ("RANK=1", False),
        ("RANK=x", False),
        ("RANK= WORLD_SIZE=", True),
        ("RANK= WORLD_SIZE= LOCAL_RANK= PMI_SIZE= SLURM_PROCID=", True),
        ("RANK=1 WORLD_SIZE=", False),
        (f"{TWO_TASKS} {INHERITED} TORCHELASTIC_RUN_ID=", False),
        ("RANK=-1", True),
        ("FLUX_JOB_SIZE=2", False),
        ("FLUX_JOB_SIZE=1", True),
        ("PALS_RANKID=1", False),
        ("RANK=x WORLD_SIZE=2", False),
        ("SLURM_PROCID=1", False),
        ("PMIX_RANK=1", False),
        (f"{TWO_TASKS} {INHERITED}", False),
        (f"{TWO_TASKS} {INHERITED} TORCHELASTIC_RUN_ID=none", True),  # One torchrun job per task.
        (f"{TWO_TASKS} {MPIRUN.format(rank=0, size=1)}", True),  # The tasks are mpirun's daemons.
        ("PMIX_RANK=1 PMIX_NAMESPACE=slurm.pmix.3.0", True),  # A task submitted this batch job.
        ("WORLD_SIZE=2 LOCAL_RANK=1 NODE_RANK=0", True),  # Lightning's subprocess, before fit().
        ("RANK=-1 LOCAL_RANK=-1 WORLD_SIZE=1", True),
        ("RANK=0 LOCAL_RANK=3 WORLD_SIZE=1", True),
    ],
)
@pytest.mark.ranks(1, backend=None)
def test_partial_variables(variables: str, is_alone: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    set_variables(monkeypatch, variables)
    if is_alone:
        assert functional.all_gather(torch.ones(1)).tolist() == [1]
    else:
        with pytest.raises(ContextError, match="the environment sets"):
            functional.all_gather(torch.ones(1))


@pytest.mark.parametrize("gather", ENTRY_POINTS.values(), ids=ENTRY_POINTS)
@pytest.mark.ranks(1, backend=None)
def test_variable_that_means_something_else(gather, monkeypatch):
    set_variables(monkeypatch, "RANK=16 WORLD_SIZE=")  # A LoRA rank.
    with pytest.raises(ContextError, match=r"sets RANK=16, but.*Unset or rename.*alone=True"):
        gather(torch.ones(1))
    monkeypatch.delenv("RANK")
    assert gather(torch.ones(1)).tolist() == [1]


@pytest.mark.ranks(2, backend=None)
def test_empty_variables_do_not_hide_the_launcher(rank, port, monkeypatch):
    set_variables(monkeypatch, HYDRA.format(rank=rank, size=2))
    set_variables(monkeypatch, f"RANK= WORLD_SIZE= LOCAL_RANK= MASTER_ADDR= MASTER_PORT={port}")
    with RawDDPAdapter(device="cpu", timeout=20) as adapter:
        assert Exchange(Ring, adapter).all_gather(torch.tensor([rank])).tolist() == [0, 1]


@pytest.mark.parametrize("launcher", [PRTERUN, PMI_PORT], ids=["prterun", "mpiexec -pmi-port"])
@pytest.mark.ranks(2, backend=None)
def test_ranks_join_after_following_the_hint(
    rank: int, launcher: str, port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    launch(monkeypatch, tmp_path, f"{ONE_TASK} {launcher}", rank=rank, size=2)
    with pytest.raises(ContextError, match="its own RANK, and set WORLD_SIZE"), RawDDPAdapter():
        pytest.fail("ran alone")
    set_variables(monkeypatch, f"MASTER_ADDR=127.0.0.1 MASTER_PORT={port}")
    set_variables(monkeypatch, BY_HAND.format(rank=rank, size=2))
    with RawDDPAdapter(device="cpu", timeout=20) as adapter:
        assert Exchange(Ring, adapter).all_gather(torch.tensor([rank])).tolist() == [0, 1]
