"""Compares the gradient cache around FSDP2 modules with a single process."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
import torch.distributed as dist
from lightning import LightningModule
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard, register_fsdp_forward_method
from torch.distributed.tensor import DTensor
from torch.nn.functional import logsigmoid, normalize
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring
from collectives.errors import ArgumentError
from collectives.nn import SigLipLoss, gradient_cache
from tests.support import accelerator
from tests.support.lightning_runners import make_runtime

pytestmark = [
    pytest.mark.filterwarnings("ignore:Using .torch.compile.module.. when there are"),
    pytest.mark.filterwarnings("ignore:FSDP2-wrapped module .* returned a view"),
]

CHUNK_SIZE = 2
# Each step's batch sizes. The rank with the most chunks changes, and some batches are empty.
BATCH_SIZES = [(7, 2, 0, 3), (1, 5, 4, 9), (4, 4, 4, 4)]
WIDTH = 8


class Block(nn.Module):
    def __init__(self, *, checkpoints):
        super().__init__()
        self.mlp = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.Tanh())
        self.checkpoints = checkpoints

    def forward(self, x):
        return x + (
            checkpoint(self.mlp, x, use_reentrant=False) if self.checkpoints else self.mlp(x)
        )


class Tower(nn.Module):
    def __init__(self, *, checkpoints=False):
        super().__init__()
        self.embedding = nn.Embedding(11, WIDTH)
        self.blocks = nn.Sequential(*[Block(checkpoints=checkpoints) for _ in range(3)])
        self.head = nn.Linear(WIDTH, WIDTH)

    def forward(self, ids):
        return self.head(self.blocks(self.embedding(ids)).mean(1))

    def embed(self, ids):
        return self.forward(ids)


class Towers(nn.Module):
    def __init__(self, *, checkpoints=False):
        super().__init__()
        torch.manual_seed(0)
        self.image = Tower(checkpoints=checkpoints)
        self.text = Tower(checkpoints=checkpoints)
        self.scale_and_bias = nn.Parameter(torch.tensor([3.0, -1.0]))
        self.double()

    def forward(self, images, texts):
        images = gradient_cache(self.image, images, chunk_size=CHUNK_SIZE)
        texts = gradient_cache(self.text, texts, chunk_size=CHUNK_SIZE)
        return normalize(images), normalize(texts), *(1 * self.scale_and_bias)

    def shard(self, **options):
        for tower in (self.image, self.text):
            # The embedding's input doesn't require grad, so FSDP2 only reduces it at the very end.
            for module in (tower.embedding, *tower.blocks, tower):
                fully_shard(module, **options)
        return fully_shard(self, **options)


def global_batch(step):
    """Return the image and text tokens of all ranks. Their length changes in every step."""
    size = sum(BATCH_SIZES[step][: dist.get_world_size()])
    return torch.randint(11, (2, size, 3 + step), generator=torch.Generator().manual_seed(step))


def local_batch(step):
    sizes = BATCH_SIZES[step][: dist.get_world_size()]
    return list(global_batch(step).split(sizes, dim=1)[dist.get_rank()])


def plain_loss(model, step):
    images, texts = global_batch(step)
    scale, bias = model.scale_and_bias
    logits = scale * normalize(model.image(images)) @ normalize(model.text(texts)).T + bias
    return -logsigmoid((2 * torch.eye(len(images)) - 1) * logits).sum() / len(images)


def full(tensors):
    return [x.full_tensor().cpu() if isinstance(x, DTensor) else x for x in tensors]


def assert_same_gradients(model, reference, tolerance=1e-12):
    actual, expected = (full([x.grad for x in m.parameters()]) for m in (model, reference))
    torch.testing.assert_close(actual, expected, rtol=tolerance, atol=tolerance)


def cpu_mesh():
    return init_device_mesh("cpu", (dist.get_world_size(),))


@pytest.mark.slow
@pytest.mark.ranks(1, 3, timeout=120)
@pytest.mark.parametrize(
    ("frozen", "reshard", "checkpoints"),
    [
        ("", True, False),
        ("", False, False),
        ("", True, True),
        ("image", True, False),
        ("text.embedding", True, True),
        ("text.blocks.1", False, True),
        ("text.blocks.2", True, False),
    ],
)
def test_uneven_batches(frozen, reshard, checkpoints):
    reference, model = Towers(), Towers(checkpoints=checkpoints)
    if frozen:
        for towers in (reference, model):
            towers.get_submodule(frozen).requires_grad_(requires_grad=False)
    model.shard(mesh=cpu_mesh(), reshard_after_forward=reshard)
    for step in range(2):  # The gradients accumulate.
        with torch.no_grad():
            images = model(*local_batch(step))[0]
            torch.testing.assert_close(images, reference(*local_batch(step))[0])
        SigLipLoss()(*model(*local_batch(step))).backward()
        plain_loss(reference, step).backward()
        assert_same_gradients(model, reference)


@pytest.mark.slow
@pytest.mark.ranks(4, timeout=120)
def test_hybrid_sharding_and_accumulation_without_sync():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicas", "shards"))
    reference, model = Towers(), Towers().shard(mesh=mesh)
    for step in range(2):
        model.set_requires_gradient_sync(step == 1)
        SigLipLoss()(*model(*local_batch(step))).backward()
        plain_loss(reference, step).backward()
    assert_same_gradients(model, reference)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("encoder", ["module", "function", "method"])
def test_a_root_module_as_the_encoder(encoder, world_size):
    reference, model = Towers().text, fully_shard(Towers().text, mesh=cpu_mesh())
    register_fsdp_forward_method(model, "embed")
    encode = {"module": model, "function": lambda ids: 1 * model(ids), "method": model.embed}
    features = gradient_cache(encode[encoder], local_batch(0)[1], chunk_size=CHUNK_SIZE)
    features.square().sum().backward()
    (reference(global_batch(0)[1]).square().sum() / world_size).backward()
    assert_same_gradients(model, reference)


@pytest.mark.ranks(2)
def test_mixed_precision_casts_the_inputs_in_both_passes(rank, world_size):
    torch.manual_seed(0)
    reference = nn.Sequential(nn.Linear(WIDTH, WIDTH), Block(checkpoints=False))
    model = copy.deepcopy(reference)
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    for module in (*model, model):
        fully_shard(module, mesh=cpu_mesh(), mp_policy=policy)
    rows = torch.randn(7, WIDTH)
    gradient_cache(model, rows.split([5, 2])[rank], chunk_size=CHUNK_SIZE).sum().backward()
    (reference(rows).sum() / world_size).backward()
    assert_same_gradients(model, reference, tolerance=0.05)


@pytest.mark.ranks(2)
def test_reentrant_checkpoints_work_around_the_call_but_not_inside(rank, world_size):
    reference = Towers().text.blocks
    model = fully_shard(Towers().text.blocks, mesh=cpu_mesh())
    rows = torch.arange(7.0 * WIDTH).double().sin().view(7, WIDTH).requires_grad_()
    local = rows.split([5, 2])[rank]
    cached = partial(gradient_cache, model, chunk_size=CHUNK_SIZE)
    checkpoint(cached, local, use_reentrant=True).sum().backward()
    (reference(rows).sum() / world_size).backward()
    assert_same_gradients(model, reference)

    with pytest.raises(ArgumentError, match="Pass use_reentrant=False"):
        gradient_cache(partial(checkpoint, model, use_reentrant=True), local, chunk_size=2)


@pytest.mark.ranks(2)
def test_the_second_pass_does_not_gather_the_entire_encoder():
    tower = Tower()
    tower.blocks = nn.Sequential(*[Block(checkpoints=False) for _ in range(10)])
    for module in (*tower.blocks, tower):
        fully_shard(module, mesh=cpu_mesh())
    gathered = []

    def count_gathered(*_):
        weights = [block.mlp[1].weight for block in tower.blocks]
        gathered.append(sum(not isinstance(weight, DTensor) for weight in weights))

    for block in tower.blocks:
        block.mlp.register_forward_hook(count_gathered)
    gradient_cache(tower, local_batch(0)[1], chunk_size=CHUNK_SIZE).sum().backward()
    assert len(gathered) == 2 * 4 * 10  # Two passes, four chunks and ten blocks.
    assert max(gathered) == 1


@pytest.mark.ranks(2)
def test_a_sharded_logit_scale_is_rejected():
    scale = fully_shard(nn.Linear(1, 1), mesh=cpu_mesh()).bias
    with pytest.raises(ArgumentError, match="compute it in that module's forward"):
        SigLipLoss()(torch.eye(2), torch.eye(2), scale.exp())


# ---- A complete job ------------------------------------------------------------------------------


class SigLip(LightningModule):
    def __init__(self):
        super().__init__()
        self.towers = Towers()
        self.loss = SigLipLoss(Exchange(Ring, LightningAdapter(self)))

    def configure_model(self):
        for tower in (self.towers.image, self.towers.text):
            tower.compile(backend="aot_eager")
        self.towers.shard(mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch):
        return self.loss(*self.towers(*batch))

    def on_train_end(self):
        self.weights = full(self.parameters())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def train_and_compare(module, tolerance, **options):
    strategy = ModelParallelStrategy(dist.get_world_size(), tensor_parallel_size=1)
    trainer = make_runtime("Trainer", strategy=strategy, max_epochs=1, **options)
    steps = range(len(BATCH_SIZES))
    trainer.fit(module, DataLoader([local_batch(step) for step in steps], batch_size=None))

    reference = Towers()
    initial = nn.utils.parameters_to_vector(reference.parameters())
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.1)
    for step in steps:
        optimizer.zero_grad()
        plain_loss(reference, step).backward()
        optimizer.step()
    expected = nn.utils.parameters_to_vector(reference.parameters())
    error = nn.utils.parameters_to_vector(module.weights) - expected
    assert error.norm() < tolerance * (expected - initial).norm()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.ranks(3, timeout=240)
def test_siglip_with_compiled_towers_under_a_trainer():
    train_and_compare(SigLip(), tolerance=1e-12)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@accelerator.ranks(3, timeout=280)
def test_siglip_with_compiled_towers_in_bf16():
    train_and_compare(SigLip().float(), tolerance=0.05, accelerator="gpu", precision="bf16-mixed")
