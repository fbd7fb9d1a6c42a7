"""Only the sender needs to know what is sent: descriptions, Python values and mixed devices."""

from __future__ import annotations

import dataclasses
import math
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.testing import assert_close
from torch.utils.data import default_collate

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Graph, Mesh, Ring
from collectives.errors import ArgumentError, ExchangeError, ExchangeMismatch
from collectives.testing import Simulation, simulate
from tests.support import accelerator
from tests.support.docs import advises
from tests.support.trees import make_batch

on_every_size = pytest.mark.parametrize("size", [1, 2, 3, 5])
on_two_and_three_ranks = pytest.mark.parametrize("size", [2, 3])


def assert_same(found: object, expected: object) -> None:
    """Compare values, types, devices and the order of keys."""
    assert repr(found) == repr(expected)


def check_broadcast_of_batches(adapter: Adapter) -> None:
    exchange = Exchange(Ring, adapter)
    source = exchange.size - 1
    for rows in (40, 3, 0):
        batch = make_batch(rows, exchange.device)
        assert_same(exchange.broadcast(batch if exchange.rank == source else None, source), batch)
    assert exchange.broadcast(None, source) is None


@on_every_size
def test_broadcast_needs_no_placeholder(size: int) -> None:
    simulate(size, check_broadcast_of_batches)


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(2, 3)
def test_broadcast_on_real_ranks() -> None:
    check_broadcast_of_batches(RawDDPAdapter())


@accelerator.ranks(2, 3)
def test_broadcast_keeps_the_type_of_each_device() -> None:
    check_broadcast_of_batches(RawDDPAdapter())


def check_ranks_that_only_receive(adapter: Adapter) -> None:
    exchange = Exchange(lambda n: Graph(n, [(0, rank) for rank in range(1, n)]), adapter)
    batches = [make_batch(20 * rank, exchange.device) for rank in range(1, exchange.size)]
    with torch.no_grad():
        received = exchange.neighbor_all_to_all([] if exchange.rank else batches, shapes="discover")
    assert_same(received, (batches[exchange.rank - 1],) if exchange.rank else ())


@on_two_and_three_ranks
def test_rank_that_only_receives_gets_any_pytree(size: int) -> None:
    simulate(size, check_ranks_that_only_receive)


@accelerator.ranks(3)
def test_rank_that_only_receives_on_the_accelerator() -> None:
    check_ranks_that_only_receive(RawDDPAdapter())


@on_every_size
@pytest.mark.parametrize("shapes", ["same", "discover"])
def test_neighbors_exchange_python_values(shapes: Any, size: int) -> None:
    def tree(rank: int) -> dict[str, Any]:
        # Only the longer lists need a second exchange.
        return {"x": torch.tensor(rank), "step": rank, "names": ["name"] * 100 * (rank % 2)}

    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        own = tree(ring.rank)
        left = tree((ring.rank - 1) % size)
        right = tree((ring.rank + 1) % size)
        assert_same(ring.shift(own, shapes=shapes), left)
        assert_same(ring.shift(own, shapes=shapes, async_op=True).wait(), left)
        assert_same(ring.neighbor_all_gather(own, shapes=shapes), (left, right))
        assert ring.exchange(to_left="text", to_right=None, shapes=shapes) == (None, "text")
        for source, block in ring.ring_pass(own, shapes=shapes):
            assert_same(block, tree(source))
        received = Exchange(Ring(size, periodic=False), adapter).shift(own, fill=7, shapes=shapes)
        missing: dict[str, Any] = {"x": torch.tensor(7), "step": None, "names": []}
        assert_same(received, left if ring.rank else missing)

    simulate(size, program)


@pytest.mark.parametrize("operation", ["all_to_all", "reduce_scatter", "neighbor_all_reduce"])
def test_operations_without_python_values_accept_an_empty_list(operation: str) -> None:
    def program(adapter: Adapter) -> object:
        return getattr(Exchange(Ring, adapter), operation)({"x": torch.ones(2), "rest": []})["rest"]

    assert simulate(2, program) == [[], []]


def test_numpy_scalars_arrive_as_python_values() -> None:
    tree = [np.int32(1), np.float32(0.5), np.bool_(True), np.str_("a")]
    exchange = Exchange(Ring, RawDDPAdapter(alone=True))
    assert_same(exchange.shift(tree), [1, 0.5, True, "a"])
    assert_same(exchange.broadcast(tree, 0), [1, 0.5, True, "a"])
    with pytest.raises(ArgumentError, match="expected only tensors"):
        exchange.all_to_all(tree[1])


FOREIGN_ARRAYS = [np.arange(2, dtype=np.dtype(code).newbyteorder()) for code in "fq"]
if np.dtype(np.longdouble) != np.float64:
    FOREIGN_ARRAYS += [np.arange(2, dtype=np.longdouble), np.arange(2, dtype=np.clongdouble)]


@pytest.mark.parametrize("leaf", [np.timedelta64(3, "s"), np.timedelta64(3, "ns"), *FOREIGN_ARRAYS])
@pytest.mark.parametrize("operation", ["shift", "all_gather", "all_reduce"])
def test_numpy_data_that_pytorch_cannot_represent_is_rejected(operation, leaf):
    def program(adapter):
        call = getattr(Exchange(Ring, adapter), operation)
        with pytest.raises(ArgumentError, match=r"got (timedelta64|ndarray) at tree\[0"):
            _ = call([leaf])
        return call([leaf.astype(np.complex128)[None]])[0]

    for result in simulate(2, program):
        factor = 2 if operation == "all_reduce" else 1
        assert np.array_equal(result[0], factor * leaf.astype(np.complex128))


@pytest.mark.parametrize("code", "?bhilqpBHILQPefdFD")
def test_arrays_of_every_dtype_that_pytorch_has(code):
    array = np.arange(2).astype(code)
    for result in simulate(2, lambda adapter: Exchange(Ring, adapter).shift(array)):
        assert result.dtype == array.dtype
        assert np.array_equal(result, array)


@dataclasses.dataclass
class Sample:
    x: Tensor
    name: str


@on_two_and_three_ranks
def test_custom_container_needs_a_placeholder(size: int) -> None:
    def program(adapter: Adapter, placeholder: Sample | None) -> Sample:
        exchange = Exchange(Ring, adapter)
        return exchange.broadcast(placeholder if exchange.rank else Sample(torch.ones(3), "a"), 0)

    expected = [Sample(torch.ones(3), "a")] * size
    assert_same(simulate(size, program, Sample(torch.empty(0), "")), expected)
    with pytest.raises(ExchangeError, match=r"sender's pytree is Sample.* Pass a placeholder"):
        simulate(size, program, None)


def test_broadcast_without_discovery_suggests_it_as_the_fix() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        _ = exchange.broadcast(None if exchange.rank else torch.ones(1), 0, shapes="same")

    with pytest.raises(ArgumentError, match=r"got None .* pass shapes='discover'"):
        simulate(2, program)


# ---- gather, scatter and reductions --------------------------------------------------------------


def check_round_trip(adapter: Adapter) -> None:
    """Collect uneven rows on one rank, compute there, and hand the results back."""
    exchange = Exchange(Ring, adapter)
    rank = exchange.rank
    root = exchange.size - 1
    xs = [
        torch.arange(2.0 * r, device=exchange.device).view(2, r) + r for r in range(exchange.size)
    ]
    xs = [x.requires_grad_() for x in xs]
    expected = torch.cat(xs, 1).cumsum(1).square().split(list(range(exchange.size)), 1)
    gradients = torch.autograd.grad([y.sum() for y in expected], xs)

    names = [f"{rank}.{i}" for i in range(rank)]
    gathered = exchange.gather({"x": xs[rank], "names": names, "rows": rank}, root, dim=-1)
    results = None
    sizes: Any = None
    assert (gathered is None) == (rank != root)
    if gathered is not None:
        columns: Any = gathered["x"]
        results = {"y": columns.cumsum(1).square(), "names": gathered["names"], "tag": "all"}
        sizes = gathered["rows"]
    own = exchange.scatter(results, root, dim=-1, sizes=sizes)
    assert_close(own["y"], expected[rank])
    assert (own["names"], own["tag"]) == (names, "all")
    own["y"].sum().backward()
    assert_close(xs[rank].grad, gradients[rank])


@on_every_size
def test_gather_and_scatter_with_uneven_sizes(size: int) -> None:
    simulate(size, check_round_trip)


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(2, 3)
def test_gather_and_scatter_on_real_ranks() -> None:
    check_round_trip(RawDDPAdapter())


@accelerator.ranks(2, 3)
def test_gather_and_scatter_on_the_accelerator() -> None:
    check_round_trip(RawDDPAdapter())


@on_every_size
def test_sequences_without_tensors_keep_their_rows(size: int) -> None:
    """``default_collate`` puts the strings of a batch into a tuple."""

    def rows(indices: Sequence[int]) -> list[Any]:
        return [
            torch.tensor(indices, dtype=torch.int64),
            tuple(f"{i}.png" for i in indices),
            {"labels": [None if i % 2 else "cat" for i in indices]},
            [[0] * i for i in indices],
            [{"box": (i, i), i: None} for i in indices],
        ]

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        batch = rows(range(4))
        own = exchange.scatter(None if exchange.rank else batch, 0)
        assert_same(own, rows(torch.arange(4).tensor_split(size)[exchange.rank].tolist()))
        assert_same(exchange.all_gather(own), batch)

    simulate(size, program)


def test_tuple_of_columns_is_a_container() -> None:
    def program(adapter: Adapter) -> object:
        exchange = Exchange(Ring, adapter)
        columns = (["a", "b"], [0, 1], (None, None))
        own = exchange.scatter(columns, 0)
        assert exchange.all_gather(own) == columns
        assert exchange.all_reduce(({"loss": 1.0}, [None, 2])) == ({"loss": 2.0}, [None, 4])
        return own

    assert simulate(2, program) == [(["a"], [0], (None, None)), (["b"], [1], (None, None))]


@pytest.mark.parametrize(
    ("tree", "operations"),
    [
        ([("q0", "q1"), ("d0", "d1")], ["gather", "scatter"]),
        ({"rows": [OrderedDict(id=0), OrderedDict(id=1)]}, ["gather", "scatter"]),
        ({"x": torch.ones(2), "ids": (0, 1)}, ["scatter"]),
    ],
)
def test_unclear_rows_are_rejected(tree: object, operations: list[str]) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(alone=True))
    for operation in operations:
        with pytest.raises(ArgumentError, match="cannot tell whether the items of"):
            getattr(exchange, operation)(tree, 0)


def zipped(items: Sequence[object]) -> tuple[Tensor, object]:
    """Return what ``zip(*samples)`` gives once the tensors have been stacked."""
    return torch.ones(len(items)), tuple(items)


UNCLEAR_BATCHES: dict[str, Callable[[range], object]] = {
    "numbers": lambda rows: {"x": torch.ones(len(rows)), "ids": tuple(rows)},
    "numbers without tensors": lambda rows: {"ids": tuple(rows)},
    "token lists": lambda rows: zipped([[i, i] for i in rows]),
    "dicts": lambda rows: zipped([{"id": i} for i in rows]),
    "pairs of strings": lambda rows: zipped([("q", "d") for _ in rows]),
    "optional strings": lambda rows: zipped(["a" if i else None for i in rows]),
    "collated pairs": lambda rows: default_collate([("q", "d") for _ in rows]),
    "collated dict": lambda rows: default_collate([("q", {"id": "d"}) for _ in rows]),
    "collated dicts": lambda rows: default_collate([[{"n": "a"}, {"n": "b"}] for _ in rows]),
    "collated lists": lambda rows: default_collate([("q", ["a", "b"], {}) for _ in rows]),
}


@pytest.mark.parametrize("rows", [1, 2, 3])
@pytest.mark.parametrize("case", UNCLEAR_BATCHES)
def test_unclear_batch_of_any_size_can_only_be_moved(case: str, rows: int) -> None:
    batch = UNCLEAR_BATCHES[case](range(rows))

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        with torch.no_grad():
            assert_same(exchange.shift(batch), batch)
            sent = None if exchange.rank else batch
            assert_same(exchange.broadcast(sent, 0), batch)
            assert_same(exchange.shift(sent, shapes="discover"), batch if exchange.rank else None)

    simulate(2, program)
    alone = Exchange(Ring, RawDDPAdapter(alone=True))
    for operation in ("all_gather", "gather", "scatter"):
        with pytest.raises(ArgumentError, match=r"at tree.* are samples or fields"):
            getattr(alone, operation)(batch, 0)


@pytest.mark.parametrize(
    ("unclear", "hint", "clear"),
    [
        ((0, 1), r"list\(ids\)", [0, 1]),
        (([1, 2], [3, 4]), r"list\(ids\)", [[1, 2], [3, 4]]),
        (([1, 2], [3, 4]), "columns, pass a dict", {"a": [1, 2], "b": [3, 4]}),
        (({"id": 0}, {"id": 1}), r"list\(ids\)", [{"id": 0}, {"id": 1}]),
        (deque([0, 1]), "plain list", [0, 1]),
        ([("p", "r"), ("q", "s")], r"\[\[pred, ref\], ", [["p", "r"], ["q", "s"]]),
        (
            [("p", "q"), {"id": ["r", "s"]}],
            "pass a dict",
            {"q": ("p", "q"), "d": {"id": ["r", "s"]}},
        ),
    ],
)
def test_fixes_for_unclear_rows(unclear: object, hint: str, clear: object) -> None:
    def program(adapter: Adapter, rows: object) -> object:
        exchange = Exchange(Ring, adapter)
        own = exchange.scatter({"x": torch.ones(2), "rows": rows}, 0)
        assert own["rows"] != rows
        return exchange.all_gather(own)["rows"]

    with pytest.raises(ArgumentError, match=rf"at tree\['rows'\] .*{hint}"):
        simulate(2, program, unclear)
    assert simulate(2, program, clear) == [clear] * 2


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("operation", ["all_gather", "gather", "scatter"])
def test_records_with_tensors_are_rejected(operation: str, count: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(alone=True))
    boxes = torch.ones(2, 4)
    records = [{"boxes": boxes}] * count
    pairs = [(boxes.numpy(), "cat")] * count
    for tree in (records, tuple(records), {"found": records}, (boxes, tuple(records)), pairs):
        with pytest.raises(
            ArgumentError, check=advises(r"samples or fields.*pass a dict.*\.tolist\(\)")
        ):
            getattr(exchange, operation)(tree, 0)


def test_fixes_for_records_with_tensors() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        x = torch.full((2, 4), exchange.rank)
        records = exchange.all_gather([{"boxes": x.tolist()}] * 3)
        assert records == [{"boxes": [[rank] * 4] * 2} for rank in (0, 0, 0, 1, 1, 1)]
        whole = exchange.all_gather(x)
        fields: list[Callable[[Tensor], object]] = [
            lambda x: {"query": {"ids": x}, "document": {"ids": -x}},
            lambda x: [x, -x],
            lambda x: [x, {"ids": x}],
            lambda x: ({"a": x}, {"b": x}),
        ]
        for make in fields:
            assert_same(exchange.all_gather(make(x)), make(whole))

    simulate(2, program)


@on_every_size
def test_arrays_arrive_as_arrays(size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        own = np.full(exchange.rank, exchange.rank, dtype=np.float32)[::-1]
        expected = np.repeat(np.arange(size, dtype=np.float32), range(size))
        assert_same(exchange.all_gather({"a": own}), {"a": expected})
        assert_same(exchange.all_gather(np.array(exchange.rank)), np.arange(size))
        assert_same(exchange.all_reduce(np.ones(2)), np.full(2, float(size)))
        assert_same(exchange.broadcast(None if exchange.rank else [expected], 0), [expected])
        assert_same(exchange.shift(expected), expected)

    simulate(size, program)


def test_tuple_of_none_alongside_a_tensor_is_rejected() -> None:
    exchange = Exchange(Ring, RawDDPAdapter(alone=True))
    with pytest.raises(ArgumentError, match=r"tuple at tree\[1\] are samples or fields"):
        exchange.scatter(zipped([None, None]), 0)


def test_outermost_tuple_holds_fields() -> None:
    def program(adapter: Adapter) -> object:
        exchange = Exchange(Ring, adapter)
        return exchange.all_gather((0.5, exchange.rank))

    assert simulate(2, program) == [([0.5, 0.5], [0, 1])] * 2
    with pytest.raises(ArgumentError, match="tuple at tree are samples or fields"):
        Exchange(Ring, RawDDPAdapter(alone=True)).scatter(({"id": 0}, {"id": 1}), 0)


def test_scatter_rejects_a_list_that_has_no_item_per_row() -> None:
    exchange = Exchange(Ring, RawDDPAdapter(alone=True))
    with pytest.raises(ArgumentError, match="2 items, but the tensors have 4 rows"):
        exchange.scatter({"x": torch.ones(4), "classes": ["cat", "dog"]}, 0)


def test_gather_and_scatter_along_a_mesh_axis() -> None:
    def program(adapter: Adapter) -> tuple[list[int] | None, list[int]]:
        exchange = Exchange(Mesh((2, 3), axes=("y", "x")), adapter)
        column = exchange.gather(torch.tensor([exchange.rank]), 1, axis="y")
        flipped = None if column is None else column.flip(0)
        own = exchange.scatter(flipped, 1, axis="y")
        return None if column is None else column.tolist(), own.tolist()

    assert simulate(6, program) == [
        (None, [3]), (None, [4]), (None, [5]), ([0, 3], [0]), ([1, 4], [1]), ([2, 5], [2]),
    ]  # fmt: skip


@on_every_size
def test_python_numbers_are_reduced_exactly(size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        rank = exchange.rank
        assert_same(exchange.all_reduce(3), 3 * size)
        assert_same(exchange.all_reduce(2**70 + 1), size * (2**70 + 1))
        assert_same(exchange.all_reduce(rank, "mean"), (size - 1) / 2)
        assert exchange.all_reduce(0.5 if rank else 0) == (size - 1) / 2
        assert_same(exchange.all_reduce(rank == 0, "max"), True)
        assert math.isnan(exchange.all_reduce(math.nan if rank == size - 1 else 1.0, "min"))
        tree = {"x": torch.tensor(5 - rank), "counts": [rank, (-rank,)]}
        smallest = {"x": torch.tensor(6 - size), "counts": [0, (1 - size,)]}
        assert_same(exchange.all_reduce(tree, "min"), smallest)
        assert exchange.all_gather(f"rank {rank}") == [f"rank {r}" for r in range(size)]

    simulate(size, program)


def test_lists_of_numbers_must_have_one_length_in_a_reduction() -> None:
    with pytest.raises(ExchangeMismatch, match=r"differ in length: \[1\] .* \[1, 1\]"):
        simulate(2, lambda adapter: Exchange(Ring, adapter).all_reduce([1] * (1 + adapter.rank)))


def test_ranks_compare_the_sizes_with_which_they_split_a_list() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        sizes = [1 + exchange.rank, 2 - exchange.rank]
        exchange.scatter(["a", "b", "c"], 0, sizes=sizes, shapes="same")

    with pytest.raises(ExchangeMismatch, match=r"sizes=\[1, 2\].*sizes=\[2, 1\]"):
        simulate(2, program)


def test_sizes_are_discovered_in_a_logarithmic_number_of_rounds() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        exchange.gather(torch.ones(exchange.rank % 3), 0)

    simulation = Simulation(27)
    simulation.run(program)
    peers = {destination for source, destination in simulation.traffic if source == 13}
    assert peers == {0, 12, 14, 10, 16, 4, 22}


# ---- mixed devices -------------------------------------------------------------------------------


def trained_optimizer(seed: int, device: torch.device) -> torch.optim.Adam:
    model = nn.Linear(2, 3).to(device)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1 * (1 + seed))
    for _ in range(1 + seed):
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, 1 + seed)
        optimizer.step()
    return optimizer


def check_swap_of_optimizer_state(adapter: Adapter) -> None:
    exchange = Exchange(Ring, adapter)
    optimizer = trained_optimizer(exchange.rank, exchange.device)
    expected = trained_optimizer((exchange.rank - 1) % exchange.size, exchange.device).state_dict()
    with torch.no_grad():
        assert_same(exchange.shift(optimizer.state_dict(), shapes="discover"), expected)
        assert_same(exchange.shift(optimizer.state_dict(), async_op=True).wait(), expected)
        optimizer.load_state_dict(exchange.shift(optimizer.state_dict()))
    assert_same(optimizer.state_dict(), expected)


@on_two_and_three_ranks
def test_optimizer_state_can_be_swapped(size: int) -> None:
    simulate(size, check_swap_of_optimizer_state)


@accelerator.ranks(2, 3)
def test_optimizer_state_can_be_swapped_on_the_accelerator() -> None:
    check_swap_of_optimizer_state(RawDDPAdapter())


@accelerator.ranks(2, 3)
def test_gradients_of_a_pytree_on_both_devices(world_size: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    devices = [exchange.device, torch.device("cpu")]
    operations: list[tuple[Callable[[list[Tensor]], list[Tensor]], int]] = [
        (exchange.shift, 1),
        (lambda xs: exchange.shift(xs, async_op=True).wait(), 1),
        (lambda xs: [*exchange.exchange(to_left=xs[1], to_right=xs[0])], 1),
        (exchange.all_gather, world_size),
        (exchange.all_reduce, world_size),
        (lambda xs: [*exchange.all_to_all(tuple(xs))], 1),
    ]
    for operation, factor in operations:
        xs = [torch.ones(world_size, device=device, requires_grad=True) for device in devices]
        with accelerator.host_syncs() as syncs:
            ys = operation(xs)
        assert syncs == []
        assert [y.device for y in ys] == devices
        exchange.join(2 * ys[0].sum() + 3 * ys[1].sum()).backward()
        assert_close(xs[0].grad, torch.full_like(xs[0], 2 * factor))
        assert_close(xs[1].grad, torch.full_like(xs[1], 3 * factor))


@accelerator.ranks(2)
def test_two_autograd_threads_take_turns(rank: int) -> None:
    """The CPU's thread waits for one gradient while the device's thread exchanges another."""
    exchange = Exchange(Ring, RawDDPAdapter())
    on_device = torch.ones(2, device=exchange.device, requires_grad=True)
    on_host = torch.ones(2, requires_grad=True)
    earlier = exchange.shift(on_device)
    later = exchange.shift(on_host, async_op=True).wait()
    store = dist.distributed_c10d._get_default_store()

    def wait_for_the_device_thread(_: object) -> None:
        while exchange._endpoint.communicator.busy_with is None:
            time.sleep(0.01)
        store.set("overlapping", "")

    def keep_rank_0_busy(_: Tensor) -> None:
        store.wait(["overlapping"])
        time.sleep(0.2)

    if rank == 0:
        assert later.grad_fn is not None
        wait, _ = later.grad_fn.next_functions[0]  # The other path leads to the handle's anchor.
        assert wait is not None
        nodes = [node for node, _ in wait.next_functions if node is not None]
        (start, *_) = (node for node in nodes if node.name() == "_StartBackward")
        start.register_prehook(wait_for_the_device_thread)
    else:
        earlier.register_hook(keep_rank_0_busy)
    exchange.join(2 * earlier.sum() + 3 * later.sum()).backward()
    assert_close(on_device.grad, torch.full_like(on_device, 2))
    assert_close(on_host.grad, torch.full_like(on_host, 3))


@pytest.mark.parametrize("operation", ["shift", "all_reduce"])
@accelerator.ranks(2)
def test_leaves_on_swapped_devices_raise(rank: int, operation: str) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    tree = [torch.ones(1), torch.ones(1, device=exchange.device)]
    with pytest.raises(ExchangeMismatch):
        _ = getattr(exchange, operation)(tree[::-1] if rank else tree)


@pytest.mark.parametrize("operation", ["all_gather", "all_to_all"])
def test_announced_sizes_are_bounded(operation: str) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        getattr(exchange, operation)(torch.ones(1).expand(2**50 if exchange.rank else 2))

    with pytest.raises(ExchangeError, match=r"announced need .* GiB"):
        simulate(2, program)
