"""Starts a fork server for one ``gradcheck`` call, so its ranks don't have to import torch.

The caller itself cannot be forked safely, since it may have threads or have used CUDA. The fork
server of :mod:`multiprocessing` belongs to the user, and lives as long as the program. Python has
no public way to start a second server, so this file loads its own copies of two modules.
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
    # These imports leave CUDA alone. The user's modules may initialize CUDA, so each rank imports
    # them after the fork.
    lightning = sys.modules.keys() & {"lightning", "pytorch_lightning"}
    server.set_forkserver_preload([DYNAMO_MODULE, *lightning])

    def create(**options: Any) -> Any:
        process = context.Process(**options)
        twin = context.Process(**options)  # The server cannot receive an object with a lambda.
        process._Popen = lambda _: launcher.Popen(twin)  # private multiprocessing API
        return process

    path = os.pathsep.join(map(str, sys.path))
    try:
        # The server would otherwise import from the working directory instead of from sys.path.
        with patch.dict(os.environ, PYTHONPATH=path, PYTHONSAFEPATH="1"):
            server.ensure_running()
    except OSError:  # The path of the temporary directory may be too long for a socket.
        yield context.Process
        return
    try:
        yield create
    finally:
        # Left to itself, the server would wait for the children of a rank.
        os.kill(server._forkserver_pid, signal.SIGKILL)  # private multiprocessing API
        server._stop()  # private multiprocessing API


def _load_copy(name: str) -> Any:
    spec: Any = find_spec(name)
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
