"""Helps keep the ranks' random numbers consistent in a CUDA graph."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import torch

from ._core import rank_error

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from torch import Tensor

    from .. import Exchange


def outside_of_capture() -> AbstractContextManager[object]:
    """Return a context for work of the host that is meant to happen once, and not in replays."""
    return torch.cuda.stream(torch.cuda.default_stream())  # It can never be captured.


class CapturedGenerator(NamedTuple):
    """The state of a device's default generator, as the kernels of a CUDA graph see it.

    Attributes:
        seed: One element on the device, which torch fills at the start of each replay.
        offset: Likewise, the position in the random sequence at the start of the replay.
        increment: How far the kernels that have been captured so far advance that position.
    """

    seed: Tensor
    offset: Tensor
    increment: int


def captured_generator(
    exchange: Exchange, operation: str, device: torch.device
) -> CapturedGenerator:
    """Return the state of the default generator during a capture.

    Raises:
        ArgumentError: This version of torch does not reveal it.
    """
    generator = torch.cuda.default_generators[device.index]
    if not hasattr(generator, "philox_state"):
        raise rank_error(
            exchange,
            operation,
            f"torch {torch.__version__} cannot keep the random numbers of the ranks consistent in"
            " a CUDA graph",
            "use torch 2.14 or later, or run this call outside of the capture",
        )
    seed, offset, increment = generator.philox_state(0)
    return CapturedGenerator(seed, offset, int(increment))
