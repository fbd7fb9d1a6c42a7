"""Operations on two tensors per rank, for testing cases where only one of them requires grad."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from collectives import Adapter, Exchange, Graph, Mesh, Ring


class Exchanges(NamedTuple):
    """One Exchange for each kind of topology."""

    ring: Exchange
    line: Exchange
    mesh: Exchange
    graph: Exchange

    @staticmethod
    def create(adapter: Adapter) -> Exchanges:
        return Exchanges(
            ring=Exchange(Ring, adapter),
            line=Exchange(partial(Ring, periodic=False), adapter),
            mesh=Exchange(lambda size: Mesh(mesh_shape(size), axes=("y", "x")), adapter),
            graph=Exchange(lambda size: Graph(size, edges(size)), adapter),
        )


class PairOperation(NamedTuple):
    """An operation and its reference.

    Args:
        call: Returns one rank's results, given its two inputs.
        reference: Computes the same results, given every rank's first input, every rank's second
            input, and the rank.
    """

    call: Callable[[Exchanges, Tensor, Tensor], list[Tensor]]
    reference: Callable[[list[Tensor], list[Tensor], int], list[Tensor]]


def mesh_shape(size: int) -> tuple[int, int]:
    return (2, size // 2) if size % 2 == 0 else (1, size)


def row(xs: list[Tensor], rank: int) -> list[Tensor]:
    """Return the tensors from the ranks in the same row as ``rank``, i.e. along axis "x"."""
    _, width = mesh_shape(len(xs))
    first = rank - rank % width
    return xs[first : first + width]


def edges(size: int) -> list[tuple[int, int]]:
    """Return a graph's edges, such that rank 0 only sends and the last rank only receives.

    The edge from rank 0 to the last rank appears twice.
    """
    return [(0, r) for r in range(1, size)] + [(r, size - 1) for r in range(size - 1)]


def in_one_pytree(
    call: Callable[[Exchanges, Any], Sequence[Any]],
    reference: Callable[[list[Tensor], int], Sequence[Tensor]],
) -> PairOperation:
    """Build an operation that sends its two inputs and an integer tensor as a single pytree.

    ``call`` must return a list of pytrees.
    """

    def run(exchanges: Exchanges, a: Tensor, b: Tensor) -> list[Tensor]:
        trees = call(exchanges, (a, a.detach().long(), b))
        return [x for tree in trees if tree is not None for x in tree[::2]]

    def expect(xs: list[Tensor], ys: list[Tensor], rank: int) -> list[Tensor]:
        pairs = zip(reference(xs, rank), reference(ys, rank), strict=True)
        return [x for pair in pairs for x in pair]

    return PairOperation(run, expect)


def local_chunk(x: Tensor, xs: list[Tensor], rank: int) -> Tensor:
    return x.tensor_split(len(xs))[rank]


COLLECTIVES = {
    "all_gather": in_one_pytree(lambda e, t: [e.ring.all_gather(t)], lambda xs, r: [torch.cat(xs)]),
    "all_reduce": in_one_pytree(
        lambda e, t: [e.ring.all_reduce(t)], lambda xs, r: [torch.stack(xs).sum(0)]
    ),
    "all_reduce, min": in_one_pytree(
        lambda e, t: [e.ring.all_reduce(t, "min")], lambda xs, r: [torch.stack(xs).amin(0)]
    ),
    "reduce_scatter": in_one_pytree(
        lambda e, t: [e.ring.reduce_scatter(t)],
        lambda xs, r: [local_chunk(torch.stack(xs).sum(0), xs, r)],
    ),
    "all_to_all": in_one_pytree(
        lambda e, t: [e.ring.all_to_all(t)],
        lambda xs, r: [torch.cat([local_chunk(x, xs, r) for x in xs])],
    ),
    "broadcast": in_one_pytree(
        lambda e, t: [e.ring.broadcast(t, e.ring.size - 1, shapes="same")], lambda xs, r: [xs[-1]]
    ),
    "broadcast without a placeholder": in_one_pytree(
        lambda e, t: [e.ring.broadcast(None if e.ring.rank else t, 0)], lambda xs, r: [xs[0]]
    ),
    "gather": in_one_pytree(
        lambda e, t: [e.ring.gather(t, 0)], lambda xs, r: [] if r else [torch.cat(xs)]
    ),
    "scatter": in_one_pytree(
        lambda e, t: [e.ring.scatter(t[:1] if e.ring.rank else t, 0)],
        lambda xs, r: [local_chunk(xs[0], xs, r)],
    ),
    "broadcast on an axis": in_one_pytree(
        lambda e, t: [e.mesh.broadcast(t, 0, axis="x")], lambda xs, r: row(xs, r)[:1]
    ),
    "all_reduce on an axis": in_one_pytree(
        lambda e, t: [e.mesh.all_reduce(t, axis="x")],
        lambda xs, r: [torch.stack(row(xs, r)).sum(0)],
    ),
    "gather on an axis": in_one_pytree(
        lambda e, t: [e.mesh.gather(t, 0, axis="x", shapes="same")],
        lambda xs, r: [] if r % mesh_shape(len(xs))[1] else [torch.cat(row(xs, r))],
    ),
}


def run_with_grad_modes(
    adapter: Adapter, name: str, trainable: Sequence[bool], disabled: Collection[int]
) -> Tensor | None:
    exchanges = Exchanges.create(adapter)
    ring = exchanges.ring
    x = torch.full((ring.size, 2), 1.0 + ring.rank, device=ring.device)
    x.requires_grad_(trainable[ring.rank])
    with torch.set_grad_enabled(ring.rank not in disabled):
        results = COLLECTIVES[name].call(exchanges, x, x.detach())
    loss = ring.join(sum([y.square().sum() for y in results], x.new_zeros(())))
    if loss.requires_grad:
        loss.backward()
    return x.grad
