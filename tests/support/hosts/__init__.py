"""Emulates multiple nodes on one Linux machine, with a network you can slow down or break. ::

    with Cluster(4, delay_ms=50) as cluster:
        job = cluster.ranks(program)  # A function, or arguments for Python.
        assert job.wait_for("READY", count=4)
        cluster.power_off(2)
        print(job.wait(timeout=30), job.output(1))

Each node has its own network stack, hostname and ``/etc/hosts``, so the library treats ranks on
other nodes as remote. This requires root, iproute2 and nftables. Nothing changes outside the
cluster's own namespaces, and they have no route to any other network. Put tests in ``tests/hosts``
and give them the ``hosts`` marker. To run a script instead, see
``python -m tests.support.hosts --help``.

The network can have latency, packet loss, partitions, power failures and firewalls. The tests that
aren't marked as slow run before every merge, and have a budget of 90 s in total.

- Functions run in forks of the calling process, so a rank starts in milliseconds. The caller must
  not have started any threads, process groups or CUDA. Each fork inherits the caller's warning
  filters and exits like a normal interpreter. It can report results through its output, its exit
  code and files in ``cluster.directory``.
- A rank can also return values with ``record``, and ``count_resources`` measures what it's using.
- ``LocalHost`` runs a single-node job without root. The large jobs in ``tests/scale`` use both
  ``LocalHost`` and ``Cluster``.
- All nodes share one clock, kernel and file system, so ``time.monotonic()`` is comparable.
- Delayed links have an MTU of 64,000, so test packet loss without a delay. For messages of many
  MiB, the time these links spend copying data dominates.
- The CUDA emulator works across nodes as long as every rank in the job uses a different device
  index. The emulated NCCL bypasses this network, but envelopes and store traffic go over it.
"""

from .cluster import MASTER_PORT, Cluster, LocalHost
from .namespaces import missing_requirement
from .processes import Job, record
from .resources import Resources, count_resources

__all__ = [
    "MASTER_PORT",
    "Cluster",
    "Job",
    "LocalHost",
    "Resources",
    "count_resources",
    "missing_requirement",
    "record",
]
