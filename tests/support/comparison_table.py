"""The rows and columns of the table in ``docs/alternatives.md``, plus a model to test each cell."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.distributed import _functional_collectives

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring
from examples.demo import neighbour_exchange_bidir


class Case(NamedTuple):
    """A scenario for two ranks. Each field is a pair with the settings for rank 0 and rank 1."""

    batch_sizes: tuple[int, int] = (2, 2)
    dtypes: tuple[torch.dtype, torch.dtype] = (torch.float32, torch.float32)
    calls: tuple[bool, bool] = (True, True)
    uses_result: tuple[bool, bool] = (True, True)

    def batch(self, rank: int) -> Tensor:
        return torch.full((self.batch_sizes[rank], 3), rank + 2.0)


CASES = {
    "All ranks make the same call": Case(),
    "Batch sizes differ": Case(batch_sizes=(2, 3)),
    "One rank sends fp16, the other bf16": Case(dtypes=(torch.float16, torch.bfloat16)),
    "One rank's loss ignores the result": Case(uses_result=(True, False)),
    "One rank makes the call, the other makes none": Case(
        calls=(True, False), uses_result=(True, False)
    ),
}
Call = Callable[[Any, Tensor], Tensor]  # Each call returns the other rank's tensor.


def other_rows(gathered: Tensor, x: Tensor) -> Tensor:
    return gathered[len(x) :] if dist.get_rank() == 0 else gathered[: -len(x)]


def our_gather(module: Any, x: Tensor) -> Tensor:
    return other_rows(module.ring.all_gather(x), x)


def our_exchange(module: Any, x: Tensor, **options: str) -> Tensor:
    from_left: Tensor = module.ring.exchange(to_left=x, to_right=x, **options)[0]
    return from_left


def lightning_gather(module: Any, x: Tensor) -> Tensor:
    return other_rows(module.all_gather(x, sync_grads=True).flatten(0, 1), x)


def functional_gather(_: Any, x: Tensor) -> Tensor:
    functions = vars(_functional_collectives)  # Older PyTorch versions only have the second name.
    gather = functions.get("all_gather_single") or functions["all_gather_tensor_autograd"]
    return other_rows(gather(x, 0, dist.group.WORLD), x)


def copied_exchange(_: Any, x: Tensor) -> Tensor:
    other = 1 - dist.get_rank()
    return neighbour_exchange_bidir(other, other, x, x)[0]


RIVALS: dict[str, Call] = {
    "Lightning's `self.all_gather`": lightning_gather,
    "PyTorch's functional all-gather": functional_gather,
    "open_clip's `neighbour_exchange_bidir`": copied_exchange,
}


class Model(LightningModule):
    """Checks the tensor that a rank receives and the gradient of the tensor that it sends."""

    def __init__(self, case: Case, call: Call) -> None:
        super().__init__()
        self.case, self.call = case, call
        self.weight = nn.Parameter(torch.ones(()))
        self.outcome = "Works"
        if call not in RIVALS.values():  # The alternatives run without our adapter.
            self.ring = Exchange(Ring, LightningAdapter(self))

    def training_step(self, batch: Tensor) -> Tensor:
        rank = self.global_rank
        x = (self.weight * batch).to(self.case.dtypes[rank])
        x.register_hook(self.check_gradient)
        loss = x.float().sum()
        if self.case.calls[rank]:
            received = self.call(self, x).float()
            if self.case.uses_result[rank]:
                loss = loss + 2 * received.sum()
                if not torch.equal(received.cpu(), self.case.batch(1 - rank)):
                    self.outcome = "Silently returns wrong values"
        return loss

    def check_gradient(self, gradient: Tensor) -> None:
        expected = 1 + 2 * self.case.uses_result[1 - self.global_rank]
        if self.outcome == "Works" and not (gradient == expected).all():
            is_local = (gradient == 1).all()
            self.outcome = (
                "Silently drops gradients" if is_local else "Silently computes wrong gradients"
            )

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.0)
