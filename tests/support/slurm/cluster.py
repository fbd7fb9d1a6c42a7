"""Starts the cluster, submits jobs and monitors them."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from tests.support.hosts.namespaces import new_prefix, remove_leftovers, run

_HERE = Path(__file__).resolve().parent
_ROOT = _HERE.parents[2]
_PACKAGES = _ROOT / "build" / "slurm"
_NOBODY = 65534
_TIMEOUT = 400  # In seconds. Four ranks take about half a minute to start on two idle cores.
_NAMESPACES = ("--mount", "--net", "--uts", "--ipc")
_UNSHARE = ("unshare", *_NAMESPACES, "--pid", "--kill-child", "--mount-proc")
_HOSTS = """\
127.0.0.1 localhost
10.77.0.254 login
10.77.0.1 node01
10.77.0.2 node02
"""


class Cluster:
    """A context manager that creates the nodes login, node01 and node02.

    Args:
        signals_children: Whether SLURM's signals also reach a task's child processes, as they do on
            clusters without cgroups.

    Attributes:
        home: The working directory for all commands and jobs. It's deleted when the block exits.
    """

    def __init__(self, *, signals_children: bool = False) -> None:
        self._signals_children = signals_children
        self._folder = Path(tempfile.gettempdir(), f"{new_prefix()}slurm")
        self.home = self._folder / "home"
        self._environment = {
            "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin",
            "PYTHONPATH": str(_ROOT),
            "PYTHONUNBUFFERED": "1",
            "SLURM_CONF": str(self._folder / "slurm.conf"),
            "HOME": str(self.home),
            "SHELL": "/bin/bash",
            "OMP_NUM_THREADS": "1",
            "CUDA_VISIBLE_DEVICES": "-1",
        }
        self._cleanup = ExitStack()
        self._pid = 0

    def __enter__(self) -> Cluster:
        _check_requirements()
        _unpack_packages()
        remove_leftovers()
        with ExitStack() as cleanup:
            self._folder.mkdir()
            cleanup.callback(shutil.rmtree, self._folder)
            self._write_configuration()
            boot = cleanup.enter_context(self._boot())  # On exit, closes the pipes and waits.
            self._pid = boot.pid
            assert boot.stdout is not None
            has_booted = boot.stdout.readline() == b"ready\n"
            if not (has_booted and _wait_until(self.is_idle, seconds=120)):
                logs = "".join(log.read_text() for log in self._folder.glob("*.log"))
                raise RuntimeError(f"SLURM did not start:\n{logs}")
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def write(self, name: str, text: str) -> None:
        """Save a file in :attr:`home`."""
        path = self.home / name
        path.write_text(text)
        os.chown(path, _NOBODY, _NOBODY)

    def run(self, command: str, *, as_root: bool = False) -> str:
        """Run a shell command on the login node and return its output. Raise if it fails."""
        user = 0 if as_root else _NOBODY
        arguments = ["nsenter", f"--target={self._pid}", *_NAMESPACES]
        arguments += [f"--pid=/proc/{self._pid}/ns/pid_for_children"]
        arguments += [f"--setuid={user}", f"--setgid={user}"]
        arguments += ["env", f"--chdir={self.home}"]
        arguments += ["timeout", "--kill-after=5", str(_TIMEOUT)]
        result = subprocess.run(
            [*arguments, "bash", "-c", command],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        if result.returncode != 0:
            raise RuntimeError(f"`{command}` exited with {result.returncode}:\n{result.stdout}")
        return result.stdout

    def submit(self, script: str) -> Job:
        """Submit a batch script with no extra options."""
        self.write("job.sh", script)
        self.run("sbatch job.sh")
        return self.latest_job()

    def latest_job(self) -> Job:
        """Return the most recently submitted job."""
        numbers = self.run("squeue --noheader --states=all --format=%i").split()
        return Job(self, max(map(int, numbers)))

    def is_idle(self) -> bool:
        """Return whether there are no running or pending jobs and both nodes are free."""
        jobs = self.run("squeue --noheader")
        nodes = self.run("sinfo --noheader --format='%D %t'")
        return not jobs and nodes == "2 idle\n"

    def _write_configuration(self) -> None:
        self._folder.chmod(0o755)
        self.home.mkdir()
        os.chown(self.home, _NOBODY, _NOBODY)
        files = {
            "slurm.conf": (_HERE / "slurm.conf").read_text().format(folder=self._folder),
            "cgroup.conf": "CgroupPlugin=cgroup/v1\n",  # Unlike v2, v1 does nothing when unused.
            # Without this flag, SLURM would expose the machine's real GPUs to the jobs.
            "gres.conf": "Name=gpu File=/run/gpu[0-1] Flags=no_gpu_env\n",
            "hosts": _HOSTS,
        }
        for name, text in files.items():
            (self._folder / name).write_text(text)

    def _boot(self) -> subprocess.Popen[bytes]:
        preload = ""
        if not self._signals_children:
            preload = str(self._folder / "only_tasks.so")
            run("cc", "-shared", "-fPIC", "-o", preload, _HERE / "only_tasks.c")
        needed = (sys.base_prefix, sys.prefix, _ROOT, self._folder)
        # The environment may refer to its Python through a link, as it does with pyenv's aliases.
        folders = sorted({sys.base_prefix, *map(os.path.realpath, needed)})
        with (self._folder / "boot.log").open("w") as log:
            return subprocess.Popen(
                [*_UNSHARE, "bash", _HERE / "boot.sh", _PACKAGES, preload, *folders],
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )


class Job:
    """A batch job, including any restarts. It must be the only job running on the cluster."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self._cluster = cluster
        self.number = number

    def output(self) -> str:
        """Return what the job has written to its sbatch or submitit logs so far."""
        home = self._cluster.home
        logs = [*home.glob(f"slurm-{self.number}.out"), *home.glob(f"*/{self.number}_*_log.*")]
        return "".join(log.read_text(errors="replace") for log in sorted(logs))

    def describe(self) -> dict[str, str]:
        """Return the job's SLURM fields, such as ``JobState`` and ``Restarts``."""
        text = self._cluster.run(f"scontrol show job {self.number}")
        return dict(re.findall(r"(\w+)=(\S*)", text))

    def wait_for(self, text: str, count: int) -> None:
        """Wait until the job has printed ``text`` at least ``count`` times, or fail the test."""
        _wait_until(lambda: self.output().count(text) >= count or self._cluster.is_idle())
        assert self.output().count(text) >= count, self.output()

    def check(self, state: str = "COMPLETED") -> str:
        """Assert that the job ends in this state and frees its nodes, and return its output."""
        assert _wait_until(self._cluster.is_idle), f"the job did not finish:\n{self.output()}"
        actual = self.describe()["JobState"]
        assert actual == state, f"the job finished in state {actual}:\n{self.output()}"
        return self.output()


def _check_requirements() -> None:
    """If this machine can't run the cluster, raise a ``RuntimeError`` explaining why."""
    needs = "the SLURM tests need"
    tools = {"apt-get": "Debian's packages", "unshare": "util-linux", "cc": "a C compiler"}
    for tool, requirement in tools.items():
        if shutil.which(tool) is None:
            raise RuntimeError(f"{needs} {requirement}, but `{tool}` is not on the PATH")
    if os.geteuid() != 0:
        raise RuntimeError(f"{needs} root")
    try:
        run(*_UNSHARE, "true")
    except RuntimeError as error:
        raise RuntimeError(f"{needs} namespaces, as in a privileged container ({error})") from None


def _unpack_packages() -> None:
    if (_PACKAGES / "unpacked").exists():
        return
    result = subprocess.run(["bash", _HERE / "unpack.sh", _PACKAGES], timeout=600, check=False)
    if result.returncode != 0:
        raise RuntimeError("could not download and unpack SLURM's packages; see the output above")


def _wait_until(condition: Callable[[], bool], seconds: float = _TIMEOUT) -> bool:
    """Wait for the condition to become true, and return whether it did before the timeout."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.5)
    return True
