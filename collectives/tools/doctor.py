"""``python -m collectives doctor``: says what keeps ranks from starting or exchanging.

Every rank looks for problems by itself: each check is a function that yields findings. It tells
them to rank 0 through the rendezvous store, and if nobody has one, all ranks exchange for real.
A process that no launcher started is copied, so that there are two ranks on this host.
"""

from __future__ import annotations

import json
import os
import resource
import shutil
import signal
import socket
import sys
import tempfile
import textwrap
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

import torch
from torch import distributed as dist
from torch.distributed import FileStore, PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

from ..engine.flight_recorder import format_ranks
from ..engine.registry import registry
from ..engine.rendezvous import Rendezvous
from ..errors import ArgumentError, CollectivesError, ContextError
from ..exchange import Exchange
from ..runtime.bind import GroupChoice, bind_torch
from ..runtime.context import Context
from ..runtime.device import accelerator_kind, pick_device
from ..runtime.launch import Launch, address_of, find_launch, unfinished_launch
from ..topology import Ring
from ..utils.settings import check_settings
from ..utils.timeouts import CallTimeoutError, call_with_timeout

_PAIR = Launch("doctor", 0, 2, 0, 0, one_host=True, job="doctor")  # where no launcher is
_PATIENCE = 6.0  # seconds for the resolver, whose own first try takes 5, and for connecting


class Finding(NamedTuple):
    """What is wrong, what to do, and whether it keeps ranks from starting or exchanging."""

    what: str
    remedy: str
    problem: bool = True


# ---- the checks ----------------------------------------------------------------------------------


def check_launcher() -> Iterator[Finding]:
    """Find variables that name half of a rank, and a Slurm job whose tasks were not started."""
    if missing := unfinished_launch(os.environ):
        remedy = "start with torchrun, or set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT"
        yield Finding(missing, f"{remedy}; unset what a script has left behind")
    tasks = os.environ.get("SLURM_NTASKS", "1")
    if tasks != "1" and find_launch(os.environ) is None:
        what = f"Slurm gave this job {tasks} tasks, but srun did not start this process"
        yield Finding(what, "put srun before python, or use torchrun with one task per node")


def check_values() -> Iterator[Finding]:
    """Find a variable of this library that says nothing sensible."""
    try:
        check_settings()
    except ArgumentError as error:
        yield Finding(str(error), "")


def check_address() -> Iterator[Finding]:
    """Look whether rank 0 can listen at ``MASTER_ADDR`` and ``MASTER_PORT``, or already does."""
    launch = find_launch(os.environ) or _PAIR
    if launch is _PAIR and "MASTER_ADDR" not in os.environ:
        return
    try:
        host, port = address_of(launch, os.environ)
    except ContextError as error:
        yield Finding(str(error), "")
        return
    if not _resolve(host):
        yield Finding(f"MASTER_ADDR={host} does not resolve", "correct it, or give a number")
    elif launch.rank == 0 and not _torchrun_has_store():
        try:
            # Rank 0 listens on its own host, by whatever name the others know it.
            target = host if launch is _PAIR else "localhost"
            socket.create_connection((target, port), _PATIENCE).close()
        except ConnectionRefusedError:
            return  # the host answers, and the port is free
        except OSError as error:
            remedy = "correct it, or open the firewall between the hosts"
            yield Finding(f"MASTER_ADDR={host} cannot be reached: {error}", remedy)
        else:
            remedy = "leave it and --master-port out, choose another, or end the job that has it"
            yield Finding(f"MASTER_PORT={port} is in use on {host}", remedy)


def check_interface() -> Iterator[Finding]:
    """Find an interface in ``GLOO_SOCKET_IFNAME`` that does not exist."""
    value = os.environ.get("GLOO_SOCKET_IFNAME", "")
    known = [name for _, name in socket.if_nameindex()]
    for name in filter(None, value.split(",")):
        if name not in known:
            what = f"GLOO_SOCKET_IFNAME={value}: this host has no interface {name}"
            yield Finding(what, f"set it to one of {', '.join(known)}, or leave it out")


def check_limits() -> Iterator[Finding]:
    """Find too few open files, and too little shared memory."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files < 1024:
        what = f"this process may have only {files} open files; each rank takes some"
        yield Finding(what, "run `ulimit -n 65536` before", problem=False)
    shared = Path("/dev/shm")
    if shared.is_dir() and (free := shutil.disk_usage(shared).free) < 2**27:
        what = f"/dev/shm has only {free >> 20} MiB free; DataLoader workers and NCCL need more"
        remedy = "start the container with --shm-size=8g, or remove what ended jobs have left there"
        yield Finding(what, remedy, problem=False)


def check_cores() -> Iterator[Finding]:
    """Find ranks that compete for the cores, and a GPU that torch does not see."""
    launch, threads, cores = find_launch(os.environ), torch.get_num_threads(), os.cpu_count() or 1
    ranks = 1 + (launch.local_rank or 0 if launch else 0)  # on this host, at least
    if ranks > 1 and ranks * threads > cores and "OMP_NUM_THREADS" not in os.environ:
        what = f"several ranks share {cores} cores, and each uses {threads} threads"
        yield Finding(what, "set OMP_NUM_THREADS to cores / ranks of a host", problem=False)
    if Path("/dev/nvidia0").exists() and accelerator_kind() is None:
        what = f"this host has an NVIDIA GPU, but torch {torch.__version__} does not see it"
        remedy = "install torch for your CUDA version; see CUDA_VISIBLE_DEVICES and nvidia-smi"
        yield Finding(what, remedy, problem=False)


_CHECKS = check_launcher, check_values, check_address, check_interface, check_limits, check_cores


def _resolve(name: str) -> list[str]:
    """Return the addresses of a host; [] if the resolver knows none or does not answer."""
    ask = partial(socket.getaddrinfo, name, None, type=socket.SOCK_STREAM)
    with suppress(OSError, UnicodeError, CallTimeoutError):
        return [str(address[0]) for *_, address in call_with_timeout(ask, _PATIENCE)]
    return []


def _is_of_this_host(address: str) -> bool:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with suppress(OSError), socket.socket(family) as probe:
        probe.bind((address, 0))
        return True
    return False


def _torchrun_has_store() -> bool:
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


# ---- all ranks together --------------------------------------------------------------------------


class Report(NamedTuple):
    """What a rank tells rank 0: before the exchange, and again after it."""

    findings: Sequence[Finding] = ()
    host: str = "no report"
    torch: str = ""
    address: str = ""  # or interface, where gloo lets other ranks connect
    device: str = ""
    latency: str = "not tried"  # time of a shift of 4 bytes
    bandwidth: str = ""  # bandwidth of a shift of 1 MiB
    error: str = ""  # error message of the exchange
    time: float = 0.0  # when the error happened


class Job:
    """The ranks that are examined together, and what they have told so far.

    Args:
        launch: The rank and size of this process.
        seconds: To wait for the store, for the reports, for the group, and for each exchange.
        file: Where two processes of this host meet; "": at the address of the launcher's job.
        then: What all ranks do once they have exchanged.
    """

    def __init__(
        self,
        launch: Launch,
        seconds: float,
        file: str = "",
        then: Callable[[Exchange], None] | None = None,
    ) -> None:
        self.launch, self.seconds, self.file, self.then = launch, seconds, file, then
        self.rank, self.size = launch.rank, launch.size
        host = socket.gethostname()
        # As torch chooses: the first address of the host's name that it can use, or the loopback.
        usable = filter(_is_of_this_host, _resolve(host))
        address = os.environ.get("GLOO_SOCKET_IFNAME") or next(usable, "127.0.0.1")
        found = [finding for check in _CHECKS for finding in check()]
        self.mine = Report(found, host, torch.__version__, address)
        self.reports = {self.rank: self.mine}  # on rank 0 also those of others, as they come

    def run(self) -> None:
        """Tell rank 0 what this rank found, and exchange if nobody has a problem."""
        store = self.open_store()
        store.set_timeout(timedelta(seconds=3 * self.seconds))
        store.set(f"found {self.rank}", json.dumps(self.mine))
        if self.rank == 0:
            self.gather(store, "found")
            store.set("exchange", str(not any(finding.problem for finding in self.findings())))
        if store.get("exchange") == b"True":
            self.reports = {self.rank: self.mine}
            told = self.exchange(PrefixStore("group", store))
            store.set(f"tried {self.rank}", json.dumps(told))
            if self.rank == 0:
                self.gather(store, "tried")

    def open_store(self) -> Store:
        """Return the store that all ranks share."""
        if self.file:
            return FileStore(self.file, self.size)
        host, port = address_of(self.launch, os.environ)
        if not _resolve(host):  # torch would try for long
            raise ContextError(f"rank 0 cannot be reached at {host}:{port}")
        is_host = self.rank == 0 and not _torchrun_has_store()
        host, patience = "localhost" if is_host else host, timedelta(seconds=self.seconds)
        return TCPStore(host, port, is_master=is_host, timeout=patience, wait_for_workers=False)

    def gather(self, store: Store, step: str) -> None:
        """Read what the ranks have told, until all have or the time is up."""
        missing, end = set(range(self.size)), time.monotonic() + self.seconds
        while missing and time.monotonic() < end:
            for rank in [rank for rank in missing if store.check([f"{step} {rank}"])]:
                findings, *facts = json.loads(store.get(f"{step} {rank}"))
                self.reports[rank] = Report([Finding(*found) for found in findings], *facts)
                missing.remove(rank)
            time.sleep(0.02)

    def exchange(self, store: Store) -> Report:
        """Make a process group, and shift tensors around a ring of all ranks."""
        try:
            device = torch.device("cpu") if self.file else pick_device(self.launch.local_rank)
            on_cpu = device.type == "cpu"
            if not on_cpu:
                torch.get_device_module(device).set_device(device)
            Rendezvous(PrefixStore("rendezvous", store), self.rank, self.size).run(self.seconds)
            dist.init_process_group(
                "gloo" if on_cpu else None,
                store=store,
                rank=self.rank,
                world_size=self.size,
                timeout=timedelta(seconds=self.seconds),
                device_id=None if on_cpu else device,
            )
            exchange = Exchange(Ring, _DefaultGroup(), name="doctor", timeout=self.seconds)
            small, large = _measure(exchange, 1), _measure(exchange, 2**18)
            if self.then is not None:
                self.then(exchange)
            assert dist.group.WORLD is not None
            registry.shut_down(dist.group.WORLD, "finished", self.seconds)
        except (CollectivesError, RuntimeError, ValueError) as error:
            return self.mine._replace(latency="failed", error=str(error), time=time.time())
        latency, bandwidth = f"{small * 1e6:.0f} us", f"{2**20 / large / 1e9:.2f} GB/s"
        return self.mine._replace(device=str(device), latency=latency, bandwidth=bandwidth)

    def findings(self) -> dict[Finding, list[int]]:
        """Return what is wrong, and on which ranks; []: it concerns the whole job."""
        found = defaultdict[Finding, list[int]](list)
        for rank, report in sorted(self.reports.items()):
            for finding in report.findings:
                found[finding].append(rank)
        missing = [rank for rank in range(self.size) if rank not in self.reports]
        if missing and self.rank == 0:
            what = f"{format_ranks(missing)} of {self.size} did not report"
            found[Finding(what, "see the output there: it has ended, or cannot reach rank 0")] = []
        hidden = [rank for rank, x in self.reports.items() if x.address in ("127.0.0.1", "::1")]
        if hidden and len({report.host for report in self.reports.values()}) > 1:
            what = "other hosts cannot connect: this host's name resolves to no address outside"
            remedy = "set GLOO_SOCKET_IFNAME to the interface that leads to the others"
            found[Finding(what, remedy)] = hidden
        if errors := [(x.time, x.error) for x in self.reports.values() if x.error]:
            found[Finding(f"the ranks cannot exchange: {min(errors)[1]}", "")] = []  # the first
        return found

    def __str__(self) -> str:
        found = self.findings()
        wrap = partial(textwrap.wrap, width=80, subsequent_indent=" " * len("PROBLEM  "))
        count = sum(finding.problem for finding in found)
        lines = [f"torch-collectives doctor: {count or 'no'} problem{'s' * (count != 1)}", ""]
        for finding, ranks in found.items():
            where = f" ({format_ranks(ranks)})" if 0 < len(ranks) < self.size else ""
            title = "PROBLEM" if finding.problem else "warning"
            lines += wrap(f"{title}  {finding.what}{where}")
            lines += wrap(f"     do  {finding.remedy}") if finding.remedy else []
            lines.append("")
        rows = [("rank", "host", "torch", "gloo uses", "device", "4 bytes", "1 MiB")]
        rows += [(str(r), *self.reports.get(r, Report())[1:7]) for r in range(self.size)]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines += ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
        return "\n".join(lines)


class _DefaultGroup:
    """The adapter of the exchange above."""

    def context(self) -> Context:
        return bind_torch(GroupChoice(), "doctor", "")


def _measure(exchange: Exchange, count: int) -> float:
    """Return the seconds that a shift of so many numbers takes at best."""
    block, times = torch.full((count,), float(exchange.rank), device=exchange.device), []
    for _ in range(20):
        began = time.perf_counter()
        received = exchange.shift(block).cpu()
        times.append(time.perf_counter() - began)
        if not bool((received == (exchange.rank - 1) % exchange.size).all()):
            raise ValueError(f"rank {exchange.rank} received other numbers than were sent")
    return min(times)


def examine(seconds: float = 30.0, then: Callable[[Exchange], None] | None = None) -> NoReturn:
    """Print what keeps ranks from starting or exchanging, and end this process.

    Rank 0 speaks for all: its exit status is 1 where there is a problem. Others only print why they
    cannot reach it, and end well: a launcher would end rank 0 before it has reported.

    Args:
        seconds: To wait for other ranks, at each step.
        then: What all ranks do if they can exchange; then a report is printed only if there is
            something to report.
    """
    launch, file, copy = find_launch(os.environ), "", 0
    if launch is None or launch.size == 1:
        file, copy = tempfile.mkstemp()[1], os.fork()
        launch = _PAIR._replace(rank=0 if copy else 1)
    # Launchers send SIGTERM once a rank has died: then rank 0 prints what it knows.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    job = Job(launch, seconds, file, then)
    try:
        call_with_timeout(
            job.run, 6 * seconds if then is None else 1e9
        )  # each exchange has its own limit
    except KeyboardInterrupt:
        pass
    except (CollectivesError, RuntimeError, CallTimeoutError) as error:
        job.reports[job.rank] = job.mine._replace(error=str(error))
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if (job.rank == 0 and (then is None or job.findings())) or job.reports[job.rank].error:
        print(job, file=sys.stderr if job.rank else sys.stdout, flush=True)
    if copy:
        os.kill(copy, signal.SIGKILL)
        Path(file).unlink(missing_ok=True)
    os._exit(job.rank == 0 and any(finding.problem for finding in job.findings()))
