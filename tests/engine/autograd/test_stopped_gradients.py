"""Under FSDP2, a ``None`` that a Function returns on its own is ``None`` on every rank."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from tests.support import accelerator

reentrant = partial(checkpoint, use_reentrant=True)


class Quantize(torch.autograd.Function):
    """A straight-through quantizer with a commitment loss. Its step size gets no gradient."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, step: Tensor, materializes: bool) -> tuple[Tensor, ...]:
        ctx.set_materialize_grads(materializes)
        codes = (x / step).round().long()
        ctx.save_for_backward(x - codes * step)
        return codes * step, (x - codes * step).square().sum(), codes

    @staticmethod
    def backward(ctx: Any, gradient: Any, commitment: Any, _: Any) -> tuple[Any, None, None]:
        if commitment is not None:
            (error,) = ctx.saved_tensors
            gradient = 2 * commitment * error + (0 if gradient is None else gradient)
        return gradient, None, None


class Stop(torch.autograd.Function):
    @staticmethod
    def forward(_ctx: Any, x: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def backward(_ctx: Any, _gradient: Tensor) -> None:
        return None


class Pair(torch.autograd.Function):
    """Passes each gradient through, including ``None``."""

    @staticmethod
    def forward(ctx: Any, a: Tensor, b: Tensor) -> tuple[Tensor, Tensor]:
        ctx.set_materialize_grads(False)
        return a.clone(), b.clone()

    @staticmethod
    def backward(_ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        return gradients


def quantize(a: Tensor, b: Tensor, *, materializes: bool = True) -> Tensor:
    quantized: Tensor = Quantize.apply(a, b, materializes)[0]
    return quantized


def scale(a: Tensor, b: Tensor) -> Tensor:
    return a * b.detach()


# Each function returns the tensor to send, and may add one for this rank's own loss.
CASES: dict[str, Callable[[Tensor, Tensor], Any]] = {
    "quantizer": quantize,
    "quantizer that accepts None": partial(quantize, materializes=False),
    "commitment loss": lambda a, b: Quantize.apply(a, b, True)[:2],
    "also used locally": lambda a, b: (quantize(a, b),) * 2,
    "stop": lambda a, b: a * Stop.apply(b),
    "pair": Pair.apply,
    "detach in a checkpoint": partial(reentrant, scale),
    "quantizer in a checkpoint": partial(reentrant, quantize),
    "nested checkpoints": partial(reentrant, partial(reentrant, scale)),
    "checkpoint with other arguments": lambda a, b: reentrant(
        lambda n, c, a, b: n * c * scale(a, b), 2, a.detach(), a, b
    ),
    "non-reentrant checkpoint": partial(checkpoint, quantize, use_reentrant=False),
}


class Net(nn.Module):
    def __init__(self, combine: Callable[[Tensor, Tensor], Any]) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.combine = combine
        self.a, self.b, self.head = [nn.Linear(2, 2) for _ in range(3)]

    def encode(self, x: Tensor) -> tuple[Tensor, Tensor]:
        combined = self.combine(self.a(x), self.b(x).exp())
        sent, local = combined if isinstance(combined, tuple) else (combined, x)
        return sent, local.sum()

    def forward(self, x: Tensor, ring: Exchange) -> Tensor:
        sent, loss = self.encode(x)
        return loss + self.head(ring.shift(sent)).square().sum()  # type: ignore[no-any-return]

    def mean_loss(self, batch: Tensor) -> Tensor:
        """Return the mean of the ranks' losses, in a single process."""
        sent, loss = self.encode(batch)
        received = torch.cat([torch.zeros_like(sent[:1]), sent[:-1]])
        return (loss + self.head(received).square().sum()) / len(batch)  # type: ignore[no-any-return]


def check(combine: Callable[[Tensor, Tensor], Any], *, shards_layers: bool) -> None:
    adapter = RawDDPAdapter()
    ring = Exchange(Ring(adapter.size, periodic=False), adapter)
    model, reference = Net(combine).to(ring.device), Net(combine).to(ring.device)
    mesh = init_device_mesh(ring.device.type, (ring.size,))
    for module in [model.a, model.b, model] if shards_layers else [model]:
        fully_shard(module, mesh=mesh)
    for step in range(2):
        batch = torch.arange(2.0 * ring.size, device=ring.device).reshape(-1, 2) / (step + 2)
        ring.join(model(batch[ring.rank, None], ring)).backward()
        reference.mean_loss(batch).backward()
        gradients = [x.grad for x in model.parameters()]
        gradients = [x.full_tensor() if isinstance(x, DTensor) else x for x in gradients]
        assert_close(gradients, [x.grad for x in reference.parameters()])
        model.zero_grad()
        reference.zero_grad()


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=60)
@pytest.mark.parametrize("case", CASES)
def test_gradients_match_a_single_process(case: str) -> None:
    check(CASES[case], shards_layers=False)
    check(CASES[case], shards_layers=True)


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=200)
@pytest.mark.parametrize("wrapper", ["checkpoint", "eager", "aot_eager"])
def test_exchange_in_the_same_node(wrapper: str) -> None:
    """The node's ``None`` may come from the exchange, so all ranks fill in zeros for it."""
    adapter = RawDDPAdapter()
    ring = Exchange(Ring(adapter.size, periodic=False), adapter)

    def send(a: Tensor, b: Tensor) -> Tensor:
        return ring.shift(scale(a, b))

    wrapped: Any = partial(reentrant, send)
    if wrapper != "checkpoint":
        wrapped = torch.compile(send, backend=wrapper)
    model: Any = Net(wrapped)
    model.forward = lambda x: model.head(model.encode(x)[0]).square().sum()
    fully_shard(model, mesh=init_device_mesh("cpu", (ring.size,)))
    batch = torch.arange(6.0).reshape(3, 2) / 4
    ring.join(model(batch[ring.rank, None])).backward()
    reference: Any = Net(scale)
    reference.mean_loss(batch).backward()
    for x, expected in zip(model.parameters(), reference.parameters(), strict=True):
        if expected.grad is not None:
            assert_close(x.grad.full_tensor(), expected.grad)
        else:
            assert x.grad is None or not x.grad.full_tensor().any()


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
def test_compiled_function() -> None:
    check(torch.compile(scale, backend="aot_eager"), shards_layers=True)


@pytest.mark.slow
@accelerator.ranks(2)
def test_gradients_on_an_accelerator() -> None:
    for combine in CASES.values():
        check(combine, shards_layers=True)
