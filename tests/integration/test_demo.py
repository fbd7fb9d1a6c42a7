"""Tests that the demo's comparison is fair, and that it shows what the docs say."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from statistics import mean

import pytest
import torch
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from examples import demo
from tests.support.docs import ROOT, run_command


@pytest.mark.ranks(1, 2, 3, 4, 5)
def test_copied_loss_is_missing_only_the_gradients_from_other_ranks(
    rank: int, world_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demo, "BATCH_SIZE", 2 * world_size)
    exchange = Exchange(Ring, RawDDPAdapter(device="cpu"))
    model, _ = demo.new_model()
    batch = next(iter(demo.batches(rank, world_size)))
    features = model(batch)
    halves = [features.upper, features.lower]

    copied = demo.copied_loss(features)
    copied_upper, copied_lower = torch.autograd.grad(copied, halves)
    exact = demo.ring_loss(exchange, features)
    exact_upper, exact_lower = exchange.grad(exact, halves)

    assert_close(copied, exact)
    assert_close(copied_upper, exact_upper)
    assert exact_lower is not None
    assert torch.allclose(copied_lower, exact_lower) == (world_size == 1)


def sharded_loss(shards: int, features: demo.Features) -> torch.Tensor:
    """Return the mean loss of ranks that do not exchange."""
    upper, lower, scale, bias = features
    pairs = zip(upper.chunk(shards), lower.chunk(shards), strict=True)
    losses = [demo.local_loss(demo.Features(*pair, scale, bias)) for pair in pairs]
    return torch.stack(losses).mean()


def recall(*, shards: int, seed: int = demo.SEED) -> float:
    """Train in one process. One shard stands for an exchange, and several for ranks without one."""
    model, optimizer = demo.new_model(seed)
    demo.train_loop(model, optimizer, demo.batches(seed=seed), partial(sharded_loss, shards))
    return demo.recall(model.history[-1])


@pytest.mark.matrix
def test_exchange_helps_with_each_of_six_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    """The gaps are 14.5, 6.7, 10.1, 12.1, 8.1 and 1.3 points."""
    exchange = [recall(shards=1, seed=seed) for seed in range(6)]
    alone = [recall(shards=4, seed=seed) for seed in range(6)]
    gaps = [first - second for first, second in zip(exchange, alone, strict=True)]
    assert min(gaps) > 0
    assert min(gaps, key=lambda gap: abs(gap - mean(gaps))) == gaps[demo.SEED]
    figures = f"{mean(exchange):.1f}% with the exchange and {mean(alone):.1f}% without"
    assert figures in " ".join((ROOT / "benchmarks/README.md").read_text(encoding="utf-8").split())

    # The gain shrinks as a rank's batch grows.
    monkeypatch.setattr(demo, "BATCH_SIZE", 16)
    later_gaps = [recall(shards=1, seed=seed) - recall(shards=4, seed=seed) for seed in range(6)]
    assert mean(later_gaps) < mean(gaps) / 2


def test_demo_fails_if_a_run_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo, "STEPS", demo.RECORD_EVERY)
    history = torch.stack(demo.train_single_process().history)
    ranks = torch.stack([history, history + 1e-6])
    monkeypatch.setattr(demo, "launch", lambda runtime: [(runtime, ranks)])
    with pytest.raises(SystemExit, match=f"{demo.PLAIN} differs from the single-process run"):
        demo.compare_runs()


@pytest.mark.matrix
def test_run_that_replaces_torchrun_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    runs = dict(demo.launch("mp.spawn"))
    reference = torch.stack(demo.train_single_process().history)
    assert_close(runs["mp.spawn"], reference.expand(demo.RANKS, -1, -1), rtol=0, atol=1e-9)


@pytest.mark.matrix
def test_demo_reports_every_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The demo itself exits with an error if a run with this library differs from one process."""
    monkeypatch.chdir(tmp_path)
    output = run_command("RANKS=3 python -m examples.demo")  # The default takes longer.
    assert "nanobind: leaked" not in output
    recalls = re.findall(r" \d +([\d.]+)%", output)
    reference, *with_gradients, copied, no_exchange = map(float, recalls)
    assert with_gradients == [reference] * 4
    assert copied < no_exchange < reference
    assert output.isascii()
    assert (tmp_path / "demo.png").exists()

    # The test of six seeds uses one process, which must give the results of real ranks.
    monkeypatch.setattr(demo, "BATCH_SIZE", 6)
    assert round(recall(shards=1), 1) == reference
    assert round(recall(shards=3), 1) == no_exchange
