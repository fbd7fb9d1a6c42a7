"""The doctor must name the cause of a network problem, and its remedy must work."""

from __future__ import annotations

import os
import re
import runpy
import shlex
import sys
from collections.abc import Mapping

import pytest

from tests.support.hosts import MASTER_PORT, Cluster, Job

pytestmark = pytest.mark.hosts


def run_doctor(seconds: float) -> None:
    """Run ``python -m collectives doctor`` in this rank's process."""
    sys.argv = ["collectives", "doctor", f"--timeout={seconds}"]
    runpy.run_module("collectives", run_name="__main__")


def run(cluster: Cluster, env: Mapping[str, str] | None = None, seconds: float = 10) -> Job:
    def program() -> None:
        os.environ["LOCAL_RANK"] = os.environ["RANK"]  # Emulated hosts share their devices.
        run_doctor(seconds)

    job = cluster.ranks(program, env=env)
    assert None not in job.wait(), job.report()
    return job


def diagnose(cluster: Cluster, env: Mapping[str, str] | None = None) -> str:
    """Return the report in one line. Only rank 0 may print one, and its exit code must match."""
    job = run(cluster, env)
    report = " ".join(job.output(0).split())
    assert job.exit_codes()[0] == int("doctor: no problems" not in report), job.report()
    assert job.output().count("doctor:") == 1, job.report()
    return report


def suggested_variable(report: str) -> dict[str, str]:
    (interface,) = re.findall(r"set GLOO_SOCKET_IFNAME=(\w+)", report)
    return {"GLOO_SOCKET_IFNAME": interface}


def replace_firewalls(cluster: Cluster, ports: str, verdict: str = "drop") -> None:
    for node in range(cluster.size):
        cluster.run(node, "nft", "add table inet firewall; delete table inet firewall")
        cluster.firewall(node, ports, verdict=verdict)


@pytest.mark.slow
@pytest.mark.parametrize("ipv6", [False, True], ids=["IPv4", "IPv6"])
def test_healthy_nodes_show_their_addresses(ipv6: bool) -> None:
    with Cluster(3, ipv6=ipv6) as cluster:
        report = diagnose(cluster)
        assert "no problems" in report
        for node in range(cluster.size):
            assert f" {cluster.address(node)} 2 of 2 cpu " in report


@pytest.mark.slow
def test_single_node_shows_the_loopback_address() -> None:
    with Cluster(1) as cluster:
        report = cluster.ranks(lambda: run_doctor(10), 2).check()
        assert " ".join(report.split()).count(" 127.0.0.1 1 of 1 cpu ") == 2


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("own_address", "env", "cause"),
    [
        ("127.0.1.1", {}, "127.0.1.1, which gloo uses because the hostname resolves to it"),
        ("", {}, "127.0.0.1, which gloo uses because the hostname does not resolve"),
        (None, {"GLOO_SOCKET_IFNAME": "lo"}, "because GLOO_SOCKET_IFNAME selects lo"),
    ],
)
def test_loopback_address(own_address: str | None, env: dict[str, str], cause: str) -> None:
    with Cluster(2, own_address=own_address) as cluster:
        report = diagnose(cluster, env)
        assert "1 problem" in report
        assert cause in report
        assert "no problems" in diagnose(cluster, suggested_variable(report))


@pytest.mark.slow
def test_firewall_on_one_of_two_networks() -> None:
    with Cluster(2, interfaces=2) as cluster:
        for node in range(cluster.size):
            cluster.firewall(node, str(MASTER_PORT), interface="eth0")
        report = diagnose(cluster)
        assert "cannot reach eth0's address (no response)" in report
        assert "no problems" in diagnose(cluster, suggested_variable(report))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("verdict", "reason"), [("drop", "no response"), ("reject", "Connection refused")]
)
def test_firewall_that_admits_only_the_store(verdict: str, reason: str) -> None:
    with Cluster(2) as cluster:
        replace_firewalls(cluster, str(MASTER_PORT), verdict)
        report = diagnose(cluster)
        assert f"({reason}). gloo listens on a random port, which a firewall" in report
        assert f" {cluster.address(1)} 0 of 1 " in report

        (ports,) = re.findall(r"on ports (\d+-\d+)", report)
        replace_firewalls(cluster, f"{MASTER_PORT}, {ports}", verdict)
        assert "no problems" in diagnose(cluster)

        (command,) = re.findall(r"`(sysctl .*)`", report)
        for node in range(cluster.size):
            cluster.run(node, *shlex.split(command))
        replace_firewalls(cluster, f"{MASTER_PORT}, 40000-41000", verdict)
        assert "no problems" in diagnose(cluster)


@pytest.mark.slow
def test_firewall_and_loopback_address_are_both_reported() -> None:
    with Cluster(2, own_address="127.0.1.1") as cluster:
        replace_firewalls(cluster, str(MASTER_PORT), "reject")
        report = diagnose(cluster)
        assert "2 problems" in report
        assert "points to a firewall" in report


@pytest.mark.slow
def test_firewall_that_blocks_the_store() -> None:
    with Cluster(2) as cluster:
        cluster.firewall(0, "22")
        job = run(cluster, seconds=2)
        assert job.exit_codes() == [1, 0]
        assert "open MASTER_PORT for TCP connections" in " ".join(job.output(0).split())
        assert f"port {MASTER_PORT} (no response)" in " ".join(job.output(1).split())


@pytest.mark.slow
def test_mixed_address_families() -> None:
    with Cluster(2, ipv6=True) as cluster:
        cluster.run(1, "ip", "address", "add", "10.78.0.2/24", "dev", "eth0")
        report = diagnose(cluster, {"GLOO_SOCKET_IFNAME": "eth0"})
        assert "gloo cannot mix IPv4 and IPv6" in report


@pytest.mark.slow
@pytest.mark.accelerator
def test_nccl_job_with_a_loopback_hostname_only_warns() -> None:
    with Cluster(2, own_address="127.0.1.1") as cluster:
        report = diagnose(cluster)
        assert "no problems on GPUs warning a gloo process group would use 127.0.1.1" in report
        assert suggested_variable(report) == {"GLOO_SOCKET_IFNAME": "eth0"}
        assert f" {cluster.address(1)} 1 of 1 cuda:1 " in report


@pytest.mark.slow
@pytest.mark.accelerator
def test_nccl_job_shows_the_address_that_replaces_a_stale_variable() -> None:
    with Cluster(2, interfaces=2) as cluster:
        for node in range(cluster.size):
            cluster.firewall(node, str(MASTER_PORT), interface="eth0")
        report = diagnose(cluster, {"GLOO_SOCKET_IFNAME": "eth0", "NCCL_SOCKET_IFNAME": "eth1"})
        assert f" {cluster.address(1, 1)} 1 of 1 cuda:1 " in report


@pytest.mark.slow
@pytest.mark.accelerator
def test_nccl_job_behind_a_firewall() -> None:
    with Cluster(2) as cluster:
        replace_firewalls(cluster, str(MASTER_PORT))
        assert "which a firewall is probably blocking" in diagnose(cluster)
