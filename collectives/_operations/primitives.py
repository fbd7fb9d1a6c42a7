"""Provides the basic exchanges that collective algorithms use for the tensors on one device.

Participants are addressed by their position in the group. The names below follow one convention.
If the pytree ``(a, b)`` with 3 and 4 rows is split between two participants, then::

    leaves  = [a, b]                              one tensor for each leaf of the pytree
    lengths = [[2, 1], [2, 2]]                    for each leaf, the rows of each participant
    chunks  = [[a[:2], b[:2]], [a[2:], b[2:]]]    for each participant, its leaves

``blocks`` are received leaves, nested like ``chunks``. ``expected`` holds the specs of what
arrives.

An algorithm starts its last exchange, and returns a ``WaitFn``: a function that waits for it and
gives the results. Unless the call is asynchronous, that exchange is already complete.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

import torch
from torch import Tensor

from .._engine.autograd.asynchronous import start_communicate
from .._engine.autograd.communicate import communicate
from .._protocol.plan import Native, Plan, Spec, Transfer, axis_ranks, spec_of
from .._utils.compiler import cached_unless_compiling
from .._utils.torch_internals import transforms_active

if TYPE_CHECKING:
    from .._engine.endpoint import Endpoint
    from ..topology._group import Group
    from .host_values import CallKey

T = TypeVar("T")
WaitFn = Callable[[], T]
Leaves = Sequence[Tensor]
Specs = Sequence[Spec]
Lengths = Sequence[Sequence[int]]
Chunks = Sequence[Leaves]
ChunkSpecs = Sequence[Specs]


class Primitives:
    """The exchanges that an algorithm can use.

    Args:
        endpoint: The endpoint of the Exchange to communicate over.
        group: The participants.
        call_key: The call, which the ranks compare in every exchange.
        leaf_indices: The index of each leaf among the tensors of the pytree.
        device: The device of these leaves.
        leaves: The leaves as the user passed them, which error messages describe.
        is_async: Whether an exchange returns before its results have arrived.
        on_device_backend: Whether the leaves travel over NCCL or its like.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        group: Group,
        call_key: CallKey,
        leaf_indices: tuple[int, ...],
        device: torch.device,
        leaves: Leaves,
        *,
        is_async: bool,
        on_device_backend: bool,
    ) -> None:
        self.is_async = is_async
        self._endpoint = endpoint
        self._group = group
        self._call_key = call_key
        self._leaf_indices = leaf_indices
        self._device = device
        self.size = len(group.ranks)
        self.position = group.position

        is_compiling = torch.compiler.is_compiling()
        # The plans of a compiled graph are constants, which cannot hold dynamic shapes.
        self._inputs: tuple[Spec, ...] = ()
        if not is_compiling:
            self._inputs = tuple(specs_of(leaves))

        self.on_device_backend = on_device_backend
        self.supports_native = (
            self.on_device_backend
            and len(leaf_indices) > 0
            and self.size > 1
            # vmap would prepend a dimension.
            and (is_compiling or not transforms_active())
        )

    def native(
        self,
        collective: Native,
        leaves: Leaves,
        expected: Specs,
        *,
        root: int = 0,
        send_lengths: Lengths = (),
        receive_lengths: Lengths = (),
    ) -> WaitFn[Leaves]:
        """Run a collective of the backend on each leaf.

        The lengths are the ``splits`` of the inputs and of the results (see :class:`Transfer`).
        """
        peer = self._group.ranks[root]
        tree = self._call_key.tree
        sends = []
        receives = []
        for index in range(len(leaves)):
            leaf = self._leaf_indices[index]
            send_splits = tuple(send_lengths[index]) if send_lengths else ()
            receive_splits = tuple(receive_lengths[index]) if receive_lengths else ()
            sends.append(Transfer(peer, 0, leaf, tree, send_splits))
            receives.append(Transfer(peer, 0, leaf, tree, receive_splits))
        return self._run(tuple(sends), tuple(receives), leaves, expected, collective)

    def direct(
        self, chunks: Chunks, expected: ChunkSpecs, *, are_split: bool = False
    ) -> WaitFn[Chunks]:
        """Send ``chunks[i]`` to participant i, and return the leaves received from each.

        The local chunk may arrive as an alias, so the caller must concatenate or reduce it.
        So may its gradient if the chunks ``are_split`` from a tensor, whose backward concatenates.
        The backward of replicas would pass an alias on if the gradients of all peers are absent.
        """
        outgoing = list(enumerate(chunks))
        incoming = list(enumerate(expected))
        # Before a later wait, the input could change. The sum of a single chunk is that chunk.
        if self.is_async or self.size == 1:
            return self.send(outgoing, incoming)
        return self.send(outgoing, incoming, aliased_passes=2 if are_split else 1)

    def ring_step(self, leaves: Leaves, expected: Specs) -> Leaves:
        """Send to the next participant, and receive from the previous one."""
        outgoing = [(self.position + 1, leaves)]
        incoming = [(self.position - 1, expected)]
        (received,) = self.send(outgoing, incoming)()
        return received

    def to_root(
        self, root: int, leaves: Leaves, expected: ChunkSpecs, non_root_specs: Specs
    ) -> Chunks:
        """Send to ``root``. Return each participant's leaves there, and zeros on other ranks."""
        outgoing = [(root, leaves)]
        incoming: Sequence[tuple[int | None, Specs]] = (
            [(None, non_root_specs)] if non_root_specs else []
        )
        if self.position == root:
            incoming = list(enumerate(expected))
        return self.send(outgoing, incoming)()

    def from_root(self, root: int, chunks: Chunks) -> Leaves:
        """Send ``chunks[i]`` from ``root`` to participant i, and return this rank's chunk."""
        local = chunks[self.position]
        # The others send their placeholder to nobody, to keep it in the graph for DDP and FSDP.
        outgoing: Sequence[tuple[int | None, Leaves]] = [(None, local)]
        if self.position == root:
            outgoing = list(enumerate(chunks))
        incoming = [(root, specs_of(local))]
        (received,) = self.send(outgoing, incoming)()
        return received

    def send(
        self,
        outgoing: Sequence[tuple[int | None, Leaves]],
        incoming: Sequence[tuple[int | None, Specs]],
        *,
        aliased_passes: int = 0,
    ) -> WaitFn[Chunks]:
        """Run one exchange, and return the leaves from each source.

        Args:
            outgoing: The position of each destination, and the leaves to send to it.
            incoming: The position of each source, and the specs of the leaves that it sends.
            aliased_passes: See :class:`Plan`.
        """
        destinations = []
        tensors: list[Tensor] = []
        for destination, leaves in outgoing:
            destinations.append(destination)
            tensors += leaves
        sources = []
        expected: list[Spec] = []
        for source, specs in incoming:
            sources.append(source)
            expected += specs

        common = (self._group.ranks, self.position, self._leaf_indices, self._call_key.tree)
        sends = _transfers(tuple(destinations), 1, *common)
        receives = _transfers(tuple(sources), -1, *common)
        wait = self._run(sends, receives, tensors, expected, aliased_passes=aliased_passes)

        def by_source() -> Chunks:
            received = wait()
            blocks = []
            start = 0
            for _, specs in incoming:
                stop = start + len(specs)
                blocks.append(received[start:stop])
                start = stop
            return blocks

        return by_source

    def _run(
        self,
        sends: tuple[Transfer, ...],
        receives: tuple[Transfer, ...],
        tensors: Leaves,
        expected: Specs,
        native: Native | None = None,
        *,
        aliased_passes: int = 0,
    ) -> WaitFn[Leaves]:
        call_key = self._call_key
        plan = Plan(
            call_key.name,
            sends,
            receives,
            call_key.arguments,
            collective=True,
            native=native,
            ranks=axis_ranks(self._group) if self.on_device_backend else (),
            inputs=self._inputs,
            aliased_passes=aliased_passes,
        )
        endpoint = self._endpoint
        if self.is_async:
            return start_communicate(endpoint, plan, tensors, expected, device=self._device)
        return completed(communicate(endpoint, plan, tensors, expected, device=self._device))


@cached_unless_compiling
def _transfers(
    others: tuple[int | None, ...],
    direction: int,
    ranks: tuple[int, ...],
    position: int,
    leaves: tuple[int, ...],
    tree: str,
) -> tuple[Transfer, ...]:
    """Return one transfer per leaf to each of the ``others`` or, in direction -1, from each."""
    transfers: list[Transfer] = []
    for other in others:
        peer = None
        channel = 0  # This is the distance from sender to receiver, which both ends can compute.
        if other is not None:
            peer = ranks[other % len(ranks)]
            channel = direction * (other - position) % len(ranks)
        transfers += [Transfer(peer, channel, leaf, tree) for leaf in leaves]
    return tuple(transfers)


def completed(results: Leaves) -> WaitFn[Leaves]:
    """Return the ``WaitFn`` of results that have already arrived."""
    return lambda: results


def specs_of(leaves: Leaves) -> Specs:
    """Return the shape and dtype of each leaf."""
    return [spec_of(x) for x in leaves]


def resized(x: Tensor | Spec, dim: int, length: int) -> Spec:
    """Return the spec of ``x`` with another size in one dimension."""
    shape = list(x.shape)
    shape[operator.index(dim)] = length  # In torch 2.8, Dynamo cannot assign at a symbolic index.
    return Spec(tuple(shape), x.dtype)


def all_equal(values: Sequence[object]) -> bool:
    """Return whether all values are equal. Unlike a set, this works with symbolic sizes."""
    if not torch.compiler.is_compiling():
        return values[1:] == values[:-1]  # A generator would take a Python call per value.
    are_equal = True
    for value in values:
        # With a short circuit, each position of the first difference would need its own graph.
        are_equal = are_equal & (value == values[0])
    return are_equal
