"""Detects signals while the main thread is blocked in C++, where Python cannot run handlers."""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from .._runtime.timeouts import start_daemon

# The signals that users, launchers and schedulers send to stop a job or warn that it's about to be
# stopped. Only two of them exist on Windows.
_NAMES = ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2")
_SIGNALS = [getattr(signal, name) for name in _NAMES if hasattr(signal, name)]


class SignalListener:
    """Listens for signals using ``signal.set_wakeup_fd``, without replacing any handlers.

    Args:
        on_signal: Called on a background thread whenever one of the signals in ``_SIGNALS`` arrives
            and has a Python handler.
    """

    def __init__(self, on_signal: Callable[[signal.Signals], None]) -> None:
        self._on_signal = on_signal
        self._writer: socket.socket | None = None
        # We forward signals to the previous wakeup descriptor, since asyncio and Jupyter rely on
        # it.
        self._previous_fd = -1

    def start(self) -> None:
        """Install or reinstall the wakeup descriptor. This is a no-op outside the main thread."""
        if threading.current_thread() is not threading.main_thread():
            return
        if self._writer is None:
            reader, self._writer = socket.socketpair()
            self._writer.settimeout(0)
            reader.settimeout(None)  # The user may have set a global default socket timeout.
            self._thread = start_daemon(partial(self._run, reader), "collectives-signals")
        own_fd = self._writer.fileno()
        previous_fd = signal.set_wakeup_fd(own_fd, warn_on_full_buffer=False)
        if previous_fd != own_fd:
            self._previous_fd = previous_fd

    def stop(self) -> None:
        """Restore the previous wakeup descriptor and stop the thread."""
        writer = self._writer
        self._writer = None
        if writer is None:
            return
        with suppress(ValueError):  # Only the main thread can set the wakeup descriptor.
            current_fd = signal.set_wakeup_fd(-1)
            if current_fd == writer.fileno():
                signal.set_wakeup_fd(self._previous_fd)
            else:  # Another library replaced our descriptor in the meantime, so keep theirs.
                signal.set_wakeup_fd(current_fd)
        writer.close()
        self._thread.join(0.2)

    def _run(self, reader: socket.socket) -> None:
        with reader:
            while numbers := reader.recv(4096):  # Python writes one byte for each signal.
                if self._previous_fd >= 0:
                    with suppress(OSError):
                        _write_to_wakeup_fd(self._previous_fd, numbers)
                for number in _SIGNALS:
                    if number in numbers:
                        self._on_signal(number)


def _write_to_wakeup_fd(fd: int, data: bytes) -> None:
    if sys.platform == "win32":  # On Windows, fd is a socket handle, which os.write rejects.
        borrowed = socket.socket(fileno=fd)
        try:
            borrowed.send(data)
        finally:
            borrowed.detach()
    else:
        os.write(fd, data)
