"""Reads rank information and data loaders from a Trainer or Fabric, without modifying it."""

from __future__ import annotations

import sys
from itertools import chain
from typing import Any, TypeGuard

from torch import distributed as dist
from torch.torch_version import TorchVersion
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from collectives import Context, Exchange
from collectives._data.batch_sampler import GlobalBatchSampler
from collectives._data.loader_indices import iterates_like
from collectives._runtime.device_selection import with_index
from collectives._runtime.process_group import GroupChoice, complete_context, find_context
from collectives._training.coordination import world_exchange
from collectives._training.ddp import optimized_parameters
from collectives._utils.duck_typing import is_instance
from collectives._utils.torch_internals import pytree
from collectives.errors import ContextError

from .launcher import watch_launched_ranks
from .type_hints import Fabric, Strategy, Trainer

_LIGHTNING_PACKAGES = ("lightning", "lightning_fabric", "pytorch_lightning")
# The modules where Lightning defines its default hooks.
_DEFAULT_HOOKS = ("core.module", "core.hooks", "callbacks.callback")
_EXACT_SAMPLERS = (
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)


def read_context(
    framework: Trainer | Fabric, choice: GroupChoice, *, source: str, hint: str
) -> Context:
    """Return the validated context for a Trainer or Fabric. Both have the attributes we need."""
    device = framework.strategy.root_device
    # Some strategies, such as XLA, never create a process group, and we must not mistake them for a
    # single rank. Fabric's XLA strategy has no process_group_backend. The Trainer's XLA strategy
    # inherits that attribute, but we can recognize it because it has no group even while running.
    needs_group = hasattr(framework.strategy, "process_group_backend") and not is_running(framework)
    if needs_group and not dist.is_initialized():  # The ranks haven't started yet, or are done.
        return find_context(choice, source=source, hint=hint, device=device)
    watch_launched_ranks(framework.strategy)
    reported = Context(
        rank=framework.global_rank,
        size=framework.world_size,
        local_rank=framework.local_rank,
        node_rank=framework.node_rank,
        device=with_index(device),
        group=None,
        source=source,
    )
    return complete_context(reported, choice, hint=hint, strategy=framework.strategy)


def is_running(framework: object) -> TypeGuard[Trainer]:
    """Return whether this is a Trainer in ``fit``, ``validate``, ``test`` or ``predict``."""
    return hasattr(framework, "state") and framework.state.status == "running"


def find_package(trainer: Trainer) -> Any:
    """Return the Trainer's package: ``lightning.pytorch`` or ``pytorch_lightning``."""
    if "pytorch_lightning" in packages_of(trainer):
        return sys.modules["pytorch_lightning"]
    return sys.modules["lightning.pytorch"]


def make_world(trainer: Trainer) -> Exchange | None:
    """Return a new Exchange over the Trainer's ranks, or ``None`` unless it has multiple ranks."""
    if dist.is_initialized() and 1 < trainer.world_size == dist.get_world_size():
        return world_exchange(trainer.strategy.root_device)
    return None


def is_plain_ddp(strategy: object) -> bool:
    """Return whether a strategy wraps the model in ``DistributedDataParallel``."""
    is_derived = is_instance(strategy, "DeepSpeedStrategy", "XLAStrategy")
    return is_instance(strategy, "DDPStrategy") and not is_derived


def is_overridden(owner: object, *hooks: str) -> bool:
    """Return whether a LightningModule or callback overrides any of the given hooks."""
    for hook in hooks:
        source = getattr(getattr(owner, hook), "__module__", None) or ""
        package, _, path = source.partition(".")
        if package not in _LIGHTNING_PACKAGES or not path.endswith(_DEFAULT_HOOKS):
            return True
    return False


def optimizes_something(framework: Trainer | Strategy) -> bool:
    """Return whether any of this rank's optimizers has a non-empty parameter."""
    parameters = chain.from_iterable(map(optimized_parameters, framework.optimizers))
    return any(x.numel() > 0 for x in parameters)


def flatten_loaders(loaders: object) -> list[object]:
    """Flatten nested containers, including registered pytrees, into a list of data loaders."""
    leaves: list[object] = pytree.tree_leaves(loaders)
    return leaves


def index_sampler(loader: object) -> Any:
    """Return the sampler that yields the indices for a loader's batches, if it shows one."""
    sampler = getattr(loader, "batch_sampler", None)
    return getattr(loader, "sampler", None) if sampler is None else sampler


def is_plain_loader(loader: Any) -> bool:
    """Return whether a loader only uses standard samplers, so its ``len()`` is exact.

    A custom sampler's length might only be an estimate.
    """
    if not iterates_like(loader, DataLoader):
        return False
    sampler = index_sampler(loader)
    if isinstance(sampler, GlobalBatchSampler):
        return True
    if type(sampler) is BatchSampler:
        sampler = sampler.sampler
    # Lightning's wrapper always yields exactly len() indices, no matter which sampler it wraps.
    return type(sampler) in _EXACT_SAMPLERS or type(sampler).__name__ == "DistributedSamplerWrapper"


def evaluation_loop(trainer: Any) -> Any:
    """Return the validation, test or prediction loop for the Trainer's current or latest run."""
    if trainer.state.fn in ("fit", None):
        return trainer.fit_loop.epoch_loop.val_loop
    return getattr(trainer, f"{trainer.state.fn.value}_loop")


def _evaluation_loaders(trainer: Trainer) -> Any:
    """Return the data loaders for :func:`evaluation_loop`, in the container that the user chose."""
    if trainer.state.fn == "predict":
        return trainer.predict_dataloaders
    if trainer.state.fn == "test":
        return trainer.test_dataloaders
    return trainer.val_dataloaders


def running_loaders(trainer: Trainer) -> list[object]:
    """Return the data loaders for the loop that the Trainer is currently running."""
    loaders = trainer.train_dataloader if trainer.training else _evaluation_loaders(trainer)
    return [loader for loader in flatten_loaders(loaders) if loader is not None]


def count_evaluation_batches(trainer: Trainer, loader: object) -> int | None:
    """Return how many batches the Trainer will read from an evaluation loader, if known."""
    loaders = _evaluation_loaders(trainer)
    counts = evaluation_loop(trainer).max_batches  # Includes the sanity check's limit.
    if isinstance(loaders, dict):
        loaders = list(loaders.values())
    elif not isinstance(loaders, (list, tuple)):
        loaders = [loaders]
    for candidate, count in zip(loaders, counts, strict=False):
        if candidate is loader and isinstance(count, int):  # Lightning uses inf for unknown counts.
            return count
    return None


def packages_of(candidate: object) -> set[str]:
    """Return the top-level Lightning packages that an object's class inherits from."""
    packages = {base.__module__.partition(".")[0] for base in type(candidate).__mro__}
    return packages.intersection(_LIGHTNING_PACKAGES)


def is_too_old(package: object) -> bool:
    """Return whether a Lightning package is known to be older than 2.6."""
    version = getattr(package, "__version__", None)
    return version is not None and TorchVersion(version) < "2.6.dev0"


def check_lightning_version(candidate: object, adapter: str) -> None:
    """Raise a ContextError if an object's class comes from a Lightning version that's too old.

    Multiple Lightning packages may be installed, each with a different version.
    """
    for name in sorted(packages_of(candidate), reverse=True):  # Trainer packages before Fabric.
        if is_too_old(sys.modules.get(name)):
            version = sys.modules[name].__version__
            raise ContextError(
                f"{adapter}: expected {name} 2.6 or newer, got {version}. Upgrade {name}."
            )
