"""The Sphinx configuration for ``make docs``."""

from __future__ import annotations

import re
import sys
from importlib import import_module
from pathlib import Path
from urllib.parse import unquote, urlsplit

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.errors import SphinxError

sys.path.insert(0, str(Path(__file__).parents[1]))

project = "torch-collectives"
version = import_module("collectives").__version__
release = version
author = "the authors of torch-collectives"
project_copyright = author
html_title = f"{project} {version}"
html_theme = "furo"
html_copy_source = False
html_static_path = ["_static"]
html_css_files = ["site.css"]
exclude_patterns = ["_build"]
suppress_warnings = ["misc.highlighting_failure"]

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
    "sphinx_copybutton",
    "docs._ext.examples",
    "docs._ext.links",
    "docs._ext.reference",
]
myst_heading_anchors = 3
myst_enable_extensions = ["colon_fence"]

autodoc_member_order = "bysource"
autodoc_typehints = "none"  # Our docs._ext.reference extension adds the type hints instead.
autodoc_preserve_defaults = True
add_module_names = False
toc_object_entries_show_parents = "hide"
maximum_signature_line_length = 80  # Longer signatures are shown with one parameter per line.
python_display_short_literal_types = True
napoleon_use_rtype = False
napoleon_custom_sections = [("Source", "notes_style")]


def reveal_directives(_app: Sphinx, _page: str, source: list[str]) -> None:
    """Unwrap the ``<!-- sphinx-only`` comments, which hide directives from readers on GitHub."""
    source[0] = re.sub(r"(?ms)^<!-- sphinx-only$(.*?)^-->$", r"\1", source[0])


def redirect_readmes(app: Sphinx, doctree: nodes.document) -> None:
    """Redirect each ``README.md`` link to the docs page that includes that README.

    The README is part of the front page, so its own link to that page jumps to the table instead.
    """
    for link in doctree.findall(addnodes.pending_xref):
        if link["reftarget"].endswith("benchmarks/README"):
            link["reftarget"] = "benchmarks"
        elif link["reftarget"].endswith("/README"):
            link["reftarget"] = "index"
        elif link["reftarget"] == app.env.docname == "index":
            link["reftargetid"] = "all-pages"


def check_links(app: Sphinx, error: Exception | None) -> None:
    """Fail the build if a link or image points to a missing file or anchor."""
    pages = {path.resolve(): path.read_text() for path in Path(app.outdir).glob("**/*.html")}
    anchors = {path: re.findall(r' id="(.*?)"', text) for path, text in pages.items()}
    dead = set()
    for page, text in pages.items():
        for link in re.findall(r' (?:href|src)="(.*?)"', text):
            url = urlsplit(link)
            path = (page.parent / unquote(url.path)).resolve() if url.path else page
            exists = path.exists() and url.fragment in ["", *anchors.get(path, [])]
            if not (url.scheme or url.netloc or exists):
                dead.add(f"{page.name}: {link}")
    if dead and not error:
        raise SphinxError("dead links:\n" + "\n".join(sorted(dead)))


def setup(app: Sphinx) -> None:
    """Register the hooks that unwrap hidden directives, redirect README links and check links."""
    app.connect("source-read", reveal_directives)
    app.connect("doctree-read", redirect_readmes)
    app.connect("build-finished", check_links)
