"""Detects Ctrl-C while the main thread is blocked in C++, where Python cannot run handlers."""

from __future__ import annotations

import os
import signal
import socket
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


class SignalListener:
    """Observes SIGINT through ``signal.set_wakeup_fd``, without replacing any handler.

    Only Python's default handler is known to raise. Any other handler, for any signal, may just set
    a flag, so it runs when the wait is over, as it would after ``dist.barrier()``.

    Args:
        on_interrupt: Called on a background thread when a ``KeyboardInterrupt`` is due.
    """

    def __init__(self, on_interrupt: Callable[[], None]) -> None:
        self._on_interrupt = on_interrupt
        self._writer: socket.socket | None = None
        # Signals are forwarded to the previous descriptor, which asyncio and Jupyter rely on.
        self._previous_fd = -1

    def start(self) -> None:
        """Install the wakeup descriptor, or reinstall it. Only the main thread can do so."""
        if threading.current_thread() is not threading.main_thread():
            return
        if self._writer is None:
            reader, self._writer = socket.socketpair()
            self._writer.settimeout(0)
            self._thread = threading.Thread(
                target=self._run, args=(reader,), name="collectives-signals", daemon=True
            )
            self._thread.start()
        previous = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        if previous != self._writer.fileno():
            self._previous_fd = previous

    def stop(self) -> None:
        """Restore the previous wakeup descriptor and stop the thread."""
        writer, self._writer = self._writer, None
        if writer is None:
            return
        with suppress(ValueError):  # Only the main thread can set the wakeup descriptor.
            current = signal.set_wakeup_fd(-1)
            signal.set_wakeup_fd(self._previous_fd if current == writer.fileno() else current)
        writer.close()
        self._thread.join(0.2)

    def _run(self, reader: socket.socket) -> None:
        with reader:
            while numbers := reader.recv(4096):
                if self._previous_fd >= 0:
                    with suppress(OSError):
                        os.write(self._previous_fd, numbers)
                raises = signal.getsignal(signal.SIGINT) is signal.default_int_handler
                if signal.SIGINT in numbers and raises:
                    self._on_interrupt()
