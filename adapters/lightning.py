"""The adapter for a LightningModule that runs under a Trainer or Fabric.

It supports both ``lightning.pytorch`` and ``pytorch_lightning``, and imports neither.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakSet

from torch.nn.parallel import DistributedDataParallel

from adapters.lightning_callback import (
    configure_callbacks,
    connect,
    current_hook,
    find_trainer,
    install_callback,
)
from adapters.lightning_strategy import extend_trainer, is_spawned
from collectives.errors import ArgumentError, ContextError
from collectives.runtime.bind import (
    GroupChoice,
    GroupOrFunction,
    bind_runtime,
    bind_torch,
    default_group,
    has_attributes,
    is_lightning_module,
)
from collectives.training.parts import find_parts
from collectives.utils.overrides import override
from collectives.utils.torch_internals import pytree

if TYPE_CHECKING:
    import torch

    from collectives import Context, Exchange, LocalParts

__all__ = ["LightningAdapter"]

_TRAINER_HINT = (
    "Use the exchange in setup() or later, and set the Trainer's devices= and strategy= to match"
    " the launched processes"
)
_FABRIC_HINT = "Call fabric.launch() before the first exchange"


class _LightningTrainer(Protocol):
    """The attributes by which a type checker recognizes the Trainer of either package."""

    @property
    def world_size(self) -> int: ...

    @property
    def current_epoch(self) -> int: ...


class _LightningModule(Protocol):
    """The attributes by which a type checker recognizes the LightningModule of either package."""

    @property
    def trainer(self) -> _LightningTrainer: ...

    @property
    def device(self) -> torch.device: ...


class LightningAdapter:
    """Provides the rank, world size, device and process group of a LightningModule or Trainer.

    During ``fit`` on several ranks, it **defers the handlers for SIGTERM and for SLURM's requeue
    signal**, including your own that Lightning calls, until all ranks have ended the current batch.
    After SIGTERM, it also silences the handler for SIGCHLD. Both end with ``fit``.

    The adapter can be created in the module's ``__init__``. It queries the Trainer (or Fabric) at
    the first exchange, which must happen in ``setup()`` or later. On a single device without a
    process group, every exchange is a local copy.

    It wraps the module's ``configure_callbacks``, to add one callback to every run. That callback:

    - applies :meth:`~collectives.Exchange.join` to the loss before every backward pass, including
      ``self.manual_backward(loss)``;
    - frees the graphs of a skipped batch when the next batch starts;
    - lets exchanges detect ranks that are in different batches or data loaders;
    - reports an exception to the other ranks, whose exchanges then raise ``PeerLost``;
    - logs rank 0's ``exchange/wait_fraction``, ``exchange/bytes_per_step`` and
      ``exchange/calls_per_step`` every ``log_every_n_steps`` steps;
    - prints a table of the operations after ``fit``, if the Trainer has a profiler.

    If all ranks create the adapter in ``__init__`` or ``setup``, it also safeguards ``fit``:

    - Ranks that have different numbers of batches, or different parameters, raise.
    - A rank whose loss reaches no parameter still takes part in DDP's all-reduce.
    - A module without trainable parameters is not wrapped in DDP.
    - In manual optimization, ``global_step`` is that of the rank that has stepped most.
    - There is a warning if no rank gets a gradient.
    - If any rank receives one of the two signals, all ranks handle it after the same batch.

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
        module_or_trainer: _LightningModule | _LightningTrainer,
        *,
        group: GroupOrFunction | None = None,
        mesh_axis: str | None = None,
        alone: bool = False,
    ) -> None:
        self._module: Any = None
        self._trainer: Any = None
        if is_lightning_module(module_or_trainer):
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
        if self._module is not None:
            override(self._module, "configure_callbacks", configure_callbacks)
        else:
            override(self._trainer.strategy, "connect", connect)
        trainer = self._running_trainer()
        if trainer is not None:
            install_callback(trainer)

    def __deepcopy__(self, memo: dict[int, Any]) -> LightningAdapter:
        """Share the Trainer, and refer to the module's copy if the module is being copied too."""
        copy = LightningAdapter.__new__(LightningAdapter)
        copy.__setstate__(self.__getstate__())
        copy._module = memo.get(id(self._module), self._module)
        copy._trainer = self._trainer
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
        trainer = self._running_trainer()
        if trainer is None:
            return
        parts = find_parts(self._module)
        if parts is not None and trainer.lightning_module is not self._module:
            raise ContextError(
                f"{parts.operation}: the marked module is not the one that the Trainer runs, so DDP"
                " takes its parts for replicas; mark the outer LightningModule instead"
            )
        install_callback(trainer).tracker.track(exchange)

    def step(self) -> tuple[int, ...]:
        """Return the Trainer's progress, which ranks compare in every exchange.

        Returns:
            ``(current_epoch, batch_idx)`` of the training loop, followed by ``(dataloader_idx,
            batch_idx)`` inside a validation, test or prediction step. If the Trainer ignores
            epochs, the number of batches so far replaces the first two. The tuple is empty if no
            Trainer is running.
        """
        trainer = self._running_trainer()
        if trainer is None:
            return ()
        callback = install_callback(trainer)  # The Tuner replaces all callbacks for a while.
        for exchange in list(self._exchanges):
            callback.tracker.track(exchange)
        progress: tuple[int, ...] = (trainer.current_epoch, trainer.fit_loop.batch_idx)
        if callback.safeguards.ignores_epochs:
            progress = (trainer.fit_loop.total_batch_idx,)
        return progress + callback.evaluation_batch(trainer)

    def adopt(self, parts: LocalParts) -> None:
        """Make the Trainer wrap, clip and save a module with rank-local parts.

        :func:`~collectives.rank_local` calls this.
        """
        if parts.module is not self._module:
            raise ArgumentError(
                f"{parts.operation}: expected the LightningModule that the adapter was given, got"
                f" {type(parts.module).__name__}; pass self to both, and name a nested part by its"
                ' path, such as "model.expert"'
            )
        trainer = self._running_trainer()
        if trainer is None:
            # The next run finds the parts. After a run, a loop of the user's may come first.
            if self._find_trainer() is not None and default_group() is not None:
                parts.prepare(is_final=False)
            return
        if current_hook(trainer) not in ("setup", "configure_model"):
            raise ContextError(
                f"{parts.operation}: the Trainer has already overwritten the weights with those of"
                f" rank 0; call {parts.operation} in __init__ or setup"
            )
        if is_spawned(trainer.strategy) and find_parts(parts.module) is None:
            raise ContextError(
                f"{parts.operation}: with ddp_spawn, the main process would keep only the part of"
                f" rank 0; call {parts.operation} in __init__, even if setup creates the parts"
            )
        extend_trainer(trainer, parts)
        install_callback(trainer).setup(trainer)

    def ddp(self) -> DistributedDataParallel | None:
        """Return the DDP wrapper of the running Trainer, if it has one."""
        trainer = self._running_trainer()
        model = None if trainer is None else trainer.strategy.model
        return model if isinstance(model, DistributedDataParallel) else None

    def loaders(self) -> list[object]:
        """Return the data loaders of the loop that the Trainer is running, if it is running one."""
        trainer = self._running_trainer()
        if trainer is None:
            return []
        if trainer.training:
            loaders = trainer.train_dataloader
        elif trainer.testing:
            loaders = trainer.test_dataloaders
        elif trainer.predicting:
            loaders = trainer.predict_dataloaders
        else:
            loaders = trainer.val_dataloaders
        return [loader for loader in pytree.tree_leaves(loaders) if loader is not None]

    def count_batches(self, loader: object) -> int | None:
        """Return how many batches the Trainer takes from an evaluation loader, if it is its own."""
        trainer = self._find_trainer()
        if trainer is None:
            return None
        if trainer.state.fn == "predict":
            loaders = trainer.predict_dataloaders
            counts = trainer.num_predict_batches
        elif trainer.state.fn == "test":
            loaders = trainer.test_dataloaders
            counts = trainer.num_test_batches
        elif trainer.sanity_checking:
            loaders = trainer.val_dataloaders
            counts = trainer.num_sanity_val_batches
        else:
            loaders = trainer.val_dataloaders
            counts = trainer.num_val_batches
        if isinstance(loaders, dict):
            loaders = list(loaders.values())
        elif not isinstance(loaders, (list, tuple)):
            loaders = [loaders]
        for own, count in zip(loaders, counts, strict=False):
            if own is loader and isinstance(count, int):
                return count
        return None

    def _find_trainer(self) -> Any:
        return self._trainer if self._module is None else find_trainer(self._module)

    def _running_trainer(self) -> Any:
        trainer = self._find_trainer()
        is_running = trainer is not None and trainer.state.status == "running"
        return trainer if is_running else None
