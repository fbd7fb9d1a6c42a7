"""Makes Linux look like macOS or Windows to this library.

Modules in ``collectives`` and ``adapters`` see a version of the standard library without the
features that are missing on the other system, and they can't open ``/proc``. All other code keeps
the real modules, because the Linux builds of PyTorch and Python need them. This catches
Linux-specific code in our library, but not differences in how PyTorch behaves on other systems.
"""

from __future__ import annotations

import builtins
import ctypes
import sys
from types import FrameType, ModuleType
from typing import Any

PACKAGES = ("collectives", "adapters")
LINUX_ONLY = {
    "mmap": "MADV_HUGEPAGE MAP_POPULATE",
    "os": "eventfd memfd_create pidfd_open pipe2 sched_getaffinity sched_setaffinity",
    "select": "epoll",
    "socket": "AF_NETLINK MSG_NOSIGNAL SCM_CREDENTIALS SO_PEERCRED TCP_KEEPIDLE TCP_USER_TIMEOUT",
}
POSIX_ONLY = {
    "mmap": "MAP_ANONYMOUS MAP_PRIVATE MAP_SHARED PROT_READ PROT_WRITE",
    "os": "O_DIRECTORY O_NONBLOCK fork geteuid getuid killpg register_at_fork sysconf uname",
    "select": "POLLIN POLLOUT poll",
    "signal": "SIGALRM SIGCHLD SIGHUP SIGKILL SIGPIPE SIGUSR1 SIGUSR2 alarm pthread_sigmask",
    "socket": "AF_UNIX MSG_DONTWAIT SO_REUSEPORT",
}
POSIX_MODULES = ("fcntl", "grp", "posix", "pty", "pwd", "resource", "termios")


class ModuleView:
    """A standard library module as it would appear on the imitated system."""

    def __init__(self, module: ModuleType, platform: str) -> None:
        missing = LINUX_ONLY.get(module.__name__, "").split()
        if platform == "win32":
            missing += POSIX_ONLY.get(module.__name__, "").split()
        vars(self).update(_module=module, _missing=missing)
        if module is sys:
            vars(self).update(platform=platform)
        if module is ctypes:
            vars(self).update(CDLL=_reject_library)

    def __getattr__(self, name: str) -> object:
        if name in self._missing:  # type: ignore[operator]
            raise AttributeError(f"{name} does not exist on the simulated platform")
        return getattr(self._module, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._module, name, value)


def imitate(platform: str) -> None:
    """Permanently imitate ``"darwin"`` or ``"win32"``. Call this before importing the library."""
    real_import = builtins.__import__
    viewed = {"sys", "ctypes", *LINUX_ONLY, *POSIX_ONLY}

    def import_module(name: str, *args: Any, **kwargs: Any) -> object:
        module = real_import(name, *args, **kwargs)
        if _package_of(sys._getframe().f_back) not in PACKAGES:
            return module
        if platform == "win32" and module.__name__ in POSIX_MODULES:
            raise ModuleNotFoundError(f"No module named {name!r}")
        if module.__name__ in viewed:
            return ModuleView(module, platform)
        return module

    builtins.__import__ = import_module  # type: ignore[assignment]
    sys.addaudithook(_hide_proc)


def _hide_proc(event: str, arguments: tuple[object, ...]) -> None:
    if event != "open" or not str(arguments[0]).startswith(("/proc/", "/sys/")):
        return
    caller = sys._getframe().f_back
    while caller is not None and _package_of(caller) == "pathlib":
        caller = caller.f_back
    if _package_of(caller) in PACKAGES:
        raise FileNotFoundError(arguments[0])


def _reject_library(name: object, **_: object) -> None:
    raise AssertionError(f"the C library {name} is not portable across platforms")


def _package_of(frame: FrameType | None) -> str:
    if frame is None:  # Called directly by the interpreter.
        return ""
    name: str = frame.f_globals.get("__package__") or frame.f_globals.get("__name__", "")
    return name.partition(".")[0]
