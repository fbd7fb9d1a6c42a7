"""The recipes of the guide to your own loss have the values and gradients of one process."""

from __future__ import annotations

import re
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, normalize
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, global_batch_sampler
from collectives.errors import ExchangeMismatch
from collectives.nn import ClipLoss, global_mean
from collectives.testing import simulate
from examples import losses as example
from examples.accumulation import Tagger
from tests.support.custom_loss import PAGE, RECIPES, check_recipe, diagonal_loss, load_guide
from tests.support.docs import ROOT, run_command, script
from tests.support.lightning_runners import make_runtime

guide = load_guide()


def on_two_ranks(function: Callable[[Exchange], Tensor]) -> Tensor:
    return torch.stack(simulate(2, lambda adapter: function(Exchange(Ring, adapter))))


@pytest.mark.slow
def test_opening_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train_embedder.py").write_text(script(PAGE, "train_embedder.py"))
    run_command("python train_embedder.py")
    (checkpoint,) = tmp_path.rglob("*.ckpt")
    assert torch.load(checkpoint)["global_step"] == 4  # 64 samples in global batches of 16.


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


def test_example_checks_its_own_recipes() -> None:
    example.main()


def test_loss_is_zero_if_all_batches_are_empty() -> None:
    x = torch.zeros(0, 4)
    assert on_two_ranks(lambda e: guide.info_nce(x, x, e)).tolist() == [0, 0]


def test_short_batch_has_the_right_targets_and_weight() -> None:
    """A local mean would give 0.276, and 0.776 together with ``rank * len(x)``."""
    x = torch.tensor([3.0, 3.0, 1.0]).diag().split([2, 1])
    losses = on_two_ranks(lambda e: guide.info_nce(x[e.rank], x[e.rank], e, scale=1.0))
    assert round(losses.mean().item(), 3) == 0.184


def test_queue_counts_once_but_hard_negatives_are_gathered() -> None:
    *x, queue = torch.eye(3).split(1)
    losses = on_two_ranks(lambda e: example.queue_loss(x[e.rank], x[e.rank], queue, e, 1.0)[0])
    assert round(losses.mean().item(), 3) == 0.551
    clip_loss = ClipLoss(symmetric=False)
    losses = on_two_ranks(lambda e: clip_loss(x[e.rank], x[e.rank], 1.0, hard_negatives=queue))
    assert round(losses.mean().item(), 3) == 0.744


def test_documents_of_different_lengths_need_padding() -> None:
    documents = [torch.tensor([[1]]), torch.tensor([[2, 2]])]
    with pytest.raises(ExchangeMismatch):
        on_two_ranks(lambda e: e.all_gather(documents[e.rank]))
    gathered = on_two_ranks(lambda e: e.all_gather(guide.pad_tokens(documents[e.rank], e, -1)))
    assert gathered.tolist() == [[[1, -1], [2, 2]]] * 2


# ---- means and statistics ------------------------------------------------------------------------

LABELS = torch.tensor([0, 2, 1, 1, -100, 2, -100])
CLASS_WEIGHTS = torch.tensor([1.0, 2.0, 5.0], dtype=torch.float64)


def variance(x: Tensor, _: Tensor, ring: Exchange) -> Tensor:
    n = ring.all_reduce(len(x))
    return global_mean((x - global_mean(x, ring)).square(), ring) * n / (n - 1)


def weighted_mean(x: Tensor, y: Tensor, ring: Exchange) -> Tensor:
    total = ring.all_reduce(cross_entropy(x, y, CLASS_WEIGHTS, reduction="sum"))
    return total / ring.all_reduce(CLASS_WEIGHTS[y[y != -100]].sum())


def evaluate(cell: str, x: Tensor, y: Tensor, ring: Exchange | None = None) -> Any:
    return eval(cell, vars(guide), {"x": x, "y": y, "mask": y > 0, "ring": ring})


# These rows have code in both cells. The other rows of the table describe their ports in words.
CELLS = re.findall(
    r"^\| `(.+?)`.*\| `(global_mean.+?)`", (ROOT / PAGE).read_text("utf-8"), re.MULTILINE
)
assert len(CELLS) == 5
TABLE: dict[str, tuple[Callable[..., Tensor], Callable[..., Tensor]]] = {
    **{left: (partial(evaluate, left), partial(evaluate, right)) for left, right in CELLS},
    "product": (lambda x, y: x.T @ x, lambda x, y, e: e.all_reduce(x.T @ x)),
    "variance": (lambda x, y: x.var(0), variance),
    "weights": (lambda x, y: cross_entropy(x, y, CLASS_WEIGHTS), weighted_mean),
    "maximum": (lambda x, y: x.amax(0), lambda x, y, e: e.all_gather(x).amax(0)),
}


@pytest.mark.parametrize("row", TABLE)
def test_row_of_the_table_inside_a_loss(row: str) -> None:
    original, port = TABLE[row]
    x = torch.randn(7, 3, dtype=torch.float64, requires_grad=True)
    example.check_port(
        lambda *inputs: original(*inputs).sin().sum(),
        lambda *inputs: port(*inputs).sin().sum(),
        (x, LABELS),
        sizes=[4, 0, 3],
    )


def test_port_that_combines_statistics_and_a_mask() -> None:
    def original(x: Tensor, targets: Tensor) -> Any:
        return (x.sum(1) - targets).square()[targets > 0].mean() + guide.original(x)

    def port(x: Tensor, targets: Tensor, ring: Exchange) -> Any:
        errors = (x.sum(1) - targets).square()
        return global_mean(errors, ring, mask=targets > 0) + guide.port(x, ring)

    x = torch.randn(7, 4, dtype=torch.float64, requires_grad=True)
    example.check_port(original, port, (x, torch.tensor([1, 1, 2, 0, 4, 0, 0])), sizes=[4, 0, 3])


@pytest.mark.parametrize(
    "port",
    [
        pytest.param(lambda x, e: x[x > 0].mean(), id="local mean"),
        pytest.param(lambda x, e: global_mean(x * (x > 0), e), id="wrong count"),
        pytest.param(lambda x, e: global_mean(x, e, mask=x > 0) + 1, id="only the value"),
        pytest.param(lambda x, e: 2 + 0 * x.sum(), id="only the gradient"),
    ],
)
def test_check_finds_a_wrong_port_of_a_small_loss(port: Callable[..., Tensor]) -> None:
    x = torch.tensor([1.0, 1.0, 4.0, 0.0], dtype=torch.float64, requires_grad=True)
    with pytest.raises(AssertionError, match="not close"):
        example.check_port(
            lambda x: 1e-8 * x[x > 0].mean(), lambda x, e: 1e-8 * port(x, e), (x,), sizes=[2, 2]
        )


# ---- under DDP -----------------------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("runtime", ["loop", "Trainer"])
@pytest.mark.ranks(2)
def test_accumulation_has_the_weights_of_one_large_batch(rank: int, runtime: str) -> None:
    torch.manual_seed(0)
    tokens, labels = torch.randint(4, (2, 5, 2, 3, 6))  # Each is (microbatch, rank, row, token).
    labels[torch.rand(labels.shape) < 0.4] = -100
    labels[1, 0] = -100
    steps = [slice(0, 3), slice(3, 5)]  # The last step is short.
    microbatches: Any = list(zip(tokens[:, rank], labels[:, rank], strict=True))
    reference = torch.nn.Embedding(4, 4, dtype=torch.float64)
    model = deepcopy(reference)

    def train(module: torch.nn.Module, backward: Callable[[slice], None]) -> None:
        optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
        for step in steps:
            optimizer.zero_grad()
            backward(step)
            optimizer.step()

    if runtime == "Trainer":
        # Only the gradients before the division are large enough to be clipped.
        trainer = make_runtime(
            runtime, max_epochs=1, accumulate_grad_batches=3, gradient_clip_val=1
        )
        module = Tagger(model)
        module.typical_count = 0.5
        trainer.fit(module, DataLoader(microbatches, batch_size=None))
    else:
        ring = Exchange(Ring, RawDDPAdapter())
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
        train(wrapped, lambda step: guide.accumulate(wrapped, microbatches[step], ring))
    train(
        reference,
        lambda step: cross_entropy(
            reference(tokens[step].flatten()), labels[step].flatten()
        ).backward(),
    )
    assert_close(model.weight, reference.weight, rtol=0, atol=1e-12)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("takes_mean", [False, True])
@pytest.mark.ranks(2)
def test_rank_without_a_pair_ignores_the_gathered_rows(rank: int, takes_mean: bool) -> None:
    def training_step(inputs: Tensor) -> Any:
        x = model.encoder(inputs)
        rows, _ = guide.gather_batch(x, model.ring)
        if takes_mean:
            return global_mean(x[:0, 0] if rank else (x @ rows.T).logsumexp(1), model.ring)
        return 0 * x.sum() if rank else (x @ rows.T).logsumexp(1).sum()

    torch.manual_seed(0)
    inputs = torch.randn(4, 3, dtype=torch.float64)
    encoder = torch.nn.Linear(3, 2, dtype=torch.float64)
    model = guide.Embedder(deepcopy(encoder), None)
    model.training_step = lambda batch, batch_idx: training_step(batch)
    make_runtime("Trainer", max_epochs=1).fit(model, DataLoader(inputs.split(2)[rank], 2))

    x = encoder(inputs)
    (x[:2] @ x.T).logsumexp(1).mean().backward()
    torch.optim.SGD(encoder.parameters(), lr=0.1).step()
    assert_close(model.encoder.state_dict(), encoder.state_dict(), rtol=0, atol=1e-12)


class LossWithHead(torch.nn.Module):
    """Has weights and a batch norm, which come after the gather."""

    def __init__(self) -> None:
        super().__init__()
        self.head = torch.nn.Sequential(torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 5))

    def forward(self, x: Tensor, targets: Tensor) -> Tensor:
        return diagonal_loss(normalize(self.head(x)) @ targets.T)


@pytest.mark.sample("ranks=3-uneven")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("sampling", ["uneven", "padded", "global"])
@pytest.mark.ranks(3)
def test_trainer_has_the_weights_and_logs_of_single_process(rank: int, sampling: str) -> None:
    torch.manual_seed(0)
    dataset = TensorDataset(*(torch.randn(10, 5) + 0.7 * torch.randn(2, 10, 5)))
    reference = guide.Embedder(torch.nn.Linear(5, 4), LossWithHead())
    model = deepcopy(reference)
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
        steps = [list(range(6)), list(range(6, 10))]
        sampler = global_batch_sampler(
            dataset, model.ring, batch_size=6, replicate=(), shuffle=False
        )
        loader = DataLoader(dataset, batch_sampler=sampler)
    trainer = make_runtime("Trainer", max_epochs=1, use_distributed_sampler=sampling != "uneven")
    trainer.fit(model, loader)

    optimizer = reference.configure_optimizers()
    losses = []
    for rows in steps:
        inputs, targets = dataset[rows]
        loss = reference.loss(reference.encoder(inputs), targets)
        losses += [loss] * len(rows)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    assert_close(model.state_dict(), reference.state_dict())
    assert_close(trainer.callback_metrics["loss_step"], losses[-1])
    assert_close(trainer.callback_metrics["loss_epoch"], torch.stack(losses).mean())
