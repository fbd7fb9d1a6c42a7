"""Run a command on emulated GPUs. Fails if the command fails or the emulator reports a problem."""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from . import BUILD_VARIABLE, DIRECTORY_VARIABLE, read_reports
from .build import BuildError, build


def environment(libraries: Path, directory: str) -> dict[str, str]:
    """Return environment variables that enable the emulator for a process and its children."""
    search_paths = {
        "LD_PRELOAD": "libemulator.so",  # Not a full path, as the loader would split it on spaces.
        "LD_LIBRARY_PATH": libraries,
        "PYTHONPATH": Path(__file__).with_name("startup"),
        "PATH": Path(sys.executable).parent,  # The libraries require this environment's torch.
    }
    variables = {**os.environ, BUILD_VARIABLE: str(libraries), DIRECTORY_VARIABLE: directory}
    # Otherwise PyTorch uses Triton or CuTe kernels for some operators, such as batched outer
    # products.
    variables["TORCH_DISABLE_NATIVE_JIT"] = "1"
    variables["TRITON_INTERPRET"] = "1"  # Run other libraries' Triton kernels with NumPy.
    for name, first in search_paths.items():
        variables[name] = os.pathsep.join(filter(None, [str(first), os.environ.get(name)]))
    return variables


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.support.cuda_emulator", description=__doc__)
    parser.add_argument("command", help="a program, such as python or torchrun")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    try:
        libraries = build()
    except BuildError as error:
        sys.exit(f"cannot build the CUDA emulator: {error}")

    with tempfile.TemporaryDirectory(prefix="cuda-emulator-") as directory:
        command = [options.command, *options.arguments]
        process = subprocess.Popen(command, env=environment(libraries, directory))
        # Stay alive until the command exits, because the reports help explain a hang. There's no
        # need to forward Ctrl-C, since the terminal sends it to the command directly.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        exit_code = process.wait()
        reports = read_reports(Path(directory))
    for report in reports:
        print(f"emulator: {report}", file=sys.stderr)
    return exit_code or int(bool(reports))


if __name__ == "__main__":
    sys.exit(main())
