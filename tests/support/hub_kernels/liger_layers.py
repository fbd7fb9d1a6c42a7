"""Provides Liger's real Triton kernel in the form that the Hub's liger-kernels repository has."""

from __future__ import annotations

from typing import Any

from liger_kernel.ops import LigerRMSNormFunction
from torch import Tensor, nn


class LigerRMSNorm(nn.Module):
    def forward(self: Any, hidden_states: Tensor) -> Any:
        return LigerRMSNormFunction.apply(hidden_states, self.weight, self.variance_epsilon)
