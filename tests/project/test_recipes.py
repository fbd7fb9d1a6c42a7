"""Runs the recipes for new operations as CONTRIBUTING.md prints them."""

from __future__ import annotations

import importlib
import re

import pytest
import torch

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, functional
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.docs import blocks
from tests.support.operations import Operation, example, reference, weights

NAMES = ["neighbor_sum", "inclusive_scan", "all_stack", "functional"]


def apply_recipes(monkeypatch: pytest.MonkeyPatch) -> dict[str, Operation]:
    """Add each block to the module that its first line names, and return the new test rows."""
    rows: dict[str, Operation] = {}
    for language, code in blocks("CONTRIBUTING.md"):
        if language != "python":
            continue
        path = code.splitlines()[0].removeprefix("# ")
        module = importlib.import_module(path.removesuffix(".py").replace("/", "."))
        namespace = dict(vars(module))
        if path == "tests/support/operations.py":
            rows = eval(f"{{{code}\n}}", namespace)
            continue
        exec(code, namespace)
        owner = Exchange if path == "collectives/exchange.py" else module
        for name in re.findall(r"^(?:def )?(\w+)(?:\(| = )", code, re.MULTILINE):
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
