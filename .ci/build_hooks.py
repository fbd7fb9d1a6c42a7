"""Hatchling hooks that make the README work on PyPI, and the manual work inside the wheel.

Both use relative links to files in the repository. If a file isn't available and pyproject.toml has
a ``Repository`` URL, we link to the repository instead, using this version's tag. Otherwise, we
turn the link into plain text.
"""

from __future__ import annotations

import posixpath
import re
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.config import BuilderConfig
from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

# Also match code, so that something like `handlers[name](x)` isn't mistaken for a link.
CODE_OR_LINK = re.compile(
    r"""
    (?P<code> ```.*?``` | `[^`]*` )
    | (?P<image> !? ) \[ (?P<text> [^\[\]]* ) \] \( (?P<target> [^()\s]+ ) \)
    """,
    re.DOTALL | re.VERBOSE,
)
# Where the wheel puts each directory of the repository. Error messages point to these docs.
IN_WHEEL = {
    "docs": "collectives/docs",
    "examples": "collectives/docs/examples",
    "collectives": "collectives",
    "adapters": "adapters",
}
EXAMPLE_SUFFIXES = (".py", ".yaml", ".ipynb")


def rewrite_links(markdown: str, repository: str | None, tag: str) -> str:
    """Rewrite the relative links in ``markdown``. ``repository`` is the GitHub URL, if known."""

    def rewrite(match: re.Match[str]) -> str:
        if match["code"] or match["target"].startswith(("https://", "http://", "#")):
            return match[0]
        text = match["text"]
        target = match["target"]
        if repository is None:
            return "" if match["image"] else text
        root = repository.rstrip("/")
        if match["image"]:
            return f"![{text}]({root}/raw/{tag}/{target})"
        return f"[{text}]({root}/blob/{tag}/{target})"

    return CODE_OR_LINK.sub(rewrite, markdown)


def path_in_wheel(path: str) -> str | None:
    """Return where the wheel has a file of the repository, if it has it at all."""
    directory, _, rest = path.partition("/")
    return f"{IN_WHEEL[directory]}/{rest}" if directory in IN_WHEEL else None


def rewrite_page(page: str, markdown: str, repository: str | None, tag: str) -> str:
    """Rewrite the relative links of a page in ``docs`` for its place in the wheel."""
    directory = posixpath.dirname(page)

    def rewrite(match: re.Match[str]) -> str:
        if match["code"] or match["target"].startswith(("https://", "http://", "#")):
            return match[0]
        target = posixpath.normpath(posixpath.join(directory, match["target"]))
        installed = path_in_wheel(target)
        if installed is not None:
            relative = posixpath.relpath(installed, f"collectives/{directory}")
            return f"{match['image']}[{match['text']}]({relative})"
        if repository is None:
            return f"{match['text']} (`{target}` in the repository)"
        return rewrite_links(f"{match['image']}[{match['text']}]({target})", repository, tag)

    return CODE_OR_LINK.sub(rewrite, markdown)


class ManualHook(BuildHookInterface[BuilderConfig]):
    """Adds the manual to the wheel, with the images and examples that it links to."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Write the rewritten pages to a temporary directory, and include them."""
        if version == "editable":  # Errors then point to the clone's docs.
            return
        root = Path(self.root)
        repository = self.metadata.core.urls.get("Repository")
        tag = f"v{self.metadata.version}"
        self._pages = tempfile.TemporaryDirectory()
        # force_include bypasses .gitignore, so leave out built docs and the examples' outputs.
        for path in set(root.glob("docs/**/*.md")) - set(root.glob("docs/_build/**/*.md")):
            page = path.relative_to(root).as_posix()
            copy = Path(self._pages.name, page)
            copy.parent.mkdir(parents=True, exist_ok=True)
            text = rewrite_page(page, path.read_text(encoding="utf-8"), repository, tag)
            copy.write_text(text, encoding="utf-8")
            build_data["force_include"][str(copy)] = path_in_wheel(page)
        examples = [x for x in root.glob("examples/[!_]*") if x.suffix in EXAMPLE_SUFFIXES]
        for path in [*root.glob("docs/images/*"), *examples]:
            name = path.relative_to(root).as_posix()
            build_data["force_include"][str(path)] = path_in_wheel(name)


class ReadmeHook(MetadataHookInterface):
    """Provides the dynamic ``readme`` field in pyproject.toml."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Add the rewritten README to the ``[project]`` table."""
        markdown = Path(self.root, "README.md").read_text(encoding="utf-8")
        repository = metadata.get("urls", {}).get("Repository")
        text = rewrite_links(markdown, repository, tag=f"v{metadata['version']}")
        metadata["readme"] = {"content-type": "text/markdown", "text": text}
