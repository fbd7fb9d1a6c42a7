"""Preempts a Lightning job on two nodes, and resumes it."""

from __future__ import annotations

import os
import random
import signal
import time
import warnings
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import LambdaCallback, OnExceptionCheckpoint

from adapters.lightning import Preemption
from collectives import read_checkpoint
from tests.support.hosts import Cluster, Job
from tests.support.preemption import LARGE, SMALL, Preemptible, fake_scontrol, loader, strategy_for

pytestmark = pytest.mark.hosts

ENDLESS = 10**6


def train(make: Callable[[], Any], *, epochs: int, ranks_per_node: int, folder: str) -> None:
    """Resume from the checkpoint in the folder, if there is one, and save the final weights."""
    warnings.simplefilter("ignore")
    callbacks: list[Any] = [
        Preemption(),
        LambdaCallback(on_train_start=lambda trainer, _: print(f"FROM {trainer.global_step}.")),
    ]
    path = Path(folder, "on_exception.ckpt")
    is_slurm = "SLURM_NTASKS" in os.environ  # Lightning then finds the checkpoint by itself.
    if not is_slurm:
        callbacks.append(OnExceptionCheckpoint(folder))
    model = make()
    trainer = pl.Trainer(
        accelerator="cpu",
        strategy=strategy_for(model),
        num_nodes=2,
        devices=ranks_per_node,
        max_epochs=epochs,
        default_root_dir=folder,
        callbacks=callbacks,
        enable_checkpointing=not is_slurm,
        use_distributed_sampler=False,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, loader(), loader(), ckpt_path=path if path.exists() else None)
    torch.save(model.state_dict(), f"{folder}-{trainer.global_rank}.pt")


def launch(
    cluster: Cluster,
    make: Callable[[], Any],
    *,
    epochs: int,
    ranks_per_node: int = 1,
    folder: str = "run",
    slurm: bool = False,
) -> Job:
    program = partial(train, make, epochs=epochs, ranks_per_node=ranks_per_node, folder=folder)
    variables = {"LOCAL_WORLD_SIZE": str(ranks_per_node), "TORCHELASTIC_RUN_ID": "test"}
    if slurm:
        variables = fake_scontrol(cluster.directory / "bin")
    return cluster.ranks(program, ranks_per_node, env=variables, slurm=slurm)


def check_final_weights(cluster: Cluster, make: Callable[[], Any], **options: Any) -> None:
    """Finish the preempted run, and compare it with one that was never interrupted."""
    job = launch(cluster, make, **options)
    assert "FROM 0." not in job.check()
    launch(cluster, make, folder="uninterrupted", **options).check()
    for rank in range(len(job.processes)):
        actual = torch.load(cluster.directory / f"run-{rank}.pt")
        expected = torch.load(cluster.directory / f"uninterrupted-{rank}.pt")
        torch.testing.assert_close(actual, expected)


# ---- while a rank waits in an exchange -----------------------------------------------------------


def late_on_rank_0(rows: int) -> Preemptible:
    """Return a model whose rank 0 computes until the test has sent the signal."""

    def visit(place: str) -> None:
        if place == "before the exchange" and model.position == (1, 1):
            print("ARRIVED")
            while model.global_rank == 0 and not Path("signaled").exists():
                time.sleep(0.01)

    model = Preemptible(rows=rows)
    model.visit = visit
    return model


@pytest.mark.sample(1)
@pytest.mark.parametrize("rows", [SMALL, LARGE])
def test_sigterm_while_a_rank_waits_in_an_exchange(rows: int) -> None:
    make = partial(late_on_rank_0, rows)
    with Cluster(2) as cluster:
        job = launch(cluster, make, epochs=3)
        assert job.wait_for("ARRIVED", count=2), job.report()
        time.sleep(0.2)  # The outcome is the same if rank 1 is not yet waiting.
        for process in job.processes:
            process.send_signal(signal.SIGTERM)
        (cluster.directory / "signaled").touch()
        job.check(timeout=60)
        (checkpoint,) = read_checkpoint(cluster.directory / "run" / "on_exception.ckpt")
        assert checkpoint["global_step"] == 6
        check_final_weights(cluster, make, epochs=3)


# ---- at random moments ---------------------------------------------------------------------------


def unsteady(**options: Any) -> Preemptible:
    """Return a model whose ranks take turns at being late, everywhere in the loop."""
    generator = random.Random(os.environ.get("RANK") or os.environ["SLURM_PROCID"])
    model = Preemptible(**options)
    model.visit = lambda _: time.sleep(generator.choice([0, 0, 0.01]))
    return model


def preempt(job: Job, number: int, generator: random.Random) -> None:
    """Signal the ranks of the first node, of the second or of both, at a random moment."""
    count = len(job.processes)
    assert job.wait_for("FROM", count=count), job.report()
    time.sleep(generator.uniform(0.0, 0.4))
    first = job.processes[: count // 2]
    second = job.processes[count // 2 :]
    for process in generator.choice([first, second, job.processes, job.processes]):
        process.send_signal(number)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("number", "has_rank_local", "rows", "ranks_per_node"),
    [
        (signal.SIGTERM, False, LARGE, 1),
        (signal.SIGTERM, True, SMALL, 2),
        (signal.SIGUSR1, False, SMALL, 1),
        (signal.SIGUSR1, True, LARGE, 2),
    ],
)
def test_20_preemptions_at_random_moments(
    number: int, has_rank_local: bool, rows: int, ranks_per_node: int
) -> None:
    """Each job resumes from the checkpoint of the previous one."""
    make = partial(unsteady, rows=rows, has_rank_local=has_rank_local)
    slurm = number != signal.SIGTERM
    options: dict[str, Any] = {"ranks_per_node": ranks_per_node, "slurm": slurm}
    generator = random.Random(0)
    checkpoint: dict[str, Any] = {"global_step": 0}
    with Cluster(2, delay_ms=1) as cluster:
        folder = cluster.directory / "run"
        for _ in range(20):
            previous = {path: path.stat().st_mtime_ns for path in folder.glob("*.ckpt")}
            job = launch(cluster, make, epochs=ENDLESS, **options)
            preempt(job, number, generator)
            if slurm:
                assert job.wait_for("Requeued SLURM job", timeout=60), job.report()
                for process in job.processes:  # This is how SLURM ends a job that it has requeued.
                    process.send_signal(signal.SIGTERM)
            output = job.check(timeout=60)
            assert output.count(f"FROM {checkpoint['global_step']}.") == len(job.processes)
            newest = max(folder.glob("*.ckpt"), key=lambda path: path.stat().st_mtime_ns)
            assert newest.stat().st_mtime_ns != previous.get(newest)
            checkpoint = read_checkpoint(newest)[0]
        check_final_weights(cluster, make, epochs=checkpoint["epoch"] + 2, **options)


# ---- without a signal ----------------------------------------------------------------------------


def stops_on_rank_1(place: str, *, has_rank_local: bool) -> Preemptible:
    """Return a model whose rank 1 waits at this place of the sixth batch, for its end."""

    def visit(current: str) -> None:
        if current == place and model.position == (1, 1) and model.global_rank == 1:
            print("ARRIVED")
            signal.pause()
        elif model.position == (1, 0):  # The start may take longer than this.
            dist.distributed_c10d._set_pg_timeout(timedelta(seconds=4))

    model = Preemptible(has_rank_local=has_rank_local)
    model.visit = visit
    return model


@pytest.mark.slow
@pytest.mark.parametrize("has_rank_local", [False, True])
@pytest.mark.parametrize("fate", ["lost", "killed"])
@pytest.mark.parametrize("place", ["before the exchange", "after backward"])
def test_loss_of_a_rank_ends_a_run_that_saves_on_exceptions(
    place: str, fate: str, has_rank_local: bool
) -> None:
    with Cluster(2) as cluster:
        job = launch(
            cluster, partial(stops_on_rank_1, place, has_rank_local=has_rank_local), epochs=3
        )
        assert job.wait_for("ARRIVED"), job.report()
        if fate == "lost":
            cluster.power_off(1)
        else:
            job.processes[1].send_signal(signal.SIGKILL)
        assert job.wait(timeout=30)[0] == 1, job.report()
        last_error = job.output(0).rpartition("collectives.errors.")[2]
        expected = "cannot reach rank 1" if fate == "lost" else "rank 1 exited or closed"
        assert expected in last_error, job.report()
        assert "Connection reset" not in job.output(0)
        assert "of 1800 s" not in job.output(0)
        assert (cluster.directory / "run" / "on_exception.ckpt").exists() != has_rank_local
