"""The README's model with Lightning's ``ThroughputMonitor``, as in that callback's docstring."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.loggers import CSVLogger
from torch import Tensor

from tests.support.docs import script
from tests.support.lightning_runners import make_runtime

throughput = pytest.importorskip("lightning.fabric.utilities.throughput")  # It is new in 2.2.


class ByHand(torch.autograd.Function):
    """An exchange with both neighbors. On meta tensors, torch's own calls send nothing."""

    @staticmethod
    def forward(_: Any, to_left: Tensor, to_right: Tensor) -> tuple[Tensor, Tensor]:
        left, right = ((dist.get_rank() + offset) % dist.get_world_size() for offset in (-1, 1))
        from_left, from_right = torch.empty_like(to_right), torch.empty_like(to_left)
        sends = [dist.isend(to_left, left), dist.isend(to_right, right)]
        for work in [*sends, dist.irecv(from_right, right), dist.irecv(from_left, left)]:
            assert work is not None
            work.wait()
        return from_left, from_right

    @staticmethod
    def backward(_: Any, *gradients: Tensor) -> Any:
        return ByHand.apply(*gradients)  # type: ignore[no-untyped-call]

    @staticmethod
    def exchange(to_left: Tensor, to_right: Tensor) -> Any:
        return ByHand.apply(to_left, to_right)  # type: ignore[no-untyped-call]


def count_flops(model: Any) -> list[int]:
    def forward() -> Any:
        return model.training_step(torch.randn(8, 8, device="meta"))

    return [throughput.measure_flops(model, forward, loss_fn) for loss_fn in (None, Tensor.sum)]


@pytest.mark.ranks(2)
def test_the_readme_model_runs_with_a_throughput_monitor(rank: int, tmp_path: Path) -> None:
    readme: dict[str, Any] = {"__name__": "readme"}
    exec(script("README.md", "train_lightning.py"), readme)
    base: Any = readme["Model"]

    class Model(base):  # type: ignore[misc]
        def setup(self, **_: str) -> None:
            with torch.device("meta"):
                model = Model()
                counts = count_flops(model)
                assert model.ring.device.type == "cpu"
                model.ring = ByHand
                assert counts == count_flops(model) == [512, 1024]
            self.flops_per_batch = counts[1]

    trainer = make_runtime(
        "Trainer",
        callbacks=pl.callbacks.ThroughputMonitor(batch_size_fn=len, window_size=2),
        logger=CSVLogger(tmp_path, version=0),
        log_every_n_steps=1,
        max_epochs=1,
    )
    model = Model()
    trainer.fit(model, iter(torch.randn(4, 8, 8)))
    assert model.ring.stats()["exchanges"] == 8
    if rank == 0:
        assert trainer.logged_metrics["train/device/flops_per_sec"] > 0
