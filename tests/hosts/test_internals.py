"""Tests that inspect or patch private modules on emulated nodes."""

from __future__ import annotations

import os
import time
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._network.transports import gloo
from collectives._network.transports.address import default_address
from tests.support.hosts import Cluster


@pytest.mark.hosts
@pytest.mark.slow
def test_last_envelope_survives_the_exit_of_its_sender() -> None:
    """Rank 0 exits once it has the envelope of rank 1, which must announce no buffer after that."""

    def program() -> None:
        torch.distributed.init_process_group("gloo")
        chain = Exchange(Ring(2, periodic=False), RawDDPAdapter())
        chain.shift(torch.ones(1))
        post_receives = gloo.Channel.post_receives

        def post_late(channel: gloo.Channel) -> None:
            time.sleep(0.3 * chain.rank)
            post_receives(channel)

        length = 24_000  # This fits into the envelope.
        with mock.patch.object(gloo.Channel, "post_receives", post_late):
            received = chain.shift(torch.ones(length))
        assert received.sum() == chain.rank * length
        os._exit(0)

    with Cluster(2) as cluster:
        cluster.run(0, "sysctl", "net.ipv4.tcp_wmem=4096 4194304 4194304")
        # The limit of set_bandwidth would let the whole envelope through at once.
        limit = "tc qdisc replace dev eth0 root tbf rate 1mbit burst 4k limit 6k"
        cluster.run(0, *limit.split())
        cluster.ranks(program).check()


TIMEOUT = 30


def init_process_group(backend: str, init_method: str = "env://") -> torch.device:
    """Create the default group as a script would, and check that it works without the library."""
    rank = int(os.environ["RANK"])
    device = torch.device("cpu")
    if "nccl" in backend:
        device = torch.device("cuda", rank)
        torch.cuda.set_device(device)
    dist.init_process_group(
        backend,
        init_method,
        rank=rank,
        world_size=int(os.environ["WORLD_SIZE"]),
        timeout=timedelta(seconds=TIMEOUT),
        device_id=device if device.type == "cuda" else None,
    )
    dist.all_reduce(torch.ones(1, device=device))
    return device


def check_shift(exchange: Exchange) -> None:
    x = torch.full((2,), float(exchange.rank), device=exchange.device)
    assert exchange.shift(x).tolist() == [(exchange.rank - 1) % exchange.size] * 2


@pytest.mark.hosts
@pytest.mark.slow
def test_cpu_job_keeps_an_interface_that_has_only_a_link_local_address() -> None:
    with Cluster(2, interfaces=2) as cluster:
        for node in range(cluster.size):
            # Plain gloo needs the same interface index on all nodes, but not the same name.
            name = f"local{node}"
            cluster.run(node, "ip", "link", "add", name, "index", "50", "type", "bridge")
            cluster.run(node, "ip", "link", "set", "eth1", "master", name)
            cluster.run(node, "ip", "link", "set", name, "addrgenmode", "none")
            cluster.run(node, *f"ip address add fe80::{node + 1}/64 dev {name} nodad".split())
            cluster.run(node, "ip", "link", "set", name, "up")

        def program() -> None:
            os.environ["GLOO_SOCKET_IFNAME"] = f"local{os.environ['RANK']}"
            while default_address() is None:  # The kernel starts a bridge with a delay.
                time.sleep(0.05)
            adapter = RawDDPAdapter(device=init_process_group("gloo"))
            check_shift(Exchange(Ring, adapter, timeout=TIMEOUT))

        output = cluster.ranks(program).check()
        assert "doesn't name an interface" not in output
