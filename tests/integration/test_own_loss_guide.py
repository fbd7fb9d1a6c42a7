"""The recipes of the guide to your own loss have the values and gradients of one process."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.functional import normalize
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from adapters.raw_ddp import RawDDPAdapter
from collectives import functional
from collectives.errors import ExchangeMismatch
from collectives.nn import ClipLoss
from collectives.testing import simulate
from tests.support.lightnings import make_runtime
from tests.support.own_loss import RECIPES, check_recipe, diagonal_loss, load_guide

guide = load_guide()


def on_two_ranks(function: Callable[[int], Tensor]) -> Tensor:
    return torch.stack(simulate(2, lambda adapter: function(adapter.rank)))


@pytest.mark.parametrize("sizes", [[6, 1], [4, 0, 3], [0, 1, 4, 2, 0]], ids=str)
@pytest.mark.parametrize("recipe", RECIPES)
def test_recipe_on_uneven_batches(recipe: str, sizes: list[int]) -> None:
    simulate(len(sizes), check_recipe, recipe, sizes)


@pytest.mark.parametrize("recipe", RECIPES)
def test_recipe_without_a_process_group(recipe: str) -> None:
    check_recipe(RawDDPAdapter(), recipe, [7])
    assert not torch.distributed.is_initialized()


@pytest.mark.slow
@pytest.mark.ranks(3)
def test_recipes_in_real_processes() -> None:
    for recipe in RECIPES:
        check_recipe(RawDDPAdapter(), recipe, [4, 0, 3])


def test_loss_is_zero_if_all_batches_are_empty() -> None:
    x = torch.zeros(0, 4)
    assert on_two_ranks(lambda rank: guide.info_nce(x, x, rank)).tolist() == [0, 0]


def test_short_batch_has_the_right_targets_and_weight() -> None:
    """A local mean would give 0.276, and 0.776 together with ``rank * len(x)``."""
    x = torch.tensor([3.0, 3.0, 1.0]).diag().split([2, 1])
    losses = on_two_ranks(lambda rank: guide.info_nce(x[rank], x[rank], rank, scale=1.0))
    assert round(losses.mean().item(), 3) == 0.184


def test_queue_counts_once_but_hard_negatives_are_gathered() -> None:
    *x, queue = torch.eye(3).split(1)
    losses = on_two_ranks(lambda rank: guide.queue_loss(x[rank], x[rank], queue, rank, 1.0)[0])
    assert round(losses.mean().item(), 3) == 0.551
    clip_loss = ClipLoss(symmetric=False)
    losses = on_two_ranks(lambda rank: clip_loss(x[rank], x[rank], 1.0, hard_negatives=queue))
    assert round(losses.mean().item(), 3) == 0.744


def test_documents_of_different_lengths_need_padding() -> None:
    documents = [torch.tensor([[1]]), torch.tensor([[2, 2]])]
    with pytest.raises(ExchangeMismatch):
        on_two_ranks(lambda rank: functional.all_gather(documents[rank]))
    gathered = on_two_ranks(lambda rank: functional.all_gather(guide.pad_tokens(documents[rank])))
    assert gathered.tolist() == [[[1, 0], [2, 2]]] * 2


@pytest.mark.sample("ranks=3-uneven")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("sampling", ["uneven", "padded", "drop_last"])
@pytest.mark.ranks(3)
def test_trainer_has_the_weights_and_logs_of_one_process(rank: int, sampling: str) -> None:
    torch.manual_seed(0)
    dataset = TensorDataset(*(torch.randn(10, 5) + 0.7 * torch.randn(2, 10, 5)))
    encoder = torch.nn.Linear(5, 4)
    order = list(DistributedSampler[int](dataset, num_replicas=1, rank=0))
    loader: DataLoader[Any]
    if sampling == "uneven":
        steps = [order[:7], order[7:]]
        first = torch.tensor(steps[0]).split([4, 1, 2])[rank]
        last = torch.tensor(steps[1]).split([1, 0, 2])[rank]
        loader = DataLoader(dataset, batch_size=None, sampler=[first, last])
    elif sampling == "padded":
        steps = [order[:9], order[9:] + order[:2]]
        loader = DataLoader(dataset, 3)
    else:
        steps = [order[:6], order[6:9]]
        loader = DataLoader(dataset, 2, sampler=DistributedSampler(dataset, drop_last=True))
    model = guide.Retriever(deepcopy(encoder))
    trainer = make_runtime("Trainer", max_epochs=1, use_distributed_sampler=sampling != "uneven")
    trainer.fit(model, loader)

    optimizer = torch.optim.SGD(encoder.parameters(), lr=0.1)
    losses, hits = [], []
    for rows in steps:
        queries, keys = (normalize(encoder(x)) for x in dataset[rows])
        logits = 10 * queries @ keys.T
        losses.append(-logits.log_softmax(1).diagonal())
        hits.append((logits.diagonal() == logits.amax(1)).float())
        optimizer.zero_grad()
        diagonal_loss(logits).backward()
        optimizer.step()
    assert_close(model.encoder.state_dict(), encoder.state_dict())
    for name, values in {"loss": losses, "accuracy": hits}.items():
        assert_close(trainer.callback_metrics[f"{name}_step"], values[-1].mean())
        assert_close(trainer.callback_metrics[f"{name}_epoch"], torch.cat(values).mean())
