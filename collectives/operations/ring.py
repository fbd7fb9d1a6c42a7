"""Loops in which the block of every rank visits every rank: ring_pass, ring_fold, ring_scan.

``ring_pass`` is the loop itself. ``ring_fold`` and ``ring_scan`` call a function for each block in
a checkpoint of torch, which keeps nothing of what is computed, and let go of the block as well. In
backward the blocks go round once more, the other way, and each round is computed again, the last
one first, while the gradients travel back to the owners of the blocks.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop

from ..autograd.arguments import checked
from ..engine.messages import differentiable
from ..engine.plan import Axis, Plan, Transfer, find_axis
from ..errors import ArgumentError
from ..utils.compiler import disable_compile
from ..utils.torch_internals import (
    forward_ad_active,
    inside_backward,
    tensor_version,
    transforms_active,
)
from .p2p import Shapes, start_trees
from .trees import TreeSpec, flatten, unflatten

if TYPE_CHECKING:
    from ..engine.order import Section
    from ..exchange import Exchange
    from .pending import Pending

T = TypeVar("T")
R = TypeVar("R")
C = TypeVar("C")


@disable_compile
def ring_pass(
    self: Exchange,
    tree: T,
    *,
    axis: Axis = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> Generator[tuple[int, T], None, None]:
    """Iterate over the blocks of all ranks: the own one, then that of rank - 1, and so on.

    While the caller computes with one block, the next one is on its way; in backward so is the
    gradient. What autograd keeps grows with the number of ranks; see :func:`ring_fold`.

    Every rank must call it; ``join`` the loss if a rank may not use all blocks. A rank that leaves
    the loop early (``break``, an exception) waits until the remaining hops have run all the same,
    because other ranks still want the blocks. Gradient: from all ranks that used a block, to its
    owner.

    Args:
        tree: This rank's block. Neither it nor the blocks that come may be written to.
        axis: The mesh axis; may be left out where there is only one. On an open axis only the
            blocks of the ranks before this one come (a causal mask).
        shapes: As in :func:`~collectives.operations.p2p.shift`.
        timeout: Seconds for each hop, instead of the Exchange's.

    Yields:
        ``(source, block)``: the rank that the block belongs to, and a tree like ``tree``. The first
        is ``tree`` itself.

    Raises:
        TopologyError: There is no such axis.
        ArgumentError: A tree that cannot be sent.
        ExchangeError: A hop failed.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     mine = torch.tensor([10.0 * exchange.rank])
        ...     return [(source, block.item()) for source, block in exchange.ring_pass(mine)]
        >>> simulate(3, program)[1]
        [(1, 10.0), (0, 0.0), (2, 20.0)]

    Source: ring attention (Liu et al. 2023).
    """
    loop = _make_loop(self, "ring_pass", axis, shapes, timeout)
    loop.flatten(tree)  # refuses now what cannot be sent
    blocks = loop.blocks(tree, grad=torch.is_grad_enabled())
    return ((source, block) for source, block in blocks if source is not None)


@disable_compile
def ring_fold(
    self: Exchange,
    fn: Callable[..., R | None],
    tree: object,
    *args: object,
    axis: Axis = None,
    params: object = (),  # noqa: ARG001 - of older code
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> R:
    """Return the sum of ``fn(source, block, *args)`` over the blocks of all ranks.

    The same sum as over :func:`ring_pass`, but autograd keeps neither blocks nor what ``fn``
    computes, however many ranks there are. Backward calls ``fn`` again for each block, with the
    same random numbers and autocast, as ``torch.utils.checkpoint`` does. That costs one forward
    more, and half as many bytes more.

    Every rank must call it. It needs no ``join`` as long as the loss of each rank depends on the
    result. Gradient: to ``tree`` and all that ``fn`` uses, but once (no ``create_graph=True``).

    Args:
        fn: Called with the rank that a block belongs to, the block, and ``args``. Returns a tree of
            tensors of the same shapes for every block, or None for nothing to add. It must neither
            exchange nor write to what it is given.
        tree: This rank's block.
        args: Anything. They do not travel.
        axis: As in :func:`ring_pass`; so are ``shapes`` and ``timeout``.
        params: Not needed any more: all that ``fn`` has by closure gets its gradient.

    Raises:
        ArgumentError: ``fn`` does what it must not, or computes something else in backward.
        ExchangeError: A hop failed.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     query = torch.tensor(1.0 + exchange.rank)
        ...     key = torch.tensor(10.0, requires_grad=True)
        ...     score = exchange.ring_fold(lambda source, key: key * query, key)
        ...     score.backward()
        ...     return score.item(), key.grad.item()
        >>> simulate(3, program)  # each key meets the queries 1, 2 and 3
        [(30.0, 6.0), (60.0, 6.0), (90.0, 6.0)]
    """
    loop = _make_loop(self, "ring_fold", axis, shapes, timeout)
    return cast("R", _Rounds(loop, fn).run(args, tree))


@disable_compile
def ring_scan(
    self: Exchange,
    fn: Callable[..., C],
    carry: C,
    tree: object,
    *args: object,
    axis: Axis = None,
    params: object = (),  # noqa: ARG001 - of older code
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> C:
    """Return the last ``carry = fn(source, carry, block, *args)`` over the blocks of all ranks.

    For what is no sum, such as the softmax of ring attention. It is like :func:`ring_fold`, but
    autograd keeps the carry before each round: as many as there are ranks.

    Args:
        fn: Returns the next carry, built like the one it got (that one itself to skip a block).
        carry: A tree of tensors to begin with.
        tree: This rank's block.
        args: As in :func:`ring_fold`; so are the other arguments and the errors.

    Source: jax.lax.scan, over a ring.
    """
    loop = _make_loop(self, "ring_scan", axis, shapes, timeout)
    return cast("C", _Rounds(loop, fn).run(args, tree, carry))


# ---- whose block is where ------------------------------------------------------------------------


class Route(NamedTuple):
    """The ranks along one axis, seen from one of them; blocks go to the right.

    Args:
        ranks: By their position on the axis.
        position: The position of this rank.
        periodic: Whether blocks go on from the last rank to the first.
    """

    ranks: tuple[int, ...]
    position: int
    periodic: bool

    def source(self, hop: int) -> int | None:
        """Return whose block is here after ``hop`` hops; None: one from beyond the open end."""
        return self.ranks[self.position - hop] if self.periodic or hop <= self.position else None

    def plan(self, operation: str, hop: int) -> Plan:
        """Return hop number ``hop``, in which each rank hands on the block that it has."""
        here, size = self.position, len(self.ranks)
        receives = self.periodic or hop <= here
        sends = self.periodic or hop - 1 <= here < size - 1
        source = self.ranks[here - 1] if receives else None
        destination = self.ranks[(here + 1) % size] if sends else None
        return Plan(operation, (Transfer(destination),), (Transfer(source),))

    def backwards(self) -> Route:
        """Return the route on which all blocks go to the left, beyond an open end too."""
        return Route(self.ranks[::-1], len(self.ranks) - 1 - self.position, periodic=True)


class _Loop(NamedTuple):
    """How the blocks of one loop travel."""

    exchange: Exchange
    route: Route
    operation: str
    shapes: Shapes
    timeout: float | None

    def flatten(self, tree: object) -> tuple[list[Tensor], TreeSpec]:
        """Return the tensors of a tree that can be sent, and how it is built."""
        leaves: list[Tensor] = []
        structure = flatten(tree, leaves, self.operation)
        communicator = self.exchange.communicator
        communicator.get_ready()
        return [checked(communicator, self.operation, x) for x in leaves], structure

    @disable_compile
    def blocks(self, tree: T, *, grad: bool) -> Generator[tuple[int | None, T], None, None]:
        """Yield ``(source, block)`` after each number of hops, with the next block on its way."""
        last, abandoned = len(self.route.ranks) - 1, False
        pending: Pending[list[T]] | None = None
        try:
            for hop in range(last + 1):
                if hop < last:
                    plan = self.route.plan(self.operation, hop + 1)
                    with torch.set_grad_enabled(grad):
                        pending = start_trees(
                            self.exchange, plan, [tree], shapes=self.shapes, timeout=self.timeout
                        )
                if not abandoned:
                    try:
                        yield self.route.source(hop), tree
                    except GeneratorExit:
                        abandoned = True  # the remaining hops run all the same
                if pending is not None:
                    with torch.set_grad_enabled(grad):
                        tree, pending = pending.wait()[0], None
        except BaseException as error:
            if not abandoned:
                raise
            # Nobody hears of an error in a generator that was thrown away, so the next exchange
            # raises it. (In backward it is how a checkpoint ends what it computes again.)
            if not inside_backward():
                self.exchange.communicator.dropped.append(("", partial(_raise, error)))


def _raise(error: BaseException) -> None:
    raise error


def check_periodic(exchange: Exchange, axis: Axis, name: str) -> None:
    """Raise an ArgumentError unless the blocks of all ranks come: on an open axis some do not."""
    mesh, index = find_axis(exchange.topology, axis, name)
    if not mesh.periodic_axes[index]:
        raise ArgumentError(
            f"{name}: needs a periodic axis, such as that of Ring({mesh.shape[index]}), got"
            f" {mesh.axes[index]!r} of {mesh!r} {exchange.communicator.here}"
        )


def refuse_create_graph(name: str, exchange: Exchange) -> None:
    """Raise an ArgumentError in a backward that is to be differentiated in its turn."""
    if torch.is_grad_enabled():
        raise ArgumentError(
            f"{name}: cannot be differentiated twice (create_graph=True)"
            f" {exchange.communicator.here}, because it keeps no blocks; write the loop with"
            " ring_pass"
        )


def _make_loop(
    self: Exchange, name: str, axis: Axis, shapes: Shapes, timeout: float | None
) -> _Loop:
    mesh, index = find_axis(self.topology, axis, name)
    if shapes not in ("same", "discover"):
        raise ArgumentError(
            f"{name}: shapes must be 'same' or 'discover', got {shapes!r} {self.communicator.here}"
        )
    ranks = mesh.along(index, self.rank)
    route = Route(ranks, ranks.index(self.rank), mesh.periodic_axes[index])
    return _Loop(self, route, f"{name}(axis={mesh.axes[index]!r})", shapes, timeout)


# ---- a function that is called for each block, and again in backward -----------------------------


class _Rounds:
    """The rounds of a fold or a scan.

    A checkpoint holds on to its arguments, which the block must not be one of: it lies in
    ``visiting`` while its round is computed.
    """

    def __init__(self, loop: _Loop, fn: Callable[..., object]) -> None:
        self.loop, self.fn = loop, fn
        self.communicator = loop.exchange.communicator
        self.here = self.communicator.here
        self.visiting: dict[int, list[Tensor]] = {}  # by hop
        self.sums: dict[int, list[Tensor]] = {}  # by hop, of what fn returned: it must be the same
        self.returning: Iterator[tuple[int | None, list[Tensor]]] = iter(())  # blocks in backward
        self.last = len(loop.route.ranks) - 1
        self.carry: list[TreeSpec] = []  # none in a fold
        self.width = 0  # number of tensors of the carry
        self.result: TreeSpec | None = None

    def run(self, args: Sequence[object], tree: object, *carry: object) -> object:
        """Return the sum of all rounds or, of a scan, the last carry."""
        own, self.block = self.loop.flatten(tree)
        total: list[Tensor] | None = None
        if carry:
            total, self.result = self.loop.flatten(carry[0])
            self.carry, self.width = [self.result], len(total)
        inputs = [*own, *(total or ()), *[x for x in args if isinstance(x, Tensor)]]
        # A checkpoint repeats the random numbers of devices on which it is given tensors.
        marker, grad = torch.empty(0, device=self.communicator.device), torch.is_grad_enabled()
        # Inside a transform of torch it is an ordinary loop, which the transform differentiates.
        recorded = grad and not transforms_active() and not forward_ad_active()
        for hop, (source, block) in enumerate(self.loop.blocks(own, grad=grad)):
            if source is not None:
                self.visiting[hop] = block
                given = (hop, source, marker, *((total or ()) if carry else ()), *args)
                term = self.twice(*given) if recorded else self.call(*given)
                if term is not None:
                    total = term if total is None or carry else self.add(total, term)
            if recorded:
                total = self.tie(hop, own, total)
        if total is None or self.result is None:
            raise ArgumentError(
                f"{self.loop.operation}: fn returned None for every block {self.here}; return a"
                " tensor for one of them at least, such as zeros for the own block"
            )
        return unflatten(self.result, iter(_own_memory(total, inputs)))

    def twice(self, *given: Any) -> list[Tensor] | None:
        """Compute a round, and let backward compute it again."""
        with set_checkpoint_early_stop(enable=False):  # so that all results can be compared
            outputs: list[Tensor] | None = checkpoint(self.compare, *given, use_reentrant=False)
        return outputs

    def compare(self, hop: int, *given: Any) -> list[Tensor] | None:
        """Compute a round; the second time, the result must be the same."""
        outputs = self.call(hop, *given)
        floating = [y.detach() for y in outputs or () if differentiable(y.dtype)]
        sums = [y.sum(dtype=torch.promote_types(y.dtype, torch.float32)) for y in floating]
        for x, y, before in zip(floating, sums, self.sums.setdefault(hop, sums), strict=True):
            # Some operators of GPUs round differently each time.
            if (y - before).abs() > 0.01 * torch.linalg.vector_norm(x, dtype=y.dtype):
                raise ArgumentError(
                    f"{self.loop.operation}: fn computed something else in backward than before"
                    f" {self.here}, so gradients would be wrong; random numbers are repeated only"
                    " from torch's own generators: draw others before, and give them to fn"
                )
        return outputs

    def call(self, hop: int, source: int, _: Tensor, *given: Any) -> list[Tensor] | None:
        """Call the user's function, and refuse what could not be repeated."""
        block, operation = self.visiting.pop(hop), self.loop.operation
        carry, args = given[: self.width], given[self.width :]
        trees = [unflatten(structure, iter(carry)) for structure in self.carry]
        tensors = [x for x in (*block, *given) if isinstance(x, Tensor) and not x.is_inference()]
        before = self.communicator.number, [tensor_version(x) for x in tensors]
        value = self.fn(source, *trees, unflatten(self.block, iter(block)), *args)
        number, versions = self.communicator.number, [tensor_version(x) for x in tensors]
        if number != before[0]:
            raise ArgumentError(
                f"{operation}: fn must not exchange {self.here}: it is called again in backward;"
                " exchange before or after, or write the loop with ring_pass"
            )
        if versions != before[1]:
            raise ArgumentError(
                f"{operation}: fn wrote to a tensor that it was given {self.here}, which is on its"
                " way to the next rank or needed again; work on a clone"
            )
        if value is None and not self.carry:
            return None
        outputs: list[Tensor] = []
        built = flatten(value, outputs, f"{operation}: what fn returns {self.here}")
        self.result = self.result or built
        if str(built) != str(self.result):
            wanted = "a carry like the one that it got" if self.carry else "the same tree each time"
            raise ArgumentError(
                f"{operation}: fn must return {wanted} {self.here}: expected"
                f" {str(self.result) or 'a tensor'}, got {str(built) or 'a tensor'}"
            )
        return outputs

    def add(self, total: list[Tensor], term: list[Tensor]) -> list[Tensor]:
        """Return the sum of two terms of a fold."""
        for x, y in zip(total, term, strict=True):
            if x.shape != y.shape or x.dtype != y.dtype:
                raise ArgumentError(
                    f"{self.loop.operation}: fn must return the same shapes each time {self.here}:"
                    f" expected {tuple(x.shape)} {x.dtype}, got {tuple(y.shape)} {y.dtype}"
                )
        return [x + y for x, y in zip(total, term, strict=True)]

    # ---- backward --------------------------------------------------------------------------------

    def tie(self, hop: int, own: list[Tensor], total: list[Tensor] | None) -> list[Tensor] | None:
        """Put a node behind a round, whose backward brings back the block of the round."""
        order = self.communicator.order
        token, section = order.take_token()
        saved = own if hop == self.last else []
        given = (self, hop, section, saved, token, *(total or ()))
        token, *outputs = _Behind.apply(*given)  # type: ignore[no-untyped-call]
        order.store_token(section, token)
        return None if total is None else outputs

    def bring_back(self, hop: int, own: list[Tensor]) -> None:
        """Put the block of a round into ``visiting``. Every rank does so for every hop."""
        if hop == self.last:
            route, operation = self.loop.route.backwards(), f"{self.loop.operation} backward"
            blocks = self.loop._replace(route=route, operation=operation).blocks(own, grad=False)
            self.returning = chain(blocks, [next(blocks)])  # the own block is needed last
        _, block = next(self.returning)
        self.visiting.pop(hop + 2, None)  # left by a hop whose backward recomputed nothing
        if self.sums.get(hop):
            needed = [x.requires_grad or (hop > 0 and differentiable(x.dtype)) for x in block]
            self.visiting[hop] = [
                x.detach().requires_grad_(n) for x, n in zip(block, needed, strict=True)
            ]


class _Behind(torch.autograd.Function):
    """Takes the token and the result of a round; returns both."""

    @staticmethod
    def forward(
        ctx: Any,
        rounds: _Rounds,
        hop: int,
        section: Section | None,
        own: list[Tensor],
        token: Tensor,
        *total: Tensor,
    ) -> tuple[Tensor, ...]:
        ctx.rounds, ctx.hop, ctx.section = rounds, hop, section
        ctx.save_for_backward(token, *own)
        ctx.set_materialize_grads(False)
        outputs = [x.detach() for x in total]
        ctx.mark_non_differentiable(*[x for x in outputs if not differentiable(x.dtype)])
        return token.detach(), *outputs

    @staticmethod
    @disable_compile
    def backward(ctx: Any, _: Tensor | None, *grads: Tensor | None) -> tuple[Any, ...]:
        rounds: _Rounds = ctx.rounds
        refuse_create_graph(rounds.loop.operation, rounds.loop.exchange)
        _, *own = ctx.saved_tensors  # may compute a checkpoint's block again
        rounds.communicator.order.note_backward(ctx.section, 0)
        rounds.bring_back(ctx.hop, own)
        return None, None, None, None, None, *grads


def _own_memory(outputs: Iterable[Tensor], inputs: Iterable[Tensor]) -> list[Tensor]:
    """Return the outputs, copied where they are, or view, an input."""
    if transforms_active():  # where tensors have no memory
        return [y.clone() for y in outputs]
    used = {x.untyped_storage().data_ptr() for x in inputs}
    return [y.clone() if y.untyped_storage().data_ptr() in used else y for y in outputs]
