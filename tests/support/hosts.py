"""Emulates several hosts on one machine, using network namespaces connected by a bridge.

This requires Linux, root, and iproute2. The bridge has its own namespace, so the machine's network
is not modified and concurrent test runs are isolated from each other.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

__all__ = ["INTERFACE", "Hosts", "enter", "hosts"]

INTERFACE = "eth0"  # The network interface of every host.
_CLONE_NEWNET = 0x40000000
_numbers = itertools.count()


class Hosts:
    """Emulated hosts and their switch. ``close()`` kills all processes that run on them.

    Args:
        count: The number of hosts.

    Raises:
        OSError, subprocess.CalledProcessError: If network namespaces cannot be created.
    """

    def __init__(self, count: int) -> None:
        for line in _run("ip netns list").splitlines():  # Clean up after killed test runs.
            owner = re.match(r"collectives-(\d+)-", line)
            if owner is not None and not Path(f"/proc/{owner[1]}").exists():
                _remove(line.split()[0])
        stem = f"collectives-{os.getpid()}-{next(_numbers)}"
        self.names = [f"{stem}-{host}" for host in range(count)]
        self.switch = f"{stem}-switch"
        try:
            self._make()
        except BaseException:
            self.close()
            raise

    def _make(self) -> None:
        _run(f"ip netns add {self.switch}")
        _run(f"ip -n {self.switch} link add bridge type bridge")
        _run(f"ip -n {self.switch} link set bridge up")
        for host, name in enumerate(self.names):
            port = f"port{host}"
            _run(f"ip netns add {name}")
            peer = f"peer name {port} netns {self.switch}"
            _run(f"ip link add {INTERFACE} netns {name} type veth {peer}")
            _run(f"ip -n {self.switch} link set {port} master bridge up")
            _run(f"ip -n {name} addr add {self.address(host)}/24 dev {INTERFACE}")
            _run(f"ip -n {name} link set {INTERFACE} up")
            _run(f"ip -n {name} link set lo up")

    def address(self, host: int) -> str:
        """Return the IP address of a host."""
        return f"10.77.0.{host + 1}"

    def cable(self, host: int, state: str, end: str = "switch") -> None:
        """Set the link of a host "up" or "down", at the "switch" or the "host" end."""
        ends = {"switch": (self.switch, f"port{host}"), "host": (self.names[host], INTERFACE)}
        _run("ip -n {} link set {} {}".format(*ends[end], state))

    def lose(self, host: int, share: float) -> None:
        """Randomly drop the given fraction of a host's incoming packets."""
        # This BPF program returns 2 (drop) if a random number is below the limit, else 0 (pass).
        program = f"4,32 0 0 4294963256,53 1 0 {int(share * 2**32)},6 0 0 2,6 0 0 0"
        where = f"tc -n {self.names[host]}"
        _run(f"{where} qdisc add dev {INTERFACE} clsact")
        _run(f"{where} filter add dev {INTERFACE} ingress bpf da bytecode", program)

    def close(self) -> None:
        for name in (*self.names, self.switch):
            _remove(name)


def enter(name: str) -> None:
    """Move this thread and its future children into the network namespace of a host."""
    with Path("/run/netns", name).open() as place:
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.setns(place.fileno(), _CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter {name}")


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    """Provide two emulated hosts, or skip the test if the machine does not support them."""
    if not sys.platform.startswith("linux") or os.geteuid() != 0 or not shutil.which("tc"):
        pytest.skip("emulated hosts require Linux, root and iproute2")
    try:
        made = Hosts(2)
    except subprocess.CalledProcessError as error:
        pytest.skip(f"no network namespaces here: {error.stderr}")
    yield made
    made.close()


def _remove(name: str) -> None:
    """Kill the processes in one of our namespaces and delete it."""
    with suppress(subprocess.CalledProcessError):  # The namespace may not exist.
        for process in _run(f"ip netns pids {name}").split():
            with suppress(ProcessLookupError):
                os.kill(int(process), signal.SIGKILL)
        _run(f"ip netns delete {name}")


def _run(command: str, *more: str) -> str:
    done = subprocess.run(
        [*command.split(), *more], capture_output=True, text=True, timeout=20, check=True
    )
    return done.stdout
