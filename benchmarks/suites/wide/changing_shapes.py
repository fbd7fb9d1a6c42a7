"""Jobs whose shapes change from step to step."""

from __future__ import annotations

from functools import partial
from typing import Literal

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import normalize, scaled_dot_product_attention

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh
from collectives.nn import ClipLoss, ring_attention

from ...baselines import direct, plain
from ..halos import DIMS, add_halo, fold_halo
from .job import Job, Jobs, new_shape, random_length, random_view, with_backward


def _shift(ring: Exchange) -> Job:
    return Job(lambda step: random_view(new_shape(step, 16, 32)), ring.shift, plain.shift)


def _tokens(_step: int) -> Tensor:
    return random_view((random_length(200, 264), 64))


def _shift_any_length(ring: Exchange) -> Job:
    return Job(_tokens, partial(ring.shift, shapes="discover"), plain.shift_any_shape)


def _gather_any_length(ring: Exchange) -> Job:
    return Job(_tokens, ring.all_gather, plain.all_gather_any_length)


def _experts(ring: Exchange) -> Job:
    def route(_step: int) -> tuple[Tensor, list[int]]:
        sizes = torch.randint(16, 144, (ring.size,)).tolist()
        return random_view((sum(sizes), 64)), sizes

    def ours(routed: tuple[Tensor, list[int]]) -> Tensor:
        tokens, sizes = routed
        return ring.all_to_all(tokens, sizes=sizes)

    def rival(routed: tuple[Tensor, list[int]]) -> Tensor:
        tokens, sizes = routed
        received_sizes = torch.empty(len(sizes), dtype=torch.int64)
        dist.all_to_all_single(received_sizes, torch.tensor(sizes))
        return plain.all_to_all(tokens, sizes, received_sizes.tolist())

    return Job(route, ours, rival)


def _halo(ring: Exchange) -> Job:
    mesh = Mesh((2, ring.size // 2), axes=("y", "x"))
    grid = Exchange(mesh, RawDDPAdapter())
    neighbors = {dim: mesh.shift(ring.rank, axis) for dim, axis in DIMS.items()}
    job = Job(
        lambda step: random_view((4, *new_shape(step, 32, 32))),
        ours=partial(grid.halo_exchange, dims=DIMS),
        rival=direct.differentiable(partial(add_halo, neighbors), partial(fold_halo, neighbors)),
    )
    return with_backward(job, grid)


def _clip(ring: Exchange) -> Job:
    loss = ClipLoss(ring)
    scale = torch.tensor(10.0)
    job = Job(
        lambda step: normalize(random_view((2, *new_shape(step, 64, 128))), dim=2),
        ours=lambda features: loss(*features, scale),
        rival=lambda features: plain.clip_loss(features[0], features[1], scale),
    )
    return with_backward(job, ring)


def _attention(method: Literal["auto", "ring"], ring: Exchange) -> Job:
    def rival(qkv: Tensor) -> Tensor:
        by_token = qkv[1:].movedim(3, 0)
        gathered = plain.all_gather_with_grad(by_token.flatten(1).contiguous())
        key, value = gathered.unflatten(1, by_token.shape[1:]).movedim(0, 3)
        return scaled_dot_product_attention(qkv[0], key, value)

    job = Job(
        lambda step: random_view((3, 1, 4, *new_shape(step, 64, 32))),
        ours=lambda qkv: ring_attention(qkv[0], qkv[1], qkv[2], ring, shapes="same", method=method),
        rival=rival,
    )
    return with_backward(job, ring)


JOBS: Jobs = {
    "`shift`, new shapes": _shift,
    '`shift(shapes="discover")`, varying lengths': _shift_any_length,
    "`all_gather`, varying lengths": _gather_any_length,
    "`all_to_all` for experts, new shapes": _experts,
    "`halo_exchange`, new shapes, backward": _halo,
    "`ClipLoss`, new shapes, backward": _clip,
    "`ring_attention`, new shapes, backward": partial(_attention, "auto"),
    'the same with `method="ring"`': partial(_attention, "ring"),
}
