"""domain_parallel either rejects a model or makes it train just as it does in a single process."""

from __future__ import annotations

import copy
import io
import pickle
import random
import subprocess
import sys
from types import MethodType
from typing import Any

import numpy as np
import pytest
import torch
from lightning import Fabric, LightningModule, Trainer
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, distributed_sampler
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.parallel import domain_parallel, full_tensor, shard, to_local
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.convnets import ResNet, UNet, check_model, flat_gradients, relative_error
from tests.support.docs import advises
from tests.support.lightning_runners import GroupEnvironment
from tests.support.sharded import MESHES

EXAMPLE = torch.randn(2, 3, 16, 16, generator=torch.Generator().manual_seed(0))


def convert(model: nn.Module, exchange: Exchange) -> nn.Module:
    return domain_parallel(model, exchange, dims={2: 0})


def make_job(dense: bool = False) -> tuple[nn.Module, Tensor, Tensor]:
    """Return a classification or segmentation model, a batch of images, and their labels."""
    torch.manual_seed(0)
    model, labels = UNet(2) if dense else ResNet(), torch.randint(5, (4, 29, 18) if dense else (4,))
    return model.double(), torch.randn(4, 3, 29, 18).double(), labels


def expected_gradients(dense: bool = False, training: bool = True) -> Tensor:
    model, images, labels = make_job(dense)
    cross_entropy(model.train(training)(images), labels).backward()
    return flat_gradients(model)


@pytest.mark.parametrize("shape", [(1,), (2,), (3,), (5,), (2, 2)], ids=str)
def test_resnet_matches_single_process(shape: tuple[int, ...]) -> None:
    check_model(*make_job()[:2], shape)


@pytest.mark.sample("3-(2, 2, 2)")
@pytest.mark.parametrize(
    ("ndim", "shape"), [(1, (5,)), (2, (3,)), (3, (2, 2)), (3, (2, 2, 2))], ids=str
)
def test_unet_matches_single_process(ndim: int, shape: tuple[int, ...]) -> None:
    torch.manual_seed(0)
    x = torch.randn(2, 3, *(23, 13, 8)[:ndim])
    check_model(UNet(ndim).double(), x.double(), shape)


# docs/parallel/fields.md counts these architectures, and links here.
TIMM_MODELS = [
    "resnet18",
    "resnet26d",
    "seresnext26d_32x4d",
    "resnetv2_50d_gn",
    "resnest14d",
    "regnety_002",
    "densenet121",
    "mobilenetv3_small_050",
    "tf_efficientnet_b0",
    "convnext_atto",
    "hrnet_w18_small",
    "nf_resnet26",
    "convnextv2_atto",
    "mobilevit_xxs",
]


@pytest.mark.third_party
@pytest.mark.parametrize("name", TIMM_MODELS)
def test_timm_model_matches_single_process(name: str) -> None:
    timm = pytest.importorskip("timm", reason="timm needs torchvision; run `make matrix`")
    torch.manual_seed(0)
    model = timm.create_model(name, num_classes=5).double()
    for parameter in model.parameters():
        if parameter.abs().max() < 1e-3:  # Zero-initialized scales would hide residual branches.
            nn.init.uniform_(parameter, 0.1, 0.5)
    check_model(model, torch.randn(3, 3, 160, 32).double(), (2,))


def test_conversion_preserves_state_and_can_be_pickled() -> None:
    model = ResNet()
    state, random_state = copy.deepcopy(model.state_dict()), torch.get_rng_state()
    assert convert(model, Exchange(Ring, RawDDPAdapter())) is model
    assert model.training
    assert torch.equal(torch.get_rng_state(), random_state)
    torch.testing.assert_close(model.state_dict(), state, rtol=0, atol=0)
    assert torch.equal(pickle.loads(pickle.dumps(model))(EXAMPLE), model(x=EXAMPLE))


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("is_bound_again", [False, True])
def test_export_and_trace_in_single_process(is_bound_again: bool) -> None:
    original = ResNet().eval()
    model: Any = convert(copy.deepcopy(original), Exchange(Ring(4), RawDDPAdapter()))
    model = pickle.loads(pickle.dumps(model))
    if is_bound_again:  # As by accelerate's unwrap_model.
        model.forward = MethodType(model.forward.__func__, model)
    zeros = torch.zeros_like(EXAMPLE)
    exported = torch.export.export(model, (zeros,)).module()
    runs = [model, exported]
    if hasattr(torch.jit, "trace"):  # torch 2.16 has removed it.
        traced = torch.jit.trace(model, zeros)
        torch.jit.save(traced, io.BytesIO())  # Saving fails if the trace calls into Python.
        runs.append(traced)
    for run in runs:
        torch.testing.assert_close(run(EXAMPLE), original(EXAMPLE))


def test_invalid_inputs_raise() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = convert(nn.ReLU(), exchange)
        with pytest.raises(ExchangeMismatch, check=advises("distributed_sampler")):
            model(EXAMPLE + exchange.rank)
        with pytest.raises(ExchangeMismatch, match="different samples"):
            model(EXAMPLE, timestep=torch.tensor(exchange.rank))
        with pytest.raises(ArgumentError, match="expected a tensor"):
            model([1.0])
        with pytest.raises(ArgumentError, match="method names of ReLU"):
            domain_parallel(nn.ReLU(), exchange, dims={2: 0}, methods=["encode"])
        with pytest.raises(ArgumentError, match="dims must map"):
            domain_parallel(nn.ReLU(), exchange, dims={4: 0})(EXAMPLE)
        assert torch.equal(full_tensor(model(shard(EXAMPLE, exchange, {2: 0}))), EXAMPLE.relu())

    simulate(3, program)


def test_mismatch_names_the_operation_that_the_user_called() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        shard(EXAMPLE, exchange, {2 + exchange.rank: "ring"})

    with pytest.raises(ExchangeMismatch, match=r"shard\(dims=\{2: 'ring'\}"):
        simulate(2, program)


@pytest.mark.parametrize("shape", [(3,), (2, 2)], ids=str)
def test_input_gradient_and_gradient_penalty(shape: tuple[int, ...]) -> None:
    original = nn.Sequential(nn.Conv2d(3, 2, 3), nn.Tanh()).double()

    def penalize(model: nn.Module) -> tuple[Tensor, Tensor]:
        x = EXAMPLE.double().requires_grad_()
        (grad,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
        (grad.norm() - 1).square().backward()
        return grad.detach(), flat_gradients(model)

    def program(adapter: Adapter) -> tuple[Tensor, Tensor]:
        exchange, model = Exchange(Mesh(shape), adapter), copy.deepcopy(original)
        domain_parallel(model, exchange, dims=dict(enumerate(range(len(shape)), 2)))
        input_grad, weight_grad = penalize(model)
        return input_grad, exchange.all_reduce(weight_grad, "mean")

    results = simulate(Mesh(shape).size, program)
    torch.testing.assert_close(results, [penalize(original)] * len(results))


class Autoencoder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.decoder = nn.Conv2d(3, 2, 2, 2), nn.ConvTranspose2d(2, 3, 2, 2)

    def encode(self, x: Tensor) -> Any:
        return self.encoder(x)

    def decode(self, _timestep: Tensor, *, latent: Tensor) -> Any:
        return self.decoder(latent)


@pytest.mark.parametrize("shape", MESHES, ids=str)
def test_methods_other_than_forward(shape: tuple[int, ...]) -> None:
    original, timestep = Autoencoder(), torch.ones(2)
    latent = original.encode(EXAMPLE)

    def program(adapter: Adapter) -> None:
        exchange, dims = Exchange(Mesh(shape), adapter), {2 + i: i for i in range(len(shape))}
        model = copy.deepcopy(original)
        domain_parallel(model, exchange, dims=dims, methods=("encode", "decode"))
        outputs = model.encode(EXAMPLE), model.decode(timestep, latent=latent)
        assert all(to_local(y.detach()).numel() <= y.numel() / 2 for y in outputs)
        expected = latent, original.decode(timestep, latent=latent)
        torch.testing.assert_close(full_tensor(outputs), expected)

    simulate(Mesh(shape).size, program)


def test_independent_losses_can_be_backpropagated_in_any_order() -> None:
    def train(model: nn.Module) -> Tensor:
        for loss in reversed([model(EXAMPLE.double() * k).sin().mean() for k in (1, 2)]):
            loss.backward()
        return flat_gradients(model)

    original = make_job(dense=True)[0]
    gradients = simulate(3, lambda a: train(convert(copy.deepcopy(original), Exchange(Ring, a))))
    assert relative_error(torch.stack(gradients).mean(0), train(original)) < 1e-10


def test_unused_output_leaves_gradients_none() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = convert(make_job(dense=True)[0].float(), exchange)
        model(EXAMPLE * torch.nan).mean()
        exchange.join(torch.ones((), requires_grad=True)).backward()
        assert all(parameter.grad is None for parameter in model.parameters())

    simulate(2, program)


@pytest.mark.sample("ranks=2-training")
@pytest.mark.ranks(2, 3, 4)
@pytest.mark.parametrize("entry", ["training", "ensemble forecast", "shard"])
def test_dropout_masks_are_consistent_without_a_common_seed(
    entry: str, rank: int, world_size: int
) -> None:
    torch.manual_seed(rank)
    mesh = Mesh((2, 2) if world_size == 4 else (world_size, 1))
    exchange, dims = Exchange(mesh, RawDDPAdapter()), {2: 0, 3: 1}
    model, x = nn.Sequential(nn.Dropout(), nn.Dropout2d()), torch.ones(4, 16, 17, 16)
    if entry == "shard":
        x = shard(x, exchange, dims)
    else:
        domain_parallel(model, exchange, dims=dims).training = entry == "training"
    with torch.set_grad_enabled(entry == "training"):
        y = full_tensor(model(x))
    top, bottom = y[:, :, :8], y[:, :, 8:16]
    kept = top.any((2, 3))
    assert torch.equal(kept, bottom.any((2, 3)))
    assert torch.equal(y[..., :8].any((2, 3)), y[..., 8:].any((2, 3)))
    assert y.unique().tolist() == [0, 4]
    assert 0.4 < (top == bottom)[kept].float().mean() < 0.6


@pytest.mark.ranks(3)
def test_ranks_sample_the_same_crop_from_python_and_numpy(rank: int) -> None:
    def seed(value: int) -> None:
        random.seed(value)
        np.random.seed(value)
        draw()  # This leaves a cached Gaussian number in both generators.

    def draw() -> list[float]:
        return [random.gauss(0, 1), random.random(), np.random.randn(), np.random.rand()]

    seed(0)
    expected = draw()
    seed(rank)
    convert(nn.ReLU(), Exchange(Ring, RawDDPAdapter()))(EXAMPLE)
    assert draw() == expected


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(2, 4)
def test_metrics_count_each_sample_once_with_the_documented_options(world_size: int) -> None:
    from torchmetrics import ConfusionMatrix

    grid = init_device_mesh("cpu", (world_size // 2, 2), mesh_dim_names=("data", "domain"))
    exchange, (model, images, labels) = Exchange.from_device_mesh(grid), make_job(dense=True)
    expected = ConfusionMatrix("multiclass", num_classes=5, sync_on_compute=False)
    expected.update(model.eval()(images), labels)
    options: Any = {"process_group": grid.get_group("data"), "sync_on_compute": world_size > 2}
    metric = ConfusionMatrix("multiclass", num_classes=5, **options)
    images, labels = (x.chunk(world_size // 2)[exchange.rank // 2] for x in (images, labels))
    metric.update(domain_parallel(model, exchange, dims={2: "domain"})(images), labels)
    assert metric.compute().equal(expected.compute())


class Classifier(LightningModule):
    def __init__(self, mesh: Mesh, training: bool) -> None:
        super().__init__()
        model, images, labels = make_job()
        self.data, self.batch_size = TensorDataset(images, labels), len(images) // mesh.shape[1]
        self.exchange = Exchange(mesh, LightningAdapter(self))
        self.model = convert(model, self.exchange)
        self.is_training = training

    def on_train_start(self) -> None:
        self.model.train(self.is_training)

    def train_dataloader(self) -> Any:
        sampler = distributed_sampler(self.data, self.exchange, replicate=0)
        return DataLoader(self.data, self.batch_size, sampler=sampler)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        return cross_entropy(self.model(batch[0]), batch[1])

    def on_after_backward(self) -> None:
        self.gradients = flat_gradients(self)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters())


@pytest.mark.sample("ranks=3")
@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers and eval mode.
@pytest.mark.ranks(3, 4)
def test_trainer(world_size: int) -> None:
    # With a data-parallel axis, batch norm sees one replica's samples, so freeze it to compare.
    mesh, training = (Mesh((2, 2)), False) if world_size == 4 else (Mesh((3, 1)), True)
    module = Classifier(mesh, training)
    options: Any = {"accelerator": "cpu", "devices": world_size, "plugins": GroupEnvironment()}
    Trainer(max_steps=1, barebones=True, **options).fit(module)
    assert relative_error(module.gradients, expected_gradients(training=training)) < 1e-10


@pytest.mark.sample("ranks=2-64-true-1e-10")
@pytest.mark.ranks(2)
@pytest.mark.parametrize(("precision", "tolerance"), [("64-true", 1e-10), ("bf16-mixed", 0.1)])
def test_fabric(precision: Any, tolerance: float) -> None:
    fabric = Fabric(accelerator="cpu", devices=2, precision=precision, plugins=GroupEnvironment())
    fabric.launch()
    exchange, (model, images, labels) = Exchange(Ring, FabricAdapter(fabric)), make_job(dense=True)
    wrapped = fabric.setup(convert(model.float(), exchange))
    if precision == "64-true":
        torch.set_default_dtype(torch.float64)  # Fabric casts outputs to the default dtype.
    fabric.backward(exchange.join(cross_entropy(wrapped(images), labels)))
    torch.set_default_dtype(torch.float32)
    assert relative_error(flat_gradients(model), expected_gradients(dense=True)) < tolerance


@pytest.mark.slow
@accelerator.ranks(2, 3)
def test_ddp_on_accelerator_matches_without_host_syncs() -> None:
    exchange, device = Exchange(Ring, RawDDPAdapter()), accelerator.device()
    for dense in (False, True):
        model, images, labels = make_job(dense)
        images, labels = images.to(device), labels.to(device)
        ddp = nn.parallel.DistributedDataParallel(convert(model.to(device), exchange))
        with pytest.raises(ExchangeMismatch, check=advises("distributed_sampler")):
            model(images + exchange.rank)
        for step in range(12):  # DDP synchronizes to time its first ten steps.
            model.zero_grad()
            with accelerator.host_syncs() as syncs:
                exchange.join(cross_entropy(ddp(images), labels)).backward()
            assert step < 11 or syncs == []
        assert relative_error(flat_gradients(model).cpu(), expected_gradients(dense)) < 1e-10


@pytest.mark.slow
@accelerator.ranks(2, 3, 4)
def test_user_code_on_accelerator_matches_without_host_syncs(world_size: int) -> None:
    mesh = Mesh((2, 2) if world_size == 4 else (world_size, 1))
    exchange, device = Exchange(mesh, RawDDPAdapter()), accelerator.device()
    full = EXAMPLE.double().to(device).requires_grad_()
    rows = torch.tensor([3, 15], device=device)

    def differentiate(x: Tensor) -> tuple[Tensor, Tensor]:
        y = x.roll(3, 2).tanh() * x
        y[..., 0, :] = 0
        y[y > 1] = 1
        terms = [
            nn.L1Loss()(y, full.detach()),
            (y[..., 1:, :] - y[..., :-1, :]).std(),
            y.max() * y.min(2).values.sum(),
            y[:, :, rows].sum() * y[:, :, -2].sum(),
            (y.flatten(2).softmax(2).view_as(x) * x).norm(),
            y.cumsum(2).mean(),
        ]
        loss = torch.stack(terms).sum()
        return loss, torch.autograd.grad(loss, full)[0]

    for step in range(2):
        with accelerator.host_syncs() as syncs:
            actual = differentiate(shard(full, exchange, {2: 0, 3: 1}, check=False))
        assert step == 0 or syncs == []
        torch.testing.assert_close(actual, differentiate(full))


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "layer",
    [
        nn.Conv2d(4, 4, 3, padding=1),
        nn.BatchNorm2d(4),
        nn.InstanceNorm2d(4),
        nn.MaxPool2d(3, 2, 1),
        nn.GroupNorm(2, 4),
        nn.LayerNorm((16, 16)),
        nn.Softmax(2),
        nn.AdaptiveAvgPool2d(1),
        nn.Upsample(scale_factor=2),
    ],
    ids=lambda layer: type(layer).__name__,
)
@accelerator.ranks(2, 3, 4)
def test_layers_follow_cuda_autocast(layer: nn.Module, world_size: int) -> None:
    mesh = Mesh((2, 2) if world_size == 4 else (world_size, 1))
    exchange, x = Exchange(mesh, RawDDPAdapter()), torch.randn(2, 4, 16, 16).half().cuda()
    layer.cuda()
    with torch.autocast("cuda"):
        found, expected = full_tensor(layer(shard(x, exchange, {2: 0, 3: 1}))), layer(x)
    torch.testing.assert_close(found, expected, rtol=2e-3, atol=2e-3)


@pytest.mark.matrix
@pytest.mark.ranks(2, timeout=250)
@pytest.mark.parametrize("wrapper", ["find_unused_parameters", "fsdp2"])
def test_model_wrappers(wrapper: str) -> None:
    exchange, (model, images, labels) = Exchange(Ring, RawDDPAdapter()), make_job(dense=True)
    wrapped: Any = convert(model, exchange)
    if wrapper == "fsdp2":
        mesh = init_device_mesh("cpu", (2,))
        for name in ("top", "middle", ""):
            fully_shard(model.get_submodule(name), mesh=mesh)
    else:
        wrapped = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    exchange.join(cross_entropy(wrapped(images), labels)).backward()
    grads: list[Any] = [parameter.grad for parameter in model.parameters()]
    actual = torch.cat([(g.full_tensor() if wrapper == "fsdp2" else g).flatten() for g in grads])
    assert relative_error(actual, expected_gradients(dense=True)) < 1e-10


@pytest.mark.matrix
@pytest.mark.ranks(2, timeout=250)
def test_compiled_model() -> None:
    exchange, (model, images, labels) = Exchange(Ring, RawDDPAdapter()), make_job(dense=True)
    compiled = torch.compile(convert(model, exchange), backend="aot_eager")
    loss = torch.compile(lambda y: cross_entropy(y.sinh().asinh(), labels), backend="aot_eager")
    loss(compiled(images)).backward()
    actual = exchange.all_reduce(flat_gradients(model), "mean").detach()
    assert relative_error(actual, expected_gradients(dense=True)) < 1e-10


@pytest.mark.ranks(2)
def test_gradients_that_are_not_averaged_raise() -> None:
    exchange, (model, images, labels) = Exchange(Ring, RawDDPAdapter()), make_job()
    exchange.join(cross_entropy(convert(model, exchange)(images), labels)).backward()
    torch.optim.SGD(model.parameters()).step()
    with pytest.raises(ExchangeMismatch, match="different weights"):
        model(images)
    mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("data", "domain"))
    fully_shard(model.get_submodule("stem"), mesh=mesh["data"])
    with pytest.raises(ArgumentError, match="gradients are reduced over ranks"):
        model(images)


@pytest.mark.ranks(4)
def test_data_parallel_replicas_may_have_different_image_sizes(rank: int) -> None:
    exchange = Exchange(Mesh((2, 2)), RawDDPAdapter(), timeout=30)
    model, images, _ = make_job()
    batches = images[:, :, :16], images[:, :, :27]
    expected = model(batches[0]) + model(batches[1])
    total = exchange.all_reduce(convert(model, exchange)(batches[rank % 2]), axis=1)
    torch.testing.assert_close(total, expected)


TORCHRUN_SCRIPT = """
import copy, torch
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.parallel import domain_parallel, full_tensor, shard, to_local
from tests.support.convnets import ResNet, flat_gradients, relative_error

torch.manual_seed(0)
original, x = ResNet().double(), torch.randn(2, 3, 29, 18).double()
with RawDDPAdapter(device="cpu") as adapter:
    exchange = Exchange(Ring, adapter)
    model = domain_parallel(copy.deepcopy(original), exchange, dims={2: "ring"})
    ddp = torch.nn.parallel.DistributedDataParallel(model)
    exchange.join(ddp(x).square().sum()).backward()
original(x).square().sum().backward()
assert relative_error(flat_gradients(model), flat_gradients(original)) < 1e-10
"""


@pytest.mark.matrix
def test_torchrun(pytestconfig: pytest.Config) -> None:
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command = [*launcher, "--no-python", sys.executable, "-c", TORCHRUN_SCRIPT]
    subprocess.run(command, cwd=pytestconfig.rootpath, timeout=200, check=True)
