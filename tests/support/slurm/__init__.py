"""A real SLURM with a login node and two compute nodes, on one Linux machine. ::

    with Cluster() as cluster:
        cluster.write("train.py", code)
        output = cluster.submit(batch_script).check()

The distribution's slurmctld, slurmd and munge run in private namespaces. They are unpacked into
``build/slurm``, and not installed. Each node has its own network stack and hostname. Jobs belong to
``nobody``, and use this interpreter and this checkout. No process outlives the cluster's owner.
Tests belong in ``tests/slurm``, with the marker ``slurm``.

- The GPUs are dummy files, which SLURM only counts. The jobs compute on CPUs.
- There are no cgroups. ``only_tasks.c`` imitates which processes they would signal. But if torchrun
  is killed, SLURM loses track of its ranks.
- There is no accounting, memory limit, CPU binding, network file system or DNS.
- SLURM checks time limits and ``--signal`` only every 30 s.
- The jobs cannot write bytecode, so they start slowly under ``PYTHONDONTWRITEBYTECODE``.
"""

from .cluster import Cluster, Job

__all__ = ["Cluster", "Job"]
