"""What is written for people is true: CONTRIBUTING.md and docstrings."""

from __future__ import annotations

import doctest
import importlib
import pkgutil
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch

import collectives
from collectives import Exchange, testing
from collectives.operations import p2p
from collectives.testing import Simulation
from tests.operations.test_laws import SIZES, check
from tests.support import operations

ROOT = Path(__file__).parents[1]
MODULES = [
    importlib.import_module(info.name)
    for info in pkgutil.walk_packages(collectives.__path__, "collectives.")
    if not info.name.endswith(("__main__", "plugin", "rank_server"))
]


def code_blocks(name: str) -> list[str]:
    """Return the Python code of a document."""
    text = (ROOT / name).read_text()
    return re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("size", SIZES)
def test_an_operation_is_added_as_contributing_says(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    function, line, row = code_blocks("CONTRIBUTING.md")
    names = {**vars(p2p), "Exchange": Exchange, "p2p": ModuleType("p2p")}
    exec(f"from __future__ import annotations\n{function}", names)
    monkeypatch.setattr(Exchange, line.split()[0], names["neighbor_sum"], raising=False)
    added = eval(f"{{{row}}}", vars(operations))
    monkeypatch.setitem(operations.OPERATIONS, "neighbor_sum", added["neighbor_sum"])
    Simulation(size).run(check, "neighbor_sum")


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.__name__)
def test_the_examples_in_docstrings_are_right(module: ModuleType) -> None:
    names = {"torch": torch, **vars(collectives), **vars(testing)}
    assert doctest.testmod(module, extraglobs=names).failed == 0


def test_no_framework_is_imported() -> None:
    program = """
import sys, collectives, collectives.testing, adapters.fabric, adapters.lightning, adapters.raw_ddp
roots = {name.split(".")[0] for name in sys.modules}
assert not roots & {"lightning", "lightning_fabric", "pytorch_lightning", "pytest"}, roots
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)
