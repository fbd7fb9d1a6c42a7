"""The contrastive losses, compared with open_clip's and with compiled plain code."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, normalize, pad, softplus

from ...harness import Cost, device, dtype, is_tiny
from ..losses import LOSSES
from .cases import Case, Comparison, Outcome, Part
from .measuring import OUT_OF_MEMORY, attempt, measure
from .mirror import all_gather, mirrored_rank, open_clip_losses, pairs_of_all_ranks

# The unsplit losses hold at least the logits in bfloat16 and one float32 matrix of the same size.
_MIN_BYTES_PER_LOGIT = 6


class Batch(NamedTuple):
    """The size of the global batch.

    Args:
        missing_pairs: How many fewer pairs the last rank has than the others.
        has_labels: Whether each pair shares its label with some others.
        has_negatives: Whether each pair has one hard negative.
    """

    ranks: int
    pairs_per_rank: int
    dim: int
    missing_pairs: int = 0
    has_labels: bool = False
    has_negatives: bool = False

    @property
    def pairs(self) -> int:
        """The number of pairs on all ranks together."""
        return self.ranks * self.pairs_per_rank - self.missing_pairs

    @property
    def variant(self) -> str:
        """The end of the row's title. It's empty for a batch that open_clip supports."""
        names = {
            ", ragged": self.missing_pairs,
            ", labels": self.has_labels,
            ", hard negatives": self.has_negatives,
        }
        return "".join(name for name, applies in names.items() if applies)


# ---- Plain code. The pairs' positives are on the diagonal that starts at column ``offset``. ------
# With labels, which cover the global batch, so is every logit whose row and column share a label.


def _positives(logits: Tensor, offset: int, labels: Tensor) -> Tensor:
    mask = labels[offset : offset + len(logits), None] == labels
    return pad(mask, (0, logits.size(1) - len(labels)))


def _cross_entropy(logits: Tensor, offset: int, labels: Tensor | None) -> Tensor:
    if labels is not None:
        positives = _positives(logits, offset, labels)
        return cross_entropy(logits, positives / positives.sum(1, keepdim=True))
    return cross_entropy(logits, torch.arange(offset, offset + len(logits), device=logits.device))


def _clip(
    image: Tensor,
    text: Tensor,
    all_images: Tensor,
    all_texts: Tensor,
    scale: Tensor,
    offset: int,
    labels: Tensor | None,
) -> Tensor:
    image_loss = _cross_entropy(scale * image @ all_texts.T, offset, labels)
    text_loss = _cross_entropy(scale * text @ all_images.T, offset, labels)
    return (image_loss + text_loss) / 2


def _siglip(
    image: Tensor, texts: Tensor, scale: Tensor, bias: Tensor, offset: int, labels: Tensor | None
) -> Tensor:
    logits = (scale * image @ texts.T).float() + bias
    if labels is None:
        positives = logits.diagonal(offset)
    else:
        positives = logits * _positives(logits, offset, labels)
    # A positive costs softplus(-x), which equals softplus(x) - x.
    total: Tensor = softplus(logits).sum() - positives.sum()
    return total / len(image)


def _unsplit_loss(
    image: Tensor,
    text: Tensor,
    scale: Tensor,
    bias: Tensor | None = None,
    *,
    labels: Tensor | None = None,
    hard_negatives: Tensor | None = None,
) -> Tensor:
    """Compute the sigmoid loss if there's a bias, and the softmax loss otherwise."""
    texts = text if hard_negatives is None else torch.cat([text, hard_negatives])
    if bias is not None:
        return _siglip(image, texts, scale, bias, 0, labels)
    logits = scale * image @ texts.T
    by_text = logits if hard_negatives is None else logits[:, : len(text)]
    return (_cross_entropy(logits, 0, labels) + _cross_entropy(by_text.T, 0, labels)) / 2


# ---- Measurements --------------------------------------------------------------------------------


def _measure_loss(loss: Callable[..., Any], name: str, batch: Batch, pairs: int) -> Cost:
    def make_features() -> Tensor:
        features = normalize(torch.randn(pairs, batch.dim, device=device()))
        return features.to(dtype()).requires_grad_()

    *_, scalars = LOSSES[name]
    inputs = [make_features(), make_features()]
    inputs += [torch.tensor(value, device=device(), requires_grad=True) for value in scalars]
    options = {}
    if batch.has_labels:
        options["labels"] = torch.arange(pairs, device=device()) // 2
    if batch.has_negatives:
        options["hard_negatives"] = make_features()
    trainable = [x for x in (*inputs, *options.values()) if x.requires_grad]

    def step() -> None:
        with torch.autocast("cuda", dtype()):
            value = loss(*inputs, **options)
        torch.autograd.grad(value, trainable)

    return measure(step, warm_ups=2, seconds=0.2)


def _ours(name: str, batch: Batch) -> Cost:
    module, *_ = LOSSES[name]
    sizes = [batch.pairs_per_rank] * batch.ranks
    sizes[-1] -= batch.missing_pairs
    with mirrored_rank(batch.ranks) as exchange, pairs_of_all_ranks(sizes):
        return _measure_loss(module(exchange), name, batch, batch.pairs_per_rank)


def _unsplit(name: str, batch: Batch) -> Outcome:
    capacity = torch.cuda.get_device_properties(device()).total_memory
    if _MIN_BYTES_PER_LOGIT * batch.pairs**2 > capacity:
        return OUT_OF_MEMORY
    return attempt(partial(_measure_loss, _unsplit_loss, name, batch, batch.pairs))


def _open_clip(name: str, batch: Batch) -> Cost:
    with mirrored_rank(batch.ranks) as exchange, open_clip_losses() as module:
        options = {"rank": exchange.rank, "world_size": batch.ranks, "cache_labels": True}
        if name == "ClipLoss":
            loss = module.ClipLoss(**options, local_loss=True, gather_with_grad=True)
        else:
            loss = module.SigLipLoss(**options, dist_impl="gather")
        return _measure_loss(loss, name, batch, batch.pairs_per_rank)


def _compiled(name: str, batch: Batch) -> Cost:
    backend = "aot_eager" if is_tiny() else "inductor"  # The emulator can't run Inductor's kernels.
    compiled_clip = torch.compile(_clip, backend=backend, dynamic=False)
    compiled_siglip = torch.compile(_siglip, backend=backend, dynamic=False)

    def gather(x: Tensor) -> Tensor:
        # Even a slice that keeps everything would add a copy to backward.
        return all_gather(x)[: batch.pairs] if batch.missing_pairs else all_gather(x)

    with mirrored_rank(batch.ranks) as exchange:
        offset = exchange.rank * batch.pairs_per_rank

        # The gathers stay outside the graphs, or the compiler could exploit the identical copies.
        def loss(
            image: Tensor,
            text: Tensor,
            scale: Tensor,
            bias: Tensor | None = None,
            *,
            labels: Tensor | None = None,
            hard_negatives: Tensor | None = None,
        ) -> Tensor:
            texts = gather(text)
            if hard_negatives is not None:
                texts = torch.cat([texts, gather(hard_negatives)])
            if labels is not None:
                labels = gather(labels[:, None])[:, 0]
            if bias is not None:
                return compiled_siglip(image, texts, scale, bias, offset, labels)
            return compiled_clip(image, text, gather(image), texts, scale, offset, labels)

        return _measure_loss(loss, name, batch, batch.pairs_per_rank)


def _has_open_clip() -> bool:
    return find_spec("open_clip") is not None


def _compare(name: str, batch: Batch) -> Comparison:
    ours = attempt(partial(_ours, name, batch), must_fit=True)
    unsplit = {"eager": _unsplit(name, batch)}
    rivals = {}
    if _has_open_clip() and not batch.variant:
        rivals["open_clip"] = attempt(partial(_open_clip, name, batch))
    rivals["compiled"] = attempt(partial(_compiled, name, batch))
    return Comparison(ours, unsplit, rivals)


def part() -> Part:
    """Return the cases for the losses."""
    typical = Batch(8, 4096, 768)
    batches = [Batch(8, 256, 512), typical, Batch(32, 8192, 1024)]
    if is_tiny():
        typical = Batch(8, 4, 16)
        batches = [typical]
    batches += [
        typical._replace(missing_pairs=3),  # This makes the number of columns odd.
        typical._replace(has_labels=True),
        typical._replace(has_negatives=True),
    ]
    cases = []
    for name in ("ClipLoss", "SigLipLoss"):
        for batch in batches:
            title = f"`{name}`, {batch.ranks} x {batch.pairs_per_rank:,} x {batch.dim:,}"
            cases.append(Case(title + batch.variant, batch.ranks, partial(_compare, name, batch)))

    description = "**Contrastive losses,** with sizes given as ranks x pairs per rank x features."
    if _has_open_clip():
        description += (
            " The rivals are plain code under `torch.compile` and, for the batches that it"
            " supports, open_clip."
        )
    else:
        description += (
            " open_clip isn't installed, so the only rival is plain code under `torch.compile`."
        )
    return Part(description, cases)
