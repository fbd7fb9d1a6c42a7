"""Jobs whose shapes repeat, but aren't given to either side. This is what our defaults assume."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from collectives import Exchange

from ...baselines import plain
from .job import Job, Jobs, always, named_weights, on_source, with_backward


def _all_gather(ring: Exchange) -> Job:
    job = Job(always(torch.randn(256, 64)), ring.all_gather, plain.all_gather_any_length_with_grad)
    return with_backward(job, ring)


def _broadcast(ring: Exchange) -> Job:
    def rival(x: Tensor) -> Tensor:
        shape = torch.tensor(x.shape)
        dist.broadcast(shape, 0)
        result = x.clone() if ring.rank == 0 else x.new_empty(shape.tolist())
        dist.broadcast(result, 0)
        return result

    return Job(always(torch.randn(4, 64)), lambda x: ring.broadcast(on_source(x), 0), rival)


def _broadcast_state_dict(ring: Exchange) -> Job:
    def rival(state: dict[str, Tensor]) -> object:
        objects: list[Any] = [None]
        if ring.rank == 0:
            objects = [{key: tuple(x.shape) for key, x in state.items()}]
        dist.broadcast_object_list(objects, 0)
        (shapes,) = objects
        return plain.broadcast_dict(on_source(state), shapes)

    return Job(always(named_weights(300)), lambda state: ring.broadcast(on_source(state), 0), rival)


JOBS: Jobs = {
    "`all_gather`, 64 KiB, discovered, backward": _all_gather,
    "`broadcast`, 1 KiB, discovered": _broadcast,
    "`broadcast`, 300 tensors, discovered": _broadcast_state_dict,
}
