"""Records the recent exchanges of a rank, and diagnoses how two ranks diverged.

The watchdog, the header check and ``python -m collectives flight-record`` share this diagnosis.
Records contain names, shapes and timestamps, but never tensor values.
"""

from __future__ import annotations

import json
import math
import os
import socket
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
from ..utils.call_site import find_call_site, thread_frame
from ..utils.settings import flight_record_folder

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

_MAX_ENTRIES = 64
_MAX_TEXT_LENGTH = 300
_TIMESTAMPS = ("started", "waited", "finished")
BACKWARD_PHASES = ("backward", "backward of backward")


class Description(NamedTuple):
    """The properties of an exchange that all ranks must agree on, in readable form.

    Args:
        operation: The operation and its arguments, such as ``shift(offset=1, axis='ring')``.
        name: The name of the Exchange.
        topology: The ``repr`` of the topology.
        phase: "forward", "tangent", "backward" or "backward of backward".
        grad: "grad", "no grad", or "" if no tensor is differentiable.
        step: The training step, if known.
        loop: The iteration of the enclosing ``even_steps`` loop, if any.
        verify: The ``verify`` option of the Exchange.
        tensors: The dtypes, shapes and device type of the tensors.
    """

    operation: str
    name: str = ""
    topology: str = ""
    phase: str = ""
    grad: str = ""
    step: str = ""
    loop: str = ""
    verify: str = ""
    tensors: str = ""

    @property
    def is_backward(self) -> bool:
        """Whether the exchange carries gradients."""
        return self.phase in BACKWARD_PHASES


@lru_cache
def at_step(description: Description, step: tuple[int, ...], loop: tuple[int, ...]) -> Description:
    """Return ``description`` with the training step and the loop iteration filled in."""
    return description._replace(step="/".join(map(str, step)), loop="/".join(map(str, loop)))


def difference(local: Description, remote: Description) -> str:
    """List the fields in which two descriptions differ, or return "" if there are none."""
    differences: list[str] = []
    for name, a, b in zip(Description._fields, local, remote, strict=True):
        if name == "grad" and not (a and b):
            continue  # Grad mode is irrelevant without differentiable tensors.
        if name == "tensors" and differences:
            continue  # Different calls are expected to have different tensors.
        if a != b:
            differences.append(f"{name}: {a!r} / {b!r}")
    return "; ".join(differences)


@dataclass(slots=True, eq=False, repr=False)
class Entry:
    """One exchange on one rank. Timestamps come from ``time.monotonic()``.

    Args:
        sequence_number: The position among the group's exchanges. A backward exchange reuses the
            sequence number of its forward exchange.
        description: The properties that are compared between ranks.
        peers: For each peer, the digests of the tensors sent to it and received from it.
        call_site: The ``file:line`` of the caller.
        exchange_id: The 1-based index of the Exchange object within its group.
        name: The name of the operation, without arguments.
        started: When the exchange was started.
        waited: When this rank began to wait for it, or 0.
        finished: When it completed, or 0 while it is in flight.
    """

    sequence_number: int
    description: Description
    peers: Mapping[int, tuple[int, int]]
    call_site: object
    exchange_id: int = 0
    name: str = ""
    started: float = field(default_factory=time.monotonic)
    waited: float = 0.0
    finished: float = 0.0

    def finish(self) -> None:
        """Mark the exchange as complete."""
        self.finished = time.monotonic()

    @property
    def is_backward(self) -> bool:
        """Whether the exchange carries gradients."""
        return self.description.is_backward

    @property
    def key(self) -> tuple[int, str]:
        """The sequence number and phase, which identify the exchange across ranks."""
        return self.sequence_number, self.description.phase if self.is_backward else ""

    def matches(self, other: Entry, rank: int, peer: int) -> bool:
        """Return whether this entry on ``rank`` and ``other`` on ``peer`` are the same exchange."""
        if peer not in self.peers or rank not in other.peers:
            return False
        local, remote = self.description, other.description
        same_step = (local.step, local.loop) == (remote.step, remote.loop)
        return same_step and self.peers[peer] == other.peers[rank][::-1]

    def difference(self, other: Entry) -> str:
        """List the differences from ``other``, for the simulator's deadlock reports."""
        return difference(self.description, other.description)

    def __str__(self) -> str:
        d = self.description
        name = f" of {d.name!r}" if d.name else ""
        step = f"step {d.step}" if d.step else ""
        details = ", ".join(filter(None, [d.phase, d.grad, step, d.tensors, str(self.call_site)]))
        return f"exchange #{self.sequence_number} {d.operation}{name} ({details})"


class FlightRecorder:
    """A ring buffer of the last 64 exchanges of one group on this rank."""

    def __init__(self) -> None:
        self.entries: deque[Entry] = deque(maxlen=_MAX_ENTRIES)
        self.count = 0  # The count includes evicted entries.
        self.thread: threading.Thread | None = None
        self._waiting: Entry | None = None

    def set_thread(self, thread: threading.Thread) -> None:
        """Set the user thread that issues the exchanges. It is never an autograd thread."""
        self.thread = thread

    def start(self, entry: Entry) -> Entry:
        """Record an exchange that is about to be posted."""
        # Update this first, so that a concurrent snapshot() cannot miss an eviction.
        self.count += 1
        self.entries.append(entry)
        return entry

    def begin_wait(self, entry: Entry) -> float:
        """Record that this rank is now blocked on ``entry``, and return the current time."""
        entry.waited = time.monotonic()
        self._waiting = entry
        return entry.waited

    def end_wait(self) -> None:
        """Record that this rank is no longer blocked, although the exchange is incomplete."""
        self._waiting = None

    @property
    def waiting(self) -> Entry | None:
        """The exchange that this rank is blocked on."""
        entry = self._waiting
        return None if entry is None or entry.finished else entry

    @property
    def wait_seconds(self) -> float:
        """The duration of the current wait, or 0."""
        entry = self.waiting
        return 0.0 if entry is None else time.monotonic() - entry.waited

    def snapshot(self, rank: int, size: int, run: str = "", **fields: Any) -> FlightRecord:
        """Return the current state as a record. This may be called from any thread."""
        offset = time.time() - time.monotonic()
        with thread_frame(self.thread.ident if self.thread else None) as frame:
            call_site = "" if frame is None else str(find_call_site(frame))
        waiting, entries = self.waiting, list(self.entries)
        return FlightRecord(
            rank=rank,
            size=size,
            run=run,
            host=socket.gethostname(),
            pid=os.getpid(),
            written=time.time(),
            call_site=call_site,
            complete=self.count <= len(entries),
            waiting=None if waiting is None else _to_unix_time(waiting, offset),
            entries=tuple(_to_unix_time(entry, offset) for entry in entries),
            **fields,
        )


@dataclass(frozen=True)
class FlightRecord:
    """A snapshot of one rank's recent exchanges in one group. Timestamps are in Unix time.

    Args:
        rank: The rank within the group.
        size: The size of the group.
        run: A random ID shared by the ranks of the group.
        host: The hostname.
        pid: The process ID.
        written: When the snapshot was taken.
        call_site: The ``file:line`` of the user code that was running at that time.
        complete: Whether ``entries`` goes back to the first exchange.
        waiting: The exchange that the rank was blocked on.
        entries: The last 64 exchanges, oldest first.
        exit_reason: Why the rank left the group, or "".
        closed: The IDs of the Exchange objects that the rank has closed.
        failure: Why the group failed, or "".
    """

    rank: int
    size: int
    run: str
    host: str
    pid: int
    written: float
    call_site: str
    complete: bool
    waiting: Entry | None
    entries: tuple[Entry, ...]
    exit_reason: str = ""
    closed: tuple[int, ...] = ()
    failure: str = ""

    def find(self, key: tuple[int, str]) -> list[Entry]:
        """Return the recorded exchanges with the given key."""
        posted = self.entries if self.waiting is None else (*self.entries, self.waiting)
        return [entry for entry in posted if entry.key == key]

    def may_have_evicted(self, entry: Entry) -> bool:
        """Return whether ``entry`` could be older than everything in this record."""
        forward = [known.sequence_number for known in self.entries if not known.is_backward]
        return not self.complete and min(forward, default=math.inf) > entry.sequence_number

    def to_json(self) -> str:
        """Serialize the record as JSON, with one exchange per line."""
        waiting = None if self.waiting is None else _as_dict(self.waiting)
        fields = {**vars(self), "waiting": waiting}
        lines = ",\n".join(json.dumps(_as_dict(entry)) for entry in fields.pop("entries"))
        return f'{json.dumps(fields)[:-1]}, "entries": [\n{lines}\n]}}\n'

    @classmethod
    def from_json(cls, text: str | bytes) -> FlightRecord:
        """Parse the output of :meth:`to_json`.

        Raises:
            ArgumentError: The text is not a flight record.
        """
        try:
            fields = json.loads(text)
            fields["entries"] = tuple(_from_dict(entry) for entry in fields["entries"])
            waiting = fields["waiting"]
            fields["waiting"] = None if waiting is None else _from_dict(waiting)
            fields["closed"] = tuple(map(int, fields["closed"]))
            for name in ("rank", "size", "pid"):
                fields[name] = int(fields[name])
            return cls(**fields)
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
            raise ArgumentError(f"expected a flight record, got {text[:60]!r} ({error})") from error

    def save(self, folder: str | Path) -> Path:
        """Write the record to ``folder/<run>-rank<r>.json`` and return the path.

        Raises:
            OSError: The directory or the file cannot be created.
        """
        path = Path(folder) / f"{self.run or 'group'}-rank{self.rank}.json"
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".tmp")  # Readers must not see a partial file.
        temporary.write_text(self.to_json())
        return temporary.replace(path)


def _to_unix_time(entry: Entry, offset: float) -> Entry:
    times = {name: value + offset for name in _TIMESTAMPS if (value := getattr(entry, name))}
    return replace(entry, call_site=str(entry.call_site), **times)


def _as_dict(entry: Entry) -> dict[str, object]:
    fields = {name: getattr(entry, name) for name in Entry.__slots__}
    description = [text[:_MAX_TEXT_LENGTH] for text in entry.description]
    return {**fields, "description": description, "call_site": str(entry.call_site)}


def _from_dict(fields: Any) -> Entry:
    return Entry(
        int(fields["sequence_number"]),
        Description(*fields["description"]),
        {int(rank): (int(a), int(b)) for rank, (a, b) in fields["peers"].items()},
        str(fields["call_site"]),
        int(fields["exchange_id"]),
        str(fields["name"]),
        *(float(fields[name]) for name in _TIMESTAMPS),
    )


# ---- diagnosis -----------------------------------------------------------------------------------

_SAME_CALLS = (
    "All ranks must call the same exchanges in the same order, with the same shapes (or with"
    " shapes='discover'), dtypes, grad mode and mark_step arguments. This includes the backward"
    " pass, which loss = exchange.join(loss) keeps in order."
)
_SKIPPED_BACKWARD = (
    "One rank skipped a backward exchange. Call backward() on every rank, after"
    " loss = exchange.join(loss)."
)
_LEFT_LOOP = (
    "Only one of the ranks is inside an even_steps loop. Break out of the loop on all ranks or on"
    " none."
)


class Cause(NamedTuple):
    """The root cause of a group's failure.

    Args:
        error_type: The name of the exception class to raise.
        rank: The rank that found the cause.
        text: The message that all ranks report.
    """

    error_type: str
    rank: int
    text: str


def diagnose(local: FlightRecord, remote: FlightRecord) -> Cause | None:
    """Return why the local rank's wait for the remote rank can never end, or ``None``.

    A straggler must never be reported as a mismatch, so only evidence that no later record can
    refute is accepted:

    1. The remote rank posted a different exchange with the same sequence number.
    2. It exited without posting the exchange.
    3. Each rank is blocked in an exchange that the other has not posted.
    """
    waiting = local.waiting
    if waiting is None or remote.rank not in waiting.peers:
        return None
    candidates = remote.find(waiting.key)
    if any(waiting.matches(entry, local.rank, remote.rank) for entry in candidates):
        return None
    if candidates:
        return _mismatch(local, remote, waiting, candidates[-1])
    if remote.may_have_evicted(waiting):
        return None
    reason = remote.exit_reason
    # The backward pass is still allowed after close().
    if waiting.exchange_id in remote.closed and not waiting.is_backward:
        reason = f"closed that Exchange after {format_count(remote.entries)}"
    if reason:
        text = f"rank {local.rank} waits in {waiting} for rank {remote.rank}, which {reason}"
        remedy = f"\n{_SKIPPED_BACKWARD}" if waiting.is_backward else ""
        return Cause("PeerLost", local.rank, text + remedy)
    other = remote.waiting
    if other is None or local.rank not in other.peers or local.may_have_evicted(other):
        return None
    if any(other.matches(entry, remote.rank, local.rank) for entry in local.find(other.key)):
        return None  # The remote rank is waiting for a third rank.
    return _mismatch(local, remote, waiting, other)


def explain_mismatch(
    local_number: int, local: Description, remote_number: int, remote: Description
) -> tuple[str, str]:
    """Return how two mismatched exchanges differ, and the most likely remedy."""
    differences = [difference(local, remote)]
    if local_number != remote_number:
        differences.insert(0, f"sequence number: {local_number} / {remote_number}")
    remedy = _SAME_CALLS
    if local.is_backward != remote.is_backward:
        remedy = _SKIPPED_BACKWARD
    elif bool(local.loop) != bool(remote.loop):
        remedy = _LEFT_LOOP
    fallback = "tensors: one rank does not send what the other expects"
    return "; ".join(filter(None, differences)) or fallback, remedy


def _mismatch(local: FlightRecord, remote: FlightRecord, waiting: Entry, other: Entry) -> Cause:
    differences, remedy = explain_mismatch(
        waiting.sequence_number, waiting.description, other.sequence_number, other.description
    )
    verb = "ran" if other.finished else "waits in" if remote.waiting else "started"
    return Cause(
        "ExchangeMismatch",
        local.rank,
        f"the ranks are in different exchanges; {differences} (rank {local.rank} / rank"
        f" {remote.rank})\n    rank {local.rank} waits in {waiting}"
        f"\n    rank {remote.rank} {verb} {other}\n{remedy}",
    )


def format_count(entries: Iterable[Entry]) -> str:
    """Format the number of exchanges so far, such as "2 exchanges"."""
    count = max((entry.sequence_number for entry in entries), default=0)
    return f"{count} exchange{'' if count == 1 else 's'}"


def format_ranks(ranks: Sequence[int], conjunction: str = "and") -> str:
    """Format ranks as "rank 2", "ranks 0 and 2" or "ranks 0, 1, 2, 3 and 60 more"."""
    names = [str(rank) for rank in ranks[:4]] + [f"{len(ranks) - 4} more"] * (len(ranks) > 4)
    text = f" {conjunction} ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
    return f"rank{'s' if len(ranks) > 1 and conjunction == 'and' else ''} {text}"


# ---- post-mortem analysis ------------------------------------------------------------------------


def dump(record: FlightRecord) -> str:
    """Save a record after a failure. Return a line that names the file, or "" if there is none."""
    with suppress(Exception):  # An error here must not mask the original failure.
        folder = flight_record_folder()
        if folder != "off":
            return f"Flight record: {record.save(folder or _default_folder())}"
    return ""


def _default_folder() -> Path:
    """Return a temporary directory that only the current user can access."""
    user = os.getuid() if hasattr(os, "getuid") else "user"
    folder = Path(tempfile.gettempdir()) / f"torch-collectives-{user}"
    folder.mkdir(mode=0o700, exist_ok=True)
    if hasattr(os, "getuid") and folder.lstat().st_uid != user:
        raise PermissionError(f"{folder} is owned by another user")
    return folder


def load(folder: str | Path | None = None) -> list[FlightRecord]:
    """Load the most recently saved group's flight records, sorted by rank.

    Args:
        folder: The directory to read. Defaults to the one that failed ranks write to.

    Raises:
        ArgumentError: The directory contains no records, or a file is malformed.
    """
    configured = flight_record_folder()
    folder = Path(folder or (_default_folder() if configured in ("", "off") else configured))
    paths = sorted(folder.glob("*-rank*.json"), key=lambda path: path.stat().st_mtime)
    if not paths:
        raise ArgumentError(f"{folder}: expected files named <group>-rank<r>.json, got none")
    records = [
        FlightRecord.from_json(path.read_bytes())
        for path in folder.glob(f"{paths[-1].name.rpartition('-rank')[0]}-rank*.json")
    ]
    return sorted(records, key=lambda record: record.rank)


def report(records: Sequence[FlightRecord]) -> str:
    """Summarize the state of each rank, followed by the earliest mismatch."""
    lines, records = [], [_at_failure(record) for record in records]
    for record in records:
        done = next((entry for entry in reversed(record.entries) if entry.finished), None)
        state = f"waits in {record.waiting}" if record.waiting else f"is at {record.call_site}"
        last = f"; last finished #{done.sequence_number}" if done else "; no exchange finished"
        lines.append(f"rank {record.rank} ({record.host}) {record.exit_reason or state}{last}")
    return "\n".join([*lines, "", *_findings(records)])


def _at_failure(record: FlightRecord) -> FlightRecord:
    """Restore ``waiting`` in a record that was taken after the wait had failed."""
    last = record.entries[-1] if record.failure and record.entries else None
    return record if last is None or last.finished else replace(record, waiting=last)


def _findings(records: Sequence[FlightRecord]) -> Iterable[str]:
    causes = [
        (local.waiting.sequence_number, cause.text)
        for local in records
        for remote in records
        if local.waiting and (cause := diagnose(local, remote))
    ]
    if causes:
        yield min(causes)[1]
    size = max(record.size for record in records)
    if missing := sorted(set(range(size)) - {record.rank for record in records}):
        yield (
            f"No record was found for {format_ranks(missing)}, which may have been killed, still be"
            " running, or be on another host. Copy the records of all hosts into one directory."
        )
    failed = [record for record in records if record.failure]
    if failed and not causes:
        yield f"Rank {failed[0].rank} failed: {failed[0].failure}"
    if not causes and not missing:
        yield "No two ranks are in different exchanges."
