"""Point-to-point operations on pytrees: shift, exchange, permute and their asynchronous forms."""

from __future__ import annotations

import operator
import zlib
from collections.abc import Sequence
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    NamedTuple,
    SupportsIndex,
    TypeVar,
    cast,
)

import torch
from torch import Tensor

from ..autograd.arguments import checked
from ..autograd.communicate import communicate, start_communicate
from ..engine.messages import Spec
from ..engine.plan import Axis, Plan, Transfer, plan_exchange, plan_permute, plan_shift
from ..errors import ArgumentError
from ..utils.compiler import cached_unless_compiling, disable_compile
from ..utils.torch_internals import pytree
from .pending import Pending
from .trees import TreeSpec, flatten, unflatten

if TYPE_CHECKING:
    from ..exchange import Exchange
    from ..topology import Topology

T = TypeVar("T")
L = TypeVar("L")
R = TypeVar("R")
Pairs = Sequence[tuple[SupportsIndex, SupportsIndex]]
Shapes = Literal["same", "discover"]
_MAX_DISCOVERED_DIMS = 8


class Received(tuple[L, R], Generic[L, R]):
    """The result of an exchange with both neighbors, which unpacks as ``from_left, from_right``.

    Args:
        from_left: The ``to_right`` argument of the left neighbor.
        from_right: The ``to_left`` argument of the right neighbor.
    """

    # A generic NamedTuple needs Python 3.11.
    __slots__ = ()
    _fields = ("from_left", "from_right")

    def __new__(cls, from_left: L, from_right: R) -> Received[L, R]:
        """Create the pair."""
        return tuple.__new__(cls, (from_left, from_right))

    def __getnewargs__(self) -> tuple[L, R]:
        return (self.from_left, self.from_right)

    @property
    def from_left(self) -> L:
        """The pytree received from the left neighbor."""
        return self[0]

    @property
    def from_right(self) -> R:
        """The pytree received from the right neighbor."""
        return self[1]

    def __repr__(self) -> str:
        return f"Received(from_left={self.from_left!r}, from_right={self.from_right!r})"


pytree.register_pytree_node(
    Received, lambda pair: (list(pair), None), lambda values, _: Received(*values)
)


def shift(
    self: Exchange,
    tree: T,
    offset: int = 1,
    *,
    axis: Axis = None,
    fill: float = 0,
    like: T | None = None,
    out: T | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> T:
    """Shift a pytree along an axis, so that rank ``r`` receives from rank ``r - offset``.

    Every rank must call this with the same offset and axis. Gradients flow back to the sender.

    Args:
        tree: A tensor, or a tuple, list, dict, dataclass or registered pytree class that contains
            tensors. The tensors do not need to be contiguous.
        offset: The distance in ranks. 1 sends to the right neighbor and -1 to the left neighbor.
        axis: The mesh axis. Optional if the topology has only one.
        fill: The value of the result on ranks whose source is outside a non-periodic axis.
        like: A pytree with the shapes and dtypes to receive, if they differ from those of ``tree``.
        out: A pytree of buffers to receive into.
        shapes: With ``"same"``, the incoming shapes and dtypes are those of ``like`` or ``tree``.
            With ``"discover"``, the sender transmits them first, in a small message between hosts.
            All ranks must pass the same value.
        timeout: Timeout in seconds. Defaults to the timeout of the Exchange.

    Returns:
        A pytree with the structure of ``tree``. Its tensors are new and contiguous unless ``out``
        is given.

    Raises:
        TopologyError: If the axis does not exist.
        ArgumentError: If ``tree`` cannot be sent or an option is invalid.
        ExchangeError: If communication fails or the calls of two ranks do not match.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     return exchange.shift(torch.tensor(exchange.rank)).item()
        >>> simulate(3, program)
        [2, 0, 1]

    Source: MPI_Cart_shift with MPI_Sendrecv; JAX ppermute.
    """
    plan = plan_shift(self.topology, self.rank, axis, offset)
    (received,) = send_trees(
        self, plan, [tree], _optional_list(like), _optional_list(out), fill, shapes, timeout
    )
    return cast("T", received)


def exchange(
    self: Exchange,
    *,
    to_left: L,
    to_right: R,
    axis: Axis = None,
    like: tuple[R, L] | None = None,
    out: tuple[R, L] | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> Received[R, L]:
    """Send one pytree to each of the two neighbors and receive one from each.

    Every rank must call this. Gradients flow back to the senders.

    Args:
        to_left: The pytree for the left neighbor (rank - 1). Pass ``None`` on every rank to send
            nothing in this direction. A rank without a left neighbor must still pass it, because it
            determines the shapes of ``from_right``.
        to_right: The pytree for the right neighbor (rank + 1). The same rules apply.
        axis: The mesh axis. Optional if the topology has only one.
        like: The shapes and dtypes of ``(from_left, from_right)``. Defaults to those of
            ``(to_right, to_left)``.
        out: Buffers for ``(from_left, from_right)``.
        shapes: See :func:`shift`.
        timeout: Timeout in seconds. Defaults to the timeout of the Exchange.

    Returns:
        ``(from_left, from_right)``, with zeros in place of a missing neighbor. On a ring of two
        ranks, the peer is both neighbors, and its ``to_left`` still arrives as ``from_right``.

    Raises:
        TopologyError: If the axis does not exist.
        ArgumentError: If a pytree cannot be sent or an option is invalid.
        ExchangeError: If communication fails or the calls of two ranks do not match.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     x = torch.tensor(exchange.rank)
        ...     from_left, from_right = exchange.exchange(to_left=x, to_right=x)
        ...     return from_left.item(), from_right.item()
        >>> simulate(3, program)
        [(2, 1), (0, 2), (1, 0)]

    Source: MPI_Neighbor_alltoall on a Cartesian communicator.
    """
    plan = plan_exchange(self.topology, self.rank, axis)
    trees, expected, buffers = (
        [to_left, to_right],
        _in_plan_order(self, like),
        _in_plan_order(self, out),
    )
    from_right, from_left = send_trees(self, plan, trees, expected, buffers, 0, shapes, timeout)
    return Received(from_left, from_right)


def permute(
    self: Exchange,
    tree: T,
    pairs: Pairs,
    *,
    fill: float = 0,
    like: T | None = None,
    out: T | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> T:
    """Send pytrees between the given pairs of ranks, on any topology.

    Every rank must call this with the same pairs. Gradients flow back to the senders.

    Args:
        tree: The pytree that this rank sends if it is a source.
        pairs: ``(source, destination)`` pairs. A rank may appear at most once as a source and at
            most once as a destination.
        fill: The value of the result on ranks that are not a destination.
        like: See :func:`shift`.
        out: A pytree of buffers to receive into.
        shapes: See :func:`shift`.
        timeout: Timeout in seconds. Defaults to the timeout of the Exchange.

    Raises:
        ArgumentError: If a source or destination is repeated or out of range.
        ExchangeError: If communication fails or the calls of two ranks do not match.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     return exchange.permute(torch.tensor(exchange.rank), [(2, 0)], fill=-1).item()
        >>> simulate(3, program)
        [2, -1, -1]

    Source: JAX ppermute.
    """
    plan = plan_permute(self.size, self.rank, _as_ranks(pairs))
    (received,) = send_trees(
        self, plan, [tree], _optional_list(like), _optional_list(out), fill, shapes, timeout
    )
    return cast("T", received)


def start_shift(
    self: Exchange,
    tree: T,
    offset: int = 1,
    *,
    axis: Axis = None,
    fill: float = 0,
    like: T | None = None,
    out: T | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> Pending[T]:
    """Start an asynchronous :func:`shift` and return a handle whose ``wait()`` gives the result.

    Do not modify ``tree`` or ``out`` before ``wait()`` returns. All ranks must wait for their
    pending exchanges in the same order. Communication also overlaps with computation in the
    backward pass. This call blocks the host until the peers have reached the same call, unless the
    tensors are on an accelerator and the Exchange has ``verify=False``.
    """
    plan = plan_shift(self.topology, self.rank, axis, offset)
    pending = start_trees(
        self, plan, [tree], _optional_list(like), _optional_list(out), fill, shapes, timeout
    )
    return pending.then(lambda trees: cast("T", trees[0]))


def start_exchange(
    self: Exchange,
    *,
    to_left: L,
    to_right: R,
    axis: Axis = None,
    like: tuple[R, L] | None = None,
    out: tuple[R, L] | None = None,
    shapes: Shapes = "same",
    timeout: float | None = None,
) -> Pending[Received[R, L]]:
    """Start an asynchronous :func:`exchange` and return a handle for its result.

    The rules of :func:`start_shift` apply.
    """
    plan = plan_exchange(self.topology, self.rank, axis)
    trees, expected, buffers = (
        [to_left, to_right],
        _in_plan_order(self, like),
        _in_plan_order(self, out),
    )
    pending = start_trees(self, plan, trees, expected, buffers, 0, shapes, timeout)
    return pending.then(lambda trees: Received(trees[1], trees[0]))


def explain(
    topology: Topology, rank: int | None, operation: str, offset: int, axis: Axis, pairs: Pairs
) -> str:
    """Describe the sends of an operation, with one line per rank and a marker on ``rank``."""
    plan, lines = Plan("", (), ()), []
    for r in range(topology.size):
        if operation == "permute":
            plan = plan_permute(topology.size, r, _as_ranks(pairs))
        elif operation in ("shift", "exchange"):
            shift = operation == "shift"
            plan = (
                plan_shift(topology, r, axis, offset) if shift else plan_exchange(topology, r, axis)
            )
        else:
            raise ArgumentError(f"explain: expected shift, exchange or permute, got {operation!r}")
        names = ["to_left", "to_right"] if operation == "exchange" else ["tree"]
        sent = [f"{n} -> {_format_peer(t.peer)}" for n, t in zip(names, plan.sends, strict=True)]
        mark = "  <- this rank" if r == rank else ""
        lines.append(f"rank {r}: {', '.join(sent)}{mark}")
    return "\n".join([plan.operation, *lines])


def _format_peer(peer: int | None) -> str:
    return "nobody" if peer is None else f"rank {peer}"


def send_trees(
    self: Exchange,
    plan: Plan,
    trees: Sequence[object],
    like: Sequence[object] | None = None,
    out: Sequence[object] | None = None,
    fill: float = 0,
    shapes: Shapes = "same",
    timeout: float | None = None,
    default_like: Sequence[object] | None = None,
) -> Sequence[Any]:
    """Send one pytree per send of the plan, and return one per receive.

    Args:
        self: The Exchange.
        plan: A plan with one transfer per pytree.
        trees: The pytrees to send.
        like: The user's templates for the incoming pytrees.
        out: One pytree of buffers per receive.
        fill: The value of results that have no sender.
        shapes: See :func:`shift`.
        timeout: Timeout in seconds. Defaults to the timeout of the Exchange.
        default_like: The templates to use if ``like`` is ``None``. Defaults to ``trees``.
    """
    if (out is not None or shapes != "same") and torch.compiler.is_dynamo_compiling():
        # Output buffers and discovered shapes cannot be traced, so this causes a graph break.
        return start_trees(self, plan, trees, like, out, fill, shapes, timeout, default_like).wait()
    same_shapes = like is None and default_like is None and shapes == "same"
    if same_shapes and {*map(type, (*trees, *(out or ())))} == {Tensor}:  # Nothing to flatten.
        return communicate(self, plan, trees, fill=fill, out=out, timeout=timeout)  # type: ignore[arg-type]
    flat = _flatten_call(self, plan, trees, like, out, shapes, timeout, default_like)
    received = communicate(
        self, flat.plan, flat.tensors, flat.expected, fill=fill, out=flat.out, timeout=timeout
    )
    return flat.build(received)


@disable_compile
def start_trees(
    self: Exchange,
    plan: Plan,
    trees: Sequence[object],
    like: Sequence[object] | None = None,
    out: Sequence[object] | None = None,
    fill: float = 0,
    shapes: Shapes = "same",
    timeout: float | None = None,
    default_like: Sequence[object] | None = None,
) -> Pending[list[Any]]:
    """Start an asynchronous :func:`send_trees`."""
    flat = _flatten_call(self, plan, trees, like, out, shapes, timeout, default_like)
    wait = start_communicate(
        self, flat.plan, flat.tensors, flat.expected, fill=fill, out=flat.out, timeout=timeout
    )
    return Pending(self._communicator, plan.operation, flat.tensors, flat.out, wait, flat.build)


class _FlatCall(NamedTuple):
    """The flattened arguments of a call, with a plan that has one transfer per tensor."""

    plan: Plan
    tensors: list[Tensor]
    expected: list[Spec] | None
    out: list[Tensor] | None
    tree_specs: list[TreeSpec]

    def build(self, received: Sequence[Tensor]) -> list[Any]:
        """Assemble the received tensors into pytrees."""
        remaining = iter(received)
        return [unflatten(spec, remaining) for spec in self.tree_specs]


def _flatten_call(
    self: Exchange,
    plan: Plan,
    trees: Sequence[object],
    like: Sequence[object] | None,
    out: Sequence[object] | None,
    shapes: Shapes,
    timeout: float | None,
    default_like: Sequence[object] | None = None,
) -> _FlatCall:
    operation = plan.operation
    templates = default_like if like is None else like
    tensors, send_specs = _flatten_each(operation, trees)
    incoming, receive_specs, expected = tensors, send_specs, None
    if templates is not None:
        incoming, receive_specs = _flatten_each(operation, templates)
        expected = [Spec(x.shape, x.dtype) for x in incoming]
    sends, receives = _per_leaf(plan.sends, send_specs), _per_leaf(plan.receives, receive_specs)
    plan = Plan(plan.name, sends, receives, plan.arguments)
    if shapes != "same":
        if cast("str", shapes) != "discover":
            raise ArgumentError(
                f"{operation}: shapes must be 'same' or 'discover', got {shapes!r}"
                f" {self._communicator.here}; use like= to specify the incoming shapes"
            )
        if like is not None or out is not None:
            raise ArgumentError(
                f"{operation}: shapes='discover' cannot be combined with like= or out=, which"
                f" already specify the incoming shapes {self._communicator.here}; remove one"
            )
        expected = _discover_shapes(self, plan, tensors, incoming, timeout)
    buffers = None
    if out is not None:
        buffers, out_specs = _flatten_each(operation, out)
        required, actual = (
            [s.signature or "*" for s in specs] for specs in (receive_specs, out_specs)
        )
        if actual != required:
            raise ArgumentError(
                f"{operation}: out= must have the same structure as the result: expected"
                f" {required}, got {actual} {self._communicator.here}"
            )
    return _FlatCall(plan, tensors, expected, buffers, receive_specs)


def _flatten_each(operation: str, trees: Sequence[object]) -> tuple[list[Tensor], list[TreeSpec]]:
    leaves: list[Tensor] = []
    specs = [flatten(tree, leaves, operation) for tree in trees]
    return leaves, specs


def _per_leaf(transfers: Sequence[Transfer], specs: Sequence[TreeSpec]) -> tuple[Transfer, ...]:
    """Expand one transfer per pytree into one transfer per tensor."""
    expanded: list[Transfer] = []
    for transfer, spec in zip(transfers, specs, strict=True):
        expanded += _leaf_transfers(transfer, spec.signature, spec.size)
    return tuple(expanded)


@cached_unless_compiling
def _leaf_transfers(transfer: Transfer, tree: str, count: int) -> tuple[Transfer, ...]:
    return tuple([Transfer(transfer.peer, transfer.channel, leaf, tree) for leaf in range(count)])


def _discover_shapes(
    self: Exchange,
    plan: Plan,
    tensors: Sequence[Tensor],
    templates: Sequence[Tensor],
    timeout: float | None,
) -> list[Spec]:
    """Exchange shapes and dtypes. A result without a sender keeps those of its template.

    They are sent as CPU tensors, so reading them does not synchronize the device.
    """
    outgoing = []
    for x in tensors:
        if checked(self._communicator, plan.operation, x).dim() > _MAX_DISCOVERED_DIMS:
            raise ArgumentError(
                f"{plan.operation}: shapes='discover' supports at most {_MAX_DISCOVERED_DIMS}"
                f" dimensions, got {x.dim()} {self._communicator.here}; use like= instead"
            )
        padding = [0] * (_MAX_DISCOVERED_DIMS - x.dim())
        row = [_dtype_code(x.dtype), x.dim(), *x.shape, *padding]
        outgoing.append(torch.tensor(row, device="cpu"))
    plan = plan._replace(arguments=f"{plan.arguments}, shapes='discover'".lstrip(", "))
    expected = [Spec((2 + _MAX_DISCOVERED_DIMS,), torch.int64)] * len(plan.receives)
    with torch.no_grad():
        incoming = communicate(
            self, plan, outgoing, expected, timeout=timeout, device=torch.device("cpu")
        )
    specs = []
    for transfer, encoded, template in zip(plan.receives, incoming, templates, strict=True):
        if transfer.peer is None:
            specs.append(Spec(tuple(template.shape), template.dtype))
        else:
            code, ndim, *shape = map(int, encoded)  # tolist() can fail under torch.func.
            specs.append(Spec(tuple(shape[:ndim]), _DTYPES[code]))
    return specs


def _dtype_code(dtype: torch.dtype) -> int:
    return zlib.crc32(str(dtype).encode())


_DTYPES = {_dtype_code(x): x for x in vars(torch).values() if isinstance(x, torch.dtype)}


def _optional_list(tree: object) -> list[object] | None:
    return None if tree is None else [tree]


def _in_plan_order(self: Exchange, pair: object) -> list[object] | None:
    """Reorder ``(from_left, from_right)`` to match the receives of ``plan_exchange``."""
    if pair is None:
        return None
    if not isinstance(pair, tuple | list) or len(pair) != 2:
        raise ArgumentError(
            "exchange: like= and out= must be pairs (from_left, from_right), got"
            f" {type(pair).__name__} {self._communicator.here}; pass Received(a, b)"
        )
    return [pair[1], pair[0]]


def _as_ranks(pairs: Pairs) -> tuple[tuple[int, int], ...]:
    try:
        return tuple([(operator.index(source), operator.index(to)) for source, to in pairs])
    except (TypeError, ValueError):
        raise ArgumentError(
            f"permute: pairs must contain (source, destination) pairs of ranks, got {pairs!r}"
        ) from None
