"""Connects to the store that a job's processes use to find each other."""

from __future__ import annotations

import os
import sys
import tempfile
from datetime import timedelta

import torch
import torch.distributed as dist

# These names are public, although they are missing from __all__.
from torch.distributed import FileStore, PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

from ..errors import ContextError
from .launch import Launch, address_of


def hosts_store(launch: Launch) -> bool:
    """Return whether this process hosts the store. Rank 0 does, unless torchrun is hosting it."""
    return launch.rank == 0 and not torchrun_hosts_store()


def torchrun_hosts_store() -> bool:
    """Return whether torchrun hosts the store, in which case it outlives rank 0."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def find_tcp_store(store: Store | None) -> TCPStore | None:
    """Return the ``TCPStore`` behind a store's prefixes, or None for any other kind of store."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return store if isinstance(store, TCPStore) else None


def single_process_store() -> Store:
    """Return a store for a single-process job, without opening a port."""
    if hasattr(dist, "HashStore"):
        store: Store = dist.HashStore()
        return store
    # HashStore isn't available on Windows. A FileStore deletes its file when it's destroyed.
    descriptor, path = tempfile.mkstemp(prefix="torch-collectives-")
    os.close(descriptor)
    return FileStore(path, 1)


def connect_store(launch: Launch, timeout: float) -> Store:
    """Start or connect to the store at the launcher's address. ``timeout`` is in seconds.

    Raises:
        ContextError: If the address is unknown, the port is in use, or the server doesn't respond.
    """
    host, port = address_of(launch)
    is_master = hosts_store(launch)
    try:
        return TCPStore(
            "localhost" if is_master else host,
            port,
            is_master=is_master,
            timeout=timedelta(seconds=timeout),
            wait_for_workers=False,
            multi_tenant=True,  # Reuse a server that this process is already running.
            # Before torch 2.16, Windows builds have no libuv. Since then, turning it off warns.
            use_libuv=sys.platform != "win32" or torch.__version__ >= "2.16",
        )
    except RuntimeError as error:
        expected = "a free port" if is_master else "rank 0's store"
        raise ContextError(
            f"expected {expected} at {host}:{port} (MASTER_ADDR, MASTER_PORT), got: {error}. Unset"
            " or change --master-port and MASTER_PORT, and check rank 0's logs."
        ) from error
