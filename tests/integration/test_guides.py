"""The code of every page of the documentation runs, and prints what the page shows."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.docs import THIRD_PARTY_PAGES, pages_with_code, run_page

# Each of these starts several jobs, or a job of many ranks.
SLOW_PAGES = [
    "docs/howto/gradcheck.md",
    "docs/howto/lightning.md",
    "docs/howto/mesh.md",
    "docs/howto/ranks_that_differ.md",
    "docs/howto/send_recv.md",
]


def runnable_pages() -> list[object]:
    """Return the pages with their marks. test_readme.py runs the README."""
    pages: list[object] = []
    for page in pages_with_code():
        if page in THIRD_PARTY_PAGES:
            pages.append(pytest.param(page, marks=[pytest.mark.matrix, pytest.mark.third_party]))
        elif page in SLOW_PAGES:
            pages.append(pytest.param(page, marks=pytest.mark.slow))
        elif page != "README.md":
            pages.append(page)
    return pages


@pytest.mark.parametrize("page", runnable_pages())
def test_code_runs(page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run_page(page)
