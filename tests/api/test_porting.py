"""A call ported from ``torch.distributed``, NumPy or JAX is either right or reported.

``test_hints.py`` follows the hints in these errors and warnings.
"""

from __future__ import annotations

import linecache
import warnings
from collections.abc import Callable
from pathlib import Path
from types import CodeType, SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, distributed_sampler, functional
from collectives.errors import ArgumentError, TopologyError
from collectives.nn import ClipLoss, global_mean
from collectives.testing import simulate
from tests.support.mismatches import TABLE

SCRIPT = "train.py"
MODULE = "step.py"


def load(source: str, filename: str = SCRIPT, mode: str = "exec") -> CodeType:
    """Compile ``source`` and register its lines, as a notebook does for a cell."""
    linecache.cache[filename] = (len(source), None, source.splitlines(keepends=True), filename)
    return compile(source, filename, mode)


def warnings_from(source: str, size: int = 3) -> list[warnings.WarningMessage]:
    """Run ``source`` twice on every rank, both as a script and as the body of a function."""
    body = "".join(f" {line}\n" for line in source.splitlines())
    script = load(f"\n{source}\npass")
    function = load(f"def step(ring, x):\n{body}", MODULE)

    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        x = torch.ones(size)
        names: dict[str, Any] = {"__name__": "train", "ring": ring, "x": x}
        names["state"] = SimpleNamespace(x=x)
        names |= {"torch": torch, "dist": dist, "functional": functional}
        names |= {"all_reduce": functional.all_reduce, "global_mean": global_mean}
        names["line"] = Exchange(Ring(size, periodic=False), adapter)
        exec(function, names)
        for _ in range(2):
            exec(script, names)
            names["step"](ring, x)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        simulate(size, program)
    return caught


def check_warns_at_last_line(source: str, text: str) -> None:
    caught = warnings_from(source)
    last_line = source.count("\n") + 2
    # The script and the function each warn once.
    places = sorted((each.filename, each.lineno) for each in caught)
    assert places == [(MODULE, last_line), (SCRIPT, last_line)]
    assert all(text in str(each.message) for each in caught)


# ---- unused results ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "source",
    [
        "ring.all_reduce(x)",
        "ring.all_reduce(state.x.data, op=dist.ReduceOp.SUM)",
        "ring.all_reduce(x.detach().view(-1))",
        "ring.all_reduce([x][0], 'max' if ring.size else 'min')",
        "ring.all_reduce(*[x], **{'op': 'max'})",
        "ring.all_reduce(x, op='max' if ring.size < 0 else 'min')",
        "ring.all_reduce([each.data for each in [state.x]])",
        "ring.all_reduce({name: each for name, each in vars(state).items() if name})",
        "ring.all_reduce(x.to(ring.device))",
        "ring.all_reduce(x.float())",
        "ring.all_reduce(x.narrow(0, 0, 1))",
        "ring.all_reduce(list(vars(state).values()))",
        "model = torch.nn.Linear(1, 1)\nring.broadcast(model.state_dict(), 0)",
        "ring.exchange(to_left=None, to_right=x, async_op=True).wait()",
        "tensor = x\nring.all_reduce(tensor, str('sum'))",
        "state.tensor = x\nring.all_reduce(state.tensor)",
        "y = torch.zeros(1)\nring.all_reduce(y)",
        "for each in [x, x]:\n    ring.all_reduce(each)",
        "with torch.no_grad():\n    ring.all_reduce(x)",
        "all_reduce(x)",
        "functional.all_reduce(x, group=dict().get('dp'))",
        "functional.all_reduce(x, same_loss=True)",
        "ring.broadcast(x, 0)",
        "objects = [None]\nring.broadcast(objects, src=1)",
        "functional.broadcast(x, 2)",
        "ring.permute(x, [(0, 1)])",
        "functional.permute(x, [(2, 0)])",
        "ring.halo_exchange(x, {0: 'ring'}, mode='circular')",
        "functional.halo_exchange(x, 0)",
        "work = ring.all_reduce(x, async_op=True)\nwork.wait()",
        "functional.all_gather(x, async_op=True).wait()",
        "works = [ring.shift(x, async_op=True)]\nfor work in works:\n    work.wait()",
    ],
)
def test_unused_result_warns_once_at_its_line(source: str) -> None:
    check_warns_at_last_line(source, "the result is unused")


@pytest.mark.parametrize(
    "source",
    [
        "_ = ring.all_reduce(x)",
        "x.copy_(ring.all_reduce(x))",
        "ring.all_reduce(x).sum()",
        "[].extend(map(ring.all_reduce, [x]))",
        "(lambda: ring.all_reduce(x))()",
        "ring.all_reduce(torch.zeros(1))",
        "ring.all_reduce(torch.tensor(0).to(ring.device))",
        "functional.all_reduce(x.new_ones(1))",
        "ring.all_reduce(x.clone())",
        "ring.all_reduce(0)",
        "ring.all_reduce([torch.ones(1) * ring.rank])",
        "ring.all_reduce(torch.FloatTensor([0]))",
        "zeros = torch.zeros\nring.all_reduce(zeros(1).view(1))",
        "work = ring.all_reduce(0, async_op=True)\nwork.wait()",
        "ring.all_reduce(0, async_op=True).wait()",
        "work = line.exchange(to_left=None, to_right=x, async_op=True)\n"
        "if ring.rank:\n    y = work.wait()\nelse:\n    work.wait()",
        "ring.all_reduce(torch.zeros(1), async_op=True).wait()",
        "y = ring.all_reduce(x)\nglobal_mean(y)",
        "if ring.rank == 1:\n    ring.broadcast(x, 1)\nelse:\n    y = ring.broadcast(x, 1)",
        "if ring.rank:\n    y = ring.permute(x, [(0, 1)])\nelse:\n    ring.permute(x, [(0, 1)])",
        "work = ring.permute(x, [(0, 1)], async_op=True)\n"
        "if ring.rank == 1:\n    y = work.wait()\nelse:\n    work.wait()",
        "work = ring.all_reduce(x, async_op=True)\ny = work.wait()\nwork.wait()",
        "out = torch.empty(5)\nring.halo_exchange(x, {0: 'ring'}, mode='circular', out=out)",
    ],
)
def test_no_warning_if_no_result_is_lost(source: str) -> None:
    assert warnings_from(source) == []


def single_process_names() -> dict[str, Any]:
    ring = Exchange(Ring, RawDDPAdapter(device="cpu"))
    return {"__name__": "project.train", "ring": ring, "x": torch.ones(1)}


def test_no_warning_if_a_notebook_displays_the_result(capsys: pytest.CaptureFixture[str]) -> None:
    exec(load("ring.all_reduce(x)\n", mode="single"), single_process_names())
    assert capsys.readouterr().out == "tensor([1.])\n"


def test_no_warning_after_a_fixed_module_is_reloaded(tmp_path: Path) -> None:
    path = tmp_path / "step.py"

    def run(source: str) -> None:
        path.write_text(source)
        exec(compile(source, path, "exec"), single_process_names())

    with pytest.warns(UserWarning, match="the result is unused"):
        run("ring.all_reduce(x)\npass")
    run("x = ring.all_reduce(x)\npass")  # The tests turn warnings into errors.


def test_no_warning_without_the_source() -> None:
    exec(compile("ring.all_reduce(x)\npass", "<string>", "exec"), single_process_names())


@pytest.mark.parametrize("source", ["ring.all_reduce(x)\npass", "y = ring.all_to_all([x, x])"])
@pytest.mark.parametrize(("module", "count"), [(r"project\.train", 0), (r"project\.other", 1)])
def test_warnings_can_be_filtered_by_module(source: str, module: str, count: int) -> None:
    code = load(source)

    def program(adapter: Adapter) -> None:
        names = {"__name__": "project.train", "ring": Exchange(Ring, adapter), "x": torch.ones(2)}
        exec(code, names)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        warnings.filterwarnings("ignore", module=module)
        simulate(2, program)
    assert len(caught) == count


@pytest.mark.parametrize(
    "source", ["ring.permute(x, [(2, 3)])", "ring.permute(x, [(2, 3)], async_op=True).wait()"]
)
def test_any_destination_warns(source: str) -> None:
    assert len(warnings_from(source, size=6)) == 2


@pytest.mark.parametrize(
    "source",
    [
        "ring.all_reduce(x)",
        "ring.shift(x, async_op=True).wait()",
        "ring.permute(x, [(0, 1), (1, 2), (2, 3), (3, 4), (4, 0)])",
    ],
)
@pytest.mark.slow
@pytest.mark.ranks(5)
def test_only_a_few_ranks_warn(rank: int, source: str) -> None:
    names = {"__name__": "train", "ring": Exchange(Ring, RawDDPAdapter()), "x": torch.ones(1)}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        exec(load(f"{source}\npass"), names)
    assert len(caught) == [1, 1, 0, 1, 1][rank]


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_checks_do_not_break_the_graph(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())

    @torch.compile(fullgraph=True, backend="aot_eager")
    def step(x: Tensor) -> Tensor:
        x = ring.all_reduce(ring.broadcast(x, 1, shapes="same")) / ring.world_size
        x = ring.halo_exchange(x, {0: "ring"}, mode="circular")[1:-1]
        assert not hasattr(ring, "to")
        return torch.cat(ring.reduce_scatter([x, ring.permute(x, [(0, 1)])], axis=0))

    assert step(torch.full((2,), float(rank))).tolist() == [2, 1]


# ---- lists with one tensor per rank --------------------------------------------------------------


@pytest.mark.parametrize("call", ["all_to_all({})", "reduce_scatter({})", "scatter({}, 2)"])
def test_list_with_one_tensor_per_rank_warns(call: str) -> None:
    check_warns_at_last_line("y = ring." + call.format("[x, x, x]"), "pass a tuple")
    for argument in ("(x, x, x)", "[x, x]", "[(x, x), x]", "[(x, x), x, x]"):
        assert warnings_from("y = ring." + call.format(argument)) == []


# ---- arguments -----------------------------------------------------------------------------------


TAKE_A_DIM: dict[str, Callable[..., Any]] = {
    "all_gather": lambda grid, x, axis: grid.all_gather(x, axis=axis),
    "gather": lambda grid, x, axis: grid.gather(x, 0, axis=axis),
    "scatter": lambda grid, x, axis: grid.scatter(x, 0, axis=axis),
    "reduce_scatter": lambda grid, x, axis: grid.reduce_scatter(x, axis=axis),
    "all_to_all": lambda grid, x, axis: grid.all_to_all(x, axis=axis),
    "global_mean": lambda grid, x, axis: global_mean(x, grid, axis=axis),
}


@pytest.mark.parametrize("name", TAKE_A_DIM)
def test_axis_number_is_rejected_if_it_could_mean_a_dim(name: str) -> None:
    call = TAKE_A_DIM[name]

    def program(adapter: Adapter) -> None:
        x = torch.ones(2, 2)
        named = Exchange(Mesh((1, 2), axes=("dp", "tp")), adapter)
        for axis in (0, 1, -1):
            with pytest.raises(TopologyError, match=rf"{name}: .*\('dp', 'tp'\), got {axis}.* dim"):
                call(named, x, axis)
        for other in ((1,), np.int64(1)):
            with pytest.raises(TopologyError, match=r"got 1.* dim"):
                call(named, x, other)
        with pytest.raises(TopologyError, match=r"\('ring',\), got 1.* dim"):
            call(Exchange(Ring, adapter), x, 1)
        expected = call(named, x, "tp")
        torch.testing.assert_close(call(Exchange(Mesh((1, 2)), adapter), x, 1), expected)
        torch.testing.assert_close(call(Exchange(Ring, adapter), x, 0), expected)

    simulate(2, program)


def test_axis_number_works_for_a_loss() -> None:
    def program(adapter: Adapter) -> None:
        grid = Exchange(Mesh((1, 2), axes=("tp", "dp")), adapter)
        x = torch.eye(4).chunk(2)[grid.rank]
        assert ClipLoss(grid, axis=1)(x, x, 2.0) == ClipLoss(grid, axis="dp")(x, x, 2.0)

    simulate(2, program)


def test_output_argument_is_rejected() -> None:
    ring: Any = Exchange(Ring, RawDDPAdapter(device="cpu"))
    x = torch.ones(1)
    for call in (ring.all_gather, ring.reduce_scatter, ring.all_to_all):
        with pytest.raises(ArgumentError, match="The result is returned"):
            call(torch.empty(1), x)


def test_functional_gather_into_a_list_shows_the_replacement() -> None:
    gather: Any = functional.all_gather
    with pytest.raises(ArgumentError, match=r"got a tensor.* all_gather\(x\[None\]\)\.unbind"):
        gather([torch.empty(1)], torch.ones(1))


@pytest.mark.parametrize("name", sorted(row for row in TABLE if hasattr(Exchange, row)))
def test_group_keyword_points_to_the_adapter(name: str) -> None:
    ring = Exchange(Ring, RawDDPAdapter(device="cpu"))
    with pytest.raises(TypeError, match=r"argument 'group'.* gets its group from the adapter"):
        getattr(ring, name)(group=None)


def test_only_rejected_keywords_are_explained() -> None:
    gather: Any = functional.all_gather
    with pytest.raises(TypeError, match=r"argument 'sync_grads'.* pass x\[None\] to stack\.$"):
        gather(torch.ones(1), sync_grads=True, group=None)
    with pytest.raises(TypeError, match=r"argument 'typo'$"):
        gather(torch.ones(1), typo=True, group=None)


def test_fill_is_rejected_only_on_a_periodic_axis() -> None:
    def program(adapter: Adapter) -> list[float]:
        grid = Exchange(Mesh((2, 1), axes=("y", "x"), periodic=(True, False)), adapter)
        x = torch.ones(1)
        with pytest.raises(ArgumentError, match="shift: fill=-100 is never used"):
            grid.shift(x, axis="y", fill=-100)
        with pytest.raises(ArgumentError, match="exchange: fill=-100 is never used"):
            grid.exchange(to_left=x, to_right=x, axis="y", fill=-100)
        return [grid.shift(x, axis="x", fill=-100).item(), grid.shift(x, axis="y", fill=0.0).item()]

    assert simulate(2, program) == [[-100, 1]] * 2


def test_sampler_requires_replicate() -> None:
    def program(adapter: Adapter) -> None:
        with pytest.raises(ArgumentError, match=r"replicate= is required.*replicate=\(\).*'ring'"):
            distributed_sampler(range(6), Exchange(Ring, adapter))

    simulate(3, program)


def test_receiver_must_know_what_to_expect() -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        assert ring.permute(None, [(0, 1), (1, 0)]) is None  # An optional value that's missing.
        if ring.rank == 0:
            return ring.permute(torch.ones(1), [(0, 1)])
        with pytest.raises(ArgumentError, match=r"permute.*like=.*shapes='discover'"):
            ring.permute(None, [(0, 1)])
        return ring.permute(None, [(0, 1)], like=torch.empty(1))

    assert simulate(2, program) == [0, 1]


def test_halo_with_a_bare_dim_shows_the_mapping() -> None:
    ring: Any = Exchange(Ring, RawDDPAdapter(device="cpu"))
    with pytest.raises(ArgumentError, match=r"pass \{-1: 'ring'\}"):
        ring.halo_exchange(torch.ones(2, 2), -1)


# ---- attributes ----------------------------------------------------------------------------------


def test_world_size() -> None:
    assert simulate(3, lambda adapter: Exchange(Ring, adapter).world_size) == [3, 3, 3]


@pytest.mark.parametrize("name", ["send", "recv", "isend", "irecv", "barrier"])
def test_omitted_operation_says_what_to_write(name: str) -> None:
    replacement = "all_reduce" if name == "barrier" else "permute"
    for owner in (Exchange(Ring, RawDDPAdapter()), functional):
        with pytest.raises(AttributeError, match=f"has no {name}.*{replacement}"):
            getattr(owner, name)
        assert name not in dir(owner)
        with pytest.raises(AttributeError, match="has no attribute 'typo'"):
            _ = owner.typo  # type: ignore[union-attr]


def test_attribute_error_inside_a_property_is_not_hidden() -> None:
    class Broken(Adapter):
        def context(self) -> Any:
            raise AttributeError("a bug in the adapter")

    with pytest.raises(AttributeError, match="a bug in the adapter"):
        _ = Exchange(Ring, Broken()).rank
