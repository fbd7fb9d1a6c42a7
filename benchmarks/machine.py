"""Describes the hardware and software that a result was measured on."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
from collections import Counter
from importlib.metadata import PackageNotFoundError, version

import torch
from torch.cuda import nccl

import collectives

from .harness import format_table, is_tiny, run_ranks

PACKAGES = ("torch", "lightning", "transformers")


def describe_cpu_machine() -> str:
    """Return a phrase that names the CPU, the operating system and the software versions."""
    cpu = torch.cpu.get_capabilities()["cpu_name"]
    versions = f"Python {platform.python_version()} and torch {torch.__version__}"
    return f"{os.cpu_count()} cores ({cpu}), with {platform.system()}, {versions}"


def describe_gpu_machine() -> str:
    """Return Markdown listing the GPUs, how they're connected and the software versions."""
    # Query CUDA from a subprocess. A CUDA context in this process would take GPU memory away from
    # the benchmarks.
    (facts,) = run_ranks(1, _cuda_facts)
    facts["Host"] = f"{platform.system()} {platform.machine()}, {os.cpu_count()} CPU cores"
    facts["Python"] = platform.python_version()
    facts["torch-collectives"] = collectives.__version__  # A checkout may not be installed.
    for package in PACKAGES:
        facts[package] = _installed_version(package)

    paragraphs = [format_table(["Component", "Version or model"], facts.items())]
    if topology := _topology():
        paragraphs.append(f"```text\n{topology}\n```")
    paragraphs.append(
        "The `one_gpu` and `gpu_calls` suites only need one GPU. In the others, each rank has its"
        " own GPU and communicates over NCCL, and world sizes that need more GPUs than this machine"
        " has are skipped. Ratios are relative to the baseline, so lower is better. See"
        " benchmarks/README.md for a description of the baselines."
    )
    if is_tiny():
        paragraphs.append("**This run used `--tiny`, so the numbers are not meaningful.**")
    return "\n\n".join(paragraphs)


def _installed_version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "not installed"


def _cuda_facts() -> dict[str, str]:
    models: Counter[str] = Counter()
    for index in range(torch.cuda.device_count()):
        properties = torch.cuda.get_device_properties(index)
        gib = properties.total_memory / 2**30
        models[f"{properties.name} ({gib:.0f} GiB)"] += 1
    gpus = [f"{count} x {model}" for model, count in models.items()]
    return {
        "GPUs": ", ".join(gpus),
        "CUDA": str(torch.version.cuda),
        "cuDNN": str(torch.backends.cudnn.version()),
        "NCCL": ".".join(map(str, nccl.version())),
    }


def _topology() -> str:
    """Return the GPU interconnect topology, or an empty string if nvidia-smi is missing."""
    if shutil.which("nvidia-smi") is None:
        return ""
    command = ["nvidia-smi", "topo", "--matrix"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return result.stdout.rstrip()
