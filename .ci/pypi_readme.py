"""A hook of hatchling that turns README.md into the description on PyPI.

The README's links are relative, which suits GitHub and Sphinx, but leads nowhere on PyPI. If
pyproject.toml has a ``Repository`` URL, they are pointed to the files at the tag of this version.
Otherwise, links become plain text and images are left out.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

# Code is matched too, so that `handlers[name](x)` in it is not taken for a link.
CODE_OR_LINK = re.compile(
    r"""
    (?P<code> ```.*?``` | `[^`]*` )
    | (?P<image> !? ) \[ (?P<text> [^\[\]]* ) \] \( (?P<target> [^()\s]+ ) \)
    """,
    re.DOTALL | re.VERBOSE,
)


def rewrite_links(markdown: str, repository: str | None, tag: str) -> str:
    """Return ``markdown`` without relative links. ``repository`` is a URL on GitHub, if known."""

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
    """Provides the dynamic field ``readme`` of pyproject.toml."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Add the rewritten README to the ``[project]`` table."""
        markdown = Path(self.root, "README.md").read_text(encoding="utf-8")
        repository = metadata.get("urls", {}).get("Repository")
        text = rewrite_links(markdown, repository, tag=f"v{metadata['version']}")
        metadata["readme"] = {"content-type": "text/markdown", "text": text}
