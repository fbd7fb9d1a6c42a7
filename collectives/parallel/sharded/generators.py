"""Gives each shard its own random numbers while keeping the ranks' generators in sync.

Ranks that share a tensor must generate the same random values for their plain tensors, so their
default generators are in the same state. If we used those generators directly, every shard would
get the same dropout mask.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from .._core import disable_compile, get_rng_state, is_capturing, rank_error, set_rng_state
from ..captured_rng import captured_generator
from ..consistency import replaced_generators
from .layout import Layout


def sample_local_seed(layout: Layout) -> int:
    """Sample a seed that two ranks have in common if and only if they own the same rows."""
    replaced_generators.pop(layout.exchange, None)
    seed = int(torch.randint(2**31, (), device="cpu"))
    for _, split in sorted(layout.splits.items()):
        seed = seed * len(split.group.ranks) + split.group.position
    return seed


def seed_shard(
    layout: Layout, device: torch.device, *, uses_rng: bool = False
) -> Callable[[], None]:
    """Give each shard its own random numbers on ``device`` until the returned function is called.

    Sampling the seed advances the CPU generator. If no random numbers are generated in between, we
    undo that, so the generators end up in the same state as in a single process.

    Args:
        layout: The layout of the tensors computed in the meantime.
        device: Seed this device's default generator.
        uses_rng: Whether to assume that random numbers were generated. Set this if only some ranks
            might generate any. Otherwise, the other ranks' generators would fall behind.
    """
    if device.type == "cuda" and is_capturing():
        return _reject_captured_random_ops(layout, device)

    cpu_state_before_seed = torch.get_rng_state()
    generator = torch.Generator(device).manual_seed(sample_local_seed(layout))
    local_state = generator.get_state()
    shared_state = get_rng_state(device)
    set_rng_state(local_state, device)

    @disable_compile
    def restore() -> None:
        is_unused = not uses_rng and get_rng_state(device).equal(local_state)
        set_rng_state(shared_state, device)
        if is_unused:
            torch.set_rng_state(cpu_state_before_seed)

    return restore


def _reject_captured_random_ops(layout: Layout, device: torch.device) -> Callable[[], None]:
    """Return a function that raises if a CUDA graph captured a random operation after this call."""
    exchange = layout.exchange
    operation = "attention or local_map on sharded tensors"
    increment_before = captured_generator(exchange, operation, device).increment

    def check() -> None:
        if captured_generator(exchange, operation, device).increment != increment_before:
            raise rank_error(
                exchange,
                operation,
                "a CUDA graph is being captured, and replaying it would generate the same random"
                " numbers for every shard",
                "Run this code without a CUDA graph. If dropout is the last step of a local_map"
                " function, you can apply it to the result instead.",
            )

    return check
