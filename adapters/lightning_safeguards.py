"""Keeps ``Trainer.fit`` from hanging, or from training nothing, when its ranks differ."""

from __future__ import annotations

import warnings
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch import distributed as dist

from adapters.lightning_batches import EvenBatches
from adapters.lightning_strategy import is_instance
from collectives import Exchange, Ring
from collectives.runtime.bind import GroupAdapter, default_group
from collectives.training.agreement import PATIENCE, counters, gather_integers
from collectives.training.ddp import (
    ReductionGuard,
    check_same_tensors,
    needs_ddp,
    replace_ddp,
    shared_parameters,
)
from collectives.training.parts import find_parts

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch.utils.hooks import RemovableHandle

_ROLL_CALL = "safeguards"
_GRADIENT_CHECK_BATCH = 10  # A warm-up may leave the very first batches without gradients.


class Safeguards:
    """The checks of one call of ``fit``.

    Most of them communicate, but a program may create its adapter on only some ranks. So each rank
    that has one says so in the store before Lightning's barrier after ``setup``, and the checks
    start only if all ranks have.

    Attributes:
        world: An Exchange over all ranks, once it is known that all of them take part.
        batches: The check for uneven batches, under the same condition.
    """

    def __init__(self, trainer: Any) -> None:
        self.world: Exchange | None = None
        self.batches: EvenBatches | None = None
        self._trainer = trainer
        self._has_answered = False
        self._guard: ReductionGuard | None = None
        self._handles: list[RemovableHandle] = []
        self._batch_count = 0
        self._has_run_backward = False
        self._has_seen_gradient = False
        self._borrowed_steps = 0

    # ---- before training -------------------------------------------------------------------------

    def make_world(self) -> Exchange | None:
        """Return a new Exchange over the Trainer's ranks, if there are several."""
        group = default_group()
        trainer = self._trainer
        if group is None or not 1 < trainer.world_size == group.size():
            return None
        adapter = GroupAdapter(default_group, trainer.strategy.root_device)
        return Exchange(Ring, adapter, timeout=PATIENCE)

    def answer_roll_call(self) -> None:
        """Tell the other ranks that this one takes part. Call this in a ``setup`` hook."""
        if not self._has_answered and self.make_world() is not None:
            self._has_answered = True
            _count(1)

    def end_roll_call(self) -> None:
        """Reset the count for the next run."""
        if self._has_answered:
            self._has_answered = False
            with suppress(dist.DistError):  # The run may be ending because the store is gone.
                _count(-1)

    def start(self) -> None:
        """Find out whether all ranks take part. Call this after ``setup``, as often as you like."""
        trainer = self._trainer
        if self.world is not None:
            return
        is_marked = find_parts(trainer.lightning_module) is not None  # That takes all ranks.
        if is_marked or (self._has_answered and _count(0) >= trainer.world_size):
            self.world = self.make_world()
        if self.world is not None:
            self.batches = EvenBatches(trainer, self.world)

    def configure_ddp(self, wrap: Callable[[], None]) -> None:
        """Wrap the module in DDP by calling ``wrap``, unless it has nothing to average."""
        self.start()
        trainer = self._trainer
        module = trainer.lightning_module
        if self.world is None:
            if trainer.world_size > 1 or needs_ddp(module):
                wrap()
            return
        is_marked = find_parts(module) is not None  # The parts have then done the same.
        if not is_marked:
            check_same_tensors(module, self.world)
        if needs_ddp(module):
            wrap()
            if isinstance(trainer.strategy.model, nn.parallel.DistributedDataParallel):
                self._guard = ReductionGuard(trainer.strategy.model, self.world)
        elif not is_marked:
            self._handles = replace_ddp(module, self.world)

    # ---- a batch ---------------------------------------------------------------------------------

    def start_backward(self) -> None:
        """Call this before each backward pass."""
        if self._guard is not None:
            self._guard.start_backward()

    def finish_backward(self, *, on_all_ranks: bool) -> None:
        """Call this after each backward pass. See :meth:`ReductionGuard.finish_backward`."""
        if not self._has_seen_gradient and self._batch_count < _GRADIENT_CHECK_BATCH:
            self._has_run_backward = True
            self._has_seen_gradient = self._has_gradient()
        if self._guard is not None:
            self._guard.finish_backward(on_all_ranks=on_all_ranks)

    def _has_gradient(self) -> bool:
        module = self._trainer.lightning_module
        parameters: set[Tensor] = set(module.parameters())
        if self._guard is not None:
            if self._guard.has_seen_gradient:
                return True
            parameters -= set(shared_parameters(module).values())  # DDP may have written zeros.
        return any(x.grad is not None for x in parameters)

    def end_batch(self, index: int) -> None:
        """Call this after each training batch, before the checkpoint callbacks."""
        if self.batches is not None:
            self.batches.end_batch(index)
        self._batch_count += 1
        if self._batch_count == _GRADIENT_CHECK_BATCH:
            self._warn_if_nothing_is_trained()
        if self.world is None:
            return
        module = self._trainer.lightning_module
        # If no rank starts a batch before all have ended the previous one, an exception finds all
        # parts at the same step, and each rank in an exchange, where it learns of it.
        saves_parts = find_parts(module) is not None and _saves_on_exception(self._trainer)
        if saves_parts or not module.automatic_optimization:
            self._agree_on_global_step(self.world)

    def _agree_on_global_step(self, world: Exchange) -> None:
        """Count the optimizer steps of the rank that has taken most, on all ranks.

        Otherwise, only some ranks would reach ``max_steps`` or enter ``ModelCheckpoint``.
        """
        trainer = self._trainer
        own = trainer.global_step - self._borrowed_steps
        (most,) = max(gather_integers(world, "count_steps", own))
        if not trainer.lightning_module.automatic_optimization:
            progress = trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress.total
            difference = most - trainer.global_step
            progress.ready += difference
            progress.completed += difference
            self._borrowed_steps = most - own

    # ---- after training --------------------------------------------------------------------------

    def end_training(self) -> None:
        """Call this when training has ended without an exception."""
        if self._batch_count < _GRADIENT_CHECK_BATCH:
            self._warn_if_nothing_is_trained()

    def _warn_if_nothing_is_trained(self) -> None:
        trainer = self._trainer
        expects_gradient = self._has_run_backward and has_trainable(trainer.lightning_module)
        rows = [[int(expects_gradient), int(self._has_seen_gradient)]]
        if self.world is not None:
            rows = gather_integers(self.world, "count_gradients", *rows[0])
        elif trainer.world_size > 1:
            return
        is_expected = any(expected for expected, _ in rows)
        is_seen = any(seen for _, seen in rows)
        if is_expected and not is_seen and trainer.is_global_zero:
            warnings.warn(
                "fit: no parameter has received a gradient on any rank, so nothing is being"
                " trained. A tensor from a neighbor requires grad even if it was not computed from"
                " parameters; exchange the outputs of the model, without detach()",
                stacklevel=1,
            )

    def close(self) -> None:
        """Remove all hooks."""
        self.end_roll_call()
        if self._guard is not None:
            self._guard.close()
        for handle in self._handles:
            handle.remove()


def _count(increment: int) -> int:
    group = default_group()
    assert group is not None
    return counters(group).add(_ROLL_CALL, increment)


def _saves_on_exception(trainer: Any) -> bool:
    for callback in trainer.checkpoint_callbacks:
        if is_instance(callback, "OnExceptionCheckpoint"):
            return True
        if getattr(callback, "save_on_exception", False):
            return True
    return False


# ---- ranks without parameters --------------------------------------------------------------------


def has_trainable(module: nn.Module) -> bool:
    """Return whether any parameter of a module requires grad."""
    return any(x.requires_grad for x in module.parameters())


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
    """Let a module without trainable parameters return no loss, which Lightning refuses here."""
    output = step(*args, **kwargs)
    return torch.zeros((), device=strategy.root_device) if output is None else output
