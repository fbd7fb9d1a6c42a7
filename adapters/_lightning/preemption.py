"""Defines the callback that reports the Trainer's progress to :class:`~.signals.DeferredSignals`.

A checkpoint resumes exactly only if Lightning has run all hooks of a batch or an epoch, and has
updated its counters. No hook comes that late, so the callback wraps ``on_advance_end`` of both
loops. Each wrapper looks the callback up, because the Tuner removes all callbacks for a while.
"""

from __future__ import annotations

import weakref
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import distributed as dist

from collectives._utils.overrides import override, restore
from collectives.errors import ExchangeError

from . import internals
from .bases import Callback
from .callback import install_callback
from .signals import DeferredSignals
from .trainer_state import is_plain_ddp, make_world

if TYPE_CHECKING:
    from collections.abc import Callable

    from .type_hints import EpochLoop, FitLoop, Strategy, Trainer


class Preemption(Callback):
    """Defers SIGTERM and SLURM's requeue signal, until all ranks have ended the current batch.

    During ``fit`` on several ranks, it **replaces the handlers of both signals**, and wraps four
    methods of Lightning. After SIGTERM, it also silences the handler for SIGCHLD.

    Lightning's own handlers communicate wherever the signal finds a rank, so they can hang, or save
    half a step. With this callback, the ranks compare their signals after each batch, in place of
    Lightning's broadcast before it. If any has received one, all run Lightning's handlers, and your
    own that Lightning calls. A resumed run repeats a validation that was interrupted.

    If an exchange finds that a rank is lost, the collectives of a DDP strategy return at once, so
    that rank 0 can still save on the exception. List it before any callback of yours that does so.

    All ranks need the callback. It also adds the safeguards of :class:`LightningAdapter`. Python
    handles signals only in the main thread, so the callback warns if ``fit`` runs in another
    thread, as under Ray Train.

    Example::

        saver = L.pytorch.callbacks.OnExceptionCheckpoint("checkpoints")
        trainer = L.Trainer(callbacks=[Preemption(), saver])
    """

    signals: DeferredSignals | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the handlers, which are only valid in this process."""
        return {**self.__dict__, "signals": None}

    def setup(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Wrap the methods, if this is a ``fit`` on several ranks."""
        if trainer.state.fn == "fit" and make_world(trainer) is not None:
            # If this rank raises, that callback tells the ranks that wait for it at a sync point.
            install_callback(trainer)
            for target, name, wrapper in _wrappers(trainer):
                override(target, name, wrapper)

    def on_train_start(self, *_: Any, **__: Any) -> None:
        """Run the first cross-rank signal check."""
        if self.signals is not None:
            self.signals.start_training()

    def on_train_batch_end(self, *_: Any, **__: Any) -> None:
        """Request a sync after the remaining hooks of this batch."""
        if self.signals is not None:
            self.signals.end_training_batch()

    def on_validation_batch_start(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Sync the ranks between two validation batches."""
        if self.signals is not None and not trainer.sanity_checking:
            self.signals.start_validation_batch()

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:  # noqa: ARG002
        """Keep the later hooks from waiting for a lost rank, until there is a new process group."""
        is_rank_lost = isinstance(exception, ExchangeError) and exception.is_rank_lost
        if is_rank_lost and dist.is_initialized() and is_plain_ddp(trainer.strategy):
            broken = weakref.ref(dist.group.WORLD)
            for name in ("barrier", "broadcast", "reduce_boolean_decision"):
                override(trainer.strategy, name, partial(_unless_broken, broken))
        self.teardown(trainer)

    def teardown(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Restore the loops, and handle the signals that arrived after the last sync point."""
        for target, name, _wrapper in _wrappers(trainer):
            restore(target, name)
        signals = self.signals
        self.signals = None
        if signals is not None:
            signals.close()


def _wrappers(trainer: Trainer) -> list[tuple[object, str, Callable[..., None]]]:
    return [
        (internals.signal_connector(trainer), "register_signal_handlers", _take_over_handlers),
        (trainer.fit_loop, "on_advance_end", _end_epoch),
        (trainer.fit_loop.epoch_loop, "on_advance_end", _end_batch),
        (trainer.fit_loop.epoch_loop, internals.BROADCAST_SIGTERM, _skip_broadcast),
    ]


def _find_callback(trainer: Any) -> Preemption:
    """Return the Trainer's callback, or an idle one while the Tuner runs."""
    for callback in trainer.callbacks:
        if isinstance(callback, Preemption):
            return callback
    return Preemption()


def _take_over_handlers(connector: Any, register: Callable[[], None]) -> None:
    """Follow Lightning at once. The next hook comes only after the loaders have been set up."""
    register()
    trainer = connector.trainer
    _find_callback(trainer).signals = DeferredSignals(trainer, install_callback(trainer).safeguards)


def _end_batch(loop: EpochLoop, validate: Callable[[object], None], data_fetcher: object) -> None:
    """Sync the ranks before and after the validation that may follow a batch."""
    signals = _find_callback(loop.trainer).signals
    if signals is not None:
        signals.before_validation(loop)
    validate(data_fetcher)
    if signals is not None:
        signals.after_validation(loop)


def _end_epoch(loop: FitLoop, run_hooks: Callable[[], None]) -> None:
    """Sync the ranks after all hooks of a training epoch."""
    run_hooks()
    signals = _find_callback(loop.trainer).signals
    if signals is not None:
        signals.end_epoch()


def _skip_broadcast(*_: object) -> None:
    """Stand in for Lightning's broadcast, where a rank would not learn of a peer's exception."""


def _unless_broken(
    broken: Callable[[], object],
    _strategy: Strategy,
    collective: Callable[..., Any],
    *args: Any,
    **kwargs: Any,
) -> Any:
    group = dist.group.WORLD
    if group is None or group is not broken():
        return collective(*args, **kwargs)
    # Return this rank's own value. That is "obj" for a broadcast, and "decision" for a reduction.
    if args:
        return args[0]
    return kwargs.get("obj", kwargs.get("decision"))
