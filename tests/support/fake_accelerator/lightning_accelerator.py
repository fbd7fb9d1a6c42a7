"""A Lightning and Fabric ``Accelerator`` for the fake device."""

from __future__ import annotations

from contextlib import nullcontext
from unittest import mock

import torch
from lightning.pytorch.accelerators import Accelerator

from .device import DEVICE_TYPE


class FakeAccelerator(Accelerator):
    """Pass an instance as ``accelerator=`` to ``lightning.Trainer`` or ``lightning.Fabric``."""

    def setup_device(self, device: torch.device) -> None:
        torch.accelerator.set_device_index(device)
        # Lightning constructs DDP under a CUDA stream on every device other than the CPU.
        mock.patch.object(torch.cuda.Stream, "__new__", return_value=None).start()
        mock.patch.object(torch.cuda, "stream", nullcontext).start()

    def teardown(self) -> None:
        pass

    @staticmethod
    def name() -> str:
        return DEVICE_TYPE

    @staticmethod
    def is_available() -> bool:
        return True

    @staticmethod
    def auto_device_count() -> int:
        return torch.accelerator.device_count()

    @staticmethod
    def parse_devices(devices: int | str) -> int:
        return int(devices)

    @staticmethod
    def get_parallel_devices(devices: int) -> list[torch.device]:
        return [torch.device(DEVICE_TYPE, index) for index in range(devices)]
