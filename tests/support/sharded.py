"""Compares a function's results on a sharded tensor with its single-process results."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

from collectives import Adapter, Exchange, Mesh
from collectives.parallel import full_tensor, set_gather_debug_mode, shard
from collectives.testing import simulate

Function = Callable[..., Any]
MESHES = [(2,), (3,), (2, 2)]
CLONES: dict[str, Function] = {
    "deepcopy": deepcopy,
    "pickle": lambda x: pickle.loads(pickle.dumps(x)),
}


@contextmanager
def gather_debug_mode(mode: Any, min_bytes: int = 0) -> Iterator[None]:
    set_gather_debug_mode(mode, min_bytes)
    try:
        yield
    finally:
        set_gather_debug_mode("warn")


def noise(*shape: int) -> Tensor:
    generator = torch.Generator().manual_seed(len(shape) + sum(shape))
    return torch.randn(shape, generator=generator, dtype=torch.float64)


def on_mesh(function: Function, full: Tensor, shape: tuple[int, ...], zigzag: bool = False) -> Any:
    """Call ``function(split)`` on each rank of a simulated mesh.

    ``split(x)`` shards ``x`` (by default, ``full``) along dim 2, and also along dim 3 if the mesh
    is 2-D.
    """

    def program(adapter: Adapter) -> Any:
        exchange, dims = Exchange(Mesh(shape), adapter), {2 + i: i for i in range(len(shape))}
        return function(lambda x=full: shard(x, exchange, dims, zigzag=zigzag, check=False))

    return simulate(Mesh(shape).size, program)


def run(
    function: Function, full: Tensor, shape: tuple[int, ...], order: int = 1, zigzag: bool = False
) -> list[Tensor]:
    """Return the output and the input gradient, checking that they're the same on all ranks."""

    def differentiate(split: Function) -> list[Tensor]:
        x = full.clone().requires_grad_()
        y = full_tensor(function(split(x)))
        # The weights are exactly representable in fp16 and bf16.
        loss = (y * (16 * noise(*y.shape, 1)[..., 0] + 16).round() / 16).sum()
        if order == 2:
            loss = torch.autograd.grad(loss, x, create_graph=True)[0].square().sum()
        loss.backward()
        assert type(x.grad) is Tensor
        return [y.detach(), x.grad]

    first, *others = on_mesh(differentiate, full, shape, zigzag)
    torch.testing.assert_close(others, [first] * len(others), rtol=0, atol=0)
    return list(first)


def check(function: Function, full: Tensor, shape: tuple[int, ...], **options: Any) -> None:
    """Compare the results with a single-rank run, where ``shard`` returns a plain tensor."""
    actual, expected = run(function, full, shape, **options), run(function, full, (1,), **options)
    context = f"{function} on {tuple(full.shape)} over {shape}"
    torch.testing.assert_close(actual, expected, rtol=1e-10, atol=1e-10, msg=context.__add__)
