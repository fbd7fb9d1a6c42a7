"""Jobs that run a full training step of a deep model."""

from __future__ import annotations

import logging
import os
import time
import warnings
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import NamedTuple

import lightning
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring

from ... import models
from ...baselines import plain
from .job import Fit, Fits, Job, Jobs, Side, always

_LEARNING_RATE = 0.01

# Maps the model's features to the loss, and to the value to log, if any.
Loss = Callable[[Tensor], tuple[Tensor, Tensor | None]]


class Task(NamedTuple):
    """A model, its batches, and the loss with and without the library."""

    model: Callable[[], nn.Module]
    batch: Callable[[], Tensor]
    ours: Callable[[Exchange, Tensor], tuple[Tensor, Tensor | None]]
    rival: Loss


def _gather_and_log(ring: Exchange, features: Tensor) -> tuple[Tensor, Tensor]:
    loss = models.similarity_loss(features, ring.all_gather(features))
    logged = ring.all_reduce(loss, "mean")  # Users often don't detach the loss first.
    return ring.join(loss), logged


def _gather_and_log_by_hand(features: Tensor) -> tuple[Tensor, Tensor]:
    loss = models.similarity_loss(features, plain.all_gather_any_length_with_grad(features))
    return loss, plain.all_reduce(loss.detach()) / dist.get_world_size()


def _shift(ring: Exchange, features: Tensor) -> tuple[Tensor, None]:
    return ring.join(models.similarity_loss(features, ring.shift(features))), None


def _shift_by_hand(features: Tensor) -> tuple[Tensor, None]:
    return models.similarity_loss(features, plain.shift_with_grad(features)), None


_BERT = Task(models.Bert, models.random_tokens, _gather_and_log, _gather_and_log_by_hand)
_RESNET = Task(models.resnet, models.random_images, _shift, _shift_by_hand)


def _replica(task: Task) -> nn.Module:
    """Return the task's model, with the same weights on every rank and in every call."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return task.model()


def _gradients(model: nn.Module) -> list[Tensor | None]:
    return [weight.grad for weight in model.parameters()]


def _prepare_lightning() -> None:
    warnings.filterwarnings("ignore", module="lightning")
    logging.disable(logging.INFO)
    os.environ["LOCAL_RANK"] = str(dist.get_rank())  # Stops Lightning from spawning ranks.


# ---- The Trainer ---------------------------------------------------------------------------------


class _HandWrittenModule(lightning.LightningModule):
    def __init__(self, task: Task) -> None:
        super().__init__()
        self.model = _replica(task)
        self.loss = task.rival
        self.starts: list[float] = []

    def training_step(self, batch: Tensor) -> Tensor:
        self.starts.append(time.perf_counter())
        loss, logged = self.loss(self.model(batch))
        if logged is not None:
            self.log("loss", logged)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), _LEARNING_RATE)


class _ExchangeModule(_HandWrittenModule):
    def __init__(self, task: Task) -> None:
        super().__init__(task)
        self.ring = Exchange(Ring(), LightningAdapter(self))
        self.loss = partial(task.ours, self.ring)


def _trainer(task: Task, ring: Exchange) -> Fits:
    _prepare_lightning()
    batch = task.batch()

    def fit(module_type: type[_HandWrittenModule], steps: int) -> Fit:
        module = module_type(task)
        trainer = lightning.Trainer(  # barebones=True would turn off self.log.
            accelerator="cpu",
            devices=ring.size,
            strategy="ddp",
            max_epochs=1,
            logger=False,
            enable_checkpointing=False,
            enable_model_summary=False,
            enable_progress_bar=False,
        )
        trainer.fit(module, batch.expand(steps, *batch.shape))  # Each row is one batch.
        return Fit(module.starts, values=(trainer.callback_metrics, _gradients(module)))

    return Fits(partial(fit, _ExchangeModule), partial(fit, _HandWrittenModule))


# ---- Custom training loops -----------------------------------------------------------------------


def _training_step(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    loss_function: Loss,
    backward: Callable[[Tensor], object] = Tensor.backward,
) -> Side:
    """Return a function that trains on a batch and returns the logged value and the gradients."""
    weights = list(model.parameters())

    def step(batch: Tensor) -> object:
        optimizer.zero_grad()
        loss, logged = loss_function(model(batch))
        backward(loss)
        optimizer.step()
        return None if logged is None else logged.detach(), [weight.grad for weight in weights]

    return step


def _fabric(task: Task, ring: Exchange) -> Job:
    _prepare_lightning()

    def side(*, is_ours: bool) -> Side:
        fabric = lightning.Fabric(accelerator="cpu", devices=ring.size, strategy="ddp")
        fabric.launch()
        loss = task.rival
        if is_ours:
            loss = partial(task.ours, Exchange(Ring(), FabricAdapter(fabric)))
        model = _replica(task)
        wrapped, optimizer = fabric.setup(
            model, torch.optim.SGD(model.parameters(), _LEARNING_RATE)
        )
        return _training_step(wrapped, optimizer, loss, fabric.backward)

    return Job(always(task.batch()), side(is_ours=True), side(is_ours=False), is_long=True)


def _ddp(task: Task, ring: Exchange) -> Job:
    def side(loss: Loss) -> Side:
        model = DistributedDataParallel(_replica(task))
        return _training_step(model, torch.optim.SGD(model.parameters(), _LEARNING_RATE), loss)

    ours = side(partial(task.ours, ring))
    return Job(always(task.batch()), ours, side(task.rival), is_long=True)


def _pipeline(ring: Exchange) -> Job:
    """Pass one microbatch through a pipeline with 12 layers per stage, forward and backward."""
    our_stage = models.encoder()
    rival_stage = deepcopy(our_stage)
    rank = ring.rank
    is_first = rank == 0
    is_last = rank == ring.size - 1

    def loss_of(hidden: Tensor) -> Tensor:
        return models.similarity_loss(hidden[:, 0], hidden[:, 1])

    def ours(x: Tensor) -> object:
        our_stage.zero_grad()
        if not is_first:
            received = ring.permute(None, [(rank - 1, rank)], like=x)
            assert received is not None
            x = received
        hidden = our_stage(x)
        if is_last:
            loss = loss_of(hidden)
        else:
            ring.permute(hidden, [(rank, rank + 1)])
            loss = torch.zeros(())
        ring.join(loss).backward()
        return _gradients(our_stage)

    def rival(x: Tensor) -> object:
        rival_stage.zero_grad()
        if not is_first:
            x = plain.receive(x, rank - 1).requires_grad_()
        hidden = rival_stage(x)
        if is_last:
            loss_of(hidden).backward()
        else:
            plain.send(hidden.detach(), rank + 1)
            hidden.backward(plain.receive(hidden, rank + 1))
        if not is_first:
            assert x.grad is not None
            plain.send(x.grad, rank - 1)
        return _gradients(rival_stage)

    x = torch.randn(models.BATCH_SIZE, models.TOKENS, models.WIDTH)
    return Job(always(x), ours, rival, is_long=True)


def _grad(ring: Exchange) -> Job:
    model = models.Bert()
    weights = list(model.parameters())

    def loss(shift: Callable[[Tensor], Tensor], tokens: Tensor) -> Tensor:
        features = model(tokens)
        return models.similarity_loss(features, shift(features))

    return Job(
        always(models.random_tokens()),
        ours=lambda tokens: ring.grad(loss(ring.shift, tokens), weights),
        rival=lambda tokens: torch.autograd.grad(loss(plain.shift_with_grad, tokens), weights),
        is_long=True,
    )


JOBS: Jobs = {
    "Trainer, BERT, gather and log the loss": partial(_trainer, _BERT),
    "Fabric, BERT, gather and log the loss": partial(_fabric, _BERT),
    "DDP, BERT, gather and log the loss": partial(_ddp, _BERT),
    "Trainer, ResNet, shift the features": partial(_trainer, _RESNET),
    "Fabric, ResNet, shift the features": partial(_fabric, _RESNET),
    "DDP, ResNet, shift the features": partial(_ddp, _RESNET),
    "pipeline, 12 layers per stage": _pipeline,
    "`grad` through BERT": _grad,
}
