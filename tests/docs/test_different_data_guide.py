"""Compares the examples in "When ranks have different data" with a single process."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import partial
from typing import Any

import lightning
import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, even_steps
from collectives.errors import ExchangeMismatch
from collectives.nn import global_mean
from tests.support import docs
from tests.support.lightning_runners import make_runtime

pytestmark = [pytest.mark.ranks(3, timeout=100), pytest.mark.filterwarnings("ignore:::lightning")]

PAGE = "docs/howto/different_data.md"
UNEVEN = [3, 1, 2]
BAD_STEP = 1

exact = partial(torch.testing.assert_close, rtol=1e-10, atol=1e-10)


def example(name: str) -> Any:
    namespace: dict[str, Any] = {}
    for _, code in docs.blocks(PAGE):
        exec(code, namespace)
    return namespace[name]


def inline_example(containing: str) -> str:
    snippets: list[str] = re.findall(r"`([^`\n]+)`", (docs.ROOT / PAGE).read_text("utf-8"))
    (snippet,) = [snippet for snippet in snippets if containing in snippet]
    return snippet


def as_loader(batches: Any) -> DataLoader[Any]:
    return DataLoader(batches, batch_size=None)


def make_adam(model: nn.Module) -> torch.optim.Optimizer:
    """Unlike plain SGD, Adam changes the weights even if the gradients are zero."""
    return torch.optim.Adam(model.parameters(), lr=0.1)


# ---- a rank has no samples of some kind ----------------------------------------------------------


class Tower(nn.Sequential):
    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(nn.Conv2d(3, 2, 2), nn.Linear(2, 2))
        self.double()

    def forward(self, images: Tensor) -> Any:
        return self[1](self[0](images).view(len(images), -1).tanh())  # This rejects an empty batch.


def wrap(tower: Tower, wrapper: str) -> nn.Module:
    if wrapper == "DDP":
        return DistributedDataParallel(tower)
    for module in (*tower, tower):
        fully_shard(module, mesh=init_device_mesh("cpu", (3,)))
    return tower


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2"])
def test_rank_without_images(wrapper: str, rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    single, tower = Tower(), Tower()
    model = wrap(tower, wrapper)
    for sizes in ([3, 0, 2], [0, 0, 5], [1, 3, 1]):
        images, targets = torch.randn(5, 3, 2, 2).double(), torch.randn(5, 2).double()
        local = [x.split(sizes)[rank] for x in (images, targets)]
        ring.join(example("image_loss")(model, *local, ring)).backward()
        (single(images) - targets).square().mean().backward()
        grads = [p.grad for p in tower.parameters()]
        full = [grad.full_tensor() if isinstance(grad, DTensor) else grad for grad in grads]
        exact(full, [p.grad for p in single.parameters()])


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2"])
def test_step_without_any_images(wrapper: str, rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    single, tower = Tower(), Tower()
    model = wrap(tower, wrapper)
    single_optimizer, optimizer = make_adam(single), make_adam(tower)
    for sizes in ([3, 0, 2], [0, 0, 0], [0, 1, 0]):
        images = torch.randn(sum(sizes), 3, 2, 2).double()
        targets = torch.randn(sum(sizes), 2).double()
        local = [x.split(sizes)[rank] for x in (images, targets)]
        optimizer.zero_grad()
        ring.join(example("image_loss")(model, *local, ring)).backward()
        names = {"ring": ring, "tower": tower, "num_images": sizes[rank]}
        exec(inline_example("num_images"), names)
        optimizer.step()

        if len(images):
            single_optimizer.zero_grad()
            (single(images) - targets).square().mean().backward()
            single_optimizer.step()
    full = [p.full_tensor() if isinstance(p, DTensor) else p for p in tower.parameters()]
    exact(full, list(single.parameters()))


# ---- skipping a batch ----------------------------------------------------------------------------


class Encoder(nn.Linear):
    """A layer that runs out of memory if its input is infinite."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(4, 4, dtype=torch.float64)

    def forward(self, x: Tensor) -> Tensor:
        if x.isinf().any():
            raise torch.OutOfMemoryError
        return super().forward(x)


def pairwise_loss(features: Tensor) -> Tensor:
    return (features @ features.T).logsumexp(1).mean()


def global_batches() -> Tensor:
    return torch.randn(4, 6, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def local_batches(rank: int, bad_value: float) -> list[Tensor]:
    """Return this rank's batches, of which only rank 1 has a bad one."""
    batches = [batch.split(UNEVEN)[rank] for batch in global_batches()]
    if rank == 1:
        batches[BAD_STEP].fill_(bad_value)
    return batches


def check_weights(encoder: nn.Module, steps: Iterable[int] = (0, 2, 3)) -> None:
    """Compare with a single process that only trains on the given steps."""
    single = Encoder()
    optimizer = make_adam(single)
    for step in steps:
        optimizer.zero_grad()
        batch = global_batches()[step]
        (pairwise_loss(single(batch)) + single(batch).square().sum() / 3).backward()
        optimizer.step()
    exact(list(encoder.parameters()), list(single.parameters()))


def distributed_loss(features: Tensor, ring: Exchange) -> Tensor:
    """Return a loss that's only NaN on the rank whose features are."""
    return pairwise_loss(ring.all_gather(features).nan_to_num()) + features.square().sum()


def wrap_encoder(runtime: str) -> tuple[Any, Exchange]:
    if runtime == "DDP":
        return DistributedDataParallel(Encoder()), Exchange(Ring, RawDDPAdapter())
    fabric = make_runtime("Fabric", precision="64-true")
    fabric.launch()
    torch.set_default_dtype(torch.float64)  # Fabric casts the outputs to this dtype.
    return fabric.setup(Encoder()), Exchange(Ring, FabricAdapter(fabric))


@pytest.mark.slow
def test_error_for_a_skipped_batch_leads_to_the_guide(rank: int) -> None:
    model, ring = wrap_encoder("DDP")

    def train() -> None:
        for batch in local_batches(rank, torch.nan):
            loss = distributed_loss(model(batch), ring)
            if loss.isfinite():
                ring.join(loss).backward()

    first_cause = r"unless you call join\. - A rank skips its batch.*? Skip it on all ranks"
    with pytest.raises(ExchangeMismatch, check=docs.advises(first_cause)):
        train()


@pytest.mark.sample("ranks=3-DDP")
@pytest.mark.parametrize("runtime", ["DDP", "Fabric"])
def test_skipping_a_nan(runtime: str, rank: int) -> None:
    model, ring = wrap_encoder(runtime)
    optimizer = make_adam(model)
    for batch in local_batches(rank, torch.nan):
        example("train_step")(lambda x: distributed_loss(model(x), ring), batch, optimizer, ring)
    check_weights(model)


@pytest.mark.slow
@pytest.mark.parametrize("runtime", ["DDP", "Fabric"])
def test_skipping_after_running_out_of_memory(runtime: str, rank: int) -> None:
    model, ring = wrap_encoder(runtime)
    optimizer = make_adam(model)
    for batch in local_batches(rank, torch.inf):
        optimizer.zero_grad()
        features = example("try_to_encode")(model, batch, ring)
        if features is not None:
            ring.join(distributed_loss(features, ring)).backward()
            optimizer.step()
    check_weights(model)


@pytest.mark.slow
def test_restoring_batch_norm_statistics(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    ddp, single = DistributedDataParallel(nn.BatchNorm1d(4).double()), nn.BatchNorm1d(4).double()
    for step, batch in enumerate(global_batches()):
        if step != BAD_STEP:
            single(batch)
        elif rank == 0:  # DDP would copy this rank's NaNs to the others.
            batch.fill_(torch.nan)
        saved = [buffer.clone() for buffer in ddp.buffers()]
        loss = ring.join(ddp(batch).sum())
        if ring.all_reduce(loss.detach()).isfinite():
            loss.backward()
        else:
            for buffer, values in zip(ddp.buffers(), saved, strict=True):
                buffer.copy_(values)
    exact(list(ddp.buffers()), list(single.buffers()))


class Module(lightning.LightningModule):
    skips = False

    def __init__(self, **methods: Any) -> None:
        super().__init__()
        self.encoder = Encoder()
        self.ring = Exchange(Ring, LightningAdapter(self))
        for name, method in methods.items():
            setattr(self, name, method.__get__(self))

    def compute_loss(self, batch: Tensor) -> Tensor:
        return distributed_loss(self.encoder(batch), self.ring)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return make_adam(self)


def step_that_may_run_out_of_memory(self: Module, batch: Tensor) -> Any:
    features = example("try_to_encode")(self.encoder, batch, self.ring)
    exec(inline_example("self.skips ="), {"self": self, "features": features})
    if self.skips:
        return 0 * sum(p.sum() for p in self.parameters())
    return distributed_loss(features, self.ring)


@pytest.mark.slow
@pytest.mark.parametrize("problem", ["NaN", "memory"])
def test_skipping_with_a_trainer(problem: str, rank: int) -> None:
    step = example("training_step") if problem == "NaN" else step_that_may_run_out_of_memory
    hook = example("on_before_optimizer_step")
    module = Module(training_step=step, on_before_optimizer_step=hook)
    batches = local_batches(rank, torch.nan if problem == "NaN" else torch.inf)
    make_runtime("Trainer", max_epochs=1).fit(module, as_loader(batches))
    check_weights(module)


# ---- a loop ends at different times --------------------------------------------------------------


@pytest.mark.slow
def test_generation(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    torch.manual_seed(0)
    count_up = nn.Embedding(10, 10)
    count_up.weight.data = torch.eye(10).roll(1, dims=1)
    ddp = DistributedDataParallel(count_up)

    def model(tokens: Tensor) -> Tensor:
        logits: Tensor = ring.shift(ddp(tokens), shapes="discover")
        return ring.shift(logits, -1, shapes="discover")

    prompts = torch.tensor([[8], [7], [5]]).split([2, 0, 1])
    expected = torch.tensor([[8, 9, 9, 9, 9], [7, 8, 9, 9, 9], [5, 6, 7, 8, 9]]).split([2, 0, 1])
    exact(example("generate")(model, prompts[rank], 9, ring), expected[rank])


@pytest.mark.slow
def test_solver(rank: int) -> None:
    start = torch.tensor([1.0, 2.0, 3.0, 90.0, 0.0, 100.0])
    names: dict[str, Any] = {"ring": Exchange(Ring, RawDDPAdapter()), "tolerance": 1.0}
    for step in range(10):
        names["residual"] = (start / 2**step).split(UNEVEN)[rank]
        assert eval(inline_example("residual"), names) == ((start / 2**step).norm() < 1.0)


@pytest.mark.slow
def test_stopping_a_trainer(rank: int) -> None:
    def step(self: Module, batch: Tensor, index: int) -> Tensor:
        names = {"self": self, "ring": self.ring, "wants_to_stop": rank == 2 and index == 1}
        exec(inline_example("should_stop"), names)
        return self.compute_loss(batch)

    module = Module(training_step=step)
    batches = [batch.split(UNEVEN)[rank] for batch in global_batches()]
    make_runtime("Trainer").fit(module, as_loader(batches))
    check_weights(module, steps=[0, 1])


# ---- the keys of a dict differ -------------------------------------------------------------------


@pytest.mark.slow
def test_metrics_with_different_keys(rank: int) -> None:
    scores = [{"dog": [1.0, 2.0], "cat": [5.0]}, {}, {"bird": [7.0], "dog": [6.0]}][rank]

    def log_metrics(self: Module) -> None:
        metrics = {key: torch.tensor(values) for key, values in scores.items()}
        self.log_dict(example("average_metrics")(metrics, self.ring), sync_dist=True)

    module = Module(validation_step=lambda *_: None, on_validation_epoch_end=log_metrics)
    logged = make_runtime("Trainer").validate(module, as_loader([0]), verbose=False)
    assert logged == [{"bird": 7.0, "cat": 5.0, "dog": 3.0}]


def test_training_on_every_batch(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    batches = [[[1.0, 2.0], [4.0]], [[6.0]], []][rank]
    weight = torch.ones((), requires_grad=True)
    losses = []
    for batch in even_steps(batches, ring, mode="max_size"):
        x = torch.empty(0) if batch is None else torch.tensor(batch)
        loss = global_mean(weight * x, ring)
        ring.join(loss).backward()
        losses.append(loss.item())
    assert losses == [3.0, 4.0]
