"""A test mode that makes 3 to 5 ranks use the same code paths as a large job.

Set ``LARGE_JOB=1`` for pytest, ``make faults`` or ``make programs``. It lowers the thresholds in
this process and its forks, but not in scripts that a test launches. Don't set it for ``make test``,
because the tests that count messages or connections assume the defaults. ``make test-scale``
doesn't lower anything.
"""

from __future__ import annotations

import os
from types import ModuleType

from collectives._cli import reachability
from collectives._engine import endpoint
from collectives._network import deadlock_detector, progress, status_probe
from collectives._network.transports import device, host
from collectives._operations import algorithms, host_values
from collectives._protocol import description, transport
from collectives._runtime import polling
from collectives._utils import reporting
from collectives.nn import losses

IS_ACTIVE = os.environ.get("LARGE_JOB") == "1"

# Each comment gives the default and what changes above it. The last item is the lowered value.
LOWERED: list[tuple[ModuleType, str, int]] = [
    # Only 4 ranks log a warning about the same problem. At startup, rank 0 always does as well.
    (reporting, "MAX_WARNING_RANKS", 1),
    # Above 8 ranks, small CPU sums take a logarithmic number of rounds instead of sending between
    # every pair of ranks, and CPU collectives don't pack their leaves before summing them.
    (algorithms, "MAX_DIRECT_RANKS", 1),
    # Above 8 ranks, sizes, descriptions and Python values take a logarithmic number of rounds
    # instead of one, and never carry tensors.
    (host_values, "MAX_ONE_ROUND_RANKS", 1),
    # Above 32 ranks in the job, pairs connect on first use, and groups normally don't open an extra
    # store connection (see docs/howto/large_jobs.md). Only a few ranks list a mismatch's calls.
    (host, "MAX_FULL_MESH_SIZE", 1),
    # Above 32 ranks, ClipLoss all-reduces its column sums instead of gathering them.
    (losses, "_MAX_RANKS_TO_GATHER_SUMS", 1),
    # The 64 MiB budget is used up at 128 ranks. Above that, the eager limit shrinks, e.g. to 32 KiB
    # on 1,024 ranks. The lowered value gives 4 ranks that same limit.
    (transport, "_EAGER_BUDGET_BYTES", 256 << 10),
    # Above 256 messages (e.g. 128 to and from one peer), NCCL gets an exchange in multiple batches.
    (device, "MAX_BATCH_SIZE", 4),
    # 200 ranks reach the limit of 4,000. Above that, ranks poll the store less often, down to once
    # every 0.75 s. The lowered value makes 4 ranks poll as slowly as 400 normally would.
    (polling, "_POLLS_PER_SECOND", 40),
    # Above 16,384 sends and receives, the oldest prepared calls are dropped from the cache.
    (endpoint, "_MAX_CACHED_TRANSFERS", 128),
]

# These only cap the size of a message or the cost of a diagnosis, so we leave them alone.
UNCHANGED: list[tuple[ModuleType, str]] = [
    # Above 4 ranks, error messages abbreviate lists of ranks.
    (description, "_MAX_LISTED_RANKS"),
    # Above 8 ranks, a deadlock report only shows the first calls in the cycle.
    (deadlock_detector, "_MAX_LISTED"),
    # Above 8 peers, a deadlock involving a GPU stream may only be reported at the timeout.
    (progress, "_MAX_BLOCKED_PEERS"),
    (deadlock_detector, "_MAX_PENDING_SENDERS"),
    # Above 32 peers, the doctor tests a sample of each rank's connections.
    (reachability, "_MAX_PEERS"),
    # A few hundred peers reach the limit of 0.5% of a core. Above that, connections are checked for
    # messages less often, down to four times per second.
    (status_probe, "_MAX_CPU_SHARE"),
    # A cycle of more than 64 waiting ranks is only reported at the timeout.
    (deadlock_detector, "_MAX_HOPS"),
    # Above 1,000 characters, ranks compare a checksum of the topology instead of its repr.
    (endpoint, "_MAX_TOPOLOGY_TEXT"),
]


def apply_if_active() -> None:
    """Lower the thresholds if ``LARGE_JOB=1``. Call this before the first exchange."""
    if IS_ACTIVE:
        for module, name, value in LOWERED:
            setattr(module, name, value)
