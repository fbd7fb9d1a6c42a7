"""Checks that ``rank_local`` matches many patterns correctly, and with linear work."""

from __future__ import annotations

import pickle
import random
import sys
from fnmatch import fnmatchcase
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import torch
from torch import nn

from collectives import Adapter, Exchange, Ring, rank_local
from collectives._rank_local.patterns import find_matches, index_patterns
from collectives._rank_local.selection import Selection
from collectives.testing import simulate
from tests.support.docs import ROOT

PACKAGE = str(ROOT / "collectives/_rank_local")


def count_lines(count: int, pattern: str, path: Path) -> int:
    """Return how many of the package's lines run while a model is marked, saved and loaded."""

    def program(adapter: Adapter) -> int:
        lines = 0

        def trace(frame: FrameType, _event: str, _argument: object) -> Any:
            nonlocal lines
            if not frame.f_code.co_filename.startswith(PACKAGE):
                return None
            lines += 1
            return trace

        ring = Exchange(Ring, adapter)
        experts = nn.ModuleList(nn.Linear(1, 1) for _ in range(count))
        model = nn.Sequential(nn.ModuleDict({"experts": experts}))
        names = [pattern.format(index) for index in range(count)]
        state = {"model": model, "optimizer": torch.optim.SGD(model.parameters())}
        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            marked = rank_local(model, ring, *names, samples="own", dims=dict.fromkeys(names, 0))
            marked.save(path, state)
            marked.load(path, state)
        finally:
            sys.settrace(previous)
        return lines

    return simulate(2, program)[0]


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["0.experts.{}", "*.experts.{}", "[0-9].experts.{}.*"])
def test_work_is_linear_in_the_number_of_names(pattern: str, tmp_path: Path) -> None:
    few, many = (count_lines(count, pattern, tmp_path / "model.pt") for count in (20, 80))
    assert few < many < 4.2 * few


def test_the_index_finds_what_trying_every_pattern_would() -> None:
    generator = random.Random(0)

    def sample(pieces: list[str]) -> str:
        return "".join(generator.choices(pieces, k=generator.randint(1, 5)))

    letters = ["a", "b", ".", ".", "a.", "[", "]"]
    patterns = [sample([*letters, "*", "?", "[ab]", "[!a]", "[.a.]"]) for _ in range(300)]
    index = index_patterns(patterns)
    for key in (sample(letters) for _ in range(300)):
        expected = {x for x in patterns if fnmatchcase(key, x) or fnmatchcase(key, f"{x}.*")}
        assert find_matches(index, key) == expected


def test_a_pickled_selection_only_has_its_arguments() -> None:
    selection = Selection(nn.Identity(), ("expert",), None, independent=False)
    before = pickle.dumps(selection)
    assert selection.includes("expert.weight")
    assert pickle.dumps(selection) == before
    assert pickle.loads(before).includes("expert._checkpoint_wrapped_module.weight")
