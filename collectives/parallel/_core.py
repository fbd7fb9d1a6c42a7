"""The only module of this package that communicates through private names of the core.

**Communicating.** :func:`send_and_receive` moves tensors between any ranks. :func:`gather_integers`
shares sizes and flags on the host, and compares the options of a call. A :class:`RingSequence`
runs ring attention without first asking the ranks for their lengths.

**Finding ranks.** :func:`group_along` and :func:`find_replicas` return a :class:`Group`.
:func:`binding_of` returns the adapter of an Exchange, and what is known of its process group.

The other names are helpers, with which an extension behaves like the library: in its messages,
under ``torch.compile``, in CUDA graphs and in half precision.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from .._engine.autograd.communicate import communicate
from .._engine.cuda_graphs import check_captured_exchange
from .._operations.halo import sharded_axes
from .._operations.pytrees.metadata import Subject, gather_sizes
from .._protocol.plan import Plan, Spec, Transfer
from .._training.data.replay import preserve_random_state
from .._training.data.sampler import find_replicas
from .._utils.call_site import find_call_site
from .._utils.capture import is_capturing, upload
from .._utils.compiler import disable_compile
from .._utils.precision import upcast
from .._utils.reporting import RankAndSize, at_rank, rank_error
from .._utils.torch_internals import inline_or_skip
from .._utils.values import checksum, format_arguments, leaves
from ..nn._attention_tiles import find_documents
from ..nn._self_check import passes_self_check
from ..nn.attention import RingSequence, autocast_inputs
from ..topology._group import Group, group_along

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor

    from .._runtime.context import Adapter
    from ..exchange import Exchange

__all__ = [  # noqa: RUF022 - The reference lists them in this order.
    # Communicating
    "send_and_receive",
    "gather_integers",
    "RingSequence",
    "find_documents",
    # Finding ranks
    "Group",
    "group_along",
    "find_replicas",
    "sharded_axes",
    "Binding",
    "binding_of",
    # Messages
    "rank_error",
    "at_rank",
    "RankAndSize",
    "find_call_site",
    # torch.compile and CUDA graphs
    "disable_compile",
    "inline_or_skip",
    "is_capturing",
    "check_capturable",
    "upload",
    # Values
    "upcast",
    "autocast_inputs",
    "checksum",
    "leaves",
    "preserve_random_state",
    "passes_self_check",
]


def send_and_receive(
    exchange: Exchange,
    operation: str,
    sends: Sequence[tuple[int, Tensor]],
    receives: Sequence[tuple[int, Sequence[int]]],
    *,
    like: Tensor,
    **options: object,
) -> Sequence[Tensor]:
    """Send tensors to some ranks, and receive tensors of known shapes from some ranks.

    The k-th send to a rank meets that rank's k-th receive from this one. A rank may name itself.
    After the first exchange of the group, which connects all its ranks, only those that send or
    receive something need to call this. The gradient of each result flows back to its sender, so
    call :meth:`~collectives.Exchange.join` on the loss.

    Args:
        exchange: The Exchange to communicate over.
        operation: The name of the call in messages and statistics. Peers compare it.
        sends: The destination rank and the tensor of each send.
        receives: The source rank and the shape of each receive.
        like: A tensor with the dtype and the device of the results.
        **options: Values that peers compare by their ``repr``.

    Returns:
        One tensor for each receive.

    Raises:
        ArgumentError: A rank does not exist, or this rank's sends to itself lack their receives.
        ExchangeMismatch: A peer's shapes, dtypes, operation or options do not match.

    Example:
        >>> def program(adapter):  # Rank 0 collects r + 1 elements from each rank r.
        ...     exchange = Exchange(Ring, adapter)
        ...     x = torch.arange(exchange.rank + 1)
        ...     receives = [(0, [1]), (1, [2])] if exchange.rank == 0 else []
        ...     parts = send_and_receive(exchange, "collect", [(0, x)], receives, like=x)
        ...     return [part.tolist() for part in parts]
        >>> simulate(2, program)
        [[[0], [0, 1]], []]
    """
    if not sends and not receives:
        return []
    destinations = [rank for rank, _ in sends]
    sources = [rank for rank, _ in receives]
    _check_peers(exchange, operation, destinations, sources)
    arguments = format_arguments(**options)
    plan = Plan(operation, _transfers(destinations), _transfers(sources), arguments)
    tensors = [x for _, x in sends]
    expected = [Spec(tuple(shape), like.dtype) for _, shape in receives]
    return communicate(exchange._endpoint, plan, tensors, expected, device=like.device)


def _check_peers(
    exchange: Exchange, operation: str, destinations: list[int], sources: list[int]
) -> None:
    ranks = range(exchange.size)
    own = exchange.rank
    do_exist = all(peer in ranks for peer in destinations + sources)
    if not do_exist or destinations.count(own) != sources.count(own):
        raise rank_error(
            exchange,
            operation,
            "expected ranks of the topology, and as many sends to this rank as receives from it,"
            f" got the destinations {destinations} and the sources {sources}",
        )


def _transfers(peers: list[int]) -> tuple[Transfer, ...]:
    """Give the k-th transfer with each peer the channel k."""
    counts = dict.fromkeys(peers, 0)
    transfers = []
    for peer in peers:
        transfers.append(Transfer(peer, channel=counts[peer]))
        counts[peer] += 1
    return tuple(transfers)


def gather_integers(
    exchange: Exchange, group: Group, operation: str, integers: Sequence[int], **options: object
) -> list[list[int]]:
    """Return the integers of each rank of a group, and check that the ranks make the same call.

    All ranks of the group must call this. It runs on the host, and never synchronizes a device.

    Args:
        exchange: The Exchange to communicate over.
        group: The ranks that take part. The result has their order.
        operation: The name of the call in messages and statistics. The ranks compare it.
        integers: Non-negative numbers of at most 63 bits. All ranks pass equally many, or none.
        **options: Values that the ranks compare by their ``repr``.

    Raises:
        ExchangeMismatch: The ranks differ in the operation, the options or the number of integers.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     group = group_along(exchange.topology, exchange.rank, ["ring"])
        ...     return gather_integers(exchange, group, "split", [10 + exchange.rank], dim=0)
        >>> simulate(2, program)
        [[[10], [11]], [[10], [11]]]
    """
    subject = Subject(operation, format_arguments(**options))
    return gather_sizes(exchange, group, subject, integers)


class Binding(NamedTuple):
    """How an Exchange reaches its ranks. It is valid until the process group changes.

    Args:
        adapter: The adapter with which the Exchange was created.
        verify: Its argument ``verify``. A CUDA graph can capture exchanges only if it is false.
        is_alone: Whether there is no process group, so that the Exchange acts as a single rank.
        connection_id: A number that Exchanges share if they use one process group and device.
    """

    adapter: Adapter
    verify: bool
    is_alone: bool
    connection_id: int


def binding_of(exchange: Exchange) -> Binding:
    """Bind an Exchange to its process group if necessary, and describe the result.

    Raises:
        ContextError: There is no process group, although there should be one.
        TopologyError: The topology does not fit the group.
    """
    settings = exchange._endpoint.settings
    communicator = exchange._endpoint.communicator
    return Binding(settings.adapter, settings.verify, communicator.is_alone, id(communicator))


def check_capturable(exchange: Exchange, operation: str) -> None:
    """Raise an ArgumentError that names ``operation`` if no CUDA graph can capture this Exchange.

    Each exchange checks this by itself. Call it during a capture to fail before any other work.
    """
    check_captured_exchange(exchange._endpoint, exchange._endpoint.communicator, operation)
