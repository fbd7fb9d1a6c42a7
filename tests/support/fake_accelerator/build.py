"""Compiles native.cpp into torch's extension cache, once for each version of the source."""

from __future__ import annotations

import fcntl
import hashlib
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from types import ModuleType

import torch

# The extension implements C++ interfaces of torch that change between releases.
TORCH_VERSION = "2.13"

_NAME = "fake_accelerator_native"
_SOURCE = Path(__file__).with_name("native.cpp")
# ninja is installed next to the interpreter, whose environment may not be activated.
_PATH = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])


def missing_requirement() -> str | None:
    """Return why the extension cannot be used on this machine, or None if it can."""
    if not torch.__version__.startswith(f"{TORCH_VERSION}."):
        return f"the fake accelerator requires torch {TORCH_VERSION}, found {torch.__version__}"
    if sys.platform != "linux":
        return f"the fake accelerator requires Linux, found {sys.platform}"
    for program in (os.environ.get("CXX", "c++"), "ninja"):
        if shutil.which(program, path=_PATH) is None:
            return f"the fake accelerator requires a C++ compiler and ninja; {program} is missing"
    return None


def build() -> Path:
    """Return the path of the extension, compiling it if necessary. Concurrent calls are safe."""
    versions = f"{torch.__version__} {sysconfig.get_config_var('SOABI')}"
    digest = hashlib.sha256(_SOURCE.read_bytes() + versions.encode()).hexdigest()[:16]
    cache = Path(os.environ.get("TORCH_EXTENSIONS_DIR") or Path.home() / ".cache/torch_extensions")
    library = cache / f"fake_accelerator_{digest}" / f"{_NAME}.so"
    library.parent.mkdir(parents=True, exist_ok=True)
    with library.with_name("build.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            with tempfile.TemporaryDirectory(dir=library.parent) as directory:
                # torch also loads what it compiles, which would add the device to this process.
                command = [sys.executable, __file__, directory]
                subprocess.run(command, env={**os.environ, "PATH": _PATH}, check=True)
                Path(directory, library.name).rename(library)
    return library


def load() -> ModuleType:
    """Import the extension. This registers its kernels with torch and cannot be undone."""
    spec = importlib.util.spec_from_file_location(_NAME, build())
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if __name__ == "__main__":
    from torch.utils import cpp_extension

    cpp_extension.load(_NAME, [str(_SOURCE)], extra_cflags=["-O0"], build_directory=sys.argv[1])
