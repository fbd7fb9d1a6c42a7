"""Lint rules that ruff and import-linter cannot express. ``make lint`` runs this script.

1. The core and ``parallel`` may only use private PyTorch APIs in their ``torch_internals``.
2. Tests can't import other test modules or benchmarks. Benchmarks can't import from ``tests``,
   except for the emulated nodes, the CUDA emulator and the simulated NCCL.
3. Only ``collectives/_utils/reporting.py`` may add ``(rank 0 of 2)`` to a message.
4. Adapters can't use private members of the library's objects.
5. ``parallel`` may only import the core's private modules in ``_core.py`` and ``hf_trainer.py``.
6. If a class is in ``_engine``, ``_network`` or ``adapters``, only its own file can set its
   attributes or modify the containers in them.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

PARALLEL = Path("collectives/parallel")
TORCH_INTERNALS = Path("collectives/_utils/torch_internals")
PARALLEL_TORCH_INTERNALS = PARALLEL / "torch_internals.py"
REPORTING = Path("collectives/_utils/reporting.py")
EMULATORS = [
    ["tests", "support", name] for name in ("hosts", "cuda_emulator", "simulated_nccl", "echo")
]
# These files connect parallel to the core, so they're allowed to use the core's private names.
BRIDGES = (PARALLEL / "_core.py", PARALLEL / "hf_trainer.py")
# Matches "(rank 0 of 2)" in an f-string, once its replacement fields are reduced to {}.
RANK_IN_MESSAGE = re.compile(r"\(rank \{\} of ")
OWNING_PACKAGES = ("collectives/_engine", "collectives/_network", "adapters")
# These objects and tensor attributes aren't from those packages, but happen to use the same names.
OTHER_STATE = re.compile(
    r"(self|ctx|batches|ddp|loader|options|progress\.total|scheduler|simulated_rank|uncollated)"
    r"\.\w+|.*\.(data|grad|__\w+__)"
)
MUTATING_METHODS = frozenset(
    {
        "add",
        "append",
        "appendleft",
        "clear",
        "discard",
        "extend",
        "insert",
        "pop",
        "popitem",
        "popleft",
        "remove",
        "setdefault",
        "sort",
        "update",
    }
)
# Standard library names that are public even though they start with an underscore.
STANDARD_NAMES = frozenset(
    {
        "_asdict",
        "_current_frames",
        "_exit",
        "_fields",
        "_getframe",
        "_is_gil_enabled",
        "_make",
        "_replace",
    }
)
# This comment marks a line that uses a private attribute from a package other than PyTorch.
OTHER_PACKAGE = re.compile(
    r"# private (Lightning|transformers|TRL|accelerate|libc|multiprocessing) API"
)


def parse(*directories: str) -> dict[Path, ast.Module]:
    """Return the syntax tree of every Python file in the given directories."""
    paths = sorted(path for directory in directories for path in Path(directory).rglob("*.py"))
    return {path: ast.parse(path.read_text(encoding="utf-8")) for path in paths}


def is_private(name: str) -> bool:
    """Return whether ``name`` is private by convention. Dunder names are public."""
    return name.startswith("_") and not name.endswith("__")


def imports(path: Path, tree: ast.Module) -> Iterator[tuple[int, list[str]]]:
    """Yield each import in a module, as its line number and its absolute name split on dots."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = []
            if isinstance(node, ast.ImportFrom):
                prefix += path.parts[: -node.level] if node.level else []
                prefix += node.module.split(".") if node.module else []
            for alias in node.names:
                yield node.lineno, [*prefix, *alias.name.split(".")]


def defined_names(tree: ast.Module) -> Iterator[str]:
    """Yield the functions, classes, variables and instance attributes that a module defines."""
    for node in ast.walk(tree):
        match node:
            case (
                ast.FunctionDef(name=name)
                | ast.ClassDef(name=name)
                | ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store())
            ):
                yield name


def attributes(tree: ast.Module) -> Iterator[tuple[ast.expr, ast.expr, str]]:
    """Yield ``(expression, object, name)`` for each attribute access in a module."""
    for node in ast.walk(tree):
        match node:
            case (
                ast.Attribute(value=owner, attr=name)
                | ast.Call(
                    func=ast.Name(id="getattr" | "hasattr" | "setattr"),
                    args=[owner, ast.Constant(value=str(name)), *_],
                )
            ):
                yield node, owner, name


def private_attributes(path: Path, tree: ast.Module) -> Iterator[tuple[ast.expr, ast.expr, str]]:
    """Like :func:`attributes`, but only yield private ones that aren't exempted by a comment."""
    lines = path.read_text(encoding="utf-8").splitlines()
    for node, owner, name in attributes(tree):
        if is_private(name) and not OTHER_PACKAGE.search(lines[node.lineno - 1]):
            yield node, owner, name


def private_uses(library: dict[Path, ast.Module]) -> Iterator[tuple[Path, int, str]]:
    """Yield private torch imports, and private attributes that the library does not define.

    We can't tell what type ``x`` is in ``x._version``, so we match attributes by name.
    """
    known = STANDARD_NAMES.union(*map(defined_names, library.values()))
    for path, tree in library.items():
        for line, parts in imports(path, tree):
            if parts[0] == "torch" and any(map(is_private, parts)):
                yield path, line, ".".join(parts)
        for node, _, name in private_attributes(path, tree):
            if name not in known or ast.unparse(node).startswith(("torch.", "dist.")):
                yield path, node.lineno, name


def parallel_violations(path: Path, tree: ast.Module) -> Iterator[str]:
    """Yield a message for each import of a private core module from within ``parallel``."""
    for line, parts in imports(path, tree):
        is_core = parts[0] == "collectives" and Path(*parts[:2]) != PARALLEL
        if is_core and any(map(is_private, parts)):
            yield f"{path}:{line}: imports {'.'.join(parts)}; import it in {BRIDGES[0]}"


def adapter_violations(path: Path, tree: ast.Module) -> Iterator[str]:
    """Yield a message each time an adapter uses another object's private member."""
    for node, owner, name in private_attributes(path, tree):
        if ast.unparse(owner) != "self" and name not in STANDARD_NAMES:
            yield f"{path}:{node.lineno}: {name} is private; wrap it in collectives/_training"


def formatted_ranks(tree: ast.Module) -> Iterator[int]:
    """Yield the line number of each f-string that formats a rank.

    This also catches messages split across adjacent strings, because the parser merges them.
    """
    for node in ast.walk(tree):
        if not isinstance(node, ast.JoinedStr):
            continue
        template = ""
        for part in node.values:
            if isinstance(part, ast.Constant):
                template += str(part.value)
            else:
                template += "{}"
        if RANK_IN_MESSAGE.search(template):
            yield node.lineno


def instance_attributes(tree: ast.Module) -> set[str]:
    """Return the names of the attributes and fields of all classes in a module."""
    names = set()
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                names.add(name)
            case ast.ClassDef(body=body):
                names |= {ast.unparse(x.target) for x in body if isinstance(x, ast.AnnAssign)}
    return names


def modified_attributes(function: ast.AST) -> Iterator[tuple[int, ast.Attribute]]:
    """Yield each attribute that a function sets, deletes or modifies in place, with the line.

    This follows simple aliases, such as ``counts = step.counts`` followed by ``counts.clear()``.
    """
    aliases = {}
    for node in ast.walk(function):
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=ast.Attribute() as attribute):
                aliases[name] = attribute
    for node in ast.walk(function):
        match node:
            case ast.Attribute(ctx=ast.Store() | ast.Del()):
                modified: ast.expr = node
            case ast.Subscript(value=container, ctx=ast.Store() | ast.Del()):
                modified = container
            case ast.Call(func=ast.Attribute(value=container, attr=x)) if x in MUTATING_METHODS:
                modified = container
            case _:
                continue
        while isinstance(modified, ast.Subscript):
            modified = modified.value
        if isinstance(modified, ast.Name):
            modified = aliases.get(modified.id, modified)
        if isinstance(modified, ast.Attribute):
            yield node.lineno, modified


def foreign_writes(library: dict[Path, ast.Module]) -> Iterator[str]:
    """Yield a message each time a module modifies the state of another module's object.

    We can't tell what type ``x`` is in ``x.wait = None``, so we match attributes by name. A write
    is allowed if a class in the same file has an attribute with that name.
    """
    attributes_by_file = {path: instance_attributes(tree) for path, tree in library.items()}
    owned = set()
    for path, names in attributes_by_file.items():
        if any(map(path.is_relative_to, OWNING_PACKAGES)):
            owned |= names
    for path, tree in library.items():
        foreign = owned - attributes_by_file[path]
        for function in ast.walk(tree):
            if not isinstance(function, ast.FunctionDef):
                continue
            for line, attribute in modified_attributes(function):
                text = ast.unparse(attribute)
                if attribute.attr in foreign and not OTHER_STATE.fullmatch(text):
                    yield f"{path}:{line}: modifies {text}; add a method to its class"


def violations() -> Iterator[str]:
    """Yield one message per violation in the current directory."""
    library = parse("collectives", "adapters")
    parallel = {
        path: tree
        for path, tree in library.items()
        if path.is_relative_to(PARALLEL) and path not in BRIDGES
    }
    core = {path: tree for path, tree in library.items() if path not in parallel}
    # Check the core and parallel separately, so that neither can use the other's private names.
    for part, internals in ((core, TORCH_INTERNALS), (parallel, PARALLEL_TORCH_INTERNALS)):
        for path, line, name in private_uses(part):
            if not path.is_relative_to(internals):
                yield f"{path}:{line}: {name} is private; wrap it in {internals}"
    for path, tree in library.items():
        if path != REPORTING:
            for line in formatted_ranks(tree):
                yield f"{path}:{line}: formats the rank; use rank_error or at_rank of {REPORTING}"
        if path.parts[0] == "adapters":
            yield from adapter_violations(path, tree)
        elif path in parallel:
            yield from parallel_violations(path, tree)
    yield from sorted(set(foreign_writes(library)))  # Nested functions are visited twice.
    for path, tree in parse("tests", "benchmarks").items():
        forbidden = "benchmarks" if path.parts[0] == "tests" else "tests"
        for line, parts in imports(path, tree):
            if parts[0] == forbidden and parts[:3] not in EMULATORS:
                yield f"{path}:{line}: {path.parts[0]} must not import {forbidden}"
            elif parts[0] == "tests" and any(part.startswith("test_") for part in parts):
                yield f"{path}:{line}: imports a test module; move shared code to tests/support"


if __name__ == "__main__":
    sys.exit("\n".join(violations()) or 0)
