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


def recall(*, shards: int, seed: int) -> float:
    return demo.evaluate(*demo.train_single_process(shards=shards, seed=seed)).recall.item()


@pytest.mark.matrix
@pytest.mark.parametrize("seed", range(5))
def test_exchange_beats_four_ranks_without_one(seed: int) -> None:
    """The smallest gap among these seeds is 4.7 points."""
    assert recall(shards=1, seed=seed) > recall(shards=4, seed=seed) + 0.03


def test_sorting_only_moves_digits_between_ranks() -> None:
    """The demo reports one result with an exchange for both orders."""
    model, _ = demo.new_model()
    in_order = next(iter(demo.batches()))
    shuffled = next(iter(demo.batches(is_sorted=False)))
    assert not torch.equal(in_order, shuffled)
    assert_close(demo.local_loss(model(in_order)), demo.local_loss(model(shuffled)))


@pytest.mark.matrix
def test_demo_reports_every_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The demo itself exits with an error if a run with this library differs from one process."""
    monkeypatch.chdir(tmp_path)
    output = run_command("RANKS=2 SEEDS=1 python -m examples.demo")  # The defaults take longer.
    recalls = re.findall(r"\.\d{4} +([\d.]+)%", output)
    reference, *with_library, copied, no_exchange = map(float, recalls)
    assert with_library == [reference] * 3
    assert copied < reference / 2

    # The table of seeds comes from one process, which must give the results of real ranks.
    assert re.search(rf"exchange, either order +{reference}%", output)
    assert re.search(rf"no exchange, sorted +{no_exchange}%", output)
    assert no_exchange != reference
    assert (tmp_path / "demo.png").exists()
