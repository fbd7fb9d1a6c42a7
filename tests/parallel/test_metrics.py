"""The metrics of torchmetrics count a sample once, however many ranks split it, or raise."""

from __future__ import annotations

import pickle
from typing import Any

import pytest
import torch
from lightning import LightningModule, Trainer
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader
from torchmetrics import (
    AUROC,
    Accuracy,
    CatMetric,
    ConfusionMatrix,
    MeanMetric,
    MetricCollection,
    MetricTracker,
    NormalizedRootMeanSquaredError,
    PearsonCorrCoef,
    StatScores,
    SumMetric,
)
from torchmetrics.utilities.distributed import gather_all_tensors

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, distributed_sampler
from collectives.errors import ArgumentError
from collectives.parallel import domain_parallel, metric_sync_fn, shard, to_local
from tests.support.lightning_runners import GroupEnvironment
from tests.support.sharded import noise

SCORES = noise(4, 6).sigmoid()
LABELS = (noise(4, 6, 1)[..., 0] > 0).long()
# The ranks along "y" share their samples.
MESHES = {
    2: [Mesh((1, 2), axes=("data", "y"))],
    3: [Mesh((1, 3), axes=("data", "y"))],
    4: [Mesh((2, 2), axes=("data", "y")), Mesh((2, 2), axes=("y", "data"))],
}


def evaluate(scores: Tensor, labels: Tensor, **options: Any) -> dict[str, Tensor]:
    classification = MetricCollection(
        [
            ConfusionMatrix("binary", **options),
            StatScores("binary", **options),
            Accuracy("binary", **options),
            AUROC("binary", **options),  # It keeps the sharded tensors.
        ]
    )
    total = SumMetric(**options)
    correlation = PearsonCorrCoef(**options)  # It combines the ranks' states by itself.
    rows = CatMetric(**options)
    classification.update(scores, labels)
    total.update(scores.sum())
    correlation.update(scores.flatten().float(), labels.flatten().float())
    rows.update(scores.sum(1))
    results = {"total": total.compute(), "rows": rows.compute(), "r": correlation.compute()}
    return classification.compute() | results


def replica_of(exchange: Exchange[Mesh]) -> tuple[Tensor, Tensor]:
    """Return the sharded scores and the labels of this rank's data-parallel replica."""
    mesh = exchange.topology
    axis = mesh.axes.index("data")
    replica = mesh.coords(exchange.rank)[axis]
    scores, labels = (x.chunk(mesh.shape[axis])[replica] for x in (SCORES, LABELS))
    return shard(scores, exchange, {1: "y"}), labels


@pytest.mark.sample("ranks=2")
@pytest.mark.filterwarnings("ignore::UserWarning")  # torchmetrics warns about its memory use.
@pytest.mark.ranks(2, 3, 4)
def test_the_sync_function_gives_the_result_of_single_process(world_size: int) -> None:
    expected = evaluate(SCORES, LABELS, sync_on_compute=False)
    for mesh in MESHES[world_size]:
        exchange = Exchange(mesh, RawDDPAdapter())
        sync = pickle.loads(pickle.dumps(metric_sync_fn(exchange, replicate="y")))
        torch.testing.assert_close(evaluate(*replica_of(exchange), dist_sync_fn=sync), expected)


@pytest.mark.sample("ranks=2")
@pytest.mark.filterwarnings("ignore::UserWarning")  # torchmetrics warns about its memory use.
@pytest.mark.ranks(2, 3, 4)
def test_by_default_ratios_are_right_and_counts_raise(world_size: int) -> None:
    expected = evaluate(SCORES, LABELS, sync_on_compute=False)
    for mesh in MESHES[world_size]:
        batch = replica_of(Exchange(mesh, RawDDPAdapter()))
        for ratio in (Accuracy("binary"), AUROC("binary")):
            ratio.update(*batch)
            torch.testing.assert_close(ratio.compute(), expected[type(ratio).__name__])
        for count in (ConfusionMatrix("binary"), StatScores("binary")):
            count.update(*batch)
            for _ in range(2):  # The error leaves the metric as it was.
                with pytest.raises(ArgumentError, match=r"identical metric states.*metric_sync_fn"):
                    count.compute()


@pytest.mark.ranks(2)
def test_values_of_each_rank_are_all_counted(rank: int) -> None:
    x = shard(torch.ones(6), Exchange(Ring, RawDDPAdapter()), {0: "ring"})
    different = SumMetric()
    different.update(1.0 + rank)
    assert different.compute() == 3

    # Equal states cannot be told from duplicates, so this needs the second remedy.
    equal = MetricTracker(SumMetric(dist_sync_fn=gather_all_tensors), maximize=True)
    equal.increment()
    equal.update(to_local(x))
    assert equal.compute() == 6


@pytest.mark.ranks(2)
def test_a_metric_that_misreads_the_states_of_a_single_rank() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    shard(SCORES, exchange, {1: "ring"})
    results = []
    choices: list[Any] = [
        {"sync_on_compute": False},
        {},
        {"dist_sync_fn": metric_sync_fn(exchange, replicate=0)},
    ]
    for options in choices:
        metric = NormalizedRootMeanSquaredError(num_outputs=6, **options)
        metric.update(SCORES.float(), SCORES.float().square())
        results.append(metric.compute())
    torch.testing.assert_close(results[1:], [results[0]] * 2)


class NoisyMean(MeanMetric):
    """Its computation draws a random number, modifies its state, and returns a string too."""

    def compute(self) -> Any:
        self.mean_value *= 2
        return {"value": super().compute() + torch.rand(()), "unit": "K"}


class NeedsTwoSamples(CatMetric):
    def compute(self) -> Any:
        if len(super().compute()) < 2:
            raise ValueError("too few samples")
        return 0.0


@pytest.mark.ranks(2)
def test_the_check_has_no_side_effects_and_misses_no_small_count() -> None:
    shard(SCORES, Exchange(Ring, RawDDPAdapter()), {1: "ring"})
    results = []
    for sync_on_compute in (False, True):
        torch.manual_seed(0)
        metric = NoisyMean(sync_on_compute=sync_on_compute)
        metric.update(3.0)
        results.append(metric.compute()["value"])
    assert results[0] == results[1]

    for rejected in (SumMetric(), NeedsTwoSamples()):
        rejected.update(torch.tensor([1e-9]))
        with pytest.raises(ArgumentError, match="identical metric states"):
            rejected.compute()


@pytest.mark.ranks(4)
def test_the_sync_function_rejects_states_that_it_does_not_see() -> None:
    exchange = Exchange(Mesh((2, 2), axes=("data", "y")), RawDDPAdapter())
    metric = SumMetric(dist_sync_fn=metric_sync_fn(exchange, replicate="y"))
    metric.add_state("masks", default=[])
    metric.update(shard(SCORES, exchange, {1: "y"}).sum())
    vars(metric)["masks"].append((b"run lengths",))
    with pytest.raises(ArgumentError, match="gathers some of its states without"):
        metric.compute()


@pytest.mark.ranks(4)
def test_the_sync_function_rejects_a_subgroup_and_its_fix_works() -> None:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "y"))
    exchange = Exchange.from_device_mesh(mesh["y"])
    total = shard(torch.ones(6), exchange, {0: "y"}).sum()
    rejected = SumMetric(dist_sync_fn=metric_sync_fn(exchange, replicate=0))
    rejected.update(total)
    with pytest.raises(ArgumentError, match="process_group= to the data-parallel group"):
        rejected.compute()
    hint = SumMetric(process_group=mesh.get_group("data"))
    hint.update(total)
    assert hint.compute() == 12


class Classifier(LightningModule):
    """Its scores are plain tensors, because the model pools over the sharded dimension."""

    def __init__(self) -> None:
        super().__init__()
        self.exchange = Exchange(Ring, LightningAdapter(self))
        self.model = domain_parallel(nn.AdaptiveAvgPool1d(1), self.exchange, dims={2: "ring"})
        self.unused = nn.Linear(1, 1)
        self.matrix = ConfusionMatrix(
            "binary", dist_sync_fn=metric_sync_fn(self.exchange, replicate="ring")
        )

    def val_dataloader(self) -> Any:
        samples: Any = list(zip(SCORES[:, None], LABELS[:, 0], strict=True))
        return DataLoader(
            samples, sampler=distributed_sampler(samples, self.exchange, replicate="ring")
        )

    def validation_step(self, batch: list[Tensor]) -> None:
        self.matrix.update(self.model(batch[0]).flatten(), batch[1])

    def on_validation_epoch_end(self) -> None:
        self.count = self.matrix.compute().sum()


@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers and shuffling.
@pytest.mark.ranks(2)
def test_confusion_matrix_under_a_trainer() -> None:
    module = Classifier()
    options: Any = {"accelerator": "cpu", "devices": 2, "plugins": GroupEnvironment()}
    Trainer(barebones=True, **options).validate(module, verbose=False)
    assert module.count == 4
