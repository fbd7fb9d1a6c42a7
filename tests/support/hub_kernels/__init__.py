"""Lets ``from_pretrained`` load its default kernels on emulated GPUs, without downloading them."""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import torch.distributed as dist

from tests.support import accelerator
from tests.support.triton_interpreter import complete_interpreter

_REPOSITORIES = ("activation", "fla", "liger-kernels", "mamba-ssm", "rotary")


def use_local_kernels(folder: Path, *, real_liger: bool = False) -> None:
    """Replace the Hub's kernels with stand-ins, unless the GPUs are real.

    This affects the entire process, so only call it in a rank.
    """
    from huggingface_hub import constants

    if not accelerator.IS_EMULATED:
        return
    paths = dict.fromkeys(_REPOSITORIES, _write_repository(folder, "layers"))
    if real_liger:
        complete_interpreter()
        paths["liger-kernels"] = _write_repository(folder, "liger_layers")
    entries = [f"kernels-community/{name}={path}" for name, path in paths.items()]
    os.environ["LOCAL_KERNELS"] = ":".join(entries)
    constants.HF_HUB_OFFLINE = True


def _write_repository(folder: Path, name: str) -> Path:
    repository = folder / f"{name}-{os.getpid()}"
    build = repository / "build" / "torch-cuda"
    build.mkdir(parents=True)
    (build / "__init__.py").write_text("from . import layers")
    shutil.copy(Path(__file__).with_name(f"{name}.py"), build / "layers.py")
    metadata = {
        "name": "stand-in",
        "id": f"_{name}",
        "version": 1,
        "license": "Apache-2.0",
        "python-depends": [],
        "backend": {"type": "cuda"},
    }
    (build / "metadata.json").write_text(json.dumps(metadata))
    return repository


def launches() -> Counter[str]:
    """Return how many times each stand-in has run."""
    counts: Counter[str] = sys.modules["_layers"].layers.launches
    return counts


def reloaded(model: Any, folder: Path, **options: Any) -> Any:
    """Save a model, and load it onto this rank's GPU the way that a user would."""
    checkpoint = folder / "checkpoint"
    dist.barrier()  # Another rank may still be loading an earlier checkpoint.
    model.save_pretrained(checkpoint)  # Only rank 0 writes.
    dist.barrier()
    return type(model).from_pretrained(checkpoint, **options).to(accelerator.device())
