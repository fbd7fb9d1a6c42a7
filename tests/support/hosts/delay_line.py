"""Emulates link latency by creating two tap devices and copying Ethernet frames between them.

Usage: ``python delay_line.py HOST_END SWITCH_END``. Each line on standard input sets the delay, in
milliseconds, for frames leaving the node, and is acknowledged with a line on standard output. The
process exits when standard input is closed. We use this instead of netem, which isn't available in
every kernel.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress
from typing import NamedTuple

_TUNSETIFF = 0x400454CA
_IFF_TAP = 0x0002
_IFF_NO_PI = 0x1000
_MAX_FRAME_BYTES = 1 << 16


class Frame(NamedTuple):
    due: float
    data: bytes


def open_tap(name: str) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    request = struct.pack("16sH", name.encode(), _IFF_TAP | _IFF_NO_PI)
    fcntl.ioctl(descriptor, _TUNSETIFF, request)
    return descriptor


def deliver(descriptor: int, data: bytes) -> None:
    with suppress(OSError):  # The device is down.
        os.write(descriptor, data)


def main() -> None:
    control = sys.stdin.fileno()
    host = open_tap(sys.argv[1])
    switch = open_tap(sys.argv[2])
    with suppress(PermissionError):
        os.nice(-10)  # On a busy machine, waiting for a core would add to the delay.
    delay = 0.0
    in_flight: deque[Frame] = deque()
    while True:
        timeout = None
        if in_flight:
            timeout = max(0.0, in_flight[0].due - time.monotonic())
        readable, _, _ = select.select([control, host, switch], [], [], timeout)
        if control in readable:
            line = sys.stdin.readline()
            if not line:
                return
            delay = float(line) / 1000
            print("ok", flush=True)
        if host in readable:
            data = os.read(host, _MAX_FRAME_BYTES)
            in_flight.append(Frame(due=time.monotonic() + delay, data=data))
        if switch in readable:
            deliver(host, os.read(switch, _MAX_FRAME_BYTES))
        while in_flight and in_flight[0].due <= time.monotonic():
            deliver(switch, in_flight.popleft().data)


if __name__ == "__main__":
    main()
