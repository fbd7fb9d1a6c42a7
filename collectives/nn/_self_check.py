"""Tests a fused kernel on the user's machine before we rely on it.

Some kernels only exist on GPUs, and their behavior varies across PyTorch and cuDNN versions. The
first time we use one, we compare it against a simple reference implementation on a small input. If
it fails, the caller falls back to a slower kernel, so the results are still correct.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from .._utils.capture import is_capturing
from .._utils.torch_internals import disable_dispatch_modes
from ..errors import KernelWarning

# Returns a mapping from each result's name to its actual and expected values.
type Comparison = Callable[[], Mapping[str, tuple[Tensor, Tensor]]]


# Rounding causes relative errors around the dtype's epsilon, while bugs cause errors close to 1.
_TOLERANCE_IN_EPSILONS = 4
_MIN_TOLERANCE = 5e-3  # float32 kernels may compute in TF32.

_cached_results: dict[tuple[str, torch.device, torch.dtype], bool] = {}


def passes_self_check(
    kernel: str, device: torch.device, dtype: torch.dtype, compare: Comparison
) -> bool:
    """Return whether a kernel computes correct results, and warn once if it doesn't.

    ``compare`` may synchronize the device, so it only runs on the first call for each kernel,
    device and dtype. It runs with grad, autocast and dispatch modes disabled, and it must not use
    the global random number generators.

    Args:
        kernel: The kernel's name, including any options that need a separate check.
        device: The device that the kernel will run on.
        dtype: The input dtype, which determines the tolerance.
        compare: Runs the kernel and the reference implementation.
    """
    key = (kernel, device, dtype)
    if key in _cached_results:
        return _cached_results[key]
    if is_capturing():
        return False  # The host can't read results during CUDA graph capture.

    failure = _find_failure(device, dtype, compare)
    _cached_results[key] = failure is None
    if failure is not None:
        warnings.warn(
            f"{kernel} failed its self-check for {dtype} on {device}: {failure}. Falling back to a"
            " slower kernel, so your results are not affected. Please report this and include the"
            " output of `python -m collectives doctor`.",
            KernelWarning,
            stacklevel=1,
        )
    return failure is None


def _find_failure(device: torch.device, dtype: torch.dtype, compare: Comparison) -> str | None:
    tolerance = max(_MIN_TOLERANCE, _TOLERANCE_IN_EPSILONS * torch.finfo(dtype).eps)
    # Hide these ops from selective checkpointing, which would expect them again when recomputing.
    with disable_dispatch_modes(), torch.no_grad(), torch.autocast(device.type, enabled=False):
        try:
            for name, (actual, expected) in compare().items():
                if actual.shape != expected.shape:
                    return f"{name} has unexpected shape {tuple(actual.shape)}"
                error = _relative_error(actual, expected)
                if not error <= tolerance:  # Written this way so that NaN also fails.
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
