"""What the library promises when something goes wrong, as a table of faults."""

from __future__ import annotations

import os
import pickle
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from signal import SIGCONT, SIGINT, SIGKILL, SIGSTOP, SIGTERM
from typing import NoReturn

import torch
import torch.distributed as dist

from collectives import Mesh, Ring, errors

from .harness import DEADLINE, JOIN_TIMEOUT, STALL, STORE, Expected, Fault, Player

Act = Callable[[Player], object]


def loop(
    instead: Act = Player.both_ways,
    *,
    usually: Act = Player.both_ways,
    by: int = 2,
    steps: int = 8,
    at: int = 4,
    shape: tuple[int, ...] = (64,),
    block: bool = False,
) -> Act:
    """Return a training loop in which one rank does something ``instead`` at one step.

    With ``block`` it runs inside ``with exchange:``, which tells the peers of an exception.
    """

    def program(player: Player) -> None:
        player.shape = shape
        with player.joined(), player.exchange if block else nullcontext():
            for player.step in range(steps):
                player.exchange.mark_step(player.step)
                if player.step == at and player.number == by:
                    player.tell("fault")
                    instead(player)
                else:
                    usually(player)

    return program


def before_the_first(instead: Act, by: int = 2) -> Act:
    """Return a program in which one rank, once all have joined, does not come to the exchange."""

    def program(player: Player) -> None:
        with player.joined():
            (player.folder / f"joined-{player.number}").touch()
            player.wait_for(*(f"joined-{number}" for number in range(player.fault.size)))
            if player.number == by:
                player.tell("fault")
                instead(player)
            else:
                player.both_ways()

    return program


def in_turn(*acts: Act) -> Act:
    """Return one act after the other."""

    def act(player: Player) -> None:
        for each in acts:
            each(player)

    return act


def sleep(seconds: float) -> Act:
    return lambda _: time.sleep(seconds)


def send(to: int, what: int, then: int = 0, after: float = 0.0) -> Act:
    return lambda player: player.send_signal(to, what, then, after)


# ---- no fault: slow is not wrong -----------------------------------------------------------------


def end_at_the_last_step(player: Player) -> None:
    """End without waiting for the others, as where the group is not the adapter's own."""
    player.both_ways()
    if player.step == 7:
        sys.exit(0)


def hand_on(player: Player) -> None:
    """Send towards the last rank, and end as soon as that is done: first rank 0, with the store."""
    player.another(lambda size: Ring(size, periodic=False)).shift(torch.zeros(64))
    if player.step == 7:
        sys.exit(0)


ENDED = Expected((SystemExit,), within=2.5, code=0)
NO_FAULT = (
    Fault("none", loop()),
    Fault("none, on two ranks", loop(), size=2),
    Fault("slow rank, 2 s of 4 s", loop(in_turn(sleep(2.0), Player.both_ways))),
    Fault("a rank is done and ends, another is slow",
          loop(in_turn(sleep(2.5), end_at_the_last_step), usually=end_at_the_last_step, by=3, at=7),
          ENDED),
    Fault("the store's host is done and ends, another is slow",
          loop(in_turn(sleep(2.5), hand_on), usually=hand_on, by=3, at=7), ENDED),
    Fault("slow rank and slow store",
          loop(in_turn(send(STORE, SIGSTOP, SIGCONT, after=2.0), sleep(2.5), Player.both_ways)),
          store="outside"),
    Fault("SIGSTOP for 2 s", loop(in_turn(send(2, SIGSTOP, SIGCONT, after=2.0), Player.both_ways))),
    Fault("store killed", loop(in_turn(send(STORE, SIGKILL), sleep(0.2), Player.both_ways)),
          store="outside"),
)  # fmt: skip


# ---- the ranks do not call the same exchange -----------------------------------------------------


def mismatch(*says: str) -> Expected:
    """Return what every rank must see, those that are no neighbor of rank 2 too."""
    return Expected((errors.ExchangeMismatch,), within=STALL + 1, says=("rank 2", *says))


class Reversed(Ring):
    """A ring whose right is everybody else's left."""

    __slots__ = ()

    def neighbors(self, *where: int) -> tuple[int | None, int | None]:  # type: ignore[override]
        source, destination = super().neighbors(*where)
        return destination, source

    def __repr__(self) -> str:
        return f"Reversed({self.size})"


def named(name: str) -> Act:
    return lambda player: player.both_ways(player.another(name=name))


def over(topology: object) -> Act:
    return lambda player: player.both_ways(player.another(topology))


def shaped(*shape: int) -> Act:
    return in_turn(lambda player: setattr(player, "shape", shape), Player.both_ways)


def forward(player: Player) -> torch.Tensor:
    """Exchange under grad; return the loss."""
    left, right = (x.requires_grad_() for x in player.payload())
    got = player.exchange.exchange(to_left=left, to_right=right)
    return player.exchange.join(got.from_left.sum() + got.from_right.sum())


MISMATCHES = (
    Fault("skip one", loop(in_turn()), mismatch("exchange(", "step: ")),
    Fault("one extra", loop(in_turn(*[Player.both_ways] * 2)), mismatch("exchange(", "step: ")),
    Fault("swapped order",
          loop(in_turn(named("v"), named("k")), usually=in_turn(named("k"), named("v"))),
          mismatch("exchange(", "name: ", "'k'", "'v'")),
    Fault("more bytes", loop(shaped(128)), mismatch("tensors: ", "128")),
    Fault("fewer bytes", loop(shaped(32)), mismatch("tensors: ", "32")),
    Fault("no bytes", loop(shaped(0)), mismatch("tensors: ")),
    Fault("other shape, same bytes", loop(shaped(8, 8)), mismatch("float32[64]", "float32[8, 8]")),
    Fault("other dtype, same bytes", loop(lambda player: player.both_ways(dtype=torch.int32)),
          mismatch("float32", "int32")),
    Fault("other name", loop(named("other")), mismatch("name: ", "kv", "other")),
    Fault("other step",
          loop(in_turn(lambda player: player.exchange.mark_step(14), Player.both_ways)),
          mismatch("step: ", "14")),
    Fault("backward against forward",
          loop(lambda player: forward(player).backward(), usually=in_turn(forward, forward)),
          mismatch("phase: ", "forward", "backward")),
    Fault("no_grad on one rank", loop(torch.no_grad()(forward), usually=forward),
          mismatch("grad: ", "no grad")),
    Fault("ring reversed on one rank", loop(over(Reversed)), mismatch("Ring(4)", "Reversed(4)")),
    Fault("other topology, same neighbors", loop(over(Mesh((4,), periodic=True))),
          mismatch("topology: ", "Ring(4)", "Mesh((4,)")),
)  # fmt: skip


# ---- a rank, or the store, is gone ---------------------------------------------------------------


def told(*says: str) -> Expected:
    """Return what peers must see of a rank that can still say why it leaves."""
    return Expected((errors.PeerLost,), within=STALL + 1, says=says)


def gone(rank: int) -> Expected:
    """Return what peers must see of a rank that has ended or left the group."""
    return Expected((errors.PeerLost,), within=1.5, says=(f"rank {rank}",))


def signal_itself(what: int) -> Act:
    return lambda _: os.kill(os.getpid(), what)


def raise_error(_: Player) -> NoReturn:
    raise ValueError("bad batch")


def raise_in_a_block(player: Player) -> None:
    """Raise through ``with exchange:``, in a process that does not end then."""
    try:
        with player.exchange:
            raise_error(player)
    except ValueError:
        pass


def die_during(player: Player) -> None:
    """Die while a message arrives."""
    out = torch.zeros(player.shape)

    def die_meanwhile() -> None:
        while out[0] == 0:  # until the first bytes have come
            time.sleep(0.001)
        player.tell("fault")
        die(player)

    threading.Thread(target=die_meanwhile).start()
    player.exchange.shift(torch.ones(player.shape), out=out)
    time.sleep(JOIN_TIMEOUT)


def send_many(player: Player) -> None:
    """Start more messages than there is room for; one rank dies before they have left."""
    started = player.exchange.start_shift([torch.ones(player.shape) for _ in range(100)])
    if player.step == 1 and player.number == 1:
        die(player)
    started.wait()


die, stop = signal_itself(SIGKILL), signal_itself(SIGSTOP)
leave: Act = lambda _: sys.exit(0)  # noqa: E731
live_on, stay_absent = in_turn(sleep(3.0), leave), in_turn(sleep(DEADLINE + 5), leave)
NOT_2: dict[int, Expected | None] = {2: None}
LEFT: dict[int, Expected | None] = {2: Expected((SystemExit,), code=0)}
SILENT = Expected((errors.ExchangeTimeout, errors.PeerLost), within=DEADLINE + 1)
# A thread that waits for a frozen store cannot be ended, and must not keep the process.
WITHOUT_STORE = Expected((errors.ExchangeError,), within=DEADLINE + 3, threads=True)
NEVER_CAME = replace(gone(2), within=3)
BIG = (1 << 24,)  # 64 MiB of float32

LOSSES = (
    Fault("SIGKILL", loop(die), gone(2), NOT_2),
    # gloo tells nobody of a death in the middle of a message: between hosts these two time out.
    Fault("SIGKILL during 64 MiB",
          loop(die_during, usually=lambda p: p.exchange.shift(torch.ones(BIG)), by=1, shape=BIG),
          gone(1), {1: None}, size=2, over=("same host",)),
    Fault("SIGKILL with 100 messages started",
          loop(send_many, usually=send_many, by=1, shape=(1 << 15,), steps=3, at=1),
          gone(1), {1: None}, size=3, over=("same host",)),
    Fault("SIGKILL of the store's host", loop(die, by=0), gone(0),
          {0: None, 2: replace(gone(0), says=())}),
    Fault("exit 0", loop(leave), gone(2), LEFT),
    Fault("exception, uncaught", loop(raise_error), gone(2), {2: Expected((ValueError,))}),
    Fault("exception, process lives on", loop(in_turn(raise_in_a_block, live_on)),
          told("rank 2 raised ValueError: bad batch"), NOT_2),
    Fault("destroy early, process lives on",
          loop(in_turn(lambda _: dist.destroy_process_group(), live_on)), gone(2), NOT_2),
    Fault("abort",
          loop(in_turn(lambda player: player.exchange.abort("the disk is full"), live_on)),
          told("rank 2", "the disk is full"), NOT_2),
    Fault("uneven batches", loop(in_turn(lambda player: player.exchange.close(), live_on)),
          told("rank 2", "after 4 exchanges"), NOT_2),
    Fault("SIGKILL before the first exchange", before_the_first(die), NEVER_CAME, NOT_2),
    Fault("SIGKILL of the store's host before the first exchange", before_the_first(die, by=0),
          replace(NEVER_CAME, says=(), threads=True), {0: None}),
    Fault("exit 0 before the first exchange", before_the_first(leave), NEVER_CAME, LEFT),
    Fault("exception before the first exchange", before_the_first(raise_error),
          told("rank 2 raised ValueError: bad batch"), {2: Expected((ValueError,))}),
    Fault("end of the block before the first exchange", before_the_first(in_turn()),
          told("rank 2 is at the end of its block"), {2: told("end of the block")}),
    Fault("SIGSTOP for ever", loop(stop), SILENT, NOT_2),
    Fault("alive but absent", loop(stay_absent), SILENT, NOT_2),
    Fault("alive but absent from the first exchange", before_the_first(stay_absent),
          replace(SILENT, says=("rank 2 did not come", "harness.py:")), NOT_2),
    Fault("store's host stopped for ever", loop(stop, by=0), WITHOUT_STORE, {0: None}),
    Fault("store killed, then a skip", loop(send(STORE, SIGKILL)), WITHOUT_STORE, store="outside"),
    Fault("store frozen, then a skip", loop(send(STORE, SIGSTOP)), WITHOUT_STORE, store="outside"),
)  # fmt: skip


# ---- signals, forks, threads, copies -------------------------------------------------------------


def signalled(what: signal.Signals, handler: object = None, *, first: bool = False) -> Act:
    """Return a program in which rank 1 gets a signal while it waits for rank 2."""
    act = in_turn(sleep(1.0), send(1, what), sleep(1.2), Player.both_ways)
    program = before_the_first(act) if first else loop(act, block=True)
    if handler is None:
        return program
    return in_turn(lambda _: signal.signal(what, handler), program)  # type: ignore[arg-type]


def use_in_a_fork(player: Player) -> None:
    if not (child := os.fork()):
        try:
            player.both_ways()
        except errors.CollectivesError:
            os._exit(0)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0, "it did not raise in the fork"
    player.both_ways()


def use_in_a_thread(player: Player) -> None:
    raised: list[str] = []

    def target() -> None:
        try:
            player.both_ways()
        except errors.ExchangeError as error:
            raised.append(str(error))

    thread = threading.Thread(target=target, name="second")
    thread.start()
    thread.join()
    assert "'second'" in raised[0]
    player.both_ways()


def drop_a_pending(player: Player) -> None:
    left, right = player.payload()
    player.exchange.start_exchange(to_left=left, to_right=right)


def pickled(player: Player) -> None:
    """Use an Exchange on ranks 0 and 1, and its copy in process 2, which is no rank."""
    if player.number == 2:
        player.wait_for("exchange.pickle")
        copy = pickle.loads((player.folder / "exchange.pickle").read_bytes())
        player.tell("fault")
        copy.shift(torch.ones(1))
    with player.joined(size=2):
        player.both_ways()
        if player.number == 0:
            (player.folder / "draft").write_bytes(pickle.dumps(player.exchange))
            (player.folder / "draft").rename(player.folder / "exchange.pickle")
        player.both_ways()


INTERRUPTED = {1: Expected((KeyboardInterrupt,), within=1.0)}
TERMINATED = {1: Expected((SystemExit,), within=1.0)}
# What Lightning's handler does: it waits for ranks that are elsewhere.
BROADCAST = lambda *_: dist.broadcast(torch.ones(1), src=0)  # noqa: E731
BROKEN = {1: Expected((RuntimeError,), within=1.5)}


def blocked_elsewhere(player: Player) -> None:
    """As under Lightning, whose handler of SIGTERM broadcasts over another group."""
    others: list[dist.ProcessGroup] = []

    def step(player: Player) -> None:
        if player.step == 0:
            others.append(dist.new_group())
        player.both_ways()

    signal.signal(SIGTERM, lambda *_: dist.broadcast(torch.ones(1), src=0, group=others[0]))
    act = in_turn(sleep(1.0), send(1, SIGTERM), sleep(1.2), Player.both_ways)
    loop(act, usually=step, block=True)(player)


PROCESSES = (
    Fault("Ctrl-C", signalled(SIGINT), told("rank 1"), INTERRUPTED, store="outside"),
    Fault("Ctrl-C in the first exchange", signalled(SIGINT, first=True), told("rank 1"),
          {**INTERRUPTED, 2: told("rank ")}),  # it comes when the others may have ended
    Fault("SIGTERM, handler raises", signalled(SIGTERM, lambda *_: sys.exit(1)), told("rank 1"),
          TERMINATED, store="outside"),
    Fault("SIGTERM, handler waits for other ranks", signalled(SIGTERM, BROADCAST), told("rank 1"),
          BROKEN),
    Fault("SIGTERM, handler waits for other ranks in another group", blocked_elsewhere,
          told("rank 1"), {1: Expected((RuntimeError,), within=5.0)}),
    Fault("SIGTERM in the first exchange, handler waits for other ranks",
          signalled(SIGTERM, BROADCAST, first=True), told("rank 1"), BROKEN),
    Fault("SIGTERM, default action", signalled(SIGTERM), gone(1), {1: Expected(code=-SIGTERM)}),
    Fault("fork uses the exchange", loop(use_in_a_fork)),
    Fault("second thread", loop(use_in_a_thread)),
    Fault("pickled copy in another process", pickled,
          but={2: Expected((errors.ContextError,), says=("pickled in another process",))}, size=3),
    Fault("Pending dropped", loop(drop_a_pending, block=True), told("rank 2", "PendingDropped"),
          {2: Expected((errors.PendingDropped,), within=1.0, says=("exchange(", "wait()"))}),
    Fault("peer out of range",
          loop(lambda p: p.exchange.permute(torch.ones(64), [(0, 1), (1, 9)]), block=True),
          told("rank 2", "ArgumentError"),
          {2: Expected((errors.ArgumentError,), says=("permute", "9"))}),
)  # fmt: skip


# ---- how the job was started ---------------------------------------------------------------------


def refused(*says: str) -> Expected:
    """Return what ranks must see of a job that cannot work: it ends within its timeout."""
    return Expected((errors.ContextError, errors.ExchangeMismatch), within=JOIN_TIMEOUT, says=says)


def exchange_once(player: Player, rank: int, size: int) -> None:
    with player.joined(rank, size):
        player.both_ways()


def with_another_world_size(player: Player) -> None:
    player.tell("fault")
    exchange_once(player, player.number, 3 if player.number == 2 else 4)


def twice_the_same_rank(player: Player) -> None:
    """Process 2 says to be rank 1, too."""
    if player.number == 2:
        player.wait_for("0", "1")
        player.tell("fault")
        exchange_once(player, 1, 2)
    with player.joined(size=2):
        player.both_ways()
        (player.folder / str(player.number)).touch()
        time.sleep(2.0)
        player.both_ways()


def two_jobs(player: Player) -> None:
    """Processes 0 and 1 are job A, 2 and 3 job B; rank 1 of B comes before that of A."""
    job, rank = divmod(player.number, 2)
    os.environ["TORCHELASTIC_RUN_ID"] = "AB"[job]
    time.sleep((0.0, 1.0, 1.0, 0.3)[player.number])
    if job == 1:
        player.tell("fault")
    exchange_once(player, rank, 2)


def restarted(player: Player) -> None:
    """Processes 0 and 1 join and die; 2 and 3 start over the same store, rank 1 late."""
    attempt, rank = divmod(player.number, 2)
    if attempt == 0:
        with player.joined(rank, 2):
            player.exchange.shift(torch.ones(1))
            (player.folder / str(rank)).touch()
            player.wait_for("0", "1")
            die(player)
    player.wait_for("0", "1")
    time.sleep(rank)
    exchange_once(player, rank, 2)


def held() -> tuple[float, int, int]:
    """Return what this process holds: memory in MiB, open files, threads."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    files, threads = (len(list(Path(f"/proc/self/{kind}").iterdir())) for kind in ("fd", "task"))
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20, files, threads


def two_thousand_exchanges(player: Player) -> None:
    with player.joined():
        before = held()
        for player.step in range(2200):
            player.exchange.mark_step(player.step)
            player.both_ways()
            before = held() if player.step == 200 else before
        assert all(now <= then + 2 for now, then in zip(held(), before, strict=True)), held()


def hundred_groups(player: Player) -> None:
    before = held()
    for step in range(105):
        exchange_once(player, player.number, 2)
        before = held() if step == 5 else before
    end = time.monotonic() + 5.0  # the store closes a connection some time after its peer has
    while held()[1] > before[1] + 3 and time.monotonic() < end:
        time.sleep(0.05)
    assert all(now <= then + 3 for now, then in zip(held()[1:], before[1:], strict=True)), held()


JOBS = (
    Fault("other world size on one rank", with_another_world_size, refused("rank 2", "3", "4")),
    # Job A goes on: it only ignores who comes by mistake.
    Fault("two jobs on one port", two_jobs, refused("MASTER_PORT"), {0: Expected(), 1: Expected()}),
    Fault("duplicate rank", twice_the_same_rank, but={2: refused("rank 1")}, size=3),
    Fault("restart with stale keys", restarted, but={0: None, 1: None}, store="outside"),
    Fault("2,000 exchanges: memory, files, threads", two_thousand_exchanges, size=2, limit=60),
    Fault("100 groups: files, threads", hundred_groups, size=2, limit=60),
)  # fmt: skip

FAULTS = (*NO_FAULT, *MISMATCHES, *LOSSES, *PROCESSES, *JOBS)
