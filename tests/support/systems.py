"""Pytest plugin and markers for tests that can't run on macOS or Windows.

Tests with the ``ranks`` marker are skipped on Windows automatically, so they don't need these
markers.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import NoReturn

import pytest
import torch

IS_WINDOWS = os.name == "nt"
HAS_LIBUV = not IS_WINDOWS or torch.__version__ >= "2.16"  # torchrun needs it to start.
_TESTS = Path(__file__).parents[1]
# These tests refer to signals that Windows doesn't have, so they can't even be imported there.
_POSIX_ONLY = ["adapters/test_preemption.py", "faults/test_faults.py", "hosts", "slurm"]

needs_fork = pytest.mark.skipif(IS_WINDOWS, reason="Windows doesn't support fork.")


def needs_posix(feature: str) -> pytest.MarkDecorator:
    """Skip a test on Windows, giving the missing ``feature`` as the reason."""
    return pytest.mark.skipif(IS_WINDOWS, reason=f"Windows doesn't have {feature}.")


def needs_linux(feature: str) -> pytest.MarkDecorator:
    """Skip a test on macOS and Windows, giving the missing ``feature`` as the reason."""
    return pytest.mark.skipif(sys.platform != "linux", reason=f"Only Linux has {feature}.")


needs_hash_store = needs_posix("torch's HashStore")


def has_gil() -> bool:
    """Return whether the GIL is enabled. On free-threaded Python, any import may enable it."""
    return bool(getattr(sys, "_is_gil_enabled", lambda: True)())


class _PosixModule(pytest.Module):
    """A module that is reported as skipped without being imported."""

    def collect(self) -> NoReturn:
        pytest.skip(f"{self.nodeid} needs fork and POSIX signals, which Windows doesn't have.")


def pytest_pycollect_makemodule(
    module_path: Path, parent: pytest.Collector
) -> pytest.Module | None:
    if IS_WINDOWS and any(module_path.is_relative_to(_TESTS / path) for path in _POSIX_ONLY):
        return _PosixModule.from_parent(parent, path=module_path)
    return None
