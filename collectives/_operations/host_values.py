"""Exchanges small values that the ranks need on the host, such as sizes, flags and descriptions.

The values are sent in CPU tensors, outside autograd, so reading them never synchronizes a device.

:func:`all_reduce_max`, :func:`min_and_max` and the three ``gather_*`` functions take one round in a
small group, and a logarithmic number in a larger one. They involve every rank, unless you pass a
``group``. Each call also sends its :class:`CallKey`, so ranks that pass different options get a
mismatch error. :func:`transpose_sizes` is the all-to-all counterpart, and :func:`send_bytes` sends
to neighbors.
"""

from __future__ import annotations

import json
import math
import struct
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from .._engine import request
from .._engine.base import ExchangeBase
from .._engine.byte_strings import send_in_envelopes
from .._engine.call import prepare_call
from .._engine.validation import MAX_DIMS
from .._protocol.dissemination import dissemination
from .._protocol.plan import Plan, Spec, Transfer, spec_of
from .._protocol.records import parse
from .._utils.compiler import runs_on_host
from .._utils.memory import total_memory
from .._utils.reporting import at_rank, rank_error
from .._utils.torch_internals import disable_transforms
from .._utils.values import Arguments, format_call
from ..errors import CollectivesError, ExchangeError
from ..topology._group import Group, full_group

MAX_MESSAGE_BYTES = 40 << 20  # Size limit for one pytree's description and Python values.
_CPU = torch.device("cpu")
# Up to this many ranks, every pair swaps its values directly, which only takes one round.
MAX_ONE_ROUND_RANKS = 8
_MAX_EXTENT = 2**56  # If a tensor's sizes multiply to more than this, its strides could overflow.


class CallKey(NamedTuple):
    """Identifies the call that a metadata exchange belongs to. All fields must match across ranks.

    Args:
        name: The operation's name.
        arguments: The operation's options, as returned by ``format_arguments``.
        tree: The pytree's signature, if it has to be the same on all ranks.
    """

    name: str
    arguments: Arguments = ()
    tree: str = ""

    @property
    def operation(self) -> str:
        """The call, formatted for error messages."""
        return format_call(self.name, self.arguments)


def is_small_group(group: Group) -> bool:
    """Return whether a group has peers, but few enough for every pair to talk directly."""
    return 1 < len(group.ranks) <= MAX_ONE_ROUND_RANKS


@runs_on_host
def all_reduce_max(
    exchange: ExchangeBase, group: Group, call_key: CallKey, array: NDArray[Any]
) -> NDArray[Any]:
    """Return the elementwise maximum of an array across the ranks in a group."""
    exchange._endpoint.communicator.check_ready()
    is_direct = is_small_group(group)
    for plan in _plan_rounds(group.ranks, group.position, call_key, is_direct=is_direct):
        for received in _exchange_arrays(exchange, plan, [array] * len(plan.sends)):
            array = np.maximum(array, received)
    return array


@lru_cache(maxsize=1024)
def _plan_rounds(
    ranks: tuple[int, ...], position: int, call_key: CallKey, *, is_direct: bool
) -> list[Plan]:
    """Plan the rounds that get every rank's data to every other rank, directly or indirectly."""
    rounds = dissemination(position, len(ranks))
    if is_direct:
        rounds = [[i for i in range(len(ranks)) if i != position]]
    plans = []
    for positions in rounds:
        transfers = tuple(Transfer(ranks[i], tree=call_key.tree) for i in positions)
        plans.append(Plan(call_key.name, transfers, transfers, call_key.arguments))
    return plans


def min_and_max(
    exchange: ExchangeBase, call_key: CallKey, values: Sequence[int]
) -> tuple[list[int], list[int]]:
    """Return the elementwise minimum and maximum of ``values`` across all ranks.

    Unlike with :func:`gather_integers`, the messages don't grow with the number of ranks.
    """
    group = full_group(exchange.topology, exchange.rank)
    local = np.array(values, dtype=np.int64)
    # Negating turns the minimum into a maximum, so a single reduction gives us both.
    negated_minima, maxima = all_reduce_max(exchange, group, call_key, np.stack([-local, local]))
    return (-negated_minima).tolist(), maxima.tolist()


@runs_on_host
def gather_integers(
    exchange: ExchangeBase,
    call_key: CallKey,
    values: Sequence[int] = (),
    group: Group | None = None,
) -> list[list[int]]:
    """Gather each of ``values`` into a list with one item per rank.

    For example, if two ranks pass ``[1, 2]`` and ``[3, 4]``, both get ``[[1, 3], [2, 4]]``. In a
    large job, returning one list per rank would keep triggering the garbage collector.

    The values must be non-negative, and all ranks must pass the same number of them. Without
    ``values``, this only checks that the ranks agree on ``call_key``.
    """
    group = group or full_group(exchange.topology, exchange.rank)
    # Each rank fills in its own row and leaves the rest zero, so taking the max gathers all rows.
    shape = (len(group.ranks), len(values))
    table = np.zeros(shape, dtype=np.int64)
    table[group.position] = values
    local_row = table[group.position].tolist()
    table = all_reduce_max(exchange, group, call_key, table)
    if table[group.position].tolist() != local_row:
        problem = "another rank changed this rank's sizes"
        raise reject_metadata(exchange, call_key.operation, problem)
    columns: list[list[int]] = table.T.tolist()
    return columns


@runs_on_host
def transpose_sizes(
    exchange: ExchangeBase, group: Group, call_key: CallKey, columns: Sequence[Sequence[int]]
) -> list[list[int]]:
    """Send row i of a table of sizes to group rank i, and return the received table's columns.

    In round k, each row either stays where it is or moves 3**k positions in one direction or the
    other. For example, an offset of 5 is reached as -1 - 3 + 9. This means we talk to the same
    peers as :func:`dissemination`.

    Source: Bruck et al. 1997, "Efficient algorithms for all-to-all communications".
    """
    exchange._endpoint.communicator.check_ready()
    size = len(group.ranks)
    # Order the rows by the offset from their source rank to their destination rank. A row keeps
    # this index on every rank that relays it.
    offsets = np.arange(size) - size // 2
    destinations = (group.position + offsets) % size
    table = np.array(columns, dtype=np.int64).T[destinations]

    distance = 1
    while distance < size:
        before = group.ranks[(group.position - distance) % size]
        after = group.ranks[(group.position + distance) % size]
        sends = (Transfer(before, 0, tree=call_key.tree), Transfer(after, 1, tree=call_key.tree))
        receives = (Transfer(after, 0, tree=call_key.tree), Transfer(before, 1, tree=call_key.tree))
        plan = Plan(call_key.name, sends, receives, call_key.arguments)
        digits = (offsets + distance // 2) // distance % 3  # Balanced ternary: 2 means -1.
        moves_back = digits == 2
        moves_forward = digits == 1
        arrays = [table[moves_back], table[moves_forward]]
        table[moves_back], table[moves_forward] = _exchange_arrays(exchange, plan, arrays)
        distance *= 3

    if table.min() < 0:
        raise reject_metadata(
            exchange, call_key.operation, "another rank announced a negative size"
        )
    sources = (group.position - offsets) % size
    received: list[list[int]] = table[sources.argsort()].T.tolist()
    return received


def swap_bytes(
    exchange: ExchangeBase, call_key: CallKey, messages: Sequence[bytes], group: Group
) -> list[bytes]:
    """Send ``messages[i]`` directly to group rank i, and return the message from each rank."""
    position = group.position
    (plan,) = _plan_rounds(group.ranks, position, call_key, is_direct=True)
    received = send_bytes(exchange, plan, [*messages[:position], *messages[position + 1 :]])
    received.insert(position, messages[position])
    return received


@runs_on_host
def gather_bytes(
    exchange: ExchangeBase, call_key: CallKey, message: bytes, group: Group | None = None
) -> list[bytes]:
    """Return the message from every rank in a group. The messages can have different lengths.

    Raises:
        ArgumentError: ``message`` is too long.
        ExchangeError: Another rank announced a message that's too long.
    """
    group = group or full_group(exchange.topology, exchange.rank)
    if is_small_group(group):
        return swap_bytes(exchange, call_key, [message] * len(group.ranks), group)
    operation = call_key.operation
    _check_local_length(exchange, call_key, message)
    (lengths,) = gather_integers(exchange, call_key, [len(message)], group)
    _check_announced_length(exchange, operation, max(lengths))

    # The messages are laid end to end. As in gather_integers, each rank fills in only its slot.
    offsets = [0, *accumulate(lengths)]
    total = offsets[-1]
    spec = Spec((total,), torch.uint8)
    check_allocation(exchange, operation, [spec], [_CPU])
    combined = np.zeros(total, dtype=np.uint8)
    local_slot = slice(offsets[group.position], offsets[group.position + 1])
    combined[local_slot] = _to_array(message)
    combined = all_reduce_max(exchange, group, call_key, combined)
    return [combined[start:stop].tobytes() for start, stop in pairwise(offsets)]


def gather_json(
    exchange: ExchangeBase, call_key: CallKey, value: object, kind: object
) -> list[Any]:
    """Return every rank's ``value``, validated against ``kind`` with ``records.parse``."""
    values = []
    for rank, message in enumerate(gather_bytes(exchange, call_key, json.dumps(value).encode())):
        what = f"{call_key.operation} {at_rank(exchange)}: the message from rank {rank}"
        values.append(parse(kind, message, what, max_bytes=MAX_MESSAGE_BYTES))
    return values


@runs_on_host
def send_bytes(exchange: ExchangeBase, plan: Plan, messages: Sequence[bytes]) -> list[bytes]:
    """Send a message for each send in ``plan``, and return one for each receive. Lengths can vary.

    The envelopes carry each message's length, and the message too if it fits. A second exchange
    only happens between pairs of ranks whose message didn't. A receive with no sender returns
    ``b""``.

    Raises:
        ArgumentError: A message is too long.
        ExchangeError: Another rank announced a message that's too long.
    """
    _check_local_length(exchange, plan, max(messages, key=len, default=b""))
    try:
        received, long_sends, long_receives = send_in_envelopes(exchange._endpoint, plan, messages)
    except (struct.error, OverflowError) as error:
        problem = "another rank sent a malformed description"
        raise reject_metadata(exchange, plan.operation, problem) from error
    if long_sends or long_receives:
        _check_announced_length(exchange, plan.operation, max(long_receives.values(), default=0))
        second_plan = plan.select(long_sends, list(long_receives))
        arrays = [_to_array(messages[i]) for i in long_sends]
        like = [np.empty(length, dtype=np.uint8) for length in long_receives.values()]
        arrays = _exchange_arrays(exchange, second_plan, arrays, like)
        for j, array in zip(long_receives, arrays, strict=True):
            received[j] = array.tobytes()
    return received


@runs_on_host
def check_allocation(
    exchange: ExchangeBase, operation: str, specs: Sequence[Spec], devices: Sequence[torch.device]
) -> None:
    """Abort the group if the tensors announced by other ranks could never fit on their devices."""
    counts = Counter(zip(specs, devices, strict=True))  # A state dict has few distinct shapes.
    needed_by_device: defaultdict[torch.device, int] = defaultdict(int)
    for (spec, device), count in counts.items():
        if not _is_possible_shape(spec.shape):
            problem = f"another rank announced a tensor with an impossible shape, {spec.shape[:8]}"
            raise reject_metadata(exchange, operation, problem)
        needed_by_device[device] += count * spec.nbytes

    for device, needed in needed_by_device.items():
        capacity = total_memory(device)
        if needed > capacity:
            raise reject_metadata(
                exchange,
                operation,
                f"the tensors that other ranks announced need {needed / 2**30:.4g} GiB, but"
                f" {device} has {capacity / 2**30:.4g} GiB",
                hint="",
            )


def reject_metadata(
    exchange: ExchangeBase,
    operation: str,
    problem: str,
    hint: str = "Check that all ranks are running the same version of this library.",
) -> CollectivesError:
    """Report invalid metadata to the peers, and return the error for this rank to raise.

    The report makes the peers fail too. Otherwise, they'd keep sending to this rank.
    """
    error = rank_error(exchange, operation, problem, hint, kind=ExchangeError)
    exchange._endpoint.communicator.connection.report_exit(
        f"raised ExchangeError: {error}", outcome="failed"
    )
    return error


def _is_possible_shape(shape: Sequence[int]) -> bool:
    if len(shape) > MAX_DIMS or min(shape, default=0) < 0:
        return False
    extent = math.prod(filter(None, shape))  # An empty dimension doesn't shrink the strides.
    return extent <= _MAX_EXTENT


def _check_local_length(exchange: ExchangeBase, call: Plan | CallKey, message: bytes) -> None:
    if len(message) > MAX_MESSAGE_BYTES:
        raise rank_error(
            exchange,
            call.operation,
            f"a pytree's Python values and description are limited to {MAX_MESSAGE_BYTES} bytes,"
            f" but this one needs {len(message)}",
            "Convert long lists of numbers with np.array, since arrays have no such limit. Split"
            " other values, such as text, across multiple calls.",
        )


def _check_announced_length(exchange: ExchangeBase, operation: str, length: int) -> None:
    if not 0 <= length <= MAX_MESSAGE_BYTES:
        problem = (
            f"another rank announced a description of {length} bytes, but the limit is"
            f" {MAX_MESSAGE_BYTES}"
        )
        raise reject_metadata(exchange, operation, problem)


def _to_array(message: bytes) -> NDArray[np.uint8]:
    return np.frombuffer(bytearray(message), dtype=np.uint8)  # PyTorch needs a writable buffer.


def _exchange_arrays(
    exchange: ExchangeBase,
    plan: Plan,
    arrays: Sequence[NDArray[Any]],
    like: Sequence[NDArray[Any]] | None = None,
) -> list[NDArray[Any]]:
    """Run ``plan`` on NumPy arrays. The results match ``like``, which defaults to ``arrays``."""
    endpoint = exchange._endpoint
    with disable_transforms():
        tensors = list(map(torch.from_numpy, arrays))
        expected = None if like is None else [spec_of(torch.from_numpy(x)) for x in like]
        call = prepare_call(endpoint, plan, tensors, expected, _CPU, grad=False, phase="metadata")
        return [x.numpy() for x in request.run(call, tensors).results]
