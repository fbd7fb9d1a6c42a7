"""Loops that pass the block of every rank around a ring: ring_pass, ring_fold and ring_scan.

``ring_pass`` yields the blocks. ``ring_fold`` and ``ring_scan`` call a function on each block under
activation checkpointing, and do not save the block either. In the backward pass, the blocks
circulate again in the opposite direction and each call is recomputed. The gradient of a block
follows it back to its owner and is accumulated in at least float32 along the way.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop

from ..autograd.absent import propagate_absence
from ..autograd.arguments import checked, common_device, drop_integers, none_for_integers
from ..autograd.communicate import start_gradient_exchange
from ..autograd.sparse import to_dense
from ..autograd.token import BackwardScope, Link, apply_ordered
from ..engine.messages import Spec, differentiable
from ..engine.plan import Axis, Plan, Transfer, find_axis
from ..errors import ArgumentError
from ..utils.call_site import find_call_site
from ..utils.closure import CapturedVariables
from ..utils.compiler import disable_compile
from ..utils.memory import storage_address
from ..utils.precision import HALF_DTYPES, no_autocast_cache, upcast
from ..utils.sketch import Sketch
from ..utils.torch_internals import (
    forward_ad_active,
    inside_backward,
    tensor_version,
    transforms_active,
    will_run_backward,
)
from .p2p import Shapes, start_trees
from .trees import TreeSpec, flatten, unflatten

if TYPE_CHECKING:
    from typing_extensions import TypeVarTuple, Unpack

    from ..exchange import Exchange
    from .pending import Pending

    Ts = TypeVarTuple("Ts")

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
    """Iterate over the blocks of all ranks: this rank's first, then that of rank - 1, and so on.

    Communication overlaps with the body of the loop in both the forward and the backward pass.
    The owner of a block receives the sum of its gradients from all ranks, accumulated in the dtype
    of the block. Activation memory grows with the number of ranks. :func:`ring_fold` avoids that,
    and accumulates in at least float32.

    Every rank must call this method. Call ``join`` on the loss if a rank may skip blocks. A rank
    that leaves the loop early still forwards the remaining blocks before it continues.

    Args:
        tree: This rank's block, a pytree of tensors. Blocks must not be modified in place.
        axis: The mesh axis, which is optional for a one-dimensional topology. On a non-periodic
            axis, a rank receives only the blocks of the preceding ranks, as with a causal mask.
        shapes: See :func:`~collectives.operations.p2p.shift`.
        timeout: The timeout per hop in seconds. Defaults to that of the Exchange.

    Yields:
        Pairs ``(source, block)`` of the owning rank and a pytree with the structure of ``tree``.
        The first block is ``tree`` itself.

    Raises:
        TopologyError: If the axis does not exist.
        ArgumentError: If ``tree`` cannot be sent.
        ExchangeError: If communication fails.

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
    loop.flatten(tree)  # Validate now rather than at the first iteration.
    blocks = loop.blocks(tree, grad=torch.is_grad_enabled())
    return ((source, block) for source, block in blocks if source is not None)


@disable_compile
def ring_fold(
    self: Exchange,
    fn: Callable[[int, T, Unpack[Ts]], R | None],
    tree: T,
    *args: Unpack[Ts],
    axis: Axis = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> R:
    """Return the sum of ``fn(source, block, *args)`` over the blocks of all ranks.

    Unlike a loop over :func:`ring_pass`, this saves neither the blocks nor the activations of
    ``fn``, so memory does not grow with the number of ranks. The backward pass receives the blocks
    again and recomputes ``fn`` with the same RNG and autocast state, like
    ``torch.utils.checkpoint``. Variables that ``fn`` captures must not be rebound before then, so
    pass a loop variable such as the current layer in ``args``. Rebinding one raises an error in the
    backward pass. To detect other changes, such as to an attribute, the recomputed results are
    compared with the original ones. On an accelerator, that comparison synchronizes the host, so
    it is made only in the first step.

    Gradients flow to ``tree``, ``args`` and any tensor that ``fn`` captures. For fp16 and bf16, the
    result and the gradients of ``tree`` and of tensor ``args`` are accumulated in float32 and
    rounded once. Captured tensors accumulate gradients in their own dtype, so prefer ``args``.
    Double backward is not supported.

    Every rank must call this method. ``join`` is optional if every rank's loss uses the result.

    Args:
        fn: A function of the owning rank, its block and ``args``. It returns a pytree of tensors
            with the same shapes for every block, or ``None`` to skip the block. It must not
            communicate or modify its arguments in place.
        tree: This rank's block, a pytree of tensors.
        args: Additional arguments for ``fn``, which stay on this rank.
        axis: See :func:`ring_pass`, also for ``shapes`` and ``timeout``.

    Raises:
        ArgumentError: If ``fn`` breaks these rules, or its recomputation gives a different result.
        ExchangeError: If communication fails.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     query = torch.tensor(1.0 + exchange.rank)
        ...     key = torch.tensor(10.0, requires_grad=True)
        ...     score = exchange.ring_fold(lambda source, key: key * query, key)
        ...     score.backward()
        ...     return score.item(), key.grad.item()
        >>> simulate(3, program)  # each key is multiplied by the queries 1, 2 and 3
        [(30.0, 6.0), (60.0, 6.0), (90.0, 6.0)]
    """
    loop = _make_loop(self, "ring_fold", axis, shapes, timeout)
    return cast("R", _fold(loop, fn, tree, args))


@disable_compile
def ring_scan(
    self: Exchange,
    fn: Callable[[int, C, T, Unpack[Ts]], C],
    carry: C,
    tree: T,
    *args: Unpack[Ts],
    axis: Axis = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> C:
    """Return the last ``carry = fn(source, carry, block, *args)`` over the blocks of all ranks.

    Use this for reductions other than a sum, such as an online softmax. It behaves like
    :func:`ring_fold`, except that autograd saves one carry per rank. The carry keeps the dtype
    that ``fn`` returns, so use a float32 carry to accumulate fp16 or bf16 values.

    Args:
        fn: A function that returns the next carry, with the same structure as the previous one.
            It may return the carry unchanged to skip a block.
        carry: The initial carry, a pytree of tensors.
        tree: This rank's block, a pytree of tensors.
        args: See :func:`ring_fold`, also for the remaining arguments and the errors.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     block, start = torch.tensor(float(exchange.rank)), torch.tensor(-torch.inf)
        ...     return exchange.ring_scan(lambda _, top, x: top.maximum(x), start, block).item()
        >>> simulate(3, program)
        [2.0, 2.0, 2.0]

    Source: jax.lax.scan, over a ring.
    """
    loop = _make_loop(self, "ring_scan", axis, shapes, timeout)
    return cast("C", _scan(loop, fn, carry, tree, args))


# ---- routing -------------------------------------------------------------------------------------


class Route(NamedTuple):
    """The path of the blocks along one mesh axis, toward increasing coordinates.

    Args:
        ranks: The ranks on the axis, ordered by coordinate.
        position: The coordinate of this rank.
        periodic: Whether blocks wrap around from the last rank to the first.
    """

    ranks: tuple[int, ...]
    position: int
    periodic: bool

    def source(self, hop: int) -> int | None:
        """Return the owner of the block held after ``hop`` hops, or ``None`` if there is none."""
        return self.ranks[self.position - hop] if self.periodic or hop <= self.position else None

    def plan(self, name: str, hop: int, arguments: str = "") -> Plan:
        """Return the plan of one hop, in which each rank forwards its current block."""
        here, size = self.position, len(self.ranks)
        receives = self.periodic or hop <= here
        sends = self.periodic or hop - 1 <= here < size - 1
        source = self.ranks[here - 1] if receives else None
        destination = self.ranks[(here + 1) % size] if sends else None
        return Plan(name, (Transfer(destination),), (Transfer(source),), arguments)

    def reverse(self) -> Route:
        """Return the periodic route in the opposite direction."""
        return Route(self.ranks[::-1], len(self.ranks) - 1 - self.position, periodic=True)


def pass_along(
    exchange: Exchange, route: Route, tree: T, operation: str
) -> Iterator[tuple[int, T]]:
    """Run :func:`ring_pass` without gradients on any route, whatever the topology."""
    blocks = _Loop(exchange, route, operation, "", "same", None).blocks(tree, grad=False)
    return ((source, block) for source, block in blocks if source is not None)


class _Loop(NamedTuple):
    """The communication settings of one ring loop."""

    exchange: Exchange
    route: Route
    operation: str
    arguments: str
    shapes: Shapes
    timeout: float | None

    def flatten(self, tree: object) -> tuple[list[Tensor], TreeSpec]:
        """Validate a pytree for sending, and return its leaves and its spec."""
        leaves: list[Tensor] = []
        structure = flatten(tree, leaves, self.operation)
        communicator = self.exchange._communicator
        communicator.check_ready()
        return [checked(communicator, self.operation, x) for x in leaves], structure

    @disable_compile
    def blocks(self, tree: T, *, grad: bool) -> Generator[tuple[int | None, T], None, None]:
        """Yield ``(source, block)`` for each hop while the next block is in flight."""
        last, abandoned = len(self.route.ranks) - 1, False
        pending: Pending[list[T]] | None = None
        try:
            for hop in range(last + 1):
                if hop < last:
                    plan = self.route.plan(self.operation, hop + 1, self.arguments)
                    with torch.set_grad_enabled(grad):
                        pending = start_trees(
                            self.exchange, plan, [tree], shapes=self.shapes, timeout=self.timeout
                        )
                if not abandoned:
                    try:
                        yield self.route.source(hop), tree
                    except GeneratorExit:
                        abandoned = True  # Other ranks still need the remaining blocks.
                if pending is not None:
                    with torch.set_grad_enabled(grad):
                        tree, pending = pending.wait()[0], None
        except BaseException as error:
            if not abandoned:
                raise
            # Python ignores errors in a discarded generator, so the next exchange raises this one.
            # During backward, the exception is a checkpoint's signal to stop recomputing.
            if not inside_backward():
                self.exchange._communicator.defer(partial(_raise, error))


def _raise(error: BaseException) -> None:
    raise error


def check_periodic(exchange: Exchange, axis: Axis, name: str) -> None:
    """Raise an ArgumentError unless the axis is periodic, so that every rank sees every block."""
    mesh, index = find_axis(exchange.topology, axis, name)
    if not mesh.periodic_axes[index]:
        raise ArgumentError(
            f"{name}: needs a periodic axis, such as that of Ring({mesh.shape[index]}), got"
            f" {mesh.axes[index]!r} of {mesh!r} {exchange._communicator.here}"
        )


def refuse_create_graph(name: str, exchange: Exchange) -> None:
    """Raise an ArgumentError if the running backward pass uses ``create_graph=True``."""
    if torch.is_grad_enabled():
        raise ArgumentError(
            f"{name}: double backward is not supported (create_graph=True)"
            f" {exchange._communicator.here}, because blocks are not saved; write the loop with"
            " ring_pass"
        )


def _make_loop(
    self: Exchange, name: str, axis: Axis, shapes: Shapes, timeout: float | None
) -> _Loop:
    mesh, index = find_axis(self.topology, axis, name)
    if shapes not in ("same", "discover"):
        raise ArgumentError(
            f"{name}: shapes must be 'same' or 'discover', got {shapes!r} {self._communicator.here}"
        )
    ranks = mesh.along(index, self.rank)
    route = Route(ranks, ranks.index(self.rank), mesh.periodic_axes[index])
    return _Loop(self, route, name, f"axis={mesh.axes[index]!r}", shapes, timeout)


# ---- fold and scan -------------------------------------------------------------------------------


def _fold(loop: _Loop, fn: Callable[..., object], tree: object, args: Sequence[object]) -> object:
    local_block, block_spec = loop.flatten(tree)
    body, here = _Body(loop, fn, block_spec), loop.exchange._communicator.here
    wide_args = body.upcast_args(args)
    specs: list[Spec] = []

    def add_term(hop: int, total: list[Tensor]) -> list[Tensor]:
        term = body.run(hop, [], args, wide_args)
        if term is None:
            return total
        if not total:
            specs.extend(_specs(term))
            return [upcast(x) for x in term]
        for expected, found in zip(specs, _specs(term), strict=True):
            if expected != found:
                raise ArgumentError(
                    f"{loop.operation}: fn must return the same shapes and dtypes for every block"
                    f" {here}: expected {expected}, got {found}"
                )
        return [x + y for x, y in zip(total, term, strict=True)]

    total = _reduce(loop, body, add_term, local_block, [])
    if body.result_spec is None:
        raise ArgumentError(
            f"{loop.operation}: fn returned None for every block {here}; return a tensor at least"
            " once, such as zeros for this rank's block"
        )
    total = [x.to(spec.dtype) for x, spec in zip(total, specs, strict=True)]
    return unflatten(body.result_spec, iter(_clone_aliases(total, [*local_block, *args])))


def _scan(
    loop: _Loop, fn: Callable[..., object], carry: object, tree: object, args: Sequence[object]
) -> object:
    local_block, block_spec = loop.flatten(tree)
    initial, carry_spec = loop.flatten(carry)
    body = _Body(loop, fn, block_spec, carry_spec)
    wide_args = body.upcast_args(args)

    def update(hop: int, state: list[Tensor]) -> list[Tensor]:
        return body.run(hop, state, args, wide_args) or []

    final = _reduce(loop, body, update, local_block, initial)
    return unflatten(carry_spec, iter(_clone_aliases(final, [*local_block, *initial, *args])))


def _reduce(
    loop: _Loop,
    body: _Body,
    update: Callable[[int, list[Tensor]], list[Tensor]],
    local_block: list[Tensor],
    state: list[Tensor],
) -> list[Tensor]:
    """Circulate the blocks, and compute ``state = update(hop, state)`` for each of them."""
    device = common_device(loop.exchange._communicator, loop.operation, local_block)
    backward = _RingBackward(loop, body, device)
    anchor = torch.empty(0, device=device)
    blocks = loop.blocks(local_block, grad=torch.is_grad_enabled() and not body.checkpointed)
    with closing(blocks):
        for hop, (source, received) in enumerate(blocks):
            block = received
            if body.checkpointed:
                anchor, block, state = backward.add_boundary(hop, anchor, received, state)
            if source is not None:
                body.set_block(hop, block)
                state = update(hop, state)
    if body.checkpointed:
        _, _, state = backward.add_boundary(len(loop.route.ranks), anchor, local_block, state)
    return state


class _Body:
    """Calls the user's function on each block, and again during the backward pass.

    A checkpoint keeps its arguments alive, so blocks are passed through :meth:`set_block` instead.

    Attributes:
        checkpointed: Whether backward recomputes the calls. ``torch.func`` and forward-mode AD do
            not support that, and differentiate a plain loop instead.
        result_spec: The structure of the function's result, once it is known.
    """

    def __init__(
        self,
        loop: _Loop,
        fn: Callable[..., object],
        block_spec: TreeSpec,
        carry_spec: TreeSpec | None = None,
    ) -> None:
        transformed = transforms_active() or forward_ad_active()
        self.checkpointed = torch.is_grad_enabled() and not transformed
        self.result_spec = carry_spec
        self._loop, self._fn, self._communicator = loop, fn, loop.exchange._communicator
        self._block_spec, self._carry_spec = block_spec, carry_spec
        self._blocks: dict[int, list[Tensor]] = {}
        self._requires_grad: dict[int, list[bool]] = {}
        self._sketches: dict[int, list[Sketch]] = {}
        self._captured = CapturedVariables(fn if self.checkpointed else None)
        self._called: set[int] = set()
        self._key = (find_call_site(), getattr(fn, "__code__", type(fn)))
        verified = self._communicator.order.is_recomputation_verified(self._key)
        self._verify = self._communicator.device.type == "cpu" or not verified

    def set_block(self, hop: int, block: list[Tensor]) -> None:
        """Provide the block for the forward call of a hop."""
        self._blocks[hop] = block
        self._requires_grad[hop] = [x.requires_grad for x in block]

    def restore_block(self, hop: int, block: list[Tensor]) -> None:
        """Provide the block for the recomputation of a hop."""
        self._blocks.pop(hop + 2, None)  # That hop is done, but may not have needed its block.
        if hop in self._requires_grad:
            flags = zip(block, self._requires_grad[hop], strict=True)
            self._blocks[hop] = [x.detach().requires_grad_(flag) for x, flag in flags]

    def upcast_args(self, args: Sequence[object]) -> list[object]:
        """Cast the fp16 and bf16 tensors that need a gradient to float32.

        Every hop casts them back down, so autograd sums their gradients in float32.
        """
        return [
            upcast(x) if self.checkpointed and isinstance(x, Tensor) and x.requires_grad else x
            for x in args
        ]

    def run(
        self, hop: int, carry: list[Tensor], args: Sequence[Any], wide_args: Sequence[Any]
    ) -> list[Tensor] | None:
        """Call the function for one hop, and return the leaves of its result."""
        if not self.checkpointed:
            return self._call(hop, *carry, *args)
        args = [
            x if wide is x else _Downcast.apply(wide, x.detach())  # type: ignore[no-untyped-call]
            for x, wide in zip(args, wide_args, strict=True)
        ]
        # A checkpoint restores the RNG state only for the devices of its tensor arguments.
        on_device = torch.empty(0, dtype=torch.float32, device=self._communicator.device)
        with set_checkpoint_early_stop(enable=not self._verify):
            outputs: list[Tensor] | None = checkpoint(
                self._call_and_verify, hop, on_device, *carry, *args, use_reentrant=False
            )
        return outputs

    def _call_and_verify(self, hop: int, _: Tensor, *inputs: Any) -> list[Tensor] | None:
        """Call the function. If this is a recomputation, compare it with the original call."""
        if hop in self._called and (name := self._captured.find_rebound()):
            raise ArgumentError(
                f"{self._loop.operation}: fn captures the variable {name!r}, which had been rebound"
                f" when fn was recomputed in backward {self._communicator.here}, so its gradients"
                " could be wrong; pass it as an argument instead, after the block"
            )
        self._called.add(hop)
        with torch.inference_mode(mode=False):  # backward() may be called in inference mode.
            outputs = self._call(hop, *inputs)
        if not self._verify:
            return outputs
        sketches = [Sketch.of(y) for y in outputs or () if differentiable(y.dtype)]
        if hop not in self._sketches:
            self._sketches[hop] = sketches
            return outputs
        originals = self._sketches[hop]
        if len(sketches) != len(originals) or any(map(Sketch.differs, sketches, originals)):
            raise ArgumentError(
                f"{self._loop.operation}: fn returned a different result when it was recomputed in"
                f" backward {self._communicator.here}, so its gradients would be wrong. If fn"
                " reads a value that has changed since, such as an attribute of an object, pass it"
                " as an argument instead. Only the state of PyTorch's default generators is"
                " restored, so do the same with other random numbers"
            )
        self._communicator.order.mark_recomputation_verified(self._key)
        return outputs

    def _call(self, hop: int, *inputs: Any) -> list[Tensor] | None:
        """Call the function on the carry's leaves and the arguments, and reject side effects."""
        operation, here = self._loop.operation, self._communicator.here
        block, remaining = self._blocks.pop(hop), iter(inputs)
        carry = [] if self._carry_spec is None else [unflatten(self._carry_spec, remaining)]
        tensors = [x for x in (*block, *inputs) if isinstance(x, Tensor) and not x.is_inference()]
        versions = [tensor_version(x) for x in tensors]
        count = self._communicator.progress.count
        source = self._loop.route.source(hop)
        with no_autocast_cache():
            result = self._fn(source, *carry, unflatten(self._block_spec, iter(block)), *remaining)
        if self._communicator.progress.count != count:
            raise ArgumentError(
                f"{operation}: fn must not exchange tensors {here}, because it is recomputed in"
                " backward; move the exchange out of fn, or write the loop with ring_pass"
            )
        if [tensor_version(x) for x in tensors] != versions:
            raise ArgumentError(
                f"{operation}: fn modified an argument in place {here}, but the tensor is being"
                " sent or is needed in backward; modify a clone instead"
            )
        if result is None and not carry:
            return None
        outputs: list[Tensor] = []
        spec = flatten(result, outputs, f"{operation}: the result of fn {here}")
        self.result_spec = self.result_spec or spec
        if spec.signature != self.result_spec.signature:
            reference = "as the initial carry" if carry else "for every block"
            raise ArgumentError(
                f"{operation}: fn must return the same pytree structure {reference} {here}:"
                f" expected {self.result_spec.signature or 'a tensor'},"
                f" got {spec.signature or 'a tensor'}"
            )
        return outputs


class _Downcast(torch.autograd.Function):
    """Casts a float32 copy back down without allocating memory, by returning the original."""

    @staticmethod
    def forward(ctx: Any, _: Tensor, original: Tensor) -> Tensor:
        ctx.set_materialize_grads(False)
        return original.detach()

    @staticmethod
    def backward(_: Any, gradient: Tensor | None) -> tuple[Tensor | None, None]:
        return to_dense(gradient), None  # Autograd casts it to the dtype of the input.


# ---- backward ------------------------------------------------------------------------------------


class _RingBackward:
    """The communication in the backward pass of a fold or scan.

    A :class:`_Boundary` node precedes every hop, and one more follows the last. In the backward
    pass, boundary k sends the gradient of block k toward its owner and receives block k - 1.
    """

    def __init__(self, loop: _Loop, body: _Body, device: torch.device) -> None:
        self.loop, self._body, self._device = loop, body, device
        self.num_hops = len(loop.route.ranks)
        self._block_specs: list[list[Spec]] = []
        self._blocks: Iterator[tuple[int | None, list[Tensor]]] = iter(())
        self._wait: Callable[[], Sequence[Tensor | None]] | None = None
        # All boundaries share one scope, because ranks may run a hop's exchanges in different ones.
        self.scope = BackwardScope(loop.exchange._communicator)

    def add_boundary(
        self, hop: int, anchor: Tensor, block: list[Tensor], state: list[Tensor]
    ) -> tuple[Tensor, list[Tensor], list[Tensor]]:
        """Pass the tensors through a new boundary node.

        The empty ``anchor`` connects consecutive boundaries even inside a reentrant checkpoint,
        where there is no token chain.
        """
        self._block_specs.append(_specs(block))
        args = (self, hop, len(block), anchor, *block, *state)
        anchor, *outputs = apply_ordered(_Boundary, self.loop.exchange._communicator, *args)
        return anchor, outputs[: len(block)], outputs[len(block) :]

    def restore_block(self, hop: int, local_block: list[Tensor]) -> None:
        """Receive a hop's block again for recomputation, in reverse hop order."""
        if hop == self.num_hops - 1:
            route, arguments = self.loop.route.reverse(), f"{self.loop.arguments}, backward"
            loop = self.loop._replace(route=route, arguments=arguments)
            blocks = loop.blocks(local_block, grad=False)
            self._blocks = chain(blocks, [next(blocks)])  # The local block is needed last.
        self._body.restore_block(hop, next(self._blocks)[1])

    def accumulate(self, hop: int, gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
        """Add the local gradients of a block to those from the ranks that received it later."""
        totals = [x if x is None else upcast(x) for x in map(to_dense, gradients)]
        wait, self._wait = self._wait, None
        if wait is not None:
            for i, received in enumerate(none_for_integers(self._block_specs[hop], wait())):
                if received is not None:
                    local = totals[i]
                    totals[i] = received if local is None else local + received
        return totals

    def send_gradients(self, hop: int, gradients: Sequence[Tensor | None]) -> None:
        """Start sending the gradients of a block to the rank from which it came."""
        loop = self.loop
        sent, expected = (
            [Spec(shape, _accumulation_dtype(d)) for shape, d in specs if differentiable(d)]
            for specs in (self._block_specs[hop], self._block_specs[hop - 1])
        )
        plan = loop.route.plan(loop.operation, hop, loop.arguments).reverse()
        plan = plan._replace(
            sends=tuple(plan.sends[0]._replace(leaf=i) for i in range(len(sent))),
            receives=tuple(plan.receives[0]._replace(leaf=i) for i in range(len(expected))),
        )
        gradients = drop_integers(self._block_specs[hop], gradients)
        self._wait = start_gradient_exchange(
            loop.exchange,
            plan,
            gradients,
            sent,
            expected,
            device=self._device,
            timeout=loop.timeout,
        )

    def step(
        self, hop: int, gradients: Sequence[Tensor | None], local_block: list[Tensor]
    ) -> list[Tensor | None]:
        """Run the backward of one boundary, and return the gradients of its input block."""
        if hop == 0:
            return self.accumulate(hop, gradients)
        if hop < self.num_hops:
            self.send_gradients(hop, self.accumulate(hop, gradients))
        # The recomputation cannot save inference tensors.
        with torch.inference_mode(mode=False), torch.no_grad():
            self.restore_block(hop - 1, local_block)
        return [None] * len(gradients)

    def finish(self, boundary: int) -> None:
        """Communicate for the hops before a boundary, if ``autograd.grad`` stops at it."""
        for hop in reversed(range(boundary)):
            gradients = self.accumulate(hop, [None] * len(self._block_specs[hop]))
            if hop > 0:
                self.send_gradients(hop, gradients)
                next(self._blocks)


class _Boundary(torch.autograd.Function):
    """An identity between two hops, whose backward runs :meth:`_RingBackward.step`."""

    @staticmethod
    def forward(
        ctx: Any,
        link: Link,
        _: Tensor,
        ring: _RingBackward,
        hop: int,
        num_leaves: int,
        anchor: Tensor,
        *tensors: Tensor,
    ) -> Any:
        ctx.ring, ctx.hop, ctx.num_leaves, ctx.previous = ring, hop, num_leaves, anchor.grad_fn
        outputs = [x.detach() for x in (anchor, *tensors)]
        if hop < ring.num_hops:
            return link.finish_forward(ctx, outputs)
        # The last boundary saves the local block, and represents the loop in error messages.
        label = ring.loop.exchange._communicator.progress.latest if hop > 1 else None
        return link.finish_forward(ctx, outputs, save=tensors[:num_leaves], label=label)

    @staticmethod
    @disable_compile
    def backward(ctx: Any, _token: None, _anchor: None, *grads: Tensor | None) -> tuple[Any, ...]:
        ring: _RingBackward = ctx.ring
        refuse_create_graph(ring.loop.operation, ring.loop.exchange)
        local_block = ctx.link.begin_backward(ctx)
        with ring.scope:
            grad_block = ring.step(ctx.hop, grads[: ctx.num_leaves], local_block)
            if not will_run_backward(ctx.previous):
                ring.finish(ctx.hop)
        grad_state = grads[ctx.num_leaves :]
        # The gradient of a block reaches its owner only at the first boundary.
        returned = [*grad_block, *grad_state] if ctx.hop == 0 else grad_state
        if any(grad is None for grad in returned):
            propagate_absence(ctx)
        return *[None] * 6, *grad_block, *grad_state


def _accumulation_dtype(dtype: torch.dtype) -> torch.dtype:
    return torch.float32 if dtype in HALF_DTYPES else dtype


def _specs(tensors: Iterable[Tensor]) -> list[Spec]:
    return [Spec(tuple(x.shape), x.dtype) for x in tensors]


def _clone_aliases(outputs: Iterable[Tensor], inputs: Iterable[object]) -> list[Tensor]:
    """Clone the outputs that share memory with an input."""
    if transforms_active():  # Wrapped tensors do not expose their storage.
        return [y.clone() for y in outputs]
    used = {storage_address(x) for x in inputs if isinstance(x, Tensor)}
    return [y.clone() if storage_address(y) in used else y for y in outputs]
