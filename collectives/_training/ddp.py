"""Finds the tensors that DDP keeps in sync, and checks that every rank has the same ones."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor, nn
from torch.optim import Optimizer

from .._utils.reporting import abbreviate, rank_error, see_docs
from .._utils.torch_internals import ignored_by_ddp
from ..errors import ExchangeMismatch
from ..exchange import Exchange
from .coordination import find_mismatched_items


def named_tensors(module: nn.Module) -> list[tuple[str, Tensor]]:
    """Return a module's named parameters and buffers."""
    return [*module.named_parameters(), *module.named_buffers()]


def optimized_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters from all of an optimizer's groups, in order."""
    return [x for group in optimizer.param_groups for x in group["params"]]


def shared_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and buffers that DDP would keep in sync across ranks."""
    ignored = ignored_by_ddp(module)
    return {name: x for name, x in named_tensors(module) if name not in ignored}


def shared_parameters(module: nn.Module) -> dict[str, Tensor]:
    """Like :func:`shared_tensors`, but only return parameters."""
    return {name: x for name, x in shared_tensors(module).items() if isinstance(x, nn.Parameter)}


def needs_ddp(module: nn.Module) -> bool:
    """Return whether a module has a trainable parameter that DDP doesn't ignore.

    ``DistributedDataParallel`` rejects modules that don't have one. Rank-local tensors only count
    as ignored after ``RankLocalState.prepare`` has run.
    """
    return any(x.requires_grad for x in shared_parameters(module).values())


def check_same_tensors(tensors: Mapping[str, Tensor], exchange: Exchange) -> None:
    """Check that every rank has the same shared tensors, and raise on all ranks if not.

    DDP only compares shapes, so it could mistake one rank's pipeline stage for a replica of
    another's.
    """
    shapes = {
        name: "" if nn.parameter.is_lazy(x) else f" of shape {tuple(x.shape)}"
        for name, x in tensors.items()
    }
    missing = find_mismatched_items(exchange, "compare_models", shapes)
    if missing:
        differing = [name + shape for name, shape in missing]
        raise rank_error(
            exchange,
            "DDP",
            f"only some ranks have {abbreviate(differing)}, but DDP would copy these tensors from"
            " rank 0 and average their gradients",
            "If each rank should have its own weights, pass all of its per-rank modules to"
            " rank_local, but not a parent module that also contains shared weights."
            f" {see_docs('errors.md#different-modules')}",
            kind=ExchangeMismatch,
        )
