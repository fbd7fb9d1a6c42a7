"""Detects whether validation has changed a module's weights, e.g. by swapping in their average.

Hooks only change them back at the end of validation, so a checkpoint from before then would resume
with the wrong weights. We can't run those hooks early, since they also act on the metrics, which
would be incomplete. Any hook can change the weights, and writing to ``.data`` leaves no trace, so
we compare checksums.
"""

from __future__ import annotations

from typing import Any

from torch import nn

from collectives._training.initial_values import (
    buffer_checksums,
    has_dense_values,
    tensor_checksums,
)
from collectives._utils.duck_typing import is_instance

_HASHED_VALUES = 1024  # Per parameter, roughly.


class WeightWatch:
    """Compares a module's weights on this rank with those from when the watch was created."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._sharded: dict[str, Any] = {}  # The DTensor that each parameter was last seen as.
        self._parameters = self._parameter_checksums()
        # This leaves out batch norm's statistics, which DDP broadcasts in the first batch.
        self._buffers = buffer_checksums(module)

    def has_changed(self) -> bool:
        """Return whether any parameter or buffer has changed. This synchronizes the device."""
        return self.has_new_parameters() or buffer_checksums(self._module) != self._buffers

    def has_new_parameters(self) -> bool:
        """Return whether any parameter has changed. This synchronizes the device."""
        return self._parameter_checksums() != self._parameters

    def _parameter_checksums(self) -> list[dict[str, str]]:
        # FSDP2 may leave a gathered copy in a DTensor's place after forward. That isn't a change.
        parameters = dict(self._module.named_parameters())
        self._sharded |= {name: x for name, x in parameters.items() if is_instance(x, "DTensor")}
        for name, x in self._sharded.items():
            # Keep it a Parameter, or tensor_checksums would copy all of it to the CPU.
            parameters[name] = nn.Parameter(x.detach().to_local(), requires_grad=False)
        # A parameter's checksum is only a sum, in which changes can cancel. So also hash a sample.
        samples = {
            name: x.detach().flatten()[:: max(x.numel() // _HASHED_VALUES, 1)].clone()
            for name, x in parameters.items()
            if has_dense_values(x)
        }
        return [tensor_checksums(parameters), tensor_checksums(samples)]
