"""What users hold: an Exchange lists its operations and binds to a group at first use."""

from __future__ import annotations

import zlib
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Literal, TypeVar, cast

import torch

from .autograd import compile as compiled
from .autograd.join import join
from .engine.messages import Identity, differentiable
from .engine.prepared import CallCache, Statistics, Verify
from .engine.registry import registry
from .errors import ArgumentError, CollectivesError, ContextError, ExchangeClosed, TopologyError
from .operations import collective, halo, neighborhood, p2p, ring
from .topology import Mesh, Topology
from .utils.compiler import assume_constant_result, disable_compile
from .utils.settings import check_settings, check_timeout

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType

    from torch import Tensor

    from .engine.communicator import Communicator
    from .engine.flight_recorder import FlightRecord
    from .engine.plan import Axis
    from .runtime.context import Adapter

E = TypeVar("E", bound="Exchange")


class Exchange:
    """Exchanges tensors with neighbors, differentiably, in every runtime.

    Every rank calls the same operations in the same order. Results are new tensors, never views of
    an input; on one rank they are copies. An Exchange may be made before any rank is known (in
    ``LightningModule.__init__``): it looks for its ranks at first use. It can be pickled and
    deep-copied; a copy looks for its ranks anew.

    The gradient is that of the **sum over ranks** of the losses. DDP then divides by the number of
    ranks: with a mean local loss the DDP gradient equals the single-process one, with no factor.

    Args:
        topology: A Ring, Mesh, Graph or Schedule, or a function of the number of ranks that makes
            one: ``Exchange(Ring, adapter)``. It is pickled with the Exchange, which a lambda cannot
            be: ``partial(Mesh.balanced, ndim=2)`` can.
        adapter: Finds rank, device and process group: see the package ``adapters``.
        name: A name for error messages and profilers; ranks must agree on it.
        timeout: Seconds that a rank waits for an exchange.
        verify: "auto": ranks that call different exchanges are told so. "always": they compare
            headers before each exchange, so they know within a round trip; small messages take two
            to three times as long. "off": neither, and nothing watches over waits. The same on all
            ranks.

    Example:
        >>> from collectives.testing import simulate
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     mine = torch.tensor([float(exchange.rank)])
        ...     from_left, from_right = exchange.exchange(to_left=mine, to_right=mine)
        ...     return from_left.item(), from_right.item()
        >>> simulate(3, program)
        [(2.0, 1.0), (0.0, 2.0), (1.0, 0.0)]
    """

    shift = p2p.shift
    exchange = p2p.exchange
    permute = p2p.permute
    start_shift = p2p.start_shift
    start_exchange = p2p.start_exchange
    ring_pass = ring.ring_pass
    ring_fold = ring.ring_fold
    ring_scan = ring.ring_scan
    halo_exchange = halo.halo_exchange
    halo_reduce = halo.halo_reduce
    neighbor_allgather = neighborhood.neighbor_allgather
    neighbor_alltoall = neighborhood.neighbor_alltoall
    neighbor_allreduce = neighborhood.neighbor_allreduce
    gossip_ = neighborhood.gossip_
    consensus_distance = neighborhood.consensus_distance
    all_gather = collective.all_gather
    reduce_scatter = collective.reduce_scatter
    all_reduce = collective.all_reduce
    all_to_all = collective.all_to_all
    broadcast = collective.broadcast

    def __init__(
        self,
        topology: Topology | Callable[[int], Topology],
        adapter: Adapter,
        *,
        name: str | None = None,
        timeout: float = 300.0,
        verify: Verify = "auto",
    ) -> None:
        if isinstance(adapter, type) or not callable(getattr(adapter, "context", None)):
            raise ArgumentError(
                "Exchange: expected an adapter (LightningAdapter, FabricAdapter, RawDDPAdapter),"
                f" got {adapter!r}"
            )
        known = isinstance(topology, Topology) or callable(topology)
        if not known or cast("object", topology) is Mesh:
            raise ArgumentError(
                "Exchange: expected a topology, such as Ring(4), or a function of the number of"
                " ranks, such as Ring or partial(Mesh.balanced, ndim=2), got"
                f" {topology!r}"
            )
        if verify not in ("auto", "always", "off"):
            raise ArgumentError(
                f"Exchange: verify must be 'auto', 'always' or 'off', got {verify!r}"
            )
        self.identity = Identity(name or "", "", verify)
        self.timeout = check_timeout(timeout)
        self.statistics: defaultdict[str, Statistics] = defaultdict(Statistics)
        self.calls = CallCache()
        self.handle = compiled.register(self)
        self.read_step: Callable[[], tuple[int, ...]] | None = getattr(adapter, "step", None)
        self._topology_source, self._adapter = topology, adapter
        self._topology: Topology | None = None
        self._communicator: Communicator | None = None
        self._last_size = 0
        self._closed = False

    # ---- binding: from the adapter's context to the communicator of the group --------------------

    @property
    def communicator(self) -> Communicator:
        """The communicator of the group; found at first use, and again after a fork."""
        if torch.compiler.is_dynamo_compiling():
            _bind_while_compiling(self.handle)
        elif self._communicator is None or not self._communicator.usable():
            self.bind()
        return self._communicator  # type: ignore[return-value]  # bound

    def bind(self) -> None:
        """Look for the ranks, unless they are known already."""
        if self._communicator is not None and self._communicator.usable():
            return
        if self._closed:
            raise ExchangeClosed(f"{self!r} was closed; make a new one")
        check_settings()
        self._communicator, self.calls = None, CallCache()
        context = self._adapter.context()
        if context.size == 1 and self._last_size > 1 and not context.alone:
            raise ContextError(
                f"this Exchange belongs to {self._last_size} ranks, but here is no process group"
                " (it was destroyed, or this is a copy in another process): nothing would be"
                " exchanged. Use it where the group is, or give the adapter alone=True"
            )
        self._topology = _resolve(self._topology_source, context.size)
        text = repr(self._topology)
        digest = f"{text[:80]}... #{zlib.crc32(text.encode()):08x}"  # a graph of many edges is long
        self.identity = self.identity._replace(topology=text if len(text) < 1000 else digest)
        self._communicator = registry.get(context)
        self._last_size = context.size
        attach = getattr(self._adapter, "attach", None)
        if attach is not None:
            attach(self)

    @property
    def rank(self) -> int:
        """Position of this process in the topology."""
        return self.communicator.rank

    @property
    def size(self) -> int:
        """Number of ranks of the topology."""
        return self.communicator.size

    @property
    def device(self) -> torch.device:
        """Where exchanged tensors live."""
        return self.communicator.device

    @property
    def topology(self) -> Topology:
        """The topology, with its number of ranks."""
        self.communicator  # noqa: B018 - binds
        return self._topology  # type: ignore[return-value]  # bound

    # ---- backward and steps ----------------------------------------------------------------------

    def join(self, loss: Tensor) -> Tensor:
        """Tie all exchanges since the last join to ``loss``: call it before ``backward()``.

        Then every rank runs the backward of every exchange, in the same order, even where its own
        loss does not depend on one (a causal skip, a detached term, an unused output). Otherwise
        the ranks whose loss does would wait for it. The value is unchanged. With several losses,
        join each where it is computed. LightningAdapter does it by itself.

        Every rank must call it. Gradient: passes through.

        Args:
            loss: A floating-point tensor.

        Returns:
            A tensor equal to ``loss``.
        """
        known: object = loss
        if not isinstance(known, torch.Tensor) or not differentiable(known.dtype):
            raise ArgumentError(f"join: expected a floating-point tensor, got {loss!r}")
        return join(self.communicator, loss)

    @disable_compile
    def mark_step(self, *numbers: int) -> None:
        """Tell where the training loop stands: ranks that are out of step no longer match.

        Every rank calls it between two steps, with the same numbers, such as epoch and step.

        Raises:
            DeadExchange: The last backward ran only some of the exchanges of its step.
            PendingDropped: A started exchange was thrown away without ``wait()``.
        """
        if any(type(n) is not int for n in numbers):
            raise ArgumentError(f"mark_step: expected ints, such as epoch and step, got {numbers}")
        communicator = self.communicator
        communicator.check_ready()
        communicator.set_step(numbers)
        communicator.order.check()

    # ---- what it has done ------------------------------------------------------------------------

    def stats(self) -> dict[str, float]:
        """Return what this Exchange has moved on this rank, for a logger; the numbers only grow.

        Returns:
            ``exchanges`` (backward included), ``messages_sent``, ``bytes_sent``,
            ``bytes_received``, ``bytes`` (both), ``seconds`` (from posting to arrival), ``wait_ms``
            (milliseconds of these that this rank stood still), and the same of each operation, such
            as ``shift/bytes``. Copies within the rank are not counted.
        """
        self.communicator  # noqa: B018 - binds
        total: defaultdict[str, float] = defaultdict(float, Statistics().as_dict())
        for operation, counted in list(self.statistics.items()):
            for name, value in counted.as_dict().items():
                total[name] += value
                total[f"{operation}/{name}"] = value
        return dict(total)

    def flight_record(self) -> FlightRecord:
        """Return the last 64 exchanges of this rank's group: names, shapes and times, never values.

        ``.save(folder)`` writes them. From the files of all ranks, ``python -m collectives
        flight-record folder`` says who was where, and ``timeline folder`` draws who waited when.
        """
        if self._closed:
            raise ExchangeClosed(f"{self!r} was closed; take its flight record before close()")
        return (self._communicator or self.communicator).flight_record()  # of an ended group too

    def explain(
        self,
        operation: Literal["shift", "exchange", "permute"],
        *,
        offset: int = 1,
        axis: Axis = None,
        pairs: p2p.Pairs = (),
    ) -> str:
        """Say who sends what to whom; this rank's line is marked. Nothing is sent.

        Works before the ranks are up if the topology has a fixed size.
        """
        bound = self._communicator
        topology = _resolve(self._topology_source, bound.size if bound else None)
        return p2p.explain(topology, bound.rank if bound else None, operation, offset, axis, pairs)

    # ---- the end ---------------------------------------------------------------------------------

    def abort(self, reason: str) -> None:
        """Fail on all ranks: what waits raises now, and the group cannot be used any more.

        Any rank may call it, from any thread, for a failure outside of an exchange.

        Args:
            reason: A sentence for the error text of all ranks.
        """
        self.communicator.leave(f"aborted: {reason}", failed=True)

    def close(self) -> None:
        """End this Exchange; the process group stays. Neighbors that wait for it get an error."""
        communicator, self._communicator = self._communicator, None
        closed, self._closed = self._closed, True
        if communicator is not None and not closed and communicator.usable():
            communicator.close(self)

    def __enter__(self: E) -> E:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is not None and not (isinstance(error, SystemExit) and not error.code):
            if self._communicator is not None and not isinstance(error, CollectivesError):
                self._communicator.leave(f"raised {type(error).__name__}: {error}", failed=True)
            self._communicator, self._closed = None, True
            return
        self.close()

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to this process."""
        return {
            **self.__dict__,
            "_communicator": None,
            "statistics": None,
            "read_step": None,
            "calls": CallCache(),
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self.statistics = defaultdict(Statistics)
        self.read_step = getattr(self._adapter, "step", None)
        self.handle = compiled.register(self)

    def __repr__(self) -> str:
        name = f", name={self.identity.name!r}" if self.identity.name else ""
        topology = getattr(self._topology_source, "__name__", None) or repr(self._topology_source)
        return f"Exchange({topology}, {type(self._adapter).__name__}{name})"


@assume_constant_result
def _bind_while_compiling(handle: str) -> None:
    """Run ``bind`` instead of compiling it."""
    exchange = compiled.find(handle)
    assert isinstance(exchange, Exchange)
    exchange.bind()


def _resolve(made_by: Topology | Callable[[int], Topology], size: int | None) -> Topology:
    topology: object = made_by
    if not isinstance(made_by, Topology):
        if size is None:
            raise TopologyError(
                f"the topology is made by {made_by!r} when the number of ranks is known, which it"
                " is not yet; use the exchange first, or give it a topology of a fixed size"
            )
        topology = made_by(size)
    if not isinstance(topology, Topology):
        raise TopologyError(
            "Exchange: expected a topology or a function of the number of ranks that makes one,"
            f" got {topology!r} from {made_by!r}"
        )
    if size is not None and topology.size != size:
        raise TopologyError(
            f"Exchange: {topology!r} has {topology.size} ranks, but the group has {size}; start"
            f" {topology.size} processes, or let the size decide: Exchange(Ring, adapter)"
        )
    return topology
