"""Direct messages over gloo, for the baselines. On few ranks, they beat gloo's collectives."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import torch.distributed as dist
from torch import Tensor


def post(
    *, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor], tag: int = 0
) -> list[dist.Work]:
    """Post messages, which are given by the rank of the peer.

    The receives come first, because gloo sends a message only after its receiver has asked for it.
    """
    group = dist.group.WORLD
    assert group is not None
    works = [group.recv([x], src, tag) for src, x in receives.items()]
    return works + [group.send([x], dst, tag) for dst, x in sends.items()]


def wait_for(works: Iterable[dist.Work]) -> None:
    """Wait until all messages are complete."""
    for work in works:
        work.wait()


def peers() -> list[int]:
    """Return the other ranks."""
    own_rank = dist.get_rank()
    return [rank for rank in range(dist.get_world_size()) if rank != own_rank]


def all_gather(x: Tensor, lengths: Sequence[int] | None = None, tag: int = 0) -> Tensor:
    """Concatenate the tensors of all ranks. Their lengths are equal by default."""
    lengths = lengths or [len(x)] * dist.get_world_size()
    result = x.new_empty(sum(lengths), *x.shape[1:])
    parts = result.split_with_sizes(lengths)
    receives = {peer: parts[peer] for peer in peers()}
    works = post(sends=dict.fromkeys(receives, x), receives=receives, tag=tag)
    parts[dist.get_rank()].copy_(x)
    wait_for(works)
    return result


def reduce_scatter(x: Tensor) -> Tensor:
    """Return this rank's rows of the sum over all ranks."""
    parts = x.chunk(dist.get_world_size())
    total = parts[dist.get_rank()]
    receives = {peer: total.new_empty(total.shape) for peer in peers()}
    wait_for(post(sends={peer: parts[peer] for peer in receives}, receives=receives))
    for received in receives.values():
        total = received.add_(total)
    return total
