"""Runs a real SLURM cluster, with a login node and two compute nodes, on one Linux machine. ::

    with Cluster() as cluster:
        cluster.write("train.py", code)
        output = cluster.submit(batch_script).check()

The distribution's slurmctld, slurmd and munge run in private namespaces. They're unpacked into
``build/slurm`` rather than installed. Each node has its own network stack and hostname. Jobs run as
``nobody`` and use this interpreter and this checkout. All processes exit when the process that
created the cluster does. Put tests in ``tests/slurm`` and give them the ``slurm`` marker.

- The GPUs are dummy files that SLURM only counts. Jobs actually run on CPUs.
- There are no cgroups. ``only_tasks.c`` makes SLURM signal the same processes that it would with
  cgroups. However, if torchrun is killed, SLURM loses track of its ranks.
- There is no accounting, memory limit, CPU binding, network file system or DNS.
- SLURM only checks time limits and ``--signal`` every 30 s.
- Jobs can't write bytecode caches, so they start slowly if you use ``PYTHONDONTWRITEBYTECODE``.
"""

from .cluster import Cluster, Job

__all__ = ["Cluster", "Job"]
