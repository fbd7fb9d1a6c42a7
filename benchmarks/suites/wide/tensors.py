"""Jobs that send one tensor with the same shape in every step."""

from __future__ import annotations

from functools import partial

import torch

from collectives import Exchange

from ...baselines import messages, plain
from .job import Job, Jobs, always, images, on_source


def _shift_images(ring: Exchange) -> Job:
    return Job(always(images(torch.contiguous_format)), ring.shift, plain.shift)


def _shift_channels_last(ring: Exchange) -> Job:
    rival = partial(plain.in_channels_last, plain.shift)
    return Job(always(images(torch.channels_last)), ring.shift, rival)


def _gather_images(ring: Exchange) -> Job:
    return Job(always(images(torch.contiguous_format)), ring.all_gather, messages.all_gather)


def _gather_channels_last(ring: Exchange) -> Job:
    rival = partial(plain.in_channels_last, messages.all_gather)
    return Job(always(images(torch.channels_last)), ring.all_gather, rival)


def _broadcast_seed(ring: Exchange) -> Job:
    seed = torch.randint(2**62, (1,))
    return Job(always(seed), lambda x: ring.broadcast(on_source(x), 0), plain.broadcast)


def _scatter(ring: Exchange) -> Job:
    return Job(
        always(torch.randn(128, 128)), lambda x: ring.scatter(on_source(x), 0), plain.scatter
    )


JOBS: Jobs = {
    "`shift`, 4 MiB": _shift_images,
    "`shift`, 4 MiB, channels-last": _shift_channels_last,
    "`all_gather`, 4 MiB": _gather_images,
    "`all_gather`, 4 MiB, channels-last": _gather_channels_last,
    "`broadcast`, 8 B": _broadcast_seed,
    "`scatter`, 64 KiB": _scatter,
}
