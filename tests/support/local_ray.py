"""Starts Ray for the Ray Train and Ray Tune tests, without letting it reach beyond this machine.

At startup, Ray asks the cloud providers' metadata addresses which cloud it's in, even with usage
statistics turned off. It skips that if it finds a cluster configuration in the home directory, so
we give it an empty one. In case a later version makes other requests, we also run it in a network
namespace that only has a loopback interface, and fail the test if it tries to reach an outside
IPv4 address.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

# PyTorch's store looks up its clients' names. With an empty resolv.conf, that stays on loopback.
_SETUP = 'PATH="$PATH:/usr/sbin:/sbin" ip link set lo up && mount --bind /dev/null /etc/resolv.conf'
# With a user namespace, this doesn't need root.
_UNSHARE = ("unshare", "--map-root-user", "--net", "--mount")
_ISOLATED = (*_UNSHARE, "sh", "-c", f'{_SETUP} && exec "$@"', "sh")


def missing_requirement() -> str | None:
    """Return the reason this machine can't isolate Ray, or ``None`` if it can."""
    needs = "Ray only runs in a network namespace, which needs"
    if sys.platform != "linux":
        return f"{needs} Linux"
    try:
        subprocess.run([*_ISOLATED, "true"], capture_output=True, text=True, timeout=60, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        return f"{needs} unshare, ip and user namespaces ({getattr(error, 'stderr', error)})"
    return None


def isolate(command: Sequence[str], home: Path) -> tuple[list[str], dict[str, object]]:
    """Return the command and environment variables for a script that calls :func:`local_ray`."""
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    variables = {
        "HOME": home,
        "RAY_AUTH_MODE": "disabled",
        "RAY_USAGE_STATS_ENABLED": 0,
        # Use the loopback address, rather than looking for the route to a public DNS server.
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": 0,
    }
    return [*_ISOLATED, *command], variables


@contextmanager
def local_ray(cpus: int) -> Iterator[None]:
    """Run Ray on this machine. ``cpus`` may exceed the actual number of cores."""
    _, *routes = Path("/proc/net/route").read_text().splitlines()
    assert not routes, "this process can reach other machines, so launch it with isolate()"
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
    assert _count_unroutable() == 0, "Ray tried to contact an address outside this machine"


def _count_unroutable() -> int:
    """Return how often a process in this namespace used an IPv4 address that has no route."""
    names, values = Path("/proc/net/snmp").read_text().splitlines()[:2]
    return int(values.split()[names.split().index("OutNoRoutes")])
