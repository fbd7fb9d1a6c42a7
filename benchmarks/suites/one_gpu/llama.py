"""A Llama converted with ``context_parallel``, compared with one that's split by hand."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn

from collectives.nn import zigzag
from collectives.parallel import context_parallel

from ...harness import Cost, device, dtype, is_tiny
from ..host_jobs import attend_by_hand
from .cases import CHECKED_STEPS, RANKS, Case, Comparison, Part, Step
from .kernels import require_fused_attention
from .measuring import attempt, measure
from .mirror import mirrored_rank


def _vocab_size() -> int:
    return 128 if is_tiny() else 128256


def _make_llama(attention: str = "sdpa") -> nn.Module:
    from transformers import AttentionInterface, AutoModelForCausalLM, LlamaConfig

    AttentionInterface.register("by_hand", attend_by_hand)
    tiny = is_tiny()
    config = LlamaConfig(
        vocab_size=_vocab_size(),
        hidden_size=64 if tiny else 2048,
        intermediate_size=64 if tiny else 8192,
        num_hidden_layers=1 if tiny else 16,
        num_attention_heads=4 if tiny else 32,
        num_key_value_heads=2 if tiny else 8,
        max_position_embeddings=131072,
        tie_word_embeddings=True,
        use_cache=False,
    )
    build: Callable[..., nn.Module] = AutoModelForCausalLM.from_config
    with device():
        model = build(config, dtype=dtype(), attn_implementation=attention)
    return model.train()


def _training_step(model: nn.Module, length: int, positions: Tensor | None = None) -> Step:
    tokens = torch.randint(_vocab_size(), (1, length), device=device())

    def step() -> None:
        model(input_ids=tokens, labels=tokens, position_ids=positions).loss.backward()
        model.zero_grad()

    return step


def _ours(length: int) -> Cost:
    with mirrored_rank(RANKS) as exchange:
        step = _training_step(context_parallel(_make_llama(), exchange), length)
        cost = measure(step, warm_ups=CHECKED_STEPS)
        require_fused_attention(step)
        return cost


def _unsplit(length: int) -> Cost:
    return measure(_training_step(_make_llama(), length))


def _by_hand(length: int) -> Cost:
    with mirrored_rank(RANKS) as exchange:
        positions = torch.arange(length, device=device())[None]
        own_positions = zigzag(positions, exchange.rank, RANKS, dim=1)
        return measure(_training_step(_make_llama("by_hand"), length // RANKS, own_positions))


def _compare(length: int) -> Comparison:
    return Comparison(
        ours=attempt(partial(_ours, length), must_fit=True),
        unsplit={"eager": attempt(partial(_unsplit, length))},
        rivals={"by hand": attempt(partial(_by_hand, length))},
    )


def part() -> Part:
    """Return the cases for ``context_parallel``."""
    lengths = [64] if is_tiny() else [8192, 32768, 65536]
    description = (
        f"**Llama-3.2-1B with `context_parallel` on {RANKS} ranks,** with bfloat16 weights, the"
        " model's own loss and no activation checkpointing. The rival is the same model with a"
        " hand-written zigzag ring of flash attention calls."
    )
    cases = [Case(f"{length:,} tokens", RANKS, partial(_compare, length)) for length in lengths]
    return Part(description, cases)
