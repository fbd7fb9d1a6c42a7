"""Fixtures for the tests of the transports."""

from __future__ import annotations

import ctypes
import os
import tempfile

import pytest

from collectives._network.transports import intra_node


@pytest.fixture
def readable_own_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ranks that are threads read each other's tensors, even without ``process_vm_readv``.

    Ubuntu's ptrace rule lets a process read its own memory, but a seccomp filter may not.
    """
    # An empty read asks only the kernel, so a fault in the library cannot select the substitute.
    if ctypes.CDLL(None).process_vm_readv(os.getpid(), None, None, None, None, None) != 0:
        monkeypatch.setattr(intra_node, "read_remote", read_own_memory)


def read_own_memory(pid: int, remote: int, local: int, size: int) -> None:
    """Copy through a file, so that a bad address raises ``EFAULT`` instead of crashing."""
    assert pid == os.getpid()
    memory = ctypes.c_char * size
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(memory.from_address(remote))
        file.seek(0)
        file.readinto(memory.from_address(local))
