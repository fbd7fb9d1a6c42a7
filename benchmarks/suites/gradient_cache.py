"""Times a contrastive step with ``gradient_cache`` against a hand-written two-pass loop."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.nn import gradient_cache

from ..baselines.two_passes import Encoder, backward_in_two_passes, in_chunks
from ..harness import Times, run_ranks
from ..timing import race
from .exchange import BASELINE, REPEAT, format_results

PAIRS = 32
CHUNK_SIZE = 8
WIDTH = 128
TOKENS = (16, 64)


def info_nce(queries: Tensor, documents: Tensor) -> Tensor:
    """Compute the loss, which is the same for every implementation."""
    return cross_entropy(10 * queries @ documents.T, torch.arange(PAIRS))


def measure_step(tokens: int) -> Times:
    """Check that all implementations of the step give the same gradients, then time them."""
    torch.manual_seed(0)
    layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True)
    model = nn.TransformerEncoder(layer, num_layers=4)
    batches = torch.randn(2, PAIRS, tokens, WIDTH).unbind()

    def embed(chunk: Tensor) -> Tensor:
        return normalize(model(chunk)[:, 0])

    def two_passes() -> None:
        model.zero_grad()
        backward_in_two_passes(embed, batches, info_nce, CHUNK_SIZE)

    def step(encoder: Encoder) -> None:
        model.zero_grad()
        features = [encoder(batch) for batch in batches]
        info_nce(*features).backward()

    checkpointed = partial(checkpoint, embed, use_reentrant=False)
    checkpointed_chunks = partial(in_chunks, checkpointed, chunk_size=CHUNK_SIZE)
    calls: dict[str, Callable[[], None]] = {
        BASELINE: two_passes,
        REPEAT: two_passes,
        "ours": partial(step, partial(gradient_cache, embed, chunk_size=CHUNK_SIZE)),
        "`checkpoint` for each chunk": partial(step, checkpointed_chunks),
    }
    step(embed)
    expected = [parameter.grad for parameter in model.parameters()]
    for call in calls.values():
        call()
        torch.testing.assert_close([parameter.grad for parameter in model.parameters()], expected)
    return race(Exchange(Ring, RawDDPAdapter()), calls)


def report() -> str:
    """Run the steps in a single process and return the table."""
    results = {}
    for tokens in TOKENS:
        results[f"{tokens} tokens of width {WIDTH}"] = run_ranks(1, measure_step, tokens)[0]
    return format_results(results)
