"""Checks ``global_mean`` and its derivatives against single-process ``torch.mean``."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.testing import assert_close

from collectives import Adapter, Exchange, Ring
from collectives.nn import global_mean

SIZES = {1: [7], 2: [6, 1], 3: [4, 0, 3], 5: [0, 1, 4, 2, 0]}


def check_global_mean(adapter: Adapter, mask_dims: int, has_exchange: bool) -> None:
    """Check the value and its first two derivatives, weighting each rank's loss differently."""
    exchange = Exchange(Ring, adapter)
    generator = torch.Generator().manual_seed(0)
    full = torch.randn(7, 3, 2, dtype=torch.float64, generator=generator, requires_grad=True)
    mask = torch.rand(full.shape[:mask_dims], generator=generator) < 0.6
    expected = (full[mask] if mask_dims else full).mean(0)
    total = sum(range(1, exchange.size + 1)) * expected.sin().sum()
    (first,) = torch.autograd.grad(total, full, create_graph=True)
    (second,) = torch.autograd.grad((first * full).square().sum(), full)

    def own(x: Tensor) -> Tensor:
        rows: Tensor = x.detach().split(SIZES[exchange.size])[exchange.rank]
        return rows.to(exchange.device)

    x = own(full).requires_grad_()
    mean = global_mean(x, exchange if has_exchange else None, mask=own(mask) if mask_dims else None)
    loss = (exchange.rank + 1) * mean.sin().sum()
    grad: Any = partial(exchange.grad, same_loss=False) if has_exchange else torch.autograd.grad
    (gradient,) = grad(loss, x, create_graph=True)
    exchange.join((gradient * x).square().sum()).backward()
    assert_close(
        [mean.cpu(), gradient, x.grad], [expected, own(first), own(second)], rtol=0, atol=1e-12
    )
