"""Tests of the test hosts themselves."""

from __future__ import annotations

import atexit
import logging
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.hosts import Cluster

pytestmark = [pytest.mark.hosts, pytest.mark.connection_paths("full_mesh")]  # No exchanges here.

PORT = 4000


def listen(cluster: Cluster, node: int) -> None:
    def serve() -> None:
        family = socket.AF_INET6 if cluster.ipv6 else socket.AF_INET
        with socket.create_server(("", PORT), family=family):
            print("LISTENING")
            signal.pause()

    assert cluster.start(node, serve).wait_for("LISTENING")


def connect(cluster: Cluster, source: int, target: int, timeout: float = 30) -> float | None:
    """Return the seconds that it takes to connect, or ``None`` if there is no answer."""

    def measure() -> None:
        started = time.monotonic()
        try:
            socket.create_connection((f"host{target}", PORT), timeout).close()
        except TimeoutError:
            return
        print(time.monotonic() - started)

    output = cluster.start(source, measure).check()
    return float(output) if output else None


def traces(owner: int) -> list[Path]:
    """Return the namespaces and directories that a process has created."""
    pattern = f"collectives-hosts-{owner}-*"
    return [*Path("/run/netns").glob(pattern), *Path(tempfile.gettempdir()).glob(pattern)]


def is_running(pid: int) -> bool:
    return Path(f"/proc/{pid}/ns/net").exists()  # A zombie has no namespaces.


@pytest.mark.slow
def test_a_round_trip_takes_two_delays() -> None:
    with Cluster(2, delay_ms=0) as cluster:
        listen(cluster, 1)
        assert connect(cluster, 0, 1) is not None
        cluster.set_delay(200)
        seconds = connect(cluster, 0, 1)
        assert seconds is not None
        assert seconds >= 0.4


@pytest.mark.slow
@pytest.mark.parametrize("ipv6", [False, True])
def test_a_partition_drops_only_the_packets_of_its_pair(ipv6: bool) -> None:
    with Cluster(3, ipv6=ipv6) as cluster:
        listen(cluster, 1)
        cluster.partition(0, 1)
        # After 3 s without an answer from a neighbor, the kernel would report an error.
        assert connect(cluster, 0, 1, timeout=4) is None
        assert connect(cluster, 2, 1) is not None
        cluster.heal()
        assert connect(cluster, 0, 1) is not None


@pytest.mark.slow
@pytest.mark.parametrize(("open_port", "is_reachable"), [(PORT, True), (PORT + 1, False)])
def test_a_firewall_admits_only_its_ports(open_port: int, is_reachable: bool) -> None:
    with Cluster(2) as cluster:
        listen(cluster, 1)
        cluster.firewall(1, str(open_port))
        seconds = connect(cluster, 0, 1, timeout=30 if is_reachable else 0.5)
        assert (seconds is not None) == is_reachable


@pytest.mark.slow
def test_each_node_has_its_own_name_and_no_route_elsewhere() -> None:
    def describe() -> None:
        name = socket.gethostname()
        print(name, socket.gethostbyname(name))

    machine = (socket.gethostname(), Path("/etc/hosts").read_text())
    with Cluster(2, own_address="127.0.1.1") as cluster:
        assert cluster.ranks(describe).check() == "host0 127.0.1.1\nhost1 127.0.1.1\n"
        (route,) = cluster.run(0, "ip", "route").splitlines()
        assert route.startswith("10.77.0.0/24 dev eth0")
    assert (socket.gethostname(), Path("/etc/hosts").read_text()) == machine


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "exit_code", "text"),
    [
        (lambda: atexit.register(print, "at exit"), 0, "at exit"),
        (lambda: atexit.register(os.abort), -signal.SIGABRT, "Aborted"),
        (lambda: sys.exit(3), 3, ""),
        (lambda: 1 / 0, 1, "ZeroDivisionError"),
        (lambda: logging.getLogger("any").warning("logged"), 0, "logged"),
        (lambda: warnings.warn("shown", stacklevel=1), 0, "UserWarning: shown"),
    ],
)
@pytest.mark.filterwarnings("default:shown")
def test_a_fork_ends_like_an_interpreter(
    program: Callable[[], object], exit_code: int, text: str
) -> None:
    with tempfile.TemporaryDirectory() as directory, Cluster(1) as cluster:
        started = time.monotonic()
        job = cluster.start(0, program)
        assert job.wait() == [exit_code]
        assert text in job.output()
        (exit_time,) = job.exit_times()
        assert exit_time is not None
        assert started < exit_time < time.monotonic()
        assert Path(directory).exists()


@pytest.mark.slow
def test_teardown_excludes_exit_handlers_and_blocked_destructors() -> None:
    """The deadlines for failed ranks leave the teardown out, and must still see such delays."""

    def spin() -> None:
        deadline = time.monotonic() + 1
        while time.monotonic() < deadline:
            pass

    class Blocks:
        def __del__(self, sleep: Callable[[float], None] = time.sleep) -> None:
            sleep(1)

    def program() -> None:
        atexit.register(spin)
        vars(sys)["blocks"] = Blocks()

    with Cluster(1) as cluster:
        started = time.monotonic()
        job = cluster.start(0, program)
        job.check()
        (process,) = job.processes
        assert process.exit_time is not None
        assert 0 < process.teardown_seconds < process.exit_time - started - 2


@pytest.mark.slow
def test_a_fork_cannot_write_into_the_pipes_of_its_caller() -> None:
    reader, writer = os.pipe()
    with Cluster(1) as cluster:
        cluster.start(0, lambda: os.write(writer, b"noise")).check()
    os.close(writer)
    with os.fdopen(reader) as pipe:
        assert pipe.read() == ""


def test_nothing_is_left() -> None:
    with Cluster(2, delay_ms=1) as cluster:
        cluster.start(0, ["sh", "-c", "setsid sleep 600 &"]).check()
        (orphan,) = cluster.pids(0)
        assert traces(os.getpid())
    assert not is_running(orphan)
    assert traces(os.getpid()) == []


KILLED_RUN = """
import os, signal
from tests.support.hosts import Cluster
cluster = Cluster(1, delay_ms=1).__enter__()
job = cluster.start(0, ["sh", "-c", "echo READY; exec sleep 600"])
job.wait_for("READY")
print(os.getpid(), job.processes[0].pid, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_the_next_run_cleans_up_after_a_killed_one(pytestconfig: pytest.Config) -> None:
    killed = subprocess.run(
        [sys.executable, "-c", KILLED_RUN],
        cwd=pytestconfig.rootpath,
        stdout=subprocess.PIPE,
        timeout=60,
        check=False,
    )
    owner, orphan = map(int, killed.stdout.split())
    with Cluster(1):
        assert not is_running(orphan)
        assert traces(owner) == []
