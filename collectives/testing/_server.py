"""Starts a fork server for one ``gradcheck`` call, so its ranks don't have to import torch.

It isn't safe to fork the calling process, since it may have started threads or used CUDA. We also
can't use the standard :mod:`multiprocessing` fork server, which belongs to the user and lives until
the program exits. Python has no public way to start a second server, so we load our own copies of
the two modules that implement it.
"""

import multiprocessing
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec, module_from_spec
from typing import Any
from unittest.mock import patch

from .._utils.torch_internals import DYNAMO_MODULE


@contextmanager
def process_factory(start_method: str | None) -> Iterator[Any]:
    """Yield a callable that takes the keyword arguments of :class:`multiprocessing.Process`."""
    context: Any = multiprocessing.get_context(start_method or "spawn")
    if start_method or sys.platform != "linux":
        yield context.Process
        return
    launcher = _load_copy("multiprocessing.popen_forkserver")
    launcher.forkserver = _load_copy("multiprocessing.forkserver")
    server = launcher.forkserver._forkserver  # private multiprocessing API
    # These imports don't initialize CUDA, so they're safe to preload. The user's modules might, so
    # each rank imports those after the fork.
    lightning = sys.modules.keys() & {"lightning", "pytorch_lightning"}
    server.set_forkserver_preload([DYNAMO_MODULE, *lightning])

    def create(**options: Any) -> Any:
        process = context.Process(**options)
        # The lambda below makes `process` unpicklable, so we send the server an identical twin.
        twin = context.Process(**options)
        process._Popen = lambda _: launcher.Popen(twin)  # private multiprocessing API
        return process

    path = os.pathsep.join(map(str, sys.path))
    try:
        # The server would otherwise import from the working directory instead of from sys.path.
        with patch.dict(os.environ, PYTHONPATH=path, PYTHONSAFEPATH="1"):
            server.ensure_running()
    except OSError:  # The temporary directory's path may be too long for a socket address.
        yield context.Process
        return
    try:
        yield create
    finally:
        # Kill the server, or it would wait for any child processes that a rank started.
        os.kill(server._forkserver_pid, signal.SIGKILL)  # private multiprocessing API
        server._stop()  # private multiprocessing API


def _load_copy(name: str) -> Any:
    spec: Any = find_spec(name)
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
