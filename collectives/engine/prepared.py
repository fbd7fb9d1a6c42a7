"""Caches the messages of an operation for each input signature."""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Literal, NamedTuple, Protocol

from .messages import Identity, MessagePlan, Spec, differentiable, plan_messages

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from .communicator import Communicator
    from .plan import Plan

_MAX_CACHED_CALLS = 4096  # The limit applies to each Exchange.

Verify = Literal["auto", "always", "off"]


class Statistics:
    """Traffic counters for one operation of an Exchange, including its backward pass."""

    def __init__(self) -> None:
        self._exchanges = self._messages_sent = self._bytes_sent = self._bytes_received = 0
        self._seconds = self._waited = 0.0

    def add(self, messages: MessagePlan, seconds: float, waited: float) -> None:
        """Count an exchange that took ``seconds`` and blocked the host for ``waited`` seconds."""
        self._exchanges += 1
        if messages.peers:
            self._messages_sent += messages.messages_sent
            self._bytes_sent += messages.bytes_sent
            self._bytes_received += messages.bytes_received
            self._seconds += seconds
            self._waited += waited

    def as_dict(self) -> dict[str, float]:
        """Return the counters as metrics for a logger."""
        return {
            "exchanges": self._exchanges,
            "messages_sent": self._messages_sent,
            "bytes_sent": self._bytes_sent,
            "bytes_received": self._bytes_received,
            "bytes": self._bytes_sent + self._bytes_received,
            "seconds": self._seconds,
            "wait_ms": 1000 * self._waited,
        }


class ExchangeLike(Protocol):
    """The part of ``Exchange`` that the lower layers use."""

    @property
    def communicator(self) -> Communicator:
        """The communicator of this exchange's process group."""
        ...

    handle: str  # identifies the Exchange in compiled graphs
    read_step: Callable[[], tuple[int, ...]] | None  # returns the framework's training step
    identity: Identity
    timeout: float
    statistics: defaultdict[str, Statistics]
    calls: CallCache


class Options(NamedTuple):
    """The arguments of a call that do not affect its messages.

    Args:
        sequence_number: For a backward exchange, that of its forward exchange; 0 assigns a new one.
        fill: The value of results that have no sender.
        out: Buffers to receive into.
        timeout: The timeout in seconds, or 0 for that of the Exchange.
        call_site: The call site to report. An autograd device thread has no user frames to inspect.
    """

    sequence_number: int = 0
    fill: float = 0
    out: Sequence[Tensor] | None = None
    timeout: float = 0
    call_site: object = None


class PreparedCall:
    """A plan specialized to the shapes, dtypes and device of its tensors.

    Args:
        exchange: The Exchange that the call belongs to.
        plan: The sends and receives of this rank.
        sent: The spec of each input.
        expected: The spec of each result.
        device: The device of the inputs and results.
        grad: Whether grad mode is enabled.
        phase: "forward", "backward", "backward of backward", or "tangent" for forward-mode AD.
    """

    def __init__(
        self,
        exchange: ExchangeLike,
        plan: Plan,
        sent: tuple[Spec, ...],
        expected: tuple[Spec, ...],
        *,
        device: torch.device,
        grad: bool,
        phase: str,
    ) -> None:
        # A weak reference avoids a cycle with the Exchange's cache.
        self._exchange = weakref.ref(exchange)
        self.plan, self.sent, self.expected = plan, sent, expected
        self.device, self.grad, self.phase = device, grad, phase
        communicator = exchange.communicator
        self.messages = plan_messages(
            plan,
            communicator.rank,
            communicator.size,
            sent,
            expected,
            exchange.identity,
            phase,
            grad=grad,
            device_type=device.type,
        )
        self.exchange_id = communicator.exchange_id(exchange)
        self.statistics = exchange.statistics[plan.name]
        self.is_connected = False  # Whether NCCL has made the connections that this call needs.
        self.is_backward = self.messages.description.is_backward
        self.differentiable = any(differentiable(spec.dtype) for spec in (*sent, *expected))

    @property
    def exchange(self) -> ExchangeLike:
        """The Exchange, which the caller must keep alive."""
        exchange = self._exchange()
        assert exchange is not None
        return exchange

    @cached_property
    def gradient(self) -> PreparedCall:
        """The call that returns the gradients to their senders."""
        phase = phase_of_gradient(self.phase)
        return self._derive(self.plan.reverse(), self.expected, self.sent, phase)

    @cached_property
    def tangent(self) -> PreparedCall:
        """The call that sends the tangents in forward-mode AD."""
        return self._derive(self.plan, self.sent, self.expected, "tangent")

    def _derive(
        self, plan: Plan, sent: Sequence[Spec], expected: Sequence[Spec], phase: str
    ) -> PreparedCall:
        linear = only_differentiable(plan, sent, expected)
        return PreparedCall(self.exchange, *linear, device=self.device, grad=self.grad, phase=phase)

    @cached_property
    def indices_by_peer(self) -> dict[tuple[int, bool], list[int]]:
        """The tensor indices for each (peer, is receive) pair, in the same order on both ends."""
        indices: dict[tuple[int, bool], list[int]] = {}
        for bucket in self.messages.buckets:
            indices.setdefault((bucket.peer, bucket.receive), []).extend(bucket.indices)
        return indices

    @property
    def profiler_label(self) -> str:
        """The name shown in profilers, such as ``collectives::shift[offset=1,axis=ring] kv``."""
        name, arguments = self.plan.name, self.plan.arguments.replace("'", "").replace(", ", ",")
        operation = f"collectives::{name}[{arguments}]" if arguments else f"collectives::{name}"
        phase = "" if self.phase == "forward" else self.phase
        return " ".join(filter(None, (operation, self.exchange.identity.name, phase)))


class CallCache(dict[object, PreparedCall]):
    """The prepared calls of one Exchange. Its size is bounded because shapes may be dynamic."""

    def add(self, key: object, call: PreparedCall) -> None:
        """Store a call, first clearing the cache if it is full."""
        if len(self) >= _MAX_CACHED_CALLS:
            self.clear()
        self[key] = call


def phase_of_gradient(phase: str) -> str:
    """Return the phase in which the gradients of an exchange in ``phase`` are sent."""
    return "backward of backward" if phase == "backward" else "backward"


def only_differentiable(
    plan: Plan, sent: Sequence[Spec], expected: Sequence[Spec]
) -> tuple[Plan, tuple[Spec, ...], tuple[Spec, ...]]:
    """Remove the non-differentiable tensors from a plan and its specs."""
    sends = [i for i, spec in enumerate(sent) if differentiable(spec.dtype)]
    receives = [i for i, spec in enumerate(expected) if differentiable(spec.dtype)]
    linear = plan._replace(
        sends=tuple([plan.sends[i] for i in sends]),
        receives=tuple([plan.receives[i] for i in receives]),
    )
    return linear, tuple([sent[i] for i in sends]), tuple([expected[i] for i in receives])


def prepare_call(
    exchange: ExchangeLike,
    plan: Plan,
    sent: tuple[tuple[Sequence[int], torch.dtype], ...],
    expected: Sequence[Spec] | None = None,
    *,
    device: torch.device,
    grad: bool,
    phase: str = "forward",
) -> PreparedCall:
    """Return the cached call for these arguments. ``expected`` defaults to ``sent``."""
    received = sent if expected is None else tuple(expected)
    key = (plan, sent, received, device, grad, phase)
    call = exchange.calls.get(key)
    if call is None:
        specs = [tuple(Spec(tuple(s), d) for s, d in side) for side in (sent, received)]
        call = PreparedCall(exchange, plan, *specs, device=device, grad=grad, phase=phase)
        exchange.calls.add(key, call)
    return call
