"""Gives each shard its own random numbers, while the ranks' generators stay in the same state.

The ranks that share a tensor must agree on the random numbers of their plain tensors, so their
default generators are equal. With these, all shards would get the same dropout mask.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import torch

from .._core import disable_compile, is_capturing, rank_error
from ..capture import captured_generator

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

    Drawing the seed advances the CPU's generator. If no random numbers are drawn in between, that
    is undone, so that the generators end up as in one process.

    Args:
        layout: The layout of the tensors that are computed in between.
        device: The device whose default generator is seeded.
        draws: Whether to assume that numbers are drawn. Pass it if only some ranks may draw any,
            because the generators of the others would otherwise fall behind.
    """
    if device.type == "cuda" and is_capturing():
        return _refuse_captured_draws(layout, device)
    get_state = torch.get_rng_state
    set_state = torch.set_rng_state
    if device.type != "cpu":
        accelerator = torch.get_device_module(device)
        get_state = partial(accelerator.get_rng_state, device)
        set_state = partial(accelerator.set_rng_state, device=device)

    cpu_state_before_seed = torch.get_rng_state()
    generator = torch.Generator(device).manual_seed(draw_local_seed(layout))
    local_state = generator.get_state()
    shared_state = get_state()
    set_state(local_state)

    @disable_compile
    def restore() -> None:
        is_unused = not draws and get_state().equal(local_state)
        set_state(shared_state)
        if is_unused:
            torch.set_rng_state(cpu_state_before_seed)

    return restore


def _refuse_captured_draws(layout: Layout, device: torch.device) -> Callable[[], None]:
    """Return a function that raises if a CUDA graph has recorded a random operation since now."""
    exchange = layout.exchange
    operation = "attention or local_map on sharded tensors"
    drawn_before = captured_generator(exchange, operation, device).drawn

    def check() -> None:
        if captured_generator(exchange, operation, device).drawn != drawn_before:
            raise rank_error(
                exchange,
                operation,
                "a CUDA graph is being captured, and its replays would draw the same random numbers"
                " on all shards",
                "pass dropout_p=0 to attention, and apply dropout to the result of local_map",
            )

    return check
