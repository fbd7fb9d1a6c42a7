"""Makes the DDP strategy of a Trainer or Fabric wrap, clip and save a model whose ranks differ.

A callback could not do this: it cannot skip DDP's wrapper, gets no checkpoint path, and runs before
Lightning clips. So this module overrides methods of the strategy that the user has chosen. Under
a Trainer, each of them calls the original for a module that is not marked.
"""

from __future__ import annotations

import weakref
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel

from collectives import LocalParts
from collectives._training.overrides import override, restore
from collectives._training.parts.checkpoint import write_file
from collectives._training.parts.ddp import named_tensors, needs_ddp
from collectives._training.parts.gradients import share_overflows
from collectives._training.parts.saving import (
    match_optimizers,
    read_own_checkpoint,
    write_checkpoint,
)
from collectives._training.parts.state import find_parts
from collectives._utils.classes import is_instance
from collectives._utils.torch_internals import ignored_by_ddp
from collectives.errors import ContextError

from . import internals

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor, nn

    from collectives._training.parts.state import PartsState

    Method = Callable[..., Any]

# After an exception, the ranks may have got different distances into a batch.
_PROGRESS_KEYS = ("epoch", "global_step", "loops")


def is_plain_ddp(strategy: object) -> bool:
    """Return whether a strategy wraps the model in ``DistributedDataParallel``."""
    is_derived = is_instance(strategy, "DeepSpeedStrategy", "XLAStrategy")
    return is_instance(strategy, "DDPStrategy") and not is_derived


def _check_supported(strategy: object, parts: PartsState) -> None:
    if not is_plain_ddp(strategy) and not is_instance(strategy, "SingleDeviceStrategy"):
        raise ContextError(
            f"{parts.operation}: {type(strategy).__name__} is not supported, because it takes the"
            ' parts for replicas; pass strategy="ddp", or store the parts as DTensors under'
            " ModelParallelStrategy and read them with collectives.nn.local_shard instead"
        )


def _writer(strategy: Any, storage_options: object) -> Method:
    """Return the function that writes a file: that of the user's plugin, or else ours.

    Lightning's own holds the whole file in memory once more, and is not atomic in every release.
    """
    plugin = strategy.checkpoint_io
    if type(plugin).__name__ == "TorchCheckpointIO" and storage_options is None:
        return write_file
    return partial(plugin.save_checkpoint, storage_options=storage_options)


# ---- Trainer -------------------------------------------------------------------------------------


def extend_trainer(trainer: Any, parts: PartsState) -> None:
    """Extend a Trainer's strategy. This must precede the strategy's ``setup``."""
    strategy = trainer.strategy
    _check_supported(strategy, parts)
    override(strategy, "model_to_device", _model_to_device)
    override(strategy, "save_checkpoint", _save_checkpoint)
    override(strategy, "load_checkpoint", _load_checkpoint)
    override(strategy, "load_optimizer_state_dict", _load_optimizer_state_dict)
    override(strategy, "teardown", _teardown)
    override(strategy.precision_plugin, "clip_grad_by_norm", partial(_clip_grad_by_norm, strategy))


def continue_alone(strategy: Any) -> None:
    """Keep the hooks that follow the loss of a rank from waiting for it in a collective.

    Rank 0 can then still save a model of which it has all weights. A new process group ends this.
    """
    group = dist.group.WORLD
    if group is not None and is_plain_ddp(strategy):
        broken = weakref.ref(group)
        for name in ("barrier", "broadcast", "reduce_boolean_decision"):
            override(strategy, name, partial(_unless_broken, broken))


def _unless_broken(
    broken: Callable[[], object], _strategy: Any, collective: Method, *args: Any, **kwargs: Any
) -> Any:
    group = dist.group.WORLD
    if group is None or group is not broken():
        return collective(*args, **kwargs)
    # Return this rank's own value. That is "obj" for a broadcast, and "decision" for a reduction.
    if args:
        return args[0]
    return kwargs.get("obj", kwargs.get("decision"))


def _check_averages(trainer: Any, parts: PartsState) -> None:
    """Raise if a callback has copied the module before it was complete, to average its weights."""
    for callback in trainer.callbacks if trainer.state.fn == "fit" else ():
        average = internals.averaged_model(callback)
        if isinstance(average, AveragedModel):
            average = average.module
        if average is not None and _shapes(average) != _shapes(parts.module):
            raise ContextError(
                f"{parts.operation}: {type(callback).__name__} has copied the model before all its"
                " parts were built; build them in __init__ or, except for SWA, in configure_model"
            )


def _shapes(module: nn.Module) -> list[tuple[str, torch.Size]]:
    return [(name, x.size()) for name, x in named_tensors(module)]


def _model_to_device(strategy: Any, model_to_device: Method) -> None:
    """Prepare the parts. In every stage, Lightning copies the weights of rank 0 right afterward."""
    model_to_device()
    parts = find_parts(strategy.lightning_module)
    if parts is not None:
        # Lightning 2.1 converts them only afterward, when the parts could no longer refuse that.
        internals.convert_batch_norms(strategy)
        parts.prepare()
        _check_averages(strategy.lightning_module.trainer, parts)
    scaler = getattr(strategy.precision_plugin, "scaler", None)
    if scaler is not None:
        # None undoes this, because the Trainer may have run a marked module before.
        share_overflows(scaler, None if parts is None else parts.exchange)


def _clip_grad_by_norm(
    strategy: Any, precision: Any, clip: Method, optimizer: object, clip_val: float
) -> None:
    parts = find_parts(strategy.lightning_module)
    if parts is None:
        clip(optimizer, clip_val)
    else:
        LocalParts(parts).clip_grad_norm_(precision.main_params(optimizer), clip_val)


def _save_checkpoint(
    strategy: Any,
    save: Method,
    checkpoint: dict[str, Any],
    filepath: str,
    storage_options: object = None,
) -> None:
    module = strategy.lightning_module
    parts = find_parts(module)
    if parts is None:
        save(checkpoint, filepath, storage_options=storage_options)
        return
    trainer = module.trainer
    if trainer.interrupted and not trainer.is_global_zero:
        checkpoint = {key: x for key, x in checkpoint.items() if key not in _PROGRESS_KEYS}
    write = _writer(strategy, storage_options)
    state = {
        "state_dict": module,
        "current_model_state": module,  # WeightAveraging adds this.
        "optimizer_states": strategy.optimizers,
        "hyper_parameters": None,
    }
    write_checkpoint(parts, filepath, checkpoint, state, write, step=trainer.global_step)


def _load_checkpoint(strategy: Any, load: Method, checkpoint_path: str, **options: Any) -> Any:
    module = strategy.lightning_module
    parts = find_parts(module)
    if parts is None:
        return load(checkpoint_path, **options)
    if internals.find_package(module.trainer).__version__.startswith("2.1."):
        module.configure_model()  # This release would build the parts only after loading them.
    state = {"state_dict": module, "hyper_parameters": None}
    return read_own_checkpoint(parts, checkpoint_path, state, load, options)


def _load_optimizer_state_dict(strategy: Any, load: Method, checkpoint: dict[str, Any]) -> None:
    parts = find_parts(strategy.lightning_module)
    if parts is not None:
        checkpoint = match_optimizers(parts, checkpoint, {"optimizer_states": strategy.optimizers})
    load(checkpoint)


def _teardown(strategy: Any, teardown: Method) -> None:
    module = strategy.lightning_module
    parts = find_parts(module)
    if parts is not None:
        trainer = module.trainer
        if internals.is_spawned(trainer) and trainer.state.fn == "fit" and not trainer.interrupted:
            parts.weights.carry_all_parts()
        parts.end_run()
    teardown()


# ---- Fabric --------------------------------------------------------------------------------------


def extend_fabric(fabric: Any, parts: PartsState) -> None:
    """Prepare the parts, and extend Fabric's strategy for them."""
    strategy = fabric.strategy
    _check_supported(strategy, parts)
    is_launched = dist.is_initialized() or fabric.world_size == 1
    if is_launched:  # The model may never be set up as a whole.
        parts.prepare(is_final=False)
    scaler = getattr(strategy.precision, "scaler", None)
    if scaler is not None:
        share_overflows(scaler, parts.exchange)
    override(fabric, "no_backward_sync", _no_backward_sync)
    # An optimizer, a submodule or a state dict does not lead to its parts, so use the latest.
    override(strategy, "setup_module", partial(_setup_module, parts))
    override(strategy, "setup_optimizer", partial(_setup_optimizer, parts))
    override(strategy, "save_checkpoint", partial(_save_state, parts))
    override(strategy, "load_checkpoint", partial(_load_state, parts))
    if not parts.independent:
        override(strategy, "clip_gradients_norm", partial(_clip_gradients_norm, parts))


def _setup_module(
    latest: PartsState, _strategy: Any, setup_module: Method, module: nn.Module
) -> Any:
    parts = find_parts(module)
    if parts is not None:
        parts.prepare()  # Fabric has converted and moved the module, which may also be a copy.
    elif not latest.is_prepared or module in latest.module.modules():
        latest.prepare()
    if _is_all_local(module):
        return module
    wrapped = setup_module(module)
    if parts is not None and isinstance(wrapped, DistributedDataParallel):
        parts.watch(wrapped)
    return wrapped


def _is_all_local(module: nn.Module) -> bool:
    """Return whether a module has rank-local parts, and no trainable parameter besides them.

    DDP would refuse it. A frozen module without parts is left to DDP, since it may be a mistake.
    """
    is_marked = find_parts(module) is not None or bool(ignored_by_ddp(module))
    return is_marked and not needs_ddp(module)


def _setup_optimizer(
    latest: PartsState, _strategy: Any, setup_optimizer: Method, optimizer: torch.optim.Optimizer
) -> Any:
    parameters = {x for group in optimizer.param_groups for x in group["params"]}
    if not parameters.isdisjoint(latest.module.parameters()):
        latest.check_optimizers([optimizer])
    return setup_optimizer(optimizer)


def _no_backward_sync(_fabric: Any, no_sync: Method, module: Any, *args: Any, **kwargs: Any) -> Any:
    if _is_all_local(getattr(module, "module", module)):
        return nullcontext()  # Fabric would miss the wrapper.
    return no_sync(module, *args, **kwargs)


def _clip_gradients_norm(
    latest: PartsState,
    strategy: Any,
    _clip: Method,
    module: nn.Module,
    optimizer: torch.optim.Optimizer,
    max_norm: float,
    norm_type: float = 2.0,
    **options: Any,
) -> Tensor:
    """Clip by the norm over all ranks, since another rank's optimizer may hold local parts."""
    parts = find_parts(module) or latest
    strategy.precision.unscale_gradients(optimizer)
    parameters = strategy.precision.main_params(optimizer)
    return LocalParts(parts).clip_grad_norm_(parameters, max_norm, norm_type, **options)


def _parts_in(state: object, default: PartsState) -> PartsState:
    """Return the parts of the first marked module in a state that Fabric saves or loads."""
    if isinstance(state, dict):
        for value in state.values():
            parts = find_parts(value)
            if parts is not None:
                return parts
    return default


def _save_state(
    latest: PartsState,
    strategy: Any,
    save: Method,
    path: str,
    state: dict[str, Any],
    storage_options: object = None,
    filter: object = None,  # noqa: A002 - Fabric passes it by this name.
) -> None:
    if not internals.supports(strategy, internals.FABRIC_CHECKPOINTS):
        save(path, state, storage_options, filter)
        return
    checkpoint = internals.convert_state(strategy, state, filter or {})
    parts = _parts_in(state, default=latest)
    write_checkpoint(parts, path, checkpoint, state, _writer(strategy, storage_options))


def _load_state(
    latest: PartsState, strategy: Any, load: Method, path: str, state: Any = None, **options: Any
) -> Any:
    parts = _parts_in(state, default=latest)

    def read_part(_plugin: object, read_file: Method, path: str, **file_options: Any) -> Any:
        return read_own_checkpoint(parts, path, state or {}, read_file, file_options)

    if state is not None and not isinstance(state, dict):
        return load(path, state, **options)  # This is fabric.load_raw, for a file of weights.
    # Fabric reads and applies a checkpoint in one method, of which only the reading changes.
    override(strategy.checkpoint_io, "load_checkpoint", read_part)
    try:
        return load(path, state, **options)
    finally:
        restore(strategy.checkpoint_io, "load_checkpoint")
