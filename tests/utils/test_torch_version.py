"""Removes private names from PyTorch, and expects an error that names both versions."""

from __future__ import annotations

import ast
import inspect
import re
import subprocess
import sys
import weakref
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from collectives import Adapter, Exchange, Ring, rank_local
from collectives._utils import torch_internals as internals
from collectives._utils.torch_internals import checkpoints, fsdp2, private_groups
from collectives._utils.torch_version import missing_name_error
from collectives.nn import ring_attention
from collectives.parallel import torch_internals as parallel_internals
from collectives.testing import simulate
from tests.support.docs import ROOT
from tests.support.fake_world import fake_world

VERSIONS = rf"supports torch 2\.13 to [\d.]+, and torch {re.escape(torch.__version__)} is missing"

# Private attributes that don't need a check, because they're optional or don't belong to PyTorch.
UNCHECKED = {
    "_getframe",  # Python
    "_group",  # Ours
    "_finished",  # torchdata
    "_iterator",
    "_remove_flight_recorder_hook",  # Only in recent versions
}


def is_reported(name: str) -> Any:
    return pytest.raises(ImportError, match=f"{VERSIONS}.*{name}")


def test_the_message_has_the_tested_versions() -> None:
    page = (ROOT / "docs/platforms.md").read_text("utf-8")
    (row,) = re.findall(r"^\| torch \|.*", page, re.MULTILINE)
    minors = sorted(map(int, re.findall(r"\b2\.(\d+)", row)))
    assert f"2.{minors[0]} to 2.{minors[-1]}," in str(missing_name_error(AttributeError()))


@pytest.mark.parametrize(
    "module", [internals, checkpoints, fsdp2, private_groups, parallel_internals]
)
def test_every_private_attribute_is_checked(module: ModuleType) -> None:
    """Module-level code is covered by the import, and a decorated function by its decorator."""
    tree = ast.parse(inspect.getsource(module))
    checked = set(UNCHECKED)
    for source in (inspect.getsource(internals), inspect.getsource(module)):
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "require":
                checked.update(re.findall(r"\w+", ast.unparse(node).replace("\\n", " ")))

    def private_attributes(node: ast.AST) -> set[str]:
        if isinstance(node, ast.FunctionDef) and re.search(
            "_missing_name|missing_name_", ast.unparse(node)
        ):
            return set()
        found = set().union(*map(private_attributes, ast.iter_child_nodes(node)))
        if isinstance(node, ast.Attribute) and re.match("_[^_]", node.attr):
            found.add(node.attr)
        return found

    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    # new_private_group is the only caller of this function, and it has the decorator.
    functions = [node for node in functions if node.name != "_unregister_group"]
    assert set().union(*map(private_attributes, functions)) <= checked


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "package"),
    [
        ("torch._C._current_graph_task_id", "collectives"),
        ("torch._C._DisableFuncTorch", "collectives"),
        ("torch.utils.checkpoint.CheckpointFunction", "collectives"),
        ("torch._C._set_conj", "collectives.parallel"),
        ("torch._C._is_alias_of", "collectives.parallel"),
    ],
)
def test_a_name_that_every_step_needs_is_reported_by_the_import(name: str, package: str) -> None:
    script = f"import torch.utils.checkpoint; del {name}; import collectives; print('imported')"
    command = [sys.executable, "-c", f"{script}; import collectives.parallel"]
    result = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=200, check=False
    )
    attribute = name.rpartition(".")[2]
    assert re.match(f"ImportError: .*{VERSIONS}.*{attribute}", result.stderr.splitlines()[-1])
    assert ("imported" in result.stdout) == (package != "collectives")


def mark(adapter: Adapter) -> Any:
    return rank_local(nn.Linear(1, 1), Exchange(Ring, adapter), "*", samples="own")


def test_a_renamed_method_of_the_scaler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(torch.GradScaler, "_unscale_grads_")
    simulate(2, mark)
    with is_reported("_unscale_grads_"):
        simulate(2, lambda adapter: mark(adapter).sync_scaler(torch.GradScaler("cpu")))


def test_a_renamed_ignore_list_of_ddp(monkeypatch: pytest.MonkeyPatch) -> None:
    def setter(module: Any, names: list[str]) -> None:
        module.renamed = names

    name = "_set_params_and_buffers_to_ignore_for_model"
    monkeypatch.setattr(DistributedDataParallel, name, staticmethod(setter))
    with is_reported("_ddp_params_and_buffers_to_ignore"):
        simulate(2, mark)


def test_a_missing_kernel_only_stops_attention(monkeypatch: pytest.MonkeyPatch) -> None:
    name = "_scaled_dot_product_flash_attention_for_cpu"
    namespace: Any = type(torch.ops.aten)
    lookup = namespace.__getattr__
    getattr(torch.ops.aten, name)  # Cache it, so that there's something to delete.
    monkeypatch.delattr(torch.ops.aten, name)
    monkeypatch.setattr(
        namespace, "__getattr__", lambda ops, x: lookup(ops, f"{x}_gone" if x == name else x)
    )
    assert simulate(2, lambda adapter: Exchange(Ring, adapter).all_reduce(1)) == [2, 2]
    x = torch.ones(1, 1, 2, 8)
    with is_reported(name):
        simulate(2, lambda adapter: ring_attention(x, x, x, Exchange(Ring, adapter)))


@pytest.mark.parametrize(
    ("name", "function"),
    [
        ("_use_python_reducer", internals.uses_ddp_reducer),
        ("_join_config", internals.allows_uneven_inputs),
    ],
)
def test_a_missing_attribute_of_ddp(name: str, function: Callable[[Any], object]) -> None:
    with fake_world(rank=0, size=2):
        ddp = DistributedDataParallel(nn.Linear(1, 1), init_sync=False)
        delattr(ddp, name)
        with is_reported(name):
            function(ddp)


@pytest.mark.parametrize("name", ["_post_forward_indices", "RegisterPostBackwardFunction"])
def test_a_missing_name_of_fsdp2(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    table = "torch.distributed._composable_state._module_state_mapping"
    monkeypatch.setattr(table, weakref.WeakKeyDictionary())  # Hide the layer from other tests.
    with fake_world(rank=0, size=2):
        _layer = fully_shard(nn.Linear(2, 2), mesh=init_device_mesh("cpu", (2,)))
        [unit] = fsdp2.fsdp2_units()
        owner = unit._group if hasattr(unit._group, name) else inspect.getmodule(type(unit._group))
        monkeypatch.delattr(owner, name)
        with is_reported(name):
            fsdp2.fsdp2_units()
