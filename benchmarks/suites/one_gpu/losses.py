"""The contrastive losses, compared with open_clip's and with compiled plain code."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, normalize, softplus

from ...harness import Cost, device, dtype, is_tiny
from ..losses import LOSSES
from .cases import Case, Comparison, Outcome, Part
from .measuring import OUT_OF_MEMORY, attempt, measure
from .mirror import all_gather, mirrored_rank, open_clip_losses

# The unsplit losses hold at least the logits in bfloat16 and one float32 matrix of the same size.
_MIN_BYTES_PER_LOGIT = 6


class Batch(NamedTuple):
    """The size of the global batch."""

    ranks: int
    pairs_per_rank: int
    dim: int


# ---- Plain code. The pairs' positives are on the diagonal that starts at column ``offset``. ------


def _cross_entropy(logits: Tensor, offset: int) -> Tensor:
    labels = torch.arange(offset, offset + len(logits), device=logits.device)
    return cross_entropy(logits, labels)


def _clip(
    image: Tensor, text: Tensor, all_images: Tensor, all_texts: Tensor, scale: Tensor, offset: int
) -> Tensor:
    image_loss = _cross_entropy(scale * image @ all_texts.T, offset)
    text_loss = _cross_entropy(scale * text @ all_images.T, offset)
    return (image_loss + text_loss) / 2


def _unsplit_clip(image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
    logits = scale * image @ text.T
    return (_cross_entropy(logits, offset=0) + _cross_entropy(logits.T, offset=0)) / 2


def _siglip(image: Tensor, texts: Tensor, scale: Tensor, bias: Tensor, offset: int = 0) -> Tensor:
    logits = (scale * image @ texts.T).float() + bias
    # A positive costs softplus(-x), which equals softplus(x) - x.
    total: Tensor = softplus(logits).sum() - logits.diagonal(offset).sum()
    return total / len(image)


# ---- Measurements --------------------------------------------------------------------------------


def _measure_loss(loss: Callable[..., Any], name: str, pairs: int, dim: int) -> Cost:
    *_, scalars = LOSSES[name]
    inputs = [normalize(torch.randn(pairs, dim, device=device())).to(dtype()) for _ in range(2)]
    inputs += [torch.tensor(value, device=device()) for value in scalars]
    for x in inputs:
        x.requires_grad_()

    def step() -> None:
        with torch.autocast("cuda", dtype()):
            value = loss(*inputs)
        torch.autograd.grad(value, inputs)

    return measure(step, warm_ups=2, seconds=0.2)


def _ours(name: str, batch: Batch) -> Cost:
    module, *_ = LOSSES[name]
    with mirrored_rank(batch.ranks) as exchange:
        return _measure_loss(module(exchange), name, batch.pairs_per_rank, batch.dim)


def _unsplit(name: str, batch: Batch) -> Outcome:
    pairs = batch.ranks * batch.pairs_per_rank
    capacity = torch.cuda.get_device_properties(device()).total_memory
    if _MIN_BYTES_PER_LOGIT * pairs**2 > capacity:
        return OUT_OF_MEMORY
    loss = _unsplit_clip if name == "ClipLoss" else _siglip
    return attempt(partial(_measure_loss, loss, name, pairs, batch.dim))


def _open_clip(name: str, batch: Batch) -> Cost:
    with mirrored_rank(batch.ranks) as exchange, open_clip_losses() as module:
        options = {"rank": exchange.rank, "world_size": batch.ranks, "cache_labels": True}
        if name == "ClipLoss":
            loss = module.ClipLoss(**options, local_loss=True, gather_with_grad=True)
        else:
            loss = module.SigLipLoss(**options, dist_impl="gather")
        return _measure_loss(loss, name, batch.pairs_per_rank, batch.dim)


def _compiled(name: str, batch: Batch) -> Cost:
    backend = "aot_eager" if is_tiny() else "inductor"  # The emulator can't run Inductor's kernels.
    compiled_clip = torch.compile(_clip, backend=backend, dynamic=False)
    compiled_siglip = torch.compile(_siglip, backend=backend, dynamic=False)

    with mirrored_rank(batch.ranks) as exchange:
        offset = exchange.rank * batch.pairs_per_rank

        # The gathers stay outside the graphs, or the compiler could exploit the identical copies.
        def clip(image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
            return compiled_clip(image, text, all_gather(image), all_gather(text), scale, offset)

        def siglip(image: Tensor, text: Tensor, scale: Tensor, bias: Tensor) -> Tensor:
            return compiled_siglip(image, all_gather(text), scale, bias, offset)

        loss = clip if name == "ClipLoss" else siglip
        return _measure_loss(loss, name, batch.pairs_per_rank, batch.dim)


def _has_open_clip() -> bool:
    return find_spec("open_clip") is not None


def _compare(name: str, batch: Batch) -> Comparison:
    ours = attempt(partial(_ours, name, batch), must_fit=True)
    unsplit = {"eager": _unsplit(name, batch)}
    rivals = {}
    if _has_open_clip():
        rivals["open_clip"] = attempt(partial(_open_clip, name, batch))
    rivals["compiled"] = attempt(partial(_compiled, name, batch))
    return Comparison(ours, unsplit, rivals)


def part() -> Part:
    """Return the cases for the losses."""
    batches = [Batch(8, 256, 512), Batch(8, 4096, 768), Batch(32, 8192, 1024)]
    if is_tiny():
        batches = [Batch(8, 4, 16)]
    cases = []
    for name in ("ClipLoss", "SigLipLoss"):
        for batch in batches:
            title = f"`{name}`, {batch.ranks} x {batch.pairs_per_rank:,} x {batch.dim:,}"
            cases.append(Case(title, batch.ranks, partial(_compare, name, batch)))

    description = "**Contrastive losses,** with sizes given as ranks x pairs per rank x features."
    if _has_open_clip():
        description += " The rivals are open_clip and plain code under `torch.compile`."
    else:
        description += (
            " open_clip isn't installed, so the only rival is plain code under `torch.compile`."
        )
    return Part(description, cases)
