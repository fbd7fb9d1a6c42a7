"""Denies ``process_vm_readv`` in one process, as Yama's ``ptrace_scope=1`` does between ranks.

Yama is a system-wide setting and doesn't apply to root, so we use a seccomp filter instead. The
call fails with the same error, and the library has to detect that and fall back on its own.
"""

from __future__ import annotations

import ctypes
import errno
import platform
import struct
import sys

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

IS_SUPPORTED = sys.platform == "linux" and platform.machine() in _PROCESS_VM_READV


def deny_remote_reads() -> None:
    """Make ``process_vm_readv`` fail with ``EPERM`` in this thread and any that it starts later."""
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
