"""On CUDA, every training configuration must produce the weights of one process on one GPU."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.fabric import strategies as fabric_strategies
from lightning.fabric.strategies.fsdp import FSDPStrategy as FabricFSDP
from lightning.pytorch import strategies
from lightning.pytorch.strategies import FSDPStrategy
from torch import Tensor, nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring, compat
from tests.support import accelerator, cuda_emulator
from tests.support.cells import runtimes
from tests.support.lightning_runners import RecipeModule
from tests.support.recipe import Recipe, assert_weights_close, reference
from tests.support.runtimes import train

pytestmark = accelerator.lightning_ddp

CUDA = Recipe(device="cuda", precision="32-true")
KINDS = ("shift", "async shift", "ring_pass", "checkpoint")


def check(runtime: str, recipe: Recipe, **options: Any) -> None:
    actual = train(runtime, recipe, **options)
    assert_weights_close(actual, reference(recipe, dist.get_world_size()), recipe.precision)


ROWS = {
    "CUDA: ddp": CUDA,
    "CUDA: ddp, find_unused_parameters": replace(
        CUDA, kind="skip", ddp={"find_unused_parameters": True}
    ),
    "CUDA: gradient accumulation with no_sync": replace(CUDA, accumulate=2),
    "CUDA: bf16-mixed, autocast": replace(CUDA, precision="bf16-mixed"),
    # The overflow is on one rank, but all ranks must skip that step.
    "CUDA: 16-mixed with a gradient scaler and clipping": replace(
        CUDA, precision="16-mixed", clip=0.1, overflow=True, steps=4
    ),
}


@pytest.mark.sample(1)
@runtimes(*ROWS)
@accelerator.ranks(3)
def test_ddp(runtime: str, feature: str) -> None:
    check(runtime, ROWS[feature])


@pytest.mark.slow
@runtimes("CUDA: FSDP1 with auto_wrap_policy")
@accelerator.ranks(2, 3)
def test_fsdp1(runtime: str) -> None:
    policy = ModuleWrapPolicy([nn.Linear])
    for kind in KINDS:
        options: dict[str, Any] = {
            "lightning": {"strategy": FSDPStrategy(auto_wrap_policy=policy)},
            "fabric": {"strategy": FabricFSDP(auto_wrap_policy=policy)},
            "raw": {"wrap": partial(FullyShardedDataParallel, auto_wrap_policy=policy)},
        }
        check(runtime, replace(CUDA, kind=kind), **options[runtime])


def shard_layers(net: nn.Module, _mesh: object = None) -> nn.Module:
    for module in (*net.children(), net):
        fully_shard(module)
    return net


def check_fsdp2(runtime: str, recipe: Recipe, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: dict[str, Any] = {"data_parallel_size": dist.get_world_size(), "tensor_parallel_size": 1}
    if runtime == "lightning":
        monkeypatch.setattr(RecipeModule, "configure_model", lambda self: shard_layers(self.net))
        check(runtime, recipe, strategy=strategies.ModelParallelStrategy(**sizes))
    elif runtime == "fabric":
        strategy = fabric_strategies.ModelParallelStrategy(shard_layers, **sizes)  # type: ignore[attr-defined]
        check(runtime, recipe, strategy=strategy)
    else:
        check(runtime, recipe, wrap=shard_layers)


@pytest.mark.sample(1)
@runtimes("CUDA: FSDP2")
@accelerator.ranks(2)
def test_fsdp2(runtime: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for kind in KINDS:
        check_fsdp2(runtime, replace(CUDA, kind=kind), monkeypatch)


@pytest.mark.slow
@pytest.mark.emulator
@runtimes("CUDA: ddp and FSDP2 with one NCCL kernel at a time")
@accelerator.ranks(3)
def test_one_nccl_kernel_at_a_time(runtime: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This deadlocks if two ranks launch the reductions and the exchanges in different orders."""
    monkeypatch.setenv(cuda_emulator.SERIAL_VARIABLE, "1")
    for kind in KINDS:
        check(runtime, replace(CUDA, kind=kind, ddp={"bucket_cap_mb": 1e-6}))
    for kind in KINDS:
        check_fsdp2(runtime, replace(CUDA, kind=kind), monkeypatch)


# ---- The module of the question that this library answers ----------------------------------------

ExchangeFunction = Callable[["Question", Tensor, Tensor], tuple[Tensor, Tensor]]


def with_exchange(module: Question, to_left: Tensor, to_right: Tensor) -> tuple[Tensor, Tensor]:
    return module.exchange.exchange(to_left=to_left, to_right=to_right)


def with_compat(module: Question, to_left: Tensor, to_right: Tensor) -> tuple[Tensor, Tensor]:
    rank, size = module.trainer.global_rank, module.trainer.world_size
    from_right, from_left = compat.neighbour_exchange_bidir_with_grad(
        (rank - 1) % size, (rank + 1) % size, to_left, to_right, group=module.group
    )
    return from_left, from_right


def in_single_process(_: Question, to_left: Tensor, to_right: Tensor) -> tuple[Tensor, Tensor]:
    return to_right.roll(1, 0), to_left.roll(-1, 0)


class Question(pl.LightningModule):
    """Creates its own group in ``setup``, and exchanges with both neighbors in every step."""

    def __init__(self, exchange_function: ExchangeFunction) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.exchange_function = nn.Linear(8, 4), exchange_function

    def setup(self, stage: str) -> None:  # noqa: ARG002
        self.group = dist.new_group(list(range(self.trainer.world_size)))
        self.exchange = Exchange(Ring, LightningAdapter(self, group=self.group))

    def training_step(self, batch: Tensor) -> Tensor:
        x = self.layer(batch)
        from_left, from_right = self.exchange_function(self, x.sin(), x.cos())
        loss: Tensor = (x * from_left + from_right).square().mean()
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.5)


@pytest.mark.sample(1)
@pytest.mark.cell("CUDA: ddp on 4 devices, with a group created in setup()", "lightning")
@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.parametrize("exchange_function", [with_exchange, with_compat])
@accelerator.ranks(4, group=False)
def test_original_question(rank: int, exchange_function: ExchangeFunction) -> None:
    batches: Any = torch.randn(3, 4, 5, 8)  # The dimensions are step, rank, sample and feature.
    expected = Question(in_single_process)
    optimizer = expected.configure_optimizers()
    for batch in batches:
        optimizer.zero_grad()
        expected.training_step(batch).backward()
        optimizer.step()

    module = Question(exchange_function)
    options: dict[str, Any] = {"max_epochs": 1, "use_distributed_sampler": False, "barebones": True}
    trainer = pl.Trainer(accelerator="gpu", strategy="ddp", **accelerator.placement(4), **options)
    trainer.fit(module, DataLoader(batches[:, rank], batch_size=None))
    assert trainer.strategy.root_device == accelerator.device()
    torch.testing.assert_close(module.state_dict(), expected.state_dict())
