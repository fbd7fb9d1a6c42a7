"""Compares the guides' CLIP module, batch norm and neighbor search with a single process."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning import LightningModule
from torch import Tensor, nn
from torch.nn.functional import normalize
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import update_bn
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.nn import ClipLoss, global_mean
from collectives.testing import simulate
from tests.support.custom_loss import diagonal_loss, load_guide
from tests.support.docs import run_command, script
from tests.support.lightning_runners import make_runtime

guide = load_guide()
CLIP_SCRIPT = script("docs/howto/contrastive.md", "train_clip.py")
# For each world size, the ranks' batch sizes in three steps with 7, 4 and 5 samples.
STEPS = {
    1: [[7], [4], [5]],
    2: [[6, 1], [0, 4], [2, 3]],
    3: [[4, 0, 3], [0, 1, 3], [2, 2, 1]],
}


def assert_same(actual: object, expected: object) -> None:
    assert_close(actual, expected, rtol=0, atol=1e-10)


def gradients(module: nn.Module) -> dict[str, Tensor | None]:
    return {name: parameter.grad for name, parameter in module.named_parameters()}


# ---- ClipLoss in a LightningModule ---------------------------------------------------------------


@pytest.mark.slow
def test_clip_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train_clip.py").write_text(CLIP_SCRIPT)
    run_command("python train_clip.py")
    (checkpoint,) = tmp_path.rglob("*.ckpt")
    assert torch.load(checkpoint)["global_step"] == 4  # 64 samples in global batches of 16.


@pytest.mark.filterwarnings("ignore")
@pytest.mark.ranks(1, 2, 3)
def test_clip_has_the_weights_and_logs_of_a_single_process(rank: int, world_size: int) -> None:
    namespace: dict[str, Any] = {"__name__": "train_clip"}
    exec(CLIP_SCRIPT, namespace)
    torch.manual_seed(0)
    dataset = TensorDataset(torch.randn(16, 8).double(), torch.randn(16, 6).double())
    reference = namespace["Clip"](nn.Linear(8, 4), nn.Linear(6, 4)).double()
    model = deepcopy(reference)
    steps = torch.arange(16).split([7, 4, 5])
    local = [x.split(sizes)[rank] for x, sizes in zip(steps, STEPS[world_size], strict=True)]
    trainer = make_runtime("Trainer", max_epochs=1)
    trainer.fit(model, DataLoader(dataset, batch_size=None, sampler=local))

    optimizer = reference.configure_optimizers()
    losses = []
    for indices in steps:
        images, texts = dataset[indices]
        images, texts = reference.image_encoder(images), reference.text_encoder(texts)
        logits = reference.log_scale.exp() * normalize(images) @ normalize(texts).T
        loss = (diagonal_loss(logits) + diagonal_loss(logits.T)) / 2
        losses += [loss] * len(indices)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    assert_same(gradients(model), gradients(reference))
    assert_same(model.state_dict(), reference.state_dict())
    assert_close(trainer.callback_metrics["loss_step"].float(), losses[-1].float())
    assert_close(trainer.callback_metrics["loss_epoch"].float(), torch.stack(losses).mean().float())


# ---- batch norm ----------------------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore:`broadcast_buffers` is deprecated")
@pytest.mark.parametrize("broadcast", [True, False])
@pytest.mark.ranks(1, 2, 3)
def test_batch_norm_under_ddp(rank: int, world_size: int, broadcast: bool) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    for layer, shape in [
        (nn.BatchNorm1d, (3,)),
        (nn.BatchNorm1d, (3, 2)),
        (nn.BatchNorm2d, (3, 2, 4)),
        (nn.BatchNorm3d, (3, 2, 1, 4)),
    ]:
        torch.manual_seed(0)
        encoder = nn.Linear(shape[-1], shape[-1])
        reference = nn.Sequential(encoder, layer(3)).double()
        model = nn.Sequential(deepcopy(encoder), guide.GlobalBatchNorm(3)).double()
        wrapped = DistributedDataParallel(model, broadcast_buffers=broadcast)
        optimizer = torch.optim.SGD([*model.parameters(), *reference.parameters()], lr=0.1)
        steps = [(sizes, training) for sizes in STEPS[world_size] for training in (True, False)]
        for sizes, training in steps:
            x, targets = torch.randn(2, sum(sizes), *shape, dtype=torch.float64) + 2
            optimizer.zero_grad()
            expected = reference.train(training)(x)
            (expected - targets).square().mean().backward()
            actual = wrapped.train(training)(x.split(sizes)[rank])
            errors = actual - targets.split(sizes)[rank]
            ring.join(global_mean(errors.square().flatten(), ring)).backward()
            assert_same(actual, expected.split(sizes)[rank])
            assert_same(gradients(model), gradients(reference))
            assert_same(model.state_dict(), reference.state_dict())
            optimizer.step()


def run_batch_norm(x: Tensor, sizes: list[int]) -> tuple[Tensor, list[Any]]:
    """Return the output for the global batch, and each rank's layer."""
    layers = [guide.GlobalBatchNorm(x.size(1)) for _ in sizes]
    outputs = simulate(len(sizes), lambda a: layers[a.rank](x.split(sizes)[a.rank]).detach())
    return torch.cat(outputs), layers


@pytest.mark.parametrize(
    ("dtype", "mean", "std"),
    [(torch.float32, 1e4, 1), (torch.float16, 0, 1e3), (torch.bfloat16, 100, 1)],
    ids=str,
)
def test_batch_norm_is_accurate(dtype: torch.dtype, mean: float, std: float) -> None:
    torch.manual_seed(0)
    x = (mean + std * torch.randn(32, 3)).to(dtype)
    reference = nn.BatchNorm1d(3).double()
    expected = reference(x.double())
    actual, layers = run_batch_norm(x, [20, 0, 12])
    assert actual.dtype == dtype
    assert_close(actual.double(), expected, rtol=0, atol=0.01)
    assert_close(layers[1].running_var, reference.running_var.float())


@pytest.mark.parametrize("sizes", [[0, 0], [0, 1]], ids=str)
def test_batch_norm_keeps_its_statistics_with_fewer_than_two_values(sizes: list[int]) -> None:
    actual, layers = run_batch_norm(torch.full((sum(sizes), 1), 5.0), sizes)
    assert actual.tolist() == [[0]] * sum(sizes)
    assert [(x.running_mean.item(), x.running_var.item()) for x in layers] == [(0, 1)] * 2


def test_batch_norm_in_eval_mode_runs_on_one_rank() -> None:
    layer, x = guide.GlobalBatchNorm(3).eval(), torch.randn(4, 3)
    actual, _ = simulate(2, lambda adapter: None if adapter.rank else layer(x))
    assert_close(actual, nn.BatchNorm1d(3).eval()(x))


def test_batch_norm_with_stochastic_weight_averaging() -> None:
    batches = torch.randn(3, 5, 3)
    reference = nn.BatchNorm1d(3)
    update_bn(batches, reference)

    def program(adapter: Adapter) -> dict[str, Any]:
        layer = guide.GlobalBatchNorm(3)
        update_bn(batches.split([4, 1], dim=1)[adapter.rank], layer)
        return layer.state_dict()

    assert_close(simulate(2, program), [reference.state_dict()] * 2)


def test_batch_norm_has_second_derivatives_before_an_in_place_layer() -> None:
    def penalized_gradient(layer: type[nn.Module], x: Tensor) -> Tensor:
        x = x.clone().requires_grad_()
        loss = nn.Sequential(layer(3), nn.ReLU(inplace=True), layer(3)).double()(x).sin().sum()
        (gradient,) = torch.autograd.grad(loss, x, create_graph=True)
        (loss + gradient.square().sum()).backward()
        return x.grad

    torch.manual_seed(0)
    x = torch.randn(6, 3, dtype=torch.float64)
    shards = x.split([0, 6])
    actual = simulate(2, lambda a: penalized_gradient(guide.GlobalBatchNorm, shards[a.rank]))
    assert_close(torch.cat(actual), penalized_gradient(nn.BatchNorm1d, x))


# ---- nearest neighbors ---------------------------------------------------------------------------


@pytest.mark.parametrize("k", [1, 3, 20])
@pytest.mark.parametrize(
    ("sizes", "shards"),
    [
        ([7], [9]),
        ([6, 1], [2, 7]),
        ([4, 0, 3], [0, 8, 1]),
        ([0, 0], [4, 5]),
        ([6, 1], [0, 0]),
    ],
    ids=str,
)
def test_nearest_labels(sizes: list[int], shards: list[int], k: int) -> None:
    torch.manual_seed(0)
    queries, bank = torch.randn(sum(sizes) + sum(shards), 4).split([sum(sizes), sum(shards)])
    labels = 100 + torch.arange(len(bank))

    def program(adapter: Adapter) -> Any:
        shard = [x.split(shards)[adapter.rank] for x in (bank, labels)]
        return guide.nearest(queries.split(sizes)[adapter.rank], *shard, k, Exchange(Ring, adapter))

    scores, best = (queries @ bank.T).topk(min(k, len(bank)))
    expected = list(zip(scores.split(sizes), labels[best].split(sizes), strict=True))
    assert_close(simulate(len(sizes), program), expected)


@pytest.mark.parametrize("k", [1, 3])
@pytest.mark.ranks(1, 2, 3)
def test_nearest_features_under_ddp(rank: int, world_size: int, k: int) -> None:
    torch.manual_seed(0)
    ring = Exchange(Ring, RawDDPAdapter())
    reference = nn.Linear(5, 4, dtype=torch.float64)
    model = deepcopy(reference)
    wrapped = DistributedDataParallel(model)
    bank = torch.randn(9, 4, dtype=torch.float64)
    shard = bank.split({1: [9], 2: [2, 7], 3: [0, 8, 1]}[world_size])[rank]

    def losses(queries: Tensor, scores: Tensor, neighbors: Tensor) -> Tensor:
        return scores.logsumexp(1) + (queries[:, None] - neighbors).square().sum((1, 2))

    for sizes in STEPS[world_size]:
        x = torch.randn(sum(sizes), 5, dtype=torch.float64)
        queries = reference(x)
        scores, best = (queries @ bank.T).topk(k)
        losses(queries, scores, bank[best]).mean().backward()
        queries = wrapped(x.split(sizes)[rank])
        actual = guide.nearest(queries, shard, shard, k, ring)
        ring.join(global_mean(losses(queries, *actual), ring)).backward()
        assert_same(actual, [y.split(sizes)[rank] for y in (scores, bank[best])])
        assert_same(gradients(model), gradients(reference))


class NearestNeighborModel(LightningModule):
    """NNCLR, reduced to one direction. Its bank is updated in place before backward."""

    def __init__(self, norm: nn.Module, bank: Tensor) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.encoder = nn.Sequential(nn.Linear(5, 4), norm).double()
        self.bank = bank.clone()
        self.ring = Exchange(Ring, LightningAdapter(self))

    def training_step(self, batch: list[Tensor]) -> Any:
        first, second = (normalize(self.encoder(x)) for x in batch)
        _, neighbors = guide.nearest(first.detach(), self.bank, self.bank, 1, self.ring)
        self.bank.neg_()
        return ClipLoss(self.ring)(neighbors[:, 0], second, logit_scale=10.0)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.slow
@pytest.mark.ranks(3)
def test_recipes_work_together_in_a_trainer(rank: int) -> None:
    torch.manual_seed(1)
    dataset = TensorDataset(*torch.randn(2, 16, 5, dtype=torch.float64))
    bank = normalize(torch.randn(9, 4, dtype=torch.float64))
    model = NearestNeighborModel(guide.GlobalBatchNorm(4), bank.split([0, 8, 1])[rank])
    steps = torch.arange(16).split([7, 4, 5])
    local = [x.split(sizes)[rank] for x, sizes in zip(steps, STEPS[3], strict=True)]
    trainer = make_runtime("Trainer", max_epochs=1)
    trainer.fit(model, DataLoader(dataset, batch_size=None, sampler=local))

    reference = NearestNeighborModel(nn.BatchNorm1d(4), bank)
    optimizer = reference.configure_optimizers()
    for indices in steps:
        first, second = (normalize(reference.encoder(x)) for x in dataset[indices])
        logits = 10 * bank[(first @ bank.T).argmax(1)] @ second.T
        bank = -bank
        optimizer.zero_grad()
        ((diagonal_loss(logits) + diagonal_loss(logits.T)) / 2).backward()
        optimizer.step()
    assert_same(model.state_dict(), reference.state_dict())
