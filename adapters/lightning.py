"""The adapter for a LightningModule that runs under a Trainer or Fabric.

It supports both ``lightning.pytorch`` and ``pytorch_lightning``, and imports neither.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakSet

from torch.nn.parallel import DistributedDataParallel

from adapters.lightning_figures import Figures
from collectives.errors import ArgumentError, ContextError
from collectives.integration import Tracker
from collectives.runtime.bind import (
    GroupChoice,
    GroupOrFunction,
    bind_runtime,
    bind_torch,
    default_group,
    has_attributes,
)
from collectives.utils.torch_internals import is_view, preserve_version_counter, swap_tensors

if TYPE_CHECKING:
    from types import ModuleType

    import torch
    from torch import Tensor

    from collectives import Context, Exchange

_TRAINER_HINT = (
    "Use the exchange in setup() or later, and set the Trainer's devices= and strategy= to match"
    " the launched processes"
)
_FABRIC_HINT = "Call fabric.launch() before the first exchange"


class _Trainer(Protocol):
    """The attributes by which a type checker recognizes the Trainer of either package."""

    @property
    def world_size(self) -> int: ...

    @property
    def current_epoch(self) -> int: ...


class _LightningModule(Protocol):
    """The attributes by which a type checker recognizes the LightningModule of either package."""

    @property
    def trainer(self) -> _Trainer: ...

    @property
    def device(self) -> torch.device: ...


class LightningAdapter:
    """Provides the rank, world size, device and process group of a LightningModule or Trainer.

    The adapter can be created in the module's ``__init__``. It queries the Trainer (or Fabric) at
    the first exchange, which must happen in ``setup()`` or later. On a single device without a
    process group, every exchange is a local copy.

    While a Trainer is running, the adapter appends one callback to it, which:

    - applies :meth:`~collectives.Exchange.join` to the loss before every backward pass, including
      ``self.manual_backward(loss)``;
    - frees the graphs of a skipped batch when the next batch starts;
    - lets exchanges detect ranks that are in different batches or data loaders;
    - reports an exception to the other ranks, whose exchanges then raise ``PeerLost``;
    - logs rank 0's ``exchange/wait_fraction``, ``exchange/bytes_per_step`` and
      ``exchange/calls_per_step`` every ``log_every_n_steps`` steps;
    - prints a table of the operations after ``fit``, if the Trainer has a profiler.

    When the module is deep-copied or pickled, the new adapter refers to the new module. A module
    without a Trainer uses the default process group.

    Args:
        module_or_trainer: The LightningModule (usually ``self``) or the Trainer.
        group: The process group to exchange over, or a function that returns it at the first
            exchange. Pass a method or an importable function if the module will be pickled.
            Defaults to all processes of the Trainer.
        mesh_axis: The dimension of the strategy's ``DeviceMesh`` to exchange along. With tensor
            parallelism, either this or ``group`` is required.
        alone: If True, run as a single process and make every exchange a local copy, for example
            in a unit test without a Trainer.

    Raises:
        ArgumentError: If the first argument is neither a LightningModule nor a Trainer, or if more
            than one of ``group``, ``mesh_axis`` and ``alone`` is given.
    """

    def __init__(
        self,
        module_or_trainer: _LightningModule | _Trainer,
        *,
        group: GroupOrFunction | None = None,
        mesh_axis: str | None = None,
        alone: bool = False,
    ) -> None:
        self._module: Any = None
        self._trainer: Any = None
        if has_attributes(module_or_trainer, "trainer", "fabric", "device"):
            self._module = module_or_trainer
        elif has_attributes(module_or_trainer, "strategy", "global_rank", "current_epoch"):
            self._trainer = module_or_trainer
        else:
            raise ArgumentError(
                "LightningAdapter: expected a LightningModule or a Trainer, got"
                f" {module_or_trainer!r:.200}. Outside a LightningModule, use FabricAdapter or"
                " RawDDPAdapter"
            )
        self._choice = GroupChoice(group, mesh_axis=mesh_axis, alone=alone)
        self._exchanges: WeakSet[Exchange] = WeakSet()

    def __deepcopy__(self, memo: dict[int, Any]) -> LightningAdapter:
        """Share the Trainer, and refer to the module's copy if the module is being copied too."""
        copy = LightningAdapter.__new__(LightningAdapter)
        copy.__setstate__(self.__getstate__())
        copy._module, copy._trainer = memo.get(id(self._module), self._module), self._trainer
        return copy

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the state that is only valid in this process."""
        return {**self.__dict__, "_trainer": None, "_exchanges": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._exchanges = WeakSet()

    def context(self) -> Context:
        """Return the current rank, world size, device and process group.

        Raises:
            ContextError: If there is neither a Trainer nor a process group, or if the Trainer is
                inconsistent with ``torch.distributed`` or the launcher.
        """
        # Under Fabric, module.global_rank is 0 on every rank, so query Fabric itself.
        if self._module is not None and self._module.fabric is not None:
            return bind_runtime(self._module.fabric, self._choice, "Fabric", _FABRIC_HINT)
        trainer = self._find_trainer()
        if trainer is not None:
            return bind_runtime(trainer, self._choice, "Trainer", _TRAINER_HINT)
        if default_group() is None and not self._choice.alone:
            raise ContextError(
                "LightningAdapter: no Trainer: expected a module that is attached to a Trainer, or"
                f" a default process group. {_TRAINER_HINT}. In a unit test without a Trainer, use"
                " LightningAdapter(module, alone=True)"
            )
        device = None if self._module is None else self._module.device
        return bind_torch(self._choice, "process group", _TRAINER_HINT, device=device)

    def attach(self, exchange: Exchange) -> None:
        """Register an exchange with the Trainer. The exchange calls this when it binds."""
        self._exchanges.add(exchange)
        trainer = self._find_trainer()
        if trainer is not None and trainer.state.status == "running":
            _install_callback(trainer).tracker.track(exchange)

    def step(self) -> tuple[int, ...]:
        """Return the Trainer's progress, which ranks compare in every exchange.

        Returns:
            ``(current_epoch, global_step, batch_idx)`` of the training loop, followed by
            ``(dataloader_idx, batch_idx)`` inside a validation, test or prediction step. The tuple
            is empty if no Trainer is running.
        """
        trainer = self._find_trainer()
        if trainer is None or trainer.state.status != "running":
            return ()
        # The callback is missing in a new stage, and after the Tuner has replaced all callbacks.
        callback = _install_callback(trainer)
        for exchange in list(self._exchanges):
            callback.tracker.track(exchange)
        progress = (trainer.current_epoch, trainer.global_step, trainer.fit_loop.batch_idx)
        return progress + callback.evaluation_batch(trainer)

    def _find_trainer(self) -> Any:
        if self._module is None:
            return self._trainer
        try:
            return self._module.trainer if self._module.fabric is None else None
        except RuntimeError:  # The module is not attached to a Trainer.
            return None


def _install_callback(trainer: Any) -> _ExchangeHooks:
    """Return the Trainer's exchange callback, appending one if it has none."""
    for callback in reversed(trainer.callbacks):
        if isinstance(callback, _ExchangeHooks):
            return callback
    package = sys.modules.get("pytorch_lightning")
    if package is None or not isinstance(trainer, package.Trainer):
        package = sys.modules["lightning.pytorch"]
    callback_type = type("ExchangeCallback", (_ExchangeHooks, package.Callback), {})
    installed: _ExchangeHooks = callback_type(trainer, package)
    # Create a new list, because the Trainer may be iterating over the current one.
    trainer.callbacks = [*trainer.callbacks, installed]
    return installed


def _evaluation_loop(trainer: Any) -> Any:
    """Return the validation, test or prediction loop of the Trainer's current stage."""
    if trainer.state.fn == "fit":
        return trainer.fit_loop.epoch_loop.val_loop
    return getattr(trainer, f"{trainer.state.fn.value}_loop")


class _ExchangeHooks:
    """The hooks of the adapter's callback, which lives for one Trainer stage such as ``fit``."""

    def __init__(self, trainer: Any, package: ModuleType) -> None:
        self._base_type = package.Callback
        # The number of evaluation batches so far, and the position of the last one.
        self._evaluation_batch: tuple[int, tuple[int, ...]] = (0, ())
        self._swapped_leaf: tuple[Tensor, Tensor] | None = None
        # These profilers record nothing, already see torch.profiler ranges, or cannot nest actions.
        excluded = (
            package.profilers.PassThroughProfiler,
            package.profilers.PyTorchProfiler,
            package.profilers.AdvancedProfiler,
            package.profilers.XLAProfiler,
        )
        profiler = None if isinstance(trainer.profiler, excluded) else trainer.profiler.profile
        self.tracker = Tracker(profiler)
        self._figures = Figures(trainer, self.tracker)

    def __reduce__(self) -> tuple[Any, ...]:
        """Become a no-op callback in a pickled Trainer."""
        return self._base_type, ()

    def evaluation_batch(self, trainer: Any) -> tuple[int, ...]:
        """Return ``(dataloader_idx, batch_idx)`` during an evaluation step, and ``()`` otherwise.

        Ranks with different numbers of batches may thus still exchange at the end of the epoch.
        """
        loop = _evaluation_loop(trainer)
        progress = loop.batch_progress
        if progress.current.ready == progress.current.completed:
            return ()
        if self._evaluation_batch[0] == progress.total.ready:
            return self._evaluation_batch[1]
        # This callback was installed after the batch had started. The loop counts across loaders.
        dataloader_idx, batch_idx = 0, progress.current.ready - 1
        for length in loop.max_batches[:-1]:
            if batch_idx < length:
                break
            dataloader_idx, batch_idx = dataloader_idx + 1, batch_idx - length
        return dataloader_idx, batch_idx

    def on_train_batch_start(self, *_: object) -> None:
        self.tracker.end_step()
        self._figures.start_batch()

    def on_validation_batch_start(
        self, trainer: Any, _module: Any, _batch: Any, batch_idx: int, dataloader_idx: int = 0
    ) -> None:
        self.tracker.end_step()
        count = _evaluation_loop(trainer).batch_progress.total.ready
        self._evaluation_batch = count, (dataloader_idx, batch_idx)

    on_test_batch_start = on_predict_batch_start = on_validation_batch_start

    def on_before_backward(self, trainer: Any, _module: Any, loss: Tensor) -> None:
        """Join the loss in place, because this hook cannot replace it. Its value is unchanged."""
        joined = self.tracker.join(loss)
        if joined is loss:
            return
        is_leaf = loss.is_leaf and loss.requires_grad
        # Autograd forbids in-place operations on leaves and on many views. Swapping is not possible
        # after retain_grad().
        if is_leaf or (is_view(loss) and not loss.retains_grad):
            swap_tensors(loss, joined)
            self._swapped_leaf = (loss, joined) if is_leaf else None
        else:
            with preserve_version_counter(loss):
                loss.copy_(joined)
        model = trainer.strategy.model
        if (
            isinstance(model, DistributedDataParallel)
            and model.find_unused_parameters
            and model.require_backward_grad_sync
        ):
            # Joining extended the graph, so DDP must repeat its search for unused parameters.
            model.reducer.prepare_for_backward([loss])

    def on_after_backward(self, *_: object) -> None:
        """Restore a loss that was a leaf, because it may be a parameter or be used again."""
        if self._swapped_leaf is not None:
            swap_tensors(*self._swapped_leaf)
            self._swapped_leaf = None

    def on_train_batch_end(self, *_: object) -> None:
        self._figures.end_batch()

    def on_validation_start(self, *_: object) -> None:
        self._figures.pause()

    on_train_epoch_end = on_validation_start

    def on_fit_end(self, *_: object) -> None:
        self._figures.print_table(world=None)

    def on_save_checkpoint(self, trainer: Any, module: Any, _checkpoint: Any) -> None:
        """Report an exception early if a preceding callback saves a checkpoint because of it.

        Saving ends in a barrier, which the other ranks cannot reach while they wait in an exchange.
        """
        exception = sys.exc_info()[1]
        if trainer.interrupted and isinstance(exception, Exception):
            self.on_exception(trainer, module, exception)

    def on_exception(self, trainer: Any, _module: Any, exception: BaseException) -> None:
        """Report the exception to the other ranks, which would otherwise wait for this one."""
        self.tracker.report_exception(exception)
        self.teardown(trainer)

    def teardown(self, trainer: Any, *_: object, **__: object) -> None:
        """Remove the callback. The first exchange of the next stage installs a new one."""
        self.on_after_backward()  # The backward pass may have raised.
        self.tracker.close()
        trainer.callbacks = [callback for callback in trainer.callbacks if callback is not self]
