"""A table of all operations, each with a single-process reference implementation.

``test_invariants.py`` tests each row. To test a new operation, add a row here, and follow the
checklist in ``docs/adding_operations.md``. Depending on the operation, also update these tables:

- If a rank may only send or only receive, add a row to ``IRREGULAR`` below. Collectives go under
  ``Graph``.
- In ``test_invariants.py``, add the name to ``STACKED`` if its row ends with ``torch.stack``, or to
  ``UNSUPPORTED`` if it rejects sparse or complex gradients.
- In ``test_repeated_calls.py``, add its options to ``ENTRIES``.
- If random programs should vary its arguments, add a class like ``Shift`` to ``KINDS`` in
  ``programs/operations.py``. ``variable`` lists the ones that may change in a repeated call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

from collectives import Exchange, Graph, Received, Ring
from collectives.nn import global_mean, ring_attention, scan_states
from collectives.topology import Topology


class Operation(NamedTuple):
    """An operation and its reference.

    Args:
        call: Runs the operation on one rank, given that rank's input.
        reference: Computes one rank's result from all ranks' inputs.
        exact: Whether the result must be bitwise identical to the reference.
        compiles: Whether the operation supports ``torch.compile(fullgraph=True)``.
        dry_runs: Whether the operation accepts meta tensors on a real process group.
    """

    call: Callable[[Exchange, Tensor], Tensor]
    reference: Callable[[list[Tensor], int], Tensor]
    exact: bool = True
    compiles: bool = True
    dry_runs: bool = False


def example(rank: int, size: int) -> Tensor:
    """Return a rank's input, which is a float64 tensor of shape ``(4 * size, 3)``."""
    generator = torch.Generator().manual_seed(rank)
    return torch.randn(4 * size, 3, dtype=torch.float64, generator=generator)


def reference(operation: Operation, size: int) -> tuple[list[Tensor], list[Tensor], list[Tensor]]:
    """Return every rank's inputs, results and gradients, computed in a single process.

    Each rank's loss is a weighted sum of its result. Gradients are taken of the sum of those
    losses.
    """
    inputs = [example(rank, size).requires_grad_() for rank in range(size)]
    results = [operation.reference(inputs, rank) for rank in range(size)]
    gradients = backpropagate(results, inputs, list(map(weights, results)))
    return inputs, results, list(map(zeros_if_none, gradients, inputs))


def backpropagate(
    results: list[Tensor], inputs: list[Tensor], upstream: list[Tensor]
) -> Sequence[Tensor | None]:
    """Return each input's gradient, skipping the results that don't require grad.

    For example, rank 0's result in an exclusive prefix sum is just zeros.
    """
    ranks = [rank for rank, y in enumerate(results) if y.requires_grad]
    if not ranks:
        return [None] * len(inputs)
    outputs = [results[rank] for rank in ranks]
    return torch.autograd.grad(outputs, inputs, [upstream[r] for r in ranks], allow_unused=True)


def zeros_if_none(gradient: Tensor | None, x: Tensor) -> Tensor:
    return torch.zeros_like(x) if gradient is None else gradient


def weights(result: Tensor) -> Tensor:
    """Return a distinct loss weight for each element of a result."""
    return torch.linspace(1, 2, result.numel(), dtype=result.dtype).view(result.shape)


def stack_sides(received: Received[Tensor, Tensor]) -> Tensor:
    return torch.stack([received.from_left, received.from_right])


def initial_state(xs: list[Tensor], rank: int) -> Tensor:
    state = 0 * xs[rank]
    for x in xs[:rank]:
        state = x.sin() * state + x
    return state


def attended(xs: list[Tensor], rank: int) -> Tensor:
    others = torch.cat(xs)[None, None]
    return scaled_dot_product_attention(xs[rank][None, None], others, others.sin())[0, 0]


def with_halo(xs: list[Tensor], rank: int) -> Tensor:
    left, right = xs[rank - 1], xs[(rank + 1) % len(xs)]
    return torch.cat([left[-1:], xs[rank], right[:1]])


def reduced_halo(xs: list[Tensor], rank: int) -> Tensor:
    left, right = xs[rank - 1], xs[(rank + 1) % len(xs)]
    inner = xs[rank][1:-1]
    first, last = left[-1:], right[:1]  # These halos overlap this rank's outermost rows.
    middle = torch.zeros_like(inner)
    return inner + torch.cat([first, middle[1:]]) + torch.cat([middle[:-1], last])


def local_chunk(x: Tensor, rank: int, size: int) -> Tensor:
    return x.chunk(size)[rank]


def gathered_on_last(
    exchange: Exchange, x: Tensor, shapes: Literal["same", "discover"] = "discover"
) -> Tensor:
    rows = exchange.gather(x, exchange.size - 1, shapes=shapes)
    return 2 * x if rows is None else rows


def concatenated_on_last(xs: list[Tensor], rank: int) -> Tensor:
    return torch.cat(xs) if rank == len(xs) - 1 else 2 * xs[rank]


def averaged(xs: list[Tensor], rank: int) -> Tensor:
    if len(xs) == 1:
        return xs[0] * 1
    return (xs[rank] + xs[rank - 1] + xs[(rank + 1) % len(xs)]) / 3


OPERATIONS: dict[str, Operation] = {
    "shift": Operation(lambda e, x: e.shift(x), lambda xs, r: xs[r - 1], dry_runs=True),
    "shift by -2": Operation(
        lambda e, x: e.shift(x, -2), lambda xs, r: xs[(r + 2) % len(xs)], dry_runs=True
    ),
    "exchange": Operation(
        lambda e, x: stack_sides(e.exchange(to_left=x, to_right=2 * x)),
        lambda xs, r: torch.stack([2 * xs[r - 1], xs[(r + 1) % len(xs)]]),
        dry_runs=True,
    ),
    "permute": Operation(
        lambda e, x: e.permute(x, [(r, e.size - 1 - r) for r in range(e.size)]),
        lambda xs, r: xs[len(xs) - 1 - r],
    ),
    "async shift": Operation(
        lambda e, x: e.shift(x, async_op=True).wait(),
        lambda xs, r: xs[r - 1],
        compiles=False, dry_runs=True,
    ),
    "ring_pass": Operation(
        lambda e, x: torch.stack([block for _, block in e.ring_pass(x)]),
        lambda xs, r: torch.stack([xs[r - hop] for hop in range(len(xs))]),
        compiles=False, dry_runs=True,
    ),
    "scan_states": Operation(
        lambda e, x: 0 * x + scan_states(x.sin(), x, e), initial_state, exact=False, dry_runs=True
    ),
    "global_mean": Operation(
        lambda e, x: x - global_mean(x, e),
        lambda xs, r: xs[r] - torch.cat(xs).mean(0),
        exact=False, dry_runs=True,
    ),
    "ring_attention": Operation(
        lambda e, x: ring_attention(x[None, None], x[None, None], x.sin()[None, None], e)[0, 0],
        attended,
        exact=False, compiles=False, dry_runs=True,
    ),
    "halo_exchange": Operation(
        lambda e, x: e.halo_exchange(x, {0: "ring"}, mode="circular"), with_halo, dry_runs=True
    ),
    "halo_reduce": Operation(
        lambda e, x: e.halo_reduce(x, {0: "ring"}, mode="circular"),
        reduced_halo,
        exact=False, dry_runs=True,
    ),
    "neighbor_all_gather": Operation(
        lambda e, x: torch.stack(e.neighbor_all_gather(x)),
        lambda xs, r: torch.stack([xs[r - 1], xs[(r + 1) % len(xs)]]),
        dry_runs=True,
    ),
    "neighbor_all_reduce": Operation(
        lambda e, x: e.neighbor_all_reduce(x), averaged, exact=False, dry_runs=True
    ),
    "all_gather": Operation(
        lambda e, x: e.all_gather(x), lambda xs, r: torch.cat(xs), dry_runs=True
    ),
    "reduce_scatter": Operation(
        lambda e, x: e.reduce_scatter(x),
        lambda xs, r: local_chunk(torch.stack(xs).sum(0), r, len(xs)),
        exact=False, dry_runs=True,
    ),
    "all_reduce": Operation(
        lambda e, x: e.all_reduce(x),
        lambda xs, r: torch.stack(xs).sum(0),
        exact=False, dry_runs=True,
    ),
    "all_to_all": Operation(
        lambda e, x: e.all_to_all(x),
        lambda xs, r: torch.cat([local_chunk(x, r, len(xs)) for x in xs]),
        dry_runs=True,
    ),
    "all_reduce, min": Operation(
        lambda e, x: e.all_reduce(x, "min"), lambda xs, r: torch.stack(xs).amin(0), dry_runs=True
    ),
    "broadcast": Operation(
        lambda e, x: e.broadcast(x, e.size - 1, shapes="same"), lambda xs, r: xs[-1] * 1
    ),
    "broadcast, discovering": Operation(
        lambda e, x: e.broadcast(x[:1] if e.rank else x, 0), lambda xs, r: xs[0] * 1,
        compiles=False,
    ),
    "gather": Operation(partial(gathered_on_last, shapes="same"), concatenated_on_last),
    "gather, discovering": Operation(gathered_on_last, concatenated_on_last, compiles=False),
    "scatter": Operation(
        lambda e, x: e.scatter(x, e.size - 1, shapes="same"),
        lambda xs, r: local_chunk(xs[-1], r, len(xs)) * 1,
    ),
    "scatter, discovering": Operation(
        lambda e, x: e.scatter(x[:1] if e.rank else x, 0),
        lambda xs, r: local_chunk(xs[0], r, len(xs)) * 1,
        compiles=False,
    ),
}  # fmt: skip


# ---- irregular graphs ----------------------------------------------------------------------------


def total(x: Tensor, received: Iterable[Tensor]) -> Tensor:
    """Combine any number of received tensors, each with a different weight."""
    for index, y in enumerate(received):
        x = x + (10 + index) * y
    return x


def scattered(exchange: Exchange, x: Tensor) -> Tensor:
    trees, like = ([x, 2 * x], []) if exchange.rank == 0 else ([], [x, x] * (exchange.rank == 1))
    return total(x, exchange.neighbor_all_to_all(trees, like=like))


def gathered(xs: list[Tensor], rank: int) -> Tensor:
    return total(xs[rank], [xs[0], xs[0]] if rank == 1 else [])


def first_to_last(xs: list[Tensor], rank: int) -> Tensor:
    return total(xs[rank], [xs[0]] if rank == 2 else [])


def open_sides(xs: list[Tensor], rank: int) -> Tensor:
    padded = [torch.zeros_like(xs[0]), *xs, torch.zeros_like(xs[0])]
    return total(xs[rank], [2 * padded[rank], padded[rank + 2]])


# Operations on three ranks where some rank only sends, only receives or has no edges. Each result
# also depends on the local input, so a missing gradient shows up as a wrong value rather than None.
IRREGULAR: dict[Topology, dict[str, Operation]] = {
    Graph(3, [(0, 1), (0, 1)]): {
        "neighbor_all_gather": Operation(lambda e, x: total(x, e.neighbor_all_gather(x)), gathered),
        "neighbor_all_gather, discovering shapes": Operation(
            lambda e, x: total(x, e.neighbor_all_gather(x, shapes="discover")), gathered,
            compiles=False,
        ),
        "neighbor_all_to_all": Operation(
            scattered, lambda xs, r: total(xs[r], [xs[0], 2 * xs[0]] if r == 1 else [])
        ),
        "neighbor_all_reduce": Operation(
            lambda e, x: e.neighbor_all_reduce(x),
            lambda xs, r: (xs[1] + 2 * xs[0]) / 3 if r == 1 else xs[r] * 1,
            exact=False, dry_runs=True,
        ),
        "permute": Operation(lambda e, x: total(x, [e.permute(x, [(0, 2)])]), first_to_last),
        "broadcast": Operation(
            lambda e, x: total(x, [e.broadcast(x, 0, shapes="same")]),
            lambda xs, r: total(xs[r], [xs[0]]),
        ),
    },
    Ring(3, periodic=False): {
        "shift": Operation(lambda e, x: total(x, [e.shift(x, 2)]), first_to_last),
        "async shift": Operation(
            lambda e, x: total(x, [e.shift(x, 2, async_op=True).wait()]),
            first_to_last,
            compiles=False,
        ),
        "exchange": Operation(
            lambda e, x: total(x, e.exchange(to_left=x, to_right=2 * x)), open_sides
        ),
        "async exchange": Operation(
            lambda e, x: total(x, e.exchange(to_left=x, to_right=2 * x, async_op=True).wait()),
            open_sides,
            compiles=False,
        ),
        "ring_pass": Operation(
            lambda e, x: total(x, [block for _, block in e.ring_pass(x)]),
            lambda xs, r: total(xs[r], [xs[r - hop] for hop in range(3)]),
            compiles=False, dry_runs=True,
        ),
    },
}  # fmt: skip
