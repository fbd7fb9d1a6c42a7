"""The layers of a stand-in for the kernel repositories that transformers uses by default.

The ``kernels`` package loads a copy of this file. Like a real kernel, each layer asks for its
arguments' addresses. It then computes the result with PyTorch.
"""

from __future__ import annotations

import inspect
from collections import Counter
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

launches: Counter[str] = Counter()


def launch(name: str, *arguments: object) -> None:
    if torch.compiler.is_compiling():
        return
    for x in arguments:
        if isinstance(x, Tensor):
            x.data_ptr()
    launches[name] += 1


class LigerRMSNorm(nn.Module):
    def forward(self: Any, hidden_states: Tensor) -> Tensor:
        launch("norm", hidden_states)
        shape = self.weight.shape
        return functional.rms_norm(hidden_states, shape, self.weight, self.variance_epsilon)


class Silu(nn.Module):
    def forward(self, x: Tensor) -> Any:
        launch("activation", x)
        return type(self).forward(self, x)  # self is the module that this layer replaces.


FastGELU = QuickGELU = NewGELU = Gelu = GeluTanh = Silu


class apply_rotary_transformers(nn.Module):  # noqa: N801 - transformers looks it up by this name.
    def forward(
        self, q: Tensor, k: Tensor, cos: Tensor, sin: Tensor, unsqueeze_dim: int = 1
    ) -> Any:
        launch("rotary", q, k, cos, sin)
        if cos.size(-1) < q.size(-1):  # gpt_oss only stores one copy of each frequency.
            cos, sin = cos.tile(2), sin.tile(2)
        cos, sin = cos.unsqueeze(unsqueeze_dim), sin.unsqueeze(unsqueeze_dim)

        def rotate(x: Tensor) -> Tensor:
            first, second = x.chunk(2, dim=-1)
            return x * cos + torch.cat([-second, first], dim=-1) * sin

        return rotate(q), rotate(k)


# Maps each hybrid model's layer to a module or function that it replaces, for the signature.
_HYBRID_LAYERS = {
    "FusedRMSNormGated": ("qwen3_5", "Qwen3_5RMSNormGated"),
    "causal_conv1d_fn": ("mamba2", "causal_conv1d_fn"),
    "causal_conv1d_update": ("mamba2", "causal_conv1d_update"),
    "chunk_gated_delta_rule": ("qwen3_5", "torch_chunk_gated_delta_rule"),
    "mamba_chunk_scan_combined": ("mamba2", "mamba2_chunk_scan"),
    "mamba_inner_fn": ("mamba", "mamba_inner_fn"),
    "mamba_split_conv1d_scan_combined": ("mamba2", "mamba2_split_conv1d_scan_combined"),
    "recurrent_gated_delta_rule": ("qwen3_5", "torch_recurrent_gated_delta_rule"),
    "selective_scan_fn": ("mamba", "mamba_selective_scan"),
    "selective_state_update": ("mamba2", "mamba2_selective_state_update"),
}


def __getattr__(name: str) -> type[nn.Module]:
    """Create a hybrid model's layer on first use, so that other tests don't import that model."""
    if name not in _HYBRID_LAYERS:
        raise AttributeError(name)
    model_type, original_name = _HYBRID_LAYERS[name]
    modeling = import_module(f"transformers.models.{model_type}.modeling_{model_type}")
    original = getattr(modeling, original_name)
    cls: Any = original if isinstance(original, type) else type(original)

    def forward(self: nn.Module, *args: object, **kwargs: object) -> object:
        launch(name, *args, *kwargs.values())
        return type(self).forward(self, *args, **kwargs)

    vars(forward)["__signature__"] = inspect.signature(cls.forward)
    return type(name, (nn.Module,), {"forward": forward})
