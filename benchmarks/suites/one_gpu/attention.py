"""Dense ``ring_attention``, compared with PyTorch's own ring attention."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.backends import cuda
from torch.nn.functional import scaled_dot_product_attention

from collectives.nn import ring_attention

from ...harness import Cost, device, dtype, is_tiny
from .cases import RANKS, Case, Comparison, Part, Step
from .kernels import require_fused_attention
from .measuring import attempt, measure
from .mirror import mirrored_rank, pytorch_ring

aten = torch.ops.aten

_TOKEN_DIM = 2


class Shape(NamedTuple):
    """The size of one rank's shard. The defaults are Llama-3-8B's."""

    tokens: int
    heads: int = 32
    key_heads: int = 8
    head_dim: int = 128

    def unsplit(self) -> Shape:
        """Return the size of the entire sequence."""
        return self._replace(tokens=RANKS * self.tokens)


TINY_SHAPE = Shape(tokens=8, heads=4, key_heads=2, head_dim=16)


def _make_inputs(shape: Shape) -> list[Tensor]:
    """Return query, key and value, strided as in transformers."""
    inputs = []
    for heads in (shape.heads, shape.key_heads, shape.key_heads):
        by_token = torch.randn(1, shape.tokens, heads, shape.head_dim, device=device())
        inputs.append(by_token.to(dtype()).transpose(1, 2))
    return inputs


def attention_step(attend: Callable[..., Any], shape: Shape) -> Step:
    """Return a step that runs ``attend(query, key, value)`` forward and backward."""
    inputs = [x.requires_grad_() for x in _make_inputs(shape)]
    grad = torch.randn_like(inputs[0])
    return lambda: torch.autograd.grad(attend(*inputs), inputs, grad)


def _ours(shape: Shape, is_causal: bool) -> Cost:
    with mirrored_rank(RANKS) as exchange:
        attend = partial(ring_attention, exchange=exchange, is_causal=is_causal, zigzag=is_causal)
        step = attention_step(attend, shape)
        require_fused_attention(step)
        return measure(step)


def _unsplit(shape: Shape, is_causal: bool) -> Cost:
    attend = partial(scaled_dot_product_attention, is_causal=is_causal, enable_gqa=True)
    return measure(attention_step(attend, shape.unsplit()))


class _Kernel(NamedTuple):
    """A kernel for PyTorch's ring attention, with the arguments that only this kernel takes."""

    is_usable: Callable[[cuda.SDPAParams], bool]
    forward: str
    forward_options: dict[str, object]
    backward_options: dict[str, object]


_KERNELS = {
    "cuDNN": _Kernel(
        cuda.can_use_cudnn_attention,
        forward="_scaled_dot_product_cudnn_attention",
        forward_options={"attn_bias": None, "compute_log_sumexp": True},
        backward_options={"attn_bias": None},
    ),
    "flash": _Kernel(
        cuda.can_use_flash_attention,
        forward="_scaled_dot_product_flash_attention",
        forward_options={},
        backward_options={},
    ),
}
# Both kernels return these values in this order, and take them by name in backward.
_SAVED = (
    "out",
    "logsumexp",
    "cum_seq_q",
    "cum_seq_k",
    "max_q",
    "max_k",
    "philox_seed",
    "philox_offset",
)


def _supports(kernel: _Kernel, inputs: Sequence[Tensor]) -> bool:
    query, key, value = inputs
    mask = None
    dropout_p = 0.0
    is_causal = False
    enable_gqa = True
    params = cuda.SDPAParams(query, key, value, mask, dropout_p, is_causal, enable_gqa)
    return kernel.is_usable(params)


def _pytorch(kernel: _Kernel, shape: Shape, is_causal: bool) -> Cost:
    # PyTorch would otherwise make these copies in every step.
    query, key, value = (x.contiguous() for x in _make_inputs(shape))
    grad = torch.randn_like(query)
    common = {"query": query, "key": key, "value": value, "dropout_p": 0.0, "is_causal": is_causal}
    forward_operator = getattr(aten, kernel.forward)
    backward_operator = getattr(aten, f"{kernel.forward}_backward").default

    with mirrored_rank(RANKS), pytorch_ring(zigzag=is_causal) as (forward, backward):
        group = dist.group.WORLD

        def step() -> None:
            saved = forward(group, _TOKEN_DIM, forward_operator, **common, **kernel.forward_options)
            backward(
                group,
                _TOKEN_DIM,
                backward_operator,
                grad_out=grad,
                grad_out_name="grad_out",
                **common,
                **kernel.backward_options,
                **dict(zip(_SAVED, saved, strict=False)),
            )

        return measure(step)


def _compare(shape: Shape, is_causal: bool) -> Comparison:
    ours = attempt(partial(_ours, shape, is_causal), must_fit=True)
    unsplit = {"SDPA": attempt(partial(_unsplit, shape, is_causal))}
    rivals = {}
    for name, kernel in _KERNELS.items():
        if _supports(kernel, _make_inputs(shape)):
            rivals[f"PyTorch, {name}"] = attempt(partial(_pytorch, kernel, shape, is_causal))
    return Comparison(ours, unsplit, rivals)


def _case(shape: Shape, *, is_causal: bool) -> Case:
    mask = "causal" if is_causal else "not causal"
    heads = f"{shape.heads}/{shape.key_heads} heads x {shape.head_dim}"
    title = f"{mask}, {RANKS} x {shape.tokens:,} tokens, {heads}"
    return Case(title, RANKS, partial(_compare, shape, is_causal))


def part() -> Part:
    """Return the cases for dense attention."""
    causal = [Shape(tokens) for tokens in (1024, 4096, 16384)]
    not_causal = Shape(4096, heads=24, key_heads=24)
    if is_tiny():
        causal = [TINY_SHAPE]
        not_causal = TINY_SHAPE
    cases = [_case(shape, is_causal=True) for shape in causal]
    cases.append(_case(not_causal, is_causal=False))
    description = (
        "**Dense `ring_attention`.** Causal rows use zigzag order, and heads are given as query/key"
        " heads. The rival is PyTorch's ring attention, with each kernel that this GPU supports."
    )
    return Part(description, cases)
