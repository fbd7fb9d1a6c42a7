"""Rules for random numbers. The default generators of the ranks stay in the same state."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ...utils import torch_internals as internals
from ...utils.compiler import disable_compile
from .local import relayout, wrap
from .tensor import Function, ShardedTensor, function_rule, layout_of, operator_rule, require

if TYPE_CHECKING:
    from collections.abc import Callable

    from .layout import Layout


def draw_local_seed(layout: Layout) -> int:
    """Draw a seed that is equal on two ranks if and only if they hold the same rows."""
    seed = int(torch.randint(2**31, (), device="cpu"))
    for _, split in sorted(layout.splits.items()):
        seed = seed * len(split.group.ranks) + split.group.position
    return seed


def seed_shard(layout: Layout, device: torch.device, *, draws: bool = False) -> Callable[[], None]:
    """Give each shard its own random numbers on ``device``, until the result is called.

    If none were drawn, the generators return to their previous state, as in one process. Pass
    ``draws`` if only some ranks may draw.
    """
    get_state, set_state = torch.get_rng_state, torch.set_rng_state
    if device.type != "cpu":
        module = torch.get_device_module(device)
        get_state = partial(module.get_rng_state, device)
        set_state = partial(module.set_rng_state, device=device)
    on_host = torch.get_rng_state()
    seeded = torch.Generator(device).manual_seed(draw_local_seed(layout)).get_state()
    shared = get_state()
    set_state(seeded)

    @disable_compile
    def restore() -> None:
        is_unused = not draws and get_state().equal(seeded)
        set_state(shared)
        if is_unused:
            torch.set_rng_state(on_host)

    return restore


@function_rule(F.dropout)
def _dropout(_: Function, x: Tensor, p: float, *, training: bool, inplace: bool) -> Tensor:
    """Draw the mask of each shard separately, because dropout applies to large activations."""
    layout = layout_of(x)
    require(training and 0 < p < 1)
    generator = torch.Generator(x.device).manual_seed(draw_local_seed(layout))
    local = torch.empty(layout.local_shape(x.shape), dtype=torch.bool, device=x.device)
    keep = wrap(local.bernoulli_(1 - p, generator=generator), layout)
    return (x.mul_(keep) if inplace else x * keep).div_(1 - p)


@function_rule(torch.dropout)
def _dropout_builtin(func: Function, x: Tensor, p: float, train: bool) -> Tensor:
    return _dropout(func, x, p, training=train, inplace=False)


@operator_rule(
    "rand_like randn_like randint_like bernoulli_ normal_ uniform_ exponential_ random_",
    "cauchy_ geometric_ log_normal_",
)
def _fill_randomly(func: Any, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Draw the numbers that one process would, and keep this rank's rows."""
    layout = layout_of(x)
    require(not any(isinstance(arg, ShardedTensor) for arg in args))
    template = torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device=x.device)
    values = func(template, *args, **kwargs)
    if not internals.written_arguments(func, (x, *args), kwargs):
        return relayout(values, layout).clone()
    return x.copy_(values)
