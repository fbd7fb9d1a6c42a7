"""Runs a training recipe under any of the supported frameworks.

``lightning_runners.py`` is imported lazily, because importing Lightning takes seconds.
"""

from __future__ import annotations

import importlib
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.multiprocessing.spawn import start_processes
from torch.nn.parallel import DistributedDataParallel

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring

from .recipe import TIMEOUT, Recipe, Weights, compute_loss, full_weights, run, run_with_torch

__all__ = ["train"]


def train(runtime: str, recipe: Recipe, **overrides: Any) -> Weights:
    """Train on this rank, or on ranks that the framework launches, and return the weights.

    Args:
        runtime: "lightning", "fabric", "raw", "accelerate" or "deepspeed".
        recipe: The training configuration.
        **overrides: Trainer or Fabric options. "raw" supports ``strategy`` and ``devices``.
    """
    module = ".lightning_runners" if runtime in ("lightning", "fabric") else ".runtimes"
    under = getattr(importlib.import_module(module, __package__), f"under_{runtime}")
    weights: Weights = under(recipe, **overrides)
    return weights


def under_raw(recipe: Recipe, strategy: str = "", devices: int = 1, **loop: Any) -> Weights:
    """Train with plain DDP. The ``ddp_fork`` and ``ddp_spawn`` strategies launch the ranks."""
    if strategy:
        with tempfile.TemporaryDirectory() as folder:
            file, method = Path(folder, "weights.pt"), strategy.removeprefix("ddp_")
            start_processes(worker, (recipe, devices, file), devices, start_method=method)
            weights: Weights = torch.load(file)
            return weights
    with RawDDPAdapter(timeout=60) as adapter:
        return torch_loop(adapter, recipe, **loop)


def worker(rank: int, recipe: Recipe, size: int, file: Path) -> None:
    with RawDDPAdapter(rank=rank, world_size=size, timeout=60) as adapter:
        weights = torch_loop(adapter, recipe)
        if rank == 0:
            torch.save(weights, file)


def torch_loop(
    adapter: RawDDPAdapter, recipe: Recipe, wrap: Callable[..., nn.Module] = DistributedDataParallel
) -> Weights:
    with Exchange(Ring, adapter, timeout=TIMEOUT) as exchange:
        net = recipe.net(exchange)
        is_replicated = dist.is_initialized() and recipe.kind != "gossip"
        model = wrap(net, **recipe.ddp) if is_replicated else net
        optimizers = recipe.optimizers(net)
        if recipe.resume is not None:
            weights, state = torch.load(recipe.resume)
            net.load_state_dict(weights)
            optimizers[0].load_state_dict(state)
        run_with_torch(recipe, net, model, optimizers)
        if recipe.save is not None and exchange.rank == 0:
            torch.save([net.state_dict(), optimizers[0].state_dict()], recipe.save)
        return full_weights(net)


def under_accelerate(recipe: Recipe) -> Weights:
    from accelerate import Accelerator

    from collectives.parallel import HFTrainerAdapter

    accelerator = Accelerator(cpu=True)
    net = recipe.net(Exchange(Ring, HFTrainerAdapter(accelerator), timeout=TIMEOUT))
    model, *optimizers = accelerator.prepare(net, *recipe.optimizers(net))
    run(recipe, net, optimizers, lambda x: compute_loss(model(x), net), accelerator.backward)
    # DDP must not outlive the group, or gloo may deadlock in its destructor (pytorch#56297).
    model = None
    accelerator.free_memory()
    accelerator.end_training()  # This destroys the process group.
    return full_weights(net)


def under_deepspeed(recipe: Recipe) -> Weights:
    """Train with ZeRO stage 1, which shards the optimizer state."""
    import deepspeed

    # Disable the shared-memory all-reduce, whose C++ extension takes minutes to compile.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    deepspeed.init_distributed("gloo")
    net = recipe.net(Exchange(Ring, RawDDPAdapter(), timeout=TIMEOUT))
    config = {
        "train_micro_batch_size_per_gpu": 3,
        "zero_optimization": {"stage": 1},
        "zero_allow_untested_optimizer": True,
        "gradient_clipping": 0.0,
    }
    (optimizer,) = recipe.optimizers(net)
    engine, *_ = deepspeed.initialize(model=net, optimizer=optimizer, config=config)
    run(recipe, net, [engine], lambda x: compute_loss(engine(x), net), engine.backward)
    dist.destroy_process_group()
    return full_weights(net)
