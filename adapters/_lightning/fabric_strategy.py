"""A DDP strategy with which Fabric wraps, clips and saves a model whose ranks differ."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from torch.nn.parallel import DistributedDataParallel

from collectives import RankLocalParameters
from collectives._rank_local.save_load import read_own_checkpoint, write_checkpoint
from collectives._rank_local.state import find_parts
from collectives._training.ddp import needs_ddp
from collectives._utils.overrides import override, restore
from collectives._utils.torch_internals import ignored_by_ddp

from . import internals
from .packages import EitherPackage, import_packages
from .rank_local import PartsMixin, sync_scaler

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import nn
    from torch.optim import Optimizer

    from collectives._rank_local.state import PartsState

    Method = Callable[..., Any]


class RankLocalMixin(PartsMixin):
    """Adds what :class:`RankLocalStrategy` does to a DDP strategy of your own, or to one device.

    It must be the first base class.

    Example::

        class Strategy(RankLocalMixin, SingleDeviceStrategy):
            pass
    """

    # The marked module cannot be found from an optimizer, a submodule or a state dict. Methods that
    # get only such an object use the parts of the module that was marked last.
    _latest: PartsState | None = None
    _latest_split: PartsState | None = None  # This leaves independent replicas out.

    def adopt(self, parts: PartsState) -> None:
        """Take note of a module that has been marked."""
        self._latest = parts
        if not parts.independent:
            self._latest_split = parts
        sync_scaler(self.precision, parts.exchange)
        control = internals.backward_sync_control(self)
        if control is not None:
            override(control, "no_backward_sync", _no_backward_sync)

    def setup_module(self, module: nn.Module) -> Any:
        """Prepare the parts, and wrap the module unless DDP would have nothing to average."""
        parts = find_parts(module)
        latest = self._latest
        if parts is not None:
            if latest is None:  # A LightningModule is marked before it has a Fabric.
                self.adopt(parts)
            parts.prepare()  # Fabric has converted and moved the module, which may also be a copy.
        elif latest is not None and (not latest.is_prepared or module in latest.module.modules()):
            latest.prepare()
        if _is_all_local(module):
            return module
        wrapped = super().setup_module(module)
        if parts is not None and isinstance(wrapped, DistributedDataParallel):
            parts.watch(wrapped)
        return wrapped

    def setup_optimizer(self, optimizer: Optimizer) -> Any:
        """Refuse an optimizer of the parts that needs the same parameters on all ranks."""
        latest = self._latest
        parameters = {x for group in optimizer.param_groups for x in group["params"]}
        if latest is not None and not parameters.isdisjoint(latest.module.parameters()):
            latest.check_optimizers([optimizer])
        return super().setup_optimizer(optimizer)

    def clip_gradients_norm(
        self, module: nn.Module, optimizer: Optimizer, *args: Any, **options: Any
    ) -> Any:
        """Clip by the norm over all ranks, since another rank's optimizer may hold local parts."""
        parts = find_parts(module) or self._latest_split
        if parts is None:
            return super().clip_gradients_norm(module, optimizer, *args, **options)
        self.precision.unscale_gradients(optimizer)
        parameters = self.precision.main_params(optimizer)
        return RankLocalParameters(parts).clip_grad_norm_(parameters, *args, **options)

    def save_checkpoint(
        self,
        path: Any,
        state: dict[str, Any],
        storage_options: object = None,
        filter: object = None,  # noqa: A002 - Fabric passes it by this name.
    ) -> None:
        """Write the parts of all ranks to one file."""
        parts = self._parts_in(state)
        if parts is None:
            super().save_checkpoint(path, state, storage_options, filter)
            return
        checkpoint = internals.convert_state(self, state, filter or {})
        write_checkpoint(parts, path, checkpoint, state, self._find_writer(storage_options))

    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **options: Any) -> Any:
        """Read this rank's part of a file."""
        is_raw = state is not None and not isinstance(state, dict)  # This is fabric.load_raw.
        parts = None if is_raw else self._parts_in(state or {})
        if parts is None:
            return super().load_checkpoint(path, state, *args, **options)

        def read_part(_plugin: object, read_file: Method, path: str, **file_options: Any) -> Any:
            return read_own_checkpoint(parts, path, state or {}, read_file, file_options)

        # Fabric reads and applies a checkpoint in one method, of which only the reading changes.
        override(self.checkpoint_io, "load_checkpoint", read_part)
        try:
            return super().load_checkpoint(path, state, *args, **options)
        finally:
            restore(self.checkpoint_io, "load_checkpoint")

    def _parts_in(self, state: dict[str, Any]) -> PartsState | None:
        """Return the parts of the first marked module in a state, or else the latest."""
        for value in state.values():
            parts = find_parts(value)
            if parts is not None:
                return parts
        return self._latest


_PACKAGES = import_packages("lightning.fabric", "lightning_fabric")
_BASES = [package.strategies.DDPStrategy for package in _PACKAGES]

if TYPE_CHECKING:
    from lightning.fabric.strategies.ddp import DDPStrategy
    from lightning_fabric.strategies.ddp import DDPStrategy as StandaloneDDPStrategy

    class _FabricBase(DDPStrategy, StandaloneDDPStrategy): ...  # type: ignore[misc]

else:
    _FabricBase = type("_FabricBase", (EitherPackage, RankLocalMixin, *_BASES), {})


class StandaloneFabricStrategy(RankLocalMixin, _BASES[-1]):  # type: ignore[misc,valid-type]
    """What a :class:`RankLocalStrategy` becomes under ``lightning_fabric``."""


class RankLocalStrategy(_FabricBase):
    """Fabric's ``DDPStrategy`` for a model whose ranks differ. It takes the same arguments.

    :func:`~collectives.rank_local` and :func:`~collectives.independent_replicas` need it. Once a
    model is marked, ``fabric.clip_gradients``, ``fabric.save`` and ``fabric.load`` cover all parts,
    so all ranks must call them. It also overrides a method of the ``GradScaler``.

    Example::

        fabric = L.Fabric(devices=2, strategy=RankLocalStrategy())
    """

    _standalone = StandaloneFabricStrategy


def _is_all_local(module: nn.Module) -> bool:
    """Return whether a module has rank-local parts, and no trainable parameter besides them.

    DDP would refuse it. A frozen module without parts is left to DDP, since it may be a mistake.
    """
    is_marked = find_parts(module) is not None or bool(ignored_by_ddp(module))
    return is_marked and not needs_ddp(module)


def _no_backward_sync(_control: object, no_sync: Method, module: nn.Module, *args: Any) -> Any:
    if not isinstance(module, DistributedDataParallel) and _is_all_local(module):
        return nullcontext()  # Fabric would miss the wrapper.
    return no_sync(module, *args)
