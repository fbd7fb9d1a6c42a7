"""A cluster of emulated nodes, with methods to launch jobs and inject network faults."""

from __future__ import annotations

import math
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from .namespaces import (
    Namespace,
    missing_requirement,
    new_prefix,
    remove_leftovers,
    tool_environment,
)
from .processes import Job, Process, exit_with_parent, open_descriptors

MASTER_PORT = 29500

Arguments = Sequence[str | Path]
Program = Arguments | Callable[[], object]
Variables = Mapping[str, object]

_ROOT = Path(__file__).parents[3]
_INPUT_HOOK = "{ type filter hook input priority 0; }"
# These variables describe the machine or job that the tests are running in, so the emulated nodes
# must not inherit them.
_FOREIGN_VARIABLES = (
    *("RANK", "WORLD_SIZE", "LOCAL_", "NODE_RANK", "GROUP_", "MASTER_", "TORCHELASTIC_", "PET_"),
    *("SLURM_", "OMPI_", "PMI", "MPI_", "KUBERNETES_", "GLOO_SOCKET_", "NCCL_SOCKET_"),
)


class Cluster:
    """A context manager that creates emulated nodes named host0, host1 and so on.

    Exiting the block kills the nodes' processes and deletes :attr:`directory`, which contains their
    output.

    Args:
        size: The number of nodes.
        interfaces: The number of network interfaces per node. Each one (eth0, eth1 and so on) is
            connected to a separate switch.
        ipv6: Whether the interfaces have only IPv6 addresses.
        own_address: The address that each node resolves its own hostname to, such as
            ``"127.0.1.1"``. Pass an empty string to make the lookup fail. Defaults to eth0's
            address.
        delay_ms: The one-way delay between any two nodes. If ``None``, the kernel handles the links
            directly and :meth:`set_delay` isn't available.
    """

    directory: Path

    def __init__(
        self,
        size: int = 2,
        *,
        interfaces: int = 1,
        ipv6: bool = False,
        own_address: str | None = None,
        delay_ms: float | None = None,
    ) -> None:
        self.size = size
        self.interfaces = interfaces
        self.ipv6 = ipv6
        self.master_port = MASTER_PORT
        self._own_address = own_address
        self._delay_ms = delay_ms
        self._prefix = new_prefix()
        self._switch = Namespace(f"{self._prefix}switch")
        self._nodes = [Namespace(f"{self._prefix}{node}") for node in range(size)]
        self._delay_lines: list[_DelayLine] = []
        self._processes: list[Process] = []
        self._cleanup = ExitStack()
        self._foreign_descriptors: set[int] = set()

    def __enter__(self) -> Cluster:
        self._foreign_descriptors = open_descriptors()
        try:
            self._build()
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        with self._cleanup:
            for process in self._processes:  # Some may not have entered their namespace yet.
                process.send_signal(signal.SIGKILL)
            for process in self._processes:
                process.wait()

    def address(self, node: int, interface: int = 0) -> str:
        """Return the IP address of a node."""
        if self.ipv6:
            return f"fd77:{interface + 1}::{node + 1}"
        return f"10.77.{interface}.{node + 1}"

    def run(self, node: int, *command: object) -> str:
        """Run a network tool such as ``ss`` or ``sysctl`` on a node, and return its output."""
        return self._nodes[node].run(*command)

    def pids(self, node: int) -> list[int]:
        """Return the IDs of the processes on a node."""
        return self._nodes[node].pids()

    # ---- launching -------------------------------------------------------------------------------

    def start(self, node: int, program: Program, env: Variables | None = None) -> Job:
        """Run a command or a function on a node. The working directory is :attr:`directory`."""
        return Job([self._start(node, program, env or {})])

    def torchrun(
        self,
        arguments: Arguments,
        ranks_per_node: int = 1,
        env: Variables | None = None,
        options: Sequence[str] | None = None,
    ) -> Job:
        """Run torchrun on every node. ``options`` overrides the static rendezvous options."""
        launcher = [sys.executable, "-m", "torch.distributed.run"]
        sizes = [f"--nnodes={self.size}", f"--nproc-per-node={ranks_per_node}"]
        processes = []
        for node in range(self.size):
            rendezvous = options or [f"--node-rank={node}", f"--master-addr={self.address(0)}"]
            command = [*launcher, *sizes, *rendezvous, *arguments]
            processes.append(self._start(node, command, env or {}))
        return Job(processes)

    def lightning(self, arguments: Program, env: Variables | None = None) -> Job:
        """Start one process per node, like running ``Trainer(num_nodes=...)`` with no launcher."""
        processes = []
        for node in range(self.size):
            variables = {**self._master(), "NODE_RANK": node, **(env or {})}
            processes.append(self._start(node, _in_python(arguments), variables))
        return Job(processes)

    def ranks(
        self,
        program: Program,
        ranks_per_node: int = 1,
        env: Variables | None = None,
        slurm: bool = False,
        *,
        world_size: int | None = None,
        max_files: int | None = None,
        quick_exit: bool = False,
    ) -> Job:
        """Start every rank directly, like srun. If one fails, there's no launcher to kill the rest.

        Args:
            program: A function, or the arguments for Python.
            ranks_per_node: The number of ranks on each node.
            env: Additional environment variables.
            slurm: Whether to set SLURM's variables instead of ``RANK``, ``WORLD_SIZE`` and
                ``LOCAL_RANK``.
            world_size: The total number of ranks, if the last node isn't full. For example, 33
                ranks with ``ranks_per_node=8`` leave a single rank on the fifth node.
            max_files: Each rank's limit on open files, like ``ulimit -n``.
            quick_exit: Whether a function's process exits right after its exit handlers, without
                running destructors or unloading modules. This saves time in a large job.
        """
        if world_size is None:
            world_size = self.size * ranks_per_node
        if math.ceil(world_size / ranks_per_node) != self.size:
            raise ValueError(
                f"{world_size} ranks with {ranks_per_node} per node don't match {self.size} nodes"
            )
        processes = []
        for rank in range(world_size):
            node, local_rank = divmod(rank, ranks_per_node)
            place: Variables = {"RANK": rank, "WORLD_SIZE": world_size, "LOCAL_RANK": local_rank}
            if slurm:
                place = {
                    "SLURM_JOB_ID": 1,
                    "SLURM_JOB_NAME": "test",
                    "SLURM_NNODES": self.size,
                    "SLURM_NTASKS": world_size,
                    "SLURM_NTASKS_PER_NODE": ranks_per_node,
                    "SLURM_NODEID": node,
                    "SLURM_PROCID": rank,
                    "SLURM_LOCALID": local_rank,
                }
            variables = {**self._master(), **place, **(env or {})}
            process = self._start(
                node, _in_python(program), variables, max_files=max_files, quick_exit=quick_exit
            )
            processes.append(process)
        return Job(processes)

    # ---- faults ----------------------------------------------------------------------------------

    def set_delay(self, milliseconds: float) -> None:
        """Set the one-way delay between any two nodes."""
        if self._delay_ms is None:
            raise RuntimeError("set_delay needs a Cluster with delay_ms=, which may be 0")
        for line in self._delay_lines:
            line.set_delay(milliseconds)

    def set_bandwidth(self, megabits: float) -> None:
        """Limit each interface's outgoing bandwidth, in Mbit/s."""
        limit = f"root tbf rate {megabits}mbit burst 128k limit 32m".split()
        for node in self._nodes:
            for interface in range(self.interfaces):
                node.run("tc", "qdisc", "replace", "dev", f"eth{interface}", *limit)

    def set_loss(self, percent: float) -> None:
        """Randomly drop this percentage of all packets."""
        for node in range(self.size):
            self._drop(node, f"numgen random mod 10000 < {round(100 * percent)}")

    def partition(self, first: int, second: int) -> None:
        """Silently drop all packets between two nodes."""
        family = "ip6" if self.ipv6 else "ip"
        for interface in range(self.interfaces):
            self._drop(first, f"{family} saddr {self.address(second, interface)}")
            self._drop(second, f"{family} saddr {self.address(first, interface)}")

    def disconnect(self, node: int) -> None:
        """Silently drop all packets to and from a node, while leaving it running."""
        for other in range(self.size):
            if other != node:
                self.partition(node, other)

    def power_off(self, node: int) -> None:
        """Kill a node's processes without letting a FIN or RST reach its peers."""
        self.disconnect(node)
        self._nodes[node].kill_processes()

    def heal(self) -> None:
        """Undo :meth:`set_loss`, :meth:`partition` and :meth:`disconnect`."""
        for node in self._nodes:
            node.run("nft", "flush chain inet faults input")

    def firewall(
        self, node: int, ports: str, interface: str = "eth*", verdict: str = "drop"
    ) -> None:
        """Only allow new TCP connections to ``ports``, e.g. ``"29500, 40000-40100"``."""
        is_new = f'iifname "{interface}" tcp flags & (syn|ack) == syn'
        rules = [
            "add table inet firewall",
            f"add chain inet firewall input {_INPUT_HOOK}",
            f"add rule inet firewall input {is_new} tcp dport != {{ {ports} }} {verdict}",
        ]
        self._nodes[node].run("nft", "; ".join(rules))

    def _drop(self, node: int, match: str) -> None:
        """Drop packets on arrival, so that the sender's kernel doesn't report an error."""
        # Let IPv6 neighbor discovery through, like ARP. Otherwise the sender would get "No route to
        # host".
        is_data = 'iifname "eth*" meta l4proto != ipv6-icmp'
        self.run(node, "nft", f"add rule inet faults input {is_data} {match} drop")

    # ---- building --------------------------------------------------------------------------------

    def _create_directory(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix=self._prefix))
        self._cleanup.callback(shutil.rmtree, self.directory)

    def _build(self) -> None:
        if reason := missing_requirement():
            raise RuntimeError(reason)
        remove_leftovers()
        self._create_directory()
        for namespace in (self._switch, *self._nodes):
            self._cleanup.callback(namespace.delete)
            namespace.create()
        for interface in range(self.interfaces):
            self._switch.ip(f"link add name switch{interface} up type bridge")
        # Disable DNS, so that lookups of names missing from /etc/hosts fail immediately.
        (self.directory / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        for node in range(self.size):
            self._write_hosts_file(node)
            self.run(
                node, "nft", f"add table inet faults; add chain inet faults input {_INPUT_HOOK}"
            )
            for interface in range(self.interfaces):
                self._plug_in(node, interface)

    def _write_hosts_file(self, node: int) -> None:
        lines = ["127.0.0.1 localhost\n", "::1 localhost\n"]
        for other in range(self.size):
            address = self.address(other)
            if other == node and self._own_address is not None:
                address = self._own_address
            if address:
                lines.append(f"{address} host{other}\n")
            if not self.ipv6:
                # TCPStore warns about every connection whose IPv4-mapped address has no name.
                lines.append(f"::ffff:{self.address(other)} host{other}-mapped\n")
        (self.directory / f"hosts{node}").write_text("".join(lines))

    def _plug_in(self, node: int, interface: int) -> None:
        namespace = self._nodes[node]
        name = f"eth{interface}"
        port = f"h{node}e{interface}"
        if self._delay_ms is None:
            mtu = 1500
            self._switch.ip(f"link add name {port} type veth peer name new")
        else:
            mtu = 64000  # The delay line is written in Python and has a high per-frame cost.
            line = _DelayLine(self._switch, host_end="new", switch_end=port)
            self._cleanup.callback(line.close)
            self._delay_lines.append(line)
            line.set_delay(self._delay_ms)  # This also waits until the devices exist.
        self._switch.ip(f"link set new netns {namespace.name} name {name}")
        self._switch.ip(f"link set {port} mtu {mtu} master switch{interface} up")
        namespace.ip(f"link set {name} mtu {mtu} txqueuelen 10000 addrgenmode none")
        suffix = "/64 nodad" if self.ipv6 else "/24"
        namespace.ip(f"address add dev {name} {self.address(node, interface)}{suffix}")
        namespace.ip(f"link set {name} up")

    # ---- processes -------------------------------------------------------------------------------

    def _master(self) -> Variables:
        return {"MASTER_ADDR": self.address(0), "MASTER_PORT": self.master_port}

    def _start(
        self,
        node: int,
        program: Program,
        variables: Variables,
        *,
        max_files: int | None = None,
        quick_exit: bool = False,
    ) -> Process:
        process = Process(
            main=partial(self._run_on_node, node, program, variables, max_files),
            log=self.directory / f"{len(self._processes)}.log",
            foreign_descriptors=self._foreign_descriptors,
            quick_exit=quick_exit,
        )
        self._processes.append(process)
        return process

    def _run_on_node(
        self, node: int, program: Program, variables: Variables, max_files: int | None
    ) -> None:
        self._enter_node(node)
        os.chdir(self.directory)
        _set_environment(variables)
        if callable(program):
            # The files that a fork inherits don't count, since a new process wouldn't have them.
            _limit_open_files(max_files, inherited=len(open_descriptors()))
            program()
        else:
            _limit_open_files(max_files, inherited=0)
            os.execvp(program[0], [str(argument) for argument in program])

    def _enter_node(self, node: int) -> None:
        files = {
            "/etc/hosts": self.directory / f"hosts{node}",
            "/etc/nsswitch.conf": self.directory / "nsswitch.conf",
        }
        self._nodes[node].enter(files)
        socket.sethostname(f"host{node}")


class LocalHost(Cluster):
    """A single node that is simply this machine, so it doesn't need root.

    It can launch jobs like any cluster, but it has no separate network to slow down or break.
    """

    def __init__(self) -> None:
        super().__init__(1)

    def address(self, node: int, interface: int = 0) -> str:
        del node, interface
        return "127.0.0.1"

    def _build(self) -> None:
        self._create_directory()
        self._cleanup.callback(self._kill_descendants)
        self.master_port = _free_port()

    def _kill_descendants(self) -> None:
        for process in self._processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

    def _enter_node(self, node: int) -> None:
        del node
        exit_with_parent()  # Without a namespace, a later run couldn't find leftover processes.


class _DelayLine:
    """A ``delay_line.py`` subprocess that delays the traffic on one link."""

    def __init__(self, switch: Namespace, *, host_end: str, switch_end: str) -> None:
        script = Path(__file__).with_name("delay_line.py")
        python = [sys.executable, "-I", "-S"]
        self._process = subprocess.Popen(
            ["ip", "netns", "exec", switch.name, *python, str(script), host_end, switch_end],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=tool_environment(),
            bufsize=0,
        )

    def set_delay(self, milliseconds: float) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{milliseconds}\n".encode())
        if not self._process.stdout.readline():
            raise RuntimeError("a delay line process exited")

    def close(self) -> None:
        with self._process:  # This closes the pipes and waits.
            self._process.kill()


def _in_python(program: Program) -> Program:
    if callable(program):
        return program
    return [sys.executable, *program]


def _free_port() -> int:
    """Return an unused port below the range that the kernel assigns to gloo's sockets."""
    for port in range(20_000 + os.getpid() % 9_000, 32_000):
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("", port))
            return port
    raise RuntimeError("could not find a free port for the store")


def _limit_open_files(max_files: int | None, inherited: int) -> None:
    if max_files is not None:
        limit = max_files + inherited
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))


def _set_environment(variables: Variables) -> None:
    for name in list(os.environ):
        if name.startswith(_FOREIGN_VARIABLES):
            del os.environ[name]
    search_path = [str(_ROOT), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, search_path))
    os.environ["PYTHONUNBUFFERED"] = "1"
    os.environ["OMP_NUM_THREADS"] = "1"
    for name, value in variables.items():
        os.environ[name] = str(value)
