"""The code of every page of the documentation runs, and prints what the page shows."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

from tests.support.docs import THIRD_PARTY_PAGES, pages_with_code, run_page, script
from tests.support.rank_local_jobs import make_trainer

# Each of these starts several jobs, or a job of many ranks.
SLOW_PAGES = [
    "docs/howto/gradcheck.md",
    "docs/howto/per_rank_weights.md",
    "docs/howto/pipelines.md",
]


def runnable_pages() -> list[object]:
    """Return the pages with their marks. Two pages are run by their own test files."""
    pages: list[object] = []
    for page in pages_with_code():
        if page in THIRD_PARTY_PAGES:
            pages.append(pytest.param(page, marks=[pytest.mark.matrix, pytest.mark.third_party]))
        elif page in SLOW_PAGES:
            pages.append(pytest.param(page, marks=pytest.mark.slow))
        elif page not in ("README.md", "docs/howto/resuming.md"):
            pages.append(page)
    return pages


@pytest.mark.parametrize("page", runnable_pages())
def test_code_runs(page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run_page(page)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.ranks(3, timeout=60)
def test_mixture_returns_the_local_samples_of_uneven_batches(rank: int) -> None:
    namespace: dict[str, Any] = {"__name__": "experts"}
    exec(script("docs/howto/per_rank_weights.md", "experts.py"), namespace)
    torch.manual_seed(0)
    model = namespace["Mixture"]()
    x = torch.randn(6, 8).split([1, 0, 5])[rank]
    expected = sum(expert(model.trunk(x)).tanh() for expert in model.experts.values())

    batches: Any = [x]
    trainer = make_trainer(use_distributed_sampler=False)
    (actual,) = trainer.predict(model, DataLoader(batches, batch_size=None))
    torch.testing.assert_close(actual, expected)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.ranks(5, 8, timeout=200)
def test_mixture_trains_with_more_ranks_than_experts(tmp_path: Path) -> None:
    namespace: dict[str, Any] = {"__name__": "experts"}
    exec(script("docs/howto/per_rank_weights.md", "experts.py"), namespace)
    torch.manual_seed(0)
    model = namespace["Mixture"]()
    data: Any = torch.randn(40, 8)
    layers = torch.nn.ModuleDict({"trunk": model.trunk, "experts": model.experts})
    reference: Any = deepcopy(layers)
    optimizer = torch.optim.Adam(reference.parameters())
    for _ in range(2):
        optimizer.zero_grad()
        outputs = sum(expert(reference.trunk(data)).tanh() for expert in reference.experts.values())
        (outputs - data).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(reference.parameters(), 0.1)
        optimizer.step()

    trainer = make_trainer(use_distributed_sampler=True, max_epochs=2, gradient_clip_val=0.1)
    trainer.fit(model, DataLoader(data, batch_size=len(data)))
    trainer.save_checkpoint(tmp_path / "mixture.ckpt")
    saved = torch.load(tmp_path / "mixture.ckpt", weights_only=False)["state_dict"]
    torch.testing.assert_close(dict(saved), dict(reference.state_dict()))
