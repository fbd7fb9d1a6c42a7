"""An operation of an Exchange with the shapes that travel: made once, run many times."""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Literal, NamedTuple, Protocol

from .messages import Identity, Spec, differentiable, plan_messages
from .plan import Plan

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from .communicator import Communicator

_MOST_CALLS = 4096  # kept of one Exchange

Verify = Literal["auto", "always", "off"]


class Statistics:
    """What one operation of an Exchange has moved on this rank, backward included."""

    __slots__ = ("bytes_received", "bytes_sent", "exchanges", "messages_sent", "seconds", "waited")

    def __init__(self) -> None:
        self.exchanges = self.messages_sent = self.bytes_sent = self.bytes_received = 0
        self.seconds = self.waited = 0.0  # from posting to arrival; of these, standing still

    def as_numbers(self) -> dict[str, float]:
        """Return what a logger takes."""
        return {
            "exchanges": self.exchanges,
            "messages_sent": self.messages_sent,
            "bytes_sent": self.bytes_sent,
            "bytes_received": self.bytes_received,
            "bytes": self.bytes_sent + self.bytes_received,
            "seconds": self.seconds,
            "wait_ms": 1000 * self.waited,
        }


class ExchangeLike(Protocol):
    """What the engine must know of an Exchange."""

    @property
    def communicator(self) -> Communicator:
        """Of its group."""
        ...

    handle: str  # compiled code finds it by this string
    read_step: Callable[[], tuple[int, ...]] | None  # where the runtime's loop stands, if it knows
    identity: Identity  # what ranks must agree on
    timeout: float
    owner: int  # its number in the group, in order of first use; 0: not used yet
    statistics: defaultdict[str, Statistics]
    calls: dict[object, PreparedCall]  # the prepared calls, by plan and shapes


class Options(NamedTuple):
    """How a call runs this time.

    Args:
        number: The number of the exchange in its group. A backward has that of its forward; 0: a
            new one.
        fill: Value of results that nobody sends.
        out: Buffers to receive into.
        timeout: Seconds; 0: those of the Exchange.
    """

    number: int = 0
    fill: float = 0
    out: Sequence[Tensor] | None = None
    timeout: float = 0


class PreparedCall:
    """A plan with the shapes that travel.

    Args:
        exchange: The Exchange.
        plan: Who sends what to whom.
        sent: Shape and data type of each tensor that is sent.
        expected: Shape and data type of each tensor that arrives.
        grad: Whether gradients are recorded.
        phase: "forward", "backward", "backward of backward", or "tangent" (of forward mode).
    """

    def __init__(
        self,
        exchange: ExchangeLike,
        plan: Plan,
        sent: tuple[Spec, ...],
        expected: tuple[Spec, ...],
        *,
        grad: bool,
        phase: str = "forward",
    ) -> None:
        # The Exchange keeps its prepared calls. If they kept it as well, a process group that was
        # destroyed would stay in memory until the next garbage collection.
        self._exchange = weakref.ref(exchange)
        self.plan, self.sent, self.expected = plan, sent, expected
        self.grad, self.phase = grad, phase
        rank = exchange.communicator.rank
        self.messages = plan_messages(
            plan, rank, sent, expected, exchange.identity, phase, grad=grad
        )
        self.statistics = exchange.statistics[plan.operation.partition("(")[0]]
        self.differentiable = any(differentiable(spec.dtype) for spec in (*sent, *expected))

    @property
    def exchange(self) -> ExchangeLike:
        """The Exchange; whoever runs the call keeps it alive."""
        found = self._exchange()
        assert found is not None
        return found

    @cached_property
    def gradient(self) -> PreparedCall:
        """The exchange of the gradients."""
        return self._linear(
            self.plan.reverse(), self.expected, self.sent, phase_of_gradient(self.phase)
        )

    @cached_property
    def tangent(self) -> PreparedCall:
        """The exchange of the tangents of forward-mode differentiation."""
        return self._linear(self.plan, self.sent, self.expected, "tangent")

    def _linear(
        self, plan: Plan, sent: Sequence[Spec], expected: Sequence[Spec], phase: str
    ) -> PreparedCall:
        linear = only_differentiable(plan, sent, expected)
        return PreparedCall(self.exchange, *linear, grad=self.grad, phase=phase)

    @property
    def range(self) -> str:
        """Name of the exchange for profilers: ``collectives::shift[offset=1,axis=ring] kv``."""
        name, _, arguments = self.plan.operation.replace("'", "").partition("(")
        arguments = arguments.removesuffix(")").replace(", ", ",")
        operation = f"{name}[{arguments}]" if arguments else name
        phase = "" if self.phase == "forward" else self.phase
        return " ".join(
            filter(None, (f"collectives::{operation}", self.exchange.identity.name, phase))
        )


def phase_of_gradient(phase: str) -> str:
    """Return the phase in which the gradients of an exchange travel."""
    return "backward of backward" if phase == "backward" else "backward"


def only_differentiable(
    plan: Plan, sent: Sequence[Spec], expected: Sequence[Spec]
) -> tuple[Plan, tuple[Spec, ...], tuple[Spec, ...]]:
    """Return a plan, and what it sends and receives, without integers."""
    sends = [i for i, spec in enumerate(sent) if differentiable(spec.dtype)]
    receives = [i for i, spec in enumerate(expected) if differentiable(spec.dtype)]
    linear = Plan(
        plan.operation,
        tuple([plan.sends[i] for i in sends]),
        tuple([plan.receives[i] for i in receives]),
    )
    return linear, tuple([sent[i] for i in sends]), tuple([expected[i] for i in receives])


def prepare_call(
    exchange: ExchangeLike,
    plan: Plan,
    sent: tuple[tuple[Sequence[int], torch.dtype], ...],
    expected: Sequence[Spec] | None = None,
    *,
    grad: bool,
    phase: str = "forward",
) -> PreparedCall:
    """Return a call, made where it is new; ``expected`` None: what arrives is like what leaves."""
    arriving = sent if expected is None else tuple(expected)
    key = (plan, sent, arriving, grad, phase)
    call = exchange.calls.get(key)
    if call is None:
        if len(exchange.calls) >= _MOST_CALLS:
            exchange.calls.clear()
        specs = [tuple(Spec(tuple(s), d) for s, d in kind) for kind in (sent, arriving)]
        call = exchange.calls[key] = PreparedCall(exchange, plan, *specs, grad=grad, phase=phase)
    return call
