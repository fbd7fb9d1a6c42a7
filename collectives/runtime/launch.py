"""Reads the environment variables that torchrun, srun, mpirun and Kubeflow set.

PyTorch's ``env://`` initialization only understands those of torchrun. ``WORLD_SIZE`` and
``LOCAL_RANK`` without ``RANK`` do not identify a launcher, because Lightning sets these two in the
subprocesses that it manages itself.
"""

from __future__ import annotations

import os
import re
import zlib
from typing import TYPE_CHECKING, NamedTuple

from ..errors import ContextError
from ..utils.reporting import at_rank

if TYPE_CHECKING:
    from collections.abc import Mapping


class Launch(NamedTuple):
    """A launcher's description of the current process.

    Args:
        launcher: The name of the launcher, for error messages.
        rank: The global rank.
        size: The world size.
        local_rank: The rank on this node, or None if the launcher does not provide it.
        node_rank: The index of this node.
        one_host: Whether all processes are known to run on this node.
        job: The job ID, or an empty string if the launcher does not provide one.
    """

    launcher: str
    rank: int
    size: int
    local_rank: int | None
    node_rank: int
    one_host: bool
    job: str


class _Variables(NamedTuple):
    """The names of a launcher's environment variables. An empty name means that it has none."""

    launcher: str
    rank: str
    size: str
    local_rank: str
    local_size: str
    node_rank: str
    job: tuple[str, ...]


# In order of precedence: if srun starts torchrun or mpirun, the inner launcher assigns the ranks.
_LAUNCHERS = (
    _Variables(
        "torchrun", "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK",
        ("TORCHELASTIC_RUN_ID",),
    ),
    _Variables(
        "Open MPI", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK",
        "OMPI_COMM_WORLD_LOCAL_SIZE", "", ("PMIX_NAMESPACE",),
    ),
    _Variables(
        "mpirun (PMI)", "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS", "",
        ("PMI_JOBID",),
    ),
    _Variables(
        "srun", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID", "", "SLURM_NODEID",
        ("SLURM_JOB_ID", "SLURM_STEP_ID"),
    ),
)  # fmt: skip


def find_launch(environ: Mapping[str, str]) -> Launch | None:
    """Return the launcher's description of this process, or None if no launcher started it.

    A launcher that also provides the local rank is preferred, because ``srun --mpi=pmi2`` sets
    PMI's rank and size but only SLURM's local rank.
    """
    started = [
        launch for names in _LAUNCHERS if (launch := _read_launch(names, environ)) is not None
    ]
    return next((x for x in started if x.local_rank is not None), started[0] if started else None)


def job_id(environ: Mapping[str, str], world_size: int) -> str:
    """Return an ID that all ranks of a job share, or an empty string if there is none.

    The launcher's ID qualifies only if it has started all ranks. A script may instead combine
    several launches, such as one ``srun`` step per host, by computing the ranks itself.
    """
    launch = find_launch(environ)
    if launch is None or launch.size != world_size:
        return ""
    # Such a script may have overwritten WORLD_SIZE, but torchrun keeps its own count, too.
    started_by_torchrun = _get_int(environ, "ROLE_WORLD_SIZE")
    if started_by_torchrun not in (None, world_size):
        return ""
    return launch.job


def local_and_node_rank(environ: Mapping[str, str], rank: int, size: int) -> tuple[int, int]:
    """Return ``(local_rank, node_rank)`` for a process with the given rank and world size.

    Without launcher variables, assume a single node, as with ``torch.multiprocessing.spawn``.
    """
    launch = find_launch(environ)
    if launch is not None and (launch.rank, launch.size) == (rank, size):
        local_rank, node_rank = launch.local_rank, launch.node_rank
    else:  # Lightning's subprocess launcher sets these two variables.
        local_rank, node_rank = _get_int(environ, "LOCAL_RANK"), _get_int(environ, "NODE_RANK") or 0
    return rank if local_rank is None else local_rank, node_rank


def unfinished_launch(environ: Mapping[str, str]) -> str:
    """Describe launcher variables that are incomplete or invalid, or return an empty string.

    Ignoring such variables would silently run each process as an independent job.
    """
    if (problem := unused_torchrun(environ)) or find_launch(environ):
        return problem
    defaults = {**{names.rank: "0" for names in _LAUNCHERS}, "WORLD_SIZE": "1", "LOCAL_RANK": "0"}
    unexpected = ", ".join(
        f"{name}={environ[name]}"
        for name, default in defaults.items()
        if environ.get(name, default) != default
    )
    return unexpected and f"the environment sets {unexpected}, but no valid rank and world size"


def unused_torchrun(environ: Mapping[str, str]) -> str:
    """Describe torchrun options that are set without torchrun, or return an empty string.

    Kubeflow passes torchrun's arguments as ``PET_*`` variables. If the pods run ``python`` instead,
    each would train independently, unless ``RANK`` is set and there is one process per pod.
    """
    if "LOCAL_RANK" in environ:
        return ""
    options = ["PET_NPROC_PER_NODE"] if "RANK" in environ else ["PET_NNODES", "PET_NPROC_PER_NODE"]
    for name in options:
        maximum = environ.get(name, "").rpartition(":")[2]  # Elastic jobs use "min:max".
        if maximum.isdecimal() and int(maximum) > 1:
            return f"{name}={environ[name]} is for torchrun, which did not start this process"
    return ""


def address_of(launch: Launch, environ: Mapping[str, str]) -> tuple[str, int]:
    """Return the ``(host, port)`` of the rendezvous, which is the same on all ranks.

    ``MASTER_ADDR`` and ``MASTER_PORT`` take precedence. The default host is localhost for a
    single-node job, and the first SLURM node otherwise. The default port is a hash of the job ID
    and lies below the ephemeral port range.

    Raises:
        ContextError: If the port is invalid or the address of rank 0 is unknown.
    """
    host, port = environ.get("MASTER_ADDR"), environ.get("MASTER_PORT")
    if port is not None and not (port.isdecimal() and 0 < int(port) < 2**16):
        raise ContextError(f"MASTER_PORT: expected a number from 1 to 65535, got {port!r}")
    job = launch.job or (f"parent {os.getppid()}" if launch.one_host else "")
    host = host or ("127.0.0.1" if launch.one_host else _first_slurm_host(environ))
    if not host or not (port or job):
        raise ContextError(
            f"{launch.launcher} did not provide the address of rank 0 {at_rank(launch)}: expected"
            " MASTER_ADDR and MASTER_PORT. Set both to an address of rank 0 that all ranks can"
            " reach"
        )
    return host, int(port) if port else 15_000 + zlib.crc32(job.encode()) % 17_000


def _first_slurm_host(environ: Mapping[str, str]) -> str:
    """Return the first host of SLURM's node list, such as ``gpu07`` for ``gpu[07-09],login1``."""
    hosts = environ.get("SLURM_STEP_NODELIST") or environ.get("SLURM_JOB_NODELIST", "")
    match = re.match(r"([^,\[]*)(?:\[([^\],-]*)[^\]]*\])?([^,\[]*)", hosts)
    return "" if match is None else "".join(part or "" for part in match.groups())


def _read_launch(names: _Variables, environ: Mapping[str, str]) -> Launch | None:
    rank, size = _get_int(environ, names.rank), _world_size(names, environ)
    if rank is None or size is None or rank >= size:
        return None
    local_rank = _get_int(environ, names.local_rank)
    local_size = _get_int(environ, names.local_size)
    if names.launcher == "torchrun" and local_rank is None and "KUBERNETES_PORT" in environ:
        # A PyTorchJob without torchrun runs one process per pod.
        return Launch("Kubeflow", rank, size, 0, rank, one_host=size == 1, job="")
    node_rank = _get_int(environ, names.node_rank)
    if node_rank is None:  # MPI provides no node rank, so assume that it fills nodes in order.
        node_rank = (rank - (local_rank or 0)) // local_size if local_size else 0
    nodes = [environ.get(name) for name in ("SLURM_STEP_NUM_NODES", "SLURM_NNODES")]
    one_host = size == 1 or local_size == size or (names.launcher == "srun" and "1" in nodes)
    job = ".".join(environ[name] for name in names.job if environ.get(name, "none") != "none")
    return Launch(names.launcher, rank, size, local_rank, node_rank, one_host, job)


def _world_size(names: _Variables, environ: Mapping[str, str]) -> int | None:
    """Return the number of processes that the launcher started.

    An sbatch script sees the ``SLURM_NTASKS`` of the whole allocation, although it is a single
    process. It is recognized by ``ENVIRONMENT=BATCH`` and the absence of a job step.
    """
    size = _get_int(environ, names.size)
    if size is None and names.launcher == "srun" and environ.get("ENVIRONMENT") != "BATCH":
        return _get_int(environ, "SLURM_NTASKS")
    return size


def _get_int(environ: Mapping[str, str], name: str) -> int | None:
    value = environ.get(name, "")
    return int(value) if value.isdecimal() else None
