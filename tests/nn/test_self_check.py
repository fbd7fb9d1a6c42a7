"""A kernel is compared with its reference once, and is replaced unless the two agree."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from collectives.errors import KernelWarning
from collectives.nn import _self_check as self_check

CPU = torch.device("cpu")
EXPECTED = torch.linspace(1, 2, 8)


@pytest.fixture(autouse=True)
def _clear_cached_results(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(self_check, "_cached_results", {})


def passes(kernel: Callable[[], Tensor], dtype: torch.dtype = torch.float32) -> bool:
    return self_check.passes_self_check("kernel", CPU, dtype, lambda: {"y": (kernel(), EXPECTED)})


def test_rounding_errors_pass_and_each_dtype_is_checked_once() -> None:
    calls = []

    def kernel() -> Tensor:
        calls.append((torch.is_grad_enabled(), torch.is_autocast_enabled("cpu")))
        return EXPECTED.bfloat16()

    with torch.autocast("cpu"):
        assert passes(kernel, torch.bfloat16)
        assert passes(kernel, torch.bfloat16)
        assert passes(kernel, torch.float32)
    assert calls == [(False, False)] * 2


@pytest.mark.parametrize(
    ("kernel", "message"),
    [
        (lambda: EXPECTED * 1.02, "y has a relative error of 0.02"),
        (lambda: EXPECTED * torch.nan, "y has a relative error of nan"),
        (lambda: EXPECTED[None], r"y has unexpected shape \(1, 8\)"),
        (lambda: EXPECTED.view(3), "it raised RuntimeError: shape"),
    ],
)
def test_a_failed_check_warns_once(kernel: Callable[[], Tensor], message: str) -> None:
    with pytest.warns(KernelWarning, match=message):
        assert not passes(kernel)
    assert not passes(lambda: EXPECTED)


def test_out_of_memory_is_not_cached_as_a_result() -> None:
    def kernel() -> Tensor:
        raise torch.OutOfMemoryError

    with pytest.raises(torch.OutOfMemoryError):
        passes(kernel)
    assert passes(lambda: EXPECTED)
