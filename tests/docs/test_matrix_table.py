"""Checks the table in docs/reference/tested_combinations.md against the tests in tests/matrix.

Each test declares the cells that it covers with ``@pytest.mark.cell(feature, runtime)``.
"""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest

from tests.support.cells import RUNTIMES
from tests.support.docs import sections

MATRIX = Path(__file__).parents[1] / "matrix"
NOT_AVAILABLE = "\N{EN DASH}"  # The runtime does not have the feature.
# A cell whose tests all have one of these markers has the symbol of that marker.
SYMBOLS = {"matrix": "\N{DAGGER}", "accelerator": "\N{DOUBLE DAGGER}"}
SYMBOL = f"[{''.join(SYMBOLS.values())}]"
UNSUPPORTED = re.compile(rf'no{SYMBOL}?: [^"]+, "([^"]+)"')  # Captures the quoted error.
CELL = re.compile(rf"yes{SYMBOL}?|{UNSUPPORTED.pattern}|{NOT_AVAILABLE}")


def rows() -> list[list[str]]:
    """Return the cells of each row of the table, replacing "same" with the cell to its left.

    The list of features that are tested in every runtime is returned as additional rows.
    """
    page = sections("docs/reference/tested_combinations.md")
    text = page["features-that-depend-on-the-framework"]
    table = text[text.index("| feature |") :].partition("\n\n")[0]
    lines = table.splitlines()
    result = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[2:]]
    for row in result:
        for column, cell in enumerate(row):
            if cell == "same":
                row[column] = row[column - 1]
    for line in page["tested-in-lightning-fabric-and-raw-ddp"].strip().splitlines():
        match = re.fullmatch(rf"- (.+?)({SYMBOL}?)", line)
        assert match is not None, line
        result.append([match[1], *[f"yes{match[2]}"] * len(RUNTIMES)])
    return result


def collect_tests() -> list[pytest.Item]:
    """Collect tests/matrix with pytest, which resolves the marks of parameters."""

    class Collector:
        def pytest_itemcollected(self, item: pytest.Item) -> None:
            items.append(item)

    items: list[pytest.Item] = []
    # Assertion rewriting would warn about the modules that are already imported.
    command = ["--collect-only", "-qq", "-m", "", "--assert=plain", str(MATRIX)]
    without_runtimes = ["test_third_party.py", "test_diffusion.py"]
    command.extend(f"--ignore={MATRIX / name}" for name in without_runtimes)
    assert pytest.main(command, plugins=[Collector()]) == pytest.ExitCode.OK
    return items


@pytest.mark.ranks(1, backend=None, timeout=100)
def test_table_lists_exactly_the_tested_cells_with_their_symbols() -> None:
    symbols: dict[tuple[str, ...], set[str]] = {}
    for item in collect_tests():
        assert item.get_closest_marker("cell") is not None, item.nodeid
        own = {symbol for name, symbol in SYMBOLS.items() if item.get_closest_marker(name)}
        for mark in item.iter_markers("cell"):
            symbols[mark.args] = symbols.get(mark.args, own) & own
    assert symbols == {
        (feature, runtime): set(re.findall(SYMBOL, cell))
        for feature, *cells in rows()
        for runtime, cell in zip(RUNTIMES, cells, strict=True)
        if cell != NOT_AVAILABLE
    }


def test_table_is_well_formed() -> None:
    table = rows()
    assert [cell for _, *cells in table for cell in cells if not CELL.fullmatch(cell)] == []
    assert [row for row in table if len(row) != 1 + len(RUNTIMES)] == []
    assert [row for row in table if set(row[1:]) == {NOT_AVAILABLE}] == []
    assert [feature for feature, n in Counter(row[0] for row in table).items() if n > 1] == []


def test_quoted_errors_are_asserted_by_tests() -> None:
    tests = "".join(path.read_text("utf-8") for path in MATRIX.glob("test_*.py"))
    quotes = [match[1] for row in rows() for cell in row if (match := UNSUPPORTED.fullmatch(cell))]
    assert len(quotes) > 10
    assert [quote for quote in quotes if f'"{quote}"' not in tests] == []
