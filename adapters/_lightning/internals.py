"""Wraps the private Lightning API. Only the opt-in features need it.

If an attribute is read with a ``getattr`` default, the library still works on a Lightning release
that doesn't have it.
"""

from __future__ import annotations

from typing import Any

from collectives._utils.duck_typing import is_instance

from .type_hints import EpochLoop, EvaluationLoop, Strategy, Trainer

BROADCAST_SIGTERM = "_broadcast_sigterm_tensor"

# ---- loops ---------------------------------------------------------------------------------------


def logger_step(trainer: Trainer) -> int:
    """Return the step number that Lightning uses to log the current training batch's metrics."""
    step: int = trainer.fit_loop.epoch_loop._batches_that_stepped  # private Lightning API
    return step


def forget_training_loaders(trainer: Trainer) -> None:
    """Make the fit loop set up its loaders again."""
    trainer.fit_loop._combined_loader = None  # private Lightning API


def restart_training_loaders(trainer: Trainer) -> None:
    """Make the fit loop measure and start its loaders again.

    We don't call ``train_dataloader``, which may not return the same data twice.
    """
    loop = trainer.fit_loop
    source = loop._data_source  # private Lightning API
    saved = source.instance, loop._last_train_dl_reload_epoch  # private Lightning API
    source.instance = loop._combined_loader  # private Lightning API
    forget_training_loaders(trainer)
    try:
        loop.setup_data()
    finally:
        source.instance, loop._last_train_dl_reload_epoch = saved  # private Lightning API


def validates_now(loop: EpochLoop) -> bool:
    """Return whether the training epoch loop will run validation after the current batch."""
    fetcher = loop.trainer.fit_loop._data_fetcher  # private Lightning API
    return bool(loop._should_check_val_fx(fetcher))  # private Lightning API


def has_no_batch_left(loop: EpochLoop) -> bool:
    """Return whether the training epoch loop has run out of batches or reached ``max_steps``."""
    return bool(loop._is_training_done)  # private Lightning API


def next_validation_loaders(val_loop: EvaluationLoop) -> Any:
    """Return the next validation's ``CombinedLoader``, or ``None`` if it isn't created yet."""
    if val_loop._should_reload_val_dl:  # private Lightning API
        return None
    return val_loop._combined_loader  # private Lightning API


def combination_mode(loaders: Any) -> str | None:
    """Return the mode of a ``CombinedLoader``, such as ``"sequential"``."""
    return getattr(loaders, "_mode", None)  # private Lightning API


# ---- signals -------------------------------------------------------------------------------------


def signal_connector(trainer: Trainer) -> Any:
    """Return the object that installs the Trainer's signal handlers."""
    return trainer._signal_connector  # private Lightning API


def cluster_environment(trainer: Trainer) -> Any:
    """Return the Trainer's cluster environment. A single-device strategy doesn't expose it."""
    return trainer._accelerator_connector.cluster_environment  # private Lightning API


def is_composed_handler(handler: object) -> bool:
    """Return whether this is Lightning's composite handler, which calls its ``signal_handlers``."""
    return is_instance(handler, "_HandlersCompose")


def signal_handlers(connector: Any) -> tuple[object, object]:
    """Return the handlers that forward SIGTERM to the other ranks and that requeue the job."""
    notify = connector._sigterm_notifier_fn  # private Lightning API
    return notify, connector._slurm_sigusr_handler_fn  # private Lightning API


# ---- strategies and rank-local parameters --------------------------------------------------------


def is_spawned(strategy: Strategy) -> bool:
    """Return whether the ranks were spawned by a main process, as with ``ddp_spawn``.

    After the run, Lightning only copies rank 0's state dict back to the main process.
    """
    return is_instance(strategy.launcher, "_MultiProcessingLauncher")


def averaged_model(callback: object) -> Any:
    """Return a weight averaging callback's copy of the module, or ``None``."""
    return getattr(callback, "_average_model", None)  # private Lightning API


def convert_state(strategy: Any, state: dict[str, Any], filters: object) -> dict[str, Any]:
    """Convert modules and optimizers into the checkpoint that Fabric's strategy would save."""
    convert = strategy._convert_stateful_objects_in_state  # private Lightning API
    checkpoint: dict[str, Any] = convert(state, filters)
    return checkpoint


def backward_sync_control(strategy: Any) -> Any:
    """Return the object that Fabric delegates ``no_backward_sync`` to, or ``None``."""
    return strategy._backward_sync_control  # private Lightning API
