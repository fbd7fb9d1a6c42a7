"""Defines the base class for both rank-local strategies, and checks that a run uses one."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from torch import distributed as dist

from collectives import Exchange
from collectives._rank_local.file_io import write_file
from collectives._rank_local.gradients import share_overflows
from collectives._rank_local.save_load import write_replicated_checkpoint
from collectives._rank_local.state import RankLocalState, find_rank_local_state
from collectives._training.coordination import world_exchange
from collectives._utils.reporting import see_docs
from collectives._utils.torch_internals import state_dict_metadata, with_metadata
from collectives.errors import ContextError

from .trainer_state import is_plain_ddp
from .type_hints import LightningModule, Trainer


class RankLocalMixinBase:
    """The base class for the Trainer and Fabric versions of ``RankLocalMixin``."""

    # The strategy class that the mixin is combined with provides these.
    checkpoint_io: Any
    root_device: Any
    world_size: Any

    @property
    def _has_peers(self) -> bool:
        return dist.is_initialized() and self.world_size > 1

    def _save_replicated(
        self,
        path: Any,
        checkpoint: dict[str, Any],
        shared: Collection[str],
        storage_options: object,
    ) -> None:
        """Save a model that doesn't use ``rank_local``, along with every rank's other state."""
        world = world_exchange(self.root_device)
        write = self._plugin_writer(storage_options)
        write_replicated_checkpoint(world, path, checkpoint, shared, write)

    def _find_writer(
        self, storage_options: object, *, follow_link: bool = True
    ) -> Callable[..., object]:
        """Return the function for writing checkpoints: the user's plugin if any, otherwise ours.

        We avoid Lightning's default writer because it keeps a second copy of the file in memory and
        isn't always atomic.
        """
        if type(self.checkpoint_io).__name__ == "TorchCheckpointIO" and storage_options is None:
            return partial(write_file, follow_link=follow_link)
        return self._plugin_writer(storage_options)

    def _plugin_writer(self, storage_options: object) -> Callable[..., object]:
        """Return a function that writes a checkpoint with the strategy's ``CheckpointIO``."""
        plugin = self.checkpoint_io

        def write(checkpoint: dict[str, Any], path: object) -> None:
            plugin.save_checkpoint(_pin_metadata(checkpoint), path, storage_options=storage_options)

        return write


def _pin_metadata(tree: Any) -> Any:
    """Copy a checkpoint so that its metadata survives ``AsyncCheckpointIO``.

    That plugin rebuilds each dict as ``type(x)(items)``, which would drop the format version and
    the slice sizes. The copy is pickled as a plain ``OrderedDict``.
    """
    metadata = state_dict_metadata(tree)
    if not metadata:
        return tree

    class StateDict(OrderedDict[str, Any]):
        def __reduce__(self) -> Any:
            return with_metadata(self, metadata).__reduce__()

    pinned = StateDict({key: _pin_metadata(value) for key, value in tree.items()})
    vars(pinned).update(vars(tree))
    return pinned


def sync_scaler(precision: object, exchange: Exchange | None) -> None:
    """Make a precision plugin's scaler skip the same steps on all ranks. Pass ``None`` to undo."""
    scaler = getattr(precision, "scaler", None)
    if scaler is not None:
        share_overflows(scaler, exchange)


def check_strategy(strategy: object, local_state: RankLocalState, *, exporter: str) -> None:
    """Check that a strategy supports ``rank_local``. If not, suggest the one in ``exporter``."""
    bases = [base.__name__ for base in type(strategy).__mro__]
    comes_first = (
        "RankLocalMixinBase" in bases and "Strategy" in bases[bases.index("RankLocalMixinBase") :]
    )
    if not is_plain_ddp(strategy) and "SingleDeviceStrategy" not in bases:
        alternative = (
            "It runs plain DDP, so your current strategy's sharding and options will no longer"
            f" apply. {see_docs('howto/per_rank_weights.md#large-models-experts-with-fsdp2')}"
        )
    elif not comes_first:
        alternative = (
            "It takes the same arguments as DDPStrategy. To keep your current strategy, subclass"
            " it with RankLocalMixin as the first base class."
        )
    else:
        return
    raise ContextError(
        f"{local_state.operation}: {type(strategy).__name__} would wrap, save and load rank-local"
        " parameters as if they were the same on all ranks. Pass strategy=RankLocalStrategy()"
        f" instead (`from {exporter} import RankLocalStrategy`). {alternative}"
    )


def check_trainer(trainer: Trainer, local_state: RankLocalState) -> None:
    """Raise an error if the Trainer's strategy doesn't support rank-local parameters.

    A built-in strategy would assume they're the same on all ranks. Evaluating on a single device is
    allowed with any strategy.
    """
    if trainer.world_size > 1 or trainer.state.fn == "fit":
        # If the user's project has its own `adapters` package, this resolves to
        # collectives.adapters.lightning.
        exporter = __name__.replace("_lightning.rank_local", "lightning")
        check_strategy(trainer.strategy, local_state, exporter=exporter)


def check_run(trainer: Trainer, module: LightningModule) -> None:
    """Call :func:`check_trainer` at the start of a run if the module uses ``rank_local``."""
    local_state = find_rank_local_state(module)
    if local_state is not None:
        check_trainer(trainer, local_state)


def check_evaluation(trainer: Trainer, module: LightningModule) -> None:
    """Raise an error if a built-in strategy would evaluate only one rank's shard of the model.

    This check runs after the checkpoint is loaded.
    """
    local_state = find_rank_local_state(module)
    if local_state is not None and not isinstance(trainer.strategy, RankLocalMixinBase):
        local_state.prepare()  # Raises an error unless the module has every rank's weights.
        local_state.end_run()
