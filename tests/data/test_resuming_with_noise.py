"""A job with augmentations, a weighted sampler and dropout resumes exactly."""

import multiprocessing

import pytest
import torch
import torch.distributed as dist

from tests.support import accelerator
from tests.support.docs import run_command
from tests.support.lightning_runners import GroupEnvironment
from tests.support.noisy_job import RUNTIMES, STOP, Job, single_process

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

NEVER = 100  # A step that the job doesn't reach.


def launch(runtime, folder, *, ranks, workers, has_dropout=False, stop=STOP):
    """Run the job as a user would, so that its workers use Python's default start method."""
    launcher = "python"
    if runtime == "DDP":
        launcher = f"torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node {ranks}"
    folder.mkdir(exist_ok=True)
    arguments = f"{runtime} {folder} {ranks} {workers} {has_dropout} {stop}"
    run_command(f"{launcher} -m tests.support.noisy_job {arguments}")
    return torch.load(folder / "weights.pt")


@pytest.mark.slow
@pytest.mark.timeout(500)
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_other_ranks_and_workers_match_a_single_process(runtime, tmp_path):
    expected = single_process()
    stopped = launch(runtime, tmp_path, ranks=3, workers=1)
    assert (stopped - expected).abs().max() > 0.01
    resumed = launch(runtime, tmp_path, ranks=2, workers=2)
    torch.testing.assert_close(resumed, expected, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.timeout(500)
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_dropout_and_collate_fn_with_workers(runtime, tmp_path):
    options = {"ranks": 2, "has_dropout": True}
    expected = launch(runtime, tmp_path / "uninterrupted", workers=0, stop=NEVER, **options)
    launch(runtime, tmp_path, workers=1, **options)
    assert launch(runtime, tmp_path, workers=2, **options).equal(expected)


def check_same_ranks(runtime, folder, job, **options):
    def train(job, name):
        plugins = [GroupEnvironment()]
        placement = accelerator.placement(dist.get_world_size())
        return RUNTIMES[runtime](
            job, folder / name, strategy="ddp", plugins=plugins, **placement, **options
        )

    expected = train(job._replace(stop=NEVER), "uninterrupted.ckpt")
    assert not train(job, "stop.ckpt").equal(expected)
    assert train(job, "stop.ckpt").equal(expected)
    return expected


@pytest.mark.sample("ranks=2-Trainer")
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.ranks(2, timeout=120)
def test_dropout_and_collate_fn(runtime, tmp_path):
    weights = check_same_ranks(runtime, tmp_path, Job(has_dropout=True), accelerator="cpu")
    assert (weights - single_process()).abs().max() > 0.01


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_ranks_that_share_a_sample_get_the_same_masks(rank, tmp_path):
    """The ranks' gradients are equal, so averaging them gives what a single process computes."""
    job = Job(has_dropout=True, copies=2)
    weights = check_same_ranks("Trainer", tmp_path, job, accelerator="cpu")
    dist.destroy_process_group()
    alone = job._replace(copies=1, stop=NEVER)
    path = tmp_path / f"alone-{rank}.ckpt"
    assert RUNTIMES["Trainer"](alone, path, accelerator="cpu", devices=1).equal(weights)


@pytest.mark.slow
@accelerator.lightning_ddp
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("workers", [0, 1])
@accelerator.ranks(2, timeout=280)
def test_dropout_and_collate_fn_on_an_accelerator(runtime, workers, tmp_path):
    multiprocessing.set_forkserver_preload(["tests.support.noisy_job"])
    check_same_ranks(runtime, tmp_path, Job(workers, has_dropout=True), accelerator="cuda")
