"""Compiles the emulator. Builds are cached by source hash and torch version."""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import requires, version
from pathlib import Path

_SOURCES = Path(__file__).with_name("native")
_CACHE = Path(__file__).parents[3] / "build" / "cuda_emulator"
_PACKAGES = Path(sysconfig.get_path("platlib"))
_COMPILER = os.environ.get("CXX", "c++")

# Each entry is an include directory, a header in it, and the pip package that provides the header.
_CUDA_12_HEADERS = (
    ("nvidia/cuda_runtime/include", "cuda_runtime_api.h", "torch's CUDA 12 build"),
    ("nvidia/cuda_nvcc/include", "crt/host_defines.h", "nvidia-cuda-nvcc-cu12"),
    ("nvidia/cuda_cccl/include", "cuda/std/utility", "nvidia-cuda-cccl-cu12"),
)
_CUDA_13_HEADERS = (
    ("nvidia/cu13/include", "cuda_runtime_api.h", "torch's CUDA 13 build"),
    ("nvidia/cu13/include", "crt/host_defines.h", "nvidia-cuda-crt"),
    ("nvidia/cu13/include/cccl", "cuda/std/utility", "nvidia-cuda-cccl"),
)
_IS_CUDA_12 = any("-cu12" in requirement for requirement in requires("torch") or [])
_HEADERS = (
    ("torch/include", "ATen/cuda/CUDAGeneratorImpl.h", "torch"),
    ("nvidia/nccl/include", "nccl.h", "torch's CUDA build"),
    *(_CUDA_12_HEADERS if _IS_CUDA_12 else _CUDA_13_HEADERS),
)


class BuildError(Exception):
    """The emulator cannot be built on this machine or in this environment."""


def build() -> Path:
    """Return the directory containing the compiled libraries, building them first if needed.

    Raises:
        BuildError: A requirement is missing, or the compiler failed.
    """
    _check_requirements()
    sources = b"".join(path.read_bytes() for path in [Path(__file__), *sorted(_SOURCES.iterdir())])
    directory = _CACHE / f"{version('torch')}-{hashlib.sha256(sources).hexdigest()[:16]}"
    if not directory.exists():
        print(f"Compiling the CUDA emulator for torch {version('torch')}.", file=sys.stderr)
        _CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_CACHE) as temporary:
            draft = Path(temporary, "libraries")
            _compile_libraries(draft)
            if not directory.exists():  # A concurrent build may have finished first.
                draft.rename(directory)
    return directory


def _check_requirements() -> None:
    if sys.platform != "linux":
        raise BuildError(f"expected Linux, got {platform.system()}")
    if shutil.which(_COMPILER) is None:
        raise BuildError(f"the C++20 compiler {_COMPILER} was not found. Install it or set CXX.")
    for directory, header, package in _HEADERS:
        if not (_PACKAGES / directory / header).exists():
            raise BuildError(f"{package} is not installed in {sys.prefix}. Use `make test-cuda`.")


def _compile_libraries(directory: Path) -> None:
    """Compile libemulator.so and liboperators.so.

    The first is preloaded into the process, while the second must be loaded after torch.
    """
    operators = _SOURCES / "operators.cpp"
    runtime = [str(path) for path in sorted(_SOURCES.glob("*.cpp")) if path != operators]
    torch_libraries = [f"-l{name}" for name in ("c10", "c10_cuda", "torch_cpu", "torch_cuda")]
    arguments = {
        "libemulator.so": ["-O1", *runtime],
        "liboperators.so": ["-O0", str(operators), f"-L{_PACKAGES}/torch/lib", *torch_libraries],
    }
    directory.mkdir()
    with ThreadPoolExecutor() as pool:
        list(pool.map(_compile, [directory / name for name in arguments], arguments.values()))
    for name in ("libcuda.so.1", "libnvidia-ml.so.1"):  # PyTorch loads these two by name.
        (directory / name).symlink_to("libemulator.so")


def _compile(library: Path, arguments: list[str]) -> None:
    includes = [f"-isystem{_PACKAGES / directory}" for directory, _, _ in _HEADERS]
    options = ["-std=c++20", "-Wall", "-shared", "-fPIC", *includes]
    if subprocess.run([_COMPILER, *options, *arguments, "-o", library], check=False).returncode:
        raise BuildError(f"{_COMPILER} could not compile {library.name}. GCC 12 is known to work.")
