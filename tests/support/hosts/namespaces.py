"""Creates, enters and deletes named network namespaces."""

from __future__ import annotations

import ctypes
import functools
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

_NAMESPACES = Path("/run/netns")
_OWNER = re.compile(r"collectives-hosts-(\d+)-")  # Captures the creator's PID.
_numbers = itertools.count()

_CLONE_NEWNS = 0x00020000
_CLONE_NEWUTS = 0x04000000
_CLONE_NEWNET = 0x40000000
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_PRIVATE = 0x40000


def run(*command: object, stdin: str = "") -> str:
    """Run a tool and return its output. Raise ``RuntimeError`` if it fails."""
    arguments = [str(argument) for argument in command]
    result = subprocess.run(
        arguments,
        input=stdin,
        env=tool_environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(arguments)}: {result.stderr.strip()}")
    return result.stdout


def tool_environment() -> dict[str, str]:
    """Return the environment without the CUDA emulator preloaded, as the tools don't need it."""
    return {name: value for name, value in os.environ.items() if name != "LD_PRELOAD"}


class Namespace:
    """A network namespace, which exists from :meth:`create` until :meth:`delete`."""

    def __init__(self, name: str) -> None:
        self.name = name

    def create(self) -> None:
        run("ip", "netns", "add", self.name)
        self.ip("link set lo up")

    def delete(self) -> None:
        """Kill the processes in this namespace and delete it, if it exists."""
        if (_NAMESPACES / self.name).exists():
            self.kill_processes()
            run("ip", "netns", "delete", self.name)

    def run(self, *command: object, stdin: str = "") -> str:
        return run("ip", "netns", "exec", self.name, *command, stdin=stdin)

    def ip(self, arguments: str) -> None:
        run("ip", "-netns", self.name, *arguments.split())

    def pids(self) -> list[int]:
        return [int(pid) for pid in run("ip", "netns", "pids", self.name).split()]

    def kill_processes(self) -> None:
        while pids := self.pids():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.02)

    def enter(self, files: Mapping[str, Path]) -> None:
        """Move this process into the namespace, and give it a private hostname and mounts.

        Args:
            files: Maps a path such as ``/etc/hosts`` to the file that this process should see at
                that path.
        """
        with (_NAMESPACES / self.name).open() as namespace:
            _call_libc("setns", namespace.fileno(), _CLONE_NEWNET)
        _call_libc("unshare", _CLONE_NEWNS | _CLONE_NEWUTS)
        # Otherwise, the following mounts would propagate to the rest of the machine.
        _call_libc("mount", None, b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None)
        for target, source in files.items():
            _call_libc(
                "mount", bytes(source), target.encode(), None, ctypes.c_ulong(_MS_BIND), None
            )


def new_prefix() -> str:
    """Return a unique name prefix for namespaces and directories that includes our PID."""
    return f"collectives-hosts-{os.getpid()}-{next(_numbers)}-"


def remove_leftovers() -> None:
    """Remove any processes, namespaces and directories left behind by runs that were killed."""
    for path in _NAMESPACES.glob("*"):
        if _is_leftover(path):
            with suppress(RuntimeError):  # A concurrent run may also be removing it.
                Namespace(path.name).delete()
    for path in Path(tempfile.gettempdir()).iterdir():
        if _is_leftover(path):
            shutil.rmtree(path, ignore_errors=True)


@functools.cache
def missing_requirement() -> str | None:
    """Return the reason this machine can't emulate nodes, or ``None`` if it can."""
    needs = "the emulated nodes need"
    if not Path("/proc/self/ns/net").exists():
        return f"{needs} Linux with network namespaces, but this is {sys.platform}"
    if os.geteuid() != 0:
        return f"{needs} root"
    for tool, package in {"ip": "iproute2", "tc": "iproute2", "nft": "nftables"}.items():
        if shutil.which(tool) is None:
            return f"{needs} {package}, but `{tool}` is not on the PATH"
    if not Path("/dev/net/tun").exists():
        return f"{needs} /dev/net/tun"
    # Try it for real, since root in a container may be missing capabilities and the kernel may be
    # missing modules.
    probe = Namespace(f"{new_prefix()}probe")
    try:
        probe.create()
        probe.ip("link add name switch type bridge")
        probe.ip("link add name first type veth peer name second")
        probe.ip("tuntap add mode tap name tap")
        probe.run("nft", "add table inet probe")
    except RuntimeError as error:
        return f"{needs} network namespaces with bridges, veth, tap and nftables ({error})"
    finally:
        probe.delete()
    return None


def _is_leftover(path: Path) -> bool:
    owner = _OWNER.match(path.name)
    return owner is not None and not Path("/proc", owner[1]).exists()


def _call_libc(function: str, *arguments: object) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if getattr(libc, function)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{function}: {os.strerror(number)}")
