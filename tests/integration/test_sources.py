"""Rules for all modules of the library that the linters cannot express."""

from __future__ import annotations

import ast
import subprocess
import sys

from tests.support.docs import ROOT

SOURCES = [*ROOT.glob("collectives/**/*.py"), *ROOT.glob("adapters/**/*.py")]


def test_no_framework_is_imported() -> None:
    program = """
import sys, collectives.nn, collectives.parallel, collectives.testing
import adapters.fabric, adapters.lightning, adapters.raw_ddp
roots = {name.split(".")[0] for name in sys.modules}
assert not roots & {"lightning", "lightning_fabric", "pytorch_lightning", "pytest"}, roots
assert not roots & {"accelerate", "transformers", "trl"}, roots
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


def test_private_modules_have_docstrings_too() -> None:
    """Ruff asks for docstrings only in modules whose path has no leading underscore."""
    undocumented = []
    for path in SOURCES:
        tree = ast.parse(path.read_text("utf-8"))
        if not ast.get_docstring(tree):
            undocumented.append(str(path))
        for node in tree.body:
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                is_exempt = node.name.startswith("_") or node.decorator_list  # Such as an overload.
                if not is_exempt and not ast.get_docstring(node):
                    undocumented.append(f"{path}:{node.lineno}")
    assert undocumented == []
