"""Coordinates saving and loading the checkpoint of a model that uses ``rank_local``.

``RankLocalParameters`` and the adapters call these functions. ``checkpoint_file.py`` defines the
file format.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from torch import nn
from torch.optim import Optimizer

from .._operations.host_values import CallKey, gather_integers, gather_json
from .._protocol.records import PathText
from .._training.coordination import run_on_all_ranks, sync_despite_failure
from .._training.ddp import optimized_parameters
from .._utils.reporting import Ranked, rank_error
from .._utils.torch_internals import pytree, state_dict_metadata, with_metadata
from ..errors import CheckpointError, ExchangeMismatch
from ..exchange import Exchange
from .checkpoint_file import (
    Scopes,
    check_keys,
    gather_full_checkpoint,
    pop_rank_state,
    select_local_checkpoint,
)
from .file_io import Checkpoint, Path, choose_path
from .provenance import check_file_version
from .resharding import FULL_MODEL, Resharder, Scope, is_by_shard
from .selection import Selection
from .serialization import deserialize_like_file
from .state import RankLocalState, find_rank_local_state

_MIXED_STEPS = "mixed_steps"  # A key in the file's metadata.


def write_checkpoint(
    local_state: RankLocalState,
    path: Path,
    checkpoint: Checkpoint,
    state: Mapping[str, Any],
    write: Callable[[Checkpoint, Path], object],
    *,
    step: int | None = None,
    is_interrupted: bool = False,
) -> None:
    """Save every rank's checkpoint to a single file.

    Args:
        local_state: The module's rank-local state.
        path: The file to write. Only rank 0's path is used.
        checkpoint: This rank's checkpoint.
        state: Maps each checkpoint key to the module, optimizer or list of optimizers that its
            value came from. Use ``None`` for keys that are known not to contain weights.
        write: The function that writes the file.
        step: How many optimizer steps this rank has taken. By default, we ask its optimizers.
        is_interrupted: Whether an exception ended training, even if it's no longer being handled.
    """
    world = local_state.control_exchange
    _start_saving(world, path, checkpoint)
    resharder = Resharder(local_state.selection, world)
    local_state.weights.check_shard_id(local_state.weights.shard_id, resharder.placement)
    named = _name_parameters(local_state, resharder, checkpoint, state)
    full = gather_full_checkpoint(world, resharder, named, _find_scopes(local_state, state))
    # A loop that handles StopIteration has only run out of batches.
    has_failed = is_interrupted or not isinstance(sys.exception(), StopIteration | None)
    (failed,) = gather_integers(world, CallKey("save_checkpoint"), [has_failed])
    try:
        if any(failed):  # Otherwise, step counts may differ by design, e.g. across replicas.
            _check_same_step(world, path, _count_steps(state) if step is None else step)
        local_state.check_drift(f", and {path} was saved with only rank 0's values")
    except ExchangeMismatch as error:
        if not any(failed):
            raise
        # Some ranks got further than others. Don't mask the exception that stopped them.
        if world.rank == 0:
            state_dict_metadata(full)[""][_MIXED_STEPS] = True
            warnings.warn(str(error), stacklevel=1)
    finally:  # An error in these checks must not cost the user the checkpoint.
        _write_on_rank_0(world, path, full, write)


def _start_saving(world: Exchange, path: Path, checkpoint: Checkpoint) -> None:
    """Wait for all ranks, and check that their checkpoints can be saved."""
    sync_despite_failure(world, "save_checkpoint")
    run_on_all_ranks(
        world, "save_checkpoint", partial(check_keys, checkpoint, path), CheckpointError
    )


def _write_on_rank_0(
    world: Exchange, path: Path, full: Checkpoint, write: Callable[[Checkpoint, Path], object]
) -> None:
    """Write the file. If that fails, all ranks raise an error."""
    finish: Callable[[], object] = partial(write, full, path) if world.rank == 0 else dict
    run_on_all_ranks(world, "save_checkpoint", finish, CheckpointError)


def _count_steps(state: Mapping[str, Any]) -> int | None:
    """Return the optimizers' highest step count, or ``None`` if they don't keep one, like SGD."""
    counts = [
        int(fields["step"])
        for owner in state.values()
        if isinstance(owner, Optimizer)
        for fields in owner.state.values()
        if isinstance(fields, dict) and "step" in fields
    ]
    return max(counts, default=None)


def _check_same_step(world: Exchange, path: Path, step: int | None) -> None:
    """Raise an error on all ranks if those that know their step count disagree about it."""
    steps = set(gather_json(world, CallKey("save_checkpoint"), step, int | None)) - {None}
    if len(steps) > 1:
        raise ExchangeMismatch(
            f"save_checkpoint: the ranks were interrupted after {min(steps)} to {max(steps)}"
            f" optimizer steps, so the shards in {path} are not all from the same step. You'll need"
            " allow_mixed_steps=True to resume from it."
        )


def read_local_checkpoint(
    local_state: RankLocalState,
    path: Path,
    state: Mapping[str, Any],
    read: Callable[..., Checkpoint],
    options: Mapping[str, Any],
) -> Checkpoint:
    """Read this rank's checkpoint from a file. If any rank fails, they all raise an error.

    Args:
        local_state: The module's rank-local state.
        path: The file to read.
        state: See :func:`write_checkpoint`.
        read: The function that reads the file.
        options: Keyword arguments for ``read``.
    """
    world = local_state.control_exchange
    scopes = _find_scopes(local_state, state)
    if any(scopes.values()):
        local_state.weights.is_new = False  # Keep init_sync from overwriting what we load.
    paths = gather_json(world, CallKey("load_checkpoint"), str(path), PathText)
    resharder = Resharder(local_state.selection, world)
    leader = resharder.placement.replicas.ranks[0] if local_state.independent else 0
    choose = partial(choose_path, world, paths, leader)
    chosen = run_on_all_ranks(world, "load_checkpoint", choose, CheckpointError)

    def load() -> Checkpoint:
        full = read(chosen, **options)
        check_file_version(full, chosen)
        is_mixed = _MIXED_STEPS in state_dict_metadata(full).get("", {})
        if is_mixed and not local_state.selection.allow_mixed_steps:
            raise rank_error(
                world,
                "load_checkpoint",
                f"{chosen} was saved after an exception, when the ranks had different step counts"
                " or shared parameters",
                "Load an earlier checkpoint. To use this one anyway, pass allow_mixed_steps=True to"
                f" {local_state.operation}, but the result may not match an uninterrupted run.",
                kind=CheckpointError,
            )
        is_another_replicas = chosen not in (str(path), paths[leader])
        if is_another_replicas and not any(map(is_by_shard, pytree.tree_leaves(full, is_by_shard))):
            raise FileNotFoundError(path)  # Rank 0's file doesn't contain this rank's replica.
        load_value = partial(deserialize_like_file, path=chosen, read=read, options=options)
        local = select_local_checkpoint(world, resharder, full, scopes, load_value)
        return _name_parameters(local_state, resharder, local, state)

    return run_on_all_ranks(world, "load_checkpoint", load, CheckpointError)


def write_replicated_checkpoint(
    world: Exchange,
    path: Path,
    checkpoint: Checkpoint,
    shared: Collection[str],
    write: Callable[[Checkpoint, Path], object],
) -> None:
    """Save a model that doesn't use ``rank_local``, along with every rank's other state.

    The keys in ``shared`` are saved from rank 0 without being compared, just as under DDP.
    """
    if world.rank == 0 and sys.exception() is not None:
        write(checkpoint, path)  # After an exception, the other ranks may never get here.
    _start_saving(world, path, checkpoint)
    nothing_local = Resharder(Selection(nn.Module(), (), None, independent=False), world)
    others = {key: x for key, x in checkpoint.items() if key not in shared}
    gathered = gather_full_checkpoint(world, nothing_local, others, {key: {} for key in others})
    full = with_metadata(checkpoint | gathered, state_dict_metadata(gathered))
    _write_on_rank_0(world, path, full, write)


def read_replicated_checkpoint(
    where: Ranked,
    path: Path,
    read: Callable[..., Any],
    options: Mapping[str, Any],
) -> tuple[Any, Checkpoint]:
    """Return rank 0's checkpoint and the values that differ on this rank. Doesn't communicate."""
    full = read(path, **options)
    if not isinstance(full, dict):
        return full, {}
    check_file_version(full, path)
    load_value = partial(deserialize_like_file, path=str(path), read=read, options=options)
    return full, pop_rank_state(where, full, load_value)


def match_optimizers(
    local_state: RankLocalState, states: Sequence[Any], optimizers: Sequence[Optimizer]
) -> list[Any]:
    """Match this rank's saved states to optimizers that were created after loading the file."""
    world = local_state.control_exchange
    resharder = Resharder(local_state.selection, world)

    def match(saved: Any, optimizer: Optimizer) -> Any:
        if saved != {}:  # Lightning saves an empty dict for a rank without an optimizer.
            return resharder.name_parameters(saved, optimizer)
        initial = optimizer.state_dict()
        if initial and optimized_parameters(optimizer):
            raise rank_error(
                world,
                "load_checkpoint",
                "this rank's optimizer has parameters, but the state being loaded was saved by a"
                " rank that had no optimizer",
                "Give each frozen stage an optimizer with an empty parameter group and the same"
                ' options as the other stages, e.g. Adam([{"params": []}], lr=lr). Then resume on'
                " the same number of ranks that saved this checkpoint, and save again.",
                kind=CheckpointError,
            )
        return initial

    return run_on_all_ranks(
        world, "load_checkpoint", lambda: list(map(match, states, optimizers)), CheckpointError
    )


def _name_parameters(
    local_state: RankLocalState,
    resharder: Resharder,
    checkpoint: Checkpoint,
    state: Mapping[str, Any],
) -> Checkpoint:
    """Return a copy of the checkpoint with its optimizer states keyed by parameter name."""
    named = dict(checkpoint)
    for key in state.keys() & checkpoint.keys():
        owner = state[key]
        if isinstance(owner, Optimizer):
            local_state.check_optimizers([owner])
            named[key] = resharder.name_parameters(named[key], owner)
        elif _has_optimizer(owner):
            named[key] = list(map(resharder.name_parameters, named[key], owner))
    return named


def _find_scopes(local_state: RankLocalState, state: Mapping[str, Any]) -> Scopes:
    """Map checkpoint keys to scopes, which translate saved names into the model's names.

    A key is left out if we can't tell from its object in ``state`` what it contains.
    """
    scopes = {}
    for key, owner in state.items():
        if isinstance(owner, nn.Module):
            scopes[key] = _find_scope(local_state, owner)
        elif owner is None:
            scopes[key] = {}
        elif _has_optimizer(owner):
            scopes[key] = FULL_MODEL
    return scopes


def _find_scope(local_state: RankLocalState, owner: nn.Module) -> Scope:
    """Find the ``rank_local`` module, its submodules and its copies inside ``owner``."""
    prefixes = {inner: f"{name}." for name, inner in local_state.module.named_modules() if name}
    scope: Scope = {}
    for path, inner in owner.named_modules():
        other = find_rank_local_state(inner)
        is_copy = other is not None and other.weights.model_id == local_state.weights.model_id
        if (is_copy or inner in prefixes) and not path.startswith(tuple(scope)):
            scope[f"{path}." if path else ""] = prefixes.get(inner, "")
    return scope


def _has_optimizer(owner: object) -> bool:
    candidates = owner if isinstance(owner, list) else [owner]
    return any(isinstance(x, Optimizer) for x in candidates)
