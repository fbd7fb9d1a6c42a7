"""Helpers for keeping random numbers consistent across ranks inside a CUDA graph."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import NamedTuple

import torch
from torch import Tensor

from .. import Exchange
from ._core import rank_error


def outside_of_capture() -> AbstractContextManager[object]:
    """Return a context for host-side work that should run once now, rather than on every replay."""
    # The default stream can never be captured.
    return torch.cuda.stream(torch.cuda.default_stream())


class CapturedGenerator(NamedTuple):
    """The state of a device's default generator, as seen by the kernels in a CUDA graph.

    Attributes:
        seed: A one-element device tensor that PyTorch sets to the seed before each replay.
        offset: A similar tensor with the position in the random sequence at the start of a replay.
        increment: How far the kernels captured so far advance that position.
    """

    seed: Tensor
    offset: Tensor
    increment: int


def captured_generator(
    exchange: Exchange, operation: str, device: torch.device
) -> CapturedGenerator:
    """Return the default generator's state while a CUDA graph is being captured.

    Raises:
        ArgumentError: This version of PyTorch doesn't expose the state.
    """
    generator = torch.cuda.default_generators[device.index]
    if not hasattr(generator, "philox_state"):
        raise rank_error(
            exchange,
            operation,
            f"torch {torch.__version__} cannot keep random numbers consistent across ranks in a"
            " CUDA graph",
            "Upgrade to torch 2.14 or later, or run this step without a CUDA graph.",
        )
    seed, offset, increment = generator.philox_state(0)
    return CapturedGenerator(seed, offset, int(increment))
