"""Decides how to send each transfer in a plan, once the tensor shapes are known.

A tensor can be sent inside an envelope, in a separate message, or through a native collective. It
may also be copied locally, or have no rank at the other end. The resulting routing is plain data.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, cast

from .._protocol.checksum import CHECKSUM_BITS, Checksum
from .._protocol.description import Description
from .._protocol.dissemination import dissemination
from .._protocol.envelope import Route, encode_description
from .._protocol.messages import (
    Bucket,
    Payload,
    add_shapes,
    differentiable,
    digest_of_payload,
    group_by_dtype,
    is_small,
    local_copies,
    make_bucket,
    payloads_by_peer,
)
from .._protocol.plan import Native, Plan, Spec
from .._protocol.transport import eager_limit
from .._utils.reporting import Ranked
from .statistics import Volume


class Routing(NamedTuple):
    """Describes how each transfer is sent. Inputs and results are identified by their plan index.

    Args:
        routes: The route used to exchange envelopes with each peer, keyed by rank.
        remote_sends: The inputs that are sent to other ranks.
        differentiable_sends: The inputs with a dtype that supports gradients.
        differentiable_receives: The results with a dtype that supports gradients.
        none_grad_results: The results that are always ``None`` gradients.
        volume: The traffic for one run, or ``None`` if this rank has no peers.
        device_links: The connections that NCCL sets up on first use, regardless of tensor shapes.
            These are the communicator for ``plan.ranks``, each peer and direction on that
            communicator, and each kind of native collective.
        buckets: The messages sent after the envelopes, or a native collective's inputs and outputs.
        copies: An (input, result) pair for each tensor that this rank sends to itself.
        fills: The results that have no sender.
        rounds: For a native collective, the routes for each round of envelopes.
        checksum: For a native ``all_to_all`` with uneven chunks, checks that every pair of ranks
            agrees on the splits.
        packed_plan: For a native collective, the plan with only one transfer for each bucket.
    """

    routes: dict[int, Route]
    remote_sends: Sequence[int]
    differentiable_sends: tuple[int, ...]
    differentiable_receives: tuple[int, ...]
    none_grad_results: Sequence[int]
    volume: Volume | None = None
    device_links: frozenset[object] = frozenset()
    buckets: Sequence[Bucket] = ()
    copies: Sequence[tuple[int, int]] = ()
    fills: Sequence[int] = ()
    rounds: Sequence[Sequence[Route]] = ()
    checksum: Checksum | None = None
    packed_plan: Plan | None = None


def outline_messages(
    where: Ranked,
    plan: Plan,
    sent: Sequence[Spec],
    expected: Sequence[Spec],
    description: Description,
) -> Routing:
    """Decide which tensors are sent to or received from each peer, copied locally, or filled.

    The result doesn't depend on the shapes. It can't be used to send anything until
    :func:`route_messages` has completed its routes, buckets and volume.
    """
    outgoing = payloads_by_peer(plan.sends, sent, where.rank, description.call_fields)
    incoming = payloads_by_peer(plan.receives, expected, where.rank, description.call_fields)
    nothing = Payload()
    routes = {}
    for peer in sorted(outgoing.keys() | incoming.keys()):
        payloads = (outgoing.get(peer, nothing), incoming.get(peer, nothing))
        routes[peer] = Route(where.rank, peer, *payloads, b"", is_backward=description.is_backward)

    fills = tuple([j for j, transfer in enumerate(plan.receives) if transfer.peer is None])
    return Routing(
        routes=routes,
        remote_sends=tuple([i for payload in outgoing.values() for i in payload.indices]),
        differentiable_sends=differentiable_indices(sent),
        differentiable_receives=differentiable_indices(expected),
        none_grad_results=fills if description.is_backward else (),
        copies=tuple(local_copies(plan, where.rank)),
        fills=fills,
    )


def route_messages(
    outline: Routing,
    where: Ranked,
    plan: Plan,
    sent: Sequence[Spec],
    expected: Sequence[Spec],
    description: Description,
    *,
    on_device_backend: bool,
) -> Routing:
    """Decide which of an outline's tensors fit in the envelopes, and put the others in buckets."""
    # Envelopes live in host memory, so only CPU tensors can be inlined.
    limit = eager_limit(where.size) if description.device == "cpu" else -1
    text = encode_description(description)
    routes = {}
    buckets: list[Bucket] = []
    messages_sent = bytes_sent = bytes_received = 0
    for peer, route in outline.routes.items():
        outgoing = add_shapes(route.outgoing, peer, plan.sends, sent, limit, receive=False)
        incoming = add_shapes(route.incoming, peer, plan.receives, expected, limit, receive=True)
        routes[peer] = Route(
            where.rank,
            peer,
            outgoing,
            incoming,
            text,
            is_backward=description.is_backward,
            has_any_length=plan.has_any_length,
        )
        buckets += outgoing.buckets + incoming.buckets
        messages_sent += 1 if outgoing.inline else len(outgoing.buckets)
        bytes_sent += outgoing.nbytes
        bytes_received += incoming.nbytes
    # Post the sends first. Going by channel keeps the ranks from all starting with the same peer.
    transfers = (plan.sends, plan.receives)
    buckets.sort(key=lambda x: (x.receive, transfers[x.receive][x.indices[0]].channel))

    device_links: list[object] = []
    if on_device_backend:
        device_links = [(plan.ranks, x.peer, x.receive) for x in buckets if any(x.sizes)]
    return outline._replace(
        routes=routes,
        volume=Volume(messages_sent, bytes_sent, bytes_received) if routes else None,
        device_links=frozenset(device_links),
        buckets=tuple(buckets),
    )


def route_native_collective(
    where: Ranked,
    plan: Plan,
    sent: Sequence[Spec],
    expected: Sequence[Spec],
    description: Description,
    *,
    on_device_backend: bool,
) -> Routing:
    """Set up the envelopes and buckets for a native collective."""
    native = cast("Native", plan.native)
    rank = where.rank
    ranks = plan.ranks or range(where.size)
    own_position = ranks.index(rank)
    transfers = plan.sends + plan.receives
    specs = (*sent, *expected)
    has_splits = any(transfer.splits for transfer in transfers)
    if has_splits:  # The number of rows differs across ranks, so don't compare it.
        specs = tuple(Spec(shape[1:], dtype) for shape, dtype in specs)
    checksum = None
    if native.name == "all_to_all" and has_splits:
        # The splits differ across ranks, so compare them with a checksum instead.
        checksum = Checksum(plan, ranks, own_position)
    roots_and_splits = [(x.peer, () if checksum else x.splits) for x in transfers]
    context = (description.call_fields, native, plan.ranks, has_splits, roots_and_splits)
    payload = Payload(
        digest=digest_of_payload(range(len(specs)), transfers, specs, context),
        indices=tuple(range(len(sent))),
        checksum_bits=CHECKSUM_BITS if checksum else 0,
    )

    text = encode_description(description)
    is_backward = description.is_backward
    if on_device_backend:
        peers_by_round = [[ranks[i] for i in x] for x in dissemination(own_position, len(ranks))]
    else:  # Over the host, a message to a peer has to follow an envelope.
        peers_by_round = [[peer for peer in ranks if peer != rank]]
    rounds = [
        [Route(rank, x, payload, payload, text, is_backward=is_backward) for x in peers]
        for peers in peers_by_round
    ]

    groups = _group_leaves(plan, native, sent, expected)
    sends_rows = has_splits or native.name in ("reduce_scatter", "all_to_all")
    receives_rows = has_splits or native.name in ("all_gather", "all_to_all")
    buckets = [make_bucket(rank, x, expected, receive=True, has_rows=receives_rows) for x in groups]
    is_root = all(send.peer == rank for send in plan.sends)
    is_source = is_root or native.name != "broadcast"
    if is_source:
        buckets += [make_bucket(rank, x, sent, receive=False, has_rows=sends_rows) for x in groups]
    firsts = [group[0] for group in groups]
    packed_plan = plan.select(firsts, firsts)

    sources, destinations = (1, 1) if on_device_backend else map(len, peers_of(plan, where))
    volume = Volume(
        messages_sent=destinations * len(groups),
        bytes_sent=destinations * sum(spec.nbytes for spec in sent),
        bytes_received=sources * sum(spec.nbytes for spec in expected),
    )
    # Track which variants of the collective have already made NCCL connect. Uneven chunks use a
    # different algorithm and empty tensors don't open any connections, so each variant counts as a
    # separate link.
    algorithm = (native, plan.ranks, has_splits, volume.bytes_received > 0)
    only_sends = native.name == "reduce" and not is_root
    return Routing(
        routes={route.peer: route for routes in rounds for route in routes},
        remote_sends=payload.indices if is_source else (),
        differentiable_sends=differentiable_indices(sent),
        differentiable_receives=differentiable_indices(expected),
        none_grad_results=payload.indices if only_sends else (),
        volume=volume,
        device_links=frozenset([plan.ranks, algorithm] if on_device_backend else []),
        buckets=buckets,
        rounds=rounds,
        checksum=checksum,
        packed_plan=packed_plan,
    )


def peers_of(plan: Plan, where: Ranked) -> tuple[list[int], list[int]]:
    """Return the ranks that a native collective on the host receives from and sends to."""
    assert plan.native is not None
    peers = [peer for peer in plan.ranks or range(where.size) if peer != where.rank]
    if plan.native.name == "all_reduce":
        return peers, peers
    root = plan.sends[0].peer
    is_root = where.rank == root
    spokes = [peer for peer in peers if is_root or peer == root]
    only_sends = is_root == (plan.native.name == "broadcast")
    return ([], spokes) if only_sends else (spokes, [])


def _group_leaves(
    plan: Plan, native: Native, sent: Sequence[Spec], expected: Sequence[Spec]
) -> list[list[int]]:
    """Return the leaves that share each call to the backend. All ranks get the same answer."""
    keys = {}
    for i, (send, receive) in enumerate(zip(plan.sends, plan.receives, strict=True)):
        # In an uneven all_to_all, a leaf that's small here may be large on another rank. Otherwise,
        # the larger of its input and its result has the same size on all ranks.
        is_unknown = native.name == "all_to_all" and send.splits
        if is_small(sent[i]) and is_small(expected[i]) and not is_unknown:
            keys[i] = (send.splits, receive.splits)
    return group_by_dtype(range(len(sent)), sent, keys)


def differentiable_indices(specs: Sequence[Spec]) -> tuple[int, ...]:
    """Return the indices of the tensors with a dtype that supports gradients."""
    return tuple([i for i, spec in enumerate(specs) if differentiable(spec.dtype)])
