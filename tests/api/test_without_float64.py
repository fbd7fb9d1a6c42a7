"""What a laptop runs on one MPS device must not create float64, which that device lacks.

There is no MPS here. The stand-in is the CPU, on which every float64 result raises the TypeError
of MPS. It does not imitate anything else, such as the operators that MPS has no kernel for.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, rank_local
from collectives.testing import simulate


class WithoutFloat64(TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        for x in tree_leaves(result):
            if isinstance(x, Tensor) and x.dtype in (torch.float64, torch.complex128):
                raise TypeError("Cannot convert a MPS Tensor to float64 dtype")
        return result


def clip_and_measure(adapter: Adapter) -> tuple[float, float]:
    exchange = Exchange(Ring, adapter)
    model = nn.Linear(1, 1)
    local_params = rank_local(model, exchange, "bias", samples="own")
    model.weight.grad = torch.tensor([[4.0]])
    model.bias.grad = torch.tensor([3.0 if exchange.rank == 0 else 0.0])
    own = [torch.tensor([2.0 * exchange.rank])]
    assert exchange.consensus_distance(own).dtype == torch.float64  # Other devices keep it.
    with WithoutFloat64():  # type: ignore[no-untyped-call]
        norm = local_params.clip_grad_norm_(model.parameters(), 1.0)
        distance = exchange.consensus_distance(own)
    assert model.weight.grad.item() == pytest.approx(0.8)
    return norm.item(), distance.item()


def test_clipping_and_consensus_distance() -> None:
    assert clip_and_measure(RawDDPAdapter()) == (5, 0)
    assert simulate(2, clip_and_measure) == [(5, 1)] * 2
