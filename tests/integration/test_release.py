"""Tests for the description that PyPI shows, and for the changelog."""

from __future__ import annotations

import re
import runpy

import pytest

import collectives
from tests.support.docs import ROOT

rewrite_links = runpy.run_path(str(ROOT / ".ci/build_hooks.py"))["rewrite_links"]
REPOSITORY = "https://example.com/project"
# The target of a Markdown link or image, of a link definition, or of an HTML element.
TARGET = re.compile(r'(?:\]\(|^\[.+\]: |\b(?:src|srcset|href)=")([^\s)"]+)', re.MULTILINE)


@pytest.mark.parametrize(
    ("markdown", "without_url", "with_url"),
    [
        ("[`a`\nb](docs/a.md#b)", "`a`\nb", f"[`a`\nb]({REPOSITORY}/blob/v1/docs/a.md#b)"),
        ("![A ring](ring.svg)", "", f"![A ring]({REPOSITORY}/raw/v1/ring.svg)"),
    ],
)
def test_relative_link_is_rewritten(markdown: str, without_url: str, with_url: str) -> None:
    assert rewrite_links(markdown, None, "v1") == without_url
    assert rewrite_links(markdown, REPOSITORY, "v1") == with_url


@pytest.mark.parametrize(
    "markdown", ["[a](https://example.com)", "[a](#install)", "`f[0](x)`", "```py\nf[0](x)\n```"]
)
def test_other_text_is_kept(markdown: str) -> None:
    assert rewrite_links(markdown, REPOSITORY, "v1") == markdown


@pytest.mark.parametrize("repository", [None, REPOSITORY])
def test_description_has_no_relative_links(repository: str | None) -> None:
    description = rewrite_links((ROOT / "README.md").read_text("utf-8"), repository, "v1")
    prose = re.sub(r"```.*?```", "", description, flags=re.DOTALL)
    targets = TARGET.findall(prose)
    assert [target for target in targets if not target.startswith(("https://", "#"))] == []


def test_changelog_describes_this_version() -> None:
    assert f"\n## {collectives.__version__}" in (ROOT / "CHANGELOG.md").read_text("utf-8")
