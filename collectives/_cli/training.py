"""Runs the small training job that the doctor uses to check the user's devices.

Each check takes an Exchange over a ring of all ranks. It returns a line for the report, or raises
an exception if the check fails.
``collectives.testing.gradcheck`` can't be used here, because it starts its own ranks on CPUs.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from statistics import median

import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.nn.functional import cross_entropy, linear
from torch.nn.parallel import DistributedDataParallel

from ..exchange import Exchange
from ..nn import ClipLoss

_STEPS = 3  # DDP rebuilds its buckets in the second step, and calls are cached after the first.
_WIDTH = 8
# Makes the global batch 2 MiB, so that jobs with few ranks also test large messages.
_LARGE_BATCH = 2**15
_TOLERANCE = 1e-9  # The job runs in float64, so TF32 doesn't affect it.
_TIMED_CALLS = 20


# ---- losses --------------------------------------------------------------------------------------
# Each loss comes in two versions. The first computes one rank's loss. The reference version takes
# every rank's features and computes the sum of their losses in plain PyTorch.


def _exchange(ring: Exchange, x: Tensor) -> Tensor:
    from_left, from_right = ring.exchange(to_left=x.sin(), to_right=x.cos())
    return (x * (from_left - 2 * from_right)).sum()


def _exchange_reference(chunks: list[Tensor]) -> Tensor:
    x = torch.stack(chunks)
    return (x * (x.cos().roll(1, 0) - 2 * x.sin().roll(-1, 0))).sum()


def _all_gather(ring: Exchange, x: Tensor) -> Tensor:
    keys = ring.all_gather(x).cumsum(0)  # cumsum makes the result sensitive to rank order.
    return (x @ keys.T).logsumexp(1).sum()


def _all_gather_reference(chunks: list[Tensor]) -> Tensor:
    x = torch.cat(chunks)
    return (x @ x.cumsum(0).T).logsumexp(1).sum()


def _shift(ring: Exchange, x: Tensor) -> Tensor:
    pending = ring.shift(x, async_op=True)
    weights = x.cos()
    return (weights * pending.wait()).sum()


def _shift_reference(chunks: list[Tensor]) -> Tensor:
    x = torch.stack(chunks)
    return (x.cos() * x.roll(1, 0)).sum()


def _clip(ring: Exchange, x: Tensor) -> Tensor:
    loss: Tensor = ClipLoss(ring)(x, x.cos(), logit_scale=1.0)
    return loss


def _clip_reference(chunks: list[Tensor]) -> Tensor:
    x = torch.cat(chunks)
    logits = x @ x.cos().T
    targets = torch.arange(len(x))
    return len(chunks) * (cross_entropy(logits, targets) + cross_entropy(logits.T, targets)) / 2


# ---- checks --------------------------------------------------------------------------------------


def check_gradients(
    local_loss: Callable[[Exchange, Tensor], Tensor],
    summed_loss: Callable[[list[Tensor]], Tensor],
    ring: Exchange,
    *,
    is_uneven: bool = False,
) -> str:
    """Train a layer with DDP, and check each step's gradient against a single CPU process."""
    layer = nn.Linear(_WIDTH, _WIDTH, bias=False, device=ring.device, dtype=torch.float64)
    model = DistributedDataParallel(layer)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)
    sizes = [_LARGE_BATCH // ring.size + 1] * ring.size
    if is_uneven:  # These losses compare all pairs of samples, so keep the batches small.
        sizes = [2 + rank % 3 for rank in range(ring.size)]
    generator = torch.Generator().manual_seed(0)  # Each rank generates every rank's batch.
    errors = []
    for step in range(1, _STEPS + 1):
        # Use float64. In float32, rounding differences between different processors could exceed
        # the tolerance.
        samples = torch.randn(sum(sizes), _WIDTH, generator=generator, dtype=torch.float64)
        batches = samples.split(sizes)
        optimizer.zero_grad()
        features = model(batches[ring.rank].to(ring.device))
        ring.join(local_loss(ring, features)).backward()

        weight = layer.weight.detach().cpu().requires_grad_()
        mean_loss = summed_loss([linear(batch, weight) for batch in batches]) / ring.size
        (expected,) = torch.autograd.grad(mean_loss, weight)
        assert layer.weight.grad is not None
        error = float(layer.weight.grad.cpu().dist(expected) / expected.norm())
        if not error <= _TOLERANCE:  # Also catches NaN.
            raise ValueError(
                f"in step {step}, the gradient on rank {ring.rank} differs from single-process"
                f" training (relative error {error:.0e}). Don't train with this setup. Please open"
                " an issue and include this report"
            )
        errors.append(error)
        optimizer.step()
    return f"gradients match a single process (relative error {max(errors):.0e})"


def compare_speed(ring: Exchange) -> str:
    """Time a small ``all_gather`` against PyTorch's, which has no checks and needs equal sizes."""
    x = torch.ones(1, device=ring.device)

    def gather_with_torch() -> Tensor:
        chunks = [torch.empty_like(x) for _ in range(ring.size)]
        dist.all_gather(chunks, x)
        return torch.cat(chunks)

    ours = _time(partial(ring.all_gather, x))
    theirs = _time(gather_with_torch)
    return f"all_gather of 4 bytes: {ours * 1e6:.0f} us, torch.distributed: {theirs * 1e6:.0f} us"


def time_shift(ring: Exchange, count: int) -> float:
    """Check that shifting ``count`` elements works, and return how long it takes in seconds."""
    block = torch.full((count,), float(ring.rank), device=ring.device)
    source = (ring.rank - 1) % ring.size
    if (ring.shift(block) != source).any():
        raise ValueError(f"rank {ring.rank} received corrupted data")
    return _time(partial(ring.shift, block))


def _time(call: Callable[[], Tensor]) -> float:
    """Return the median time, in seconds, until a call's result is ready on its device."""
    times = []
    for _ in range(_TIMED_CALLS):
        start = time.perf_counter()
        call()[0].item()
        times.append(time.perf_counter() - start)
    return median(times)


CHECKS: dict[str, Callable[[Exchange], str]] = {
    "neighbor exchange": partial(check_gradients, _exchange, _exchange_reference),
    "uneven all_gather": partial(
        check_gradients, _all_gather, _all_gather_reference, is_uneven=True
    ),
    "asynchronous shift": partial(check_gradients, _shift, _shift_reference),
    "ClipLoss": partial(check_gradients, _clip, _clip_reference, is_uneven=True),
    "speed": compare_speed,
}
