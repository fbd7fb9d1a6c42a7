"""Tests for the links, translations and quoted error messages in the documentation."""

from __future__ import annotations

import re

import pytest

from tests.support.docs import PAGES, ROOT

CHINESE = {
    "README.md": "docs/zh/index.md",
    "docs/howto/lightning.md": "docs/zh/lightning.md",
    "docs/tutorial.md": "docs/zh/tutorial.md",
}
LINK = re.compile(r"\]\((?!https?:)([^)#]+)")
QUOTED = re.compile(r"`([^`]+)`")


@pytest.mark.parametrize("page", CHINESE)
def test_translation_has_the_same_headings_and_code(page: str) -> None:
    parts = re.compile(r"^#+ |^```.*?^```$", re.MULTILINE | re.DOTALL)
    translated = (ROOT / CHINESE[page]).read_text("utf-8")
    assert parts.findall(translated) == parts.findall((ROOT / page).read_text("utf-8"))


@pytest.mark.parametrize(
    "page", [*PAGES, "CHANGELOG.md", "CONTRIBUTING.md", "benchmarks/README.md"]
)
def test_relative_links_exist(page: str) -> None:
    """These are the links as GitHub renders them. ``make docs`` checks the built pages."""
    links = LINK.findall((ROOT / page).read_text("utf-8"))
    assert [link for link in links if not (ROOT / page).parent.joinpath(link).exists()] == []


def test_troubleshooting_quotes_real_error_messages() -> None:
    files = [path for root in ("collectives", "adapters") for path in ROOT.glob(f"{root}/**/*.py")]
    # Join string literals that are implicitly concatenated across lines.
    source = re.sub(r'"\s*f?"', "", "\n".join(path.read_text("utf-8") for path in files))
    page = (ROOT / "docs/troubleshooting.md").read_text("utf-8")
    section = page.split("\n## Errors from this library\n")[1].partition("\n## ")[0]
    entries = section.partition("\n### ")[2]
    quoted = [
        text for line in entries.split("\n- ")[1:] for text in QUOTED.findall(line.split(": ")[0])
    ]
    assert [text for text in quoted if text not in source] == []
