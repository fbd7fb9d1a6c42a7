"""Layers, losses and operations with unusual arguments, wrapped as functions of one tensor."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from collectives import Exchange, even_steps, nn
from tests.support.convnets import ShardConv1d

Call = Callable[[Exchange, Tensor], Tensor]
Forward = Callable[[Tensor], Tensor]


def convolution(ring: Exchange) -> Forward:
    torch.manual_seed(0)
    layer = ShardConv1d(ring, out_channels=2).to(ring.device, torch.float64)
    return lambda x: layer(x.view(1, 1, -1))


def loss(loss_type: Callable[..., torch.nn.Module], scalars: int, ring: Exchange) -> Forward:
    """Call a loss twice, passing its scale and bias as Python numbers and then as tensors."""
    criterion = loss_type(ring)
    numbers = (2.0, -1.0)[:scalars]
    return lambda x: criterion(x, x.sin(), *numbers) + criterion(x, x.cos(), *x[0, :scalars])


def gossip(ring: Exchange, x: Tensor) -> Tensor:
    parameter = x.detach().clone()
    ring.gossip_([parameter])
    return x * parameter


def two_in_flight(ring: Exchange, x: Tensor) -> Tensor:
    first, second = (
        ring.shift(x, async_op=True),
        ring.exchange(to_left=x.sin(), to_right=x.cos(), async_op=True),
    )
    return second.wait().from_left * first.wait()


def attention(ring: Exchange, x: Tensor, *, zigzag: bool) -> Tensor:
    x = x[None, None]
    return nn.ring_attention(x, x.cos(), x.sin(), ring, is_causal=True, zigzag=zigzag)


def double_backward(ring: Exchange, x: Tensor) -> Tensor:
    return torch.autograd.grad((ring.shift(x.sin()) * x).sum(), x, create_graph=True)[0]


LAYERS: dict[str, Callable[[Exchange], Forward]] = {
    "SigLipLoss": partial(loss, nn.SigLipLoss, 2),
    "ClipLoss": partial(loss, nn.ClipLoss, 1),
    "convolution": convolution,
}
VARIANTS: dict[str, Call] = {
    "causal attention": partial(attention, zigzag=False),
    "zigzag attention": partial(attention, zigzag=True),
    "ring_pass that skips": lambda e, x: dict(e.ring_pass(x))[0].sin() * x,
    "neighbor_all_to_all": lambda e, x: torch.stack(e.neighbor_all_to_all([x, x.sin()])),
    "gossip_": gossip,
    "consensus_distance": lambda e, x: x * e.consensus_distance([x.detach()]),
    "even_steps": lambda e, x: torch.stack(
        [e.shift(x) for _ in even_steps(range(2 + e.rank), e, mode="min_size")]
    ),
    "double backward": double_backward,
    "two in flight": two_in_flight,
    "discovered shapes": lambda e, x: e.shift(x[: e.rank], shapes="discover"),
    "uneven all_gather": lambda e, x: e.all_gather(x[: e.rank + 1]),
    "all_gather along dim 1": lambda e, x: e.all_gather(x, 1),
    "reduce_scatter along dim 1": lambda e, x: e.reduce_scatter(x.T, 1, "mean"),
    "transposing all_to_all": lambda e, x: e.all_to_all(x.T, 1, 0),
    "pytree all_reduce": lambda e, x: torch.mul(*e.all_reduce([x[0, 0], x.T, x[:0]])[:2]),
    "shift unused on rank 0": lambda e, x: [x, e.shift(e.shift(x).sin())][e.rank > 0],
    "all_gather unused on rank 0": lambda e, x: [x, e.all_gather(x)][e.rank > 0],
    "all_reduce unused on rank 0": lambda e, x: [x, e.all_reduce(x)][e.rank > 0],
    "reduce_scatter unused on rank 0": lambda e, x: [x, e.reduce_scatter(x)][e.rank > 0],
    "broadcast unused on rank 0": lambda e, x: [x, e.broadcast(x, 0)][e.rank > 0],
    "complex shift": lambda e, x: e.shift(torch.complex(x, x.sin()).conj()).imag,
    "complex all_reduce": lambda e, x: e.all_reduce(torch.complex(x, x.sin()).conj()).imag,
    "maximum": lambda e, x: e.all_reduce(x, "max"),
    "vmap of shift": lambda e, x: torch.vmap(e.shift)(x),
    "vmap of all_reduce": lambda e, x: torch.vmap(e.all_reduce)(x),
}


def layers_and_variants(ring: Exchange) -> dict[str, Forward]:
    layers = {name: create(ring) for name, create in LAYERS.items()}
    return layers | {name: partial(call, ring) for name, call in VARIANTS.items()}
