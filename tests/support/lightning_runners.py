"""Runs a training recipe under a Lightning Trainer or Fabric."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.fabric.plugins.environments.cluster_environment import ClusterEnvironment
from lightning.fabric.strategies.ddp import DDPStrategy as FabricDDP
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torch.utils.data import DataLoader

from adapters.fabric import FabricAdapter
from adapters.fabric import RankLocalStrategy as FabricRankLocal
from adapters.lightning import LightningAdapter, RankLocalStrategy
from collectives import Exchange, Ring, independent_replicas

from .accelerator import placement, ranks_per_node
from .recipe import (
    TIMEOUT,
    AnyExchange,
    Recipe,
    Weights,
    compute_loss,
    evaluate,
    full_weights,
    run,
)

_Base: Any = ClusterEnvironment


class GroupRanks:
    """A ClusterEnvironment mixin that reads the ranks from the test's existing process group."""

    creates_processes_externally = True
    main_address, main_port = "127.0.0.1", 0  # Unused, since the group already exists.
    detect = staticmethod(lambda: True)
    world_size = staticmethod(dist.get_world_size)
    global_rank = staticmethod(dist.get_rank)
    local_rank = staticmethod(lambda: dist.get_rank() % ranks_per_node(dist.get_world_size()))
    node_rank = staticmethod(lambda: dist.get_rank() // ranks_per_node(dist.get_world_size()))
    set_world_size = set_global_rank = staticmethod(lambda _: None)


class GroupEnvironment(GroupRanks, _Base):  # type: ignore[misc]
    """The cluster environment for the ``lightning`` package."""


FABRICS = {"lightning.pytorch": "lightning.fabric", "pytorch_lightning": "lightning_fabric"}


def make_runtime(kind: str, namespace: str = "lightning.pytorch", **options: Any) -> Any:
    """Return a Trainer or Fabric from the given package that runs on the test's existing ranks."""
    path = f"{FABRICS[namespace]}.plugins.environments.cluster_environment"
    base: Any = importlib.import_module(path).ClusterEnvironment
    size = dist.get_world_size()
    plugin = type("GroupEnvironment", (GroupRanks, base), {})()
    options = {**placement(size), "strategy": "ddp", "plugins": [plugin], **options}
    if "precision_plugin" in options:
        options["plugins"].append(options.pop("precision_plugin"))
    options.setdefault("accelerator", "cpu")
    if kind == "Fabric":
        return importlib.import_module(FABRICS[namespace]).Fabric(**options)
    quiet = ("enable_checkpointing", "enable_progress_bar", "enable_model_summary", "logger")
    defaults = {"max_epochs": 2, "num_sanity_val_steps": 0, "use_distributed_sampler": False}
    trainer = importlib.import_module(namespace).Trainer
    return trainer(**{**defaults, **dict.fromkeys(quiet, False), **options})


def device_options(
    ddp: Callable[..., object], recipe: Recipe, overrides: dict[str, Any]
) -> dict[str, Any]:
    """Return Trainer or Fabric options that use all of the test's ranks, unless overridden."""
    options: dict[str, Any] = {"accelerator": recipe.device, "devices": 1, "strategy": "auto"}
    if dist.is_initialized():
        options |= {**placement(dist.get_world_size()), "plugins": [GroupEnvironment()]}
        options["strategy"] = ddp(**recipe.ddp)
    return {**options, **overrides}


def use_scaler_of(recipe: Recipe, precision_plugin: Any) -> None:
    if recipe.precision == "16-mixed":
        precision_plugin.scaler = recipe.scaler()


# ---- Lightning -----------------------------------------------------------------------------------


class RecipeModule(pl.LightningModule):
    """Trains a recipe using either an Exchange or its single-process stand-in."""

    def __init__(self, recipe: Recipe, exchange: AnyExchange | None = None, **adapter: Any) -> None:
        super().__init__()
        self.recipe = recipe
        self.exchange = exchange or Exchange(
            Ring, LightningAdapter(self, **adapter), timeout=TIMEOUT
        )
        self.net = recipe.net(self.exchange)
        self.automatic_optimization = not recipe.split
        if recipe.kind == "gossip":
            independent_replicas(self, self.exchange)  # type: ignore[arg-type]
        self.final_weights: Weights = {}

    def train_dataloader(self) -> Iterable[Tensor]:
        batches = self.recipe.batches(self.exchange)
        return DataLoader(batches, batch_size=None) if isinstance(batches, list) else batches  # type: ignore[arg-type]

    def training_step(self, rows: Tensor) -> Tensor:
        loss = compute_loss(self.net(rows), self.net)
        if not self.automatic_optimization:
            self.manual_backward(loss)
            optimizers = self.optimizers()
            for optimizer in optimizers if isinstance(optimizers, list) else [optimizers]:
                optimizer.step()
                optimizer.zero_grad()
        return loss

    def on_train_batch_end(self, *_: object) -> None:
        self.trainer.should_stop = bool(self.recipe.after_step(self.net))

    def on_train_end(self) -> None:
        self.recipe.at_end(self.net)
        self.final_weights = full_weights(self.net)  # FSDP1 can't gather these after teardown.
        if self.recipe.save is not None:
            self.trainer.save_checkpoint(self.recipe.save)

    val_dataloader = test_dataloader = predict_dataloader = train_dataloader

    def validation_step(self, rows: Tensor) -> None:
        self.log("loss", evaluate(self.net, rows), sync_dist=True, batch_size=1)

    test_step = validation_step

    def predict_step(self, rows: Tensor) -> Tensor:
        return evaluate(self.net, rows)

    def configure_optimizers(self) -> Any:
        return self.recipe.optimizers(self.net)


def make_trainer(recipe: Recipe, **overrides: Any) -> pl.Trainer:
    """Return a Trainer without logging, checkpointing or console output."""
    quiet = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    defaults: dict[str, Any] = {
        **dict.fromkeys(quiet, False),
        "max_epochs": 1,
        "limit_val_batches": 0,
        "num_sanity_val_steps": 0,
        "use_distributed_sampler": False,
        "precision": recipe.precision,
        "accumulate_grad_batches": recipe.accumulate,
        "gradient_clip_val": recipe.clip,
    }
    ddp = RankLocalStrategy if recipe.kind == "gossip" else DDPStrategy
    trainer = pl.Trainer(**{**defaults, **device_options(ddp, recipe, overrides)})
    use_scaler_of(recipe, trainer.precision_plugin)
    return trainer


def under_lightning(recipe: Recipe, **overrides: Any) -> Weights:
    module = RecipeModule(recipe)
    if recipe.resume is not None:
        overrides["max_epochs"] = 2  # The epoch saved in the checkpoint counts as the first.
    make_trainer(recipe, **overrides).fit(module, ckpt_path=recipe.resume)
    # If the Trainer forks, final_weights isn't set here, but the weights are copied back into net.
    return module.final_weights or full_weights(module.net)


# ---- Fabric --------------------------------------------------------------------------------------


def make_fabric(recipe: Recipe, **overrides: Any) -> Fabric:
    """Return a Fabric that has not been launched yet."""
    # Fabric's "64-true" would cast the outputs to the default dtype, float32.
    precision = "32-true" if recipe.precision == "64-true" else recipe.precision
    ddp = FabricRankLocal if recipe.kind == "gossip" else FabricDDP
    fabric = Fabric(precision=precision, **device_options(ddp, recipe, overrides))  # type: ignore[arg-type]
    use_scaler_of(recipe, fabric.strategy.precision)
    return fabric


def under_fabric(recipe: Recipe, **overrides: Any) -> Weights:
    # Workers return lists, because shared-memory tensors would become invalid when they exit.
    actual = make_fabric(recipe, **overrides).launch(partial(fabric_loop, recipe=recipe))
    return {name: torch.tensor(weight, dtype=recipe.dtype) for name, weight in actual.items()}


def fabric_loop(fabric: Fabric, recipe: Recipe, **adapter: Any) -> dict[str, list[Any]]:
    with Exchange(Ring, FabricAdapter(fabric, **adapter), timeout=TIMEOUT) as exchange:
        net = recipe.net(exchange)
        if recipe.kind == "gossip":
            independent_replicas(net, exchange)
        model = fabric.setup_module(net, _reapply_compile=False)
        optimizers = [fabric.setup_optimizers(optimizer) for optimizer in recipe.optimizers(net)]
        state: dict[str, Any] = {"net": model, "optimizer": optimizers[0]}
        if recipe.resume is not None:
            fabric.load(recipe.resume, state)

        def loss(rows: Tensor) -> Tensor:
            with fabric.autocast():
                return compute_loss(model(rows), net)

        def clip(optimizer: Any) -> None:
            if recipe.clip is not None:
                fabric.clip_gradients(
                    model, optimizer, max_norm=recipe.clip, error_if_nonfinite=False
                )

        no_sync = lambda: fabric.no_backward_sync(model)  # noqa: E731
        run(recipe, net, optimizers, loss, fabric.backward, clip=clip, no_sync=no_sync)
        if recipe.save is not None:
            fabric.save(recipe.save, state)
        return {name: weight.tolist() for name, weight in full_weights(net).items()}
