"""Counts what a rank is using, as seen by the kernel. This works with or without the library."""

from __future__ import annotations

import os
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from .processes import open_descriptors

_DATA_SEGMENTS_OFFSET = 156  # The offset of tcpi_data_segs_out in Linux's struct tcp_info.


class Resources(NamedTuple):
    """A snapshot of one rank's resources.

    Args:
        store_connections: The open client connections to the TCPStore at ``MASTER_PORT``.
        store_requests: The TCP segments with data sent over those connections. This is usually one
            per request. Connections that were already closed aren't included.
        open_files: The open file descriptors, other than the standard streams.
        threads: All threads, including the C++ ones.
    """

    store_connections: int
    store_requests: int
    open_files: int
    threads: int

    def since(self, earlier: Resources) -> Resources:
        """Return how much each count has grown since an earlier snapshot."""
        return Resources(*(now - before for now, before in zip(self, earlier, strict=True)))


def count_resources() -> Resources:
    """Count the connections, store requests, files and threads that this rank is using.

    The counts include inherited files. To exclude them, subtract a snapshot taken at startup.
    """
    descriptors = open_descriptors()
    # The keys are local ports, because duplicated descriptors share one connection.
    requests = dict(filter(None, map(_inspect_store_connection, descriptors)))
    return Resources(
        store_connections=len(requests),
        store_requests=sum(requests.values()),
        open_files=len(descriptors),
        threads=len(list(Path("/proc/self/task").iterdir())),
    )


def _inspect_store_connection(descriptor: int) -> tuple[int, int] | None:
    """Return the local port and the number of requests, if this is a connection to the store."""
    with suppress(OSError):  # It may not be a connected socket, or may have just been closed.
        connection = socket.socket(fileno=descriptor)
        try:
            if connection.family not in (socket.AF_INET, socket.AF_INET6):
                return None
            if connection.getpeername()[1] != int(os.environ["MASTER_PORT"]):
                return None
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            (requests,) = struct.unpack_from("I", info, _DATA_SEGMENTS_OFFSET)
            return connection.getsockname()[1], requests
        finally:
            connection.detach()  # We only borrowed the descriptor.
    return None
