"""The recipes in docs/adding_operations.md pass ``make lint`` when they're pasted in.

The linters get the modified files through stdin or as shadow files, so the clone isn't touched.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from textwrap import dedent, indent

import pytest

from tests.support.docs import ROOT

PAGE = (ROOT / "docs/adding_operations.md").read_text("utf-8")
BLOCKS = re.findall(r"^ *```py(?:thon)?\n(.*?)^ *```$", PAGE, re.MULTILINE | re.DOTALL)
RECIPES = [dedent(block) for block in BLOCKS]
IMPORT = re.compile(r"^(?:from|import) .*\n", re.MULTILINE)
# These recipes go after the given line. All others go at the end of their file.
ANCHORS = {
    "collectives/exchange.py": "    broadcast: Final = collective.broadcast\n",
    "tests/support/operations.py": "OPERATIONS: dict[str, Operation] = {\n",
}


def file_of(recipe: str) -> str:
    return recipe.splitlines()[0].removeprefix("# ")


def run(*command: str | Path, stdin: str | None = None) -> str:
    result = subprocess.run(
        [sys.executable, "-m", *command],
        input=stdin,
        cwd=ROOT,
        capture_output=True,
        encoding="utf-8",
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def ruff(*arguments: str, file: str, source: str) -> str:
    return run("ruff", *arguments, "--no-cache", "--stdin-filename", file, stdin=source)


def paste(recipe: str, source: str) -> str:
    """Add a recipe to its file's source as the page describes, and only fix the import order."""
    file = file_of(recipe)
    code = recipe.partition("\n")[2]
    if anchor := ANCHORS.get(file):
        assert source.count(anchor) == 1
        return source.replace(anchor, anchor + indent(code, "    "))
    future = "from __future__ import annotations\n"
    assert future in source
    source = source.replace(future, future + "".join(IMPORT.findall(code)))
    source += "\n\n" + IMPORT.sub("", code).lstrip()
    return ruff("check", "--select=I", "--fix", file=file, source=source)


@pytest.mark.parametrize("recipe", RECIPES, ids=file_of)
def test_recipe_passes_ruff(recipe: str) -> None:
    file = file_of(recipe)
    source = paste(recipe, (ROOT / file).read_text("utf-8"))
    ruff("check", file=file, source=source)
    ruff("format", "--diff", file=file, source=source)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_recipes_pass_mypy(tmp_path: Path) -> None:
    sources = {file: (ROOT / file).read_text("utf-8") for file in map(file_of, RECIPES)}
    for recipe in RECIPES:
        sources[file_of(recipe)] = paste(recipe, sources[file_of(recipe)])
    options: list[str | Path] = ["--strict", "--cache-dir", tmp_path / "cache"]
    for index, (file, source) in enumerate(sources.items()):
        shadow = tmp_path / f"{index}.py"
        shadow.write_text(source, "utf-8")
        options += ["--shadow-file", file, shadow]
    # Like make lint, we don't check the types in the tests' tables.
    run("mypy", *options, *(file for file in sources if file.startswith("collectives/")))
