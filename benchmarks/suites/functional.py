"""Times ``collectives.functional``, forward and backward, against direct messages and PyTorch."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import cast

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, functional

from ..baselines import direct
from ..harness import MIB, NotMeasuredError, Times, run_ranks
from .exchange import BASELINE, REPEAT, TRANSPORTS, compare, format_results, make_group

FUNCOL = "torch's functional"
SIZES = {"512 B": 512, "1 MiB": MIB}

Collective = Callable[..., Tensor]  # Takes a tensor and a "group" keyword argument.


def torch_all_gather(x: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Concatenate the tensors from all ranks."""
    return wait(funcol.all_gather_single(x, 0, group))


def torch_reduce_scatter(x: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Sum across ranks and return this rank's chunk."""
    return wait(funcol.reduce_scatter_single(x, "sum", 0, group))


def torch_all_reduce(x: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Return the sum across ranks."""
    return wait(funcol.all_reduce(x, "sum", group))


def torch_all_to_all(x: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Send an equal-sized chunk to each rank."""
    return wait(funcol.all_to_all_single(x, None, None, group))


def wait(result: Tensor) -> Tensor:
    """Wait for a PyTorch functional collective, just as using its result would."""
    # This is faster than funcol.wait_tensor(), which goes through the dispatcher.
    arrived: Tensor = cast("funcol.AsyncCollectiveTensor", result).wait()
    return arrived


# Each row has our function, the baseline and PyTorch's function.
COLLECTIVES: dict[str, tuple[Collective, direct.Map, Collective]] = {
    "all_gather": (functional.all_gather, direct.all_gather, torch_all_gather),
    'all_gather(shapes="same")': (
        partial(functional.all_gather, shapes="same"),
        direct.all_gather,
        torch_all_gather,
    ),
    "reduce_scatter": (functional.reduce_scatter, direct.reduce_scatter, torch_reduce_scatter),
    "all_reduce": (functional.all_reduce, direct.all_reduce, torch_all_reduce),
    "all_to_all": (functional.all_to_all, direct.all_to_all, torch_all_to_all),
    'all_to_all(shapes="same")': (
        partial(functional.all_to_all, shapes="same"),
        direct.all_to_all,
        torch_all_to_all,
    ),
}


def both_passes(collective: direct.Map, x: Tensor, gradient: Tensor) -> tuple[Tensor, Tensor]:
    """Return a collective's result and the gradient with respect to its input."""
    result = collective(x)
    (x_gradient,) = torch.autograd.grad(result, x, gradient)
    return result, x_gradient


def measure_collectives() -> dict[str, Times]:
    """Time every collective on this rank."""
    torch.manual_seed(dist.get_rank())
    world = dist.group.WORLD
    groups = {name: make_group(name) for name in TRANSPORTS}
    referee = Exchange(Ring, RawDDPAdapter())
    results = {}
    for size, num_bytes in SIZES.items():
        x = torch.randn(num_bytes // torch.float32.itemsize, requires_grad=True)
        for operation, (ours, baseline, torchs) in COLLECTIVES.items():
            ways = {BASELINE: baseline, REPEAT: baseline}
            for name, group in groups.items():
                ways[name] = partial(ours, group=group)
            ways[FUNCOL] = partial(torchs, group=world)
            gradient = torch.randn_like(baseline(x))
            calls = {name: partial(both_passes, way, x, gradient) for name, way in ways.items()}
            title = f"`{operation}`, {size}"
            results[title] = compare(title, calls, referee)
    return results


def report() -> str:
    """Run the collectives on two ranks and return the table."""
    if not hasattr(funcol, "all_gather_single"):
        raise NotMeasuredError(f"torch {torch.__version__} lacks the functional collectives")
    return format_results(run_ranks(2, measure_collectives)[0])
