"""The private names of Lightning that the adapters use, and the feature that needs each.

Exchanging and joining the loss need none of them. A feature asks :func:`supports` before it starts,
and stays off if the installed release lacks one of its names. A name that is read with a default is
one that a release can lack without harm.
"""

from __future__ import annotations

import sys
import warnings
from functools import cache
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from collectives._utils.classes import is_instance

if TYPE_CHECKING:
    from types import ModuleType

# The private methods that are overridden.
EVALUATION_STEP = "_evaluation_step"
BROADCAST_SIGTERM = "_broadcast_sigterm_tensor"  # Older releases have no such broadcast to skip.


class Feature(NamedTuple):
    """Something that the adapter can do without.

    Args:
        loss: What the user loses if it is off.
        names: The attributes that it needs of the Trainer or Fabric's strategy.
        package_names: Those that it needs of the Trainer's package.
    """

    loss: str
    names: tuple[str, ...] = ()
    package_names: tuple[str, ...] = ()


HOOK_NAMES = Feature(
    "an adapter from setup() adds no safeguards, and a late rank_local is not noticed",
    ("lightning_module._current_fx_name",),
)
END_OF_STEP = Feature(
    "the exchanges of a skipped batch are kept until the next backward pass",
    ("fit_loop.epoch_loop.batch_progress.increment_ready",),
)
FIGURES = Feature(
    "the exchange/* series are not logged",
    ("fit_loop.epoch_loop._batches_that_stepped",),
)
BATCH_CHECKS = Feature(
    "the ranks' numbers of batches are not compared",
    (
        "fit_loop._data_fetcher",
        "fit_loop.epoch_loop.on_advance_end",
        "fit_loop.epoch_loop._should_check_val_fx",
    ),
    ("callbacks.ModelCheckpoint._should_save_on_train_epoch_end",),
)
DEFERRED_SIGNALS = Feature(
    "signals are not deferred to the end of a batch",
    (
        "_signal_connector.register_signal_handlers",
        "_signal_connector._sigterm_notifier_fn",
        "_signal_connector._slurm_sigusr_handler_fn",
        "fit_loop.on_advance_end",
        "fit_loop._data_fetcher",
        "fit_loop.epoch_loop.advance",
        "fit_loop.epoch_loop.on_advance_end",
        "fit_loop.epoch_loop._is_training_done",
        "fit_loop.epoch_loop._should_check_val_fx",
        "fit_loop.epoch_loop.val_loop._combined_loader",
        "fit_loop.epoch_loop.val_loop._should_reload_val_dl",
        f"fit_loop.epoch_loop.val_loop.{EVALUATION_STEP}",
    ),
    ("trainer.connectors.signal_connector._HandlersCompose",),
)
SPAWNED_PARTS = Feature(
    "after ddp_spawn, the main process has only the part of rank 0",
    package_names=("strategies.launchers._MultiProcessingLauncher",),
)
FABRIC_CHECKPOINTS = Feature(
    "fabric.save writes only the part of rank 0",
    ("_convert_stateful_objects_in_state",),
)


def supports(owner: Any, feature: Feature) -> bool:
    """Return whether a Trainer or Fabric's strategy has what a feature needs. If not, warn once."""
    missing = [name for name in feature.names if not _has(owner, name)]
    missing += [name for name in feature.package_names if not _has(find_package(owner), name)]
    if missing:
        _warn_once(missing[0], feature.loss)
    return not missing


def _has(owner: object, name: str) -> bool:
    try:
        attrgetter(name)(owner)
    except AttributeError:
        return False
    return True


@cache
def _warn_once(name: str, loss: str) -> None:
    warnings.warn(
        f"this release of Lightning has no {name}, so {loss}. Training goes on; to get that back,"
        " upgrade torch-collectives or install an earlier Lightning",
        stacklevel=1,
    )


def find_package(trainer: Any) -> ModuleType:
    """Return ``lightning.pytorch`` or ``pytorch_lightning``, whichever the Trainer is from."""
    package = sys.modules.get("pytorch_lightning")
    if package is not None and isinstance(trainer, package.Trainer):
        return package
    return sys.modules["lightning.pytorch"]


# ---- hooks and loops -----------------------------------------------------------------------------


def current_hook(trainer: Any) -> str | None:
    """Return the name of the hook that the Trainer is running, such as ``"setup"``."""
    name: str | None = trainer.lightning_module._current_fx_name  # private Lightning API
    return name


def logger_step(trainer: Any) -> int:
    """Return the step at which Lightning logs the metrics of the current training batch."""
    step: int = trainer.fit_loop.epoch_loop._batches_that_stepped  # private Lightning API
    return step


def validates_now(loop: Any) -> bool:
    """Return whether the loop over the training batches validates after its current batch."""
    fetcher = loop.trainer.fit_loop._data_fetcher  # private Lightning API
    return bool(loop._should_check_val_fx(fetcher))  # private Lightning API


def has_no_batch_left(loop: Any) -> bool:
    """Return whether the loop over the training batches has reached its end or ``max_steps``."""
    return bool(loop._is_training_done)  # private Lightning API


def next_validation_loaders(val_loop: Any) -> Any:
    """Return the ``CombinedLoader`` of the next validation, or ``None`` if it is yet to be made."""
    if val_loop._should_reload_val_dl:  # private Lightning API
        return None
    return val_loop._combined_loader  # private Lightning API


def combination_mode(loaders: Any) -> str | None:
    """Return the mode of a ``CombinedLoader``, such as ``"sequential"``."""
    return getattr(loaders, "_mode", None)  # private Lightning API


def saves_after_epoch(checkpoint: Any, trainer: Any) -> bool:
    """Return whether a ``ModelCheckpoint`` saves after an epoch, and not after a validation."""
    return bool(checkpoint._should_save_on_train_epoch_end(trainer))  # private Lightning API


# ---- signals -------------------------------------------------------------------------------------


def signal_connector(trainer: Any) -> Any:
    """Return the object that installs the Trainer's signal handlers."""
    return trainer._signal_connector  # private Lightning API


def is_composed_handler(handler: object) -> bool:
    """Return whether a signal handler is one of Lightning, which calls its ``signal_handlers``."""
    return is_instance(handler, "_HandlersCompose")


def notifies_ranks(connector: Any, handler: object) -> bool:
    """Return whether a handler is the one that passes SIGTERM on to the other ranks."""
    return bool(handler == connector._sigterm_notifier_fn)  # private Lightning API


def requeues(connector: Any, handler: object) -> bool:
    """Return whether a handler is the one that saves a checkpoint and requeues a SLURM job."""
    return bool(handler == connector._slurm_sigusr_handler_fn)  # private Lightning API


# ---- strategies and rank-local parts -------------------------------------------------------------


def wraps_in_its_own_way(strategy: object) -> bool:
    """Return whether a subclass of ``DDPStrategy`` has changed how the module is wrapped."""
    methods = [getattr(type(strategy), name, None) for name in ("configure_ddp", "_setup_model")]
    return not all(x.__qualname__.startswith("DDPStrategy.") for x in methods if x is not None)


def convert_batch_norms(strategy: Any) -> None:
    """Apply ``sync_batchnorm=True`` now. Lightning does so in ``fit``, and may do it again."""
    layer_sync = getattr(strategy, "_layer_sync", None)  # private Lightning API
    module = strategy.lightning_module
    if layer_sync is not None and module.trainer.state.fn == "fit":
        layer_sync.apply(module)


def is_spawned(trainer: Any) -> bool:
    """Return whether a main process has started the ranks, and keeps only rank 0's state dict."""
    launcher = trainer.strategy.launcher
    return supports(trainer, SPAWNED_PARTS) and is_instance(launcher, "_MultiProcessingLauncher")


def averaged_model(callback: object) -> Any:
    """Return the copy of the module that a callback for weight averaging has made, or ``None``."""
    return getattr(callback, "_average_model", None)  # private Lightning API


def convert_state(strategy: Any, state: dict[str, Any], filters: object) -> dict[str, Any]:
    """Return the checkpoint that Fabric's strategy would save for modules and optimizers."""
    convert = strategy._convert_stateful_objects_in_state  # private Lightning API
    checkpoint: dict[str, Any] = convert(state, filters)
    return checkpoint
