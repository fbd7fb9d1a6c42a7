"""Fills the gaps in Triton's interpreter, which runs Triton kernels on emulated GPUs."""

from __future__ import annotations

from typing import Any

import numpy as np

from tests.support import accelerator


def complete_interpreter() -> None:
    """Add what Liger's and TRL's kernels need. Call this in a rank, before importing Liger."""
    if not accelerator.IS_EMULATED:
        return
    from triton import language as tl
    from triton.language.extra import libdevice
    from triton.runtime import interpreter

    convert_others = interpreter._implicit_cvt

    def convert(argument: object) -> Any:
        """Pass a float as a tensor, like the compiler does."""
        if not isinstance(argument, float):
            return convert_others(argument)
        handle = interpreter.TensorHandle(np.array([argument], np.float32), tl.float32)
        return tl.tensor(handle, tl.float32)

    interpreter._implicit_cvt = convert
    libdevice.rsqrt = lambda x: 1 / tl.sqrt(x)
    libdevice.expm1 = lambda x: tl.exp(x) - 1
