"""Jobs that send one tensor with the same shape in every step. Both sides are given that shape."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from collectives import Exchange, functional

from ...baselines import messages, plain
from ...baselines.direct import Map
from .job import Job, Jobs, always, images, with_backward


def _shift_images(ring: Exchange) -> Job:
    return Job(always(images(torch.contiguous_format)), ring.shift, plain.shift)


def _shift_channels_last(ring: Exchange) -> Job:
    rival = partial(plain.in_channels_last, plain.shift)
    return Job(always(images(torch.channels_last)), ring.shift, rival)


def _gather_images(ring: Exchange) -> Job:
    ours = partial(ring.all_gather, shapes="same")
    return Job(always(images(torch.contiguous_format)), ours, plain.all_gather)


def _gather_channels_last(ring: Exchange) -> Job:
    ours = partial(ring.all_gather, shapes="same")
    rival = partial(plain.in_channels_last, plain.all_gather)
    return Job(always(images(torch.channels_last)), ours, rival)


def _broadcast_seed(ring: Exchange) -> Job:
    seed = torch.randint(2**62, (1,))
    return Job(always(seed), lambda x: ring.broadcast(x, 0, shapes="same"), plain.broadcast)


def _scatter(ring: Exchange) -> Job:
    return Job(
        always(torch.randn(128, 128)), lambda x: ring.scatter(x, 0, shapes="same"), plain.scatter
    )


def _shift_with_backward(ring: Exchange) -> Job:
    return with_backward(Job(always(torch.randn(256)), ring.shift, plain.shift_with_grad), ring)


def _exchange(ring: Exchange) -> Job:
    return Job(
        always(torch.randn(256, 128, dtype=torch.bfloat16)),
        ours=lambda x: tuple(ring.exchange(to_left=x, to_right=x)),
        rival=plain.from_both_neighbors,
    )


def _permute(ring: Exchange) -> Job:
    pairs = [(rank, (rank + 1) % ring.size) for rank in range(ring.size)]
    return Job(always(torch.randn(128, 128)), lambda x: ring.permute(x, pairs), plain.shift)


def _ring_pass(ring: Exchange) -> Job:
    def rival(x: Tensor) -> Tensor:
        products = []
        block = x
        for _ in range(ring.size - 1):
            upcoming = torch.empty_like(x)
            works = plain.start_shift(block, upcoming)
            products.append(x @ block.T)
            messages.wait_for(works)
            block = upcoming
        return torch.cat([*products, x @ block.T])

    def ours(x: Tensor) -> Tensor:
        return torch.cat([x @ block.T for _, block in ring.ring_pass(x)])

    return Job(always(torch.randn(256, 256)), ours, rival)


def _gather(ring: Exchange) -> Job:
    return Job(
        always(torch.randn(128, 128)), lambda x: ring.gather(x, 0, shapes="same"), plain.gather
    )


def _reduce_large(ring: Exchange) -> Job:
    x = torch.randint(8, (2**21,), dtype=torch.bfloat16)  # These sums are exact in bf16.
    return Job(always(x), ring.all_reduce, plain.all_reduce)


def _reduce_async(ring: Exchange) -> Job:
    def ours(x: Tensor) -> object:
        pending = ring.all_reduce(x, async_op=True)
        product = x @ x.T
        return pending.wait(), product

    def rival(x: Tensor) -> object:
        wait = plain.start_all_reduce(x)
        product = x @ x.T
        return wait(), product

    return Job(always(torch.randn(256, 256)), ours, rival)


def _functional(ours: Map, rival: Map, rows: int, _ring: Exchange) -> Job:
    return with_backward(Job(always(torch.randn(rows, 64)), ours, rival))


JOBS: Jobs = {
    "`shift`, 1 KiB, backward": _shift_with_backward,
    "`exchange`, 64 KiB, bf16": _exchange,
    "`permute`, 64 KiB": _permute,
    "`ring_pass`, 256 KiB, with matmuls": _ring_pass,
    "`shift`, 4 MiB": _shift_images,
    "`shift`, 4 MiB, channels-last": _shift_channels_last,
    "`all_gather`, 4 MiB": _gather_images,
    "`all_gather`, 4 MiB, channels-last": _gather_channels_last,
    "`broadcast`, 8 B": _broadcast_seed,
    "`scatter`, 64 KiB": _scatter,
    "`gather`, 64 KiB": _gather,
    "`all_reduce`, 4 MiB, bf16": _reduce_large,
    "`all_reduce(async_op=True)`, 256 KiB": _reduce_async,
    "`functional.all_reduce`, 1 KiB, backward": partial(
        _functional, functional.all_reduce, plain.all_reduce_with_grad, 4
    ),
    "`functional.all_gather`, 64 KiB, backward": partial(
        _functional, partial(functional.all_gather, shapes="same"), plain.all_gather_with_grad, 256
    ),
    "`functional.reduce_scatter`, 1 MiB, backward": partial(
        _functional, functional.reduce_scatter, plain.reduce_scatter_with_grad, 4096
    ),
    "`functional.all_to_all`, 1 MiB, backward": partial(
        _functional, partial(functional.all_to_all, shapes="same"), plain.all_to_all_with_grad, 4096
    ),
}
