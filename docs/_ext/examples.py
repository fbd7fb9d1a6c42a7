"""Generates a page for each file in ``examples``, and points links to those files at the pages.

The pages are written to ``docs/examples`` at the start of each build and are ignored by Git. They
use the ``.myst`` suffix to distinguish them from hand-written Markdown.
"""

from __future__ import annotations

import ast
import json
import re
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from docutils import nodes
from sphinx import addnodes
from sphinx.util.docutils import SphinxDirective

if TYPE_CHECKING:
    from sphinx.application import Sphinx

EXAMPLES = Path(__file__).parents[2] / "examples"
SUFFIX = ".myst"
LINK_TO_EXAMPLE = re.compile(r"(?:\.\./)*examples/(?P<name>\w+)\.(?:py|ipynb)")


class Page(NamedTuple):
    """An example's Markdown page, plus the summary shown for it in the list of examples."""

    summary: str
    text: str


def _code_block(language: str, code: str) -> str:
    return f"````{language}\n{code.strip()}\n````"


def _page_of_script(path: Path) -> Page:
    """Render a script as a page: its docstring as prose, then its YAML config and its code."""
    source = path.read_text(encoding="utf-8")
    module = ast.parse(source)
    docstring = ast.get_docstring(module, clean=False)
    assert docstring is not None, f"{path} needs a docstring"

    paragraphs = []
    for paragraph in docstring.strip().split("\n\n"):
        is_command = paragraph.startswith(("    ", "python ", "torchrun "))
        if is_command:
            paragraphs.append(_code_block("bash", textwrap.dedent(paragraph)))
        else:
            paragraphs.append(paragraph)
    config = path.with_suffix(".yaml")
    if config.exists():
        paragraphs.append(_code_block("yaml", config.read_text(encoding="utf-8")))
    lines_after_docstring = source.splitlines()[module.body[0].end_lineno :]
    code = _code_block("python", "\n".join(lines_after_docstring))
    return Page(summary=paragraphs[0], text="\n\n".join([f"# {path.name}", *paragraphs, code]))


def _page_of_notebook(path: Path) -> Page:
    """Render a notebook's cells and saved output, using the first heading as the summary."""
    parts = []
    for cell in json.loads(path.read_text(encoding="utf-8"))["cells"]:
        source = "".join(cell["source"])
        if cell["cell_type"] == "markdown":
            parts.append(source)
            continue
        parts.append(_code_block("python", source))
        printed = "".join("".join(output["text"]) for output in cell["outputs"])
        if printed:
            parts.append(_code_block("text", printed))
    heading, _, body = "\n\n".join(parts).partition("\n")
    summary = heading.removeprefix("# ") + "."
    return Page(summary=summary, text=f"# {path.name}\n\n{summary}\n{body}")


def _page(path: Path) -> Page:
    if path.suffix == ".ipynb":
        return _page_of_notebook(path)
    return _page_of_script(path)


def write_pages(app: Sphinx) -> None:
    """Write a page for each example, and delete any pages left over from removed examples."""
    directory = Path(app.srcdir) / "examples"
    for old_page in directory.glob(f"*{SUFFIX}"):
        old_page.unlink()
    for path in [*EXAMPLES.glob("[!_]*.py"), *EXAMPLES.glob("*.ipynb")]:
        (directory / f"{path.stem}{SUFFIX}").write_text(_page(path).text, encoding="utf-8")


class ExampleList(SphinxDirective):
    """A directive that lists the given examples and adds them to the site navigation.

    Put one file name on each line of the body. Sphinx warns if an example isn't listed anywhere.
    """

    has_content = True

    def run(self) -> list[nodes.Node]:
        """Return a bullet point for each example, followed by a hidden table of contents."""
        paths = [EXAMPLES / name for name in self.content]
        lines = []
        for path in paths:
            self.env.note_dependency(str(path))
            lines.append(f"- [{path.name}]({path.stem}{SUFFIX}): {_page(path).summary}")
        lines += ["", "```{toctree}", ":hidden:", "", *(path.stem for path in paths), "```"]
        return self.parse_text_to_nodes("\n".join(lines))


def redirect_links(_app: Sphinx, doctree: nodes.document) -> None:
    """Make links to example files open the generated page instead of downloading the file."""
    links = [*doctree.findall(addnodes.download_reference), *doctree.findall(addnodes.pending_xref)]
    for link in links:
        match = LINK_TO_EXAMPLE.fullmatch(link["reftarget"])
        if match is None:
            continue
        to_page = addnodes.pending_xref(
            refdomain="std",
            reftype="doc",
            reftarget=f"/examples/{match['name']}",
            refexplicit=True,
            refwarn=True,
        )
        to_page += nodes.inline(text=link.astext())
        link.replace_self(to_page)


def setup(app: Sphinx) -> None:
    """Register the extension."""
    app.add_source_suffix(SUFFIX, "markdown")
    app.add_directive("examples", ExampleList)
    app.connect("builder-inited", write_pages)
    # Use a low priority number so that this runs before Sphinx collects the downloadable files.
    app.connect("doctree-read", redirect_links, priority=100)
