"""Checks that the API pages lead to the docstrings for readers who don't build the site."""

from __future__ import annotations

import re
from typing import Any

from collectives import Exchange
from tests.support.docs import ROOT
from tests.support.reference import documented_objects

TEXT = "\n".join(page.read_text("utf-8") for page in ROOT.glob("docs/reference/*.md"))
LINKS = re.findall(r"\[`(\w+)`\]\(\.\./\.\./([\w/]+\.py)\)", TEXT)
# The pages of these modules link to the file instead of listing each name.
SINGLE_FILES = {"collectives.compat", "collectives.errors", "collectives.functional"}


def test_every_public_name_has_a_link() -> None:
    public: list[Any] = documented_objects()
    public += [
        member
        for member in vars(Exchange).values()
        if getattr(member, "__module__", "").startswith("collectives._operations.")
    ]
    names = {item.__name__ for item in public if item.__module__ not in SINGLE_FILES}
    assert {name for name, _ in LINKS} == names
    for module in SINGLE_FILES:
        assert f"](../../{module.replace('.', '/')}.py)" in TEXT


def test_every_link_leads_to_the_definition() -> None:
    """This reads the source, because re-exported classes override their ``__module__``."""
    for name, path in LINKS:
        source = (ROOT / path).read_text("utf-8")
        assert re.search(rf"^(class|def) {name}\b", source, re.MULTILINE), (name, path)
