"""Groups the tensors of a plan by peer, and decides how each of them travels.

Small CPU payloads travel inside the envelope. Otherwise, small tensors with the same channel and
dtype are flattened into one message, called a bucket. Both ends compute the same buckets in the
same order, because both know the shapes.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

import torch

from .description import digest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .plan import Plan, Transfer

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


def spec_of(x: torch.Tensor) -> Spec:
    """Return the shape and dtype of a tensor."""
    return Spec(tuple(x.shape), x.dtype)


class Bucket(NamedTuple):
    """Tensors that are sent or received as one message.

    Args:
        peer: The rank at the other end.
        indices: The indices of the tensors in the plan's sends or receives.
        sizes: The number of elements of each tensor.
        receive: ``True`` for a receive, ``False`` for a send.
    """

    peer: int
    indices: tuple[int, ...]
    sizes: tuple[int, ...]
    receive: bool


class Payload(NamedTuple):
    """The tensors that go in one direction between this rank and one peer.

    Args:
        digest: A hash of everything that both ends must agree on, or 0 if there are no tensors.
        indices: The indices in the plan's sends or receives, in the same order on both ends.
        nbytes: The total size of the tensors.
        inline: The indices of the tensors that travel inside the envelope: all of them, or none.
        buckets: The messages that carry the tensors otherwise.
    """

    digest: int = 0
    indices: tuple[int, ...] = ()
    nbytes: int = 0
    inline: tuple[int, ...] = ()
    buckets: tuple[Bucket, ...] = ()


def differentiable(dtype: torch.dtype) -> bool:
    """Return whether tensors of this dtype can have gradients."""
    return dtype.is_floating_point or dtype.is_complex


def payloads_by_peer(
    transfers: Sequence[Transfer],
    specs: Sequence[Spec],
    rank: int,
    context: object,
    eager_limit: int,
    *,
    grad: bool | None,
    receive: bool,
) -> dict[int, Payload]:
    """Group the sends or the receives of a plan by peer.

    Args:
        transfers: The sends or the receives.
        specs: The spec of each transfer.
        rank: The rank of this process.
        context: Whatever else both ends must agree on.
        eager_limit: The size of the largest payload that travels inside an envelope.
        grad: Whether grad mode is enabled, or ``None`` if it may differ between the two ends.
        receive: Whether the transfers are receives.
    """
    by_peer = defaultdict(list)
    for i in sorted(range(len(specs)), key=lambda i: (transfers[i].channel, transfers[i].leaf)):
        if (peer := transfers[i].peer) is not None and peer != rank:
            by_peer[peer].append(i)
    payloads = {}
    for peer, indices in by_peer.items():
        leaves = [(transfers[i].channel, transfers[i].leaf, str(specs[i])) for i in indices]
        trees = sorted({(transfers[i].channel, transfers[i].tree) for i in indices})
        key = digest((context, grad_mode([specs[i] for i in indices], grad=grad), trees, leaves))
        payload = Payload(key, tuple(indices), sum(specs[i].nbytes for i in indices))
        if payload.nbytes <= eager_limit:
            payloads[peer] = payload._replace(inline=payload.indices)
        else:
            buckets = _buckets(peer, indices, transfers, specs, receive=receive)
            payloads[peer] = payload._replace(buckets=buckets)
    return payloads


def _buckets(
    peer: int,
    indices: Sequence[int],
    transfers: Sequence[Transfer],
    specs: Sequence[Spec],
    *,
    receive: bool,
) -> tuple[Bucket, ...]:
    groups = defaultdict(list)
    for i in indices:
        small = specs[i].nbytes <= _MAX_BUCKETED_BYTES and specs[i].dtype in STANDARD_DTYPES
        groups[transfers[i].channel, specs[i].dtype if small else i].append(i)
    return tuple(
        Bucket(peer, tuple(group), tuple(math.prod(specs[i].shape) for i in group), receive)
        for group in groups.values()
    )


def local_copies(plan: Plan, rank: int) -> tuple[tuple[int, int], ...]:
    """Return the (send index, receive index) pairs of the tensors that a rank sends to itself."""
    sources = {(t.channel, t.leaf): i for i, t in enumerate(plan.sends) if t.peer == rank}
    return tuple(
        (sources[t.channel, t.leaf], j) for j, t in enumerate(plan.receives) if t.peer == rank
    )


def grad_mode(specs: Sequence[Spec], *, grad: bool | None) -> str:
    """Return the grad mode as ranks compare it, which is "" where it does not matter."""
    if grad is None or not any(differentiable(spec.dtype) for spec in specs):
        return ""
    return "grad" if grad else "no grad"


def format_specs(transfers: Sequence[Transfer], specs: Sequence[Spec]) -> str:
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
