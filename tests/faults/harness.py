"""Plays faults on real processes, and says what is not as expected.

One process imports everything and stays without threads; the ranks of all faults are forked from
it, signalled, listened to through a pipe, and ended if they do not end by themselves.
"""

from __future__ import annotations

import atexit
import faulthandler
import gc
import json
import os
import select
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

import torch
from torch.distributed import TCPStore  # type: ignore[attr-defined]  # documented, but not listed

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring

DEADLINE = 4.0  # seconds that each exchange may take
STALL = 0.5  # from here on the watchdog looks why
SLACK = 2.5  # on top of every limit, for machines that are busy
JOIN_TIMEOUT = 6.0  # of process groups
STORE = -1  # the process that hosts the store where no rank does
_AT_A_TIME = 2


@dataclass(frozen=True)
class Expected:
    """What one process must see."""

    errors: tuple[type[BaseException], ...] = ()  # it raises one of these; none: no error at all
    within: float = 0.0  # seconds after the fault
    says: tuple[str, ...] = ()  # parts of the error's text
    code: int | None = None  # how it ends; None: as Python does after that error, or without one
    threads: bool = False  # whether threads may live until the very end of the process


@dataclass(frozen=True, eq=False)
class Fault:
    """What goes wrong, and what every process must then see."""

    name: str
    program: Callable[[Player], object]  # what every process runs
    expected: Expected = field(default_factory=Expected)  # of every process,
    but: Mapping[int, Expected | None] = field(default_factory=dict)  # except these; None: it dies
    size: int = 4
    store: Literal["rank 0", "outside"] = "rank 0"  # who hosts it; outside: as torchrun's agent
    over: tuple[str, ...] = ("same host", "gloo")  # where messages travel
    limit: float = 40.0  # seconds until what still runs is killed

    @property
    def judged(self) -> dict[int, Expected]:
        found = {number: self.but.get(number, self.expected) for number in range(self.size)}
        return {number: expected for number, expected in found.items() if expected is not None}


@dataclass
class Player:
    """One process of a fault, and the training loop that it runs."""

    fault: Fault
    number: int
    folder: Path
    events: int
    adapter: RawDDPAdapter = field(default_factory=RawDDPAdapter)
    step: int = 0
    shape: tuple[int, ...] = (64,)

    def tell(self, kind: str, **details: object) -> None:
        event = {"by": self.number, "at": time.monotonic(), "kind": kind, **details}
        os.write(self.events, json.dumps(event).encode() + b"\n")

    def send_signal(self, to: int, what: int, then: int = 0, after: float = 0.0) -> None:
        """Let the director signal a process, and once more ``after`` seconds; it is the fault."""
        self.tell("signal", to=to, what=what, then=then, after=after)

    @contextmanager
    def joined(self, rank: int | None = None, size: int | None = None) -> Iterator[None]:
        """Be a rank of a process group, and have an Exchange over it."""
        rank = self.number if rank is None else rank
        os.environ.update(RANK=str(rank), WORLD_SIZE=str(size or self.fault.size))
        self.adapter = RawDDPAdapter(timeout=JOIN_TIMEOUT)
        with self.adapter:
            self.exchange = self.another()
            yield

    def another(self, topology: Any = Ring, name: str = "kv") -> Exchange:
        return Exchange(topology, self.adapter, name=name, timeout=DEADLINE)

    def wait_for(self, *names: str) -> None:
        """Wait until files of other processes are in the folder that they share."""
        while not all((self.folder / name).exists() for name in names):
            time.sleep(0.01)

    def payload(self, dtype: torch.dtype = torch.float32) -> list[torch.Tensor]:
        """Return what goes to the left and to the right at this step."""
        values = (_value(self.step, self.exchange.rank, side) for side in (0, 1))
        return [torch.full(self.shape, value, dtype=dtype) for value in values]

    def both_ways(self, over: Exchange | None = None, dtype: torch.dtype = torch.float32) -> None:
        """Exchange with both neighbors, and tell of values that they did not send."""
        left, right = self.payload(dtype)
        got = (over or self.exchange).exchange(to_left=left, to_right=right)
        rank, size = self.exchange.rank, self.exchange.size
        for data, peer, side in ((got.from_left, rank - 1, 1), (got.from_right, rank + 1, 0)):
            if not bool((data == _value(self.step, peer % size, side)).all()):
                self.tell("wrong data")


def _value(step: int, rank: int, side: int) -> int:
    return step * 100 + rank * 10 + side


# ---- the director --------------------------------------------------------------------------------


@dataclass
class Run:
    """One fault that is being played."""

    fault: Fault
    over: str
    folder: Path
    began: float = field(default_factory=time.monotonic)
    pids: dict[int, int] = field(default_factory=dict)
    ended: dict[int, int] = field(default_factory=dict)
    events: list[dict[str, Any]] = field(default_factory=list)
    due: list[tuple[float, int, int]] = field(default_factory=list)
    unread: bytes = b""

    def __post_init__(self) -> None:
        self.read_end, self.write_end = os.pipe()

    def start(self) -> Callable[[], None] | None:
        """Fork the processes; return what to run in each of them, and None here."""
        address = {"MASTER_ADDR": "127.0.0.1"}
        if self.fault.store == "outside":
            if part := self._fork(STORE, _host_store, {}):
                return part
            while not any(event["kind"] == "port" for event in self.events):
                self.listen()
            port = next(event["port"] for event in self.events if event["kind"] == "port")
            address |= {"MASTER_PORT": str(port), "TORCHELASTIC_USE_AGENT_STORE": "True"}
        else:
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", 0))
                address["MASTER_PORT"] = str(probe.getsockname()[1])
        for number in range(self.fault.size):
            if part := self._fork(number, self.fault.program, address):
                return part
        return None

    def _fork(
        self, number: int, program: Callable[[Player], object], address: dict[str, str]
    ) -> Callable[[], None] | None:
        if pid := os.fork():
            self.pids[number] = pid
            return None
        log = os.open(self.folder / f"{number}.log", os.O_WRONLY | os.O_CREAT)
        os.dup2(log, sys.stdout.fileno())
        os.dup2(log, sys.stderr.fileno())
        faulthandler.register(signal.SIGUSR1, all_threads=True)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        os.environ.update(address, COLLECTIVES_SAME_HOST="off" if self.over == "gloo" else "on")
        player = Player(self.fault, number, self.folder, self.write_end)

        def part() -> None:
            atexit.register(_tell_what_is_left, player)  # the first to register is the last to run
            try:
                program(player)
            except BaseException as error:
                classes = [kind.__name__ for kind in type(error).__mro__]
                player.tell("error", classes=classes, text=str(error)[:3000])
                raise

        return part

    def listen(self) -> None:
        """Take in what the processes tell, signal them, and see who has ended."""
        while select.select([self.read_end], [], [], 0.0)[0]:
            *lines, self.unread = (self.unread + os.read(self.read_end, 1 << 20)).split(b"\n")
            for line in lines:
                event = json.loads(line)
                self.events.append(event)
                if event["kind"] == "signal":
                    self.due.append((0.0, event["to"], event["what"]))
                    if event["then"]:
                        self.due.append((event["at"] + event["after"], event["to"], event["then"]))
        for cue in [cue for cue in self.due if cue[0] <= time.monotonic()]:
            self.due.remove(cue)
            self.events.append({"by": cue[1], "at": time.monotonic(), "kind": "fault"})
            if cue[1] not in self.ended:
                os.kill(self.pids[cue[1]], cue[2])
        for number, pid in self.pids.items():
            if number not in self.ended:
                done, status = os.waitpid(pid, os.WNOHANG)
                if done:
                    self.ended[number] = os.waitstatus_to_exitcode(status)

    def over_yet(self) -> bool:
        """Return whether all have ended, or the time is up; then end what still runs."""
        self.listen()
        late = self.fault.judged.keys() - self.ended.keys()
        if late and time.monotonic() < self.began + self.fault.limit:
            return False
        self.listen()
        for number in late:
            os.kill(self.pids[number], signal.SIGUSR1)  # it writes its stacks into its log
        time.sleep(0.3 * bool(late))
        for number in self.pids.keys() - self.ended.keys():
            with suppress(ProcessLookupError):
                os.kill(self.pids[number], signal.SIGKILL)
            os.waitpid(self.pids[number], 0)
        os.close(self.read_end)
        os.close(self.write_end)
        return True

    # ---- what came of it ----

    @property
    def fault_at(self) -> float:
        return max((e["at"] for e in self.events if e["kind"] == "fault"), default=float("nan"))

    def told(self, kind: str, by: int) -> list[dict[str, Any]]:
        return [e for e in self.events if e["kind"] == kind and e["by"] == by]

    def detected(self) -> float:
        """Return after how many seconds the last process raised an error."""
        errors = [event["at"] for event in self.events if event["kind"] == "error"]
        return max(errors, default=self.fault_at) - self.fault_at

    def complaints(self) -> list[str]:
        """Return what is not as expected."""
        judged = self.fault.judged.items()
        return [f"process {n} {text}" for n, told in judged for text in self._complaints(n, told)]

    def _complaints(self, number: int, expected: Expected) -> Iterator[str]:
        errors, code = self.told("error", number), self.ended.get(number)
        if self.told("wrong data", number):
            yield "received wrong data"
        wanted = {error.__name__ for error in expected.errors}
        codes = {0} if not errors else {1}
        if errors:
            error = errors[0]
            kind, text, after = error["classes"][0], error["text"], error["at"] - self.fault_at
            codes = {-2, 130} if kind == "KeyboardInterrupt" else codes
            if not wanted & set(error["classes"]):
                yield f"raised {kind}, expected {wanted or 'no error'}: {text}"
            elif missing := [part for part in expected.says if part not in text]:
                yield f"raised a {kind} that does not say {missing}: {text}"
            elif not after <= expected.within + SLACK:  # nor if it is not a number
                yield f"took {after:.2f} s, expected {expected.within:g} s + {SLACK:g} s: {text}"
        elif wanted:
            yield f"raised nothing, expected {wanted}"
        codes = codes if expected.code is None else {expected.code}
        if code not in codes:
            log = (self.folder / f"{number}.log").read_text(errors="replace")[-4000:]
            how = "did not end" if code is None else f"ended with {code}, expected {codes}"
            yield f"{how}:\n{log}"
        for event in self.told("end", number):
            if event["threads"] and not expected.threads:
                yield f"left threads behind: {', '.join(event['threads'])}"


def _host_store(player: Player) -> None:
    """Be the agent of a launcher: host the store, and nothing else."""
    timeout = timedelta(seconds=JOIN_TIMEOUT)
    store = TCPStore("127.0.0.1", 0, is_master=True, timeout=timeout, wait_for_workers=False)
    player.tell("port", port=store.port)
    signal.pause()


def _tell_what_is_left(player: Player) -> None:
    end = time.monotonic() + 3.0
    while len(threading.enumerate()) > 1 and time.monotonic() < end:
        time.sleep(0.02)
    others = [t.name for t in threading.enumerate() if t is not threading.main_thread()]
    player.tell("end", threads=others)


def play(
    faults: Sequence[tuple[Fault, str]], report: Callable[[Run], None]
) -> Callable[[], None] | None:
    """Play faults, some at a time, and report each.

    Returns:
        None here; in each process that was forked, what it runs. The caller runs it as the last
        thing, so that the process ends as any Python program does.
    """
    # torch's store asks for the name of every client that connects, and answers nobody meanwhile:
    # a name server that is slow must not decide.
    os.environ.update(RES_OPTIONS="timeout:1 attempts:1", GLOO_SOCKET_IFNAME="lo")
    os.environ.update(COLLECTIVES_STALL=str(STALL))
    waiting, running = list(faults), list[Run]()
    gc.collect()
    gc.freeze()  # or every collection in every fork would copy the pages of torch's objects
    folder = tempfile.mkdtemp()
    while waiting or running:
        if waiting and len(running) < _AT_A_TIME:
            run = Run(*waiting.pop(0), Path(tempfile.mkdtemp(dir=folder)))
            running.append(run)
            if part := run.start():
                return part
        for run in [run for run in running if run.over_yet()]:
            running.remove(run)
            report(run)
        time.sleep(0.01)
    shutil.rmtree(folder)
    return None
