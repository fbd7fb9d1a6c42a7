"""Provides the basic exchanges that collective algorithms use for the tensors on one device.

Ranks are addressed by their position in the group. The code follows a naming convention that's
easiest to show by example. If the pytree ``(a, b)``, with 3 and 4 rows, is split between two
ranks::

    leaves  = [a, b]                              one tensor for each leaf of the pytree
    lengths = [[2, 1], [2, 2]]                    for each leaf, each rank's number of rows
    chunks  = [[a[:2], b[:2]], [a[2:], b[2:]]]    for each rank, its leaves

``blocks`` are the received leaves, nested like ``chunks``. ``expected`` contains the specs of the
incoming tensors.

An algorithm starts its last exchange and returns a ``WaitFn``, which is a function that waits for
that exchange and returns the results. For a synchronous call, the exchange is already complete.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain

import torch
from torch import Tensor

from .._engine.autograd.asynchronous import start_communicate
from .._engine.autograd.communicate import communicate
from .._engine.endpoint import Endpoint
from .._protocol.plan import Native, Plan, Spec, Transfer, axis_ranks, spec_of
from .._utils.compiler import cached_unless_compiling
from .._utils.torch_internals import transforms_active
from ..topology._group import Group
from .host_values import CallKey

type WaitFn[T] = Callable[[], T]
type Leaves = Sequence[Tensor]
type Specs = Sequence[Spec]
type Lengths = Sequence[Sequence[int]]
type Chunks = Sequence[Leaves]
type ChunkSpecs = Sequence[Specs]
type Positions = range | tuple[int | None, ...]  # None stands for no rank.


class Primitives:
    """The exchanges that an algorithm can use.

    Args:
        endpoint: The endpoint of the Exchange to communicate over.
        group: The participating ranks.
        call_key: Identifies the call. The ranks compare it in every exchange.
        leaf_indices: The index of each leaf among the tensors of the pytree.
        device: The device that these leaves are on.
        leaves: The leaves as the user passed them, for use in error messages.
        is_async: Whether exchanges return before their results have arrived.
        on_device_backend: Whether the leaves are sent over NCCL or a similar backend.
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

        self._leaves = leaves
        self.on_device_backend = on_device_backend
        self.supports_native = (
            self.on_device_backend
            and len(leaf_indices) > 0
            and self.size > 1
            # Native collectives split along dim 0, but vmap would prepend a batch dimension.
            and (torch.compiler.is_compiling() or not transforms_active())
        )

    def native(
        self,
        collective: Native,
        leaves: Leaves,
        expected: Specs | None = None,
        *,
        root: int = 0,
        send_lengths: Lengths = (),
        receive_lengths: Lengths = (),
    ) -> WaitFn[Leaves]:
        """Run a native collective on each leaf. By default, the results have the leaves' specs.

        ``send_lengths`` and ``receive_lengths`` become the ``splits`` of the inputs and the
        results, respectively (see :class:`Transfer`).
        """
        common = (self._group.ranks, root, self._leaf_indices, self._call_key.tree)
        sends, receives = _transfers((root,), (root,), *common)
        sends = _with_splits(sends, send_lengths)
        receives = _with_splits(receives, receive_lengths)
        return self._run(sends, receives, leaves, expected, collective)

    def direct(
        self, chunks: Chunks, expected: ChunkSpecs | None = None, *, are_split: bool = False
    ) -> WaitFn[Chunks]:
        """Send ``chunks[i]`` to group rank i, and return the leaves received from each rank.

        By default, the received leaves have the same specs as ``chunks``.

        The chunk that this rank sends to itself may be returned as an alias of the input, so the
        caller must copy it by concatenating or reducing the results. If the chunks were split from
        one tensor (``are_split``), the local chunk's gradient can also be an alias, because the
        split's backward copies it when concatenating. That isn't safe if the chunks are replicas of
        one tensor. If every peer's gradient were ``None``, there would be nothing to add to the
        aliased gradient, so it would never be copied.
        """
        aliased_passes = 2 if are_split else 1
        # Don't alias if async, since the input could change before the wait. Don't alias with a
        # single rank either, since summing one chunk doesn't copy it.
        if self.is_async or self.size == 1:
            aliased_passes = 0
        everyone = range(self.size)
        return self.send(everyone, chunks, everyone, expected, aliased_passes=aliased_passes)

    def compare_shapes(self, leaves: Leaves) -> None:
        """Compare the leaves' shapes with the next rank's, by sending it empty tensors."""
        empty = [x.new_empty((0, *x.shape), dtype=torch.uint8) for x in leaves]
        self.send((self.position + 1,), [empty], (self.position - 1,))()

    def to_root(
        self, root: int, leaves: Leaves, expected: ChunkSpecs, non_root_specs: Specs
    ) -> Chunks:
        """Send to ``root``, which gets every rank's leaves. The other ranks get zeros."""
        if self.position == root:
            return self.send((root,), [leaves], range(self.size), expected)()
        sources = (None,) if non_root_specs else ()
        return self.send((root,), [leaves], sources, [non_root_specs])()

    def from_root(self, root: int, chunks: Chunks) -> Leaves:
        """Send ``chunks[i]`` from ``root`` to group rank i, and return this rank's chunk."""
        local = chunks[self.position]
        destinations: Positions = range(self.size)
        if self.position != root:
            # Send the placeholder tensors to no one. This dummy send keeps them in the autograd
            # graph, where DDP and FSDP can see them.
            destinations = (None,)
            chunks = [local]
        (received,) = self.send(destinations, chunks, (root,), [specs_of(local)])()
        return received

    def send(
        self,
        destinations: Positions,
        chunks: Chunks,
        sources: Positions,
        expected: ChunkSpecs | None = None,
        *,
        aliased_passes: int = 0,
    ) -> WaitFn[Chunks]:
        """Run one exchange, and return the leaves from each source.

        Args:
            destinations: The positions to send to.
            chunks: The leaves to send to each destination.
            sources: The positions to receive from.
            expected: The specs of each source's leaves. By default, they match ``chunks``.
            aliased_passes: See :class:`Plan`.
        """
        common = (self._group.ranks, self.position, self._leaf_indices, self._call_key.tree)
        sends, receives = _transfers(destinations, sources, *common)
        tensors = list(chain(*chunks))
        specs = None if expected is None else list(chain(*expected))
        wait = self._run(sends, receives, tensors, specs, aliased_passes=aliased_passes)
        # After a graph break, torch 2.13 can't take the length of a range with dynamic bounds.
        num_sources = len(sources)

        def by_source() -> Chunks:
            received = wait()
            count = len(self._leaf_indices)
            return [received[i * count : (i + 1) * count] for i in range(num_sources)]

        return by_source

    def _run(
        self,
        sends: tuple[Transfer, ...],
        receives: tuple[Transfer, ...],
        tensors: Leaves,
        expected: Specs | None,
        native: Native | None = None,
        *,
        aliased_passes: int = 0,
    ) -> WaitFn[Leaves]:
        call_key = self._call_key
        # Errors describe the user's leaves, so add them unless they're what we send and expect. In
        # a compiled graph, plans are constants and can't contain dynamic shapes.
        are_leaves = expected is None and tensors is self._leaves
        shows_inputs = not torch.compiler.is_compiling() and not are_leaves
        plan = Plan(
            call_key.name,
            sends,
            receives,
            call_key.arguments,
            collective=True,
            native=native,
            ranks=axis_ranks(self._group) if self.on_device_backend or native else (),
            inputs=tuple(map(spec_of, self._leaves)) if shows_inputs else (),
            aliased_passes=aliased_passes,
        )
        endpoint = self._endpoint
        if self.is_async:
            return start_communicate(endpoint, plan, tensors, expected, device=self._device)
        return completed(communicate(endpoint, plan, tensors, expected, device=self._device))


@cached_unless_compiling
def _transfers(
    destinations: Positions,
    sources: Positions,
    ranks: tuple[int, ...],
    position: int,
    leaves: tuple[int, ...],
    tree: str,
) -> tuple[tuple[Transfer, ...], tuple[Transfer, ...]]:
    """Return the sends and receives, with one transfer per leaf for each destination or source."""

    def transfers_with(others: Positions, direction: int) -> tuple[Transfer, ...]:
        transfers: list[Transfer] = []
        for other in others:
            peer = None
            channel = 0  # The distance from sender to receiver, which both ends can compute.
            if other is not None:
                peer = ranks[other % len(ranks)]
                channel = direction * (other - position) % len(ranks)
            transfers += [Transfer(peer, channel, leaf, tree) for leaf in leaves]
        return tuple(transfers)

    return transfers_with(destinations, 1), transfers_with(sources, -1)


def _with_splits(transfers: tuple[Transfer, ...], lengths: Lengths) -> tuple[Transfer, ...]:
    if len(lengths) == 0:
        return transfers
    pairs = zip(transfers, lengths, strict=True)
    return tuple([Transfer(x.peer, x.channel, x.leaf, x.tree, tuple(sizes)) for x, sizes in pairs])


def completed(results: Leaves) -> WaitFn[Leaves]:
    """Wrap results that have already arrived in a ``WaitFn``."""
    return lambda: results


def specs_of(leaves: Leaves) -> Specs:
    """Return the shape and dtype of each leaf."""
    return list(map(spec_of, leaves))


def resized(x: Tensor | Spec, dim: int, length: int) -> Spec:
    """Return the spec of ``x`` with the size of ``dim`` changed to ``length``."""
    shape = list(x.shape)
    shape[dim] = length
    return Spec(tuple(shape), x.dtype)


def all_equal(values: Sequence[object]) -> bool:
    """Return whether all values are equal. Unlike a set, this works with symbolic sizes."""
    if not torch.compiler.is_compiling():
        return values[1:] == values[:-1]  # A generator would cost one Python call per value.
    are_equal = True
    for value in values:
        # Don't short-circuit, or we'd compile a separate graph for each place the values can first
        # differ.
        are_equal = are_equal & (value == values[0])
    return are_equal
