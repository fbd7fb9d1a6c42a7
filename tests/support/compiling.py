"""Compiles a model with a backend that counts its graphs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import transformers.models.llama.modeling_llama  # noqa: F401 - Forked ranks inherit the import.
from torch import nn
from torch.fx import GraphModule

LINEARS_PER_LAYER = 7


class CountingBackend:
    """Counts the linear layers in each graph that it compiles, and those that run in its graphs."""

    def __init__(self, inner: str = "eager") -> None:
        self.inner = torch._dynamo.lookup_backend(inner)
        self.compiled_linears: list[int] = []
        self.executed_linears = 0

    def __call__(self, graph: GraphModule, inputs: list[Any]) -> Callable[..., object]:
        linears = sum(node.target is nn.functional.linear for node in graph.graph.nodes)
        self.compiled_linears.append(linears)
        compiled = self.inner(graph, inputs)

        def run(*arguments: Any) -> object:
            self.executed_linears += linears
            return compiled(*arguments)

        return run


def compile_model(model: Any, backend: CountingBackend) -> Any:
    return torch.compile(model, backend=backend)
