"""One training, told once: on the ranks of every runtime, and by one process of plain torch.

That process is the reference. There ``Whole`` stands for the Exchange: ranks are the first dim of
every tensor, and ``torch.roll`` moves what would travel.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from collectives import Exchange, Received, even_steps

__all__ = [
    "TIMEOUT", "Moves", "Net", "Recipe", "Weights", "Whole", "assert_trained", "evaluate",
    "loss_of", "reference", "rows_of", "run", "run_plainly", "weights_of",
]  # fmt: skip

Weights = dict[str, Tensor]
TIMEOUT = 20.0  # seconds of each exchange
DTYPES = {"64": torch.float64, "32": torch.float32, "bf16": torch.bfloat16, "16": torch.float16}


class Whole:
    """Moves the rows of all ranks at once."""

    def __init__(self, size: int) -> None:
        self.size, self.rank = size, torch.arange(size).reshape(size, 1, 1)

    def shift(self, tensor: Tensor) -> Tensor:
        return tensor.roll(1, 0)

    def exchange(self, *, to_left: Tensor, to_right: Tensor) -> Received[Tensor, Tensor]:
        return Received(from_left=to_right.roll(1, 0), from_right=to_left.roll(-1, 0))

    def ring_fold(self, fn: Callable[..., Tensor], x: Tensor, *args: Tensor, params: Any) -> Tensor:
        del params
        return torch.stack([fn(0, x.roll(hop, 0), *args) for hop in range(self.size)]).sum(0)

    def all_reduce(self, mean: Tensor, op: str) -> Tensor:
        del op
        return mean  # over the rows of all ranks already

    def join(self, loss: Tensor) -> Tensor:
        return loss


Moves = Exchange | Whole


class Net(nn.Module):
    """Two layers with an exchange between them.

    Args:
        moves: Exchanges.
        kind: How: by "shift", "start_shift" or "ring_fold"; by a shift inside of a "checkpoint", or
            a "reentrant" one; "skip": by a shift, and with a layer that only odd ranks use;
            "gossip": not at all, since weights are averaged after each step, and not gradients.
    """

    def __init__(self, moves: Moves, kind: str) -> None:
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(1)
            self.encoder, self.head = nn.Linear(4, 3), nn.Linear(3, 2)
            if kind == "skip":
                self.extra = nn.Linear(2, 2)
        self.moves, self.kind = moves, kind

    def forward(self, rows: Tensor) -> Tensor:
        if self.kind not in ("checkpoint", "reentrant"):
            return self.compute(rows)
        again = self.kind == "reentrant"  # which needs an input with a gradient
        made: Tensor = checkpoint(self.compute, rows.requires_grad_(again), use_reentrant=again)
        return made

    def compute(self, rows: Tensor) -> Tensor:
        hidden = self.encoder(rows).tanh()
        if self.kind == "ring_fold":
            term: Callable[..., Tensor] = lambda _, block, mine: self.head(block * mine)  # noqa: E731
            made: Tensor = self.moves.ring_fold(term, hidden, hidden)
            return made
        made = self.head(hidden)
        if self.kind == "gossip":
            return made
        if self.kind == "start_shift" and isinstance(self.moves, Exchange):
            pending = self.moves.start_shift(hidden)
            made = made + self.head(pending.wait() / 2)
        else:
            made = made + self.head(self.moves.shift(hidden) / 2)
        odd = self.moves.rank % 2
        if self.kind == "skip" and (isinstance(odd, Tensor) or odd):
            made = made + odd * self.extra(made)
        owned: Tensor = made.clone()  # FSDP2 takes no view
        return owned


def loss_of(mine: Tensor, net: Net) -> Tensor:
    """Exchange outside of the module; rank 0 has no use for what comes from its left."""
    if net.kind == "gossip":
        return mine.square().mean()
    left, right = net.moves.exchange(to_left=mine * 2, to_right=mine.exp())
    loss, late = mine * right, net.moves.rank > 0
    if isinstance(late, Tensor) or late:
        loss = loss + late * mine.tanh() * left
    return loss.mean()


def rows_of(number: int, moves: Moves) -> Tensor:
    """Return a batch in float64: that of this rank, or those of all ranks."""
    generator = torch.Generator().manual_seed(number)
    rows = torch.randn(4, 3, 4, generator=generator, dtype=torch.float64)
    return rows[: moves.size] if isinstance(moves, Whole) else rows[moves.rank]


def evaluate(net: Net, rows: Tensor | None = None) -> Tensor:
    """Return the mean loss of all ranks, on every rank."""
    rows = rows_of(99, net.moves).to(net.head.weight.dtype) if rows is None else rows
    with torch.no_grad():
        return net.moves.all_reduce(loss_of(net(rows), net), "mean")


def weights_of(net: nn.Module) -> Weights:
    weights = {name: parameter.detach() for name, parameter in net.named_parameters()}
    shards = {name: w.full_tensor() for name, w in weights.items() if isinstance(w, DTensor)}
    return {name: weight.clone() for name, weight in {**weights, **shards}.items()}


def go_on(_: Net) -> None:
    pass


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """How to train.

    Args:
        kind: Of the Net.
        steps: Of the optimizer.
        accumulate: Batches for each step.
        clip: Largest norm of the gradient.
        split: One optimizer for the encoder and one for the rest; in Lightning stepped by hand.
        precision: As Lightning names it.
        ddp: Options of DistributedDataParallel.
        compiled: Compile the Net as one graph.
        longer: Batches that rank 0 has more.
        even: Loop by ``even_steps``.
        after_step: Looks at the Net after each step, and says whether that was the last.
        at_end: Looks at the Net on every rank when all is done.
        resume: Go on from this checkpoint.
        save: Make a checkpoint at the end.
    """

    kind: str = "shift"
    steps: int = 3
    accumulate: int = 1
    clip: float | None = None
    split: bool = False
    precision: str = "64-true"
    ddp: Mapping[str, bool] = field(default_factory=dict)
    compiled: bool = False
    longer: int = 0
    even: bool = False
    after_step: Callable[[Net], object] = go_on
    at_end: Callable[[Net], object] = go_on
    resume: Path | None = None
    save: Path | None = None

    @property
    def dtype(self) -> torch.dtype:
        """Of the weights."""
        bits, _, how = self.precision.partition("-")
        return torch.float32 if how == "mixed" else DTYPES[bits]

    def net(self, moves: Moves) -> Net:
        net = Net(moves, self.kind).to(self.dtype)
        if self.compiled and isinstance(moves, Exchange):
            net.compile(fullgraph=True, backend="aot_eager")
        return net

    def optimizers(self, net: Net) -> list[torch.optim.Optimizer]:
        if not self.split:
            return [torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)]
        rest = [p for name, p in net.named_parameters() if "encoder" not in name]
        return [torch.optim.SGD(net.encoder.parameters(), 0.1), torch.optim.SGD(rest, 0.05)]

    def batches(self, moves: Moves) -> Iterable[Tensor]:
        count = self.steps * self.accumulate
        if isinstance(moves, Exchange) and moves.rank == 0:
            count += self.longer
        batches = [rows_of(number, moves).to(self.dtype) for number in range(count)]
        return even_steps(batches, moves) if self.even and isinstance(moves, Exchange) else batches

    def autocast(self) -> torch.autocast:
        dtype = torch.float16 if self.precision == "16-mixed" else torch.bfloat16
        return torch.autocast("cpu", dtype, enabled=self.precision.endswith("mixed"))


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
    """Train in a loop of our own; ``loss`` is that of a batch, the rest is the runtime's."""
    for number, rows in enumerate(recipe.batches(net.moves), start=1):
        last = number % recipe.accumulate == 0
        with nullcontext() if last and recipe.kind != "gossip" else no_sync():
            backward(net.moves.join(loss(rows)) / recipe.accumulate)
        if last:
            for optimizer in optimizers:
                clip(optimizer)
                step(optimizer)
                optimizer.zero_grad()
            if recipe.after_step(net):
                break
    recipe.at_end(net)


def run_plainly(
    recipe: Recipe, net: Net, model: nn.Module, optimizers: list[torch.optim.Optimizer]
) -> None:
    """Train with nothing but torch; ``model`` is the Net, or wraps it."""
    # Its own first scale is too large for float16 here, and it would leave out steps.
    scaler = torch.amp.GradScaler("cpu", 256, enabled=recipe.precision == "16-mixed")

    def loss(rows: Tensor) -> Tensor:
        with recipe.autocast():
            return loss_of(model(rows), net)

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
    """Train in this process on the batches of all ranks, for each number of ranks in turn."""
    net = recipe.net(Whole(1))
    optimizers = recipe.optimizers(net)
    for size in sizes:
        net.moves = Whole(size)
        run_plainly(recipe, net, net, optimizers)
    return weights_of(net)


# How far apart the weights may be: the bits of one rank and of all are not summed in one order.
TOLERANCES = {
    "64-true": 1e-12, "32-true": 1e-6, "bf16-true": 4e-3, "16-true": 1e-3, "bf16-mixed": 3e-3,
    "16-mixed": 1e-3,
}  # fmt: skip


def assert_trained(found: Weights, expected: Weights, precision: str = "64-true") -> None:
    assert found.keys() == expected.keys()
    atol, rtol = TOLERANCES[precision], 0.01 if "16" in precision else 1e-6
    for name, weight in found.items():
        torch.testing.assert_close(weight, expected[name], atol=atol, rtol=rtol, msg=name)
