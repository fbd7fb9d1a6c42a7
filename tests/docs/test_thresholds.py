"""Keeps the table of size thresholds in sync with the library and with the test mode."""

from __future__ import annotations

import importlib
import re

from tests.support.docs import ROOT
from tests.support.thresholds import LOWERED


def read_tables() -> list[list[tuple[str, str]]]:
    """Return the (module, constant) pairs in each table of the section."""
    page = (ROOT / "docs/maintaining.md").read_text("utf-8")
    section = page.partition("## Size thresholds")[2].partition("\n## ")[0]
    tables = []
    for table in section.split("| Constant |")[1:]:
        pairs: list[tuple[str, str]] = []
        for names, modules in re.findall(r"^\| (`.*?`) \| (`.*?`) \|", table, re.MULTILINE):
            pairs += zip(re.findall("`(.*?)`", modules), re.findall("`(.*?)`", names), strict=True)
        tables.append([(f"collectives.{module}", name) for module, name in pairs])
    return tables


def test_first_table_lists_what_the_test_mode_lowers() -> None:
    lowered, _ = read_tables()
    assert lowered == [(module.__name__, name) for module, name, _ in LOWERED]


def test_every_listed_constant_exists() -> None:
    lowered, others = read_tables()
    assert others
    for module, name in lowered + others:
        assert hasattr(importlib.import_module(module), name)
