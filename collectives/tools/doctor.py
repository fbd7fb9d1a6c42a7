"""``python -m collectives doctor``: diagnose startup and connectivity problems.

Each rank runs local checks and reports its findings to rank 0 through the rendezvous store. If
there is no problem, the ranks run a test exchange. Without a launcher, the process forks to
create a second local rank.
"""

from __future__ import annotations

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
from torch.distributed import FileStore, PrefixStore, Store  # type: ignore[attr-defined]

from ..engine.description import format_ranks
from ..engine.registry import registry
from ..engine.rendezvous import Rendezvous
from ..errors import ArgumentError, CollectivesError, ContextError
from ..exchange import Exchange
from ..runtime.bind import GroupChoice, bind_torch
from ..runtime.context import Context
from ..runtime.device import accelerator_kind, pick_device
from ..runtime.launch import Launch, address_of, find_launch, unfinished_launch
from ..runtime.store import connect_store, hosts_store
from ..topology import Ring
from ..utils.records import add_to_counter, encode, parse
from ..utils.settings import check_settings
from ..utils.timeouts import CallTimeoutError, call_with_timeout

_LOCAL_PAIR = Launch("doctor", 0, 2, 0, 0, one_host=True, job="doctor")  # Used without a launcher.
_NETWORK_TIMEOUT = 6.0  # In seconds; long enough for a DNS lookup to retry once.


class Finding(NamedTuple):
    """A diagnostic message with its remedy. With ``problem=False``, it is only a warning."""

    message: str
    remedy: str
    problem: bool = True


# ---- local checks --------------------------------------------------------------------------------


def check_launcher() -> Iterator[Finding]:
    """Check for incomplete launcher variables, and for a Slurm job started without srun."""
    if missing := unfinished_launch(os.environ):
        remedy = "start with torchrun, or set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT"
        yield Finding(missing, f"{remedy}; unset any stale values")
    tasks = os.environ.get("SLURM_NTASKS", "1")
    if tasks != "1" and find_launch(os.environ) is None:
        message = f"Slurm gave this job {tasks} tasks, but srun did not start this process"
        yield Finding(message, "put srun before python, or use torchrun with one task per node")


def check_library_settings() -> Iterator[Finding]:
    """Check the ``COLLECTIVES_*`` environment variables."""
    try:
        check_settings()
    except ArgumentError as error:
        yield Finding(str(error), "")


def check_address() -> Iterator[Finding]:
    """Check that ``MASTER_ADDR`` is reachable and that ``MASTER_PORT`` is free."""
    launch = find_launch(os.environ) or _LOCAL_PAIR
    if launch is _LOCAL_PAIR and "MASTER_ADDR" not in os.environ:
        return
    try:
        host, port = address_of(launch, os.environ)
    except ContextError as error:
        yield Finding(str(error), "")
        return
    if not _resolve(host):
        yield Finding(f"MASTER_ADDR={host} does not resolve", "correct it or use an IP address")
    elif hosts_store(launch):
        try:
            # Rank 0 listens locally, regardless of the address that its peers use.
            target = host if launch is _LOCAL_PAIR else "localhost"
            socket.create_connection((target, port), _NETWORK_TIMEOUT).close()
        except ConnectionRefusedError:
            return  # The host is reachable and the port is free.
        except OSError as error:
            remedy = "correct it, or open the firewall between the hosts"
            yield Finding(f"MASTER_ADDR={host} cannot be reached: {error}", remedy)
        else:
            remedy = "choose another port, or stop the job that is using it"
            yield Finding(f"MASTER_PORT={port} is in use on {host}", remedy)


def check_interface() -> Iterator[Finding]:
    """Check that every interface in ``GLOO_SOCKET_IFNAME`` exists."""
    value = os.environ.get("GLOO_SOCKET_IFNAME", "")
    known = [name for _, name in socket.if_nameindex()]
    for name in filter(None, value.split(",")):
        if name not in known:
            message = f"GLOO_SOCKET_IFNAME={value}: this host has no interface {name}"
            yield Finding(message, f"set it to one of {', '.join(known)}, or unset it")


def check_limits() -> Iterator[Finding]:
    """Warn about a low file descriptor limit and about low shared memory."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files < 1024:
        message = f"this process is limited to {files} open files, and each peer needs sockets"
        yield Finding(message, "run `ulimit -n 65536` first", problem=False)
    shared = Path("/dev/shm")
    if shared.is_dir() and (free := shutil.disk_usage(shared).free) < 2**27:
        message = f"/dev/shm has only {free >> 20} MiB free; DataLoader workers and NCCL need more"
        remedy = "start the container with --shm-size=8g, or delete stale files from /dev/shm"
        yield Finding(message, remedy, problem=False)


def check_cores() -> Iterator[Finding]:
    """Warn about oversubscribed CPU cores and about a GPU that torch cannot use."""
    launch, threads, cores = find_launch(os.environ), torch.get_num_threads(), os.cpu_count() or 1
    ranks = 1 + (launch.local_rank or 0 if launch else 0)  # A lower bound for this host.
    if ranks > 1 and ranks * threads > cores and "OMP_NUM_THREADS" not in os.environ:
        message = f"several ranks share {cores} cores, and each uses {threads} threads"
        yield Finding(message, "set OMP_NUM_THREADS to the number of cores per rank", problem=False)
    if Path("/dev/nvidia0").exists() and accelerator_kind() is None:
        message = f"this host has an NVIDIA GPU, but torch {torch.__version__} does not see it"
        remedy = "install torch for your CUDA version; see CUDA_VISIBLE_DEVICES and nvidia-smi"
        yield Finding(message, remedy, problem=False)


_CHECKS = (
    check_launcher,
    check_library_settings,
    check_address,
    check_interface,
    check_limits,
    check_cores,
)


def _resolve(name: str) -> list[str]:
    """Return the addresses of a host, or an empty list if the lookup fails or times out."""
    lookup = partial(socket.getaddrinfo, name, None, type=socket.SOCK_STREAM)
    with suppress(OSError, UnicodeError, CallTimeoutError):
        return [str(address[0]) for *_, address in call_with_timeout(lookup, _NETWORK_TIMEOUT)]
    return []


def _is_local_address(address: str) -> bool:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with suppress(OSError), socket.socket(family) as probe:
        probe.bind((address, 0))
        return True
    return False


# ---- distributed checks --------------------------------------------------------------------------


class Report(NamedTuple):
    """The status that a rank sends to rank 0 before and after the test exchange."""

    findings: Sequence[Finding] = ()
    host: str = "no report"
    torch: str = ""
    address: str = ""  # The address or interface on which gloo listens.
    device: str = ""
    latency: str = "not tried"  # Measured with a 4-byte shift.
    bandwidth: str = ""  # Measured with a 1 MiB shift.
    error: str = ""
    error_index: int = 0  # The order in which the ranks failed.


class Diagnosis:
    """Runs the diagnosis on one rank. Rank 0 also collects the reports of its peers.

    Args:
        launch: The rank and world size of this process.
        seconds: The timeout of each stage.
        file: The path of a ``FileStore``. If empty, the launcher's TCP address is used.
        on_success: A function that every rank calls after a successful test exchange.
    """

    def __init__(
        self,
        launch: Launch,
        seconds: float,
        file: str = "",
        on_success: Callable[[Exchange], None] | None = None,
    ) -> None:
        self.launch, self.seconds, self.file, self.on_success = launch, seconds, file, on_success
        self.rank, self.size = launch.rank, launch.size
        host = socket.gethostname()
        # Like torch, use the first bindable address of the hostname, or else the loopback.
        usable = filter(_is_local_address, _resolve(host))
        address = os.environ.get("GLOO_SOCKET_IFNAME") or next(usable, "127.0.0.1")
        found = [finding for check in _CHECKS for finding in check()]
        self.report = Report(found, host, torch.__version__, address)
        self.reports = {self.rank: self.report}  # Rank 0 adds its peers' reports.

    def run(self) -> None:
        """Report to rank 0, and run the test exchange if no rank found a problem."""
        store = self.open_store()
        store.set_timeout(timedelta(seconds=3 * self.seconds))
        store.set(f"found {self.rank}", encode(self.report).decode())
        if self.rank == 0:
            self.gather(store, "found")
            store.set("exchange", str(not any(finding.problem for finding in self.findings())))
        if store.get("exchange") == b"True":
            self.reports = {self.rank: self.report}
            result = self.exchange(PrefixStore("group", store))
            store.set(f"tried {self.rank}", encode(result).decode())
            if self.rank == 0:
                self.gather(store, "tried")

    def open_store(self) -> Store:
        """Return the store that all ranks share."""
        if self.file:
            return FileStore(self.file, self.size)
        host, port = address_of(self.launch, os.environ)
        if not _resolve(host):  # TCPStore would retry until its timeout.
            raise ContextError(f"rank 0 cannot be reached at {host}:{port}")
        return connect_store(self.launch, self.seconds)

    def gather(self, store: Store, step: str) -> None:
        """Collect reports until all ranks have sent one or the timeout expires."""
        missing, end = set(range(self.size)), time.monotonic() + self.seconds
        while missing and time.monotonic() < end:
            for rank in [rank for rank in missing if store.check([f"{step} {rank}"])]:
                what = f"doctor: the report of rank {rank}"
                self.reports[rank] = parse(Report, store.get(f"{step} {rank}"), what)
                missing.remove(rank)
            time.sleep(0.02)

    def exchange(self, store: Store) -> Report:
        """Create a process group and shift tensors around a ring of all ranks."""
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
            if self.on_success is not None:
                self.on_success(exchange)
            assert dist.group.WORLD is not None
            registry.shut_down(dist.group.WORLD, "finished", self.seconds)
        except (CollectivesError, RuntimeError, ValueError) as error:
            index = add_to_counter(store, "errors", 1, "doctor: the count of errors")
            return self.report._replace(latency="failed", error=str(error), error_index=index)
        latency, bandwidth = f"{small * 1e6:.0f} us", f"{2**20 / large / 1e9:.2f} GB/s"
        return self.report._replace(device=str(device), latency=latency, bandwidth=bandwidth)

    def findings(self) -> dict[Finding, list[int]]:
        """Map each finding to the affected ranks. An empty list stands for the whole job."""
        found = defaultdict[Finding, list[int]](list)
        for rank, report in sorted(self.reports.items()):
            for finding in report.findings:
                found[finding].append(rank)
        missing = [rank for rank in range(self.size) if rank not in self.reports]
        if missing and self.rank == 0:
            message = f"{format_ranks(missing)} of {self.size} did not report"
            found[Finding(message, "check for a crash or a failed connection to rank 0")] = []
        loopback_ranks = [
            rank for rank, x in self.reports.items() if x.address in ("127.0.0.1", "::1")
        ]
        if loopback_ranks and len({report.host for report in self.reports.values()}) > 1:
            message = "other hosts cannot connect: this host's name has no external address"
            remedy = "set GLOO_SOCKET_IFNAME to the interface that connects the hosts"
            found[Finding(message, remedy)] = loopback_ranks
        if errors := [(x.error_index, x.error) for x in self.reports.values() if x.error]:
            found[Finding(f"the ranks cannot exchange: {min(errors)[1]}", "")] = []
        return found

    def __str__(self) -> str:
        found = self.findings()
        wrap = partial(textwrap.wrap, width=80, subsequent_indent=" " * len("PROBLEM  "))
        count = sum(finding.problem for finding in found)
        lines = [f"torch-collectives doctor: {count or 'no'} problem{'s' * (count != 1)}", ""]
        for finding, ranks in found.items():
            where = f" ({format_ranks(ranks)})" if 0 < len(ranks) < self.size else ""
            title = "PROBLEM" if finding.problem else "warning"
            lines += wrap(f"{title}  {finding.message}{where}")
            lines += wrap(f"    fix  {finding.remedy}") if finding.remedy else []
            lines.append("")
        rows = [("rank", "host", "torch", "gloo uses", "device", "4 bytes", "1 MiB")]
        rows += [(str(r), *self.reports.get(r, Report())[1:7]) for r in range(self.size)]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines += ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
        return "\n".join(lines)


class _DefaultGroup:
    """An adapter for the default process group."""

    def context(self) -> Context:
        return bind_torch(GroupChoice(), "doctor", "")


def _measure(exchange: Exchange, count: int) -> float:
    """Return the minimum time in seconds to shift ``count`` elements, and verify the data."""
    block, times = torch.full((count,), float(exchange.rank), device=exchange.device), []
    for _ in range(20):
        start = time.perf_counter()
        received = exchange.shift(block).cpu()
        times.append(time.perf_counter() - start)
        if not bool((received == (exchange.rank - 1) % exchange.size).all()):
            raise ValueError(f"rank {exchange.rank} received corrupted data")
    return min(times)


def run_doctor(
    seconds: float = 30.0, on_success: Callable[[Exchange], None] | None = None
) -> NoReturn:
    """Run the diagnosis, print the report and exit the process.

    Rank 0 prints the report and exits with status 1 if there is a problem. The other ranks always
    exit with status 0, because a launcher would otherwise kill rank 0 before it has reported.

    Args:
        seconds: The timeout of each stage.
        on_success: A function that every rank calls after a successful test exchange. If given,
            the report is printed only if there are findings.
    """
    launch, file, child_pid = find_launch(os.environ), "", 0
    if launch is None or launch.size == 1:
        file, child_pid = tempfile.mkstemp()[1], os.fork()
        launch = _LOCAL_PAIR._replace(rank=0 if child_pid else 1)
    # Launchers send SIGTERM when a rank dies. Rank 0 should still print a partial report.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    job = Diagnosis(launch, seconds, file, on_success)
    try:
        # The callback may take arbitrarily long, but each of its exchanges has a timeout.
        call_with_timeout(job.run, 6 * seconds if on_success is None else 1e9)
    except KeyboardInterrupt:
        pass
    except (CollectivesError, RuntimeError, CallTimeoutError) as error:
        job.reports[job.rank] = job.report._replace(error=str(error))
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if (job.rank == 0 and (on_success is None or job.findings())) or job.reports[job.rank].error:
        print(job, file=sys.stderr if job.rank else sys.stdout, flush=True)
    if child_pid:
        os.kill(child_pid, signal.SIGKILL)
        Path(file).unlink(missing_ok=True)
    os._exit(job.rank == 0 and any(finding.problem for finding in job.findings()))
