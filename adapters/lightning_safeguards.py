"""Keeps ``Trainer.fit`` from hanging, or from training nothing, when its ranks differ."""

from __future__ import annotations

import warnings
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch import distributed as dist

from adapters.lightning_batches import EvenBatches, check_epoch_was_not_empty, ignores_epochs
from collectives import Exchange, Ring
from collectives.errors import MalformedRecord
from collectives.runtime.bind import GroupAdapter, default_group
from collectives.training.agreement import PATIENCE, counters, gather_integers, make_patient
from collectives.training.ddp import (
    ReductionGuard,
    check_same_tensors,
    needs_ddp,
    replace_ddp,
    shared_parameters,
)
from collectives.training.parts import find_parts
from collectives.utils.records import add_to_counter
from collectives.utils.settings import MAX_TIMEOUT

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
        ignores_epochs: Whether that check is off because the ranks may be in different epochs.
    """

    def __init__(self, trainer: Any) -> None:
        self.world: Exchange | None = None
        self.batches: EvenBatches | None = None
        self.ignores_epochs = False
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
        # Without the safeguards, the ranks would wait in a collective with the strategy's timeout.
        timeout = getattr(trainer.strategy, "_timeout", None)  # private Lightning API
        seconds = 0.0 if timeout is None else timeout.total_seconds()
        seconds = min(max(seconds, PATIENCE), MAX_TIMEOUT)
        return make_patient(Exchange(Ring, adapter, timeout=seconds))

    def answer_roll_call(self) -> None:
        """Tell the other ranks that this one takes part. Call this in a ``setup`` hook."""
        if not self._has_answered and self.make_world() is not None:
            self._has_answered = True
            _count(1)

    def end_roll_call(self) -> None:
        """Reset the count for the next run."""
        if self._has_answered:
            self._has_answered = False
            # The run may be ending because of the store.
            with suppress(dist.DistError, MalformedRecord):
                _count(-1)

    def find_world(self, *, on_all_ranks: bool = False) -> None:
        """Find out whether all ranks take part, unless the caller knows. This may be repeated."""
        trainer = self._trainer
        if self.world is not None:
            return
        on_all_ranks = on_all_ranks or find_parts(trainer.lightning_module) is not None
        if on_all_ranks or (self._has_answered and _count(0) >= trainer.world_size):
            self.world = self.make_world()

    def start_training(self) -> None:
        """Start to compare the batches, if all ranks take part. This may be repeated."""
        self.end_roll_call()
        if self.world is not None and self.batches is None:
            self.ignores_epochs = ignores_epochs(self._trainer)
            if not self.ignores_epochs:
                self.batches = EvenBatches(self._trainer, self.world)

    def configure_ddp(self, wrap: Callable[[], None]) -> None:
        """Wrap the module in DDP by calling ``wrap``, unless it has nothing to average."""
        self.find_world()
        trainer = self._trainer
        module = trainer.lightning_module
        is_marked = find_parts(module) is not None  # The parts have then been checked already.
        if not is_marked and _wraps_in_its_own_way(trainer.strategy):
            wrap()
            return
        if self.world is None:
            if trainer.world_size > 1 or needs_ddp(module):
                wrap()
            return
        if not is_marked:
            check_same_tensors(shared_parameters(module), self.world)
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
        self._has_run_backward = True
        self._look_for_gradient()
        if self._guard is not None:
            self._guard.finish_backward(on_all_ranks=on_all_ranks)

    def check_gradients(self) -> None:
        """Call this before the gradients are used."""
        self._look_for_gradient()
        if self._guard is not None:
            self._guard.end_step()

    def check_reduction(self) -> None:
        """Call this before an exchange with ranks that may be waiting in DDP for this one."""
        if self._guard is not None:
            self._guard.check_complete()

    def _look_for_gradient(self) -> None:
        if not self._has_seen_gradient and self._batch_count < _GRADIENT_CHECK_BATCH:
            self._has_seen_gradient = self._has_gradient()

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
        self.check_gradients()
        if self.batches is not None:
            self.batches.end_batch(index)
        self._batch_count += 1
        if self._batch_count == _GRADIENT_CHECK_BATCH:
            self._warn_if_nothing_is_trained()
        if self.world is not None and not self._trainer.lightning_module.automatic_optimization:
            self._agree_on_global_step(self.world)

    def advance(self, loop: Any, validate: Callable[[object], None], fetcher: object) -> None:
        """Run the validation that may follow a batch, after all hooks of that batch."""
        if self.batches is None:
            validate(fetcher)
        else:
            self.batches.advance(loop, validate, fetcher)

    def _agree_on_global_step(self, world: Exchange) -> None:
        """Count the optimizer steps of the rank that has taken most, on all ranks.

        Otherwise, only some ranks would reach ``max_steps`` or enter ``ModelCheckpoint``.
        """
        trainer = self._trainer
        own = trainer.global_step - self._borrowed_steps
        (most,) = max(gather_integers(world, "count_steps", own))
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
        elif self.world is not None:
            check_epoch_was_not_empty(self._trainer, self.world)

    def end_training(self) -> None:
        """Call this when training has ended without an exception."""
        if self._batch_count < _GRADIENT_CHECK_BATCH:
            self._warn_if_nothing_is_trained()

    def _warn_if_nothing_is_trained(self) -> None:
        trainer = self._trainer
        expects_gradient = self._has_run_backward and optimizes_something(trainer)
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
                " parameters; exchange the outputs of the model, without detach(), and check that"
                " its parameters are not frozen",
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
    what = f"the count of Trainers that rank {group.rank()} read from the store"
    return add_to_counter(counters(group), _ROLL_CALL, increment, what)


def _wraps_in_its_own_way(strategy: object) -> bool:
    methods = [getattr(type(strategy), name) for name in ("configure_ddp", "_setup_model")]
    return not all(method.__qualname__.startswith("DDPStrategy.") for method in methods)


# ---- ranks without parameters --------------------------------------------------------------------


def optimizes_something(trainer: Any) -> bool:
    """Return whether an optimizer of this rank has a parameter that is not empty."""
    groups = [group for optimizer in trainer.optimizers for group in optimizer.param_groups]
    return any(x.numel() for group in groups for x in group["params"])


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
    return torch.zeros((), device=strategy.root_device) if output is None else output
