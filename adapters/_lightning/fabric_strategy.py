"""Defines the Fabric strategy that wraps, clips and saves a model with rank-local parameters."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, override

from torch import is_tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from collectives import RankLocalParameters
from collectives._rank_local.batch_checks import different_samples_error
from collectives._rank_local.save_load import (
    read_local_checkpoint,
    read_replicated_checkpoint,
    write_checkpoint,
)
from collectives._rank_local.state import RankLocalState, find_rank_local_state
from collectives._training.ddp import needs_ddp, optimized_parameters
from collectives._utils.patching import patch_method, restore_method
from collectives._utils.reporting import RankAndSize
from collectives._utils.torch_internals import ignored_by_ddp

from . import internals
from .packages import EitherPackage, import_packages
from .rank_local import RankLocalMixinBase, sync_scaler
from .type_hints import StaticFabricStrategy

type Method = Callable[..., Any]


class _Overrides(RankLocalMixinBase, StaticFabricStrategy):
    """Implements :class:`RankLocalMixin`."""

    # Given only an optimizer, a submodule or a state dict, we can't find the module that was passed
    # to rank_local. In those cases, we fall back on the most recently registered module's state.
    _latest: RankLocalState | None = None
    _latest_sharded: RankLocalState | None = None  # The same, excluding independent replicas.
    _splits_samples = False  # Whether any loader's sampler gives each rank different samples.

    def adopt(self, local_state: RankLocalState) -> None:
        """Register a module that has rank-local parameters."""
        self._latest = local_state
        if not local_state.independent:
            self._latest_sharded = local_state
        sync_scaler(self.precision, local_state.exchange)
        control = internals.backward_sync_control(self)
        if control is not None:
            patch_method(control, "no_backward_sync", _no_backward_sync)

    @override
    def process_dataloader(self, dataloader: Any) -> Any:
        """Check that a loader's sampler matches ``samples=``."""
        sampler = getattr(dataloader.batch_sampler, "sampler", dataloader.sampler)
        for candidate in (sampler, dataloader.batch_sampler):
            self._splits_samples |= getattr(candidate, "num_replicas", None) == self.world_size
        self._check_samplers()
        return super().process_dataloader(dataloader)

    def _check_samplers(self) -> None:
        # We can't compare evaluation batches like the Trainer does, since some ranks may skip them.
        latest = self._latest_sharded
        if latest is None or latest.selection.samples != "same" or not self._splits_samples:
            return
        if latest.selection.find_placement(latest.exchange).num_shards > 1:
            self._splits_samples = False  # Let the user set up the loader again.
            problem = "a DataLoader's sampler gives each rank different samples"
            raise different_samples_error(latest.selection, latest.exchange, problem)

    @override
    def setup_module(self, module: nn.Module) -> Any:
        """Prepare the rank-local state, and wrap the module unless DDP has nothing to average."""
        local_state = find_rank_local_state(module)
        latest = self._latest
        if local_state is not None:
            if latest is None:  # A LightningModule calls rank_local before it has a Fabric.
                self.adopt(local_state)
            # Prepare again, since Fabric just converted and moved the module, and this may also be
            # a copy of the original.
            local_state.prepare()
        elif latest is not None and (not latest.is_prepared or module in latest.module.modules()):
            latest.prepare()
        self._check_samplers()  # The loaders may have been set up first.
        if _is_all_local(module):
            return module
        wrapped = super().setup_module(module)
        if local_state is not None and isinstance(wrapped, DistributedDataParallel):
            local_state.watch_ddp(wrapped)
        return wrapped

    @override
    def setup_optimizer(self, optimizer: Optimizer) -> Any:
        """Reject optimizers that assume replicated parameters but are given rank-local ones."""
        latest = self._latest
        parameters = set(optimized_parameters(optimizer))
        if latest is not None and not parameters.isdisjoint(latest.module.parameters()):
            latest.check_optimizers([optimizer])
        return super().setup_optimizer(optimizer)

    @override
    def clip_gradients_norm(
        self, module: nn.Module, optimizer: Optimizer, *args: Any, **options: Any
    ) -> Any:
        """Clip gradients by their norm across all ranks, if a model uses ``rank_local``.

        We do this even if this rank's optimizer has no rank-local parameters, because another
        rank's optimizer might have some.
        """
        local_state = find_rank_local_state(module) or self._latest_sharded
        if local_state is None:
            return super().clip_gradients_norm(module, optimizer, *args, **options)
        self.precision.unscale_gradients(optimizer)
        parameters = self.precision.main_params(optimizer)
        return RankLocalParameters(local_state).clip_grad_norm_(parameters, *args, **options)

    @override
    def save_checkpoint(
        self,
        path: Any,
        state: dict[str, Any],
        storage_options: object = None,
        filter: Any = None,
    ) -> None:
        """Save every rank's shard to a single file."""
        local_state = self._find_local_state_in(state)
        # A module's own state dict has to stay loadable, so it can't get a key for the other ranks.
        is_state_dict = isinstance(state, OrderedDict) and all(map(is_tensor, state.values()))
        if local_state is None and (is_state_dict or not self._has_peers):
            super().save_checkpoint(path, state, storage_options, filter)
            return
        checkpoint = internals.convert_state(self, state, filter or {})
        if local_state is None:
            self._save_replicated(path, checkpoint, _shared_keys(state), storage_options)
        else:
            write = self._find_writer(storage_options)
            write_checkpoint(local_state, path, checkpoint, state, write)

    @override
    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **options: Any) -> Any:
        """Load this rank's shard from a checkpoint file."""
        if state is not None and not isinstance(state, dict):  # Called by fabric.load_raw.
            return super().load_checkpoint(path, state, *args, **options)
        objects = state or {}
        local_state = self._find_local_state_in(objects)

        def read_shard(_plugin: object, read: Method, path: str, **file_options: Any) -> Any:
            if local_state is not None:
                return read_local_checkpoint(local_state, path, objects, read, file_options)
            where = RankAndSize(self.global_rank, self.world_size)
            checkpoint, own = read_replicated_checkpoint(where, path, read, file_options)
            for key in own.keys() - _shared_keys(objects):
                checkpoint[key] = own[key]
            return checkpoint

        # Fabric's method both reads and applies the checkpoint. We only replace the reading.
        patch_method(self.checkpoint_io, "load_checkpoint", read_shard)
        try:
            return super().load_checkpoint(path, state, *args, **options)
        finally:
            restore_method(self.checkpoint_io, "load_checkpoint")

    def _find_local_state_in(self, state: dict[str, Any]) -> RankLocalState | None:
        """Return the rank-local state of the first module in ``state`` that has one.

        If there's no such module, fall back on the most recently registered module's state.
        """
        for value in state.values():
            local_state = find_rank_local_state(value)
            if local_state is not None:
                return local_state
        return self._latest


# Hide the base class from type checkers, since users may combine the mixin with any strategy.
_Untyped: Any = _Overrides


class RankLocalMixin(_Untyped):  # type: ignore[misc]
    """Adds :class:`RankLocalStrategy`'s behavior to a custom DDP or single-device strategy.

    List it as the first base class.

    Example::

        class Strategy(RankLocalMixin, SingleDeviceStrategy):
            pass
    """


_PACKAGES = import_packages("lightning.fabric", "lightning_fabric")
_BASES = [package.strategies.DDPStrategy for package in _PACKAGES]

if TYPE_CHECKING:
    from lightning.fabric.strategies.ddp import DDPStrategy
    from lightning_fabric.strategies.ddp import DDPStrategy as StandaloneDDPStrategy

    class _FabricBase(DDPStrategy, StandaloneDDPStrategy): ...  # type: ignore[misc]

else:

    class _FabricBase(EitherPackage, RankLocalMixin, *_BASES): ...


class StandaloneFabricStrategy(RankLocalMixin, _BASES[-1]):  # type: ignore[misc,valid-type]
    """The class that a :class:`RankLocalStrategy` switches to under ``lightning_fabric``."""


class RankLocalStrategy(_FabricBase):
    """A Fabric ``DDPStrategy`` for models with different weights on each rank.

    It takes the same arguments as ``DDPStrategy``, and is required by
    :func:`~collectives.rank_local` and :func:`~collectives.independent_replicas`. Once you've
    passed a model to either function, ``fabric.clip_gradients``, ``fabric.save`` and
    ``fabric.load`` operate on all shards, so every rank must call them. With any model,
    checkpoints keep each rank's other state.

    The strategy overrides ``no_backward_sync``, one ``GradScaler`` method and, while loading, the
    I/O plugin's ``load_checkpoint``. It writes checkpoint files in place of ``TorchCheckpointIO``.

    Example::

        fabric = L.Fabric(devices=2, strategy=RankLocalStrategy())
    """

    _standalone = StandaloneFabricStrategy


def _shared_keys(state: dict[str, Any]) -> list[str]:
    """Return the keys of the objects that DDP keeps the same on all ranks."""
    models = {key: x for key, x in state.items() if isinstance(x, DistributedDataParallel)}
    shared = {x for model in models.values() for x in model.parameters()}
    keys = list(models)
    for key, owner in state.items():
        if isinstance(owner, Optimizer) and shared.issuperset(optimized_parameters(owner)):
            keys.append(key)
    return keys


def _is_all_local(module: nn.Module) -> bool:
    """Return whether a module has rank-local tensors and no other trainable parameters.

    DDP would reject such a module, so we don't wrap it. Other frozen modules are still passed to
    DDP, since freezing them may have been a mistake.
    """
    is_marked = find_rank_local_state(module) is not None or bool(ignored_by_ddp(module))
    return is_marked and not needs_ddp(module)


def _no_backward_sync(_control: object, no_sync: Method, module: nn.Module, *args: Any) -> Any:
    if not isinstance(module, DistributedDataParallel) and _is_all_local(module):
        return nullcontext()  # Fabric would complain that there's no DDP wrapper.
    return no_sync(module, *args)
