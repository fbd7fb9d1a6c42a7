"""What this rank has exchanged lately, and how the exchanges of two ranks differ.

Everything that compares ranks uses the one description, the one comparison and the one judgement
of this module: the watchdog, headers, error texts, and ``python -m collectives flight-record``.
Records hold names, shapes and times, never what was in a tensor.
"""

from __future__ import annotations

import json
import math
import os
import socket
import sys
import tempfile
import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ..errors import ArgumentError
from ..utils.call_site import find_call_site
from ..utils.settings import flight_record_folder

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

_KEPT = 64  # exchanges
_LONGEST = 300  # characters of a text in a record


class Description(NamedTuple):
    """What all ranks must say alike of the exchange with the same number.

    Args:
        operation: With its arguments, such as ``shift(offset=1, axis='ring')``.
        name: The name of the Exchange.
        topology: Its repr.
        phase: "forward", "tangent", "backward", or "backward of backward".
        grad: "grad", "no grad", or "" where nothing that travels is differentiable.
        step: Where the training loop stands, if it says so.
        tensors: Data types and shapes of what travels.
        verify: Option of the Exchange.
    """

    operation: str
    name: str
    topology: str
    phase: str
    grad: str
    step: tuple[int, ...]
    tensors: str
    verify: str


@lru_cache
def at_step(description: Description, step: tuple[int, ...]) -> Description:
    """Return the description of an exchange in a step of the training loop."""
    return description._replace(step=step)


def difference(mine: Description, theirs: Description) -> str:
    """Return what two ranks say differently of one exchange, mine first; "" if nothing."""
    found: list[str] = []
    for name, a, b in zip(Description._fields, mine, theirs, strict=True):
        if name == "grad" and not (a and b):
            continue  # without anything differentiable, either grad mode is right
        if name == "tensors" and found:
            continue  # another operation has other tensors
        if a != b:
            found.append(f"{name}: {a!r} / {b!r}")
    return "; ".join(found)


@dataclass(slots=True, eq=False, repr=False)
class Entry:
    """One exchange of one rank.

    Args:
        number: Counts the exchanges of the group; a backward has the number of its forward.
        description: Compared with other ranks.
        peers: By rank, a digest of what goes there and one of what comes from there.
        place: ``file:line`` of the caller.
        owner: The number of its Exchange in the group, counted from 1.
        begun: When, by ``time.monotonic()``.
        waited: Since when this rank waits for it, by the same clock; 0: it does not.
        finished: Likewise; 0 while it is under way.
    """

    number: int
    description: Description
    peers: Mapping[int, tuple[int, int]]
    place: object
    owner: int = 0
    begun: float = field(default_factory=time.monotonic)
    waited: float = 0.0
    finished: float = 0.0

    def finish(self) -> float:
        """Note that everything has arrived; return the time."""
        self.finished = time.monotonic()
        return self.finished

    @property
    def is_backward(self) -> bool:
        """Whether it has the number of an earlier exchange."""
        return "backward" in self.description.phase

    @property
    def key(self) -> tuple[int, str]:
        """Number and phase, which are the same on all ranks that take part."""
        return self.number, self.description.phase if self.is_backward else ""

    def fits(self, other: Entry, rank: int, peer: int) -> bool:
        """Return whether this exchange of ``rank`` and that of ``peer`` are two ends of one."""
        here, there = self.peers.get(peer), other.peers.get(rank)
        same = here is not None and there is not None and tuple(here) == (there[1], there[0])
        return same and self.description.step == other.description.step

    def difference(self, other: Entry) -> str:
        """Return what the two say differently, for a report of the simulator; "" if nothing."""
        return difference(self.description, other.description)

    def __str__(self) -> str:
        d = self.description
        name = f" of {d.name!r}" if d.name else ""
        step = f"step {'/'.join(map(str, d.step))}" if d.step else ""
        facts = ", ".join(filter(None, [d.phase, d.grad, step, d.tensors, str(self.place)]))
        return f"exchange #{self.number} {d.operation}{name} ({facts})"


class FlightRecorder:
    """The last 64 exchanges of one group on this rank."""

    def __init__(self) -> None:
        self.entries: deque[Entry] = deque(maxlen=_KEPT)
        self.count = 0  # entries recorded so far, also those no longer kept
        self.thread = 0  # id of the thread that exchanges
        self._waited: Entry | None = None

    def start(self, entry: Entry) -> Entry:
        """Record an exchange whose messages are about to be posted."""
        self.count += 1  # before append(), or take() could miss that an entry has just been lost
        self.entries.append(entry)
        return entry

    def wait(self, entry: Entry) -> float:
        """Note that this rank does nothing from now on but wait; return the time."""
        now = entry.waited = time.monotonic()
        self._waited, self.thread = entry, threading.get_ident()
        return now

    def give_up(self) -> None:
        """Note that this rank waits no more, though the exchange has not finished."""
        self._waited = None

    @property
    def waiting(self) -> Entry | None:
        """The exchange that this rank waits for."""
        entry = self._waited
        return None if entry is None or entry.finished else entry

    @property
    def waited(self) -> float:
        """For how many seconds it has waited."""
        entry = self.waiting
        return 0.0 if entry is None else time.monotonic() - entry.waited

    def take(self, rank: int, size: int, run: str = "", **said: object) -> FlightRecord:
        """Return what other ranks may know; from any thread.

        Args:
            rank: The rank of this process in the group.
            size: The number of ranks in the group.
            run: The identifier of the group's run.
            said: More fields of the record.
        """
        clock = time.time() - time.monotonic()
        frame = sys._current_frames().get(self.thread)
        waiting, entries = self.waiting, list(self.entries)
        return FlightRecord(
            rank=rank,
            size=size,
            run=run,
            host=socket.gethostname(),
            pid=os.getpid(),
            written=time.time(),
            place=str(find_call_site(frame)) if frame is not None else "",
            complete=self.count <= len(entries),
            waiting=None if waiting is None else _at_clock(waiting, clock),
            entries=tuple(_at_clock(entry, clock) for entry in entries),
            **said,  # type: ignore[arg-type]
        )


@dataclass(frozen=True)
class FlightRecord:
    """What one rank has exchanged over one group lately.

    Args:
        rank: The rank in the group.
        size: The number of ranks in the group.
        run: A name that only the ranks of this group have in common.
        host: Name of the machine.
        pid: The process ID.
        written: When, by the clock of the host, in seconds since 1970; so are times of entries.
        place: ``file:line`` of the user's code that ran then.
        complete: Whether ``entries`` are all that there ever were.
        waiting: The exchange that it waits for.
        entries: The last 64 exchanges, oldest first.
        left: Why it exchanges no more over the group; "" if it may.
        closed: Numbers of its Exchanges that were closed.
        failure: Why the group has failed; "" if it has not.
    """

    rank: int
    size: int
    run: str
    host: str
    pid: int
    written: float
    place: str
    complete: bool
    waiting: Entry | None
    entries: tuple[Entry, ...]
    left: str = ""
    closed: tuple[int, ...] = ()
    failure: str = ""

    def find(self, key: tuple[int, str]) -> list[Entry]:
        """Return the exchanges that this rank has posted with this key."""
        posted = self.entries if self.waiting is None else (*self.entries, self.waiting)
        return [entry for entry in posted if entry.key == key]

    def may_have_forgotten(self, entry: Entry) -> bool:
        """Return whether it may have posted that exchange longer ago than the record goes back.

        New numbers are posted in order, and a backward after its forward.
        """
        new = [known.number for known in self.entries if not known.is_backward]
        return not self.complete and min(new, default=math.inf) > entry.number

    def to_json(self) -> str:
        """Return it as JSON, an exchange a line."""
        waiting = None if self.waiting is None else _as_dict(self.waiting)
        facts = {**vars(self), "waiting": waiting}
        lines = ",\n".join(json.dumps(_as_dict(entry)) for entry in facts.pop("entries"))
        return f'{json.dumps(facts)[:-1]}, "entries": [\n{lines}\n]}}\n'

    @classmethod
    def from_json(cls, text: str | bytes) -> FlightRecord:
        """Return the record that :meth:`to_json` wrote.

        Raises:
            ArgumentError: It is no flight record.
        """
        try:
            facts = json.loads(text)
            facts["entries"] = tuple(_from_dict(entry) for entry in facts["entries"])
            waiting = facts["waiting"]
            facts["waiting"] = None if waiting is None else _from_dict(waiting)
            facts["closed"] = tuple(map(int, facts["closed"]))
            for name in ("rank", "size", "pid"):
                facts[name] = int(facts[name])
            return cls(**facts)
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
            raise ArgumentError(f"expected a flight record, got {text[:60]!r} ({error})") from error

    def save(self, folder: str | Path) -> Path:
        """Write ``<run>-rank<r>.json`` into a folder, which is made if needed; return the path.

        Raises:
            OSError: It cannot be written.
        """
        path = Path(folder) / f"{self.run or 'group'}-rank{self.rank}.json"
        path.parent.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_suffix(".tmp")  # others may read the folder now
        unfinished.write_text(self.to_json())
        return unfinished.replace(path)


def _at_clock(entry: Entry, clock: float) -> Entry:
    """Return an entry with times since 1970."""
    times = {name: getattr(entry, name) for name in ("begun", "waited", "finished")}
    moved = {name: time and time + clock for name, time in times.items()}
    return replace(entry, place=str(entry.place), **moved)


def _as_dict(entry: Entry) -> dict[str, object]:
    texts = {name: getattr(entry, name) for name in Entry.__slots__}
    description = [x[:_LONGEST] if isinstance(x, str) else x for x in entry.description]
    return {**texts, "description": description, "place": str(entry.place)}


def _from_dict(facts: Any) -> Entry:
    texts = facts["description"]
    texts[5] = tuple(map(int, texts[5]))
    peers = {int(rank): (int(a), int(b)) for rank, (a, b) in facts["peers"].items()}
    number, owner = int(facts["number"]), int(facts["owner"])
    times = [float(facts[name]) for name in ("begun", "waited", "finished")]
    return Entry(number, Description(*texts), peers, str(facts["place"]), owner, *times)


# ---- judgement -----------------------------------------------------------------------------------


class Cause(NamedTuple):
    """Why a group has failed.

    Args:
        kind: The error to raise: "ExchangeMismatch", "PeerLost", "ExchangeTimeout",
            "ExchangeError".
        rank: The rank that found the cause.
        text: The message that all ranks show.
    """

    kind: str
    rank: int
    text: str


def judge(mine: FlightRecord, theirs: FlightRecord) -> Cause | None:
    """Return why what one rank waits for can never come from another; None without proof.

    Slow must never be called wrong. So a rank that is behind proves nothing, nor does one that
    waits for a third rank. These are proofs, since later records cannot refute them:

    1. The other rank has posted the exchange with the number waited for, and it is another one.
    2. It has left without posting it.
    3. Each of the two waits for the other, in exchanges that the other has not posted.
    """
    waited = mine.waiting
    if waited is None or theirs.rank not in waited.peers:
        return None
    same = theirs.find(waited.key)
    if any(waited.fits(entry, mine.rank, theirs.rank) for entry in same):
        return None  # the data come, or that rank fails by itself
    if same:
        return _mismatch(mine, theirs, waited, same[-1])
    if theirs.may_have_forgotten(waited):
        return None
    left = theirs.left
    if waited.owner in theirs.closed and not waited.is_backward:  # which may run after close()
        left = f"closed that Exchange after {count_in_words(theirs.entries)}"
    if left:
        text = f"rank {mine.rank} waits in {waited} for rank {theirs.rank}, which {left}"
        return Cause("PeerLost", mine.rank, text + _LEFT_OUT * _in_backward(waited))
    other = theirs.waiting
    if other is None or mine.rank not in other.peers or mine.may_have_forgotten(other):
        return None
    if any(other.fits(entry, theirs.rank, mine.rank) for entry in mine.find(other.key)):
        return None  # this rank has done its part there
    return _mismatch(mine, theirs, waited, other)


def _in_backward(entry: Entry) -> bool:
    """Return whether it sends gradients, or is a loop that ring_fold or ring_scan repeats."""
    return entry.is_backward or entry.description.operation.endswith("backward")


def _mismatch(mine: FlightRecord, theirs: FlightRecord, waited: Entry, other: Entry) -> Cause:
    differs = difference(waited.description, other.description)
    if waited.number != other.number:
        differs = "; ".join(filter(None, [f"number: {waited.number} / {other.number}", differs]))
    differs = differs or TENSORS_DIFFER
    verb = "ran" if other.finished else "waits in" if theirs.waiting else "started"
    advice = SAME_CALLS
    if _in_backward(waited) != _in_backward(other):
        advice = _LEFT_OUT
    elif len(waited.description.step) != len(other.description.step):
        advice = _LEFT_LOOP
    return Cause(
        "ExchangeMismatch",
        mine.rank,
        f"the ranks are in different exchanges; {differs} (rank {mine.rank} / rank {theirs.rank})"
        f"\n    rank {mine.rank} waits in {waited}\n    rank {theirs.rank} {verb} {other}{advice}",
    )


TENSORS_DIFFER = "tensors: what one sends is not what the other expects"
SAME_CALLS = (
    "\nAll ranks must call the same exchanges in the same order, with the same shapes (or with"
    " shapes='discover'), dtypes, grad mode and mark_step numbers."
)
_LEFT_OUT = (
    "\nOne of them leaves a backward out: call backward() on every rank, on a loss that is tied to"
    " its exchanges: loss = exchange.join(loss)."
)
_LEFT_LOOP = (
    "\nOne of them is in a loop of even_steps, or marks its steps, and the other is not: leave a"
    " loop early on all ranks or on none."
)


def count_in_words(entries: Iterable[Entry]) -> str:
    """Return "1 exchange", "2 exchanges", ..."""
    count = max((entry.number for entry in entries), default=0)
    return f"{count} exchange{'' if count == 1 else 's'}"


def in_words(ranks: Sequence[int], joint: str = "and") -> str:
    """Return "rank 2", "ranks 0 and 2", or "ranks 0, 1, 2, 3 and 60 more"."""
    names = [str(rank) for rank in ranks[:4]] + [f"{len(ranks) - 4} more"] * (len(ranks) > 4)
    text = f" {joint} ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
    return f"rank{'s' if len(ranks) > 1 and joint == 'and' else ''} {text}"


# ---- after a failure -----------------------------------------------------------------------------


def dump(record: FlightRecord) -> str:
    """Save a record after a failure, and say where; "" if it was not saved.

    Into the folder that ``COLLECTIVES_FLIGHT_RECORD`` names; by default into one of this user.
    """
    with suppress(Exception):  # the failure that is recorded matters more
        folder = flight_record_folder()
        if folder != "off":
            return f"Flight record: {record.save(folder or _own_folder())}"
    return ""


def _own_folder() -> Path:
    """Return a folder on this host that only this user can enter."""
    user = os.getuid() if hasattr(os, "getuid") else "user"
    folder = Path(tempfile.gettempdir()) / f"torch-collectives-{user}"
    folder.mkdir(mode=0o700, exist_ok=True)
    if hasattr(os, "getuid") and folder.lstat().st_uid != user:
        raise PermissionError(f"{folder} belongs to somebody else")
    return folder


def load(folder: str | Path | None = None) -> list[FlightRecord]:
    """Return the flight records of the group that failed last, by rank.

    Args:
        folder: With the files of all hosts; None: where this host's ranks have put theirs.

    Raises:
        ArgumentError: There is none, or a file is no flight record.
    """
    chosen = flight_record_folder()
    folder = Path(folder or (_own_folder() if chosen in ("", "off") else chosen))
    paths = sorted(folder.glob("*-rank*.json"), key=lambda path: path.stat().st_mtime)
    if not paths:
        raise ArgumentError(f"{folder}: expected files named <group>-rank<r>.json, got none")
    run = paths[-1].name.rpartition("-rank")[0]
    records = [FlightRecord.from_json(path.read_bytes()) for path in folder.glob(f"{run}-rank*")]
    return sorted(records, key=lambda record: record.rank)


def report(records: Sequence[FlightRecord]) -> str:
    """Return who was where, one rank a line, and what differs first."""
    lines, records = [], [_as_it_failed(record) for record in records]
    for record in records:
        done = next((entry for entry in reversed(record.entries) if entry.finished), None)
        where = f"waits in {record.waiting}" if record.waiting else f"is at {record.place}"
        last = f"; last finished #{done.number}" if done else "; has finished none"
        lines.append(f"rank {record.rank} ({record.host}) {record.left or where}{last}")
    return "\n".join([*lines, "", *_findings(records)])


def _as_it_failed(record: FlightRecord) -> FlightRecord:
    """Return a record that was saved after a failure with the exchange that had failed."""
    last = record.entries[-1] if record.failure and record.entries else None
    return record if last is None or last.finished else replace(record, waiting=last)


def _findings(records: Sequence[FlightRecord]) -> Iterable[str]:
    proofs = [
        (mine.waiting.number, cause.text)
        for mine in records
        for theirs in records
        if mine.waiting and (cause := judge(mine, theirs))
    ]
    if proofs:
        yield min(proofs)[1]
    size = max(record.size for record in records)
    if missing := sorted(set(range(size)) - {record.rank for record in records}):
        yield (
            f"There is no file of {in_words(missing)}: killed, still running, or on another host"
            " (copy the files of all hosts into one folder)."
        )
    failed = sorted((r.written, r.rank, r.failure) for r in records if r.failure)
    if failed and not proofs:
        yield f"Rank {failed[0][1]} failed first: {failed[0][2]}"
    if not proofs and not missing:
        yield "No two ranks are in different exchanges."
