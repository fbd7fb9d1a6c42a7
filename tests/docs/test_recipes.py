"""Runs the recipes in docs/adding_operations.md and the example test in CONTRIBUTING.md."""

from __future__ import annotations

import importlib
import re
from typing import Any

import pytest
import torch

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, functional
from collectives._operations.collective_call import CollectiveCall
from collectives._operations.primitives import Leaves, Primitives, WaitFn, specs_of
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.docs import ROOT, load_function
from tests.support.operations import Operation, example, reference, weights

NAMES = ["neighbor_sum", "inclusive_scan", "all_stack", "functional"]
# The recipes can't run on their own, so they're marked "py". run_page only runs "python" blocks.
RECIPE = re.compile(r"^```py\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def apply_recipes(monkeypatch: pytest.MonkeyPatch) -> dict[str, Operation]:
    """Add each recipe to the module named on its first line, and return the new test rows."""
    rows: dict[str, Operation] = {}
    for code in RECIPE.findall((ROOT / "docs/adding_operations.md").read_text("utf-8")):
        path = code.splitlines()[0].removeprefix("# ")
        module = importlib.import_module(path.removesuffix(".py").replace("/", "."))
        namespace = dict(vars(module))
        if path == "tests/support/operations.py":
            rows = eval(f"{{{code}\n}}", namespace)
            continue
        exec(code, namespace)
        owner = Exchange if path == "collectives/exchange.py" else module
        for name in re.findall(r"^(?:def )?(\w+)(?:[(\[]|: Final = )", code, re.MULTILINE):
            monkeypatch.setattr(owner, name, namespace[name], raising=False)
    function = vars(functional)["all_stack"]
    rows["functional"] = rows["all_stack"]._replace(call=lambda _, x: function(x))
    return rows


def check(adapter: Adapter, operation: Operation) -> None:
    ring = Exchange(Ring, adapter)
    _, results, gradients = reference(operation, ring.size)
    x = example(ring.rank, ring.size).to(ring.device).requires_grad_()
    y = operation.call(ring, x)
    ring.join((weights(y).to(ring.device) * y).sum()).backward()
    expected = (results[ring.rank], gradients[ring.rank])
    torch.testing.assert_close((y, x.grad), expected, atol=1e-12, rtol=1e-12, check_device=False)


@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("name", NAMES)
def test_values_and_gradients(name: str, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    simulate(size, check, apply_recipes(monkeypatch)[name])


@pytest.mark.parametrize("name", NAMES)
def test_without_a_group(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    check(RawDDPAdapter(device="cpu"), apply_recipes(monkeypatch)[name])


@pytest.mark.parametrize("name", ["neighbor_sum", "inclusive_scan", "all_stack"])
def test_dry_run_on_a_single_rank(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    operation = apply_recipes(monkeypatch)[name]

    def program(adapter: Adapter, rank: int) -> None:
        if adapter.rank == rank:
            assert operation.call(Exchange(Ring, adapter), torch.ones(2, device="meta")).is_meta

    for rank in range(3):
        simulate(3, program, rank)


@pytest.mark.slow
@accelerator.ranks(3)
def test_on_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    for operation in apply_recipes(monkeypatch).values():
        check(RawDDPAdapter(), operation)


def test_mesh_axis_and_pytree(monkeypatch: pytest.MonkeyPatch) -> None:
    apply_recipes(monkeypatch)
    methods = vars(Exchange)

    def program(adapter: Adapter) -> list[object]:
        mesh = Exchange(Mesh((3, 2), axes=("y", "x")), adapter)
        x = torch.tensor(mesh.rank)
        image = torch.ones(2, 4, 5, 6).to(memory_format=torch.channels_last)
        stacked = methods["all_stack"](mesh, {"rank": x, "image": image}, axis="y")
        return [
            methods["neighbor_sum"](mesh, x, axis="y").item(),
            methods["inclusive_scan"](mesh, x, axis="y").item(),
            stacked["rank"].tolist(),
            stacked["image"].shape,
        ]

    assert simulate(6, program)[3] == [1 + 5, 1 + 3, [1, 3, 5], (3, 2, 4, 5, 6)]


def prefix_sum(exchange: Exchange, x: torch.Tensor) -> Any:
    """A collective whose first rank only sends, written as ``collective_call.py`` suggests."""

    def algorithm(primitives: Primitives, leaves: Leaves) -> WaitFn[Leaves]:
        later = range(primitives.position + 1, primitives.size)
        earlier = range(primitives.position)
        expected = [specs_of(leaves)] * len(earlier)
        chunks = primitives.send(later, [leaves] * len(later), earlier, expected)
        return lambda: [torch.stack(terms).sum(0) for terms in zip(leaves, *chunks(), strict=True)]

    call = CollectiveCall(exchange, "prefix_sum", x, None)
    call.check_only_tensors()
    call.expect_backward()
    return call.result(algorithm, values=call.values)


@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize("is_collective", [False, True])
def test_prefix_sum_with_a_frozen_first_rank(
    is_collective: bool, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    scan = prefix_sum if is_collective else apply_recipes(monkeypatch)["inclusive_scan"].call

    def make_input(rank: int) -> torch.Tensor:
        return torch.tensor([1.0 + rank], requires_grad=rank > 0)

    def program(adapter: Adapter) -> torch.Tensor | None:
        ring = Exchange(Ring, adapter)
        x = make_input(ring.rank)
        ring.join(scan(ring, x).square().sum()).backward()
        return x.grad

    inputs = [make_input(rank) for rank in range(size)]
    torch.cat(inputs).cumsum(0).square().sum().backward()
    assert simulate(size, program) == [x.grad for x in inputs]


def test_checklist_names_every_test_that_enumerates_the_methods() -> None:
    """A new method fails these tests until it's added to their tables."""
    page = (ROOT / "docs/adding_operations.md").read_text("utf-8")
    enumerates = re.compile(r"\b(getmembers|dir)\(exchange\b", re.IGNORECASE)
    files = {
        path.relative_to(ROOT / "tests").as_posix()
        for path in ROOT.glob("tests/**/*.py")
        if enumerates.search(path.read_text("utf-8"))
    }
    assert files
    tables = {"operations/test_mismatches.py": "support/mismatches.py"}
    assert [file for file in files if f"| `{tables.get(file, file)}` |" not in page] == []


def test_example_in_contributing() -> None:
    load_function("CONTRIBUTING.md", "test_shift_sends_gradients_back")()
