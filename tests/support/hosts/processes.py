"""Forked processes that behave like fresh interpreters, and jobs made up of them."""

from __future__ import annotations

import atexit
import ctypes
import faulthandler
import gc
import logging
import mmap
import os
import pickle
import re
import signal
import sys
import tempfile
import threading
import time
import traceback
import warnings
import weakref
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

_POLL_SECONDS = 0.01
_PR_SET_PDEATHSIG = 1
_RECORDS_VARIABLE = "TEST_HOSTS_RECORDS"
# A fork never frees the objects that it inherits, so Triton's bindings list them as leaks at exit.
_LEAK_REPORT = re.compile(r"nanobind: leaked .*?/refleaks\.html", re.DOTALL)


class Process:
    """Runs a function in a forked process, with a subset of the ``subprocess.Popen`` interface.

    Args:
        main: The function to run.
        log: The file to write standard output and standard error to.
        foreign_descriptors: Inherited file descriptors that the fork must not use, such as pytest's
            pipes.
        quick_exit: Whether to exit right after the exit handlers, skipping Python's teardown.

    Attributes:
        teardown_seconds: The time the fork spent running or waiting for a core after the function's
            exit handlers finished. Python spends this time unloading everything that pytest
            imported, which can take seconds when the nodes share a few cores. Time spent blocked
            isn't included.
    """

    def __init__(
        self,
        main: Callable[[], object],
        log: Path,
        foreign_descriptors: Collection[int],
        quick_exit: bool = False,
    ) -> None:
        self.log = log
        self._records = log.with_suffix(".records")
        self.exit_time: float | None = None
        self.teardown_seconds = 0.0
        self._exit_code: int | None = None
        self._busy_before_teardown = ctypes.c_double.from_buffer(mmap.mmap(-1, 8))  # Shared memory.
        log.touch()
        self._records.touch()
        sys.stdout.flush()
        sys.stderr.flush()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python warns about forking with threads.
            self.pid = os.fork()
        if self.pid == 0:
            atexit.register(self._begin_teardown)  # Runs after the handlers that main adds.
            os.environ[_RECORDS_VARIABLE] = str(self._records)
            _run_fork(main, log, foreign_descriptors, quick_exit)

    def records(self) -> dict[str, Any]:
        """Return the values that the process has passed to :func:`record` so far."""
        values: dict[str, Any] = {}
        with self._records.open("rb") as file, suppress(EOFError):
            while True:
                values |= pickle.load(file)
        return values

    def poll(self) -> int | None:
        """Return the exit code (negative if killed by a signal), or ``None`` if still running."""
        return self._reap(os.WNOHANG)

    def wait(self) -> int | None:
        return self._reap(0)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def _reap(self, flags: int) -> int | None:
        flags |= os.WEXITED | os.WNOWAIT  # The fork stays in /proc until waitpid.
        if self._exit_code is None and os.waitid(os.P_PID, self.pid, flags):
            self.exit_time = time.monotonic()
            if self._busy_before_teardown.value:
                self.teardown_seconds = _busy_seconds(self.pid) - self._busy_before_teardown.value
            _, status = os.waitpid(self.pid, 0)
            self._exit_code = os.waitstatus_to_exitcode(status)
        return self._exit_code

    def _begin_teardown(self) -> None:
        self._busy_before_teardown.value = _busy_seconds(os.getpid())


class Job:
    """The processes started by one launch, in node or rank order."""

    def __init__(self, processes: Sequence[Process]) -> None:
        self.processes = list(processes)

    def output(self, index: int | None = None) -> str:
        """Return what one process, or all of them, has printed so far."""
        if index is None:
            return "".join(self.output(index) for index in range(len(self.processes)))
        return _LEAK_REPORT.sub("", self.processes[index].log.read_text(errors="replace"))

    def records(self) -> list[dict[str, Any]]:
        """Return the values that each process has passed to :func:`record`."""
        return [process.records() for process in self.processes]

    def wait_for(self, text: str, count: int = 1, timeout: float = 240) -> bool:
        """Wait for ``text`` to be printed ``count`` times. Return False on exit or timeout."""
        deadline = time.monotonic() + timeout
        while self._is_running() and time.monotonic() < deadline:
            if self.output().count(text) >= count:
                return True
            time.sleep(_POLL_SECONDS)
        return self.output().count(text) >= count

    def wait(self, timeout: float = 240) -> list[int | None]:
        """Wait for all processes to exit or for the timeout, and return the exit codes."""
        deadline = time.monotonic() + timeout
        while self._is_running() and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        return self.exit_codes()

    def check(self, timeout: float = 240) -> str:
        """Assert that all processes exit successfully in time, and return their output."""
        codes = self.wait(timeout)
        assert set(codes) == {0}, self.report()
        return self.output()

    def exit_codes(self) -> list[int | None]:
        """Return the exit codes, with ``None`` for a process that is still running."""
        return [process.poll() for process in self.processes]

    def exit_times(self) -> list[float | None]:
        """Return the ``time.monotonic()`` value at which we first noticed each process's exit.

        This is accurate to about 10 ms if the process exits during :meth:`wait` or
        :meth:`wait_for`.
        """
        self.exit_codes()
        return [process.exit_time for process in self.processes]

    def report(self) -> str:
        """Return the exit code and the output of every process."""
        return "\n".join(
            f"---- process {index}: exit code {code}\n{self.output(index)}"
            for index, code in enumerate(self.exit_codes())
        )

    def _is_running(self) -> bool:
        return None in self.exit_codes()


def record(**values: object) -> None:
    """Send picklable values from a rank to :meth:`Job.records`. They survive a later crash."""
    with Path(os.environ[_RECORDS_VARIABLE]).open("ab") as file:
        file.write(pickle.dumps(values))


def exit_with_parent() -> None:
    """Have the kernel kill this process when its parent exits."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))


def open_descriptors() -> set[int]:
    """Return this process's file descriptors, other than the standard streams."""
    paths = list(Path("/proc/self/fd").iterdir())
    # The listing includes the descriptor that was used to read it.
    return {int(path.name) for path in paths if path.is_symlink()} - {0, 1, 2}


def _busy_seconds(pid: int) -> float:
    """Return how long a process's main thread has spent running or waiting for a core."""
    running, runnable, _ = Path(f"/proc/{pid}/schedstat").read_text().split()
    return (int(running) + int(runnable)) / 1e9


# ---- in the fork ---------------------------------------------------------------------------------


def _run_fork(
    main: Callable[[], object], log: Path, foreign_descriptors: Collection[int], quick_exit: bool
) -> NoReturn:
    try:
        gc.freeze()  # Otherwise, exiting would trigger copy-on-write for every inherited object.
        os.setsid()
        _redirect_descriptors(log, foreign_descriptors)
        _restore_default_hooks()
        _drop_foreign_exit_handlers()
        exit_code = _call(main)
        if quick_exit:
            _exit_without_teardown(exit_code)
        # Unlike os._exit, this joins threads and runs exit handlers and destructors. Unlike
        # sys.exit, it doesn't unwind the caller's stack.
        ctypes.pythonapi.Py_Exit(exit_code)
    finally:
        traceback.print_exc()
        os._exit(1)


def _exit_without_teardown(exit_code: int) -> NoReturn:
    """Join the non-daemon threads and run the exit handlers, as Python does, and then stop."""
    vars(threading)["_shutdown"]()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(exit_code)


def _call(main: Callable[[], object]) -> int:
    """Call ``main`` the way the interpreter would run a script, and return the exit code."""
    try:
        main()
    except SystemExit as stop:
        if stop.code is None or isinstance(stop.code, int):
            return stop.code or 0
        print(stop.code, file=sys.stderr)
        return 1
    except BaseException as error:  # noqa: BLE001 - It is printed.
        # Like the interpreter, keep the traceback's frames alive during shutdown.
        sys.last_type = type(error)
        sys.last_value = error
        sys.last_traceback = error.__traceback__
        vars(sys)["last_exc"] = error
        sys.excepthook(type(error), error, error.__traceback__)
        return 1
    return 0


def _redirect_descriptors(log: Path, foreign_descriptors: Collection[int]) -> None:
    # Redirect descriptors to the null device instead of closing them. Closing one would free its
    # number for reuse while an inherited object still refers to it.
    null = os.open(os.devnull, os.O_RDWR)
    # `null` may have reused the number of a descriptor that was closed after we listed it.
    for descriptor in set(foreign_descriptors) - {null}:
        os.dup2(null, descriptor, inheritable=False)
    os.dup2(null, 0)

    output = os.open(log, os.O_WRONLY | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    for stream in (sys.stdout, sys.stderr):  # Logging handlers may still use pytest's streams.
        with suppress(OSError):  # The stream may not be backed by a file.
            os.dup2(output, stream.fileno())
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, closefd=False)


def _restore_default_hooks() -> None:
    """Undo pytest's hooks so that warnings, logs and errors are printed, and reset signals."""
    warnings.showwarning = _print_warning
    logging.root.handlers.clear()
    sys.unraisablehook = sys.__unraisablehook__
    threading.excepthook = threading.__excepthook__
    faulthandler.enable(sys.stderr)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)


def _print_warning(
    message: Warning | str,
    category: type[Warning],
    filename: str,
    lineno: int,
    file: object = None,
    line: str | None = None,
) -> None:
    del file
    sys.stderr.write(warnings.formatwarning(message, category, filename, lineno, line))


def _drop_foreign_exit_handlers() -> None:
    """Stop the fork from deleting the parent's temporary files when it exits.

    The other exit handlers are kept, because a fresh interpreter would also register them while
    importing.
    """
    if pytest_paths := sys.modules.get("_pytest.pathlib"):
        atexit.unregister(pytest_paths.cleanup_numbered_dir)
    finalizers: list[Any] = list(vars(weakref.finalize)["_registry"])
    for finalizer in finalizers:
        details = finalizer.peek()
        if details is not None and isinstance(details[0], tempfile.TemporaryDirectory):
            finalizer.detach()
