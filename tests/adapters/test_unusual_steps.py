"""Tests for Trainer steps with a constant loss, a late backward pass or an early end."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from tests.support import accelerator
from tests.support.docs import ROOT, blocks
from tests.support.rank_local_jobs import assert_same, batches, linear, loader
from tests.support.unusual_steps import (
    FineTuner,
    Model,
    keep_loss,
    make_model,
    make_trainer,
    save_untrained,
    sgd,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


def mean_loss(layer: nn.Module, index: int) -> Tensor:
    """Compute the mean of the losses of two ranks' encoders in one process."""
    first, second = (torch.tanh(layer(batches(rank)[index])) for rank in range(2))
    return (first + first * second).mean() / 2


def assert_gradients(model: Any, factors: list[int]) -> None:
    """Compare with one process, in which the loss of each batch has the given factor."""
    layer = linear(0)
    for index, factor in enumerate(factors):
        (factor * mean_loss(layer, index)).backward()
    assert_same([x.grad for x in model.parameters()], [x.grad for x in layer.parameters()])


# ---- a constant loss -----------------------------------------------------------------------------

NO_GRAD_CASES = [
    "all_gather",
    "shift",
    "head",
    "joined",
    "checkpoint",
    "accumulation",
    "find_unused_parameters",
    "gradient_as_bucket_view",
]


def check_no_grad_loss(case: str, rank: int, size: int, **options: Any) -> None:
    accumulate = 2 if case == "accumulation" else 1
    everyone = range(size)
    # These ranks return a constant. With a shift, rank 0 is the only idle rank of batch 6.
    skipping = [everyone, [], everyone, everyone, [], everyone, [0, 1], [0], everyone, []]
    if case == "head":  # A rank that gets gradients for only the encoder would raise.
        skipping[6:8] = [[], []]

    def make_head() -> nn.Module:
        return linear(1) if case == "head" else nn.Identity()

    def forward(self: Any, x: Tensor) -> Any:
        send = self.ring.all_gather if case == "all_gather" else self.ring.shift
        return send(self.encoder.layer(x))

    def training_step(self: Any, x: Tensor, batch_idx: int) -> Any:
        y = checkpoint(self, x, use_reentrant=False) if case == "checkpoint" else self(x)
        loss = self.head(y).square().mean()
        if rank in skipping[batch_idx]:
            loss = torch.zeros((), requires_grad=True)
        return self.ring.join(loss) if case == "joined" else loss

    model = make_model(forward=forward, training_step=training_step)
    model.head = make_head()
    strategy = DDPStrategy(
        find_unused_parameters=case == "find_unused_parameters",
        gradient_as_bucket_view=case == "gradient_as_bucket_view",
    )
    xs = [batches(other)[0] for other in everyone]
    trainer = make_trainer(strategy=strategy, accumulate_grad_batches=accumulate, **options)
    trainer.fit(model, torch.stack([xs[rank]] * len(skipping)))

    expected = nn.Sequential(linear(0), make_head())
    optimizer = sgd(expected)
    for index, skipped in enumerate(skipping):
        for other in set(everyone) - set(skipped):
            x = torch.cat(xs) if case == "all_gather" else xs[other - 1]
            (expected(x).square().mean() / size / accumulate).backward()
        if (index + 1) % accumulate == 0:
            optimizer.step()
            optimizer.zero_grad()
    assert_same(list(model.parameters()), list(expected.parameters()))


@pytest.mark.sample("ranks=3-joined", "ranks=2-head")
@pytest.mark.ranks(2, 3, timeout=100)
@pytest.mark.parametrize("case", NO_GRAD_CASES)
def test_no_grad_loss_after_an_exchange(case: str, rank: int, world_size: int) -> None:
    check_no_grad_loss(case, rank, world_size)


@pytest.mark.slow
@accelerator.ranks(3)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_no_grad_loss_on_an_accelerator(rank: int) -> None:
    for case in ("all_gather", "shift", "head"):
        check_no_grad_loss(case, rank, 3, accelerator="gpu")


# ---- the end of a batch or a run -----------------------------------------------------------------


@pytest.mark.ranks(2, timeout=60)
def test_backward_at_the_end_of_the_batch_is_joined(rank: int) -> None:
    def training_step(self: Any, x: Tensor) -> None:
        self.loss = self.encoder(x)

    def backward(self: Any, *_: object) -> None:
        self.manual_backward(self.loss)

    model = make_model(manual=True, training_step=training_step, on_train_batch_end=backward)
    make_trainer().fit(model, loader(rank))
    assert_gradients(model, [1, 1, 1, 1])


@pytest.mark.ranks(2, timeout=60)
def test_skipped_batch_is_freed_although_an_earlier_callback_exchanges(rank: int) -> None:
    """A validation follows batch 2, and the epoch ends with batch 3."""
    skipped: list[weakref.ref[Tensor]] = []

    def check_freed(*_: object) -> None:
        assert all(reference() is None for reference in skipped)

    def compute_loss(_trainer: Any, module: Any, x: Tensor, _index: int) -> None:
        module.loss = module.encoder(x)

    def training_step(self: Any, x: Tensor, batch_idx: int) -> None:
        check_freed()
        if batch_idx == 1:
            self.manual_backward(self.loss)
            assert_gradients(self, [0, 1])
        else:
            saved = x.clone()
            skipped.append(weakref.ref(saved))
            self.encoder(saved)

    checks = ("on_validation_start", "validation_step", "on_train_epoch_end")
    hooks = dict.fromkeys(checks, check_freed)
    model = make_model(manual=True, training_step=training_step, **hooks)
    callback = LambdaCallback(on_train_batch_start=compute_loss)
    make_trainer(callbacks=callback, val_check_interval=3).fit(model, loader(rank), loader(rank))
    assert len(skipped) == 3


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(2, 3, timeout=60)
def test_rank_that_exits_delivers_its_last_sum(rank: int, world_size: int) -> None:
    def on_train_batch_end(self: Any, *_: object) -> None:
        pending = self.ring.all_reduce(torch.ones(1_000_000), async_op=True)
        if rank == 0:
            assert pending.wait().eq(world_size).all()
        sys.exit(3)  # A scheduler may requeue a job that has a certain code.

    with pytest.raises(SystemExit):
        make_trainer().fit(make_model(on_train_batch_end=on_train_batch_end), loader(rank))


@pytest.mark.ranks(2, timeout=60)
def test_uneven_validation_streams_may_end_inside_a_step(rank: int) -> None:
    class Stream:
        def __iter__(self) -> Iterator[int]:
            return iter(range(3 + rank))

    def validation_step(_self: Any, dataloader_iter: Any) -> None:
        next(dataloader_iter)

    def count_ranks(self: Any) -> None:
        assert self.ring.all_reduce(1) == 2

    model = make_model(validation_step=validation_step, on_validation_epoch_end=count_ranks)
    make_trainer(max_epochs=2).fit(model, loader(rank), Stream())
    expected = Model()
    make_trainer(max_epochs=2).fit(expected, loader(rank))
    assert_same(model.state_dict(), expected.state_dict())


def step_of_guide(containing: str) -> Any:
    (code,) = [code for _, code in blocks("docs/gradients.md") if containing in code]
    namespace: dict[str, Any] = {"torch": torch}
    exec(code, namespace)
    return namespace["training_step"]


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=60)
def test_outer_module_with_an_adapter_joins_the_loss(rank: int, tmp_path: Path) -> None:
    model = FineTuner(save_untrained(tmp_path), has_adapter=True)
    make_trainer().fit(model, loader(rank))
    expected = linear(0)
    optimizer = sgd(expected)
    for index in range(4):
        optimizer.zero_grad()
        mean_loss(expected, index).backward()
        optimizer.step()
    assert_same(list(model.parameters()), list(expected.parameters()))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=60)
@pytest.mark.parametrize("strategy", ["ddp", "ddp_find_unused_parameters_true"])
def test_advice_for_several_backward_passes_is_exact(strategy: str, rank: int) -> None:
    def check(data: Any, factors: list[int], **members: Any) -> None:
        model = make_model(manual=True, **members)
        make_trainer(strategy=strategy).fit(model, data)
        assert_gradients(model, factors)

    def joined_loss(self: Any, x: Tensor) -> Any:
        return self.ring.join(self.encoder(x))

    pairs = torch.stack(batches(rank)).unflatten(0, (2, 2))
    check(pairs, [1, 1, 1, 1], training_step=step_of_guide("self.compute_loss("))
    check(loader(rank), [5, 5, 5, 5], training_step=step_of_guide("retain_graph"))
    check(loader(rank), [1, 0, 1, 0], training_step=keep_loss, compute_loss=joined_loss)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=60)
def test_guide_quotes_the_error_of_two_forward_passes_without_a_join(rank: int) -> None:
    def training_step(self: Any, x: Tensor) -> None:
        for loss in [self.encoder(x), self.encoder(x)]:
            self.manual_backward(loss)

    message = "has already run and freed" if rank else "backward through the graph a second time"
    with pytest.raises(RuntimeError, match=message):
        make_trainer().fit(make_model(manual=True, training_step=training_step), loader(rank))
    assert message in (ROOT / "docs/gradients.md").read_text("utf-8")
