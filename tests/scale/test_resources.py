"""Limits what the library adds to each rank: store traffic, open files, threads and host peers."""

from __future__ import annotations

import math
from functools import partial
from statistics import median

import pytest
import torch
import torch.distributed as dist
from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, gather_samples
from collectives._network.transports.host import HostTransport
from tests.support.hosts import Resources, count_resources, record
from tests.support.large_jobs import init_process_group, large_job, on_cpus, on_gpus

pytestmark = pytest.mark.scale

STEADY_STEPS = 10
# What one process group may add to a rank, at any world size.
MAX_THREADS = {"gloo": 8, "nccl": 12}  # This includes the threads of our private backends.
MAX_FILES = 40
MAX_DISTINCT_STORE_REQUESTS = 50  # For the median rank. Rank 0 coordinates, so it makes more.

STORE_METHODS = ("add", "check", "compare_set", "get", "multi_get", "multi_set", "set", "wait")


def track_store_requests() -> set[str]:
    """Return a set that collects this process's distinct store requests from now on.

    Polling a key counts only once, because the number of polls depends on the machine's load.
    """
    requests: set[str] = set()

    def track(name: str) -> None:
        method = getattr(Store, name)

        def tracked(store: Store, key: object, *arguments: object) -> object:
            requests.add(f"{name}({key})")
            return method(store, key, *arguments)

        setattr(Store, name, tracked)

    for name in STORE_METHODS:
        track(name)
    return requests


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

    requests = track_store_requests()
    ring = Exchange(Ring, RawDDPAdapter(device=device))
    step(ring)
    record(distinct_requests=len(requests))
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
        _ = ring.all_reduce(ring.all_gather(x))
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
        print(f"The most that the {group} adds to a rank:", Resources(*map(max, *added)))
        assert max(counts.threads for counts in added) <= MAX_THREADS[backend]
        assert max(counts.open_files for counts in added) <= MAX_FILES
        if world_size > 32:
            assert {counts.store_connections for counts in added} == {0}

    requests = [rank["distinct_requests"] for rank in ranks]
    print("Distinct store requests:", requests)
    assert median(requests) <= MAX_DISTINCT_STORE_REQUESTS

    max_peers = 2 * math.ceil(math.log(world_size, 3))  # Two for each round of dissemination.
    for records in ranks:
        # A step that stalls on a busy machine may check the store from a helper thread.
        assert min(counts.store_requests for counts in records["steps"]) == 0
        assert min(counts.threads for counts in records["steps"]) <= 0
        if world_size > 32:
            assert len(records["peers_of_ring"]) <= max_peers
        if world_size > 32 and backend == "nccl":
            assert len(records["peers_of_collectives"]) <= max_peers
