"""What the README promises about uneven batches, ignored results and failures holds on NCCL."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path

import lightning
import pytest
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.nn.functional import logsigmoid, normalize
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring
from collectives.nn import SigLipLoss
from examples import exchange_lightning
from tests.support import accelerator
from tests.support.gpu_jobs import run_job

pytestmark = [
    pytest.mark.accelerator,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:::lightning"),
    accelerator.lightning_ddp,
]

STEPS = 4


def fit(module, batches, world_size, precision="64-true", **ddp):
    lightning.Trainer(
        accelerator="gpu",
        strategy=DDPStrategy(**ddp),
        precision=precision,
        max_epochs=1,
        use_distributed_sampler=False,
        barebones=True,
        **accelerator.placement(world_size),
    ).fit(module, DataLoader(batches, batch_size=None))


def train_alone(module, compute_loss, batches):
    optimizer = module.configure_optimizers()
    for batch in batches:
        optimizer.zero_grad()
        compute_loss(batch).backward()
        optimizer.step()


class Trainable(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.ring = Exchange(Ring(), LightningAdapter(self), timeout=20)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Towers(Trainable):
    def __init__(self):
        super().__init__()
        self.towers = nn.ModuleList([nn.Linear(8, 4), nn.Linear(8, 4)])
        self.scale = nn.Parameter(torch.tensor(5.0))
        self.bias = nn.Parameter(torch.tensor(-2.0))
        self.criterion = SigLipLoss(self.ring)

    def encode(self, pairs):
        return [normalize(tower(x)) for tower, x in zip(self.towers, pairs.unbind(1), strict=True)]

    def training_step(self, pairs):
        return self.criterion(*self.encode(pairs), self.scale, self.bias)

    def global_loss(self, pairs):
        images, texts = self.encode(pairs)
        signs = 2 * torch.eye(len(pairs)) - 1
        return -logsigmoid(signs * (self.scale * images @ texts.T + self.bias)).sum() / len(pairs)


@accelerator.ranks(3, group=False)
def test_siglip_with_uneven_batches_matches_a_single_process(rank):
    expected, module = Towers().double(), Towers()
    batches = torch.randn(STEPS, 12, 2, 8, dtype=torch.float64)
    train_alone(expected, expected.global_loss, batches)

    sizes = [[7, 1, 4], [4, 4, 4], [2, 9, 1], [5, 3, 4]]
    fit(module, [x.split(n)[rank] for x, n in zip(batches, sizes, strict=True)], 3)

    torch.testing.assert_close(module.state_dict(), expected.state_dict(), rtol=0, atol=1e-12)


class IgnoresTheResult(Trainable):
    """Rank 0's loss ignores what it gathers, and it may also skip the layers after the gather."""

    def __init__(self, skips_head):
        super().__init__()
        self.skips_head = skips_head
        # NCCL picks its algorithm by size, so these layers fill both small and large buckets.
        self.encoder = nn.Sequential(nn.Linear(8, 512), nn.Tanh(), nn.Linear(512, 8))
        self.head = nn.Sequential(nn.Linear(8, 512), nn.Tanh(), nn.Linear(512, 512))

    def rank_loss(self, rank, x, gathered):
        if rank > 0:
            return self.head(gathered).square().mean()
        return (x if self.skips_head else self.head(x)).square().mean()

    def training_step(self, batch):
        x = self.encoder(batch)
        return self.rank_loss(self.global_rank, x, self.ring.all_gather(x))

    def global_loss(self, batches):
        xs = self.encoder(batches)
        return sum(self.rank_loss(rank, x, xs.flatten(0, 1)) for rank, x in enumerate(xs)) / len(xs)


@pytest.mark.parametrize("skips_head", [False, True])
@accelerator.ranks(2, 3, group=False)
def test_one_loss_ignores_the_result_with_several_ddp_buckets(rank, world_size, skips_head):
    expected, module = IgnoresTheResult(skips_head).double(), IgnoresTheResult(skips_head)
    batches = torch.randn(STEPS, world_size, 5, 8, dtype=torch.float64)
    train_alone(expected, expected.global_loss, batches)

    options = {"bucket_cap_mb": 0.001, "find_unused_parameters": skips_head}
    fit(module, batches[:, rank], world_size, **options)

    torch.testing.assert_close(module.state_dict(), expected.state_dict(), rtol=0, atol=1e-12)


@pytest.mark.filterwarnings("ignore")
@accelerator.ranks(2, group=False, timeout=240)
def test_lightning_example_compiled_in_bf16(rank, world_size):
    torch.manual_seed(0)
    module = exchange_lightning.Model()
    encoder = deepcopy(module.encoder)
    before = encoder.weight.detach().clone()
    batches = torch.rand(STEPS, world_size, 32, 8)
    optimizer = torch.optim.SGD(encoder.parameters(), lr=0.5)
    for batch in batches:
        optimizer.zero_grad()
        x = normalize(encoder(batch), dim=2)
        (x @ torch.cat([x.roll(1, 0), x.roll(-1, 0)], 1).mT).square().mean().backward()
        optimizer.step()

    # Inductor's Triton kernels can't run under the emulator.
    compiled = torch.compile(module, backend="aot_eager" if accelerator.IS_EMULATED else "inductor")
    fit(compiled, [[batch[rank]] for batch in batches], world_size, precision="bf16-mixed")

    error = module.encoder.weight.dist(encoder.weight)
    assert error < 0.03 * encoder.weight.dist(before)


KILLED_RANK = """
import os, signal, torch
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring

with RawDDPAdapter() as adapter:
    ring = Exchange(Ring(), adapter)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 4).to(ring.device))
    for step in range(5):
        x = model(torch.randn(8, 8, device=ring.device))
        if step == 3 and ring.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        ring.join((x * ring.shift(x)).sum()).backward()
"""


def test_killed_rank_ends_the_job(tmp_path: Path):
    # torchrun checks its ranks so rarely that they have to notice the failure themselves.
    output = run_job(KILLED_RANK, tmp_path, num_gpus=3, torchrun=["--monitor-interval=20"])
    assert "PeerLost" in output
