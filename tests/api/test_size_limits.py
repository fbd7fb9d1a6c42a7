"""Tries inputs at each size limit and just past it. The latter must leave the group usable."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, gather_samples
from collectives.errors import ArgumentError
from collectives.testing import simulate
from tests.support.docs import ROOT
from tests.support.operations import OPERATIONS
from tests.support.size_limits import (
    MAX_DEPTH,
    MAX_DIMS,
    MAX_GRADIENTS,
    MAX_MESSAGE_BYTES,
    MOVES,
    Call,
    on_three_ranks,
)

CALLS: dict[str, Call] = {
    **MOVES,
    "neighbor_all_reduce": lambda e, x: e.neighbor_all_reduce(x),
    "all_reduce": lambda e, x: e.all_reduce(x),
    "all_gather": lambda e, x: e.all_gather(x),
    "reduce_scatter": lambda e, x: e.reduce_scatter(x),
    "all_to_all": lambda e, x: e.all_to_all(x),
    "gather": lambda e, x: e.gather(x, 0),
    "scatter": lambda e, x: e.scatter(x, 0),
}
WRAPPERS: dict[str, Callable[[Any], Any]] = {
    "dict": lambda x: {"a": x},
    "list": lambda x: [x],
    "tuple": lambda x: (x, None),
}
TOO_DEEP = f"at most {MAX_DEPTH} levels"


def nest(leaf: Any, levels: int, kind: str = "dict") -> Any:
    for _ in range(levels):
        leaf = WRAPPERS[kind](leaf)
    return leaf


def cycle(kind: type) -> Any:
    """Return a container that contains itself twice, so that a full walk would never end."""
    if kind is list:
        items: list[Any] = []
        items += [items, items]
        return items
    fields: dict[str, Any] = {}
    fields.update(a=fields, b=fields)
    return fields


def assert_rejected(call: Call, argument: Any, match: str) -> None:
    """Only rank 0 makes the call, so anything that it sent would break the next one."""

    def program(adapter: Adapter) -> int:
        ring = Exchange(Ring, adapter)
        if ring.rank == 0:
            with pytest.raises(ArgumentError, match=match):
                call(ring, argument)
        return ring.all_reduce(1)

    assert simulate(3, program) == [3, 3, 3]


def test_the_table_has_the_tested_limits() -> None:
    page = (ROOT / "docs/limits.md").read_text("utf-8")
    table = page.partition("## Size limits")[2].partition("\n#")[0]
    assert re.findall(r"^\| [^|]+ \| (\d[^|]*) \|", table, re.MULTILINE) == [
        f"{MAX_DIMS}",
        f"{MAX_DEPTH}",
        f"{MAX_GRADIENTS:,}",
        f"{MAX_MESSAGE_BYTES >> 20} MiB",
    ]


# ---- levels --------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", CALLS)
def test_levels_around_a_tensor(name: str) -> None:
    call = CALLS[name]
    x = torch.arange(3.0)
    for result, bare in zip(
        on_three_ranks(call, nest(x, MAX_DEPTH)), on_three_ranks(call, x), strict=True
    ):
        if bare is not None:  # gather only has a result on one rank.
            torch.testing.assert_close(result, nest(bare, MAX_DEPTH))
    for tree in (nest(x, MAX_DEPTH + 1), cycle(dict), cycle(list)):
        assert_rejected(call, tree, TOO_DEEP)


@pytest.mark.parametrize("kind", WRAPPERS)
@pytest.mark.parametrize("name", ["shift", "shift, discovering", "broadcast"])
def test_levels_inside_a_python_value(name: str, kind: str) -> None:
    tree = {"rows": [nest(1, MAX_DEPTH - 2, kind)]}
    assert on_three_ranks(MOVES[name], tree) == [tree] * 3
    assert_rejected(MOVES[name], {"outer": tree}, TOO_DEEP)


def test_deep_rows_are_still_concatenated() -> None:
    rows = [nest(1, MAX_DEPTH - 1)]
    assert on_three_ranks(CALLS["all_gather"], rows) == [rows * 3] * 3


def gather_three(ring: Exchange, output: Any) -> Any:
    return gather_samples([output], ring, ids=range(3 * ring.rank, 3 * ring.rank + 3))


@pytest.mark.parametrize("levels", [MAX_DEPTH // 2 - 2, MAX_DEPTH // 2 - 1, MAX_DEPTH - 2])
@pytest.mark.parametrize("leaf", [1, [[1]], torch.ones(2)])
def test_deep_records_in_gather_samples(leaf: Any, levels: int) -> None:
    """Packing doubles the levels of a record, which mustn't count toward the limit."""
    record = nest(leaf, levels - 2 * isinstance(leaf, list))
    torch.testing.assert_close(on_three_ranks(gather_three, [record] * 3)[0], [record] * 9)


def test_deep_fields_in_gather_samples() -> None:
    result = on_three_ranks(gather_three, nest(torch.ones(3), MAX_DEPTH - 1))[0]
    torch.testing.assert_close(result, nest(torch.ones(9), MAX_DEPTH - 1))


@pytest.mark.parametrize(
    ("output", "ids", "match"),
    [
        (cycle(dict), [0], TOO_DEEP),
        (cycle(list), [0], TOO_DEEP),
        ([cycle(dict)], [0], TOO_DEEP),
        ([1], cycle(list), TOO_DEEP),
        (nest(torch.ones(1), MAX_DEPTH), [0], TOO_DEEP),
        ([nest(torch.ones(1), MAX_DEPTH - 1)], [0], TOO_DEEP),
        ([nest(1, MAX_DEPTH - 1, "list")], [0], TOO_DEEP),
        (torch.ones([1] * 70), [0], f"at most {MAX_DIMS} dimensions"),
        ([{"x": torch.ones([1] * 70)}], [0], f"at most {MAX_DIMS} dimensions"),
    ],
)
def test_gather_samples_reports_one_rank_on_all_ranks(output: Any, ids: Any, match: str) -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        outputs, own_ids = ([output], ids) if ring.rank == 1 else ([], [])
        with pytest.raises(ArgumentError, match=f"on rank 1, .*{match}"):
            gather_samples(outputs, ring, ids=own_ids)
        return gather_samples([[ring.rank]], ring, ids=[ring.rank])

    assert simulate(3, program) == [[0, 1, 2]] * 3


# ---- dimensions ----------------------------------------------------------------------------------


def with_dims(x: Tensor, count: int) -> Tensor:
    return x.view(*x.shape, *[1] * (count - x.ndim))


# Attention needs four dimensions, and a mean removes one before it sends anything.
@pytest.mark.parametrize("name", sorted(OPERATIONS.keys() - {"ring_attention", "global_mean"}))
def test_dimensions(name: str) -> None:
    call = OPERATIONS[name].call

    def program(adapter: Adapter, ndim: int) -> list[Any]:
        ring = Exchange(Ring, adapter)
        x = (ring.rank + torch.arange(12.0)).requires_grad_()
        y = call(ring, with_dims(x, ndim)).flatten()
        ring.join(y.square().sum()).backward()
        return [y, x.grad]

    torch.testing.assert_close(simulate(3, program, MAX_DIMS), simulate(3, program, 1))
    too_many = with_dims(torch.ones(12), MAX_DIMS + 1)
    assert_rejected(call, too_many, f"at most {MAX_DIMS} dimensions, got {MAX_DIMS + 1}")


@pytest.mark.parametrize("name", CALLS)
def test_dimensions_in_a_pytree(name: str) -> None:
    tree = {"x": torch.ones(3), "y": with_dims(torch.ones(3), 70)}
    assert_rejected(CALLS[name], tree, f"at most {MAX_DIMS} dimensions, got 70")


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_dimensions_in_compiled_code() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    gather = torch.compile(lambda x: ring.all_gather(2 * x), backend="eager")
    with pytest.raises(ArgumentError, match=f"at most {MAX_DIMS} dimensions, got 70"):
        _ = gather(torch.ones([1] * 70))
    assert gather(torch.ones(1)).tolist() == [2, 2]


# ---- tensors and values --------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_too_many_tensors(name: str) -> None:
    tensors = (torch.ones(3),) * (MAX_GRADIENTS + 1)
    assert_rejected(CALLS[name], tensors, f"at most {MAX_GRADIENTS} tensors")


@pytest.mark.slow
@pytest.mark.parametrize("case", ["at the limit", "no_grad", "integers"])
def test_many_tensors(case: str) -> None:
    def program(adapter: Adapter) -> bool:
        ring = Exchange(Ring, adapter)
        x = torch.full((1,), ring.rank, dtype=torch.int64 if case == "integers" else torch.float32)
        tensors = (x,) * (MAX_GRADIENTS + (case != "at the limit"))
        with torch.set_grad_enabled(case != "no_grad"):
            received = ring.shift(tensors, shapes="discover")
        return torch.cat(received).tolist() == [1 - ring.rank] * len(tensors)

    assert all(simulate(2, program))


@pytest.mark.slow
@pytest.mark.parametrize("name", [*MOVES, "scatter"])
def test_too_many_bytes_of_values(name: str) -> None:
    tree = {"x": torch.ones(3), "text": "x" * MAX_MESSAGE_BYTES}
    assert_rejected(CALLS[name], tree, f"limited to {MAX_MESSAGE_BYTES} bytes")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["all_gather", "gather"])
def test_too_many_bytes_of_values_after_gathering_the_sizes(name: str) -> None:
    def program(adapter: Adapter) -> int:
        ring = Exchange(Ring, adapter)
        with pytest.raises(ArgumentError, match=f"limited to {MAX_MESSAGE_BYTES} bytes"):
            _ = CALLS[name](ring, {"x": torch.ones(3), "text": "x" * MAX_MESSAGE_BYTES})
        return ring.all_reduce(1)

    assert simulate(3, program) == [3, 3, 3]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["broadcast", "scatter"])
def test_a_small_tensor_does_not_count_toward_the_limit(name):
    tree = {"x": torch.arange(3072.0), "text": "x" * (MAX_MESSAGE_BYTES - 1000)}
    chunks = tree["x"].chunk(3) if name == "scatter" else [tree["x"]] * 3
    for result, chunk in zip(on_three_ranks(CALLS[name], tree), chunks, strict=True):
        assert result["x"].equal(chunk)
        assert result["text"] == tree["text"]
