"""Starts Ray for the Ray Train and Ray Tune tests."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["local_ray"]


@contextmanager
def local_ray(cpus: int) -> Iterator[None]:
    """Run Ray on this machine. ``cpus`` may exceed the actual number of cores."""
    import ray

    # Ray creates Unix sockets in this directory, so its path must be short.
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as short:
        memory = 100 * 2**20
        ray.init(
            num_cpus=cpus, include_dashboard=False, object_store_memory=memory, _temp_dir=short
        )
        try:
            yield
        finally:
            ray.shutdown()
