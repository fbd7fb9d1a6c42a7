"""Checks that the tensors that weren't passed to ``rank_local`` are the same on all ranks.

DDP overwrites them with rank 0's values, and a checkpoint only contains rank 0's values. All ranks
must call these functions together.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import torch
from torch import Tensor

from .._training.ddp import shared_parameters
from .._training.initial_values import buffer_checksums, find_differing, tensor_checksums
from .._utils.reporting import abbreviate, rank_error, see_docs
from ..errors import ExchangeMismatch
from ..exchange import Exchange
from .patterns import paths_to
from .selection import Selection

# A relative tolerance, since different kinds of devices may round an optimizer step differently.
_TOLERANCE = 1e-5
_UPDATE_HINT = "If only some ranks update them (e.g. a moving average), do that on every rank."
_STEP_HINT = (
    "If you set the learning rate from a rank's own loss, set it from"
    " exchange.all_reduce(loss.detach(), 'mean'), and if you clip with PyTorch's clip_grad_norm_,"
    " which only sees one rank's shard, replace it with gradient_clip_val=, clip_gradients() or"
    " rank_local_parameters.clip_grad_norm_."
    f" {see_docs('errors.md#drifting-parameters')}"
)


def check_new_model(selection: Selection, exchange: Exchange) -> None:
    """Raise an error if DDP is about to overwrite per-rank buffers, or a copy of a shard."""
    buffers = find_differing(buffer_checksums(selection.module), exchange)
    if buffers:
        raise rank_error(
            exchange,
            "rank_local",
            f"the buffers {abbreviate(buffers)} differ across ranks and would be overwritten with"
            " rank 0's values",
            "If they're random, create them from the same seed on every rank, e.g. with"
            " generator=torch.Generator().manual_seed(0). If each rank needs its own values, add"
            " only these buffers to rank_local's names. (With axis=, that only keeps the"
            " differences along that axis.)",
            kind=ExchangeMismatch,
        )
    # Other shared parameters may differ for now, because it's normal to rely on DDP's broadcast.
    checksums = tensor_checksums(shared_parameters(selection.module))
    differing = find_differing(checksums, exchange)
    if not differing:
        return
    local = set(tensor_checksums(selection.tensors()).values())
    candidates = _possible_copies(selection).keys() & differing
    copies = _union(exchange, [name for name in candidates if checksums.get(name) in local])
    if copies:
        problem = f"{abbreviate(copies)} would be overwritten with a copy of rank 0's shard"
        hint = _copy_hint(selection, copies)
        raise rank_error(exchange, "rank_local", problem, hint, kind=ExchangeMismatch)


@torch.no_grad()
def check_drift(selection: Selection, exchange: Exchange, note: str = "") -> None:
    """Raise an error if the shared parameters differ across ranks by more than rounding errors.

    ``note`` is appended to the error's description of the problem.
    """
    shared = shared_parameters(selection.module)
    names = find_differing(tensor_checksums(shared), exchange)
    if not names:
        return
    own = {name: shared[name] for name in names if name in shared}
    first = exchange.broadcast(own, 0)
    drifted = _union(exchange, [name for name, x in own.items() if _differs(x, first.get(name))])
    if drifted:
        trained = shared.keys() - _possible_copies(selection).keys()
        copy_hint = f"{_UPDATE_HINT} {_copy_hint(selection, drifted)}"
        raise rank_error(
            exchange,
            "rank_local",
            f"the shared parameters differ across ranks ({abbreviate(drifted)}){note}",
            copy_hint if trained.isdisjoint(drifted) else _STEP_HINT,
            kind=ExchangeMismatch,
        )


def _copy_hint(selection: Selection, names: Iterable[str]) -> str:
    """Say exactly what to pass to ``rank_local`` if these parameters are copies of a shard."""
    namesakes = _namesakes(selection)
    # Prefer the copy of the module that the user marked, since that also covers its buffers.
    exact = {repr(next(filter(namesakes.includes, paths_to(name)), name)) for name in names}
    return (
        f"If they're copies of rank-local parameters, add only {abbreviate(sorted(exact))} to"
        " rank_local's names, and to dims= if they're slices."
        f" {see_docs('errors.md#drifting-parameters')}"
    )


def _namesakes(selection: Selection) -> Selection:
    """Select the names that a copy would have, such as ``ema.expert`` for ``net.expert``."""
    patterns = tuple(f"*.{name.split('.', 1)[-1]}" for name in selection.names)
    return replace(selection, names=patterns)


def _possible_copies(selection: Selection) -> dict[str, Tensor]:
    """Return the shared parameters that are frozen, or named like rank-local ones."""
    namesakes = _namesakes(selection)
    return {
        name: x
        for name, x in shared_parameters(selection.module).items()
        if not x.requires_grad or namesakes.includes(name)
    }


def _differs(x: Tensor, first: Tensor | None) -> bool:
    if first is None or first.shape != x.shape:
        return True
    x = x.to(torch.promote_types(x.dtype, torch.float32))
    return bool((x - first).abs().sum() > _TOLERANCE * x.abs().sum())


def _union(exchange: Exchange, names: Iterable[str]) -> list[str]:
    """Return the names that any rank passed."""
    # Labeling each name with this rank makes it a mismatch, even if all ranks pass it.
    return find_differing(dict.fromkeys(names, str(exchange.rank)), exchange)
