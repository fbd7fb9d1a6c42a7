"""Tests for the links, translations and quoted error messages in the documentation."""

from __future__ import annotations

import re
import tomllib

import pytest
import torch

import collectives.functional  # noqa: F401  (This registers the operators.)
from tests.support.docs import PAGES, ROOT, blocks, sections, table

CHINESE = {
    "README.md": "docs/zh/index.md",
    "docs/howto/lightning.md": "docs/zh/lightning.md",
    "docs/tutorial.md": "docs/zh/tutorial.md",
}
# A target has no spaces, unlike the parameters in "def f[T](x: T)".
LINK = re.compile(r"\]\((?!https?:)([^)#\s]+)[)#]")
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


def library_source() -> str:
    files = [path for root in ("collectives", "adapters") for path in ROOT.glob(f"{root}/**/*.py")]
    # Join string literals that are implicitly concatenated across lines.
    return re.sub(r'"\s*f?"', "", "\n".join(path.read_text("utf-8") for path in files))


def test_common_errors_quotes_real_messages() -> None:
    page = sections("docs/errors.md")
    del page["reading-an-error"], page["errors-from-pytorch"]
    entries = page.pop("other-messages").split("\n- ")[1:]
    quoted = [text for entry in entries for text in QUOTED.findall(entry.split(": ")[0])]
    for section in page.values():
        (quote,) = re.findall(r"^> (.*)", section, re.MULTILINE)
        quoted += quote.split(" · ")
    source = library_source()
    assert [text for text in quoted if text not in source] == []


def test_every_pointer_leads_to_a_section() -> None:
    source = library_source()
    pointers = set(re.findall(r"""see_docs\(["'](.*?)#(.*?)["']\)""", source))
    assert [(page, name) for page, name in pointers if name not in sections(f"docs/{page}")] == []
    unused = set(sections("docs/errors.md")) - {name for _, name in pointers}
    assert unused == {"reading-an-error", "errors-from-pytorch", "other-messages"}
    # Only see_docs may build a pointer, and only from a literal that this test can read.
    assert re.findall(r"(?<!`)docs/\S*", source) == ['docs/{target}."']
    assert re.findall(r"""see_docs\((?!["'][\w/]+\.md#)\w*""", source) == ["see_docs(target"]


def test_picture_of_the_layers_matches_the_contract() -> None:
    pyproject = (ROOT / "pyproject.toml").read_text("utf-8")
    (contract,) = re.findall(r"^layers = \[$(.*?)^\]", pyproject, re.MULTILINE | re.DOTALL)
    layers = [layer.split(" | ") for layer in re.findall(r'"(.+)"', contract)]
    (picture,) = [text for _, text in blocks("docs/architecture.md") if "\n_engine " in text]
    # At least three spaces separate the packages of a layer from their description.
    drawn = [line.partition("   ")[0].split() for line in picture.splitlines()]
    assert drawn == layers


def test_all_extras_are_listed() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    rows = table("docs/platforms.md", "Installation extras")
    listed = {name for extras, _ in rows for name in QUOTED.findall(extras)}
    assert listed == set(project["optional-dependencies"])


def test_all_registered_operators_are_listed() -> None:
    page = (ROOT / "docs/process_changes.md").read_text("utf-8")
    listed = set(re.findall(r"`(collectives::\w+)`", page))
    assert listed == {f"collectives::{name}" for name in torch.ops.collectives}


def test_the_readme_repeats_figures_from_the_benchmarks() -> None:
    shift, mean, loss = table("README.md", "Limits and speed")
    _rule, *rows = table("benchmarks/README.md", "Single calls")
    wide = {title: cells for title, *cells in rows}
    rival, same_node, _, gloo, *_ = wide[shift[0].replace("forward and ", "")]
    assert shift[1:] == [f"Unchecked code ({rival})", same_node, gloo]

    assert mean[0] == f"Geometric mean of {len(wide)} calls"
    page = (ROOT / "benchmarks/README.md").read_text("utf-8")
    assert f"{mean[2]} (same node), {mean[3]} (gloo)" in page

    rows = table("benchmarks/README.md", "Comparison with open_clip")
    (cells,) = (row[3:5] for row in rows if row[0] == loss[0])
    assert loss[2:] == [cell.split()[0] for cell in cells]
