"""Checks each package's size against its limit in ``pyproject.toml``. ``make lint`` runs this.

We count statements and expressions. Line breaks, comments, docstrings, imports, type annotations
and ``cast`` are free, so compressing code, explaining it or typing it doesn't change the size. A
file counts toward the innermost package that has a limit.
"""

import ast
import sys
import tomllib
from collections import Counter
from pathlib import Path

# If a limit were allowed to stay far above its package's size, the package could grow unnoticed.
MAX_HEADROOM = 999


def count_nodes(node: ast.AST) -> int:
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    if is_docstring or isinstance(node, ast.Import | ast.ImportFrom):
        return 0
    match node:
        case ast.Call(func=ast.Name("cast"), args=[_, value]):
            return count_nodes(value)
    annotations = [getattr(node, field, None) for field in ("annotation", "returns")]
    children = [child for child in ast.iter_child_nodes(node) if child not in annotations]
    return isinstance(node, ast.stmt | ast.expr) + sum(map(count_nodes, children))


def measure(packages: set[Path]) -> Counter[Path]:
    sizes = Counter[Path]()
    for file in {file for package in packages for file in package.rglob("*.py")}:
        package = next(parent for parent in file.parents if parent in packages)
        sizes[package] += count_nodes(ast.parse(file.read_bytes()))
    return sizes


def find_problem(size: int, limit: int) -> str | None:
    if size > limit:
        return (
            f"has {size:,} syntax nodes, but its limit is {limit:,}. Delete some code, or raise the"
            " limit in pyproject.toml in a separate commit that says what users get for it."
        )
    if limit - size > MAX_HEADROOM:
        return f"only has {size:,} syntax nodes. Lower its limit of {limit:,} in pyproject.toml."
    return None


def main() -> int:
    settings = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))
    limits = {Path(name): limit for name, limit in settings["tool"]["size-limits"].items()}
    sizes = measure(set(limits))
    failed = False
    for package, limit in limits.items():
        if problem := find_problem(sizes[package], limit):
            print(package.as_posix(), problem)
            failed = True
    print(f"The library has {sizes.total():,} syntax nodes, of {sum(limits.values()):,} allowed.")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
