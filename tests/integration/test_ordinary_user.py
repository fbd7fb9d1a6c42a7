"""The pre-merge run as an unprivileged user is only meaningful if its restrictions take effect."""

from __future__ import annotations

import subprocess
import sys

from tests.support.docs import ROOT
from tests.support.systems import needs_linux

CHECKS = """
import ctypes, errno, importlib.util, os, resource, sys

assert os.geteuid() != 0
assert resource.getrlimit(resource.RLIMIT_NOFILE) == (1024, 1024)
assert " " in os.path.realpath(importlib.util.find_spec("collectives").origin)
assert os.stat("README.md").st_uid == os.geteuid()
assert os.access(sys.executable, os.X_OK)
assert ctypes.CDLL(None, use_errno=True).process_vm_readv(os.getpid(), *[None] * 5) == -1
assert ctypes.get_errno() == errno.EPERM
sys.exit(7)
"""


@needs_linux("seccomp")
def test_command_runs_under_the_conditions_and_returns_its_exit_code() -> None:
    command = [sys.executable, "-m", "tests.support.ordinary_user", sys.executable, "-c", CHECKS]
    assert subprocess.run(command, cwd=ROOT, timeout=120, check=False).returncode == 7
