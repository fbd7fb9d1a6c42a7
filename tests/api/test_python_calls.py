"""Checks that each additional layer only adds a few Python calls.

For the total calls of a step, see "Python overhead" in ``benchmarks/README.md``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest
import torch

from collectives.nn import gradient_cache
from tests.support import python_calls


@pytest.mark.parametrize("num_chunks", [1, 4])
@pytest.mark.parametrize("make_layer", [partial(torch.nn.Linear, 2, 2), torch.nn.Tanh])
def test_checks_of_the_gradient_cache_for_each_layer(
    make_layer: Callable[[], torch.nn.Module], num_chunks: int
) -> None:
    """A layer is checked once per call. Each chunk only adds hooks and the graph's walk."""
    rows = torch.ones(num_chunks, 2, requires_grad=True)

    def count_with(num_layers: int) -> int:
        model = torch.nn.Sequential(*[make_layer() for _ in range(num_layers)])
        return python_calls.count(
            lambda: gradient_cache(model, rows, chunk_size=1).sum().backward()
        )

    assert 0 < count_with(2) - count_with(1) <= 5 + 24 * num_chunks
