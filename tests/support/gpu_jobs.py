"""Runs a real script on GPUs, to see how its processes end."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.support import accelerator, cuda_emulator

# This only has to catch hangs. NCCL's own timeout is much longer.
LIMIT_SECONDS = 200


def run_job(
    code: str, folder: Path, num_gpus: int, *, fails: bool = True, torchrun: list[str] | None = None
) -> str:
    """Run a script, check its status and that all its ranks exit, and return its output.

    To start it with torchrun, pass that launcher's extra options. Only then can the ranks share a
    GPU, because Lightning's own launchers need one for each rank.
    """
    launcher = []
    script = ["train.py"]
    if torchrun is not None:
        launcher = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        launcher += [f"--nproc-per-node={num_gpus}", *torchrun]
    if torchrun is not None and accelerator.shares_gpu(num_gpus):
        accelerator.require(1)
        code = code.replace(f"devices={num_gpus}", f"devices=1, num_nodes={num_gpus}")
        script = accelerator.on_own_node("train.py")
    else:
        accelerator.require(num_gpus)
    (folder / "train.py").write_text(code)
    environment = {**os.environ, cuda_emulator.DIRECTORY_VARIABLE: str(folder)}
    with subprocess.Popen(
        [sys.executable, *launcher, *script],
        cwd=folder,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as job:
        try:
            # Every rank inherits the pipe, so this only returns once the last one is gone.
            output, _ = job.communicate(timeout=LIMIT_SECONDS)
        finally:
            if torchrun is not None:  # Its ranks have their own sessions, so let it stop them.
                job.terminate()
                job.wait(LIMIT_SECONDS)
            with suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)
    assert (job.returncode != 0) == fails, output
    return output
