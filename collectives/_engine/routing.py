"""Decides how each transfer of a plan is sent, once the shapes of its tensors are known.

A tensor travels inside an envelope, in a message of its own or through a native collective. It
may also stay on this rank, or have no rank at the other end. The result is plain data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from .._protocol.checksum import CHECKSUM_BITS, Checksum
from .._protocol.description import digest
from .._protocol.dissemination import dissemination
from .._protocol.envelope import Route, encode_description
from .._protocol.messages import Payload, differentiable, local_copies, payloads_by_peer
from .._protocol.plan import Spec
from .._protocol.transport import eager_limit
from .statistics import Volume

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .._protocol.description import Description
    from .._protocol.messages import Bucket
    from .._protocol.plan import Native, Plan
    from .._utils.reporting import Ranked


class Routing(NamedTuple):
    """The way of each transfer. Inputs and results are given by their indices in the plan.

    Args:
        routes: The envelopes that are traded with each peer, by its rank.
        remote_sends: The inputs that travel to other ranks.
        differentiable_sends: The inputs whose dtype can have a gradient.
        differentiable_receives: The results whose dtype can have a gradient.
        none_grad_results: The results that are ``None`` gradients in every run.
        volume: The traffic of one run, or ``None`` if this rank has no peer.
        device_links: What NCCL connects at its first use, whatever the shapes: the communicator
            of ``plan.ranks``, each peer and direction on it, and each kind of native collective.
        buckets: The messages that follow the envelopes.
        copies: The (input, result) pairs of the tensors that this rank sends to itself.
        fills: The results that have no sender.
        rounds: For a native collective, the routes of each round of envelopes.
        checksum: For a native ``all_to_all`` of uneven chunks, compares the splits of all pairs.
    """

    routes: dict[int, Route]
    remote_sends: Sequence[int]
    differentiable_sends: tuple[int, ...]
    differentiable_receives: tuple[int, ...]
    none_grad_results: Sequence[int]
    volume: Volume | None
    device_links: frozenset[object]
    buckets: Sequence[Bucket] = ()
    copies: Sequence[tuple[int, int]] = ()
    fills: Sequence[int] = ()
    rounds: Sequence[Sequence[Route]] = ()
    checksum: Checksum | None = None


def route_messages(
    where: Ranked,
    plan: Plan,
    sent: Sequence[Spec],
    expected: Sequence[Spec],
    description: Description,
    *,
    on_device_backend: bool,
) -> Routing:
    """Decide what travels to and from each peer, what is copied, and what is filled."""
    rank = where.rank
    context = description.without_tensors()
    # An envelope is in host memory, so it can hold only CPU tensors.
    limit = eager_limit(where.size) if description.device == "cpu" else -1
    outgoing = payloads_by_peer(plan.sends, sent, rank, context, limit, receive=False)
    incoming = payloads_by_peer(plan.receives, expected, rank, context, limit, receive=True)

    text = encode_description(description)
    nothing = Payload()
    routes = {}
    for peer in sorted(outgoing.keys() | incoming.keys()):
        payloads = (outgoing.get(peer, nothing), incoming.get(peer, nothing))
        routes[peer] = Route(rank, peer, *payloads, text, is_backward=description.is_backward)

    buckets = [x for payload in (*outgoing.values(), *incoming.values()) for x in payload.buckets]
    device_links: list[object] = []
    if on_device_backend:
        device_links = [(plan.ranks, x.peer, x.receive) for x in buckets if any(x.sizes)]
    volume = Volume(
        messages_sent=sum(1 if x.inline else len(x.buckets) for x in outgoing.values()),
        bytes_sent=sum(x.nbytes for x in outgoing.values()),
        bytes_received=sum(x.nbytes for x in incoming.values()),
    )
    fills = tuple([j for j, transfer in enumerate(plan.receives) if transfer.peer is None])
    return Routing(
        routes=routes,
        remote_sends=tuple([i for payload in outgoing.values() for i in payload.indices]),
        differentiable_sends=differentiable_indices(sent),
        differentiable_receives=differentiable_indices(expected),
        none_grad_results=fills if description.is_backward else (),
        volume=volume if routes else None,
        device_links=frozenset(device_links),
        buckets=tuple(buckets),
        copies=tuple(local_copies(plan, rank)),
        fills=fills,
    )


def route_native_collective(
    where: Ranked,
    plan: Plan,
    sent: Sequence[Spec],
    expected: Sequence[Spec],
    description: Description,
    native: Native,
) -> Routing:
    """Plan the envelopes of a native collective, which moves the tensors itself."""
    rank = where.rank
    ranks = plan.ranks or range(where.size)
    own_position = ranks.index(rank)
    transfers = plan.sends + plan.receives
    specs = (*sent, *expected)
    has_splits = any(transfer.splits for transfer in transfers)
    if has_splits:  # The ranks then differ in their numbers of rows.
        specs = tuple(Spec(shape[1:], dtype) for shape, dtype in specs)
    checksum = None
    if native.name == "all_to_all" and has_splits:  # Each rank has its own splits.
        transfers = tuple(transfer._replace(splits=()) for transfer in transfers)
        checksum = Checksum(plan, ranks, own_position)
    context = description.without_tensors()
    payload = Payload(
        digest=digest((context, native, plan.ranks, has_splits, transfers, specs)),
        indices=tuple(range(len(sent))),
        checksum_bits=CHECKSUM_BITS if checksum else 0,
    )

    text = encode_description(description)
    is_backward = description.is_backward
    rounds = []
    for positions in dissemination(own_position, len(ranks)):
        peers = [ranks[position] for position in positions]
        rounds.append(
            [Route(rank, x, payload, payload, text, is_backward=is_backward) for x in peers]
        )

    volume = Volume(
        messages_sent=len(sent),
        bytes_sent=sum(spec.nbytes for spec in sent),
        bytes_received=sum(spec.nbytes for spec in expected),
    )
    # Uneven chunks take another algorithm, and empty tensors connect nothing.
    algorithm = (native, plan.ranks, has_splits, volume.bytes_received > 0)
    only_sends = native.name == "reduce" and any(send.peer != rank for send in plan.sends)
    return Routing(
        routes={route.peer: route for routes in rounds for route in routes},
        remote_sends=payload.indices,
        differentiable_sends=differentiable_indices(sent),
        differentiable_receives=differentiable_indices(expected),
        none_grad_results=payload.indices if only_sends else (),
        volume=volume,
        device_links=frozenset([plan.ranks, algorithm]),
        rounds=rounds,
        checksum=checksum,
    )


def differentiable_indices(specs: Sequence[Spec]) -> tuple[int, ...]:
    """Return the indices of the tensors whose dtype can have a gradient."""
    return tuple([i for i, spec in enumerate(specs) if differentiable(spec.dtype)])
