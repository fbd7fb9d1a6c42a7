"""Defines the callback that reports the Trainer's progress to :class:`~.signals.DeferredSignals`.

To resume exactly, a checkpoint must be saved after Lightning has run all the hooks for a batch or
epoch and updated its counters. No hook runs that late, so the callback wraps ``on_advance_end`` on
both the fit loop and the epoch loop. The wrappers look up the callback on every call, because the
Tuner temporarily removes all callbacks.
"""

# Don't postpone annotations here. As strings, those in the class body would be looked up in
# adapters.lightning, which becomes the class's __module__.

import signal
import weakref
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, override

from torch import distributed as dist

from collectives._utils.patching import patch_method, restore_method
from collectives._utils.reporting import see_docs
from collectives.errors import CheckpointError, ExchangeError

from . import internals
from .bases import Callback
from .callback import install_callback
from .signals import DeferredSignals, block_requeue_signal
from .trainer_state import is_plain_ddp, make_world
from .type_hints import EpochLoop, FitLoop, Strategy, Trainer
from .weight_watch import WeightWatch


class Preemption(Callback):
    """Defers SIGTERM and SLURM's requeue signal until all ranks finish the current batch.

    During ``fit``, this callback **replaces the handlers for both signals** and wraps four
    Lightning methods, including ``register_signal_handlers`` and both training loops'
    ``on_advance_end``. After a SIGTERM, it also disables the SIGCHLD handler.

    If ``auto_requeue`` is on, the callback also **blocks the requeue signal** in the main
    thread between its checks. Processes that start during ``fit`` inherit the block, so the signal
    can't kill the DataLoader workers.

    Lightning's own handlers communicate wherever the rank happens to be when the signal arrives, so
    they can hang or save a checkpoint in the middle of a step. With this callback, the ranks check
    for signals together after each batch, replacing the broadcast that Lightning runs before each
    batch. If any rank received a signal, every rank runs Lightning's handlers, including any custom
    handlers that Lightning calls. If validation was interrupted, the resumed run repeats it.
    All of this also applies to a single device.

    These checks make the ranks wait for each other between batches, for up to the strategy's
    ``timeout``. If one rank makes a blocking ``torch.distributed`` call, its peers must therefore
    make the matching call in the same batch, or the job will hang. For the same reason, don't
    change the number of validation batches on only some ranks.

    During validation, the ranks only check for signals if they're known to have the same number of
    batches. A streaming dataset may run out early on one rank, which would then be blocked in one
    of Lightning's collectives.

    If validation changes the weights, as ``WeightAveraging`` and schedule-free optimizers do, a
    signal waits until validation has finished and restored them. If an exception ends such a
    validation, saving a checkpoint raises :class:`~collectives.errors.CheckpointError`. To detect
    the change, the callback computes checksums of the weights before each validation. A signal that
    arrives during the sanity check is handled after the first training batch.

    Lightning skips ``on_train_end`` if a resumed run has no steps left, and that's where
    ``EMAWeightAveraging`` copies its average into the module. So take the final weights from the
    checkpoint, whose ``state_dict`` has the average.

    As in plain Lightning, a run that's stopped by SIGTERM exits with code 0. Unless you use
    :func:`~collectives.global_batch_sampler`, a loader without ``state_dict`` starts from the
    beginning when you resume, and accumulated gradients are lost.

    If an exchange detects that a rank was lost, the DDP strategy's ``barrier``, ``broadcast`` and
    ``reduce_boolean_decision`` return immediately from then on, so that rank 0 can still save a
    checkpoint while handling the exception. If one of your callbacks saves on exceptions, list
    ``Preemption`` before it.

    Every rank must use this callback. It also enables :class:`LightningAdapter`'s safeguards.
    Python only handles signals in the main thread, so you'll get a warning if ``fit`` runs in
    another thread, e.g. under Ray Train.

    Example::

        saver = L.pytorch.callbacks.OnExceptionCheckpoint("checkpoints")
        trainer = L.Trainer(callbacks=[Preemption(), saver])
    """

    signals: DeferredSignals | None = None
    weights: WeightWatch | None = None  # Only set during validation, or if it didn't finish.
    _blocked: Collection[int] = ()

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the handlers and checksums, which are only valid in this process."""
        return {**self.__dict__, "signals": None, "weights": None}

    @override
    def setup(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Wrap Lightning's methods and block the requeue signal, if this is a ``fit``."""
        self.weights = None
        if trainer.state.fn == "fit" and (trainer.world_size == 1 or make_world(trainer)):
            # If this rank raises an exception, the adapter's callback notifies any ranks that are
            # waiting for it at a sync point.
            install_callback(trainer)
            for target, name, wrapper in _wrappers(trainer):
                patch_method(target, name, wrapper)
            # Block it now, since configure_optimizers may call estimated_stepping_batches, which
            # starts the DataLoader workers.
            self._blocked = block_requeue_signal(trainer)

    @override
    def on_sanity_check_start(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Watch the weights, since the sanity check runs the same hooks as validation."""
        self.weights = WeightWatch(trainer.lightning_module)

    @override
    def on_sanity_check_end(self, *_: Any, **__: Any) -> None:
        """Stop watching the weights."""
        self.weights = None

    @override
    def on_train_start(self, *_: Any, **__: Any) -> None:
        """Run the first cross-rank signal check."""
        if self.signals is not None:
            self.signals.start_training()

    @override
    def on_train_batch_end(self, *_: Any, **__: Any) -> None:
        """Schedule a sync point for after this batch's remaining hooks."""
        if self.signals is not None:
            self.signals.end_training_batch()

    @override
    def on_validation_batch_start(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Synchronize the ranks between validation batches."""
        if self.signals is not None and self.weights is not None and not trainer.sanity_checking:
            self.signals.start_validation_batch(self.weights)

    @override
    def on_save_checkpoint(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Raise an error if an exception kept validation from restoring the weights.

        SIGTERM can cause such an exception, by killing the validation loader's workers. We ignore
        buffers here, since a cache or a quantization observer changes them for good.
        """
        if trainer.interrupted and self.weights is not None and self.weights.has_new_parameters():
            raise CheckpointError(
                f"Preemption: rank {trainer.global_rank} cannot save a checkpoint, because"
                " validation changed the weights and an exception stopped it before it could"
                " restore them. Resume from an earlier checkpoint. "
                + see_docs("howto/preemption.md#weights-that-change-during-validation")
            )

    @override
    def on_train_end(self, *_: Any, **__: Any) -> None:
        """Unblock the requeue signal before Lightning removes its handler."""
        if self._blocked:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, self._blocked)
            self._blocked = ()

    @override
    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """If a rank was lost, skip the strategy's collectives so that later hooks don't hang.

        The collectives work normally again once the process group is replaced.
        """
        is_rank_lost = isinstance(exception, ExchangeError) and exception.is_rank_lost
        if is_rank_lost and dist.is_initialized() and is_plain_ddp(trainer.strategy):
            broken = weakref.ref(dist.group.WORLD)
            for name in ("barrier", "broadcast", "reduce_boolean_decision"):
                patch_method(trainer.strategy, name, partial(_unless_broken, broken))
        self.teardown(trainer)

    @override
    def teardown(self, trainer: Any, *_: Any, **__: Any) -> None:
        """Unwrap the loops, and handle any signals received since the last sync point."""
        self.on_train_end()
        for target, name, _wrapper in _wrappers(trainer):
            restore_method(target, name)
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
    """Return the Trainer's ``Preemption`` callback, or an inactive one if the Tuner removed it."""
    for callback in trainer.callbacks:
        if isinstance(callback, Preemption):
            return callback
    return Preemption()


def _take_over_handlers(connector: Any, register: Callable[[], None]) -> None:
    """Let Lightning install its signal handlers, then immediately replace them with ours.

    We can't wait for the next callback hook, because it only runs after data loader setup.
    """
    register()
    trainer = connector.trainer
    _find_callback(trainer).signals = DeferredSignals(trainer, install_callback(trainer).safeguards)


def _end_batch(loop: EpochLoop, validate: Callable[[object], None], data_fetcher: object) -> None:
    """Synchronize the ranks before and after any validation that follows a training batch."""
    callback = _find_callback(loop.trainer)
    if callback.signals is None:
        validate(data_fetcher)
        return
    callback.signals.before_validation(loop)
    if internals.validates_now(loop):
        callback.weights = WeightWatch(loop.trainer.lightning_module)
    validate(data_fetcher)
    callback.weights = None
    callback.signals.after_validation(loop)


def _end_epoch(loop: FitLoop, run_hooks: Callable[[], None]) -> None:
    """Synchronize the ranks after all of a training epoch's hooks have run."""
    run_hooks()
    signals = _find_callback(loop.trainer).signals
    if signals is not None:
        signals.end_epoch()


def _skip_broadcast(*_: object) -> None:
    """Skip Lightning's SIGTERM broadcast. A rank blocked in it would miss a peer's exception."""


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
    # Skip the collective and return this rank's own input: "obj" for a broadcast, or "decision" for
    # a reduction.
    if args:
        return args[0]
    return kwargs.get("obj", kwargs.get("decision"))
