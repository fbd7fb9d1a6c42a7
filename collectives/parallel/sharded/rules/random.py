"""Rules for random operations. They keep the ranks' default generators in sync."""

from __future__ import annotations

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ... import torch_internals as internals
from ..._core import is_capturing
from ...consistency import replaced_generators
from ...torch_internals import Operator
from ..dispatch import Function, function_rule, operator_rule, require
from ..generators import sample_local_seed
from ..layout import Layout
from ..local import relayout, wrap
from ..tensor import ShardedTensor, layout_of

aten = torch.ops.aten


@function_rule(F.dropout)
def _dropout(_: Function, x: Tensor, p: float, *, training: bool, inplace: bool) -> Tensor:
    """Sample each shard's mask separately, since a mask for the full activation would be large."""
    layout = layout_of(x)
    # In the other cases, PyTorch doesn't sample a mask, and the operators it uses stay sharded.
    require(training, "training=True")
    require(0 < p < 1, "a probability between 0 and 1")

    keep = _sample_mask(x, layout, probability=1 - p)
    kept = x.mul_(keep) if inplace else x * keep
    return kept.div_(1 - p)


def _sample_mask(x: Tensor, layout: Layout, probability: float) -> Tensor:
    """Return a boolean mask sharded like ``x``. Each element is True with ``probability``."""
    if x.is_cuda and is_capturing():
        # A seed from the host would give the same mask in every replay of a CUDA graph.
        full_mask = torch.empty(x.shape, dtype=torch.bool, device=x.device)
        full_mask.bernoulli_(probability)
        return relayout(full_mask, layout).clone()  # Clone so that the other rows can be freed.
    generator = torch.Generator(x.device)
    generator.manual_seed(sample_local_seed(layout))
    local_shape = layout.local_shape(x.shape)
    local_mask = torch.empty(local_shape, dtype=torch.bool, device=x.device)
    local_mask.bernoulli_(probability, generator=generator)
    return wrap(local_mask, layout)


@function_rule(torch.dropout)
def _dropout_builtin(func: Function, x: Tensor, p: float, train: bool) -> Tensor:
    return _dropout(func, x, p, training=train, inplace=False)


@operator_rule(
    aten.rand_like,
    aten.randn_like,
    aten.randint_like,
    aten.bernoulli_,
    aten.normal_,
    aten.uniform_,
    aten.exponential_,
    aten.random_,
    aten.cauchy_,
    aten.geometric_,
    aten.log_normal_,
)
def _fill_randomly(func: Operator, x: Tensor, *args: object, **kwargs: object) -> Tensor:
    """Generate the same random numbers as a single process would, and keep this rank's rows."""
    layout = layout_of(x)
    has_sharded_parameter = any(isinstance(arg, ShardedTensor) for arg in args)
    require(not has_sharded_parameter, "a distribution whose parameters are not sharded")

    replaced_generators.pop(layout.exchange, None)
    template = torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device=x.device)
    values = relayout(func(template, *args, **kwargs), layout)
    if internals.is_mutable(func):
        return x.copy_(values)
    return values.clone()  # Clone so that the other ranks' rows can be freed.
