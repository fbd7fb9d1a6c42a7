"""Keeps ``Trainer.fit`` from hanging, or from training nothing, when its ranks differ."""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING, Any

import torch
from torch import distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from collectives._training.agreement import RollCall, gather_integers, world_exchange
from collectives._training.parts.ddp import (
    DDPGuard,
    check_same_tensors,
    needs_ddp,
    replace_ddp,
    shared_parameters,
)
from collectives._training.parts.run import warn_if_built_apart
from collectives._training.parts.state import find_parts

from . import internals
from .batches import EvenBatches, check_epoch_was_not_empty, ignores_epochs

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch.utils.hooks import RemovableHandle

    from collectives import Exchange

_GRADIENT_CHECK_BATCH = 10  # A warm-up may leave the very first batches without gradients.


class Safeguards:
    """The checks of one call of ``fit``.

    Most of them communicate, but a program may create its adapter on only some ranks. So each rank
    that has one says so in the store before Lightning's barrier after ``setup``, and the checks
    start only if all ranks have.

    Attributes:
        world: An Exchange over all ranks, once it is known that all of them take part.
        batches: The check for uneven batches, under the same condition. It is off if the Trainer
            counts only steps.
        ddp: The guard of the DDP wrapper, under the same condition, if there is a wrapper.
    """

    def __init__(self, trainer: Any) -> None:
        self.world: Exchange | None = None
        self.batches: EvenBatches | None = None
        self.ddp: DDPGuard | None = None
        self._trainer = trainer
        self._frozen_hooks: list[RemovableHandle] = []
        self._counts_only_steps = False
        self._roll_call = RollCall()
        self._batch_count = 0
        self._has_run_backward = False
        self._has_seen_gradient = False
        self._borrowed_steps = 0

    @property
    def ignores_epochs(self) -> bool:
        """Whether the ranks may be in different epochs."""
        if self.batches is None:
            return self._counts_only_steps
        return self.batches.has_parted

    @property
    def is_aligned(self) -> bool:
        """Whether all ranks have ended the latest batch together, so that they may communicate."""
        return self.batches is None or self.batches.is_aligned

    def training_batch(self) -> tuple[int, ...]:
        """Return a position in training that is equal on all ranks of a correct job."""
        trainer = self._trainer
        if not self.ignores_epochs:
            return (trainer.current_epoch, trainer.fit_loop.batch_idx)
        if self.batches is not None and trainer.lightning_module.automatic_optimization:
            return (trainer.global_step,)  # The ranks may accumulate different numbers of batches.
        return (trainer.fit_loop.total_batch_idx,)

    # ---- before training -------------------------------------------------------------------------

    def make_world(self) -> Exchange | None:
        """Return a new Exchange over the Trainer's ranks, if there are several."""
        trainer = self._trainer
        if trainer.world_size == 1 or not dist.is_initialized():
            return None
        if trainer.world_size != dist.get_world_size():
            return None
        return world_exchange(trainer.strategy.root_device)

    def answer_roll_call(self) -> None:
        """Tell the other ranks that this one takes part. Call this in a ``setup`` hook."""
        if not self._roll_call.has_answered and self.make_world() is not None:
            self._roll_call.answer()

    def take_roll_call(self) -> None:
        """Find out whether all ranks take part. This may be repeated."""
        if self.world is not None:
            return
        # rank_local must be called on all ranks, so a marked module needs no roll call.
        is_marked = find_parts(self._trainer.lightning_module) is not None
        if is_marked or self._roll_call.is_complete():
            self.world = self.make_world()

    def start_training(self) -> None:
        """Start to compare the batches, if all ranks take part."""
        self._roll_call.withdraw()
        if self.world is None:
            return
        trainer = self._trainer
        if ignores_epochs(trainer) or not internals.supports(trainer, internals.BATCH_CHECKS):
            self._counts_only_steps = True
        else:
            self.batches = EvenBatches(trainer, self.world)
            self.batches.start_training()

    def configure_ddp(self, configure: Callable[[], None]) -> None:
        """Call the strategy's method of this name, unless DDP would have nothing to average."""
        self.take_roll_call()
        trainer = self._trainer
        module = trainer.lightning_module
        is_marked = find_parts(module) is not None  # Its parts have then been prepared already.
        if not is_marked and internals.wraps_in_its_own_way(trainer.strategy):
            configure()
            return
        if self.world is None:
            if trainer.world_size > 1 or needs_ddp(module):
                configure()
            return
        if not is_marked:
            check_same_tensors(shared_parameters(module), self.world)
        warn_if_built_apart(module, self.world)
        if needs_ddp(module):
            configure()
            if isinstance(trainer.strategy.model, DistributedDataParallel):
                self.ddp = DDPGuard(trainer.strategy.model, self.world)
        elif not is_marked:
            self._frozen_hooks = replace_ddp(module, self.world)

    # ---- a batch ---------------------------------------------------------------------------------

    def check_samples(self, batch: object) -> None:
        """Compare the first batch. Call this once it is known that all ranks have one."""
        parts = find_parts(self._trainer.lightning_module)
        if parts is not None:
            parts.run.check_samples(batch)

    def finish_backward(self, *, on_all_ranks: bool) -> None:
        """Call this after each backward pass. See :meth:`DDPGuard.finish_backward`."""
        self._has_run_backward = True
        self._look_for_gradient()
        module = self._trainer.lightning_module
        if _has_own_backward(module):
            self._has_seen_gradient = True  # It may apply the gradients without storing them.
            if any(x.grad is not None for x in module.parameters()):
                on_all_ranks = False  # With autograd.grad, no rank enters DDP's all-reduce.
        if self.ddp is not None:
            self.ddp.finish_backward(on_all_ranks=on_all_ranks)

    def check_gradients(self) -> None:
        """Call this before the gradients are used."""
        self._look_for_gradient()
        if self.ddp is not None:
            self.ddp.end_step()

    def _look_for_gradient(self) -> None:
        if self._has_seen_gradient or self._batch_count >= _GRADIENT_CHECK_BATCH:
            return
        if self.ddp is not None:
            self._has_seen_gradient = self.ddp.has_gradient()
        else:
            parameters = self._trainer.lightning_module.parameters()
            self._has_seen_gradient = any(x.grad is not None for x in parameters)

    def end_batch(self, index: int) -> None:
        """Call this after each training batch, before the checkpoint callbacks."""
        self.check_gradients()
        if self.batches is not None:
            self.batches.end_batch(index)
        self.check_samples(None)  # Lightning does not start a batch that is None.
        if not self.is_aligned:
            return
        self._batch_count += 1
        if self._batch_count == _GRADIENT_CHECK_BATCH:
            self._warn_if_nothing_is_trained()
        is_manual = not self._trainer.lightning_module.automatic_optimization
        if self.world is not None and is_manual:
            self._agree_on_global_step(self.world)

    def _agree_on_global_step(self, world: Exchange) -> None:
        """Count the optimizer steps of the rank that has taken most, on all ranks.

        Otherwise, only some ranks would reach ``max_steps`` or enter ``ModelCheckpoint``. If this
        rank has taken 3 steps and another one 5, its ``global_step`` is 5, of which 2 are borrowed.
        """
        trainer = self._trainer
        own = trainer.global_step - self._borrowed_steps
        rows = gather_integers(world, "count_steps", own)
        most = max(steps for (steps,) in rows)
        progress = trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress.total
        difference = most - trainer.global_step
        progress.ready += difference
        progress.completed += difference
        self._borrowed_steps = most - own

    # ---- after training --------------------------------------------------------------------------

    def end_epoch(self) -> None:
        """Call this after each training epoch, before the checkpoint callbacks."""
        if self.batches is not None:
            self.batches.end_epoch()
        if self.world is not None and self.ignores_epochs:
            check_epoch_was_not_empty(self._trainer, self.world)

    def end_training(self) -> None:
        """Call this when training has ended without an exception."""
        if self.batches is not None:
            self.batches.end_training()
        if self._batch_count < _GRADIENT_CHECK_BATCH:
            self._warn_if_nothing_is_trained()

    def _warn_if_nothing_is_trained(self) -> None:
        trainer = self._trainer
        expects_gradient = self._has_run_backward and optimizes_something(trainer)
        own_row = [int(expects_gradient), int(self._has_seen_gradient)]
        if self.world is not None:
            rows = gather_integers(self.world, "count_gradients", *own_row)
        elif trainer.world_size == 1:
            rows = [own_row]
        else:
            return  # Another rank may have gradients, and cannot be asked.
        is_expected = any(expected for expected, _ in rows)
        is_seen = any(seen for _, seen in rows)
        if is_expected and not is_seen and trainer.is_global_zero:
            warnings.warn(
                "fit: no parameter has received a gradient on any rank, so nothing is being"
                " trained. A tensor from a neighbor requires grad even if it was not computed from"
                " parameters; exchange the outputs of the model, without detach(), and check that"
                " its parameters are not frozen",
                stacklevel=1,
            )

    def close(self) -> None:
        """Remove all hooks."""
        self._roll_call.withdraw()
        if self.ddp is not None:
            self.ddp.close()
        for hook in self._frozen_hooks:
            hook.remove()


def _has_own_backward(module: Any) -> bool:
    """Return whether a module overrides ``backward``, and may thus bypass its parameters' hooks."""
    return getattr(module.backward, "__qualname__", None) != "LightningModule.backward"


# ---- ranks without parameters --------------------------------------------------------------------


def optimizes_something(trainer: Any) -> bool:
    """Return whether an optimizer of this rank has a parameter that is not empty."""
    for optimizer in trainer.optimizers:
        for group in optimizer.param_groups:
            if any(x.numel() > 0 for x in group["params"]):
                return True
    return False


def setup_optimizers(strategy: Any, setup: Callable[[Any], None], trainer: Any) -> None:
    """Lend an empty parameter to a module that has none, since optimizers refuse an empty list."""
    module = strategy.lightning_module
    if next(module.parameters(), None) is not None:
        setup(trainer)
        return
    module.register_parameter("no_parameters", nn.Parameter(torch.empty(0, device=module.device)))
    try:
        setup(trainer)
    finally:
        del module.no_parameters


def training_step(strategy: Any, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Let a module that optimizes nothing return no loss, which Lightning refuses here."""
    output = step(*args, **kwargs)
    if output is None:
        return torch.zeros((), device=strategy.root_device)
    return output
