"""Causal ``ring_attention`` with packed documents or a sliding window."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from collectives.nn import ring_attention, zigzag

from ...harness import Cost, device, is_tiny
from .attention import TINY_SHAPE, Shape, attention_step
from .cases import RANKS, Case, Comparison, Part
from .kernels import require_fused_attention
from .measuring import attempt, measure
from .mirror import document_ids_of_all_ranks, mirrored_rank

_SECONDS_PER_RANK = 0.08


class Mask(NamedTuple):
    """A causal mask, limited to documents of a given mean length or to a window."""

    mean_length: int | None = None
    window_size: int | None = None

    def title(self) -> str:
        """Return the label of the row."""
        if self.mean_length is None:
            return f"window of {self.window_size:,}"
        return f"documents of {self.mean_length:,} on average"

    def document_ids(self, tokens: int) -> Tensor:
        """Return each token's document, on the CPU. The lengths are exponentially distributed."""
        if self.mean_length is None:
            return torch.zeros(tokens, dtype=torch.long)
        generator = torch.Generator().manual_seed(1)
        samples = torch.empty(tokens).exponential_(1 / self.mean_length, generator=generator)
        ends = (samples.long() + 1).cumsum(0)
        return torch.bucketize(torch.arange(tokens), ends, right=True)


def _ours(shape: Shape, mask: Mask) -> Cost:
    """Return the cost on the slowest rank, since the others would have to wait for it."""
    all_ids = mask.document_ids(shape.unsplit().tokens)
    shards = [zigzag(all_ids[None], rank, RANKS, dim=1) for rank in range(RANKS)]
    costs = []
    for rank, own_ids in enumerate(shards):
        with mirrored_rank(RANKS, rank) as exchange, document_ids_of_all_ranks(shards):
            attend = partial(
                ring_attention,
                exchange=exchange,
                is_causal=True,
                zigzag=True,
                document_ids=None if mask.mean_length is None else own_ids,
                window_size=mask.window_size,
            )
            step = attention_step(attend, shape)
            require_fused_attention(step)
            costs.append(measure(step, seconds=_SECONDS_PER_RANK))
    return max(costs, key=lambda cost: cost.time)


def _flash(shape: Shape, mask: Mask) -> Cost:
    lengths = mask.document_ids(shape.tokens).bincount()
    bounds = pad(lengths.cumsum(0), (1, 0)).to(device(), torch.int32)
    longest = int(lengths.max())
    window = {}
    # Flash attention doesn't count the token itself. The emulator doesn't have its windows.
    if mask.window_size is not None and not is_tiny():
        window = {"window_size_left": mask.window_size - 1, "window_size_right": 0}

    def attend(*inputs: Tensor) -> Tensor:
        by_token = [x.squeeze(0).transpose(0, 1) for x in inputs]
        output: Tensor = torch.ops.aten._flash_attention_forward(
            *by_token,
            cum_seq_q=bounds,
            cum_seq_k=bounds,
            max_q=longest,
            max_k=longest,
            dropout_p=0.0,
            is_causal=True,
            return_debug_mask=False,
            **window,
        )[0]
        return output.transpose(0, 1).unsqueeze(0)

    return measure(attention_step(attend, shape))


def _flex(shape: Shape, mask: Mask) -> Cost:
    from torch.nn.attention.flex_attention import create_block_mask, flex_attention

    # Both kinds of mask are described by tensors, so that all rows share one compilation.
    ids = mask.document_ids(shape.tokens).to(device(), torch.int32)
    window_size = torch.tensor(mask.window_size or shape.tokens, dtype=torch.int32, device=device())

    def is_visible(_batch: Tensor, _head: Tensor, query: Tensor, key: Tensor) -> Tensor:
        is_in_window = (key <= query) & (query < key + window_size)
        return is_in_window & (ids[query] == ids[key])

    blocks = create_block_mask(is_visible, None, None, shape.tokens, shape.tokens, device=device())
    compiled = torch.compile(flex_attention, dynamic=False)
    return measure(attention_step(partial(compiled, block_mask=blocks, enable_gqa=True), shape))


def _compare(shape: Shape, mask: Mask) -> Comparison:
    ours = attempt(partial(_ours, shape, mask), must_fit=True)
    unsplit = {"flash": attempt(partial(_flash, shape.unsplit(), mask))}
    if not is_tiny():  # The emulator can't run Inductor's kernels.
        unsplit["flex"] = attempt(partial(_flex, shape.unsplit(), mask))
    return Comparison(ours, unsplit, rivals={})


def part() -> Part:
    """Return the cases for masked attention."""
    shape = Shape(tokens=4096)
    masks = [Mask(mean_length=length) for length in (512, 4096)]
    masks += [Mask(window_size=size) for size in (1024, 4096)]
    if is_tiny():
        shape = TINY_SHAPE
        masks = [Mask(mean_length=10), Mask(window_size=6)]
    description = (
        f"**Causal `ring_attention` with masks,** on {RANKS} x {shape.tokens:,} tokens in zigzag"
        f" order, with {shape.heads}/{shape.key_heads} heads x {shape.head_dim}. Each row shows the"
        " slowest rank. The unsplit code is the faster of variable-length flash attention and"
        " compiled `flex_attention`. There's no rival, because PyTorch's ring attention doesn't"
        " support these masks."
    )
    cases = [Case(mask.title(), RANKS, partial(_compare, shape, mask)) for mask in masks]
    return Part(description, cases)
