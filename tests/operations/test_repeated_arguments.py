"""No argument of a public method is ignored, or left unchecked, because of an earlier call.

Each row of the table has a usual call, and the forms of each argument. The row states what each
form does, because a cache of the whole process would give the same stale outcome in a new world.
``test_repeated_calls.py`` has more kinds of tensors, more ranks, and ranks that disagree.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import product
from math import inf, nan, prod
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh
from torch.utils._pytree import tree_leaves, tree_map_only

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Graph, Mesh, Pending, Ring, Schedule, functional
from collectives._group_exchanges import find_exchange
from collectives.errors import CollectivesError, ExchangeClosed, ExchangeMismatch
from collectives.testing import simulate

# ---- the values ----------------------------------------------------------------------------------


@dataclass
class Fresh:
    """A value that's rebuilt from the rank on every call."""

    make: Callable[[int], Any]

    def then(self, change: Callable[[Any], Any]) -> Fresh:
        return Fresh(lambda rank: change(self.make(rank)))


def numbers(shape: Sequence[int], rank: int) -> Tensor:
    """Return distinct numbers. Each rank has the larger number in some places."""
    return torch.arange(prod(shape), dtype=torch.float64).add(rank + 1).sin().mul(50).view(shape)


def without_grad(*shape: int) -> Fresh:
    return Fresh(partial(numbers, shape))


def with_grad(*shape: int) -> Fresh:
    return without_grad(*shape).then(Tensor.requires_grad_)


def by_rank(*values: Fresh) -> Fresh:
    return Fresh(lambda rank: values[rank].make(rank))


X = with_grad(8, 8)
NO_GRAD = without_grad(8, 8)
INTEGERS = NO_GRAD.then(Tensor.long)
SPARSE = NO_GRAD.then(Tensor.to_sparse)
BUFFER = without_grad(10, 8)
MODULE = NO_GRAD.then(lambda x: torch.nn.ParameterList([x]))
# These templates differ from X only where a rank has no neighbor, and so receives a fill.
FROM_LEFT = by_rank(without_grad(3), NO_GRAD)
FROM_RIGHT = by_rank(NO_GRAD, without_grad(3))
SUBGROUP = Fresh(lambda _: dist.new_subgroups(1)[0])
DEVICE_MESH = Fresh(lambda _: init_device_mesh("cpu", (2,)))

CHAIN = Ring(2, periodic=False)
MESH = Mesh((2, 1), axes=("x", "y"))
EDGES = [(0, 1), (1, 0)]
SCHEDULE = Schedule.cycle([Graph(2, EDGES), Graph(2, [(0, 0), (1, 1)])])

# ---- the forms of an argument --------------------------------------------------------------------


class Forms(NamedTuple):
    """The values that replace one argument of the usual call.

    Args:
        other: Values that give a different outcome from the usual value and from each other.
        same: Other ways to write the usual value.
        invalid: Values that must be rejected. Ideally, they look like a valid value when used in a
            key, e.g. 1.0 and True look like 1.
    """

    other: Sequence[Any] = ()
    same: Sequence[Any] = ()
    invalid: Sequence[Any] = ()


def integer(usual: int, *, other: list[Any], invalid: Sequence[Any] = ()) -> Forms:
    """Return the forms of an argument that takes whatever has ``__index__``."""
    return Forms(
        other,
        same=[np.int64(usual), np.array(usual), torch.tensor(usual)],
        invalid=[float(usual), bool(usual), str(usual), [usual], *invalid],
    )


TENSORS = [with_grad(6, 8), NO_GRAD, NO_GRAD.then(Tensor.neg), NO_GRAD.then(Tensor.float)]
TENSOR = Forms(TENSORS, invalid=[SPARSE, [X], None])
TREE = Forms([*TENSORS, [X], (X,), {"a": X}, {"b": X}], invalid=[SPARSE, [X, object()]])
FLAG = Forms([True])
AXIS = Forms(["y"], same=[0, np.int64(0)], invalid=["z", 2, 0.0, False, {"x"}])
AXIS_NAME = Forms(["y"], invalid=["z", 0, 2, 0.0, False, {"x"}])  # For operations that take dim=.
OFFSET = integer(1, other=[-1, 0, 2], invalid=[None])
ROOT = integer(0, other=[1], invalid=[2, -1, None])
STEP = integer(0, other=[1], invalid=[-1, None])
DIM = Forms([1], same=[-2], invalid=[2, 0.0, False, None])
CAT_DIM = Forms([1], same=[0, -2], invalid=[2, 0.0, False])
FILL = Forms([1, 0.5, -inf, nan], same=[0.0, False], invalid=[1j, "1", None, torch.tensor(1)])
INTEGER_FILL = Forms([1], invalid=[0.5, 2**70, nan])
LIKE = Forms([FROM_LEFT], same=[X, NO_GRAD.then(lambda x: x.to("meta"))], invalid=[object()])
LIKE_PAIR = Forms([(FROM_LEFT, X), (X, FROM_RIGHT)], same=[[X, X]], invalid=[X, [X], [X, X, X]])
USUALLY_SAME = Forms(["discover"], same=["same"], invalid=["any", None])
USUALLY_DISCOVER = Forms(["same"], same=["discover"], invalid=["any"])
PAIRS = Forms(
    [[(1, 0)], EDGES, [(0, 0)], []],
    same=[((0, 1),), np.array([[0, 1]])],
    invalid=[[(0, 1.0)], ((0, 1.0),), [(0, 2)], [(0, 1), (0, 1)], [0, 1], None],
)
OP = Forms(["mean", "max", dist.ReduceOp.MIN], same=[dist.ReduceOp.SUM], invalid=["median", None])
SPLIT_SIZES = Forms(
    [[3, 5], (5, 3), torch.tensor([0, 8])],
    same=[(4, 4)],
    invalid=[(4.0, 4.0), [4, 5], [-1, 9], [8], 4],
)
GATHER_SIZES = Forms([(8, 8)], invalid=[(8.0, 8.0), [7, 9], [8], 8])
CAT_SIZES = Forms([(4, 4)], invalid=[(4.0, 4.0), [3, 5], [4], 4])
DIMS = Forms(
    [{1: "x"}, {0: "y"}, {0: "y", 1: "x"}],
    same=[{-2: "x"}, {0: 0}],
    invalid=[{0.0: "x"}, {0: 0.0}, {2: "x"}, {0: "z"}, {0: "x", 1: "x"}, {}, [0]],
)
WIDTH = Forms(
    [2, 0, (2, 0), (0, 2), {0: (1, 2)}],
    same=[(1, 1), {0: 1}],
    invalid=[1.0, True, (1, 1.0), [1, 1], {0: 1.0}, {1: 1}, -1, 9],
)
MODE = Forms(["replicate", "reflect"], invalid=["circular", None])
PADDING_MODE = Forms(["replicate", "reflect", "circular"], invalid=["wrap", None])
OUT = Forms(
    [None, without_grad(8, 10).then(Tensor.t)],
    same=[BUFFER.then(Tensor.neg)],
    invalid=[
        without_grad(11, 8),
        with_grad(10, 8),
        BUFFER.then(Tensor.float),
        BUFFER.then(lambda out: out.to("meta")),
        BUFFER.then(lambda out: out[0].expand_as(out)),
        BUFFER.then(Tensor.to_sparse),
        [BUFFER],
    ],
)
WEIGHTS = Forms(
    [None, [1, 3], [2, 1], torch.tensor([1.0, 4.0])],
    same=[(1.0, 2.0), torch.tensor([1.0, 2.0]), np.array([1.0, 2.0])],
    invalid=[[1], [1, nan], [1, 2 + 0j], with_grad(2), "12"],
)
PARAMS = Forms(
    [[without_grad(6, 8)], (NO_GRAD, BUFFER), [NO_GRAD.then(Tensor.float)], MODULE],
    invalid=[[], [INTEGERS], [SPARSE], [without_grad(8).then(lambda x: x.expand(8, 8))], X, [1]],
)
PERIODIC = Forms([False], invalid=[1, "True", np.True_, None])
GROUP = Forms([SUBGROUP], same=[Fresh(lambda _: dist.group.WORLD), DEVICE_MESH], invalid=["0"])

# ---- calls whose effect is not their result ------------------------------------------------------


def use(exchange: Exchange) -> object:
    settings = exchange._endpoint.settings
    mixed = exchange.neighbor_all_reduce(numbers([2], exchange.rank))
    return exchange.topology, settings.name, settings.timeout, settings.verify, mixed


def construct(exchange: Exchange, **arguments: Any) -> object:
    arguments.setdefault("adapter", exchange._adapter)
    return use(Exchange(**arguments))


def from_device_mesh(_: Exchange, options: dict[str, Any], **arguments: Any) -> object:
    return use(Exchange.from_device_mesh(**arguments, **options))


def halo_in_place(exchange: Exchange, x: slice, out: Tensor) -> Tensor:
    return exchange.halo_exchange(out[x], {0: "x"}, out=out)


def grad(exchange: Exchange, **arguments: Any) -> object:
    """Differentiate a small graph, whose tensors the arguments name."""
    a, b = X.make(exchange.rank), X.make(exchange.rank + 2)
    local = (a * b).sum()
    tensors = {"a": a, "b": b, "local": local, "loss": local + exchange.all_reduce(a).sum()}
    try:
        gradients = exchange.grad(**tree_map_only(str, tensors.__getitem__, arguments))
    finally:
        exchange.mark_step()
    try:
        local.backward()
    except RuntimeError:
        return show(gradients), "freed"
    return show(gradients), "retained"


def mark_step(exchange: Exchange, numbers: tuple[int, ...]) -> object:
    exchange.mark_step(*numbers)
    return exchange._endpoint.communicator.step.numbers


def stats(exchange: Exchange) -> None:
    before = exchange.stats().pop("exchanges")
    exchange.shift(torch.ones(1), axis="x")
    assert exchange.stats().pop("exchanges") == before + 1


def close(exchange: Exchange) -> None:
    ring = Exchange(Ring, exchange._adapter)
    use(ring)
    for _ in range(2):
        ring.close()
        with pytest.raises(ExchangeClosed):
            use(ring)


def abort(_: Exchange, reason: str) -> str:
    """Abort a separate group, since a group can't be used again after it's aborted."""
    ring = Exchange(Ring, RawDDPAdapter(group=SUBGROUP.make(0)))
    use(ring)
    ring.abort(reason)
    with pytest.raises(CollectivesError, match=reason) as raised:
        use(ring)
    return str(raised.value)


# ---- the table -----------------------------------------------------------------------------------


class Row:
    """The arguments of a usual call on two ranks, and the forms that replace them one at a time.

    Args:
        on: The topology.
        call: Takes the Exchange and the arguments. By default, the row's name gives the method.
    """

    def __init__(
        self,
        usual: dict[str, Any],
        *,
        on: Any = MESH,
        call: Callable[..., object] | None = None,
        **forms: Forms,
    ) -> None:
        self.usual = usual
        self.topology = on
        self.call = call
        self.forms = forms


ALONG_X: dict[str, Any] = {"tree": X, "axis": "x"}
BOTH_SIDES: dict[str, Any] = {"to_left": X, "to_right": X}

# A method has further rows, named after a comma, where one argument decides what another may be.
TABLE = {
    "shift": Row(
        ALONG_X,
        tree=TREE, offset=OFFSET, axis=AXIS, fill=FILL, like=LIKE, shapes=USUALLY_SAME,
        async_op=FLAG,
    ),
    "shift, integers": Row(ALONG_X | {"tree": INTEGERS}, fill=INTEGER_FILL),
    "shift, async": Row(ALONG_X | {"async_op": True}, fill=FILL, like=LIKE, shapes=USUALLY_SAME),
    "shift, fill": Row(ALONG_X | {"fill": 0.5}, tree=Forms(TENSORS, invalid=[INTEGERS])),
    "shift, like": Row(ALONG_X | {"like": X}, shapes=Forms(invalid=["discover"])),
    "exchange": Row(
        BOTH_SIDES | {"axis": "x"},
        to_left=TREE, to_right=TREE, axis=AXIS, fill=FILL, like=LIKE_PAIR, shapes=USUALLY_SAME,
        async_op=FLAG,
    ),
    "exchange, integers": Row({"to_left": X, "to_right": INTEGERS}, on=CHAIN, fill=INTEGER_FILL),
    "permute": Row(
        ALONG_X | {"pairs": [(0, 1)]},
        tree=TREE, pairs=PAIRS, axis=Forms(same=[None], invalid=["y"]), fill=FILL, like=LIKE,
        shapes=USUALLY_SAME, async_op=FLAG,
    ),
    "permute, to itself": Row(ALONG_X | {"pairs": [(0, 0)]}, axis=AXIS),
    "ring_pass": Row(ALONG_X, tree=TREE, axis=AXIS, shapes=USUALLY_SAME),
    "local_slices": Row(
        {"shape": (10, 6), "dims": {0: "x"}},
        shape=Forms([(9, 6), (10, 7), (10,)], same=[[10, 6]], invalid=[(10.0, 6), (-1, 6), ()]),
        dims=DIMS._replace(other=[{1: "x"}, {0: "y"}]),
        multiple_of=integer(1, other=[2, 4], invalid=[0]),
    ),
    "halo_exchange": Row({"x": X, "dims": {0: "x"}}, x=TENSOR, dims=DIMS, width=WIDTH, mode=MODE),
    "halo_exchange, out": Row(
        {"x": NO_GRAD, "dims": {0: "x"}, "out": BUFFER},
        x=Forms([NO_GRAD.then(Tensor.neg)], invalid=[X, INTEGERS, without_grad(6, 8)]),
        dims=Forms([{0: "y"}], invalid=[{1: "x"}]),
        width=Forms([(2, 0)], invalid=[2]),
        mode=MODE,
        out=OUT,
    ),
    "halo_exchange, in place": Row(
        {"x": slice(1, 9), "out": BUFFER}, call=halo_in_place, x=Forms(invalid=[slice(0, 8)])
    ),
    "halo_reduce": Row({"y": X, "dims": {0: "x"}}, y=TENSOR, dims=DIMS, width=WIDTH, mode=MODE),
    "neighbor_all_gather": Row(
        {"tree": X}, on=CHAIN, tree=TREE, like=LIKE_PAIR, shapes=USUALLY_SAME
    ),
    "neighbor_all_gather, schedule": Row({"tree": X, "step": 0}, on=SCHEDULE, step=STEP),
    "neighbor_all_to_all": Row(
        {"trees": [X, X]}, on=CHAIN,
        trees=Forms([[X, BUFFER], (BUFFER, X), [X, {"a": X}]], invalid=[X, [X], [X, SPARSE]]),
        like=LIKE_PAIR, shapes=USUALLY_SAME,
    ),
    "neighbor_all_to_all, schedule": Row({"trees": [X], "step": 0}, on=SCHEDULE, step=STEP),
    "neighbor_all_reduce": Row(
        {"tree": X, "weights": [1, 2], "step": 0}, on=SCHEDULE,
        tree=TREE._replace(invalid=[SPARSE, INTEGERS, {"a": X, "b": 1}]),
        weights=WEIGHTS, step=STEP,
    ),
    "gossip_": Row({"params": [NO_GRAD], "step": 0}, on=SCHEDULE, params=PARAMS, step=STEP),
    "consensus_distance": Row({"params": [NO_GRAD]}, params=PARAMS),
    "all_gather": Row(
        ALONG_X,
        tree=TREE, dim=DIM, axis=AXIS_NAME, sizes=GATHER_SIZES, shapes=USUALLY_DISCOVER,
        async_op=FLAG,
    ),
    "all_gather, sizes": Row(ALONG_X | {"sizes": (8, 8)}, tree=Forms(invalid=[with_grad(6, 8)])),
    "gather": Row(
        ALONG_X | {"dst": 0},
        tree=TREE, dst=ROOT, dim=DIM, axis=AXIS_NAME, sizes=GATHER_SIZES, shapes=USUALLY_DISCOVER,
    ),
    # With discovery, only the source would reject a bad dim or sizes, and its peer would wait.
    "scatter": Row(
        ALONG_X | {"src": 0, "shapes": "same"},
        tree=TREE, src=ROOT, dim=DIM, axis=AXIS_NAME, sizes=SPLIT_SIZES, shapes=USUALLY_SAME,
    ),
    "scatter, discovering": Row(
        ALONG_X | {"src": 0}, tree=TREE, dim=Forms(DIM.other), sizes=Forms(SPLIT_SIZES.other)
    ),
    "reduce_scatter": Row(
        ALONG_X, tree=TREE, dim=DIM, op=OP, axis=AXIS_NAME, sizes=SPLIT_SIZES, async_op=FLAG
    ),
    "reduce_scatter, columns": Row(
        ALONG_X | {"dim": 1, "sizes": (3, 5)},
        tree=Forms(invalid=[with_grad(8), with_grad(8, 6)]), axis=Forms(invalid=["y"]),
    ),
    "all_reduce": Row(ALONG_X, tree=TREE, op=OP, axis=AXIS, async_op=FLAG),
    "all_reduce, integers": Row({"tree": INTEGERS}, op=Forms(["max"], invalid=["mean"])),
    "all_reduce, mean": Row(
        {"tree": X, "op": "mean", "axis": ("y", "x")},
        tree=Forms([1, 2.5, [1, 2]], invalid=[INTEGERS, "1", None]),
        axis=Forms([("y",)], same=[(0, 1), None], invalid=[(0, 1.0), ("y", "y"), ()]),
    ),
    "all_to_all": Row(
        ALONG_X,
        tree=TREE, dim=DIM, cat_dim=CAT_DIM, axis=AXIS_NAME, sizes=SPLIT_SIZES, cat_sizes=CAT_SIZES,
        shapes=USUALLY_DISCOVER, async_op=FLAG,
    ),
    "broadcast": Row(ALONG_X | {"src": 0}, tree=TREE, src=ROOT, axis=AXIS, shapes=USUALLY_DISCOVER),
    "broadcast, last rank": Row(ALONG_X | {"src": 1}, axis=Forms(invalid=["y"])),
    "join": Row({"loss": X}, loss=Forms([*TENSORS, with_grad()], invalid=[INTEGERS, [X], 1.0])),
    "grad": Row(
        {"outputs": "loss", "inputs": "a"}, call=grad,
        outputs=Forms(["local", ["loss", "local"], []], same=[["loss"]], invalid=[1.0]),
        inputs=Forms(["b", ["a", "b"], ["b", "a"]], same=[["a"]], invalid=[NO_GRAD, None]),
        grad_outputs=Forms([without_grad()], same=[[None]], invalid=[[None, None]]),
        retain_graph=Forms([True], same=[False]),
        create_graph=FLAG,
        same_loss=Forms([True], same=[False]),
    ),
    "mark_step": Row(
        {"numbers": (1,)}, call=mark_step,
        numbers=Forms([(), (2,), (1, 2), (2, 1)], invalid=[(1.0,), (True,), (1, 2.0)]),
    ),
    "stats": Row({}, call=stats),
    "close": Row({}, call=close),
    "abort": Row({"reason": "bad batch"}, call=abort, reason=Forms(["full disk"])),
    "__init__": Row(
        {"topology": Ring, "timeout": 60}, call=construct,
        topology=Forms([CHAIN, MESH, Graph(2, EDGES)], same=[Ring(2)], invalid=[Ring(3), Mesh, 2]),
        adapter=Forms([SUBGROUP.then(lambda group: RawDDPAdapter(group=group))], invalid=[None]),
        name=Forms(["a", "b"], same=[""]),
        timeout=Forms([90, None], same=[timedelta(minutes=1)], invalid=[0, nan, "60"]),
        verify=Forms([False], invalid=[1, None]),
    ),
    "from_device_mesh": Row(
        {"mesh": DEVICE_MESH, "options": {}}, call=from_device_mesh,
        mesh=Forms([Fresh(lambda _: init_device_mesh("cpu", (1, 2)))], invalid=[MESH]),
        periodic=Forms([True], same=[[False], {"axis0": False}], invalid=[0, [0], {"z": True}]),
        options=Forms([{"name": "a"}, {"verify": False}], invalid=[{"verify": 0}]),
    ),
    "functional.shift": Row(
        {"x": X},
        x=TENSOR, group=GROUP, periodic=PERIODIC, shapes=USUALLY_SAME, async_op=FLAG,
    ),
    "functional.shift, open": Row({"x": X, "periodic": False}, offset=OFFSET),
    "functional.exchange": Row(
        BOTH_SIDES,
        to_left=TENSOR, to_right=TENSOR, group=GROUP, periodic=PERIODIC, shapes=USUALLY_SAME,
        async_op=FLAG,
    ),
    "functional.permute": Row(
        {"x": X, "pairs": [(0, 1)]}, x=TENSOR, pairs=PAIRS, shapes=USUALLY_SAME, async_op=FLAG
    ),
    "functional.permute, to itself": Row({"x": X, "pairs": [(0, 0)]}, group=GROUP),
    "functional.halo_exchange": Row(
        {"x": X, "dim": 0}, x=TENSOR, dim=DIM, width=WIDTH, mode=PADDING_MODE, group=GROUP
    ),
    "functional.halo_reduce": Row(
        {"y": X, "dim": 0}, y=TENSOR, dim=DIM, width=WIDTH, mode=PADDING_MODE, group=GROUP
    ),
    "functional.all_gather": Row(
        {"x": X},
        x=TENSOR, dim=DIM, group=GROUP, sizes=GATHER_SIZES, shapes=USUALLY_DISCOVER, same_loss=FLAG,
        async_op=FLAG,
    ),
    "functional.all_gather, same loss": Row(
        {"x": X, "same_loss": True}, dim=DIM, sizes=GATHER_SIZES, async_op=Forms(invalid=[True])
    ),
    "functional.all_reduce": Row(
        {"x": X}, x=TENSOR, op=OP, group=GROUP, same_loss=FLAG, async_op=FLAG
    ),
    "functional.all_reduce, same loss": Row(
        {"x": X, "same_loss": True},
        op=Forms(["avg"], invalid=["max"]), async_op=Forms(invalid=[True]),
    ),
    "functional.reduce_scatter": Row(
        {"x": X}, x=TENSOR, dim=DIM, op=OP, group=GROUP, sizes=SPLIT_SIZES, async_op=FLAG
    ),
    "functional.all_to_all": Row(
        {"x": X},
        x=TENSOR, dim=DIM, cat_dim=CAT_DIM, group=GROUP, sizes=SPLIT_SIZES, cat_sizes=CAT_SIZES,
        shapes=USUALLY_DISCOVER, async_op=FLAG,
    ),
    "functional.broadcast": Row(
        {"x": X, "src": 0}, x=TENSOR, src=ROOT, group=GROUP, shapes=USUALLY_DISCOVER
    ),
    "functional.broadcast, group rank": Row({"x": X, "group_src": 0}, group_src=ROOT),
    "functional.gather, group rank": Row({"x": X, "group_dst": 0}, group_dst=ROOT),
    "functional.scatter, group rank": Row({"x": X, "group_src": 0}, group_src=ROOT),
    "functional.gather": Row(
        {"x": X, "dst": 0},
        x=TENSOR, dst=ROOT, dim=DIM, group=GROUP, sizes=GATHER_SIZES, shapes=USUALLY_DISCOVER,
    ),
    "functional.scatter": Row(
        {"x": X, "src": 0, "shapes": "same"},
        x=TENSOR, src=ROOT, dim=DIM, group=GROUP, sizes=SPLIT_SIZES,
        shapes=Forms([None], invalid=["any"]),
    ),
    "functional.split": Row({"x": X}, x=TENSOR, dim=DIM, group=GROUP, sizes=SPLIT_SIZES),
    "functional.sum_gradient": Row({"x": X}, x=Forms(TENSORS, invalid=[[X], None]), group=GROUP),
}  # fmt: skip


def method_of(name: str) -> str:
    return name.partition(",")[0]


def test_the_table_has_every_argument_of_every_public_method() -> None:
    methods = inspect.getmembers(Exchange, inspect.isroutine)
    public = {name: f for name, f in methods if name == "__init__" or not name.startswith("_")}
    public |= {f"functional.{name}": getattr(functional, name) for name in functional.__all__}
    expected = {name: set(inspect.signature(f).parameters) - {"self"} for name, f in public.items()}

    varied: dict[str, set[str]] = {method_of(name): set() for name in TABLE}
    for name, row in TABLE.items():
        varied[method_of(name)] |= {key for key, forms in row.forms.items() if forms.other}
    assert varied == expected


# ---- one call with its backward pass -------------------------------------------------------------


class Change(NamedTuple):
    """The place of a form in its row."""

    argument: str
    kind: str
    position: int


USUAL = Change("", "usual", 0)


class Outcome(NamedTuple):
    """What a call did on one rank."""

    error: str = ""
    result: str = ""
    gradients: str = ""
    exchanges: float = 0


def show(tree: object) -> str:
    def describe(x: Tensor) -> object:
        return x.dtype, x.shape, x.stride(), x.requires_grad, hash(x.detach().numpy().tobytes())

    return repr(tree_map_only(Tensor, describe, tree))


def leaves_with_grad(tree: object) -> list[Tensor]:
    return [x for x in tree_leaves(tree) if isinstance(x, Tensor) and x.requires_grad]


def result_of(exchange: Exchange, name: str, arguments: dict[str, Any]) -> object:
    call = TABLE[name].call
    if call is not None:
        return call(exchange, **arguments)
    module, _, method = method_of(name).rpartition(".")
    result = getattr(functional if module else exchange, method)(**arguments)
    if isinstance(result, Pending):
        return "pending", result.wait()
    if isinstance(result, Iterator):
        return list(result)
    if "params" in arguments:
        return result, list(arguments["params"])
    return result, result is arguments.get("out")


def count_exchanges(exchange: Exchange, name: str) -> float:
    sender = find_exchange(None) if name.startswith("functional") else exchange
    return sender.stats()["exchanges"]


def run(exchange: Exchange, name: str, change: Change) -> Outcome:
    row = TABLE[name]
    given = dict(row.usual)
    if change != USUAL:
        given[change.argument] = getattr(row.forms[change.argument], change.kind)[change.position]
    arguments = tree_map_only(Fresh, lambda value: value.make(exchange.rank), given)

    before = count_exchanges(exchange, name)
    try:
        result = result_of(exchange, name, arguments)
    except CollectivesError as error:
        if change.kind != "invalid":
            raise
        return Outcome(error=repr(error), exchanges=count_exchanges(exchange, name) - before)
    exchanges = count_exchanges(exchange, name) - before

    terms = [(y * numbers(y.shape, 0)).sum() for y in leaves_with_grad(result)]
    exchange.join(sum(terms, torch.zeros((), requires_grad=True))).backward()
    gradients = [x.grad for x in leaves_with_grad(arguments) if x.grad is not None]
    return Outcome(result=show(result), gradients=show(gradients), exchanges=exchanges)


def run_in_order(adapter: Adapter, name: str, changes: list[Change]) -> list[Outcome]:
    exchange = Exchange(TABLE[name].topology, adapter)
    return [run(exchange, name, change) for change in changes]


# ---- calls in sequence ---------------------------------------------------------------------------


def changes_of(name: str, *, simulated: bool) -> list[Change]:
    """Return the changes of a row. The simulator has no process groups."""
    changes = []
    for (argument, forms), kind in product(TABLE[name].forms.items(), Forms._fields):
        if not simulated or argument not in ("group", "adapter"):
            changes += [Change(argument, kind, i) for i in range(len(getattr(forms, kind)))]
    return changes


def after_the_usual_call(changes: list[Change]) -> list[Change]:
    """Start each argument with the usual call. A refusal comes twice, as it too may be cached."""
    order = [USUAL]
    for change in changes:
        if order[-1] != USUAL and order[-1].argument != change.argument:
            order.append(USUAL)
        order += [change, change] if change.kind == "invalid" else [change]
    return [*order, USUAL]


def effect_of(argument: str, outcomes: list[Outcome]) -> list[Outcome]:
    """Keep the number of exchanges only for the arguments that turn discovery on or off."""
    if argument in ("shapes", "sizes", "cat_sizes"):
        return outcomes
    return [outcome._replace(exchanges=0) for outcome in outcomes]


def check(name: str, order: list[Change], outcomes_by_rank: list[list[Outcome]]) -> None:
    """Check that each form does what the table says, and does the same each time."""
    first: dict[Change, list[Outcome]] = {}
    for change, *outcomes in zip(order, *outcomes_by_rank, strict=True):
        assert outcomes == first.setdefault(change, outcomes), f"{name}: {change} has changed"

    for change, outcomes in first.items():
        label = f"{name}: {change}"
        if change.kind == "invalid":
            assert all(x.error for x in outcomes), f"{label} is accepted"
            if name != "grad":  # That row sends in order to build its graph.
                assert not any(x.exchanges for x in outcomes), f"{label} is rejected too late"
            continue
        effect = partial(effect_of, change.argument)
        if change.kind == "same":
            assert effect(outcomes) == effect(first[USUAL]), f"{label} has an effect"
        elif change.kind == "other":
            rivals = [USUAL, *(x for x in first if x.argument == change.argument and x != change)]
            assert effect(outcomes) not in [effect(first[x]) for x in rivals], f"{label} is ignored"


SIMULATED = [name for name in TABLE if name not in ("abort", "from_device_mesh")]
METHODS = [name for name in SIMULATED if not name.startswith("functional")]


@pytest.mark.sample(*METHODS, "functional.shift")  # The functions call the methods.
@pytest.mark.parametrize("name", SIMULATED)
def test_each_form_after_the_usual_call(name: str) -> None:
    order = after_the_usual_call(changes_of(name, simulated=True))
    check(name, order, simulate(2, run_in_order, name, order))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=240)
def test_each_form_after_the_usual_call_on_real_ranks() -> None:
    for name in TABLE:
        order = after_the_usual_call(changes_of(name, simulated=False))
        outcomes_by_rank: list[list[Outcome]] = [[], []]
        dist.all_gather_object(outcomes_by_rank, run_in_order(RawDDPAdapter(), name, order))
        check(name, order, outcomes_by_rank)


@pytest.mark.slow
@pytest.mark.parametrize("name", SIMULATED)
def test_each_form_as_the_first_call_of_a_new_world(name: str) -> None:
    changes = changes_of(name, simulated=True)
    warm_up = [USUAL] * 5  # An engine might trust a call only after some repetitions.
    worlds = [warm_up + changes, *([change, USUAL, change] for change in changes)]
    outcomes_by_rank: list[list[Outcome]] = [[], []]
    for order in worlds:
        for rank, outcomes in enumerate(simulate(2, run_in_order, name, order)):
            outcomes_by_rank[rank] += outcomes
    check(name, [change for order in worlds for change in order], outcomes_by_rank)


# ---- what the ranks compare ----------------------------------------------------------------------

COMPARED = [
    (name, argument)
    for name in SIMULATED
    for argument in ("mode", "width", "op", "dim", "cat_dim")
    if argument in TABLE[name].forms
]


@pytest.mark.sample("halo_exchange-mode", "all_reduce-op", "all_gather-dim")
@pytest.mark.parametrize(("name", "argument"), COMPARED)
def test_ranks_that_pass_different_known_forms(name: str, argument: str) -> None:
    """A stale description of a call leaves its results right, but hides a mismatch."""
    known = [USUAL, Change(argument, "other", 0)]
    with pytest.raises(ExchangeMismatch):
        simulate(2, lambda adapter: run_in_order(adapter, name, [*known, known[adapter.rank]]))


@pytest.mark.parametrize(
    "names", [("halo_exchange", "halo_reduce"), ("neighbor_all_gather", "neighbor_all_to_all")]
)
def test_ranks_that_call_different_known_methods(names: tuple[str, str]) -> None:
    """The two methods send equal tensors to the same peers."""

    def program(adapter: Adapter) -> None:
        exchange = Exchange(TABLE[names[0]].topology, adapter)
        for name in (*names, names[exchange.rank]):
            run(exchange, name, USUAL)

    with pytest.raises(ExchangeMismatch) as raised:
        simulate(2, program)
    assert all(name in str(raised.value) for name in names)
