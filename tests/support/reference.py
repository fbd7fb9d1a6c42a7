"""Reads the autodoc directives in ``docs/reference`` without building the site."""

from __future__ import annotations

import pkgutil
import re

from tests.support.docs import ROOT

DIRECTIVE = re.compile(r"\.\. auto(?P<kind>\w+):: (?P<name>[\w.]+).*(?P<options>(?:\n +:.*)*)")


def documented_objects() -> list[object]:
    """Return the classes and functions that are documented in the API reference."""
    text = "\n".join(page.read_text("utf-8") for page in ROOT.glob("docs/reference/*.md"))
    objects = []
    for directive in DIRECTIVE.finditer(text):
        target = pkgutil.resolve_name(directive["name"])
        if directive["kind"] != "module":
            objects.append(target)
        elif ":members:" in directive["options"]:
            _, _, excluded = directive["options"].partition(":exclude-members:")
            # Without __all__, autodoc shows only what the module itself defines.
            defined = [
                name
                for name, value in vars(target).items()
                if getattr(value, "__module__", None) == target.__name__
            ]
            names = set(getattr(target, "__all__", defined)) - set(re.findall(r"\w+", excluded))
            objects += [getattr(target, name) for name in names]
    return objects
