"""A hatchling hook that turns README.md into the project description for PyPI.

The README uses relative links, which work on GitHub and in Sphinx but would be broken on PyPI. If
pyproject.toml has a ``Repository`` URL, we point them at the repository, using this version's tag.
Otherwise, we turn links into plain text and drop the images.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

# Also match code, so that something like `handlers[name](x)` isn't mistaken for a link.
CODE_OR_LINK = re.compile(
    r"""
    (?P<code> ```.*?``` | `[^`]*` )
    | (?P<image> !? ) \[ (?P<text> [^\[\]]* ) \] \( (?P<target> [^()\s]+ ) \)
    """,
    re.DOTALL | re.VERBOSE,
)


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


class ReadmeHook(MetadataHookInterface):
    """Provides the dynamic ``readme`` field in pyproject.toml."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Add the rewritten README to the ``[project]`` table."""
        markdown = Path(self.root, "README.md").read_text(encoding="utf-8")
        repository = metadata.get("urls", {}).get("Repository")
        text = rewrite_links(markdown, repository, tag=f"v{metadata['version']}")
        metadata["readme"] = {"content-type": "text/markdown", "text": text}
