"""Limits what the library adds to each rank: store traffic, open files, threads and host peers."""

from __future__ import annotations

import math
from functools import partial

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, gather_samples
from collectives._network.transports.host import HostTransport
from tests.support.hosts import Resources, count_resources, record
from tests.support.large_jobs import init_process_group, large_job, on_cpus, on_gpus

pytestmark = pytest.mark.scale

STEADY_STEPS = 10
# What one process group may add to a rank, at any world size.
MAX_THREADS = 8
MAX_FILES = 40
MAX_STORE_REQUESTS = 100


def count_between_barriers(device: torch.device) -> Resources:
    """Count while no rank is exchanging. Rank 0's count includes every rank's store connections."""
    dist.all_reduce(token := torch.zeros(1, device=device))
    token.item()
    resources = count_resources()
    dist.all_reduce(token)
    token.item()
    return resources


def host_peers(exchange: Exchange) -> list[int]:
    transport = exchange._endpoint.communicator.connection.host_transport
    assert isinstance(transport, HostTransport)
    return sorted(transport.links.peers)


def step(ring: Exchange) -> None:
    x = torch.ones(4, device=ring.device, requires_grad=True)
    from_left, from_right = ring.exchange(to_left=x, to_right=x)
    ring.join((from_left + from_right).sum()).backward()


def measure(backend: str) -> None:
    device = init_process_group(backend)
    second_group = dist.new_group()
    # This starts autograd's threads, which aren't ours.
    torch.ones(1, device=device, requires_grad=True).sum().backward()
    plain = count_between_barriers(device)

    ring = Exchange(Ring, RawDDPAdapter(device=device))
    step(ring)
    one_group = count_between_barriers(device)
    record(first_group=one_group.since(plain), peers_of_ring=host_peers(ring))

    second_ring = Exchange(Ring, RawDDPAdapter(group=second_group, device=device))
    step(second_ring)
    record(second_group=count_between_barriers(device).since(one_group))

    steps = []
    for _ in range(STEADY_STEPS):
        before = count_resources()
        step(ring)
        steps.append(count_resources().since(before))
    record(steps=steps)

    if backend == "nccl":
        x = torch.tensor([ring.rank], device=device)
        ring.all_reduce(ring.all_gather(x))
        gather_samples([x], ring, ids=[ring.rank])
        gather_samples([x], ring, ids=[ring.rank], dst=1)
        record(peers_of_collectives=host_peers(ring))
    count_between_barriers(device)
    dist.destroy_process_group()


@pytest.mark.parametrize(("world_size", "backend"), [*on_cpus(8, 33, 65), *on_gpus(8, 33)])
def test_cost_per_rank(world_size: int, backend: str) -> None:
    with large_job(partial(measure, backend), world_size) as job:
        job.check()
        ranks = job.records()

    for group in ("first_group", "second_group"):
        added: list[Resources] = [rank[group] for rank in ranks]
        print(group, *added, sep="\n")
        assert max(counts.threads for counts in added) <= MAX_THREADS
        assert max(counts.open_files for counts in added) <= MAX_FILES
        # A rank polls the store while it waits for slower ranks, which depends on the machine's
        # load. The lowest count shows what connecting costs without that.
        assert min(counts.store_requests for counts in added) <= MAX_STORE_REQUESTS
        if world_size > 32:
            assert {counts.store_connections for counts in added} == {0}

    for rank, records in enumerate(ranks):
        # A step that stalls on a busy machine may check the store from a helper thread.
        assert min(counts.store_requests for counts in records["steps"]) == 0
        assert min(counts.threads for counts in records["steps"]) <= 0
        if world_size > 32:
            neighbors = {(rank - 1) % world_size, (rank + 1) % world_size}
            assert set(records["peers_of_ring"]) == neighbors
        if world_size > 32 and backend == "nccl":
            rounds = math.ceil(math.log(world_size, 3))
            assert len(records["peers_of_collectives"]) <= 2 * rounds
