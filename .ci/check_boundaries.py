"""Lint rules that ruff and import-linter cannot express. ``make lint`` runs this script.

1. The core and ``parallel`` use private PyTorch API only in their ``torch_internals.py``.
2. Tests import neither other test modules nor benchmarks, and benchmarks import no tests,
   except for the test hosts and the CUDA emulator.
3. Only ``collectives/_utils/reporting.py`` formats the ``(rank 0 of 2)`` of a message.
4. Adapters import only the names of the documented interface, even for type checking, and use no
   private member of the library's objects.
5. So does ``parallel``, which is an extension. It also reads no endpoint and no communicator.
6. Only ``collectives/parallel/hf_trainer.py`` imports ``parallel``, even for type checking.
7. Only their own classes assign to a communicator, its connection and the state of its step.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

PARALLEL = Path("collectives/parallel")
TORCH_INTERNALS = Path("collectives/_utils/torch_internals.py")
PARALLEL_TORCH_INTERNALS = PARALLEL / "torch_internals.py"
REPORTING = Path("collectives/_utils/reporting.py")
EMULATORS = (["tests", "support", "hosts"], ["tests", "support", "cuda_emulator"])
ADAPTER_INTERFACE = ("collectives", "collectives.errors", "collectives.integration")
EXTENSION_INTERFACE = (
    *ADAPTER_INTERFACE,
    "collectives.parallel._core",
    "collectives.functional",
    "collectives.nn",
    "collectives.topology",
)
# These attributes lead from an Exchange to the state of the core.
CORE_STATE = ("endpoint", "communicator")
# Importing this module loads all of collectives.parallel, which only one adapter needs.
PARALLEL_INTERFACE = "collectives.parallel.integration"
HF_TRAINER_ADAPTER = Path("collectives/parallel/hf_trainer.py")
# The rank in an f-string whose replacement fields are written as {}.
RANK_IN_MESSAGE = re.compile(r"\(rank \{\} of ")
OWNED_STATE = re.compile(r"communicator(\.connection|\.step)?$|\._connection$")
# Public standard-library API that starts with an underscore.
STANDARD_NAMES = frozenset(
    {"_asdict", "_current_frames", "_exit", "_fields", "_getframe", "_make", "_replace"}
)
# A line with this comment uses a private attribute of a package other than PyTorch.
OTHER_PACKAGE = re.compile(r"# private (Lightning|transformers|accelerate|libc) API")


def parse(*directories: str) -> dict[Path, ast.Module]:
    """Return the syntax tree of every Python file in the given directories."""
    paths = sorted(path for directory in directories for path in Path(directory).rglob("*.py"))
    return {path: ast.parse(path.read_text(encoding="utf-8")) for path in paths}


def is_private(name: str) -> bool:
    """Return whether ``name`` is private by convention. Dunder names are public."""
    return name.startswith("_") and not name.endswith("__")


def imports(path: Path, tree: ast.Module) -> Iterator[tuple[int, list[str]]]:
    """Yield the line and the components of the absolute name of everything a module imports."""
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
    """Yield the expression, object and name of each attribute that a module uses."""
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
    """Yield those of :func:`attributes` that are private, and that no comment excuses."""
    lines = path.read_text(encoding="utf-8").splitlines()
    for node, owner, name in attributes(tree):
        if is_private(name) and not OTHER_PACKAGE.search(lines[node.lineno - 1]):
            yield node, owner, name


def private_uses(library: dict[Path, ast.Module]) -> Iterator[tuple[Path, int, str]]:
    """Yield private torch imports, and private attributes that the library does not define.

    The type of ``x`` in ``x._version`` is unknown here, so attributes are matched by name.
    """
    known = STANDARD_NAMES.union(*map(defined_names, library.values()))
    for path, tree in library.items():
        for line, parts in imports(path, tree):
            if parts[0] == "torch" and any(map(is_private, parts)):
                yield path, line, ".".join(parts)
        for node, _, name in private_attributes(path, tree):
            if name not in known or ast.unparse(node).startswith(("torch.", "dist.")):
                yield path, node.lineno, name


def is_exported(module: str, name: str, library: dict[Path, ast.Module]) -> bool:
    """Return whether ``name`` is public in a module of the library, and is not a submodule."""
    location = Path(*module.split("."))
    is_submodule = (location / name).is_dir() or (location / f"{name}.py").exists()
    if is_submodule or is_private(name):
        return False
    tree = library.get(location / "__init__.py") or library[location.with_suffix(".py")]
    for statement in tree.body:
        match statement:
            case ast.Assign(targets=[ast.Name(id="__all__")], value=names):
                return name in ast.literal_eval(names)
    return True


def undocumented_imports(
    path: Path, library: dict[Path, ast.Module], allowed: Sequence[str]
) -> Iterator[str]:
    """Yield a message for each import from the library that no module in ``allowed`` exports."""
    for line, parts in imports(path, library[path]):
        is_within_parallel = path.is_relative_to(PARALLEL) and Path(*parts[:2]) == PARALLEL
        if parts[0] != "collectives" or is_within_parallel:
            continue
        module = ".".join(parts[:-1])
        if module not in allowed or not is_exported(module, parts[-1], library):
            yield f"{path}:{line}: imports {'.'.join(parts)}; import a public name from {allowed}"


def extension_violations(path: Path, library: dict[Path, ast.Module]) -> Iterator[str]:
    """Yield a message for each place where a module of ``parallel`` bypasses the interface."""
    yield from undocumented_imports(path, library, EXTENSION_INTERFACE)
    for node, _, name in attributes(library[path]):
        if name in CORE_STATE:
            yield f"{path}:{node.lineno}: {name} is internal; use collectives.parallel._core instead"


def core_violations(path: Path, tree: ast.Module) -> Iterator[str]:
    """Yield a message for each place where a module of the core imports ``parallel``."""
    for line, parts in imports(path, tree):
        if Path(*parts[:2]) == PARALLEL:
            yield f"{path}:{line}: imports parallel, which only {HF_TRAINER_ADAPTER} may do"


def adapter_violations(path: Path, library: dict[Path, ast.Module]) -> Iterator[str]:
    """Yield a message for each place where a module of ``adapters`` bypasses the interface."""
    allowed = list(ADAPTER_INTERFACE)
    if path == HF_TRAINER_ADAPTER:
        allowed.append(PARALLEL_INTERFACE)
    yield from undocumented_imports(path, library, allowed)
    for node, owner, name in private_attributes(path, library[path]):
        if ast.unparse(owner) != "self" and name not in STANDARD_NAMES:
            yield f"{path}:{node.lineno}: {name} is private; extend collectives.integration instead"


def formatted_ranks(tree: ast.Module) -> Iterator[int]:
    """Yield the line of each f-string that formats a rank. The parser joins adjacent strings."""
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


def foreign_assignments(tree: ast.Module) -> Iterator[ast.Attribute]:
    """Yield each attribute of a communicator or of its parts that is assigned from outside."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=owner, ctx=ast.Store()):
                if OWNED_STATE.search(ast.unparse(owner)):
                    yield node


def violations() -> Iterator[str]:
    """Yield one message per violation in the current directory."""
    library = parse("collectives", "adapters")
    parallel = {path: tree for path, tree in library.items() if path.is_relative_to(PARALLEL)}
    core = {path: tree for path, tree in library.items() if path not in parallel}
    # Each part knows only the private attributes that it defines itself.
    for part, internals in ((core, TORCH_INTERNALS), (parallel, PARALLEL_TORCH_INTERNALS)):
        for path, line, name in private_uses(part):
            if path != internals:
                yield f"{path}:{line}: {name} is private; wrap it in {internals}"
    for path, tree in library.items():
        if path != REPORTING:
            for line in formatted_ranks(tree):
                yield f"{path}:{line}: formats the rank; use rank_error or at_rank of {REPORTING}"
        for node in foreign_assignments(tree):
            yield f"{path}:{node.lineno}: assigns to {ast.unparse(node)}; add a method to its class"
    for path in library:
        if path.parts[0] == "adapters":
            yield from adapter_violations(path, library)
        elif path in parallel:
            yield from extension_violations(path, library)
        else:
            yield from core_violations(path, library[path])
    for path, tree in parse("tests", "benchmarks").items():
        forbidden = "benchmarks" if path.parts[0] == "tests" else "tests"
        for line, parts in imports(path, tree):
            if parts[0] == forbidden and parts[:3] not in EMULATORS:
                yield f"{path}:{line}: {path.parts[0]} must not import {forbidden}"
            elif parts[0] == "tests" and any(part.startswith("test_") for part in parts):
                yield f"{path}:{line}: imports a test module; move shared code to tests/support"


if __name__ == "__main__":
    sys.exit("\n".join(violations()) or 0)
