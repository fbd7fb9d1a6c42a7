"""The state that all Exchange objects on one process group and device share."""

from __future__ import annotations

import logging
import threading
import time
import warnings
import weakref
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, TypeVar

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore  # type: ignore[attr-defined]  # not in __all__
from torch.fx.experimental.proxy_tensor import get_proxy_mode

from ..errors import (
    ArgumentError,
    CollectivesError,
    ExchangeError,
    ExchangeTimeout,
    PeerLost,
    PendingDropped,
)
from ..transport.device import DeviceTransport, StagedTransport, bind_to_current_stream
from ..transport.host import HostTransport, backend_name, peer_has_exited
from ..utils.call_site import find_call_site
from ..utils.timeouts import CallTimeoutError, call_with_timeout
from ..utils.torch_internals import (
    disable_dispatch_modes,
    dispatch_modes_active,
    inside_backward,
    profiler_enabled,
)
from .flight_recorder import Description, Entry, FlightRecorder, at_step, format_ranks
from .order import BackwardOrder
from .rendezvous import Rendezvous, RendezvousResult, announce_exit, group_store
from .request import Request
from .watchdog import Watchdog, describe

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
    from contextlib import AbstractContextManager

    from torch import Tensor

    from ..transport import PayloadTransport, Transport
    from .flight_recorder import FlightRecord
    from .messages import Identity
    from .prepared import ExchangeLike, Options, PreparedCall

    Profiler = Callable[[str], AbstractContextManager[object]]

_log = logging.getLogger("collectives")
T = TypeVar("T")

_GRACE = 2.0  # extra seconds for a setup step to report its own, more specific timeout
# Timeouts are enforced on the headers, so NCCL's own timeout is only a backstop.
_MIN_PAYLOAD_TIMEOUT = 1800.0
# This is logged as well as raised, because a blocked `finally` clause would hide the exception.
_ABANDONED = "%s\nA thread is still blocked in NCCL; exit without calling destroy_process_group()"
_NULL_CONTEXT = nullcontext()


class Communicator:
    """Runs and monitors the exchanges of one process group, and assigns sequence numbers.

    Args:
        transport: The control-plane transport, or ``None`` in single-process mode.
        device: The device of this rank.
    """

    def __init__(self, transport: Transport | None, device: torch.device) -> None:
        self.device = device
        self.rank, self.size = (transport.rank, transport.size) if transport else (0, 1)
        self.here = f"(rank {self.rank} of {self.size})"
        self.sequence_number = 0
        self.order = BackwardOrder()
        self.recorder = FlightRecorder()
        self.receiving: set[int] = set()  # Storages that pending exchanges will write to.
        self.failure = ""  # Why the communicator can no longer be used.
        self._transport = transport
        self._host = transport if isinstance(transport, HostTransport) and self.size > 1 else None
        self.has_device_backend = (
            self._host is not None
            and device.type != "cpu"
            and backend_name(self._host.group, device.type) not in (None, "gloo")
        )
        self._device_transport: PayloadTransport | None = None
        self._rendezvous: RendezvousResult | None = None
        self._watchdog: Watchdog | None = None
        self._step: tuple[int, ...] | None = None
        self._runtime_step: tuple[int, ...] = ()
        self.loop: tuple[int, ...] = ()
        self._deferred: list[tuple[Callable[[], object], str]] = []
        # These are kept alive because a transport may still write to their buffers.
        self._failed_requests: list[Request] = []
        self._exchange_ids: weakref.WeakKeyDictionary[object, int] = weakref.WeakKeyDictionary()
        self._next_exchange_id = count(1)
        self._profiler: Profiler | None = None
        self._was_initialized = dist.is_initialized()
        self._released = False
        self._release_lock = threading.Lock()

    # ---- exchanges -------------------------------------------------------------------------------

    def run(
        self, call: PreparedCall, tensors: Sequence[Tensor | None], options: Options
    ) -> tuple[Entry, list[Tensor]]:
        """Run an exchange, and return its entry and one tensor per receive of the plan.

        In a backward phase, ``None`` stands for an absent gradient in both inputs and results.

        Raises:
            ExchangeError: This exchange or an earlier one failed.
        """
        with self.profiling_context(call, ""):
            request = self._start(call, tensors, options)
            return request.entry, request.finish()

    def start(
        self, call: PreparedCall, tensors: Sequence[Tensor | None], options: Options
    ) -> Request:
        """Post an exchange without waiting for its payload."""
        with self.profiling_context(call, "post"):
            return self._start(call, tensors, options)

    def _start(
        self, call: PreparedCall, tensors: Sequence[Tensor | None], options: Options
    ) -> Request:
        exchange = call.exchange
        timeout = options.timeout or exchange.timeout
        self.check_ready()
        if self._host is not None and not self._host.is_open:
            self._connect(self._host, call, timeout)
        if exchange.read_step is not None:
            self._runtime_step = exchange.read_step()
        if not options.sequence_number:
            self.sequence_number += 1
        step = self._runtime_step if self._step is None else self._step
        entry = Entry(
            options.sequence_number or self.sequence_number,
            at_step(call.messages.description, step, self.loop),
            call.messages.peers,
            options.call_site or find_call_site(),
            call.exchange_id,
            call.plan.name,
        )
        return Request(self, call, tensors, self.recorder.start(entry), options, timeout)

    def check_ready(self) -> None:
        """Raise any error left behind by an earlier exchange.

        Raises:
            ExchangeError: An earlier exchange failed, or another thread uses this group.
            PendingDropped: A ``Pending`` was discarded. Its messages are completed first.
        """
        if self.failure:
            raise ExchangeError(
                f"this group can no longer be used for exchanges {self.here}, because"
                f" {self.failure}. Restart from the last checkpoint, or create a new process group"
                " and a new Exchange"
            )
        thread, owner = threading.current_thread(), self.recorder.thread
        if owner is not thread and not inside_backward():
            if owner is not None and owner.is_alive():
                raise ExchangeError(
                    f"exchange in thread {thread.name!r}: this group is already used by thread"
                    f" {owner.name!r} {self.here}; exchange from a single thread, or give each"
                    " thread its own process group"
                )
            self.recorder.set_thread(thread)
        if self._deferred:
            deferred, self._deferred = self._deferred, []
            for function, _ in deferred:
                function()
            if dropped := next((label for _, label in deferred if label), ""):
                raise PendingDropped(
                    f"{dropped}: the Pending was discarded without wait() {self.here}; call wait()"
                    " on every rank, or use the blocking operation"
                )

    def profiling_context(self, call: PreparedCall, suffix: str) -> AbstractContextManager[object]:
        """Return a context that labels an exchange for profilers and disables dispatch modes.

        Selective checkpointing, for example, would otherwise cache and replay our buffers.
        """
        if not (self._profiler or profiler_enabled() or dispatch_modes_active()):
            return _NULL_CONTEXT
        if get_proxy_mode() is not None:
            raise ArgumentError(
                f"{call.plan.operation}: make_fx would record the received tensors as constants;"
                " trace the code without its exchanges, or use torch.compile"
            )
        stack, label = ExitStack(), f"{call.profiler_label} {suffix}".rstrip()
        stack.enter_context(disable_dispatch_modes())
        if self._profiler is not None:
            stack.enter_context(self._profiler(label))
        stack.enter_context(torch.profiler.record_function(label))
        return stack

    # ---- state set by the layers above -----------------------------------------------------------

    def set_step(self, step: tuple[int, ...]) -> None:
        """Set the training step. From then on, the step reported by the adapter is ignored."""
        self._step = step

    def set_loop(self, loop: tuple[int, ...]) -> None:
        """Set the iteration of the enclosing ``even_steps`` loop, or ``()`` outside of one."""
        self.loop = loop

    def set_profiler(self, profiler: Profiler | None) -> None:
        """Report exchanges to a framework's profiler, in addition to ``torch.profiler``."""
        self._profiler = profiler

    def defer(self, function: Callable[[], object], dropped: str = "") -> None:
        """Call ``function`` before the next exchange. Finalizers use this since they cannot raise.

        Args:
            function: The function to call.
            dropped: The label of a discarded exchange to report as ``PendingDropped`` afterward.
        """
        self._deferred.append((function, dropped))

    def lock_buffers(self, storages: set[int]) -> None:
        """Mark the storages at these addresses as receive buffers of a pending exchange."""
        self.receiving |= storages

    def unlock_buffers(self, storages: set[int]) -> None:
        """Undo :meth:`lock_buffers`."""
        self.receiving -= storages

    def exchange_id(self, exchange: ExchangeLike) -> int:
        """Return the 1-based index of an Exchange, in order of first use."""
        if exchange not in self._exchange_ids:
            self._exchange_ids[exchange] = next(self._next_exchange_id)
        return self._exchange_ids[exchange]

    # ---- transports ------------------------------------------------------------------------------

    @property
    def control(self) -> Transport:
        """The transport for control messages and CPU tensors."""
        assert self._transport is not None
        return self._transport

    def payload_transport(self, device: torch.device) -> PayloadTransport:
        """Return the transport for tensors on ``device``."""
        if self._device_transport is None or device != self.device:
            return self.control
        return self._device_transport

    def connect_peers(self, peers: Iterable[int], timeout: float) -> None:
        """Make sure that the control plane is connected to ``peers``."""
        if self._host is not None:
            self._host.connect_peers(peers, timeout)

    def connect_device(
        self, function: Callable[[], T], peers: Collection[int], deadline: float
    ) -> T:
        """Run a function in which NCCL may connect to ``peers``, and return its result.

        NCCL connects on first use, and blocks the host until the peers do the same. That wait has
        no timeout, and NCCL cannot safely be aborted during it. It therefore runs on a helper
        thread, which is abandoned if a peer fails.

        Raises:
            PeerLost: A peer exited, or another rank failed.
            ExchangeTimeout: The ``time.monotonic()`` value ``deadline`` passed.
        """
        host, watchdog = self._host, self._watchdog
        assert host is not None
        assert watchdog is not None

        def check() -> None:
            self._check_failure(earlier_failure="")
            for peer in filter(host.is_disconnected, peers):
                if cause := watchdog.read_cause():
                    raise PeerLost(cause.text)
                if not watchdog.has_announced_exit(peer):
                    raise PeerLost(f"rank {peer} exited before NCCL had connected; check its logs")

        function = bind_to_current_stream(function, self.device)
        try:
            # A rank that has already failed is only posting what it has agreed on.
            seconds = deadline - time.monotonic()
            return call_with_timeout(function, seconds, None if self.failure else check)
        except CallTimeoutError as error:
            text = (
                f"NCCL did not connect rank {self.rank} to {format_ranks(list(peers))} in time."
                " Check the logs of the other ranks with NCCL_DEBUG=INFO. If connecting is only"
                " slow, increase timeout="
            )
            _log.warning(_ABANDONED, text)
            raise ExchangeTimeout(text) from error
        except PeerLost as error:
            _log.warning(_ABANDONED, error)
            raise

    def _connect(self, host: HostTransport, call: PreparedCall, timeout: float) -> None:
        """Create the transports that ``call`` needs and that do not exist yet."""
        identity = call.exchange.identity
        unchecked = identity.verify == "off"
        try:
            if self._rendezvous is None:
                self._rendezvous = self._run_rendezvous(host, identity, timeout)
            if not (unchecked and self.has_device_backend and call.device == self.device):
                self._open_host(host, self._rendezvous, timeout)
            if self._device_transport is None and self.device.type != "cpu":
                backstop = call.exchange.timeout if unchecked else _MIN_PAYLOAD_TIMEOUT
                self._device_transport = self._open_device(host, timeout, max(timeout, backstop))
        except BaseException as error:
            if isinstance(error, CollectivesError) and self._watchdog is None:
                self.failure = describe(error)  # The rendezvous has informed the other ranks.
            else:
                self.leave(f"raised {type(error).__name__}: {error}", failed=True)
            raise

    def _run_rendezvous(
        self, host: HostTransport, identity: Identity, timeout: float
    ) -> RendezvousResult:
        settings = {**identity._asdict(), "device": self.device.type}
        purpose = f"the first exchange of this group ({find_call_site()})"
        result = self._wait_for_ranks(host, "start", settings, purpose, timeout)
        store = PrefixStore(result.run, group_store(host.group))
        on_destroyed = partial(self.release, "destroyed its process group")
        self._watchdog = Watchdog(host, self.recorder, store, result.run, on_destroyed)
        return result

    def _wait_for_ranks(
        self,
        host: HostTransport,
        stage: str,
        settings: dict[str, str],
        purpose: str,
        timeout: float,
    ) -> RendezvousResult:
        store, has_exited = group_store(host.group, stage), partial(peer_has_exited, host.group)
        name = host.group.group_name
        rendezvous = Rendezvous(store, self.rank, self.size, settings, name, has_exited)
        try:
            return self._run_blocking(partial(rendezvous.run, timeout, purpose), timeout)
        except CallTimeoutError as error:
            raise ExchangeTimeout(
                f"{purpose}: the rendezvous store did not respond within {timeout:g} s {self.here};"
                " its host is suspended or unreachable, so restart all ranks"
            ) from error
        finally:
            rendezvous.cancel()

    def _open_host(self, host: HostTransport, rendezvous: RendezvousResult, timeout: float) -> None:
        store = PrefixStore(rendezvous.run, group_store(host.group))
        try:
            self._run_blocking(partial(host.open, store, rendezvous.local_ranks, timeout), timeout)
        except CallTimeoutError as error:
            raise host.connection_error(error) from error

    def _open_device(
        self, host: HostTransport, timeout: float, payload_timeout: float
    ) -> PayloadTransport:
        if self.has_device_backend:
            create = partial(DeviceTransport, host.group, self.device, payload_timeout)
            # Each rank watches its two neighbors, and the watchdog informs the others.
            neighbors = {(self.rank - 1) % self.size, (self.rank + 1) % self.size}
            with self._waiting_for_setup():
                return self.connect_device(create, neighbors, time.monotonic() + timeout)
        if self.rank == 0:
            warnings.warn(
                f"tensors on {self.device} are staged through host memory because their process"
                " group uses gloo; with one GPU per rank, NCCL is faster",
                stacklevel=2,
            )
        return StagedTransport(host)

    def _run_blocking(self, function: Callable[[], T], timeout: float) -> T:
        """Run a setup step on a helper thread, so that signals and failures can end the wait."""
        check = partial(self._check_failure, earlier_failure=self.failure)
        try:
            with self._waiting_for_setup():
                return call_with_timeout(function, timeout + _GRACE, check)
        except dist.DistError as error:
            raise PeerLost(
                f"lost the connection to the rendezvous store {self.here}: its host, usually rank"
                " 0, has exited; check its logs and restart all ranks"
            ) from error

    @contextmanager
    def _waiting_for_setup(self) -> Iterator[None]:
        """Record a wait outside of an exchange, so that the watchdog looks for failures."""
        entry = Entry(0, Description("rendezvous"), {}, find_call_site())
        self.recorder.begin_wait(entry)
        try:
            yield
        finally:
            entry.finish()

    def _check_failure(self, *, earlier_failure: str) -> None:
        """Raise ``PeerLost`` if a signal or another rank has failed the group during a wait."""
        if self.failure != earlier_failure:
            raise PeerLost(f"{self.failure} {self.here}")
        if self._watchdog is not None and self._watchdog.cause is not None:
            raise PeerLost(f"{self._watchdog.cause.text} {self.here}")

    # ---- failure and shutdown --------------------------------------------------------------------

    def fail(self, request: Request, error: BaseException, timeout: float) -> BaseException:
        """Mark the communicator as failed, and return the exception to raise for ``error``."""
        self._failed_requests.append(request)
        entry = request.entry
        if self._watchdog is not None:
            error = self._watchdog.explain(entry, error, timeout)
        self.recorder.end_wait()
        summary = str(error).splitlines()[0] if isinstance(error, ExchangeError) else ""
        self.failure = self.failure or summary or f"{entry} failed: {describe(error)}"
        skipped = self.order.skipped(entry.sequence_number if entry.is_backward else 0)
        if skipped is not None and isinstance(error, ExchangeError):
            return type(error)(
                f"{error}\nThis rank never ran the backward of {skipped} because its loss does not"
                " depend on it, and other ranks are waiting there. Use loss = exchange.join(loss)"
            )
        return error

    def leave(self, reason: str, *, failed: bool = False) -> None:
        """Stop exchanging, and tell the other ranks why. This may be called from any thread.

        Args:
            reason: The predicate of a sentence about this rank, such as "raised ValueError".
            failed: If ``True``, all ranks fail. Otherwise only those that wait for this rank do.
        """
        if (watchdog := self._watchdog) is not None:
            if failed:
                watchdog.abort(reason)
            watchdog.announce_exit(reason)
        elif self._host is not None and not self.failure and self._host.alive():
            announce_exit([self._host.group], reason)
        self.failure = self.failure or f"this rank {reason}"

    def exit_barrier(self, timeout: float) -> None:
        """Wait until all ranks are done, so that none closes a connection that is still in use.

        Raises:
            PeerLost: Another rank failed or did not reach the barrier within ``timeout`` seconds.
        """
        if (host := self._host) is None:
            return
        try:
            if host.is_open:
                call_with_timeout(partial(host.barrier, timeout), timeout)
            else:
                self._wait_for_ranks(host, "exit", {}, "shutdown", timeout)
        except (RuntimeError, CallTimeoutError) as error:
            cause = self._watchdog.read_cause() if self._watchdog is not None else None
            host.abort()  # Other ranks may be waiting for this one.
            reason = cause.text if cause else str(error) or "timed out"
            raise PeerLost(
                f"not all ranks reached the exit barrier {self.here}: {reason}"
            ) from error

    def close(self, exchange: ExchangeLike) -> None:
        """Tell the other ranks that one Exchange on this group has been closed."""
        if self._watchdog is not None and exchange in self._exchange_ids:
            self._watchdog.announce_close(self._exchange_ids[exchange])
        if self._deferred:
            self.check_ready()

    def release(self, reason: str, *, at_exit: bool = False) -> None:
        """Free all threads and sockets. The next exchange on the group gets a new communicator."""
        if not self._release_lock.acquire(blocking=False):
            return
        self.invalidate()
        self.failure = self.failure or f"this rank {reason}"
        if self._watchdog is not None:
            self._watchdog.announce_exit(reason)
            self._watchdog.stop(at_exit=at_exit)
        if self._host is not None:
            self._host.close()
        self._watchdog = None
        self._failed_requests.clear()
        self.order = BackwardOrder()  # The last token's graph refers back to this object.

    def invalidate(self) -> None:
        """Mark the communicator as unusable without touching its resources, as after a fork."""
        self._released = True

    def usable(self) -> bool:
        """Return whether this communicator still represents the caller's group."""
        if self._released:
            return False
        if self._transport is None:
            return self._was_initialized == dist.is_initialized()
        return self._transport.alive()

    def flight_record(self) -> FlightRecord:
        """Return the recent exchanges of this rank."""
        if self._watchdog is not None:
            return self._watchdog.record(self.failure)
        run = self._rendezvous.run if self._rendezvous else ""
        return self.recorder.snapshot(self.rank, self.size, run, failure=self.failure)
