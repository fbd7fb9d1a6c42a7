"""Times the forward and backward passes of the contrastive losses against hand-written losses."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import cache, partial
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.nn.functional import all_gather
from torch.nn.functional import cross_entropy, logsigmoid, normalize

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.nn import ClipLoss, SigLipLoss

from ..baselines import by_hand, fused
from ..harness import Times, device, dtype, is_tiny, measure_cost, on_gpus, run_ranks
from .exchange import Job, format_results, measure

Loss = Callable[..., Tensor]


def gathered_infonce(image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
    """Compute the cross-entropy of the local images against the texts from all ranks."""
    labels = torch.arange(len(image), device=image.device) + dist.get_rank() * len(image)
    return cross_entropy(scale * image @ torch.cat(all_gather(text)).T, labels)


def gathered_clip(image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
    """Compute open_clip's loss with ``local_loss=True, gather_with_grad=True``."""
    return (gathered_infonce(image, text, scale) + gathered_infonce(text, image, scale)) / 2


def gathered_siglip(image: Tensor, text: Tensor, scale: Tensor, bias: Tensor) -> Tensor:
    """Compute the sigmoid loss of the local images against the texts from all ranks."""
    logits = scale * image @ torch.cat(all_gather(text)).T + bias
    signs = torch.full_like(logits, -1)
    signs.diagonal(dist.get_rank() * len(image)).fill_(1)
    return -logsigmoid(signs * logits).sum() / len(image)


# Each entry has our module, the baseline, a typical implementation, and the learnable scale and
# bias.
LOSSES: dict[str, tuple[Callable[[Exchange], Loss], Loss, Loss, list[float]]] = {
    "ClipLoss": (ClipLoss, by_hand.clip_loss_with_shared_logits, gathered_clip, [10.0]),
    "ClipLoss(symmetric=False)": (
        partial(ClipLoss, symmetric=False),
        by_hand.infonce_loss,
        gathered_infonce,
        [10.0],
    ),
    "SigLipLoss": (SigLipLoss, by_hand.siglip_loss, gathered_siglip, [10.0, -10.0]),
}


def make_inputs(batch_size: int, scalars: list[float]) -> list[Tensor]:
    """Return images, texts and the scalars, all of which require grad."""
    features = [normalize(torch.randn(batch_size, 512)).to(dtype()) for _ in range(2)]
    return [x.to(device()).requires_grad_() for x in (*features, *map(torch.tensor, scalars))]


@torch.enable_grad()
def feature_gradients(inputs: list[Tensor], loss: Loss) -> list[Tensor]:
    """Compute all gradients, but only return the ones for the image and text features.

    The scale and bias gradients only match across implementations after averaging over ranks.
    """
    trainable = [x for x in inputs if x.requires_grad]
    return [grad for grad in torch.autograd.grad(loss(*inputs), trainable) if grad.dim() > 0]


def loss_job(name: str, batch_size: int) -> Job:
    """Return a job that computes a loss and its gradients."""
    module, baseline, usual, scalars = LOSSES[name]
    if name == "ClipLoss" and not on_gpus():
        baseline = fused.clip_loss
    ours = cache(module)  # Build the loss only once, as a real model would.
    step = partial(feature_gradients, make_inputs(batch_size, scalars))
    title = f"`{name}`, {batch_size:,} x 512"
    others = {"usual code": partial(step, usual)}
    return Job(title, partial(step, baseline), lambda exchange: step(ours(exchange)), others)


def measure_losses() -> dict[str, Times]:
    """Time every loss on this rank."""
    # torch.distributed.nn emits this warning.
    warnings.filterwarnings("ignore", ".*is deprecated", FutureWarning)
    torch.manual_seed(dist.get_rank())
    sizes = (8,) if is_tiny() else (128, 1024)
    return measure(Ring(2), (loss_job(name, size) for name in LOSSES for size in sizes))


def measure_memory(global_batch_size: int) -> float:
    """Return the peak memory that ``ClipLoss``'s forward and backward add on this rank, in MiB."""
    loss = ClipLoss(Exchange(Ring, RawDDPAdapter()))
    batch_size = global_batch_size // dist.get_world_size()
    features = normalize(torch.randn(2, batch_size, 512), dim=2).to(device(), dtype())
    image, text = (x.requires_grad_() for x in features)

    def step(rows: int) -> None:
        value = loss(image[:rows], text[:rows], logit_scale=10.0)
        torch.autograd.grad(cast("Tensor", value), [image, text])

    step(rows=8)  # Connect the ranks.
    return measure_cost(partial(step, batch_size)).memory


def report() -> str:
    """Run the jobs on two ranks, and return the timing table and a large batch's memory usage."""
    table = format_results(run_ranks(2, measure_losses)[0])
    global_batch_size = 32 if is_tiny() else 32768
    memory = max(run_ranks(2, measure_memory, global_batch_size, equalize=False))
    return (
        f"{table}\n\nWith a global batch of {global_batch_size:,} x 512 on two ranks, running"
        f" `ClipLoss` forward and backward adds {memory:,.0f} MiB to the peak memory per rank."
    )
