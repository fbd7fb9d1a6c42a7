"""The script for launcher tests: ``python -m tests.support.script RUNTIME FOLDER [STRATEGY]``.

Every rank trains and saves its results to ``FOLDER/<rank>.pt``. The environment variables ``HOSTS``
(default 1) and ``RANKS`` (default 2) set the number of nodes and the number of ranks per node.
"""

from __future__ import annotations

import os
import signal
import sys
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import torch

from collectives import Exchange

from .local_ray import local_ray
from .recipe import Net, Recipe, assert_weights_close, full_weights, reference
from .runtimes import train

__all__ = ["check_reports", "main"]


def report(folder: Path, net: Net) -> None:
    """Save this process's rank information, process ID and weights."""
    assert isinstance(net.exchange, Exchange)
    context = net.exchange._endpoint.settings.adapter.context()
    ranks = (context.rank, context.size, context.local_rank, context.node_rank)
    torch.save((ranks, os.getpid(), full_weights(net)), folder / f"{context.rank}.pt")


def check_reports(folder: Path, size: int = 2, per_host: int = 2, epochs: int = 1) -> None:
    """Assert that each process had the expected rank and matched the single-process weights."""
    expected = reference(Recipe(precision="32-true"), *[size] * epochs)
    processes = set()
    for rank in range(size):
        place, process, weights = torch.load(folder / f"{rank}.pt")
        node_rank, local_rank = divmod(rank, per_host)
        assert place == (rank, size, local_rank, node_rank)
        assert_weights_close(weights, expected, "32-true")
        processes.add(process)
    assert len(processes) == size


def die_once(mark: Path, net: Net) -> None:
    """Kill the last rank after its first step, but only on the first attempt."""
    if net.exchange.rank == net.exchange.size - 1 and not mark.exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def main(runtime: str, folder: Path, strategy: str = "", **overrides: Any) -> None:
    """Train the model. If torchrun allows restarts, kill a rank and resume from a checkpoint."""
    hosts, ranks = (int(os.environ.get(name, n)) for name, n in (("HOSTS", "1"), ("RANKS", "2")))
    if runtime in ("lightning", "fabric"):
        overrides = {
            "devices": ranks,
            "num_nodes": hosts,
            "strategy": strategy or "ddp",
            **overrides,
        }
        if "KUBERNETES_PORT" in os.environ:
            from lightning.fabric.plugins.environments.kubeflow import KubeflowEnvironment

            overrides["plugins"] = [KubeflowEnvironment()]
    elif strategy:
        overrides = {"devices": ranks, "strategy": strategy}
    middle = folder / "middle.ckpt"
    if os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") == "0":
        recipe = Recipe(precision="32-true", at_end=partial(report, folder))
    else:
        if not middle.exists():
            train(runtime, Recipe(precision="32-true", save=middle), **overrides)
        recipe = Recipe(
            precision="32-true",
            resume=middle,
            after_step=partial(die_once, folder / "killed"),
            at_end=partial(report, folder),
        )
    train(runtime, recipe, **overrides)


def ray_main(runtime: str, folder: Path) -> None:
    """Run ``main`` in two Ray Train workers. Ray creates the process group."""
    import ray.train
    from ray.train.torch import TorchConfig, TorchTrainer

    def work() -> None:
        overrides: dict[str, Any] = {}
        if runtime == "lightning":
            from ray.train.lightning import RayDDPStrategy, RayLightningEnvironment

            overrides = {"strategy": RayDDPStrategy(), "plugins": [RayLightningEnvironment()]}
        main(runtime, folder, **overrides)

    with local_ray(cpus=2):
        TorchTrainer(
            work,
            torch_config=TorchConfig(backend="gloo"),
            scaling_config=ray.train.ScalingConfig(num_workers=2),
            run_config=ray.train.RunConfig(storage_path=str(folder), name="run"),
        ).fit()


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    (ray_main if "UNDER_RAY" in os.environ else main)(sys.argv[1], Path(sys.argv[2]), *sys.argv[3:])
