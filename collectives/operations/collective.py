"""Differentiable collectives over all ranks, or over one axis of a mesh.

On an accelerator, a collective over the whole group with equal shapes calls the backend's native
collective. Otherwise it is built from point-to-point exchanges: a single direct exchange for small
inputs, or a ring of n - 1 exchanges for large ones.

All ranks receive bitwise identical results. fp16 and bf16 values are summed in float32 and rounded
once, in both the forward and the backward pass.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal, SupportsIndex, TypeVar, cast

import torch
from torch import Tensor

from ..autograd.arguments import checked, common_device
from ..autograd.communicate import communicate
from ..autograd.sparse import accept_sparse_gradients
from ..engine.messages import STANDARD_DTYPES, Spec, differentiable
from ..engine.plan import Plan, Transfer, find_axis
from ..errors import ArgumentError
from ..utils.compiler import specialize
from ..utils.precision import HALF_DTYPES, cat, fan_out, upcast, with_dtypes
from ..utils.torch_internals import transforms_active
from ..utils.values import to_builtin
from .trees import flatten, unflatten

if TYPE_CHECKING:
    from ..engine.plan import Axis
    from ..exchange import Exchange
    from .p2p import Shapes

T = TypeVar("T")
Op = Literal["sum", "mean", "max"]
Sizes = Sequence[SupportsIndex]
Leaves = Sequence[Tensor]  # the leaves of one pytree
Specs = Sequence[Spec]

# The ring algorithm is used when the total size over all ranks exceeds this threshold.
MAX_DIRECT_BYTES = 512 * 1024


def all_gather(
    self: Exchange,
    tree: T,
    dim: int = 0,
    *,
    axis: Axis = None,
    sizes: Sizes | None = None,
    shapes: Shapes = "discover",
    timeout: float | None = None,
) -> T:
    """Concatenate the tensors of all ranks along ``dim``, in rank order.

    All ranks must call this with the same arguments. The backward pass is a reduce-scatter, so each
    input receives the gradient of the **sum over ranks** of the losses.

    Args:
        tree: A tensor or pytree of tensors. Only the size of ``dim`` may differ between ranks.
        dim: The dimension to concatenate along.
        axis: The mesh axis to gather over. Defaults to all ranks.
        sizes: The size of ``dim`` on each rank, if known. This skips shape discovery.
        shapes: With "discover", each pair of ranks first exchanges sizes on the host. With "same",
            all ranks must have the same shapes, which is faster on many ranks.
        timeout: The timeout in seconds of each underlying exchange.

    Returns:
        A pytree of new tensors with the structure of ``tree``.

    Raises:
        ArgumentError: ``dim`` or ``sizes`` does not match a tensor.
        TopologyError: The topology has no such axis.
        ExchangeError: Communication failed.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     x = torch.full((exchange.rank + 1,), exchange.rank)
        ...     return exchange.all_gather(x).tolist()
        >>> simulate(3, program)
        [[0, 1, 1, 2, 2, 2], [0, 1, 1, 2, 2, 2], [0, 1, 1, 2, 2, 2]]

    Source: MPI_Allgatherv.
    """
    call = _Collective(self, "all_gather", tree, axis, timeout, dim=dim)
    call.check_dim(dim)
    leaves = call.leaves
    if sizes is None:
        rows = call.exchange_sizes([[x.shape[dim] for x in leaves]] * call.size, shapes)
    else:
        rows = [[size] * len(leaves) for size in call.check_sizes(sizes, dim, local=True)]
    expected = [[_resized(x, {dim: n}) for x, n in zip(leaves, row, strict=True)] for row in rows]
    return cast("T", call.unflatten(_concatenate(_gather(call, leaves, expected), dim)))


def reduce_scatter(
    self: Exchange,
    tree: T,
    dim: int = 0,
    op: Op = "sum",
    *,
    axis: Axis = None,
    sizes: Sizes | None = None,
    timeout: float | None = None,
) -> T:
    """Reduce tensors elementwise over all ranks, and return this rank's shard along ``dim``.

    All ranks must call this with the same arguments and shapes. Gradients behave as in
    :func:`all_reduce`.

    Args:
        tree: A tensor or pytree of tensors.
        dim: The dimension to shard.
        op: "sum", "mean" or "max".
        axis: The mesh axis to reduce over. Defaults to all ranks.
        sizes: The size of each rank's shard. Defaults to the sizes of ``torch.tensor_split``.
        timeout: The timeout in seconds of each underlying exchange.

    Returns:
        A pytree of new tensors with the structure and dtypes of ``tree``.

    Raises:
        ArgumentError: ``dim`` or ``sizes`` does not match a tensor, or its dtype does not support
            ``op``.
        ExchangeError: Communication failed.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     return exchange.reduce_scatter(torch.arange(4) * 10 ** exchange.rank).tolist()
        >>> simulate(3, program)
        [[0, 111], [222], [333]]

    Source: MPI_Reduce_scatter; the ring algorithm of Patarasuk and Yuan (2009).
    """
    call = _Collective(self, "reduce_scatter", tree, axis, timeout, dim=dim, op=op)
    call.check_dim(dim)
    call.check_op(op)
    parts = call.split([upcast(x) for x in call.leaves], dim, sizes)
    return cast("T", call.unflatten(_reduce(call, parts, op)))


def all_reduce(
    self: Exchange,
    tree: T,
    op: Op = "sum",
    *,
    axis: Axis = None,
    timeout: float | None = None,
) -> T:
    """Reduce tensors elementwise over all ranks.

    All ranks must call this with the same arguments and shapes. Each input receives the gradient of
    the **sum over ranks** of the losses. If every rank computes the same loss from the result,
    divide by the world size, as DDP does. For "max", tied ranks share the gradient equally.

    Args:
        tree: A tensor or pytree of tensors. fp16 and bf16 tensors are communicated in float32.
        op: "sum", "mean" or "max".
        axis: The mesh axis to reduce over. Defaults to all ranks.
        timeout: The timeout in seconds of each underlying exchange.

    Returns:
        A pytree of new tensors with the structure, shapes and dtypes of ``tree``.

    Raises:
        ArgumentError: ``op`` is unknown, or a dtype does not support it.
        ExchangeError: Communication failed.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Mesh((2, 2), axes=("y", "x")), adapter)
        ...     x = torch.tensor(2.0 ** exchange.rank)
        ...     return exchange.all_reduce(x).item(), exchange.all_reduce(x, "max", axis="x").item()
        >>> simulate(4, program)
        [(15.0, 2.0), (15.0, 2.0), (15.0, 8.0), (15.0, 8.0)]

    Source: MPI_Allreduce.
    """
    call = _Collective(self, "all_reduce", tree, axis, timeout, op=op)
    call.check_op(op)
    leaves = [upcast(x) for x in call.leaves]
    if call.supports_native and op != "max":
        reduced = _scale(call, call.native("all_reduce", leaves, _specs(leaves)), op)
    elif not _use_chunks(call, leaves):
        reduced = _reduce(call, _replicate(leaves, call.size), op)
    else:
        chunks = _chunk(leaves, call.size)
        reduced = _gather_chunks(call, _reduce(call, chunks, op), chunks)
    return cast("T", call.unflatten(reduced))


def all_to_all(
    self: Exchange,
    tree: T,
    dim: int = 0,
    cat_dim: int | None = None,
    *,
    axis: Axis = None,
    sizes: Sizes | None = None,
    shapes: Shapes = "discover",
    timeout: float | None = None,
) -> T:
    """Split tensors along ``dim``, send part i to rank i, and concatenate the received parts.

    All ranks must call this, but ``sizes`` may differ. The gradient of each part flows back to the
    rank that sent it.

    Args:
        tree: A tensor or pytree of tensors. Only the sizes of ``dim`` and ``cat_dim`` may differ
            between ranks.
        dim: The dimension to split.
        cat_dim: The dimension to concatenate along. Defaults to ``dim``. Ulysses sequence
            parallelism, for example, splits the heads and concatenates the tokens.
        axis: The mesh axis to exchange over. Defaults to all ranks.
        sizes: The size of the part for each rank. Defaults to the sizes of ``torch.tensor_split``.
        shapes: With "discover", each pair of ranks first exchanges sizes on the host. With "same",
            all ranks must have the same shapes and ``sizes``.
        timeout: The timeout in seconds of each underlying exchange.

    Returns:
        A pytree of new tensors with the structure of ``tree``.

    Raises:
        ArgumentError: ``dim``, ``cat_dim`` or ``sizes`` does not match a tensor.
        ExchangeError: Communication failed.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     return exchange.all_to_all(torch.arange(4) + 10 * exchange.rank).tolist()
        >>> simulate(2, program)
        [[0, 1, 10, 11], [2, 3, 12, 13]]

    Source: MPI_Alltoallv.
    """
    cat_dim = dim if cat_dim is None else cat_dim
    call = _Collective(self, "all_to_all", tree, axis, timeout, dim=dim, cat_dim=cat_dim)
    call.check_dim(dim)
    call.check_dim(cat_dim)
    parts = call.split(call.leaves, dim, sizes)
    outgoing = [[n for x in part for n in (x.shape[dim], x.shape[cat_dim])] for part in parts]
    # A rank sees only its own row and column of the size matrix. So that all ranks choose the same
    # algorithm, each one also reports whether its parts are equal.
    even = _all_equal(outgoing)
    incoming = call.exchange_sizes([[int(even), *row] for row in outgoing], shapes)
    expected = [
        [
            _resized(x, {dim: split_size, cat_dim: cat_size})
            for x, split_size, cat_size in zip(call.leaves, row[1::2], row[2::2], strict=True)
        ]
        for row in incoming
    ]
    received = _all_to_all(call, parts, expected, equal_shapes=even and _all_equal(incoming))
    return cast("T", call.unflatten(_concatenate(received, cat_dim)))


def broadcast(
    self: Exchange,
    tree: T,
    source: SupportsIndex,
    *,
    axis: Axis = None,
    timeout: float | None = None,
) -> T:
    """Return the tensors of rank ``source`` on all ranks.

    All ranks must call this with the same arguments and shapes. The source receives the sum of all
    ranks' gradients, and the inputs of the other ranks receive no gradient.

    Args:
        tree: A tensor or pytree of tensors. Except on the source, only shapes and dtypes are used.
        source: The source rank or, with ``axis``, its coordinate on that axis.
        axis: The mesh axis to broadcast along. Defaults to all ranks.
        timeout: The timeout in seconds of each underlying exchange.

    Returns:
        A pytree of new tensors with the structure of ``tree``, even on the source.

    Raises:
        ArgumentError: ``source`` is out of range.
        ExchangeError: Communication failed.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     return exchange.broadcast(torch.tensor(exchange.rank), 2).item()
        >>> simulate(3, program)
        [2, 2, 2]

    Source: MPI_Bcast; large inputs use van de Geijn's scatter and all-gather.
    """
    call = _Collective(self, "broadcast", tree, axis, timeout, source=source)
    root, leaves = call.check_source(specialize(source)), call.leaves
    if call.supports_native:
        received = call.native("broadcast", leaves, _specs(leaves), root)
    elif not _use_chunks(call, leaves):
        received = call.scatter(root, _replicate(leaves, call.size))
    else:
        chunks = _chunk(leaves, call.size)
        received = _gather_chunks(call, call.scatter(root, chunks), chunks)
    return cast("T", call.unflatten(received))


# ---- algorithms ----------------------------------------------------------------------------------


def _gather(call: _Collective, leaves: Leaves, expected: Sequence[Specs]) -> list[Leaves]:
    """Return the leaves of every rank. ``expected`` must be the same on all ranks."""
    if call.supports_native and _all_equal(expected):
        stacked = [Spec((call.size, *x.shape), x.dtype) for x in leaves]
        return _unstack(call.native("all_gather", leaves, stacked))
    # The backward of the ring would round fp16/bf16 gradients after every hop.
    if not _use_ring(call, expected) or any(x.dtype in HALF_DTYPES for x in leaves):
        return call.direct(_replicate(leaves, call.size), expected)
    blocks = {call.index: leaves}
    for hop in range(1, call.size):
        source = (call.index - hop) % call.size
        leaves = blocks[source] = call.ring_step(leaves, expected[source])
    return [blocks[index] for index in range(call.size)]


def _reduce(call: _Collective, parts: Sequence[Leaves], op: Op) -> Leaves:
    """Reduce ``parts[i]`` over all ranks onto rank i, and return this rank's result."""
    specs = [_specs(part) for part in parts]
    expected = [specs[call.index]] * call.size
    if op == "max":  # Splitting the gradient among ties needs all values on one rank.
        received = _all_to_all(call, parts, expected, equal_shapes=_all_equal(specs))
        return [x.amax(0) for x in _stack(received)]
    if call.supports_native and _all_equal(specs):
        total = call.native("reduce_scatter", _stack(parts), specs[0])
    elif not _use_ring(call, specs):
        total, *others = call.direct(parts, expected)
        for part in others:
            total = [x + y for x, y in zip(total, part, strict=True)]
    else:
        total = parts[call.index - 1]
        for hop in range(2, call.size + 1):
            partial_sum = call.ring_step(total, specs[call.index - hop])
            total = [x + y for x, y in zip(partial_sum, parts[call.index - hop], strict=True)]
    return _scale(call, total, op)


def _all_to_all(
    call: _Collective, parts: Sequence[Leaves], expected: Sequence[Specs], *, equal_shapes: bool
) -> list[Leaves]:
    if call.supports_native and equal_shapes:
        stacked = _stack(parts)
        return _unstack(call.native("all_to_all", stacked, _specs(stacked)))
    return call.direct(parts, expected)


def _gather_chunks(call: _Collective, local: Leaves, chunks: Sequence[Leaves]) -> Leaves:
    """Gather one chunk from each rank, and restore the shapes of the inputs."""
    flat = _concatenate(_gather(call, local, [_specs(chunk) for chunk in chunks]), 0)
    return [x.view(leaf.shape) for x, leaf in zip(flat, call.leaves, strict=True)]


def _scale(call: _Collective, total: Leaves, op: Op) -> Leaves:
    return [x / call.size for x in total] if op == "mean" else total


def _use_ring(call: _Collective, blocks: Sequence[Specs]) -> bool:
    # In torch 2.9, Dynamo cannot trace the property Spec.nbytes with a symbolic shape.
    nbytes = sum([math.prod(shape) * dtype.itemsize for specs in blocks for shape, dtype in specs])
    return call.size > 2 and nbytes > MAX_DIRECT_BYTES


def _use_chunks(call: _Collective, leaves: Leaves) -> bool:
    return _use_ring(call, [_specs(leaves)] * call.size)


def _all_equal(values: Sequence[object]) -> bool:
    return all(value == values[0] for value in values)


def _replicate(leaves: Leaves, count: int) -> list[Leaves]:
    # The view makes autograd sum these gradients before it adds those of other uses, so that the
    # sum is bitwise identical on all ranks.
    copies = [fan_out(x.view_as(x) if x.requires_grad else x, count) for x in leaves]
    return [[aliases[index] for aliases in copies] for index in range(count)]


def _chunk(leaves: Leaves, count: int) -> list[Leaves]:
    """Flatten each leaf and split it into one chunk per rank."""
    chunks = [x.reshape(-1).split(_split_sizes(x.numel(), count)) for x in leaves]
    return list(zip(*chunks, strict=True))


def _stack(blocks: Sequence[Leaves]) -> Leaves:
    return _concatenate([[x.unsqueeze(0) for x in leaves] for leaves in blocks], 0)


def _unstack(leaves: Leaves) -> list[Leaves]:
    return list(zip(*[x.unbind() for x in leaves], strict=True))


def _concatenate(blocks: Sequence[Leaves], dim: int) -> Leaves:
    return [_cat(parts, dim) for parts in zip(*blocks, strict=True)]


def _cat(parts: Leaves, dim: int) -> Tensor:
    dtype = parts[0].dtype
    if dtype.itemsize > 1 or dtype in STANDARD_DTYPES:
        return cat(parts, dim)
    # torch.cat does not support dtypes such as bits8.
    return torch.cat([x.view(torch.uint8) for x in parts], dim).view(dtype)


def _split_sizes(total: int, count: int) -> list[int]:
    """Return the sizes that ``torch.tensor_split`` would use."""
    size, remainder = total // count, total % count
    return [size + 1 if index < remainder else size for index in range(count)]


def _specs(leaves: Leaves) -> Specs:
    return [Spec(tuple(x.shape), x.dtype) for x in leaves]


def _resized(x: Tensor, sizes: dict[int, int]) -> Spec:
    """Return the spec of ``x`` with the sizes of some dimensions replaced."""
    shape = list(x.shape)
    for dim, size in sizes.items():
        shape[dim] = size
    return Spec(tuple(shape), x.dtype)


def _format(arguments: dict[str, object]) -> str:
    return ", ".join([f"{key}={to_builtin(value)!r}" for key, value in arguments.items()])


def _canonical_dim(dim: object, leaves: Leaves) -> object:
    """Return ``dim`` as a non-negative index if that selects the same dimension of every leaf."""
    if isinstance(dim, int) and dim < 0 and len({x.dim() for x in leaves}) == 1:
        return dim + leaves[0].dim()
    return dim


class _Collective:
    """One call of a collective: its participants, its inputs, and its communication steps.

    Participants are addressed by index, which is the coordinate on ``axis`` or else the rank.

    Args:
        exchange: The Exchange to communicate over.
        name: The name of the operation.
        tree: The input pytree.
        axis: The mesh axis, or ``None`` for all ranks.
        timeout: The timeout in seconds of each step.
        arguments: The arguments that must be the same on all ranks.
    """

    def __init__(
        self,
        exchange: Exchange,
        name: str,
        tree: object,
        axis: Axis,
        timeout: float | None,
        **arguments: object,
    ) -> None:
        self._exchange, self._timeout, communicator = exchange, timeout, exchange._communicator
        self._ranks = tuple(range(exchange.size))  # Dynamo cannot index a symbolic range.
        if axis is not None:
            mesh, index = find_axis(exchange.topology, axis, name)
            self._ranks, arguments["axis"] = mesh.along(index, exchange.rank), mesh.axes[index]
        self._name, self._operation = name, f"{name}({_format(arguments)})"
        self.size, self.index = len(self._ranks), self._ranks.index(exchange.rank)
        if tree is None:  # The usual cause is broadcast(x if rank == 0 else None, 0).
            raise self._error(
                "expected tensors, got None", "pass a placeholder such as torch.empty_like(x)"
            )
        self.leaves: list[Tensor] = []
        self._tree_spec = flatten(tree, self.leaves, self._operation)
        self._tree = self._tree_spec.signature
        for key in ("dim", "cat_dim"):
            if key in arguments:
                arguments[key] = _canonical_dim(arguments[key], self.leaves)
        self._arguments = _format(arguments)
        if "op" in arguments:
            self._arguments = with_dtypes(self._arguments, self.leaves)
        eager = not torch.compiler.is_compiling()
        if eager:
            self.leaves = [checked(communicator, self._operation, x) for x in self.leaves]
        device = common_device(communicator, self._operation, self.leaves)
        self.supports_native = (
            communicator.has_device_backend
            and len(self.leaves) > 0
            and device == communicator.device
            and self.size == exchange.size
            and not (eager and transforms_active())  # vmap would prepend a dimension
        )

    def unflatten(self, results: Leaves) -> Any:
        """Build the output pytree, with the dtypes of the inputs."""
        rounded = [y.to(x.dtype) for x, y in zip(self.leaves, results, strict=True)]
        return unflatten(self._tree_spec, iter(accept_sparse_gradients(rounded)))

    # ---- communication ---------------------------------------------------------------------------

    def native(self, collective: str, leaves: Leaves, expected: Specs, root: int = 0) -> Leaves:
        """Run one of the native collectives of :class:`Plan` on each leaf."""
        transfers = tuple([Transfer(root, 0, leaf, self._tree) for leaf in range(len(leaves))])
        plan = Plan(self._name, transfers, transfers, self._arguments, collective)
        return communicate(self._exchange, plan, leaves, expected, timeout=self._timeout)

    def direct(self, parts: Sequence[Leaves], expected: Sequence[Specs]) -> list[Leaves]:
        """Send ``parts[i]`` to participant i, and return the leaves received from each."""
        return self._send(list(enumerate(parts)), list(enumerate(expected)))

    def ring_step(self, leaves: Leaves, expected: Specs) -> Leaves:
        """Send to the next participant, and receive from the previous one."""
        return self._send([(self.index + 1, leaves)], [(self.index - 1, expected)])[0]

    def scatter(self, source: int, parts: Sequence[Leaves]) -> Leaves:
        """Send ``parts[i]`` from ``source`` to participant i, and return this rank's part."""
        local = parts[self.index]
        outgoing = list(enumerate(parts)) if self.index == source else [(None, local)]
        return self._send(outgoing, [(source, _specs(local))])[0]

    def exchange_sizes(self, rows: Sequence[list[int]], shapes: Shapes) -> list[list[int]]:
        """Send ``rows[i]`` to participant i on the host, and return the row received from each."""
        if shapes not in ("same", "discover"):
            raise self._error(f"shapes must be 'same' or 'discover', got {shapes!r}")
        if shapes == "same" or self.size == 1 or not self.leaves:
            return [rows[self.index]] * self.size
        if torch.compiler.is_dynamo_compiling():
            raise self._error(
                "shapes cannot be discovered in compiled code",
                "pass shapes='same', or sizes= to all_gather",
            )
        outgoing = [[torch.tensor(row, device="cpu")] for row in rows]
        incoming = self.direct(outgoing, [_specs(outgoing[0])] * self.size)
        return [[int(size) for size in row] for (row,) in incoming]

    def _send(
        self,
        outgoing: Sequence[tuple[int | None, Leaves]],
        incoming: Sequence[tuple[int, Specs]],
    ) -> list[Leaves]:
        sends = [
            self._transfer(index, leaf) for index, leaves in outgoing for leaf in range(len(leaves))
        ]
        receives = [
            self._transfer(index, leaf, receive=True)
            for index, specs in incoming
            for leaf in range(len(specs))
        ]
        plan = Plan(self._name, tuple(sends), tuple(receives), self._arguments)
        tensors = [x for _, leaves in outgoing for x in leaves]
        expected = [spec for _, specs in incoming for spec in specs]
        results = iter(communicate(self._exchange, plan, tensors, expected, timeout=self._timeout))
        return [[next(results) for _ in specs] for _, specs in incoming]

    def _transfer(self, index: int | None, leaf: int, *, receive: bool = False) -> Transfer:
        if index is None:
            return Transfer(None)
        # The channel is the distance from sender to receiver, which both ends can compute.
        distance = self.index - index if receive else index - self.index
        return Transfer(self._ranks[index % self.size], distance % self.size, leaf, self._tree)

    # ---- arguments -------------------------------------------------------------------------------

    def split(self, leaves: Leaves, dim: int, sizes: Sizes | None) -> list[Leaves]:
        """Split each leaf along ``dim`` into one part per participant."""
        given = None if sizes is None else self.check_sizes(sizes, dim)
        parts = [x.split(given or _split_sizes(x.shape[dim], self.size), dim) for x in leaves]
        return list(zip(*parts, strict=True)) or [()] * self.size

    def check_dim(self, dim: object) -> None:
        """Check that ``dim`` is a valid dimension of every leaf."""
        if isinstance(dim, bool) or not isinstance(dim, int):
            raise self._error(f"dim must be an int, got {dim!r}")
        for x in self.leaves:
            if not -x.dim() <= dim < x.dim():
                raise self._error(
                    f"every tensor must have dim {dim}, got shape {tuple(x.shape)}",
                    "use x.unsqueeze(0) for a scalar",
                )

    def check_sizes(self, sizes: Sizes, dim: int, *, local: bool = False) -> list[int]:
        """Check ``sizes`` against the leaves, which hold all parts or only the ``local`` one."""
        try:
            given = [operator.index(size) for size in sizes]
        except TypeError:
            given = []
        if len(given) != self.size or min(given) < 0:
            raise self._error(
                f"sizes must be {self.size} non-negative ints, one per rank, got {sizes!r}"
            )
        expected = given[self.index] if local else sum(given)
        for x in self.leaves:
            if x.shape[dim] != expected:
                raise self._error(
                    f"sizes= implies {expected} elements in dim {dim}, but a tensor has"
                    f" {x.shape[dim]}"
                )
        return given

    def check_source(self, source: SupportsIndex) -> int:
        """Check that ``source`` is the index of a participant, and return it as an int."""
        is_index = hasattr(source, "__index__") and not isinstance(source, bool)
        index = operator.index(source) if is_index else -1
        if not 0 <= index < self.size:
            raise self._error(f"source must be in 0..{self.size - 1}, got {source!r}")
        return index

    def check_op(self, op: str) -> None:
        """Check that the dtype of every leaf supports the reduction."""
        if op not in ("sum", "mean", "max"):
            raise self._error(f"op must be 'sum', 'mean' or 'max', got {op!r}")
        for x in self.leaves:
            supported = {
                "sum": x.dtype != torch.bool,
                "mean": differentiable(x.dtype),
                "max": not x.is_complex(),
            }
            if x.dtype not in STANDARD_DTYPES or not supported[op]:
                raise self._error(
                    f"{op} is not supported for {x.dtype}", "convert the tensor, as in x.float()"
                )

    def _error(self, problem: str, remedy: str = "") -> ArgumentError:
        text = f"{self._operation}: {problem} {self._exchange._communicator.here}"
        return ArgumentError(f"{text}; {remedy}" if remedy else text)
