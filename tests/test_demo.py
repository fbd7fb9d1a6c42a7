"""Tests that the demo's comparison is fair, and that it shows what the README says."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from examples import demo
from tests.support.docs import run_command


@pytest.mark.ranks(1, 2, 3, 4, 5)
def test_copied_loss_lacks_only_the_gradients_from_other_ranks(rank: int, world_size: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(device="cpu"))
    model, _ = demo.new_model()
    batch = next(iter(demo.batches(rank, world_size)))
    features = model(batch)
    halves = [features.upper, features.lower]

    copied = demo.copied_loss(rank, world_size, features)
    copied_upper, copied_lower = torch.autograd.grad(copied, halves)
    exact = demo.ring_loss(exchange, features)
    exact_upper, exact_lower = exchange.grad(exact, halves)

    assert_close(copied, exact)
    assert_close(copied_upper, exact_upper)
    assert exact_lower is not None
    assert torch.allclose(copied_lower, exact_lower) == (world_size == 1)


@pytest.mark.matrix
def test_only_the_copied_function_loses_recall(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The demo itself exits with an error if a run with this library differs from one process."""
    monkeypatch.chdir(tmp_path)
    output = run_command("python -m examples.demo")
    recalls = re.findall(r"\.\d{4} +([\d.]+)%", output)
    reference, *with_library, copied = map(float, recalls)
    assert with_library == [reference] * 3
    assert copied < reference / 2
    assert (tmp_path / "demo.png").exists()
