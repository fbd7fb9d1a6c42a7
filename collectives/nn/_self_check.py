"""Tests a fused kernel on the user's machine before it is trusted.

Some kernels exist only on GPUs, and their contracts vary with the versions of torch and cuDNN. At
its first use, such a kernel is compared with a plain implementation on a small input. If it fails,
the caller uses a slower one, and the result is still right.
"""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from .._utils.capture import is_capturing
from .._utils.torch_internals import disable_dispatch_modes
from ..errors import KernelWarning

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    # Returns, for the name of each result, the kernel's value and the expected one.
    Comparison = Callable[[], Mapping[str, tuple[Tensor, Tensor]]]

# Rounding gives relative errors of about the dtype's epsilon, and a bug gives errors near 1.
_TOLERANCE_IN_EPSILONS = 4
_MIN_TOLERANCE = 5e-3  # float32 kernels may compute in TF32.

_cached_results: dict[tuple[str, torch.device, torch.dtype], bool] = {}


def passes_self_check(
    kernel: str, device: torch.device, dtype: torch.dtype, compare: Comparison
) -> bool:
    """Return whether a kernel computes the right values, and warn once if it does not.

    Only the first call for a kernel, device and dtype runs ``compare``, which may synchronize the
    device. It runs without grad, autocast and dispatch modes, and must not use the global random
    number generators.

    Args:
        kernel: The name of the kernel, with all options for which it needs a separate check.
        device: The device on which the kernel will run.
        dtype: The dtype of its inputs, which determines the tolerance.
        compare: Runs the kernel and its reference.
    """
    key = (kernel, device, dtype)
    if key in _cached_results:
        return _cached_results[key]
    if is_capturing():
        return False  # The host cannot read a result now.

    failure = _find_failure(device, dtype, compare)
    _cached_results[key] = failure is None
    if failure is not None:
        warnings.warn(
            f"{kernel} failed its self-check for {dtype} on {device}: {failure}. A slower kernel is"
            " used instead, so results are not affected. Please report this, with the output of"
            " `python -m collectives doctor`",
            KernelWarning,
            stacklevel=1,
        )
    return failure is None


def _find_failure(device: torch.device, dtype: torch.dtype, compare: Comparison) -> str | None:
    tolerance = max(_MIN_TOLERANCE, _TOLERANCE_IN_EPSILONS * torch.finfo(dtype).eps)
    # A selective checkpoint would expect these operators again in its recomputation.
    with disable_dispatch_modes(), torch.no_grad(), torch.autocast(device.type, enabled=False):
        try:
            for name, (actual, expected) in compare().items():
                if actual.shape != expected.shape:
                    return f"{name} has the shape {tuple(actual.shape)}"
                error = _relative_error(actual, expected)
                if not error <= tolerance:  # This includes NaN.
                    return f"{name} has a relative error of {error:.2g}"
        except torch.OutOfMemoryError:
            raise
        except Exception as exception:  # noqa: BLE001 - A changed signature may raise anything.
            first_line = str(exception).partition("\n")[0]
            return f"it raised {type(exception).__name__}: {first_line}"
    return None


def _relative_error(actual: Tensor, expected: Tensor) -> float:
    actual = actual.cpu().double()
    expected = expected.cpu().double()
    return float((actual - expected).norm() / expected.norm())
