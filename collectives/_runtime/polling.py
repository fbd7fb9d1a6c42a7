"""Paces the loops that wait for another rank by polling the store or a connection."""

from __future__ import annotations

import time
from collections.abc import Iterator

_POLLS_PER_SECOND = 4000  # Target limit on the total polling load, across all ranks.
_POLL_INTERVAL = 0.05  # Maximum interval in a small group, in seconds.
_MAX_POLL_INTERVAL = 0.75  # Maximum interval in any group, in seconds.


def poll_intervals(num_pollers: int) -> Iterator[float]:
    """Yield exponentially growing poll intervals. The cap rises with the number of pollers.

    This limits the load on the store. For example, with 1,000 ranks polling, the interval starts at
    10 ms and grows to 250 ms.
    """
    longest = max(_POLL_INTERVAL, num_pollers / _POLLS_PER_SECOND)
    longest = min(longest, _MAX_POLL_INTERVAL)
    interval = longest / 25
    while True:
        yield interval
        interval = min(1.5 * interval, longest)


def poll_until(deadline: float, interval: float) -> Iterator[None]:
    """Run a ``for`` loop's body every ``interval`` seconds, up to a ``time.monotonic()`` deadline.

    This is for short waits where it isn't an error to give up.
    """
    while time.monotonic() < deadline:
        yield
        time.sleep(interval)
