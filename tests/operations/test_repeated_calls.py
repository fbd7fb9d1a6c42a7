"""A repeated call behaves like a first call, and each result and each gradient owns its memory.

These tests look for the faults of caches and of reused buffers. The random programs draw the same
kinds of calls, but only a table crosses each kind with each operation in every run.
``test_repeated_arguments.py`` has the valid and invalid forms of every argument.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from functools import cache, partial
from itertools import product
from typing import Any, NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.testing import assert_close
from torch.testing._internal.two_tensor import TwoTensor
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Pending, Ring, Schedule, functional
from collectives.errors import CollectivesError, ExchangeClosed, ExchangeMismatch, ExchangeTimeout
from collectives.nn import ring_attention, scan_states
from collectives.testing import simulate
from tests.support.asynchronous import NAMES as ASYNCHRONOUS
from tests.support.asynchronous import call as call_by_name
from tests.support.operations import OPERATIONS
from tests.support.programs.local import LAYOUTS
from tests.support.transports import TRANSPORTS, use_transport

Mode = Callable[[], AbstractContextManager[object]]
Options = dict[str, Any]

# ---- the inputs ----------------------------------------------------------------------------------


@cache
def numbers(shape: tuple[int, ...], seed: int) -> Tensor:
    """Return small multiples of 1/8, whose sums are exact in every floating-point dtype."""
    generator = torch.Generator().manual_seed(seed)
    with torch.inference_mode(False):
        return torch.randint(-16, 17, shape, generator=generator).double() / 8


class Input(NamedTuple):
    """Describes the input of all ranks.

    Args:
        grad_ranks: The ranks on which the input requires grad.
        structure: Builds a pytree from some tensors.
        grad_leaves: Which of these tensors may require grad.
    """

    seed: int = 0
    shape: tuple[int, ...] = (12, 6)
    dtype: torch.dtype = torch.float64
    layout: str = "plain"
    grad_ranks: range = range(6)
    mode: Mode = nullcontext
    structure: Callable[[Tensor, Tensor], Any] | None = None
    grad_leaves: tuple[int, ...] = (0, 1)

    def tensor(self, rank: int, leaf: int = 0) -> Tensor:
        x = numbers(self.shape, 100 * self.seed + 10 * leaf + rank)
        x = x * (1 + 2j) if self.dtype.is_complex else x
        x = LAYOUTS[self.layout](x.to(self.dtype, copy=True))
        return x.requires_grad_(rank in self.grad_ranks and leaf in self.grad_leaves)

    def tree(self, rank: int) -> Any:
        if self.structure is None:
            return self.tensor(rank)
        return self.structure(self.tensor(rank), self.tensor(rank, leaf=1))


NOWHERE = range(0)
PLAIN = Input()
COMPLEX = Input(dtype=torch.complex128)
NO_GRAD = Input(grad_ranks=NOWHERE)
IMAGES = Input(shape=(12, 6, 2, 2))
PAIR = Input(structure=lambda a, b: {"a": a, "b": b})

# Each entry has an input, and a second input that differs in one thing.
TENSOR_CHANGES: dict[str, tuple[Input, Input]] = {
    "values": (PLAIN, PLAIN),
    "rows": (PLAIN, Input(shape=(18, 6))),
    "columns": (PLAIN, Input(shape=(12, 3))),
    "shape with as many elements": (PLAIN, Input(shape=(6, 12))),
    "float32": (PLAIN, Input(dtype=torch.float32)),
    "dtype of the same size": (Input(dtype=torch.float16), Input(dtype=torch.bfloat16)),
    "integers": (NO_GRAD, NO_GRAD._replace(dtype=torch.int64)),
    "transposed": (PLAIN, Input(layout="transposed")),
    "with gaps": (PLAIN, Input(layout="with gaps")),
    "at an offset": (PLAIN, Input(layout="at an offset")),
    "negative bit": (PLAIN, Input(layout="negative bit")),
    "conjugate bit": (COMPLEX, COMPLEX._replace(layout="conjugate bit")),
    "channels_last": (IMAGES, IMAGES._replace(layout="channels_last")),
    "constant": (PLAIN, NO_GRAD),
    "trained on one rank": (PLAIN, Input(grad_ranks=range(1))),
    "trained on another rank": (Input(grad_ranks=range(1)), Input(grad_ranks=range(1, 2))),
    "no_grad": (PLAIN, Input(mode=torch.no_grad)),
    "inference mode": (PLAIN, Input(mode=torch.inference_mode)),
}
PYTREE_CHANGES: dict[str, tuple[Input, Input]] = {
    "values": (PAIR, PAIR),
    "keys": (PAIR, Input(structure=lambda a, b: {"a": a, "c": b})),
    "order of the keys": (PAIR, Input(structure=lambda a, b: {"b": b, "a": a})),
    "container": (Input(structure=lambda a, _: (a,)), Input(structure=lambda a, _: [a])),
    "nesting": (PAIR, Input(structure=lambda a, b: {"a": a, "b": {"b": b}})),
    "one leaf": (PLAIN, Input(structure=lambda a, b: {"a": a})),
    "dtype of a leaf": (PAIR, Input(structure=lambda a, b: {"a": a, "b": b.detach().float()})),
    "one tensor twice": (PAIR, Input(structure=lambda a, b: {"a": a, "b": a})),
    "layout": (PAIR, PAIR._replace(layout="negative bit")),
    "trained leaf": (PAIR._replace(grad_leaves=(0,)), PAIR._replace(grad_leaves=(1,))),
}

# ---- the operations ------------------------------------------------------------------------------

NON_PERIODIC_RING = partial(Ring, periodic=False)  # At its ends, fill= and mode= have an effect.


class Entry(NamedTuple):
    """An operation that returns its results unmodified, unlike the entries in ``OPERATIONS``.

    Args:
        call: Takes an Exchange, an input and options.
        changes: Sets of options that each give different results from the defaults.
    """

    call: Callable[..., Any]
    changes: list[Options]
    takes_pytrees: bool = False
    topology: Any = NON_PERIODIC_RING


def method(name: str, *changes: Options, takes_pytrees: bool = True, **defaults: Any) -> Entry:
    def call(exchange: Exchange, tree: Any, **options: Any) -> Any:
        return getattr(exchange, name)(tree, **defaults | options)

    return Entry(call, list(changes), takes_pytrees)


def function(name: str, *changes: Options, **defaults: Any) -> Entry:
    def call(_: Exchange, x: Tensor, **options: Any) -> Any:
        return getattr(functional, name)(x, **defaults | options)

    return Entry(call, list(changes))


def to_both_sides(owner: Any, tree: Any, constant: str = "to_right", **options: Any) -> Any:
    """Send a constant in one direction, so that only the other direction has a gradient."""
    sides = {"to_left": tree, "to_right": tree}
    sides[constant] = tree_map(lambda x: 2 * x.detach(), tree)
    return owner.exchange(**sides, **options)


def shift_into(exchange: Exchange, tree: Any, rows: int = 1) -> Any:
    """Use ``like=`` on the first rank, whose result is only a fill and so may have any shape."""
    like = tree_map(lambda x: x[:rows], tree) if exchange.rank == 0 else None
    return exchange.shift(tree, like=like)


def shift_with_value(exchange: Exchange, x: Tensor, value: object = 1) -> Any:
    return exchange.shift({"x": x, "value": value})


def halo_into_buffer(exchange: Exchange, x: Tensor, width: int = 1) -> Tensor:
    out = torch.empty(len(x) + 2 * width, *x.shape[1:], dtype=x.dtype, device=x.device)
    exchange.halo_exchange(x.detach(), {0: 0}, width, out=out)
    return out


def later_blocks(exchange: Exchange, tree: Any, **options: Any) -> list[Any]:
    return [block for _, block in exchange.ring_pass(tree, **options)][1:]  # The first is `tree`.


def to_neighbors(exchange: Exchange, tree: Any) -> Any:
    return exchange.neighbor_all_to_all([tree, tree_map(torch.neg, tree)])


def gossiped(exchange: Exchange, x: Tensor, step: int = 0) -> Tensor:
    copy = x.detach().clone()
    exchange.gossip_([copy], step)
    return copy


def attention(exchange: Exchange, x: Tensor, **options: Any) -> Tensor:
    return ring_attention(x[None, None], x[None, None], x.sin()[None, None], exchange, **options)


def scan(exchange: Exchange, x: Tensor, **options: Any) -> Tensor:
    return scan_states(x.sin(), x, exchange, **options)


FILL = {"fill": 7}
DIM = {"dim": 1}
SIZES = {"sizes": [5, 0, 7]}
SAME_LOSS = {"same_loss": True}
OPS = ({"op": "mean"}, {"op": "max"}, {"op": "min"})
PAIRS = ({"pairs": [(1, 0)]}, {"pairs": [(0, 2)]})
HALOS = ({"width": 2}, {"width": (2, 0)}, {"width": (0, 2)}, {"mode": "replicate"})
SCHEDULE = Schedule.one_peer_exponential

# The options fit three ranks. The defaults fit any number.
ENTRIES: dict[str, Entry] = {
    "shift": method("shift", {"offset": -1}, {"offset": -2}, {"offset": 0}, FILL),
    "shift, discovering": method("shift", {"offset": 2}, FILL, shapes="discover"),
    "shift, async": method("shift", {"offset": 2}, FILL, async_op=True),
    "shift, like": Entry(shift_into, [{"rows": 2}], takes_pytrees=True),
    "shift, with a value": Entry(shift_with_value, [{"value": x} for x in (2, 1.0, True, "1")]),
    "exchange": Entry(to_both_sides, [FILL, {"constant": "to_left"}], takes_pytrees=True),
    "permute": method("permute", *PAIRS, FILL, pairs=[(0, 0)]),
    "ring_pass": Entry(later_blocks, [], takes_pytrees=True),
    "halo_exchange": method(
        "halo_exchange", *HALOS, {"mode": "reflect"}, {"dims": {1: 0}},
        takes_pytrees=False, dims={0: 0},
    ),
    "halo_exchange, out": Entry(halo_into_buffer, [{"width": 2}]),
    "halo_reduce": method(
        "halo_reduce", *HALOS, {"mode": "reflect"}, {"dims": {1: 0}},
        takes_pytrees=False, dims={0: 0},
    ),
    "neighbor_all_gather": method("neighbor_all_gather", {"step": 1}, step=0)._replace(
        topology=SCHEDULE
    ),
    "neighbor_all_to_all": Entry(to_neighbors, [], takes_pytrees=True),
    "neighbor_all_reduce": method(
        "neighbor_all_reduce", {"weights": [1, 2, 3]}, {"weights": [1, 2, 4]}
    )._replace(topology=Ring),
    "gossip_": Entry(gossiped, [{"step": 1}], topology=SCHEDULE),
    "all_gather": method("all_gather", DIM),
    "all_gather, async": method("all_gather", DIM, shapes="same", async_op=True),
    "all_reduce": method("all_reduce", *OPS),
    "all_reduce, async": method("all_reduce", *OPS, async_op=True),
    "reduce_scatter": method("reduce_scatter", *OPS, DIM, SIZES),
    "all_to_all": method("all_to_all", DIM, {"cat_dim": 1}, SIZES),
    "broadcast": method("broadcast", {"src": 2}, src=0),
    "gather": method("gather", {"dst": 2}, DIM, dst=0),
    "scatter": method("scatter", {"src": 2}, DIM, SIZES, src=0),
    "scan_states": Entry(scan, []),
    "ring_attention": Entry(
        attention, [{"is_causal": True}, {"scale": 2.0}, {"window_size": 3}], topology=Ring
    ),
    "functional.shift": function("shift", {"offset": 2}, {"periodic": False}),
    "functional.exchange": Entry(
        lambda _, x, **options: to_both_sides(functional, x, **options),
        [{"periodic": False}, {"constant": "to_left"}],
    ),
    "functional.permute": function("permute", *PAIRS, pairs=[(0, 0)]),
    "functional.halo_exchange": function("halo_exchange", *HALOS, {"mode": "circular"}, DIM, dim=0),
    "functional.halo_reduce": function("halo_reduce", *HALOS, {"mode": "circular"}, DIM, dim=0),
    "functional.all_gather": function("all_gather", DIM, SAME_LOSS),
    "functional.all_reduce": function("all_reduce", *OPS, SAME_LOSS),
    "functional.reduce_scatter": function("reduce_scatter", *OPS, DIM, SIZES),
    "functional.all_to_all": function("all_to_all", DIM, {"cat_dim": 1}, SIZES),
    "functional.broadcast": function("broadcast", {"src": 2}, src=0),
    "functional.gather": function("gather", {"dst": 2}, DIM, dst=0),
    "functional.scatter": function("scatter", {"src": 2}, DIM, SIZES, src=0),
    "functional.split": function("split", DIM, SIZES),
}  # fmt: skip

# ---- one call with its backward pass -------------------------------------------------------------

Call = Callable[[Exchange, Any], Any]


def tensors_of(tree: Any) -> list[Tensor]:
    return [x for x in tree_leaves(tree) if isinstance(x, Tensor)]


def waited(result: Any) -> Any:
    return result.wait() if isinstance(result, Pending) else result


def loss_of(results: list[Tensor], rank: int) -> Tensor:
    """Return a loss that weights each rank, each result and each element differently."""
    loss = torch.zeros((), dtype=torch.float64, requires_grad=True)
    for index, y in enumerate(results):
        if y.requires_grad:
            loss = loss + (numbers(y.shape, 7 * rank + index) * y).sum().real
    return loss


class Outcome(NamedTuple):
    """The results and gradients of a call on one rank, with all that a user can see of them."""

    results: list[Tensor]
    gradients: list[Tensor | None]
    properties: list[str]


def run(exchange: Exchange, call: Call, given: Input) -> Outcome:
    """Make a call and its backward pass. Nothing is copied, so later calls can do harm."""
    tree = given.tree(exchange.rank)
    with given.mode():
        returned = waited(call(exchange, tree))
    leaves, structure = tree_flatten(returned)
    results = tensors_of(leaves)
    exchange.join(loss_of(results, exchange.rank)).backward()
    properties = [str(structure), *map(describe, leaves)]
    return Outcome(results, [x.grad for x in tensors_of(tree)], properties)


def describe(leaf: object) -> str:
    if not isinstance(leaf, Tensor):
        return repr(leaf)
    flags = f"requires_grad={leaf.requires_grad}, inference={leaf.is_inference()}"
    return f"{leaf.dtype} with the strides {leaf.stride()}, {flags}"


def as_lists(outcome: Outcome) -> list[object]:
    """Return an outcome in a form that ``==`` compares exactly."""
    tensors = [*outcome.results, *outcome.gradients]
    return [*outcome.properties, *(x if x is None else x.tolist() for x in tensors)]


# ---- a second call with one thing changed --------------------------------------------------------

Variant = tuple[Call, Input]


def run_in_order(size: int, topology: Any, variants: list[Variant]) -> list[list[Outcome]]:
    """Return the outcomes of each variant by rank, from a new world whose caches are empty."""

    def program(adapter: Adapter) -> list[Outcome]:
        exchange = Exchange(topology, adapter)
        return [run(exchange, *variant) for variant in variants]

    return [list(by_rank) for by_rank in zip(*simulate(size, program), strict=True)]


def check_both_orders(
    size: int, topology: Any, one: Variant, other: Variant, label: str
) -> list[list[Outcome]]:
    """Check that two calls give the same outcomes in either order, and return these outcomes."""
    one_first, other_second = run_in_order(size, topology, [one, other])
    other_first, one_second = run_in_order(size, topology, [other, one])
    for second, first in zip(one_second + other_second, one_first + other_first, strict=True):
        assert as_lists(second) == as_lists(first), label
    return [one_first, other_second]


def check_options(
    size: int, topology: Any, call: Callable[..., Any], changes: list[Options]
) -> None:
    for options in changes:
        changed = partial(call, **options)
        usual, other = check_both_orders(
            size, topology, (call, PLAIN), (changed, PLAIN), str(options)
        )
        # A cache that all worlds share would give the same stale outcome in either order.
        assert list(map(as_lists, usual)) != list(map(as_lists, other)), f"{options} has no effect"


@pytest.mark.parametrize("name", [name for name, entry in ENTRIES.items() if entry.changes])
def test_another_option(name: str) -> None:
    entry = ENTRIES[name]
    check_options(3, entry.topology, entry.call, entry.changes)


def halo_along(name: str, exchange: Exchange, x: Tensor, axis: int) -> Any:
    return getattr(exchange, name)(x, {0: axis}, mode="circular")


ALONG_AN_AXIS: dict[str, Callable[..., Any]] = {
    "permute": partial(ENTRIES["permute"].call, pairs=[(0, 1)]),
    "halo_exchange": partial(halo_along, "halo_exchange"),
    "halo_reduce": partial(halo_along, "halo_reduce"),
    **{
        name: ENTRIES[name].call
        for name in (
            "shift", "exchange", "ring_pass", "all_gather", "all_reduce", "reduce_scatter",
            "all_to_all", "broadcast", "gather", "scatter", "scan_states", "ring_attention",
        )
    },
}  # fmt: skip


@pytest.mark.parametrize("name", ALONG_AN_AXIS)
def test_another_axis(name: str) -> None:
    """The mesh is square, so that nothing but the axis tells the two calls apart."""
    check_options(
        4, Mesh((2, 2), periodic=True), partial(ALONG_AN_AXIS[name], axis=0), [{"axis": 1}]
    )


def test_another_exchange_on_the_same_group() -> None:
    def program(adapter: Adapter) -> list[float]:
        x = torch.tensor(1.0 + Exchange(Ring, adapter).rank)
        topologies = [Ring(3), Ring(3, periodic=False), Ring(3)]
        # Each Exchange is freed at once, so the next may get the same address.
        return [Exchange(topology, adapter).shift(x).item() for topology in topologies]

    assert simulate(3, program) == [[3, 0, 3], [1, 1, 1], [2, 2, 2]]


def test_arguments_that_are_changed_in_place() -> None:
    """The second call gets the same objects as the first."""

    def program(adapter: Adapter, has_first_call: bool) -> list[Tensor]:
        ring = Exchange(Ring, adapter)
        x = PLAIN.tensor(ring.rank).detach()
        tree, pairs, sizes, dims, weights = [x], [(0, 1)], [4, 4, 4], {0: 0}, torch.ones(3)

        def calls() -> list[Tensor]:
            return [
                *ring.shift(tree),
                ring.permute(x, pairs),
                ring.reduce_scatter(x, sizes=sizes),
                ring.halo_exchange(x, dims, mode="circular"),
                ring.neighbor_all_reduce(x, weights),
            ]

        if has_first_call:
            calls()
        x.unsqueeze_(2).add_(1)
        tree.append(-x)
        pairs[0] = (1, 2)
        sizes[:] = [5, 0, 7]
        dims[1] = dims.pop(0)
        weights[1] = 3
        return calls()

    assert_close(simulate(3, program, True), simulate(3, program, False), atol=0, rtol=0)


def test_sizes_that_change_only_on_a_peer() -> None:
    """The arguments of rank 0 stay the same, so it must discover the shapes in every call."""

    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        for rows in (2, 2, 2, 2, 2, 2, 4, 0, 2):
            xs = [numbers((2, 3), 0), numbers((rows, 3), 1)]
            x, from_peer = xs[ring.rank], xs[1 - ring.rank]
            assert_close(ring.shift(x, shapes="discover"), from_peer)
            assert_close(ring.neighbor_all_gather(x, shapes="discover")[0], from_peer)
            assert_close(later_blocks(ring, x, shapes="discover"), [from_peer])
            for owner in (ring, functional):
                assert_close(owner.all_gather(x), torch.cat(xs))
                gathered = owner.gather(x, 0)
                if ring.rank == 0:
                    assert_close(gathered, torch.cat(xs))
                assert_close(owner.broadcast(x, 1), xs[1])
                assert_close(owner.scatter(x, 1), xs[1].tensor_split(2)[ring.rank])
                parts = [whole.tensor_split(2)[ring.rank] for whole in xs]
                assert_close(owner.all_to_all(x), torch.cat(parts))

    simulate(2, program)


# These operations reject such inputs in a first call too.
UNSUPPORTED = {
    "integers": ("ring_attention", "global_mean", "scan_states", "neighbor_all_reduce", "gossip_"),
    "conjugate bit": ("ring_attention", "all_reduce, min"),
    "channels_last": ("ring_attention",),
    "trained on one rank": ("functional.split",),
    "trained on another rank": ("functional.split",),
}


def changes_for(
    name: str, changes: Mapping[str, tuple[Input, Input]]
) -> Iterator[tuple[str, Input, Input]]:
    """Yield the changes that an operation takes. The values change too, to show stale data."""
    for label, (one, other) in changes.items():
        if name not in UNSUPPORTED.get(label, ()):
            yield label, one, other._replace(seed=1)


@pytest.mark.parametrize("size", [2, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", OPERATIONS)
def test_another_tensor_matches_single_process(name: str, size: int) -> None:
    operation = OPERATIONS[name]
    steps = [(label, given) for label, *pair in changes_for(name, TENSOR_CHANGES) for given in pair]
    outcomes = run_in_order(size, Ring, [(operation.call, given) for _, given in steps])
    for (label, given), by_rank in zip(steps, outcomes, strict=True):
        inputs = [given._replace(layout="plain").tensor(rank) for rank in range(size)]
        with given.mode():
            results = [operation.reference(inputs, rank).clone() for rank in range(size)]
        torch.stack([loss_of([y], rank) for rank, y in enumerate(results)]).sum().backward()
        tolerance = 50 * torch.finfo(given.dtype).eps if given.dtype != torch.int64 else 0
        assert_close(
            [(outcome.results, outcome.gradients) for outcome in by_rank],
            [([y], [x.grad]) for x, y in zip(inputs, results, strict=True)],
            atol=tolerance,
            rtol=tolerance,
            msg=partial("{}: {}".format, label),
        )


@pytest.mark.sample(
    "shift-1", "shift-2", "shift, async-2", "shift, discovering-2", "halo_exchange-2",
    "all_gather-3", "functional.exchange-2", "functional.all_reduce-2",
)  # fmt: skip
@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize("name", ENTRIES)
def test_another_tensor(name: str, size: int) -> None:
    entry = ENTRIES[name]
    for label, one, other in changes_for(name, TENSOR_CHANGES):
        check_both_orders(size, entry.topology, (entry.call, one), (entry.call, other), label)


@pytest.mark.sample(
    "halo_exchange-rows", "halo_reduce-rows", "functional.halo_exchange-rows", "shift-float32",
    "reduce_scatter-columns", "all_to_all-columns", "neighbor_all_reduce-float32",
    "all_reduce-constant", "ring_attention-rows",
)  # fmt: skip
@pytest.mark.parametrize("change", ["rows", "columns", "float32", "transposed", "constant"])
@pytest.mark.parametrize("name", [name for name, entry in ENTRIES.items() if entry.changes])
def test_another_tensor_with_each_option(name: str, change: str) -> None:
    """Some plans only depend on the tensor when an option is set, e.g. for a reflected halo."""
    entry = ENTRIES[name]
    one, other = TENSOR_CHANGES[change]
    for options in entry.changes:
        if change == "rows" and "sizes" in options:
            continue  # These sizes fit only the first tensor.
        call = partial(entry.call, **options)
        second = (call, other._replace(seed=1))
        check_both_orders(3, entry.topology, (call, one), second, str(options))


@pytest.mark.sample(
    "inline-shift", "inline-shift, discovering", "separate-exchange", "separate-all_reduce",
    "inline-all_gather", "inline-broadcast",
)  # fmt: skip
@pytest.mark.usefixtures("payloads")
@pytest.mark.parametrize("name", [name for name, entry in ENTRIES.items() if entry.takes_pytrees])
def test_another_pytree(name: str) -> None:
    entry = ENTRIES[name]
    for label, one, other in changes_for(name, PYTREE_CHANGES):
        check_both_orders(2, entry.topology, (entry.call, one), (entry.call, other), label)


def second_derivatives(adapter: Adapter, entry: Entry, powers: list[int]) -> list[float]:
    """Return the result for the last power. For a power of 1, the gradients are constants."""
    exchange = Exchange(entry.topology, adapter)
    x = PLAIN.tensor(exchange.rank)
    for power in powers:
        x.grad = None
        results = tensors_of(waited(entry.call(exchange, x)))
        loss = loss_of([y if power == 1 else y**power for y in results], exchange.rank)
        (gradient,) = exchange.grad(loss + x.sum(), [x], create_graph=True)
        assert gradient is not None
        exchange.join((gradient * x).sum()).backward()
    assert x.grad is not None
    return x.grad.flatten().tolist()


@pytest.mark.parametrize(
    "name", ["shift", "shift, async", "halo_exchange", "all_gather", "all_reduce", "all_to_all"]
)
def test_another_loss_in_a_second_derivative(name: str) -> None:
    for earlier, power in [(1, 3), (3, 1)]:
        first = simulate(2, second_derivatives, ENTRIES[name], [power])
        assert simulate(2, second_derivatives, ENTRIES[name], [earlier, power]) == first


# ---- results and gradients own their memory ------------------------------------------------------


def assert_disjoint(tensors: list[Tensor], label: str) -> None:
    """Write a different number into each tensor, and find all of these numbers again."""
    for number, x in enumerate(tensors):
        x.data.fill_(100 + number)
    overwritten = [n for n, x in enumerate(tensors) if not x.eq(100 + n).all()]
    assert not overwritten, f"{label}: tensors {overwritten} of {len(tensors)} share their memory"


def check_ownership(exchange: Exchange, call: Call, given: Input, label: str) -> None:
    """Make equal calls, whose tensors are overwritten, or are read only after further calls."""
    seen: list[Tensor] = []

    def recording(exchange: Exchange, tree: Any) -> Any:
        seen.extend(tensors_of(tree))
        return call(exchange, tree)

    def run_and_keep(given: Input) -> list[Tensor]:
        results, gradients, _ = run(exchange, recording, given)
        tensors = tensors_of([results, gradients])
        seen.extend(tensors)
        return tensors

    expected = [x.detach().clone() for x in run_and_keep(given)]
    assert_disjoint(seen, label)
    second = run_and_keep(given)
    run_and_keep(given._replace(seed=1))
    assert len(second) == len(expected), label
    assert all(map(torch.equal, second, expected)), label
    assert_disjoint(seen, label)


def check_accumulation(exchange: Exchange, call: Call, given: Input, label: str) -> None:
    """Accumulate two passes into one ``.grad``. The second changes its results in place."""
    _, once, _ = run(exchange, call, given)
    expected = [None if gradient is None else 3 * gradient for gradient in once]
    tree = given.tree(exchange.rank)
    for factor in (1, 2):
        results = tensors_of(waited(call(exchange, tree)))
        if label in READ_ONLY:
            results = [y.clone() for y in results]
        results = [y.mul_(factor) for y in results]
        exchange.join(loss_of(results, exchange.rank)).backward()
    assert_close([x.grad for x in tensors_of(tree)], expected, msg=partial("{}: {}".format, label))


# Attention saves its result for the backward pass, and the blocks of a ring pass are sent on.
READ_ONLY = ("ring_attention", "ring_pass")


def check_memory(adapter: Adapter, name: str) -> None:
    entry = ENTRIES[name]
    exchange = Exchange(entry.topology, adapter)
    for given in (PLAIN, PAIR) if entry.takes_pytrees else (PLAIN,):
        check_ownership(exchange, entry.call, given, name)
        check_ownership(exchange, entry.call, given._replace(grad_ranks=NOWHERE), name)
        check_accumulation(exchange, entry.call, given, name)


@pytest.mark.usefixtures("payloads")
@pytest.mark.parametrize(
    ("size", "payloads"),
    [
        (1, "inline"),
        (2, "separate"),
        pytest.param(3, "inline", marks=pytest.mark.slow),
        pytest.param(5, "separate", marks=pytest.mark.slow),
    ],
    indirect=["payloads"],
)
@pytest.mark.parametrize("name", ENTRIES)
def test_results_and_gradients_own_their_memory(name: str, size: int) -> None:
    simulate(size, check_memory, name)


@pytest.mark.sample("inline-ranks=2-same_node")
@pytest.mark.usefixtures("payloads")
@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.ranks(2, 3, timeout=120)
def test_results_and_gradients_own_their_memory_on_real_ranks(
    transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only real transports have buffers for envelopes, which a result could be a view of."""
    use_transport(transport, monkeypatch)
    for name in ENTRIES:
        check_memory(RawDDPAdapter(), name)


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize(
    "name", ["shift", "shift, discovering", "shift, async", "all_gather", "broadcast"]
)
def test_received_python_values_can_be_changed(name: str, size: int) -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        tree = {"x": torch.ones(2), "names": ["a", "b"]}
        seen = []
        for _ in range(3):
            names = waited(ENTRIES[name].call(ring, tree))["names"]
            seen.append(list(names))
            names.append("c")
        assert seen == [seen[0]] * 3

    simulate(size, program)


# ---- equal calls in flight -----------------------------------------------------------------------

# The number of tensors and their shape. Up to 256 KiB per peer is sent inside the envelope.
PAYLOADS = {
    "in the envelope": (2, (6, 4)),
    "one large tensor": (1, (6, 12_000)),
    "many tensors in a bucket": (20, (6, 600)),
}


def check_in_flight(ring: Exchange, owner: Any, name: str, payload: str, slow_rank: int) -> None:
    """Compare three equal calls in flight with blocking calls, in both passes."""
    count, shape = PAYLOADS[payload]

    def lag(*_: object) -> None:
        """Let the peers run ahead. A correct library passes with any lag."""
        if ring.rank == slow_rank:
            time.sleep(0.003)

    def step(*, async_op: bool) -> list[Any]:
        base = numbers(shape, ring.rank)
        inputs = [[(base + 50 * n + i).requires_grad_() for i in range(count)] for n in range(3)]
        started = []
        for xs in inputs:
            tree = tuple(xs) if owner is ring else xs[0]
            started.append(call_by_name(owner, name, ring.size, tree, async_op=async_op))
            if async_op:
                lag()
        results = [tensors_of(waited(result)) for result in started]
        for first, *_ in results if async_op else []:
            first.register_hook(lag)
        ring.join(torch.stack([y.square().sum() for y in tensors_of(results)]).sum()).backward()
        return [
            y.detach().clone() for y in tensors_of([results, [x.grad for x in tensors_of(inputs)]])
        ]

    expected = step(async_op=False)
    found = step(async_op=True)
    assert len(found) == len(expected)
    assert all(map(torch.equal, found, expected)), f"{name}, {payload}"


@pytest.mark.sample("ranks=2-same_node", "ranks=2-gloo")
@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.ranks(2, 3, timeout=120)
def test_equal_calls_in_flight_to_a_slower_rank(
    transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The simulator would hide a send buffer that is used twice, because it copies at once."""
    use_transport(transport, monkeypatch)
    ring = Exchange(Ring, RawDDPAdapter())
    for name, payload in product(ASYNCHRONOUS, PAYLOADS):
        check_in_flight(ring, ring, name, payload, slow_rank=1)
    for name in ASYNCHRONOUS:
        check_in_flight(ring, functional, name, "one large tensor", slow_rank=0)


# ---- mistakes after healthy steps ----------------------------------------------------------------

WARM = 5  # The number of healthy steps. An engine might trust a call after some of them.
CALL_SITE = re.compile(r", [^,\n]*\.py:(\d+)")


class Step(NamedTuple):
    """A step with two equal calls. The ranks no longer match if one of them changes a field."""

    given: Input = PLAIN
    options: Mapping[str, Any] = {}
    other_call: Call | None = None
    name: str = "first"
    number: int = 0
    swaps_passes: bool = False
    skips_backward: bool = False

    def run(self, exchanges: Mapping[str, Exchange], entry: Entry) -> None:
        exchange = exchanges[self.name]
        call = self.other_call or partial(entry.call, **self.options)
        exchange.mark_step(self.number)
        losses = []
        for _ in range(2):
            tree = self.given.tree(exchange.rank)
            with self.given.mode():
                returned = waited(call(exchange, tree))
            losses.append(exchange.join(loss_of(tensors_of(returned), exchange.rank)))
        if self.swaps_passes:
            losses.reverse()
        if self.skips_backward:
            losses.pop(0)
        for loss in losses:
            loss.backward()


MISTAKES = {
    "swapped passes": Step(swaps_passes=True),
    "skipped pass": Step(skips_backward=True),
    "shape": Step(Input(shape=(6, 12))),
    "dtype": Step(Input(dtype=torch.float32)),
    "no_grad": Step(Input(mode=torch.no_grad)),
    "step": Step(number=1),
    "name": Step(name="second"),
    "operation": Step(other_call=lambda exchange, x: exchange.all_reduce(x, "mean")),
}


def normalized(message: str) -> list[str]:
    """Remove the numbers of the exchanges, and all that depends on which rank reports first."""
    lines = CALL_SITE.sub("", re.sub(r"#\d+", "#", message)).splitlines()
    return sorted([*lines, *CALL_SITE.findall(message)])


def first_line(message: str) -> str:
    """Return what differs between the ranks. The other lines may show their earlier calls."""
    return message.partition("\n")[0]


USUAL = Step()


def error_after(steps: int, entry: Entry, mistake: Step, size: int = 2, usual: Step = USUAL) -> str:
    """Return the message, or "", when the last rank makes a mistake after some healthy steps."""
    reached = set()

    def program(adapter: Adapter) -> None:
        exchanges = {
            name: Exchange(entry.topology, adapter, name=name) for name in ("first", "second")
        }
        rank = exchanges["first"].rank
        if steps:  # All ranks also take the other step, so that the calls of both sides are known.
            mistake.run(exchanges, entry)
        for _ in range(steps):
            usual.run(exchanges, entry)
        reached.add(rank)
        (mistake if rank == size - 1 else usual).run(exchanges, entry)

    try:
        simulate(size, program)
    except ExchangeMismatch as error:
        if size - 1 not in reached:
            raise
        return str(error)
    return ""


SHIFT_ON_A_RING = ENTRIES["shift"]._replace(topology=Ring)
SHIFT_MISTAKES = MISTAKES | {
    "option": Step(options={"offset": -1}),
    "pytree": Step(Input(structure=lambda a, b: {"a": a})),
}


@pytest.mark.parametrize("mistake", SHIFT_MISTAKES)
def test_a_mistake_in_the_hundredth_call_raises_the_same_error(mistake: str) -> None:
    first = error_after(0, SHIFT_ON_A_RING, SHIFT_MISTAKES[mistake])
    hundredth = error_after(50, SHIFT_ON_A_RING, SHIFT_MISTAKES[mistake])
    assert first
    assert normalized(hundredth) == normalized(first)


# The default pairs of permute reach no other rank.
COMMUNICATING = ENTRIES | {
    "permute": method("permute", *PAIRS, pairs=[(1, 0), (0, 1)]),
    "functional.permute": function("permute", *PAIRS, pairs=[(1, 0), (0, 1)]),
}


@pytest.mark.sample(32)
@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.parametrize("name", COMMUNICATING)
def test_a_mistake_after_healthy_steps(name: str, mistake: str) -> None:
    """Some operations allow some of these differences. They must then allow them later too."""
    check = partial(error_after, entry=COMMUNICATING[name], mistake=MISTAKES[mistake])
    assert first_line(check(WARM)) == first_line(check(0))


@pytest.mark.parametrize("name", ["all_reduce", "reduce_scatter", "functional.all_reduce"])
def test_a_dtype_that_is_sent_like_the_usual_dtype(name: str) -> None:
    """Both ranks send float32, so only their descriptions of the call differ."""
    usual, mistake = (Step(Input(dtype=dtype)) for dtype in (torch.float32, torch.bfloat16))
    check = partial(error_after, entry=ENTRIES[name], mistake=mistake, usual=usual)
    assert first_line(check(WARM)) == first_line(check(0)) != ""


@pytest.mark.parametrize("name", ["shift", "shift, async", "all_gather", "halo_exchange"])
def test_a_reentrant_checkpoint_on_one_rank_after_an_evaluation(name: str) -> None:
    """The evaluation and the forward pass of such a checkpoint both run under ``no_grad``."""

    def program(adapter: Adapter) -> None:
        ring = Exchange(NON_PERIODIC_RING if name == "halo_exchange" else Ring, adapter)

        def call(x: Tensor) -> Any:
            return waited(ENTRIES[name].call(ring, 2 * x))

        x = PLAIN.tensor(ring.rank)
        with torch.no_grad():
            call(x)
        if ring.rank == 0:
            checkpoint(call, x, use_reentrant=True)
        else:
            call(x.detach())

    with pytest.raises(ExchangeMismatch, match="the activation checkpoints differ"):
        simulate(2, program)


@pytest.mark.sample("exchange", "broadcast", "all_reduce", "halo_exchange")
@pytest.mark.parametrize("name", [name for name, entry in COMMUNICATING.items() if entry.changes])
def test_another_option_on_one_rank_after_healthy_steps(name: str) -> None:
    entry = COMMUNICATING[name]
    for options in entry.changes:
        check = partial(error_after, entry=entry, mistake=Step(options=options), size=3)
        assert bool(check(WARM)) == bool(check(0)), options


@pytest.mark.parametrize("phase", ["forward", "backward"])
@pytest.mark.parametrize("name", ["shift", "all_reduce", "halo_exchange", "functional.all_gather"])
def test_an_error_names_the_line_of_its_own_call(name: str, phase: str) -> None:
    """The same call was first made from another line, and so was the call just before."""
    owner, _, operation = name.rpartition(".")
    arguments = [{0: 0}, 1, "circular"] if operation == "halo_exchange" else []

    def from_one_line(call: Callable[..., Tensor], x: Tensor) -> Tensor:
        return call(x, *arguments)

    def from_another_line(call: Callable[..., Tensor], x: Tensor) -> Tensor:
        return call(x, *arguments)

    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        call = getattr(functional if owner else ring, operation)
        x = PLAIN.tensor(ring.rank)
        for caller in [from_one_line, from_another_line] * WARM + [from_one_line]:
            ring.join(caller(call, x).sum()).backward()
        if phase == "forward":
            from_another_line(call, x.float() if ring.rank == 0 else x)
        losses = [ring.join(from_another_line(call, x).sum()) for _ in range(2)]
        losses[ring.rank].backward()

    with pytest.raises(ExchangeMismatch) as raised:
        simulate(2, program)
    line = from_another_line.__code__.co_firstlineno + 1
    assert set(CALL_SITE.findall(str(raised.value))) == {str(line)}


def outcome_of(call: Callable[[Exchange], object], exchange: Exchange) -> str:
    try:
        return f"returns {call(exchange)!r}"
    except CollectivesError as error:
        return f"raises {error!r}"


def outcomes_before_and_after(
    topology: Any, valid: Callable[[Exchange], object], unusual: list[Callable[[Exchange], object]]
) -> list[str]:
    """Check that healthy calls do not change the answers to calls that send nothing."""

    def program(adapter: Adapter) -> list[str]:
        exchange = Exchange(topology, adapter)
        first = [outcome_of(call, exchange) for call in unusual]
        for _ in range(2 * WARM):
            valid(exchange)
        if exchange.rank == 0:  # If this sends anything, the next call does not match.
            assert [outcome_of(call, exchange) for call in unusual] == first
        valid(exchange)
        return first

    return simulate(2, program)[0]


# These entries compute with their input before anything is checked or sent.
COMPUTE_FIRST = (
    "halo_exchange, out",
    "shift, like",
    "scan_states",
    "ring_attention",
    "functional.split",
)


@pytest.mark.parametrize("name", [name for name in ENTRIES if name not in COMPUTE_FIRST])
def test_an_invalid_tensor_after_healthy_calls(name: str) -> None:
    """The shape and the dtype stay the same. Some operations take a meta tensor as a dry run."""
    entry = ENTRIES[name]
    x = NO_GRAD.tensor(0)

    def call_with(tensor: Tensor) -> Callable[[Exchange], object]:
        return lambda exchange: waited(entry.call(exchange, tensor))

    unusual = [call_with(y) for y in (x.to_sparse(), TwoTensor(x, x), x.to("meta"))]
    sparse, subclass, _ = outcomes_before_and_after(entry.topology, call_with(x), unusual)
    assert sparse.startswith("raises ArgumentError")
    assert subclass.startswith("raises ArgumentError")


@pytest.mark.parametrize("name", ["halo_exchange", "halo_reduce"])
def test_a_shard_that_has_become_too_small(name: str) -> None:
    call = partial(ENTRIES[name].call, width=3)
    x = NO_GRAD.tensor(0)
    too_small = x[: 2 if name == "halo_exchange" else 8]
    (text,) = outcomes_before_and_after(
        NON_PERIODIC_RING,
        lambda exchange: call(exchange, x),
        [lambda exchange: call(exchange, too_small)],
    )
    assert text.startswith("raises ArgumentError")


@pytest.mark.parametrize("size", [1, 2])
def test_a_closed_exchange_rejects_known_calls(size: int) -> None:
    entries = [entry for name, entry in ENTRIES.items() if not name.startswith("functional")]

    def program(adapter: Adapter) -> None:
        exchanges = [Exchange(entry.topology, adapter) for entry in entries]
        x = NO_GRAD.tensor(exchanges[0].rank)
        calls = [partial(entry.call, e, x) for entry, e in zip(entries, exchanges, strict=True)]
        for call in calls * WARM:
            waited(call())
        for exchange in exchanges:
            exchange.close()
        for call in calls:
            with pytest.raises(ExchangeClosed):
                call()

    simulate(size, program)


@pytest.mark.parametrize("source", ["argument", "group"])
@pytest.mark.ranks(2)
def test_a_known_call_takes_the_timeout_of_its_own_exchange(source: str, rank: int) -> None:
    group: Any = dist.new_group(backend="gloo")
    adapter = RawDDPAdapter(group=group)
    patient = Exchange(Ring, adapter, timeout=600)
    hasty = Exchange(Ring, adapter, timeout=0.2 if source == "argument" else None)
    x = torch.ones(2)
    patient.shift(x)
    if source == "group":
        group.set_timeout(timedelta(seconds=0.2))
    for _ in range(2 * WARM):
        patient.shift(x)
    if rank == 0:
        with pytest.raises(ExchangeTimeout, match=r"0\.2 s"):
            hasty.shift(x)
    dist.barrier()
