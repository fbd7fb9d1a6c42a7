"""``gradient_cache`` on BERT-base, compared with a hand-written two-pass loop."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize

from collectives.nn import gradient_cache

from ...baselines.two_passes import backward_in_two_passes
from ...harness import device, dtype, is_tiny
from .cases import Case, Comparison, Part
from .measuring import attempt, measure

# gradient_cache syncs to compare its two passes in the first 8 calls, and rarely after that.
_CHECKED_CALLS = 8


class Batch(NamedTuple):
    """The size of the batch. Its first half is queries, and its second half is documents."""

    samples: int
    tokens: int
    chunk_size: int


def _make_bert() -> nn.Module:
    from transformers import BertConfig, BertModel

    # The hand-written loop doesn't restore the random state, so it would be wrong with dropout.
    config = BertConfig(hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    if is_tiny():
        config.update({"num_hidden_layers": 1, "hidden_size": 96, "intermediate_size": 16})
    with device():
        model: nn.Module = BertModel(config)
    return model.train()


def _info_nce(features: Tensor) -> Tensor:
    queries, documents = features.chunk(2)
    labels = torch.arange(len(queries), device=features.device)
    return cross_entropy(10 * queries @ documents.T, labels)


def _compare(batch: Batch) -> Comparison:
    model = _make_bert()
    tokens = torch.randint(1, 1000, (batch.samples, batch.tokens), device=device())

    def embed(chunk: Tensor) -> Tensor:
        with torch.autocast("cuda", dtype()):
            return normalize(model(chunk).pooler_output)

    def cached() -> None:
        _info_nce(gradient_cache(embed, tokens, chunk_size=batch.chunk_size)).backward()
        model.zero_grad()

    def uncached() -> None:
        _info_nce(embed(tokens)).backward()
        model.zero_grad()

    def by_hand() -> None:
        backward_in_two_passes(embed, [tokens], _info_nce, batch.chunk_size)
        model.zero_grad()

    return Comparison(
        ours=attempt(partial(measure, cached, warm_ups=_CHECKED_CALLS), must_fit=True),
        unsplit={"no cache": attempt(partial(measure, uncached))},
        rivals={"by hand": attempt(partial(measure, by_hand))},
    )


def part() -> Part:
    """Return the case for the gradient cache."""
    batch = Batch(samples=256, tokens=128, chunk_size=32)
    if is_tiny():
        batch = Batch(samples=4, tokens=8, chunk_size=2)
    title = f"{batch.samples} x {batch.tokens} tokens in chunks of {batch.chunk_size}"
    description = (
        "**`gradient_cache` on BERT-base,** on one rank with autocast and no dropout. The unsplit"
        " code runs the whole batch at once, and the rival is a hand-written two-pass loop."
    )
    return Part(description, [Case(title, ranks=1, measure=partial(_compare, batch))])
