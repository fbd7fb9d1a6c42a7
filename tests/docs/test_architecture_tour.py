"""Tests that the tour in ``docs/architecture.md`` names code that exists."""

from __future__ import annotations

import pkgutil
import re

from tests.support.docs import ROOT

QUOTED = re.compile(r"`([^`]+)`")
TO_READ = "The files to read, in order"


def table(heading: str) -> list[tuple[list[str], list[str]]]:
    """Return the names in the first two cells of each row of the table under a heading."""
    page = (ROOT / "docs/architecture.md").read_text("utf-8")
    section = page.split(f"### {heading}\n")[1].partition("\n#")[0]
    rows = [line.split("|") for line in section.splitlines() if line.startswith("| `")]
    assert rows
    return [(QUOTED.findall(row[1]), QUOTED.findall(row[2])) for row in rows]


def test_functions_of_the_tour_exist() -> None:
    for (file,), names in table(TO_READ):
        module = "collectives." + file.removesuffix(".py").replace("/", ".")
        for name in names:
            assert pkgutil.resolve_name(f"{module}:{name}").__module__ == module
