"""Saves and restores the states of the global random number generators."""

from __future__ import annotations

import random
from collections.abc import Iterable

import numpy as np
import torch
from torch import Tensor


def get_rng_state(device: torch.device) -> Tensor:
    """Return the state of PyTorch's default generator for a device, which may be the CPU."""
    if device.type == "cpu":
        return torch.get_rng_state()
    state: Tensor = torch.get_device_module(device).get_rng_state(device)
    return state


def set_rng_state(state: Tensor, device: torch.device) -> None:
    """Restore a state that :func:`get_rng_state` returned."""
    if device.type == "cpu":
        torch.set_rng_state(state)
    else:
        torch.get_device_module(device).set_rng_state(state, device)


class RandomStates:
    """A snapshot of the Python, NumPy and PyTorch RNG states, for the CPU and for ``devices``."""

    def __init__(self, devices: Iterable[torch.device] = ()) -> None:
        self._python = random.getstate()
        self._numpy = np.random.get_state()
        self._torch = {device: get_rng_state(device) for device in (torch.device("cpu"), *devices)}

    def restore(self) -> None:
        """Reset every generator to its state at the time of the snapshot."""
        random.setstate(self._python)
        np.random.set_state(self._numpy)
        for device, state in self._torch.items():
            set_rng_state(state, device)
