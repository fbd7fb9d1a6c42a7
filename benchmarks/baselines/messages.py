"""Direct messages for the baselines. With only a few ranks, these beat gloo's collectives."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

Messages = Collection[tuple[int, Tensor]]  # (peer, contiguous tensor) pairs.

# From this size on, an all-reduce on more than two ranks has each rank sum just one chunk.
_MIN_CHUNKED_BYTES = 2**19


def post(*, sends: Messages = (), receives: Messages = (), tag: int = 0) -> list[dist.Work]:
    """Post messages on the default group and return their handles.

    Receives are posted first, because gloo doesn't send a message until the receiver is ready for
    it.
    """
    if any(x.is_cuda for _, x in sends):  # NCCL would deadlock unless the calls are batched.
        operations = [dist.P2POp(dist.irecv, x, src) for src, x in receives]
        operations += [dist.P2POp(dist.isend, x, dst) for dst, x in sends]
        return dist.batch_isend_irecv(operations)
    group = dist.group.WORLD  # Calling the group directly skips the checks in dist.irecv/isend.
    assert group is not None
    works = [group.recv([x], src, tag) for src, x in receives]
    return works + [group.send([x], dst, tag) for dst, x in sends]


def wait_for(works: Iterable[dist.Work]) -> None:
    """Wait until all messages are complete."""
    for work in works:
        work.wait()


def peers() -> list[int]:
    """Return the other ranks."""
    own_rank = dist.get_rank()
    return [rank for rank in range(dist.get_world_size()) if rank != own_rank]


def all_gather(x: Tensor, lengths: Sequence[int] | None = None, tag: int = 0) -> Tensor:
    """Concatenate the tensors from all ranks. Without ``lengths``, they must be equal-sized."""
    lengths = lengths or [len(x)] * dist.get_world_size()
    result = x.new_empty(sum(lengths), *x.shape[1:])
    chunks = result.split_with_sizes(lengths)
    receives = [(peer, chunks[peer]) for peer in peers()]
    works = post(sends=[(peer, x) for peer, _ in receives], receives=receives, tag=tag)
    chunks[dist.get_rank()].copy_(x)
    wait_for(works)
    return result


def reduce_scatter(x: Tensor, lengths: Sequence[int] | None = None) -> Tensor:
    """Sum ``x`` across all ranks and return this rank's chunk. By default, the chunks are equal."""
    chunks = x.chunk(dist.get_world_size()) if lengths is None else x.split_with_sizes(lengths)
    total = chunks[dist.get_rank()]
    receives = [(peer, total.new_empty(total.shape)) for peer in peers()]
    wait_for(post(sends=[(peer, chunks[peer]) for peer, _ in receives], receives=receives))
    for _, received in receives:
        total = received.add_(total)
    return total


def start_all_reduce(x: Tensor) -> Callable[[], Tensor]:
    """Start sending ``x`` to every rank, and return a function that waits for the sum."""
    receives = [(peer, torch.empty_like(x)) for peer in peers()]
    works = post(sends=[(peer, x) for peer, _ in receives], receives=receives)

    def wait() -> Tensor:
        wait_for(works)
        terms = [received for _, received in receives]
        total = terms[0]
        terms.insert(dist.get_rank(), x)  # Add in rank order, so that all ranks round the same way.
        torch.add(terms[0], terms[1], out=total)
        for term in terms[2:]:
            total.add_(term)
        return total

    return wait


def all_reduce(x: Tensor) -> Tensor:
    """Return the sum across ranks. A large tensor's length must be a multiple of the world size."""
    if x.nbytes >= _MIN_CHUNKED_BYTES and dist.get_world_size() > 2:
        return all_gather(reduce_scatter(x))
    return start_all_reduce(x)()
