"""A test mode that makes 3 to 5 ranks use the same code paths as a large job.

Set ``LARGE_JOB=1`` for pytest, ``make faults`` or ``make programs``. It lowers the thresholds in
this process and its forks. ``docs/maintaining.md`` explains each threshold.
"""

from __future__ import annotations

import os
from types import ModuleType

from collectives._engine import endpoint
from collectives._network.transports import device, host
from collectives._operations import algorithms, host_values
from collectives._protocol import transport
from collectives._runtime import store
from collectives._utils import reporting
from collectives.nn import losses

IS_ACTIVE = os.environ.get("LARGE_JOB") == "1"

LOWERED: list[tuple[ModuleType, str, int]] = [
    (reporting, "MAX_WARNING_RANKS", 1),
    (algorithms, "MAX_DIRECT_RANKS", 1),
    (host_values, "MAX_ONE_ROUND_RANKS", 1),
    (host, "MAX_FULL_MESH_SIZE", 1),
    (losses, "_MAX_RANKS_TO_GATHER_SUMS", 1),
    (transport, "_EAGER_BUDGET_BYTES", 256 << 10),  # Same eager limit on 4 ranks as on 1,024.
    (device, "MAX_BATCH_SIZE", 4),
    (store, "_POLLS_PER_SECOND", 40),  # 4 ranks poll as slowly as 400 normally would.
    (endpoint, "_MAX_CACHED_TRANSFERS", 128),
]


def apply_if_active() -> None:
    """Lower the thresholds if ``LARGE_JOB=1``. Call this before the first exchange."""
    if IS_ACTIVE:
        for module, name, value in LOWERED:
            setattr(module, name, value)
