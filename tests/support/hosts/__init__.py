"""Several nodes on one Linux machine, with a network that can be slow or broken. ::

    with Cluster(4, delay_ms=50) as cluster:
        job = cluster.ranks(program)  # A function, or arguments for Python.
        assert job.wait_for("READY", count=4)
        cluster.power_off(2)
        print(job.wait(timeout=30), job.output(1))

Each host has its own network stack, hostname and ``/etc/hosts``, so the library treats its ranks as
remote. This needs root, iproute2 and nftables. Nothing outside the cluster's own namespaces is
changed, and they have no route to any other network. Tests belong in ``tests/hosts``, with the
marker ``hosts``. ``python -m tests.support.hosts --help`` shows how to run a script instead.

- A function runs in forks of the caller, so a rank starts in milliseconds. The caller must not have
  started threads, process groups or CUDA. A fork keeps the caller's warning filters, and exits as
  an interpreter does. It reports through its output, its exit code and ``cluster.directory``.
- A rank can also return values with ``record``, and ``count_resources`` measures what it's using.
- ``LocalHost`` runs a single-node job without root. ``tests/scale`` uses both for large jobs.
- All nodes share one clock, kernel and file system, so ``time.monotonic()`` is comparable.
- Delayed links have an MTU of 64,000, so measure loss without a delay. Their copying dominates
  messages of many MiB.
- The CUDA emulator works across the nodes if every rank of the job uses its own device index. Its
  NCCL does not use this network, but the envelopes and the store do.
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
