"""The ranks of a group meet before their first exchange, and compare headers where asked.

They meet through the rendezvous store, so it works before any message could: ranks that disagree on
the size or the topology, two jobs at one address, or two processes that claim one rank get an error
that names them. Rank 0 collects what all say and tells them the result.

A store may outlive processes (torchrun's agent holds one for all attempts of a job), so a note is
believed only if it answers a random number of this meeting, or is younger than this process.
"""

from __future__ import annotations

import itertools
import json
import os
import secrets
import socket
import time
from collections import defaultdict
from contextlib import suppress
from datetime import timedelta
from functools import partial
from threading import Event
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.distributed import PrefixStore  # type: ignore[attr-defined]  # not listed

from .. import errors
from ..errors import CollectivesError, ContextError, ExchangeMismatch, ExchangeTimeout, PeerLost
from ..runtime.launch import find_launch
from ..transport import Message, same_host
from ..transport.process_group import store_of
from ..utils.timeouts import CallTimeoutError, call_with_timeout
from .flight_recorder import SAME_CALLS, TENSORS_DIFFER, Description, Entry, difference, in_words
from .watchdog import Watchdog, connection_lost, describe

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from torch import Tensor
    from torch.distributed import ProcessGroup, Store  # type: ignore[attr-defined]  # not listed

    from ..transport import Transport
    from ..transport.process_group import ProcessGroupTransport
    from .flight_recorder import FlightRecorder

PROTOCOL = 2  # version of tags, headers and notes; all ranks need the same

_STARTED = time.time()
_finished: set[str] = set()  # meetings of this process, whose notes may still be in the store
_PROBE = 0.5  # seconds between two looks at whether ranks that are missing have ended
_GRACE = 2.0  # seconds beyond the timeout for the meeting to say by itself who is missing

# What all ranks must say alike, and what to do where they do not: the first that differs counts.
_REMEDIES = {
    "protocol": "install one version of torch-collectives on all ranks",
    "job": "two jobs meet at one address: give each its own MASTER_PORT",
    "size": "start all ranks with the same number of ranks (WORLD_SIZE)",
    "torch": "install one version of torch on all ranks",
    "topology": "make the Exchange with the same topology on all ranks",
    "verify": "make the Exchange with the same verify= on all ranks",
}


class Meeting(NamedTuple):
    """What all ranks know once they have met.

    Args:
        run: A random name for the group, the same on all ranks.
        hosts: By rank, what identifies its host.
    """

    run: str
    hosts: tuple[str, ...]


def meet(
    transport: ProcessGroupTransport,
    recorder: FlightRecorder,
    *,
    topology: str,
    verify: str,
    timeout: float,
    place: str,
) -> Watchdog:
    """Wait for all ranks of a group before its first exchange, and watch over it from then on.

    Called by every rank of the group.

    Args:
        transport: The transport of the group.
        recorder: The flight recorder of this rank.
        topology: The repr of the topology of the Exchange.
        verify: Option of the Exchange. "off": ranks do not meet, and nobody asks why one waits.
        timeout: Seconds to wait for the others.
        place: ``file:line`` of the exchange, for error texts.

    Raises:
        ContextError: The ranks do not agree on what this job is.
        PeerLost: A rank has ended, said that it will not come, or a signal ended the wait.
        ExchangeTimeout: A rank did not come in time, or the store does not answer.
    """
    rank, size = transport.rank, transport.size
    watchdog, stopped = Watchdog(transport, recorder), Event()
    facts = {"topology": topology, "verify": verify, "host": same_host.host_identity()}
    if verify == "off":
        reason = f"has verify='off', and others have not: {_REMEDIES['verify']}"
        stay_away([transport.group], reason)
        transport.open(timeout)
        return watchdog
    # To the watchdog this wait is like that for an exchange: a signal, or what another rank says,
    # ends it.
    what = Description("meeting of all ranks", "", topology, "", "", (), "", verify)
    waiting = recorder.start(Entry(0, what, dict.fromkeys(range(size), (0, 0)), place))
    recorder.wait(waiting)

    lost, looks = partial(connection_lost, transport), itertools.count()

    def check() -> None:
        watchdog.check()
        # Rank 0 mostly holds the store, and it takes torch long to find that a store has ended. So
        # look at its connection, every 2 s.
        if rank != 0 and next(looks) % 40 == 0 and lost(0):
            raise PeerLost(f"{place}: rank 0 ended before the first exchange {watchdog.here}")

    def come() -> None:
        store = store_of(transport.group)
        meeting = greet(store, rank, size, facts, timeout, place, lost=lost, stopped=stopped)
        notes = PrefixStore(meeting.run, store)
        watchdog.watch(notes, meeting.run)
        here = meeting.hosts[rank]
        near = [r for r, host in enumerate(meeting.hosts) if host == here != "" and r != rank]
        if near and transport.tagged:
            transport.use_same_host(same_host.connect(notes, rank, near, timeout))

    try:
        check()
        call_with_timeout(come, timeout + _GRACE, check)
    except CallTimeoutError as error:
        raise ExchangeTimeout(
            f"{place}: the rendezvous store did not answer within {timeout:g} s {watchdog.here}:"
            " the process that holds it is stopped or cannot be reached; start all ranks again"
        ) from error
    except RuntimeError as error:  # of torch's store
        if isinstance(error, CollectivesError):
            raise
        watchdog.check()
        raise PeerLost(
            f"{place}: the connection to the rendezvous store was lost {watchdog.here}: the process"
            " that holds it, mostly rank 0, has ended; see its output, and start all ranks again"
        ) from error
    except (KeyboardInterrupt, SystemExit) as error:  # it comes here, not to the other thread
        watchdog.leave(f"raised {describe(error)}", failed=True)
        raise
    finally:
        stopped.set()
        waiting.finish()
    transport.open(timeout)
    return watchdog


def decline(store: Store, rank: int, reason: str) -> None:
    """Tell ranks that wait for the first exchange, or will, that this one does not come."""
    store.set(str(rank), json.dumps({"gone": reason, "time": time.time(), "answers": ""}))


def stay_away(groups: Sequence[ProcessGroup], reason: str) -> None:
    """Decline on behalf of this process, in groups that have not met; takes a second at most."""

    def tell() -> None:
        for group in groups:
            decline(store_of(group), group.rank(), f"rank {group.rank()} {reason}")

    if groups:
        with suppress(CallTimeoutError, RuntimeError):  # without a store there is nobody to tell
            call_with_timeout(tell, 1.0)


def greet(
    store: Store,
    rank: int,
    size: int,
    facts: Mapping[str, str],
    timeout: float,
    place: str = "",
    *,
    lost: Callable[[int], bool] = lambda _: False,
    stopped: Event | None = None,
) -> Meeting:
    """Wait until all ranks have come, and compare what they say. Blocks: call it in a thread.

    Args:
        store: The same on all ranks.
        rank: The rank of this process.
        size: Number of ranks.
        facts: What this rank believes, such as the topology; "host" may differ.
        timeout: Seconds.
        place: ``file:line`` of the exchange that needs the others; "": the start of the job does.
        lost: Returns whether a rank is known to have ended.
        stopped: Once set, this rank gives up.

    Raises:
        ContextError: Ranks disagree, or two processes claim one rank.
        PeerLost: A rank has ended or said that it will not come.
        ExchangeTimeout: A rank did not come in time.
    """
    launch = find_launch(os.environ)
    mine = {
        "protocol": str(PROTOCOL),
        "job": "" if launch is None else launch.job,
        "size": str(size),
        "torch": torch.__version__.partition("+")[0],
        "verify": "",
        "topology": "",
        "host": "",
        **facts,
        "who": f"process {os.getpid()} on {socket.gethostname()}",
        "id": secrets.token_hex(8),
        "answers": "",
        "gone": "",
    }
    book = _Book(store, rank, size, mine, timeout, place, lost, stopped or Event())
    try:
        return book.lead() if rank == 0 else book.follow()
    except CollectivesError as error:
        with suppress(RuntimeError):
            book.give_up(error)
        raise


class _Book:
    """The notes of one meeting; see :func:`greet` for the arguments."""

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        mine: dict[str, str],
        timeout: float,
        place: str,
        lost: Callable[[int], bool],
        stopped: Event,
    ) -> None:
        self.store, self.rank, self.size, self.mine = store, rank, size, mine
        self.timeout, self.place, self.lost, self.stopped = timeout, place, lost, stopped
        self.here = f"(rank {rank} of {size}, {mine['who']})"
        self.end = time.monotonic() + timeout
        self.probe = time.monotonic() + _PROBE
        self.pause = 0.002
        self.gone: set[int] = set()  # ranks whose connection was closed at the last look

    def lead(self) -> Meeting:
        """Be rank 0: wait until every rank has answered, then tell all of them."""
        self.write()
        came, others = {0: self.mine}, range(1, self.size)
        while len(came) < self.size:
            self.rest(others)
            for rank in others:
                note = self.read(rank)
                if note and note["answers"] == self.mine["id"] and not self.is_foreign(note):
                    self.compare(rank, note)
                    came[rank] = note
            first = self.read(0)
            if first is not None and first["id"] != self.mine["id"]:
                raise ContextError(self.rivals(first["who"]))
        self.heed(others)  # those that came first may have left again
        ranks = [(came[rank]["id"], came[rank]["who"], came[rank]["host"]) for rank in sorted(came)]
        self.store.set(
            f"{self.mine['id']}/result",
            json.dumps({"error": "", "ranks": ranks, "time": time.time()}),
        )
        return Meeting(self.mine["id"], tuple(host for *_, host in ranks))

    def follow(self) -> Meeting:
        """Be another rank: answer rank 0, and wait for what it says."""
        self.write()
        while True:
            first = self.read(0)
            if first and first["id"] not in {self.mine["answers"], *_finished}:
                self.mine["answers"] = first["id"]
                self.write()
                self.compare(0, first)
            result = self.get(f"{self.mine['answers']}/result")
            if result is not None and self.is_about_me(result):
                return Meeting(self.mine["answers"], tuple(host for *_, host in result["ranks"]))
            last = self.read(self.rank)  # another process of this rank has overwritten ours
            if last and last["id"] != self.mine["id"] and last["answers"] == self.mine["answers"]:
                raise ContextError(self.rivals(last["who"]))
            self.rest([0])

    def is_about_me(self, result: dict[str, Any]) -> bool:
        """Return whether the meeting has succeeded; False for one of earlier processes."""
        if result["time"] < _STARTED:
            return False
        _finished.add(self.mine["answers"])
        if result["error"]:
            self.store.add(f"{self.mine['answers']}/read", 1)
            raise getattr(errors, result["kind"])(f"{result['error']} [told to {self.here[1:-1]}]")
        if self.mine["id"] not in [identity for identity, *_ in result["ranks"]]:
            raise ContextError(self.rivals(result["ranks"][self.rank][1]))
        return True

    def is_foreign(self, note: dict[str, Any]) -> bool:
        """Return whether another job wrote this by mistake: it is told so, and this one goes on."""
        return "" not in (note.get("job", ""), self.mine["job"]) and note["job"] != self.mine["job"]

    def compare(self, rank: int, note: dict[str, str]) -> None:
        """Raise if another rank says something else than this one."""
        for name, remedy in _REMEDIES.items():
            mine, theirs = self.mine[name], note[name]
            if mine and theirs and mine != theirs:
                raise ContextError(
                    f"rank {rank} ({note['who']}) and rank {self.rank} disagree: {name} {theirs!r}"
                    f" there, {mine!r} here {self.here}; {remedy}"
                )

    def rest(self, ranks: Sequence[int]) -> None:
        """Pause; raise if the time is up, or one of these ranks cannot come any more."""
        if self.stopped.wait(self.pause):
            raise PeerLost(f"rank {self.rank} was interrupted before the first exchange")
        self.pause = min(1.5 * self.pause, max(0.05, self.size / 2000))  # spare the one store
        self.heed(ranks)
        if time.monotonic() > self.probe:
            self.probe = time.monotonic() + _PROBE
            before, self.gone = self.gone, {rank for rank in ranks if self.lost(rank)}
            if gone := sorted(before & self.gone):  # and has left no note that says more
                raise PeerLost(
                    f"{in_words(gone)} ended, or destroyed the process group, before the first"
                    f" exchange over it, at {self.place} {self.here}; see the output there"
                )
        if time.monotonic() > self.end:
            raise ExchangeTimeout(self.absence(ranks))

    def heed(self, ranks: Sequence[int]) -> None:
        """Raise if one of these ranks has said that it does not come."""
        for rank in ranks:
            note = self.get(str(rank))
            if not note or not note["gone"] or note["time"] < _STARTED or self.is_foreign(note):
                continue
            if note["answers"] in ("", self.mine["id"]):
                raise getattr(errors, note.get("kind", "PeerLost"))(note["gone"])

    def absence(self, awaited: Sequence[int]) -> str:
        """Return who did not come; of ``awaited`` ranks that came, none has answered."""
        notes = {rank: self.get(str(rank)) for rank in range(self.size)}
        missing = [r for r, note in notes.items() if note is None or note["time"] < _STARTED]
        what = f"the first exchange of this group, at {self.place}," if self.place else "the start"
        return (
            f"{what} needs all ranks, but {in_words(missing or awaited)} did not come within"
            f" {self.timeout:g} s {self.here}: the others were elsewhere. Call it on every rank, or"
            " see the output of those that are missing"
        )

    def rivals(self, other: str) -> str:
        """Return what to say of another process that claims this rank."""
        return (
            f"two processes claim rank {self.rank}: {other} and {self.mine['who']} {self.here};"
            " give every process its own RANK, and every job its own address (MASTER_PORT)"
        )

    def give_up(self, error: CollectivesError) -> None:
        """Tell the others why; who holds the store stays until they have read it."""
        kind, text = type(error).__name__, str(error)
        if self.rank != 0:
            self.mine.update(gone=text, kind=kind)
            self.write()
            return
        answer = json.dumps({"error": text, "kind": kind, "time": time.time()})
        self.store.set(f"{self.mine['id']}/result", answer)
        end = time.monotonic() + 1.0
        while (
            self.store.add(f"{self.mine['id']}/read", 0) < self.size - 1 and time.monotonic() < end
        ):
            time.sleep(0.02)

    def write(self) -> None:
        """Write what this rank says."""
        self.store.set(str(self.rank), json.dumps({**self.mine, "time": time.time()}))

    def read(self, rank: int) -> dict[str, str] | None:
        """Return what a rank has written, if it takes part in a meeting."""
        note = self.get(str(rank))
        return note if note is not None and "id" in note else None

    def get(self, key: str) -> dict[str, Any] | None:
        """Return a note, or None."""
        if not self.store.check([key]):
            return None
        note: dict[str, Any] = json.loads(self.store.get(key))
        return note


# ---- headers -------------------------------------------------------------------------------------


class Headers:
    """Compares what two ranks are about to exchange before anything of it is posted.

    With ``verify="always"`` each time. A transport without tags (NCCL) would take any message for
    any other, so there two ranks compare what is new between them: that is new to both or to none.

    Args:
        device: Where the tensors of the group are.
        recorder: Of the group; the watchdog learns from it that this rank waits.
    """

    def __init__(self, device: torch.device, recorder: FlightRecorder) -> None:
        self._device, self._recorder = device, recorder
        self._agreed: defaultdict[int, set[tuple[int, int]]] = defaultdict(set)

    def compare(self, transport: Transport, entry: Entry, timeout: float) -> None:
        """Exchange headers with the peers, and compare them.

        All have the same tag, so a header meets that of whatever the peer does next.

        Raises:
            ExchangeMismatch: A peer is in another exchange; it raises the same.
        """
        peers = list(entry.peers) if entry.description.verify != "off" else []
        if entry.description.verify == "auto":
            peers = [p for p in peers if entry.peers[p] not in self._agreed[p]]
        if not peers:
            return
        shown = {peer: _header(entry, peer).to(self._device) for peer in peers}
        seen = {peer: torch.empty_like(header) for peer, header in shown.items()}
        messages = [
            *(Message(header, peer, _HEADER_TAG, receive=True) for peer, header in seen.items()),
            *(Message(header, peer, _HEADER_TAG, receive=False) for peer, header in shown.items()),
        ]
        works = transport.post(messages, entry)
        end = self._recorder.wait(entry) + timeout
        try:
            for work in works:
                work.wait(timedelta(seconds=max(0.001, end - time.monotonic())))
        except BaseException:
            _held.append((works, messages))  # the transport may still write to them
            raise
        for peer, header in seen.items():
            _check_header(entry, peer, bytes(header.tolist()))
            if len(self._agreed[peer]) >= _MOST_AGREED:  # both ends come here together
                self._agreed[peer].clear()
            self._agreed[peer].add(entry.peers[peer])
        self._recorder.give_up()  # this rank may compute before it waits for the data


_HEADER = 1024  # bytes
_HEADER_TAG = 0x7FFFFF00
_MOST_AGREED = 4096
_held: list[object] = []


def _header(entry: Entry, peer: int) -> Tensor:
    """Return what this rank says of an exchange to one peer."""
    facts = [PROTOCOL, entry.number, *entry.peers[peer], _shortened(entry.description)]
    text = json.dumps(facts, ensure_ascii=False).encode()[:_HEADER]
    return torch.frombuffer(bytearray(text.ljust(_HEADER)), dtype=torch.uint8)


def _shortened(description: Description) -> Description:
    """Return what fits into a header."""
    texts = {name: x[:40] for name, x in description._asdict().items() if isinstance(x, str)}
    return description._replace(step=description.step[:8], **texts)


def _check_header(entry: Entry, peer: int, header: bytes) -> None:
    """Raise if a peer is in another exchange."""
    try:
        protocol, number, sent, expected, said = json.loads(header)
        said[5] = tuple(said[5])
        theirs = Description(*said)
    except (ValueError, TypeError) as error:
        raise ExchangeMismatch(
            f"{entry}: rank {peer} sent no header; all ranks must use the same verify= and the same"
            " version of this library"
        ) from error
    mine = _shortened(entry.description)
    alike = (protocol, number, expected, sent) == (PROTOCOL, entry.number, *entry.peers[peer])
    if alike and mine.step == theirs.step:
        return
    differs = [f"number: {entry.number} / {number}"] if number != entry.number else []
    differs += filter(None, [difference(mine, theirs)])
    raise ExchangeMismatch(
        f"{entry}: rank {peer} is in another exchange; {'; '.join(differs) or TENSORS_DIFFER}"
        f" (this rank / rank {peer}).{SAME_CALLS}"
    )
