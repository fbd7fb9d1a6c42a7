"""Reads the ranks and the data loaders of a Trainer or Fabric, and changes nothing."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, TypeGuard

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
from collectives._runtime.process_group import GroupChoice, complete_context, find_context
from collectives._training.coordination import world_exchange
from collectives._utils.duck_typing import is_instance
from collectives._utils.torch_internals import pytree
from collectives.errors import ContextError

if TYPE_CHECKING:
    from .type_hints import Fabric, Strategy, Trainer

_LIGHTNING_PACKAGES = ("lightning", "lightning_fabric", "pytorch_lightning")
# The modules in which Lightning defines its default hooks.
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
    """Return the validated context of a Trainer or Fabric, which have the same attributes."""
    device = framework.strategy.root_device
    # A strategy without a process group, such as that of XLA, must not be taken for a single rank.
    # Fabric's XLA strategy has no process_group_backend. The Trainer's XLA strategy inherits that
    # attribute, but has no group even while it runs.
    needs_group = hasattr(framework.strategy, "process_group_backend") and not is_running(framework)
    if needs_group and not dist.is_initialized():  # The ranks have yet to start, or have ended.
        return find_context(choice, source=source, hint=hint, device=device)
    reported = Context(
        rank=framework.global_rank,
        size=framework.world_size,
        local_rank=framework.local_rank,
        node_rank=framework.node_rank,
        device=device,
        group=None,
        source=source,
    )
    return complete_context(reported, choice, hint=hint, strategy=framework.strategy)


def is_running(framework: object) -> TypeGuard[Trainer]:
    """Return whether this is a Trainer in ``fit``, ``validate``, ``test`` or ``predict``."""
    return hasattr(framework, "state") and framework.state.status == "running"


def find_package(trainer: Trainer) -> Any:
    """Return ``lightning.pytorch`` or ``pytorch_lightning``, whichever the Trainer is from."""
    package = sys.modules.get("pytorch_lightning")
    if package is not None and isinstance(trainer, package.Trainer):
        return package
    return sys.modules["lightning.pytorch"]


def make_world(trainer: Trainer) -> Exchange | None:
    """Return a new Exchange over the Trainer's ranks, if there are several."""
    if dist.is_initialized() and 1 < trainer.world_size == dist.get_world_size():
        return world_exchange(trainer.strategy.root_device)
    return None


def is_plain_ddp(strategy: object) -> bool:
    """Return whether a strategy wraps the model in ``DistributedDataParallel``."""
    is_derived = is_instance(strategy, "DeepSpeedStrategy", "XLAStrategy")
    return is_instance(strategy, "DDPStrategy") and not is_derived


def is_overridden(owner: object, *hooks: str) -> bool:
    """Return whether a LightningModule or a callback has its own version of any of these hooks."""
    for hook in hooks:
        source = getattr(getattr(owner, hook), "__module__", None) or ""
        package, _, path = source.partition(".")
        if package not in _LIGHTNING_PACKAGES or not path.endswith(_DEFAULT_HOOKS):
            return True
    return False


def optimizes_something(framework: Trainer | Strategy) -> bool:
    """Return whether an optimizer of this rank has a parameter that is not empty."""
    for optimizer in framework.optimizers:
        for group in optimizer.param_groups:
            if any(x.numel() > 0 for x in group["params"]):
                return True
    return False


def flatten_loaders(loaders: object) -> list[object]:
    """Return the data loaders in nested containers, including those registered as pytrees."""
    leaves: list[object] = pytree.tree_leaves(loaders)
    return leaves


def is_plain_loader(loader: Any) -> bool:
    """Return whether only torch decides on the batches. Other samplers may estimate their len()."""
    if getattr(type(loader), "__iter__", None) is not DataLoader.__iter__:
        return False
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if type(sampler) is BatchSampler:
        sampler = sampler.sampler
    # Lightning's wrapper draws as many indices as its len() says, whatever sampler it wraps.
    return type(sampler) in _EXACT_SAMPLERS or type(sampler).__name__ == "DistributedSamplerWrapper"


def running_loaders(trainer: Trainer) -> list[object]:
    """Return the data loaders of the loop that a Trainer is running."""
    if trainer.training:
        loaders = trainer.train_dataloader
    elif trainer.testing:
        loaders = trainer.test_dataloaders
    elif trainer.predicting:
        loaders = trainer.predict_dataloaders
    else:
        loaders = trainer.val_dataloaders
    return [loader for loader in flatten_loaders(loaders) if loader is not None]


def count_evaluation_batches(trainer: Trainer, loader: object) -> int | None:
    """Return how many batches a Trainer takes from one of its evaluation loaders, if it knows."""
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
    for candidate, count in zip(loaders, counts, strict=False):
        if candidate is loader and isinstance(count, int):  # An unknown count is infinite.
            return count
    return None


def packages_of(candidate: object) -> set[str]:
    """Return those of Lightning's top-level packages from whose classes an object derives."""
    packages = {base.__module__.partition(".")[0] for base in type(candidate).__mro__}
    return packages.intersection(_LIGHTNING_PACKAGES)


def is_too_old(package: object) -> bool:
    """Return whether one of Lightning's packages is known to be older than 2.1."""
    version = getattr(package, "__version__", None)
    return version is not None and TorchVersion(version) < "2.1.dev0"


def check_lightning_version(candidate: object, adapter: str) -> None:
    """Raise a ContextError if the class of an object comes from a Lightning that is too old.

    Several of Lightning's packages may be installed, in different versions.
    """
    for name in sorted(packages_of(candidate), reverse=True):  # A Trainer's before Fabric's.
        if is_too_old(sys.modules.get(name)):
            version = sys.modules[name].__version__
            raise ContextError(
                f"{adapter}: expected {name} 2.1 or newer, got {version}; upgrade {name}"
            )
