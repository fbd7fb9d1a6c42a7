"""Run a command under the restrictions that an ordinary Linux user would have.

The command runs without root, with ``process_vm_readv`` denied and with a limit of 1,024 file
descriptors. It runs in a temporary copy of this clone, at a path that contains a space. The copy
has symlinks to the clone's virtual environments.

Denying ``process_vm_readv`` is stricter than Ubuntu's ptrace policy. Root's files stay accessible,
since Python may be installed there.
"""

from __future__ import annotations

import argparse
import ctypes
import errno
import os
import platform
import resource
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

_ROOT = Path(__file__).parents[2]
_NOT_COPIED = (".git", ".venv*", ".*_cache", ".hypothesis", "__pycache__", "build", "_build")
_NOBODY = 65534
_DESCRIPTORS = 1024

# Constants from the Linux headers.
_PROCESS_VM_READV = {"x86_64": 310, "aarch64": 270}
_PR_SET_SECCOMP = 22
_PR_SET_NO_NEW_PRIVS = 38
_SECCOMP_MODE_FILTER = 2
_SECCOMP_RET_ERRNO = 0x00050000
_SECCOMP_RET_ALLOW = 0x7FFF0000
_BPF_LOAD = 0x20
_BPF_JUMP_IF_EQUAL = 0x15
_BPF_RETURN = 0x06


def deny_remote_reads() -> None:
    """Make ``process_vm_readv`` fail with ``EPERM`` in this process and its future children."""
    # Each row is an opcode, the number of rows to skip if true, the number to skip if false, and an
    # operand.
    rows = [
        (_BPF_LOAD, 0, 0, 0),  # The system call number is at offset 0.
        (_BPF_JUMP_IF_EQUAL, 0, 1, _PROCESS_VM_READV[platform.machine()]),
        (_BPF_RETURN, 0, 0, _SECCOMP_RET_ERRNO | errno.EPERM),
        (_BPF_RETURN, 0, 0, _SECCOMP_RET_ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *row) for row in rows))
    program = ctypes.create_string_buffer(struct.pack("HP", len(rows), ctypes.addressof(code)))
    _prctl(_PR_SET_NO_NEW_PRIVS, 1)  # Without this, only root can install a filter.
    _prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(program))


def _prctl(option: int, first: int, second: int = 0) -> None:
    arguments = map(ctypes.c_ulong, (first, second, 0, 0))
    if ctypes.CDLL(None, use_errno=True).prctl(option, *arguments) != 0:
        raise OSError(ctypes.get_errno(), "cannot install a seccomp filter")


def copy_clone(destination: Path) -> None:
    shutil.copytree(_ROOT, destination, symlinks=True, ignore=shutil.ignore_patterns(*_NOT_COPIED))
    for environment in _ROOT.glob(".venv*"):
        (destination / environment.name).symlink_to(environment)


def as_nobody(command: list[str]) -> list[str]:
    """Return a command line that lets root run ``command`` as the user ``nobody``.

    Python may be installed in a private directory such as /root, so we leave the user the
    capability to read any file. That won't work if the container doesn't have this capability, or
    if only root can execute Python. In those cases, we fall back to a broader capability that also
    allows writing.
    """
    errors = []
    for capability in ("dac_read_search", "dac_override"):
        prefix = ["setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups"]
        prefix += [f"--inh-caps=-all,+{capability}", f"--ambient-caps=+{capability}"]
        prefix += ["--securebits=+no_setuid_fixup"]  # Otherwise, access() ignores the capability.
        prefix += ["env"]  # Go through env, as setpriv has all capabilities when it execs.
        probe = subprocess.run([*prefix, sys.executable, "-V"], capture_output=True, check=False)
        if probe.returncode == 0:
            return [*prefix, *command]
        errors.append(probe.stderr.decode())
    sys.exit(f"cannot switch to user 'nobody': {''.join(errors)}")


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.support.ordinary_user", description=__doc__)
    parser.add_argument("command", help="a program, such as make or .venv-cpu/bin/python")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if sys.platform != "linux" or platform.machine() not in _PROCESS_VM_READV:
        sys.exit(f"expected Linux on x86_64 or aarch64, got {platform.platform()}")

    deny_remote_reads()
    resource.setrlimit(resource.RLIMIT_NOFILE, (_DESCRIPTORS, _DESCRIPTORS))
    with tempfile.TemporaryDirectory(prefix="user-") as home:
        clone = Path(home, "my clone")
        copy_clone(clone)
        command = [options.command, *options.arguments]
        # Without PYTHONPATH, an editable install would import from the original clone.
        variables = {**os.environ, "PWD": str(clone), "PYTHONPATH": str(clone)}
        if os.geteuid() == 0:
            subprocess.run(["chown", "-hR", f"{_NOBODY}:{_NOBODY}", home], check=True)
            variables.update(HOME=home, TMPDIR=home, USER="nobody", LOGNAME="nobody")
            command = as_nobody(command)
        process = subprocess.Popen(command, cwd=clone, env=variables)
        # Stay alive until the command exits, so that the temporary clone isn't deleted while it's
        # in use. We can ignore Ctrl-C, since the terminal also sends it to the command.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        return process.wait()


if __name__ == "__main__":
    sys.exit(main())
