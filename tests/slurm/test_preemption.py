"""SLURM requeues or cancels the guide's jobs in the middle of an optimizer step."""

from __future__ import annotations

import time
from itertools import product
from typing import Any

import pytest
import torch

from collectives import read_checkpoint
from tests.support.docs import script
from tests.support.preemption import BATCHES, EPOCHS
from tests.support.slurm import Cluster, Job
from tests.support.slurm.guide import (
    PREEMPTION_GUIDE,
    REQUEUE,
    SRUN,
    SRUN_TORCHRUN,
    assert_no_library_warning,
)

pytestmark = [pytest.mark.slurm, pytest.mark.timeout(1200)]

RANKS = 4
STEPS_BEFORE_SIGNAL = 6
ALL_BATCHES = list(product(range(EPOCHS), range(BATCHES)))
TRAIN = script(PREEMPTION_GUIDE, "train_requeue.py")
PROJECT = """
from tests.support import preemption
from tests.support.slurm.model import Model

loader = preemption.loader({samples})
"""


def write_project(cluster: Cluster, *, interrupt: bool = True) -> None:
    cluster.write("my_project.py", PROJECT.format(samples=RANKS * BATCHES))
    cluster.write("train_requeue.py", TRAIN)
    if interrupt:
        cluster.write("interrupt", "")


@pytest.fixture(scope="module")
def uninterrupted() -> Any:
    """Return the final weights of a job that gets no signal."""
    with Cluster() as cluster:
        write_project(cluster, interrupt=False)
        cluster.submit(REQUEUE).check()
        weights, batches = torch.load(cluster.home / "0.pt")
    assert batches == ALL_BATCHES
    return weights


def approach_time_limit(cluster: Cluster, job: Job) -> None:
    """Shorten a job, so that SLURM sends the signal that the job has asked for."""
    job.wait_for("WAITING", count=RANKS)
    cluster.write("pause", "")
    cluster.run(f"scontrol update job={job.number} EndTime=now+120", as_root=True)
    job.wait_for("SIGNALED", count=RANKS)
    # The second attempt would inherit the short limit.
    cluster.run(f"scontrol update job={job.number} TimeLimit=4:00:00", as_root=True)
    (cluster.home / "pause").unlink()


def check_resumes(cluster: Cluster, job: Job, expected: Any) -> None:
    output = job.check()
    assert_no_library_warning(output)
    assert job.describe()["Restarts"] == "1"
    assert output.count("WAITING") == RANKS  # The log of the first attempt is kept.
    for rank in range(RANKS):
        weights, batches = torch.load(cluster.home / f"{rank}.pt")
        assert batches == ALL_BATCHES[STEPS_BEFORE_SIGNAL:]
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-6)


def test_job_is_requeued_before_its_time_limit(uninterrupted: Any, cluster: Cluster) -> None:
    write_project(cluster)
    job = cluster.submit(REQUEUE)
    approach_time_limit(cluster, job)
    check_resumes(cluster, job, uninterrupted)


def test_job_of_submitit_is_requeued(uninterrupted: Any, cluster: Cluster) -> None:
    write_project(cluster)
    cluster.write("submit.py", script(PREEMPTION_GUIDE, "submit.py"))
    cluster.run("python submit.py")
    job = cluster.latest_job()
    approach_time_limit(cluster, job)
    check_resumes(cluster, job, uninterrupted)


STALLING_PROJECT = f"""
import time
from itertools import count
from pathlib import Path

import torch

from tests.support.slurm import model

collated = count(1)
fetched = count(1)


def collate(samples):
    if next(collated) == {STEPS_BEFORE_SIGNAL}:
        while Path("pause").exists():
            time.sleep(0.05)
    return torch.stack(samples)


class Loader(torch.utils.data.DataLoader):
    def __iter__(self):
        batches = super().__iter__()
        for _ in range(len(self)):
            if next(fetched) == {STEPS_BEFORE_SIGNAL} and Path("pause").exists():
                print("WAITING")
            yield next(batches)


class Model(model.Model):
    def wait_for_signals(self, *_):
        if self.position == (1, 1):
            self.watch_handlers()  # The requeue signal has already arrived.
        else:
            super().wait_for_signals()


samples = torch.arange({RANKS * BATCHES})
loader = Loader(samples, collate_fn=collate, num_workers=1, persistent_workers=True)
"""


def test_workers_survive_the_requeue_signal(uninterrupted: Any) -> None:
    """The signal reaches the workers and their forkservers while the ranks wait for a batch."""
    with Cluster(signals_children=True) as cluster:
        write_project(cluster)
        cluster.write("my_project.py", STALLING_PROJECT)
        cluster.write("pause", "")
        job = cluster.submit(REQUEUE)
        job.wait_for("WAITING", count=RANKS)
        cluster.run(f"scancel --signal=USR1 {job.number}")
        time.sleep(2)  # scancel may return before the signal is delivered.
        (cluster.home / "pause").unlink()
        check_resumes(cluster, job, uninterrupted)


@pytest.mark.parametrize("batch_script", [SRUN, SRUN_TORCHRUN], ids=["srun", "srun torchrun"])
def test_scancel_leaves_a_checkpoint(batch_script: str, cluster: Cluster) -> None:
    write_project(cluster)
    callbacks = "Preemption(), L.pytorch.callbacks.OnExceptionCheckpoint('.')"
    cluster.write("train.py", TRAIN.replace("Preemption()", callbacks))
    job = cluster.submit(batch_script)
    job.wait_for("WAITING", count=RANKS)
    cluster.run(f"scancel {job.number}")
    output = job.check("CANCELLED")
    assert_no_library_warning(output)
    path = cluster.home / "on_exception.ckpt"
    assert path.exists(), output
    (checkpoint,) = read_checkpoint(path)
    assert checkpoint["global_step"] == STEPS_BEFORE_SIGNAL


WITHOUT_RESET = """
import submitit


def train():
    import lightning as L
    from adapters.lightning import Preemption
    from my_project import Model, loader

    L.Trainer(num_nodes=2, devices=1, max_epochs=1, callbacks=[Preemption()]).fit(Model(), loader)


executor = submitit.AutoExecutor("logs")
executor.update_parameters(nodes=2, tasks_per_node=1, timeout_min=240)
executor.submit(train)
"""


def test_handler_of_submitit_causes_one_warning(cluster: Cluster) -> None:
    write_project(cluster, interrupt=False)
    cluster.write("submit.py", WITHOUT_RESET)
    cluster.run("python submit.py")
    output = cluster.latest_job().check()
    assert output.count("Preemption: submitit handles SIGUSR2") == 1, output
