"""Turns a plan and its tensor shapes into a list of messages.

Small tensors with the same peer, channel and dtype are flattened into one message, called a bucket.
Both ends compute the same buckets because both know the shapes and their order.
"""

from __future__ import annotations

import math
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple

import torch

from ..errors import ArgumentError
from .flight_recorder import Description

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .plan import Plan, Transfer

# On gloo, posting sends first is 20% faster at 1 MiB, but 10% slower at 64 MiB.
_MAX_SEND_FIRST_BYTES = 2**23
_MAX_BUCKETED_BYTES = 64 * 1024  # up to this size, a copy is cheaper than a separate message
# The dtypes that torch.cat and arithmetic support. Others, such as float8, are never bucketed.
STANDARD_DTYPES = frozenset(
    {
        torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.complex64,
        torch.complex128, torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8,
        torch.bool,
    }
)  # fmt: skip


class Spec(NamedTuple):
    """The shape and dtype of a tensor."""

    shape: tuple[int, ...]
    dtype: torch.dtype

    def __str__(self) -> str:
        return f"{str(self.dtype).removeprefix('torch.')}[{', '.join(map(str, self.shape))}]"

    @property
    def nbytes(self) -> int:
        """The size in bytes."""
        return math.prod(self.shape) * self.dtype.itemsize


class Identity(NamedTuple):
    """The arguments of an Exchange that must be the same on all ranks.

    Args:
        name: The name used in error messages.
        topology: The ``repr`` of the topology, abbreviated with a hash if it is long.
        verify: The ``verify`` option.
    """

    name: str
    topology: str
    verify: str


class Bucket(NamedTuple):
    """Tensors that are sent or received as one message.

    Args:
        peer: The rank at the other end.
        digest: A hash of everything that both ends must agree on.
        indices: The indices of the tensors in the plan's sends or receives.
        sizes: The number of elements of each tensor.
        nbytes: The size of the message.
        receive: ``True`` for a receive, ``False`` for a send.
    """

    peer: int
    digest: int
    indices: tuple[int, ...]
    sizes: tuple[int, ...]
    nbytes: int
    receive: bool


class MessagePlan(NamedTuple):
    """The messages and local copies of one rank for one plan and input signature.

    Args:
        buckets: The messages in posting order. A native collective has none.
        copies: The (send index, receive index) pairs of tensors that this rank sends to itself.
        fills: The indices of results that have no sender.
        peers: For each peer, the digests of the sends and of the receives; 0 if there are none.
        description: The description of the exchange, without the step.
        messages_sent: The number of outgoing messages.
        bytes_sent: The total size of the outgoing messages.
        bytes_received: The total size of the incoming messages.
    """

    buckets: tuple[Bucket, ...]
    copies: tuple[tuple[int, int], ...]
    fills: tuple[int, ...]
    peers: dict[int, tuple[int, int]]
    description: Description
    messages_sent: int
    bytes_sent: int
    bytes_received: int


def differentiable(dtype: torch.dtype) -> bool:
    """Return whether tensors of this dtype can have gradients."""
    return dtype.is_floating_point or dtype.is_complex


def digest(value: object) -> int:
    """Return a 64-bit hash of ``repr(value)``. Unlike ``hash``, it is the same in every process."""
    return int.from_bytes(blake2b(repr(value).encode(), digest_size=8).digest(), "little")


@lru_cache
def step_digest(step: str, loop: str) -> int:
    """Return the digest of a position in the training loop."""
    return digest((step, loop))


def plan_messages(
    plan: Plan,
    rank: int,
    size: int,
    sent: tuple[Spec, ...],
    received: tuple[Spec, ...],
    identity: Identity,
    phase: str,
    *,
    grad: bool,
    device_type: str = "cpu",
) -> MessagePlan:
    """Compute the messages of a plan.

    Args:
        plan: The sends and receives of this rank.
        rank: The rank of this process.
        size: The size of the group.
        sent: The spec of each input.
        received: The spec of each result.
        identity: The identity of the Exchange.
        phase: The autograd phase, such as "forward".
        grad: Whether grad mode is enabled.
        device_type: The device type of the tensors.

    Raises:
        ArgumentError: A tensor that this rank sends to itself does not have the expected spec.
    """
    inputs, outputs = _format_specs(plan.sends, sent), _format_specs(plan.receives, received)
    tensors = inputs if inputs == outputs else f"{inputs} -> {outputs}"
    description = Description(
        operation=plan.operation,
        name=identity.name,
        topology=identity.topology,
        phase=phase,
        grad=_grad_mode((*sent, *received), grad=grad),
        verify=identity.verify,
        tensors=tensors if device_type == "cpu" else f"{tensors} on {device_type}",
    )
    if plan.collective:
        key = digest((description, plan, sent, received))
        peers = {peer: (key, key) for rank_pair in dissemination(rank, size) for peer in rank_pair}
        nbytes = [sum(spec.nbytes for spec in specs) for specs in (sent, received)]
        return MessagePlan((), (), (), peers, description, len(sent), *nbytes)
    context = (plan.operation, identity, phase, device_type)
    sends = _buckets(plan.sends, sent, rank, context, grad=grad, receive=False)
    receives = _buckets(plan.receives, received, rank, context, grad=grad, receive=True)
    bytes_sent = sum(bucket.nbytes for bucket in sends)
    return MessagePlan(
        buckets=sends + receives if bytes_sent < _MAX_SEND_FIRST_BYTES else receives + sends,
        copies=_local_copies(plan, rank, sent, received),
        fills=tuple(i for i, transfer in enumerate(plan.receives) if transfer.peer is None),
        peers=_peer_digests(sends + receives),
        description=description,
        messages_sent=len(sends),
        bytes_sent=bytes_sent,
        bytes_received=sum(bucket.nbytes for bucket in receives),
    )


def dissemination(rank: int, size: int) -> list[set[int]]:
    """Return this rank's peers in each round of a symmetric dissemination barrier.

    After round k, a rank has heard directly or indirectly from 3**(k + 1) consecutive ranks.
    """
    rounds, distance = [], 1
    while distance < size:
        rounds.append({(rank - distance) % size, (rank + distance) % size})
        distance *= 3
    return rounds


def _buckets(
    transfers: Sequence[Transfer],
    specs: Sequence[Spec],
    rank: int,
    context: object,
    *,
    grad: bool,
    receive: bool,
) -> tuple[Bucket, ...]:
    groups: dict[tuple[int, int, object], list[int]] = {}
    order = sorted(range(len(specs)), key=lambda i: (transfers[i].channel, transfers[i].leaf))
    for i in order:
        peer, channel = transfers[i].peer, transfers[i].channel
        if peer is not None and peer != rank:
            small = specs[i].nbytes <= _MAX_BUCKETED_BYTES and specs[i].dtype in STANDARD_DTYPES
            groups.setdefault((peer, channel, specs[i].dtype if small else i), []).append(i)
    buckets = []
    for (peer, channel, _), indices in groups.items():
        leaves = [(transfers[i].leaf, str(specs[i])) for i in indices]
        trees = sorted({transfers[i].tree for i in indices})
        grad_mode = _grad_mode([specs[i] for i in indices], grad=grad)
        key = digest((context, grad_mode, channel, trees, leaves))
        sizes = tuple(math.prod(specs[i].shape) for i in indices)
        nbytes = sum(specs[i].nbytes for i in indices)
        buckets.append(Bucket(peer, key, tuple(indices), sizes, nbytes, receive))
    return tuple(buckets)


def _peer_digests(buckets: Sequence[Bucket]) -> dict[int, tuple[int, int]]:
    by_peer: dict[int, tuple[list[int], list[int]]] = {}
    for bucket in buckets:
        by_peer.setdefault(bucket.peer, ([], []))[bucket.receive].append(bucket.digest)
    return {
        peer: (digest(sends) if sends else 0, digest(receives) if receives else 0)
        for peer, (sends, receives) in sorted(by_peer.items())
    }


def _local_copies(
    plan: Plan, rank: int, sent: Sequence[Spec], received: Sequence[Spec]
) -> tuple[tuple[int, int], ...]:
    sources = {(t.channel, t.leaf): i for i, t in enumerate(plan.sends) if t.peer == rank}
    copies = tuple(
        (sources[t.channel, t.leaf], j) for j, t in enumerate(plan.receives) if t.peer == rank
    )
    for i, j in copies:
        if sent[i] != received[j]:
            raise ArgumentError(
                f"{plan.operation}: like= expects {received[j]}, but rank {rank} sends {sent[i]} to"
                " itself; pass a like= with the shape and dtype of the input"
            )
    return copies


def _grad_mode(specs: Sequence[Spec], *, grad: bool) -> str:
    if not any(differentiable(spec.dtype) for spec in specs):
        return ""
    return "grad" if grad else "no grad"


def _format_specs(transfers: Sequence[Transfer], specs: Sequence[Spec]) -> str:
    """Format the dtypes, shapes and pytree structure of each channel."""
    leaves: dict[int, list[str]] = {}
    trees: dict[int, str] = {}
    for transfer, spec in zip(transfers, specs, strict=True):
        leaves.setdefault(transfer.channel, []).append(str(spec))
        trees[transfer.channel] = f" as {transfer.tree}" if transfer.tree else ""
    channels = [_abbreviate(leaves[channel]) + trees[channel] for channel in leaves]
    if len(set(channels)) == 1 and len(channels) > 1:
        return f"{channels[0]} {len(channels)} times"
    return _abbreviate(channels, " | ") if len(channels) > 1 else "".join(channels) or "nothing"


def _abbreviate(items: Sequence[str], separator: str = ", ") -> str:
    more = f"{separator}... {len(items)} in total" if len(items) > 8 else ""
    return f"({separator.join(items[:8])}{more})"
