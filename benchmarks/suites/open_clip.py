"""Times the contrastive losses against open_clip's own modules."""

from __future__ import annotations

import sys
import warnings
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from typing import Any
from unittest.mock import Mock

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import cross_entropy

from collectives import Ring

from ..harness import NotMeasuredError, Times, run_ranks
from .exchange import Job, format_results, measure
from .losses import LOSSES, feature_gradients, make_inputs


@cache
def import_losses() -> Any:
    """Import ``open_clip.loss`` without the rest of the package, which needs torchvision."""
    spec = find_spec("open_clip")
    if spec is None:
        raise NotMeasuredError("it needs the package open-clip-torch")
    stand_ins: dict[str, Any] = {"open_clip": module_from_spec(spec)}
    if find_spec("torchvision") is None:
        stand_ins["torchvision.ops.misc"] = Mock(FrozenBatchNorm2d=torch.nn.BatchNorm2d)
    sys.modules.update(stand_ins)
    try:
        return import_module("open_clip.loss")
    finally:
        for name in stand_ins:
            del sys.modules[name]


def transposed_logits(image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
    """Compute the loss the way the CLIP paper does, which only works in a single process."""
    logits = scale * image @ text.T
    targets = torch.arange(len(logits))
    return (cross_entropy(logits, targets) + cross_entropy(logits.T, targets)) / 2


def make_job(name: str, batch_size: int, frozen: str | None = None) -> Job:
    """Return a job that uses the open_clip module called ``name`` as its baseline."""
    options = {"rank": dist.get_rank(), "world_size": dist.get_world_size(), "cache_labels": True}
    if name == "ClipLoss":
        options |= {"local_loss": True, "gather_with_grad": True}
    theirs = getattr(import_losses(), name)(**options)
    module, *_, scalars = LOSSES[name]
    ours = cache(module)
    inputs = make_inputs(batch_size, scalars)
    step = partial(feature_gradients, inputs)

    title = f"`{name}`, {batch_size:,} x 512"
    if frozen is not None:
        title += f", frozen {frozen}"
        inputs[["images", "texts"].index(frozen)].requires_grad_(False)
    others = {}
    if dist.get_world_size() == 1:
        title += ", one process"
        others["`logits.T`"] = partial(step, transposed_logits)
    return Job(title, partial(step, theirs), lambda exchange: step(ours(exchange)), others)


def measure_losses() -> dict[str, Times]:
    """Time the jobs for this world size."""
    warnings.filterwarnings("ignore", ".*is deprecated", FutureWarning)
    torch.manual_seed(dist.get_rank())
    jobs = [make_job("ClipLoss", size) for size in (128, 1024)]
    if dist.get_world_size() > 1:
        jobs += [make_job("ClipLoss", 1024, frozen) for frozen in ("images", "texts")]
        jobs += [make_job("SigLipLoss", size) for size in (128, 1024)]
    return measure(Ring(dist.get_world_size()), jobs)


def report() -> str:
    """Run the jobs on two ranks and in a single process, and return the table."""
    import_losses()
    return format_results(run_ranks(2, measure_losses)[0] | run_ranks(1, measure_losses)[0])
