"""A steady-state step stays within its kernels, NCCL calls and syncs, and `make bench-gpu` runs."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.docs import ROOT, run_command

pytestmark = [pytest.mark.accelerator, pytest.mark.emulator]


class Limit(NamedTuple):
    kernels: int
    nccl_calls: int
    syncs: int = 0


# Per-rank upper limits, which apply to every supported PyTorch version. The keys match the job
# names in benchmarks/suites/host_jobs.py. If your change reduces a count, lower its limit and run
# `make bench ARGS=host`.
LIMITS = {
    "exchange": Limit(kernels=0, nccl_calls=1),
    "exchange_backward": Limit(kernels=1, nccl_calls=2),
    "metrics": Limit(kernels=3, nccl_calls=1),
    "attention": Limit(kernels=19, nccl_calls=4),
    "packed": Limit(kernels=19, nccl_calls=4),
    "ring": Limit(kernels=128, nccl_calls=16),
    "ulysses": Limit(kernels=20, nccl_calls=8),
    "convolution": Limit(kernels=18, nccl_calls=3),
    "batch_norm": Limit(kernels=12, nccl_calls=2),
    "addition": Limit(kernels=1, nccl_calls=0),
    # About a dozen of each loss's kernels center the bf16 logits, which makes them more accurate.
    "siglip": Limit(kernels=38, nccl_calls=2),
    "clip": Limit(kernels=71, nccl_calls=4),
    "clip_64": Limit(kernels=71, nccl_calls=5),
    # context_parallel has host syncs, which docs/gpus.md describes.
    "llama": Limit(kernels=466, nccl_calls=28, syncs=3),
    "resnet": Limit(kernels=608, nccl_calls=95),
}
SLOW_JOBS = ["clip_64", "llama", "resnet"]
FAST_JOBS = [job for job in LIMITS if job not in SLOW_JOBS]


def find_excesses(jobs: Sequence[str]) -> list[str]:
    """Run the jobs in one launch, and describe each count that is above its limit."""
    output = run_command(f"python -m benchmarks.suites.host {' '.join(jobs)}")
    counts = json.loads(output)
    excesses = []
    for job in jobs:
        for name, limit in LIMITS[job]._asdict().items():
            count = counts[job][name]
            if count > limit:
                excesses.append(f"{job} has {count} {name}, but its limit is {limit}")
    return excesses


@pytest.mark.slow
@pytest.mark.usefixtures("job_directory")
def test_operations_stay_within_their_limits() -> None:
    assert find_excesses(FAST_JOBS) == []


@pytest.mark.matrix
@pytest.mark.usefixtures("job_directory")
@pytest.mark.parametrize("job", SLOW_JOBS)
def test_large_jobs_stay_within_their_limits(job: str) -> None:
    assert find_excesses([job]) == []


@pytest.mark.slow
@pytest.mark.usefixtures("job_directory")
def test_footprints_of_torchs_own_calls() -> None:
    """These follow from the sizes of the tensors, so they check how the table is measured."""
    output = run_command("python -m benchmarks.suites.host --by-hand reduce_scatter shift")
    fields = ("peak_memory", "bytes_moved", "peers", "nccl_memory")
    found = {job: [row[field] for field in fields] for job, row in json.loads(output).items()}
    whole = 256 * 2**10  # The input of each of the eight ranks.
    part = whole // 8
    assert found == {
        "reduce_scatter": [whole + part, 2 * (whole - part), 0, 288 * 2**20],
        "shift": [2 * whole, 2 * whole, 2, 2 * 384 * 2**20],
    }


@pytest.mark.slow
@pytest.mark.usefixtures("job_directory")
def test_new_sizes_in_each_step_take_at_most_twice_the_python_calls() -> None:
    rows = json.loads(run_command("python -m benchmarks.suites.host all_to_all all_to_all_uneven"))
    assert rows["all_to_all_uneven"]["python_calls"] <= 2 * rows["all_to_all"]["python_calls"]


@pytest.mark.slow
@pytest.mark.usefixtures("job_directory")
def test_ring_attention_takes_at_most_three_times_the_python_calls_by_hand() -> None:
    ours = json.loads(run_command("python -m benchmarks.suites.host ring"))
    by_hand = json.loads(run_command("python -m benchmarks.suites.host --by-hand ring"))
    assert ours["ring"]["python_calls"] <= 3 * by_hand["ring"]["python_calls"]


# A row that each suite writes only after its largest world size has run.
LAST_ROWS = {
    "one_gpu": "| `SigLipLoss`",
    "gpu_calls": "| `ring_attention",
    "exchange": "| ring of",
    "halos": "| halo alone",
    "losses": "| `SigLipLoss`",
    "context": "| documents of",
    "domain": "| 2 ",
    "safeguards": "| with ",
}


@pytest.mark.matrix
@pytest.mark.usefixtures("job_directory")
@pytest.mark.parametrize("suite", LAST_ROWS)
def test_gpu_report(suite: str, tmp_path: Path) -> None:
    page = ROOT / "benchmarks" / "README.md"
    page_before = page.read_text(encoding="utf-8")
    file = tmp_path / "report.md"

    run_command(f"python -m benchmarks --tiny --gpu-report {shlex.quote(str(file))} {suite}")

    report = file.read_text(encoding="utf-8")
    assert "5 x Emulated GPU" in report
    assert LAST_ROWS[suite] in report
    assert page.read_text(encoding="utf-8") == page_before


# The suite's child process imports this script too, so the cases can use its functions.
FAILING_CASES = """
import os
from functools import partial
from unittest.mock import patch

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks.__main__ import main
from benchmarks.suites.one_gpu import attention, runner
from benchmarks.suites.one_gpu.cases import Case, Part

def healthy():
    return attention.part().cases[0].measure()

def unfused():
    with sdpa_kernel(SDPBackend.MATH):
        return healthy()

def wrong_kernel():
    with (
        patch.dict("collectives.nn._self_check._cached_results", clear=True),
        patch("collectives.nn._self_check._find_failure", return_value="it's wrong"),
    ):
        return healthy()

def too_large(function):
    error = torch.OutOfMemoryError("first line\\nsecond line")
    with patch.object(attention, function, side_effect=error):
        return healthy()

CASES = {
    "unfused": unfused,
    "wrong kernel": wrong_kernel,
    "large shard": partial(too_large, "_ours"),
    "large sequence": partial(too_large, "_unsplit"),
    "crash": partial(os._exit, 1),
    "healthy": healthy,
}

if __name__ == "__main__":
    cases = [Case(title, 8, measure) for title, measure in CASES.items()]
    with patch.dict(runner.PARTS, {"failures": lambda: Part("", cases)}, clear=True):
        main()
"""


@pytest.mark.slow
@pytest.mark.usefixtures("job_directory")
def test_one_gpu_fails_on_fallbacks_and_errors_but_keeps_its_table(tmp_path: Path) -> None:
    script = tmp_path / "failing_cases.py"
    script.write_text(FAILING_CASES, encoding="utf-8")
    file = tmp_path / "report.md"
    command = shlex.join(["python", str(script), "--tiny", "--gpu-report", str(file), "one_gpu"])

    output = run_command(f"{command}; echo status $?")

    assert output.endswith("status 1\n")
    report = file.read_text(encoding="utf-8")
    assert re.findall(r"(?m)^- (.+) \(ours\): (\w+)", report) == [
        ("unfused", "FallbackError"),
        ("wrong kernel", "KernelWarning"),
        ("large shard", "OutOfMemoryError"),
        ("crash", "BrokenProcessPool"),
    ]
    assert report.count("\n- ") == 4
    assert "second line" not in report
    assert re.search(r"\| large sequence .* SDPA: out of memory", report)
    assert re.search(r"\| healthy +\| \d", report)
