"""A configurable training job that can run under any framework or in a single process.

The single-process run is the reference. It replaces the Exchange with ``StackedRanks``, which
stacks the ranks along the first dimension and exchanges data with ``torch.roll``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from collectives import Exchange, Received, even_steps

Weights = dict[str, Tensor]
TIMEOUT = 20.0  # In seconds, per exchange.
DTYPES = {"64": torch.float64, "32": torch.float32, "bf16": torch.bfloat16, "16": torch.float16}


class StackedRanks:
    """A single-process stand-in for Exchange. The first tensor dimension is the rank."""

    def __init__(self, size: int, device: str = "cpu") -> None:
        self.size, self.rank = size, torch.arange(size, device=device).reshape(size, 1, 1)

    def shift(self, tensor: Tensor) -> Tensor:
        return tensor.roll(1, 0)

    def exchange(self, *, to_left: Tensor, to_right: Tensor) -> Received[Tensor, Tensor]:
        return Received(from_left=to_right.roll(1, 0), from_right=to_left.roll(-1, 0))

    def ring_pass(self, x: Tensor) -> Iterable[tuple[int, Tensor]]:
        """Return the blocks in arrival order. The source ranks are just placeholders."""
        return [(0, x.roll(hop, 0)) for hop in range(self.size)]

    def all_reduce(self, mean: Tensor, op: str) -> Tensor:
        del op
        return mean  # The input already covers every rank's batch.

    def join(self, loss: Tensor) -> Tensor:
        return loss


AnyExchange = Exchange | StackedRanks


class Net(nn.Module):
    """Two linear layers with an exchange between them.

    Args:
        exchange: The Exchange or its single-process reference.
        kind: "shift", "async shift" and "ring_pass" select the operation. "checkpoint" and
            "reentrant" run a shift under activation checkpointing. "skip" adds a layer that only
            odd ranks use. "gossip" doesn't communicate in the forward pass.
    """

    def __init__(self, exchange: AnyExchange, kind: str) -> None:
        super().__init__()
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(1)
            self.encoder, self.head = nn.Linear(4, 3), nn.Linear(3, 2)
            if kind == "skip":
                self.extra = nn.Linear(2, 2)
        self.exchange, self.kind = exchange, kind

    def forward(self, batch: Tensor) -> Tensor:
        if self.kind not in ("checkpoint", "reentrant"):
            return self.compute(batch)
        reentrant = self.kind == "reentrant"  # This variant needs an input that requires grad.
        output: Tensor = checkpoint(
            self.compute, batch.requires_grad_(reentrant), use_reentrant=reentrant
        )
        return output

    def compute(self, batch: Tensor) -> Tensor:
        hidden = self.encoder(batch).tanh()
        if self.kind == "ring_pass":
            terms = [self.head(block * hidden) for _, block in self.exchange.ring_pass(hidden)]
            return torch.stack(terms).sum(0)
        output: Tensor = self.head(hidden)
        if self.kind == "gossip":
            return output
        if self.kind == "async shift" and isinstance(self.exchange, Exchange):
            pending = self.exchange.shift(hidden, async_op=True)
            output = output + self.head(pending.wait() / 2)
        else:
            output = output + self.head(self.exchange.shift(hidden) / 2)
        odd = self.exchange.rank % 2
        if self.kind == "skip" and (isinstance(odd, Tensor) or odd):
            output = output + odd * self.extra(output)
        owned: Tensor = output.clone()  # FSDP2 does not support outputs that are views.
        return owned


def compute_loss(local: Tensor, net: Net) -> Tensor:
    """Compute a loss that itself exchanges tensors with both neighbors.

    Rank 0's loss doesn't use the tensor that it receives from the left.
    """
    if net.kind == "gossip":
        return local.square().mean()
    left, right = net.exchange.exchange(to_left=local * 2, to_right=local.exp())
    loss, uses_left = local * right, net.exchange.rank > 0
    if isinstance(uses_left, Tensor) or uses_left:
        loss = loss + uses_left * local.tanh() * left
    return loss.mean()


def make_batch(index: int, exchange: AnyExchange) -> Tensor:
    """Return this rank's float64 batch, or all ranks' batches stacked for the reference."""
    generator = torch.Generator().manual_seed(index)
    batch = torch.randn(4, 3, 4, generator=generator, dtype=torch.float64)
    return batch[: exchange.size] if isinstance(exchange, StackedRanks) else batch[exchange.rank]


def evaluate(net: Net, batch: Tensor | None = None) -> Tensor:
    """Return the mean loss across ranks. Every rank gets the result."""
    batch = make_batch(99, net.exchange).to(net.head.weight.dtype) if batch is None else batch
    with torch.no_grad():
        return net.exchange.all_reduce(compute_loss(net(batch), net), "mean")


def full_weights(net: nn.Module) -> Weights:
    """Return copies of the parameters on the CPU, gathered from FSDP1 or FSDP2 if necessary."""
    weights = {}
    with FullyShardedDataParallel.summon_full_params(net, writeback=False):
        for name, parameter in net.named_parameters():
            full = parameter.full_tensor() if isinstance(parameter, DTensor) else parameter
            weights[name.replace("_fsdp_wrapped_module.", "")] = full.detach().to("cpu", copy=True)
    return weights


def no_op(_: Net) -> None:
    pass


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """The configuration of a training job.

    Args:
        kind: The variant of ``Net``.
        steps: The number of optimizer steps.
        accumulate: The number of batches per optimizer step.
        clip: The maximum gradient norm.
        split: Whether the encoder has its own optimizer. Lightning then uses manual optimization.
        precision: A Lightning precision setting.
        device: The device type. Each rank uses its current device of that type.
        overflow: Whether to fill the last rank's second batch with infinities.
        ddp: Keyword arguments for DistributedDataParallel.
        compiled: Whether to compile the model with ``fullgraph=True``.
        extra_batches: The number of additional batches on rank 0.
        even: Whether to wrap the batches in ``even_steps``.
        after_step: Called with the model after each step. Training stops if it returns a true
            value.
        at_end: Called with the model on every rank after training.
        resume: The checkpoint to resume from.
        save: Where to save a checkpoint after training.
    """

    kind: str = "shift"
    steps: int = 3
    accumulate: int = 1
    clip: float | None = None
    split: bool = False
    precision: str = "64-true"
    device: str = "cpu"
    overflow: bool = False
    ddp: Mapping[str, float] = field(default_factory=dict)
    compiled: bool = False
    extra_batches: int = 0
    even: bool = False
    after_step: Callable[[Net], object] = no_op
    at_end: Callable[[Net], object] = no_op
    resume: Path | None = None
    save: Path | None = None

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the weights."""
        bits, _, how = self.precision.partition("-")
        return torch.float32 if how == "mixed" else DTYPES[bits]

    def net(self, exchange: AnyExchange) -> Net:
        net = Net(exchange, self.kind).to(self.device, self.dtype)
        if self.compiled and isinstance(exchange, Exchange):
            net.compile(fullgraph=True, backend="aot_eager")
        return net

    def optimizers(self, net: Net) -> list[torch.optim.Optimizer]:
        if not self.split:
            return [torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)]
        rest = [p for name, p in net.named_parameters() if "encoder" not in name]
        return [torch.optim.SGD(net.encoder.parameters(), 0.1), torch.optim.SGD(rest, 0.05)]

    def batches(self, exchange: AnyExchange) -> Iterable[Tensor]:
        count = self.steps * self.accumulate
        if isinstance(exchange, Exchange) and exchange.rank == 0:
            count += self.extra_batches
        batches = [make_batch(i, exchange).to(self.device, self.dtype) for i in range(count)]
        if self.overflow:
            is_last = torch.as_tensor(exchange.rank == exchange.size - 1, device=self.device)
            batches[1].masked_fill_(is_last, torch.inf)
        return (
            even_steps(batches, exchange, mode="min_size")
            if self.even and isinstance(exchange, Exchange)
            else batches
        )

    def autocast(self) -> torch.autocast:
        dtype = torch.float16 if self.precision == "16-mixed" else torch.bfloat16
        return torch.autocast(self.device, dtype, enabled=self.precision.endswith("mixed"))

    def scaler(self) -> torch.amp.GradScaler:
        # The default initial scale would overflow fp16 here and skip steps.
        return torch.amp.GradScaler(self.device, 256, enabled=self.precision == "16-mixed")


def run(
    recipe: Recipe,
    net: Net,
    optimizers: Iterable[Any],
    loss: Callable[[Tensor], Tensor],
    backward: Callable[[Tensor], object],
    *,
    step: Callable[[Any], object] = lambda optimizer: optimizer.step(),
    clip: Callable[[Any], object] = lambda _: None,
    no_sync: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> None:
    """Run a custom training loop, using the framework's backward and optimizer functions."""
    for index, batch in enumerate(recipe.batches(net.exchange), start=1):
        last = index % recipe.accumulate == 0
        with nullcontext() if last else no_sync():
            backward(net.exchange.join(loss(batch)) / recipe.accumulate)
        if last:
            for optimizer in optimizers:
                clip(optimizer)
                step(optimizer)
                optimizer.zero_grad()
            if recipe.after_step(net):
                break
    recipe.at_end(net)


def run_with_torch(
    recipe: Recipe, net: Net, model: nn.Module, optimizers: list[torch.optim.Optimizer]
) -> None:
    """Train with plain PyTorch. ``model`` is either ``net`` or a wrapper around it."""
    scaler = recipe.scaler()

    def loss(batch: Tensor) -> Tensor:
        with recipe.autocast():
            return compute_loss(model(batch), net)

    def clip(optimizer: torch.optim.Optimizer) -> None:
        if recipe.clip is not None:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(net.parameters(), recipe.clip)

    def step(optimizer: torch.optim.Optimizer) -> None:
        scaler.step(optimizer)
        scaler.update()

    no_sync = model.no_sync if isinstance(model, DistributedDataParallel) else nullcontext
    backward = lambda loss: scaler.scale(loss).backward()  # noqa: E731
    run(recipe, net, optimizers, loss, backward, step=step, clip=clip, no_sync=no_sync)


def reference(recipe: Recipe, *sizes: int) -> Weights:
    """Train in a single process on all ranks' batches, running one epoch per given world size."""
    net = recipe.net(StackedRanks(1))
    optimizers = recipe.optimizers(net)
    for size in sizes:
        net.exchange = StackedRanks(size, recipe.device)
        run_with_torch(recipe, net, net, optimizers)
    return full_weights(net)


# The distributed run and the reference sum in different orders, so they round differently.
TOLERANCES = {
    "64-true": 1e-12, "32-true": 1e-6, "bf16-true": 4e-3, "16-true": 1e-3, "bf16-mixed": 3e-3,
    "16-mixed": 1e-3,
}  # fmt: skip


def assert_weights_close(actual: Weights, expected: Weights, precision: str = "64-true") -> None:
    assert actual.keys() == expected.keys()
    atol, rtol = TOLERANCES[precision], 0.01 if "16" in precision else 1e-6
    for name, weight in actual.items():
        torch.testing.assert_close(weight, expected[name], atol=atol, rtol=rtol, msg=name)
