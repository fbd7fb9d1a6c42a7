"""Saves a model with per-rank weights to one ordinary file, as if it came from a single process.

Rank 0 gathers the rank-local entries (see ``resharding.py``) and adds them to its own checkpoint.
Any other state that a rank saves, such as its data loader's state, is stored under ``"by_rank"`` if
it differs from rank 0's. That state stays serialized until the same rank loads it in a resumed run.
"""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial, reduce
from operator import getitem
from typing import Any

import torch
from torch import Tensor

from .._engine.autograd.communicate import communicate
from .._operations.host_values import CallKey, gather_json
from .._operations.pytrees.flatten import is_shard_key
from .._protocol.plan import Plan, Transfer, spec_of
from .._training.coordination import run_on_all_ranks
from .._utils.reporting import Ranked
from .._utils.torch_internals import pytree, state_dict_metadata, with_metadata
from ..errors import CheckpointError
from ..exchange import Exchange
from .file_io import Checkpoint, Path, read_file
from .gradients import buckets
from .provenance import (
    FORMAT_VERSION,
    SLICE_SIZES_KEY,
    VERSION_KEY,
    check_file_version,
    new_shard_entry,
    shard_key,
    without_provenance,
)
from .resharding import FULL_MODEL, MISSING, PARAMS, Location, Resharder, Scope, is_by_shard
from .serialization import Sealed, deserialize, needs_trust, serialize

# Maps the checkpoint keys that are known to contain model weights or optimizer state to their
# scopes. An empty scope means the key is known to contain neither. Under any other key, we
# search for the model's tensor names.
type Scopes = Mapping[str, Scope]

_SAVE = "save_checkpoint"
_BY_RANK = "by_rank"
_SHARD_ENTRIES = "shard_entries"  # A key in the file's metadata.
_CHUNK_BYTES = 4 << 20  # A round contains up to twice this much.
_load_weights = partial(deserialize, weights_only=True)


def read_checkpoint(path: Path, *, weights_only: bool = True) -> list[Checkpoint]:
    """Return one checkpoint per shard, each with that shard's weights and other state.

    Checkpoints are ordinary files, so you only need this function for independent replicas, or for
    rank-local tensors that have the same name on multiple ranks and aren't listed in ``dims``. It
    doesn't require a process group. Tensors are loaded onto the CPU, and any that are only stored
    once in the file are shared by all the returned checkpoints.

    Args:
        path: A file written by ``ModelCheckpoint``, ``trainer.save_checkpoint``, ``fabric.save`` or
            :meth:`RankLocalParameters.save`. Can be an fsspec URL.
        weights_only: See ``torch.load``. Only pass ``False`` for files that you trust.

    Returns:
        A list of dictionaries. If the file has no per-shard entries, the list has a single element.
        In Lightning checkpoints, the weights are under ``"state_dict"``.

    Example:
        >>> def program(adapter, path):
        ...     exchange = Exchange(Ring(), adapter)
        ...     model = torch.nn.Linear(1, 1)
        ...     torch.nn.init.constant_(model.bias, exchange.rank)
        ...     independent_replicas(model, exchange, init_sync=False).save(path, {"model": model})
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as directory:
        ...     path = f"{directory}/last.ckpt"
        ...     _ = simulate(2, program, path)
        ...     [replica["model"]["bias"].item() for replica in read_checkpoint(path)]
        [0.0, 1.0]
    """
    full = read_file(path, weights_only=weights_only)
    check_file_version(full, path)
    rests = dict(reversed(full.pop(_BY_RANK, [])))  # Use each shard's first replica.
    counts = [x["num_shards"] for x in pytree.tree_leaves(full, is_by_shard) if is_by_shard(x)]
    checkpoints = []
    for shard in range(max(counts, default=1)):
        rest = rests.get(shard, {})
        local = {key: deserialize(x, weights_only=weights_only) for key, x in rest.items()}
        checkpoints.append(_extract_shard(full, shard, local))
    return checkpoints


def _extract_shard(tree: Any, shard: int, local: Any = MISSING) -> Any:
    """Return one shard's version of a tree. The per-rank state in ``local`` takes precedence."""
    if is_by_shard(tree):
        return tree["by_shard"].get(shard, MISSING)
    if type(tree) is list and type(local) is not list:
        return [_extract_shard(x, shard) for x in tree]
    if type(tree) is list:
        versions = [_extract_shard(x, shard, saved) for x, saved in zip(tree, local, strict=False)]
        return versions + local[len(tree) :]
    if not isinstance(tree, dict):
        return tree if local is MISSING else local
    local = local if isinstance(local, dict) else {}
    version = tree.copy()
    version.update(local)
    for key, value in tree.items():
        version[key] = _extract_shard(value, shard, local.get(key, MISSING))
        # A second rank_local model is stored with rank 0's shard entry.
        if version[key] is MISSING or is_shard_key(key):
            del version[key]
    return version


# ---- saving --------------------------------------------------------------------------------------


def check_keys(checkpoint: Checkpoint, path: Path) -> None:
    """Raise an error if a checkpoint uses the key that the file format needs for itself."""
    if _BY_RANK in checkpoint:
        raise CheckpointError(
            f"{_SAVE}: cannot save {path}, because the key {_BY_RANK!r} is reserved for per-rank"
            " state. Use a different key."
        )


@torch.no_grad()
def gather_full_checkpoint(
    exchange: Exchange, resharder: Resharder, checkpoint: Checkpoint, scopes: Scopes
) -> Checkpoint:
    """Assemble the full model's checkpoint on rank 0. All ranks must call this.

    The other ranks first describe what they're going to send, so that rank 0 can allocate the
    result. Rank 0 then receives their tensors a few megabytes at a time, and copies them in.
    """
    together = partial(run_on_all_ranks, exchange, _SAVE, kind=CheckpointError)
    contribution = _Contribution(resharder, checkpoint, scopes)
    is_first = exchange.rank == 0
    summary = together(contribution.summarize if is_first else list)
    rank0_summary = set(gather_json(exchange, CallKey(_SAVE), summary, list[str])[0])
    local = together(partial(contribution.select, rank0_summary, is_first=is_first))

    outline = {} if is_first else _outline(local)
    message = together(partial(serialize, outline))
    gathered: Any = exchange.gather((message, len(message)), 0)
    by_rank = [local]

    def allocate() -> Checkpoint:
        if not is_first:
            return {}
        messages, lengths = gathered
        for other in messages.split(lengths)[1:]:
            tree = _load_weights(other)
            empty = partial(torch.empty_like, device="cpu")
            by_rank.append(pytree.tree_map_only(_is_large, empty, tree))
        return contribution.merge(by_rank)

    full = together(allocate)
    if is_first:
        for rank in range(1, exchange.size):
            _receive_tensors(exchange, rank, by_rank[rank])
    else:
        _send_tensors(exchange, local)
    return full


class _Contribution:
    """Splits a rank's checkpoint into data rank 0 already has, shard entries, and other state."""

    def __init__(self, resharder: Resharder, checkpoint: Checkpoint, scopes: Scopes) -> None:
        self._resharder = resharder
        self._scopes = scopes
        self._checkpoint = dict(checkpoint)
        self._metadata = {}  # Module versions, from each state dict's metadata attribute.
        for key, value in checkpoint.items():
            if scopes.get(key, FULL_MODEL) and state_dict_metadata(value):
                self._metadata[key] = without_provenance(state_dict_metadata(value))
                self._checkpoint[key] = dict(value)

    def summarize(self) -> list[str]:
        """Summarize rank 0's checkpoint, so that other ranks can skip what it already has.

        There's one line for each entry, each nested dict, and each remaining top-level value.
        """
        lines = []

        def remove(at: Location, _name: str, value: Any) -> Any:
            lines.append(self._describe(at, value))
            return MISSING

        rest = _map(self._resharder, remove, self._checkpoint, self._scopes)
        lines += map(repr, _find_dicts(rest, ()))
        return lines + [_digest(key, serialize(value)) for key, value in rest.items()]

    def _describe(self, at: Location, value: Any) -> str:
        """Identify an entry by its location.

        If the entry is under a top-level checkpoint key that we don't recognize, we also hash its
        value. Data under an unknown key could differ across ranks even if it's stored under a
        shared tensor's name.
        """
        return repr(at) if at[0] in self._scopes else _digest(repr(at), serialize(value))

    def select(self, rank0_summary: set[str], *, is_first: bool) -> dict[str, Any]:
        """Return what this rank needs to add to the file, given rank 0's summary."""
        resharder = self._resharder
        entries = {}

        def take(at: Location, name: str, value: Any) -> Any:
            is_local = name == PARAMS or name in resharder.shard_sizes
            # If the entry belongs to an optimizer that rank 0 doesn't have, leave it with this
            # rank's other state.
            if not is_local or repr(at[:-1]) not in rank0_summary:
                return MISSING if self._describe(at, value) in rank0_summary else value
            if resharder.placement.replicas.position == 0:
                entries[at] = (name, value)
            return MISSING

        rest = _map(resharder, take, self._checkpoint, self._scopes)
        differing = {}
        for key, value in {} if is_first else rest.items():
            serialized = serialize(value)
            if _digest(key, serialized) not in rank0_summary:
                differing[key] = serialized
        return {
            "shard": resharder.placement.shard,
            "entries": entries,
            "sealed": [] if is_first else _seal_untrusted(entries),
            "rest": differing,
            "metadata": self._metadata,
        }

    def merge(self, by_rank: list[dict[str, Any]]) -> Checkpoint:
        """Build the full checkpoint on rank 0 from every rank's :meth:`select` result."""
        full = _map(self._resharder, lambda _at, _name, x: x, self._checkpoint, self._scopes)
        entries: dict[tuple[Location, str], dict[int, Any]] = {}
        for other in by_rank:
            for at, (name, value) in other["entries"].items():
                stored = Sealed(value) if at in other["sealed"] else value
                entries.setdefault((at, name), {})[other["shard"]] = stored
        for (at, name), by_shard in entries.items():
            _container(full, at)[at[-1]] = self._resharder.merge(name, by_shard)
        version = {VERSION_KEY: FORMAT_VERSION}
        for key in {at[0] for at, _ in entries if len(at) == 2} | self._metadata.keys():
            merged = {}
            for other in by_rank:
                merged.update(other["metadata"].get(key, {}))
            merged[""] = {**merged.get("", {}), SLICE_SIZES_KEY: self._resharder.slice_sizes()}
            # load_state_dict only shows a module its own metadata, so each one needs the version.
            versioned = {module: {**fields, **version} for module, fields in merged.items()}
            full[key] = with_metadata(full[key], versioned)
        if any(other["rest"] for other in by_rank):
            full[_BY_RANK] = [(other["shard"], other["rest"]) for other in by_rank]
        return with_metadata(full, {"": {**version, _SHARD_ENTRIES: self._find_shard_entries()}})

    def _find_shard_entries(self) -> list[Location]:
        """Return where the user's own dicts, such as a moving average, have a shard entry.

        The file leaves these entries out, but code that pairs such a dict with the model's state
        dict needs them back. Each location ends with the prefix of the entry's key.
        """
        own_key = shard_key(self._resharder.placement.shard_id)
        unknown = {key: x for key, x in self._checkpoint.items() if key not in self._scopes}
        found = []
        for at in _find_dicts(unknown, ()):
            keys = filter(is_shard_key, reduce(getitem, at, unknown) if at else ())
            found += [(*at, key.removesuffix(own_key)) for key in keys if key.endswith(own_key)]
        return found


def _find_dicts(tree: object, at: Location) -> Iterator[Location]:
    if isinstance(tree, dict):
        yield at
    if isinstance(tree, dict | list):
        for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from _find_dicts(value, (*at, key))


def _is_large(x: object) -> bool:
    """Return whether ``x`` is a tensor whose data is sent to rank 0 separately.

    All other values are serialized together in the first message, which describes the checkpoint.
    """
    is_plain = type(x) in (Tensor, torch.nn.Parameter)
    return is_plain and x.layout is torch.strided and x.dim() > 0 and not x.is_quantized  # type: ignore[attr-defined]


def _outline(tree: object) -> Any:
    return pytree.tree_map_only(_is_large, lambda x: x.to("meta"), tree)


def _seal_untrusted(entries: dict[Location, tuple[str, Any]]) -> list[Location]:
    """Serialize in place the entries that rank 0 can't safely unpickle, and return their keys."""
    if not needs_trust(_outline(entries)):
        return []
    sealed = [at for at, entry in entries.items() if needs_trust(_outline(entry))]
    for at in sealed:
        name, value = entries[at]
        entries[at] = (name, serialize(value))
    return sealed


def _rounds(tree: object, peer: int) -> Iterator[tuple[list[Tensor], tuple[Transfer, ...]]]:
    """Split large tensors and group small ones, so that rank 0 can afford to copy each round."""
    chunks: list[Tensor] = []
    for x in filter(_is_large, pytree.tree_leaves(tree)):
        if x.nbytes > _CHUNK_BYTES:
            chunks += x.split(max(1, _CHUNK_BYTES * len(x) // x.nbytes))
        else:
            chunks.append(x)
    for bucket in buckets(dict(enumerate(chunks)), _CHUNK_BYTES):
        yield list(bucket.values()), tuple(Transfer(peer, leaf=i) for i in range(len(bucket)))


def _send_tensors(exchange: Exchange, tree: object) -> None:
    for chunks, sends in _rounds(tree, 0):
        plan = Plan(_SAVE, sends, receives=())
        communicate(exchange._endpoint, plan, [x.cpu() for x in chunks], expected=[])


def _receive_tensors(exchange: Exchange, rank: int, tree: object) -> None:
    for chunks, receives in _rounds(tree, rank):
        plan = Plan(_SAVE, sends=(), receives=receives)
        expected = list(map(spec_of, chunks))
        received = communicate(exchange._endpoint, plan, [], expected, device=chunks[0].device)
        for chunk, x in zip(chunks, received, strict=True):
            chunk.copy_(x)


# ---- loading -------------------------------------------------------------------------------------


def select_local_checkpoint(
    exchange: Exchange,
    resharder: Resharder,
    full: Checkpoint,
    scopes: Scopes,
    load: Callable[[Tensor], Any] = _load_weights,
) -> Checkpoint:
    """Extract this rank's checkpoint from the full model's checkpoint, without communicating.

    ``load`` deserializes the values that only this rank saved.
    """
    entries = {}

    def select(at: Location, name: str, value: Any) -> Any:
        entries[at] = resharder.select(name, value, is_strict=at[0] in scopes)
        return entries[at]

    local = _map(resharder, select, full, scopes)
    rest = pop_rank_state(exchange, local, load)
    local.update(rest)
    for at, value in entries.items():
        if at[0] in rest and value is not MISSING:
            with suppress(LookupError):  # Rank 0 may have an optimizer that this rank doesn't.
                _container(local, at).setdefault(at[-1], value)
    own_key = shard_key(resharder.placement.shard_id)
    for at in state_dict_metadata(full).get("", {}).get(_SHARD_ENTRIES, []):
        with suppress(LookupError):  # This rank may not have saved that dict.
            _container(local, at)[at[-1] + own_key] = new_shard_entry("cpu")
    return local


def pop_rank_state(
    where: Ranked, checkpoint: Checkpoint, load: Callable[[Tensor], Any]
) -> Checkpoint:
    """Remove every rank's other state from a checkpoint, and return this rank's."""
    match checkpoint.get(_BY_RANK):
        case [(int(), dict()), *_]:
            by_rank = checkpoint.pop(_BY_RANK)
        case _:  # A file that we didn't write may use this key for something else.
            return {}
    if len(by_rank) == where.size:
        _, rest = by_rank[where.rank]
        return {key: load(x) for key, x in rest.items()}
    if where.rank == 0:
        keys = sorted({key for _, rest in by_rank for key in rest})
        warnings.warn(
            f"load_checkpoint: {keys} differed across the {len(by_rank)} ranks that saved this"
            f" checkpoint, but the world size is now {where.size}, so every rank will get"
            " rank 0's values.",
            stacklevel=1,
        )
    return {}


# ---- helpers -------------------------------------------------------------------------------------


def _map(resharder: Resharder, function: Any, checkpoint: Checkpoint, scopes: Scopes) -> Checkpoint:
    """Apply :meth:`Resharder.map_entries` to each checkpoint value that might contain entries."""
    mapped = dict(checkpoint)
    for key, value in checkpoint.items():
        scope = scopes.get(key, FULL_MODEL)
        if scope and key != _BY_RANK:
            mapped[key] = resharder.map_entries(function, value, (key,), scope)
    return mapped


def _container(checkpoint: Checkpoint, at: Location) -> Any:
    return reduce(getitem, at[:-1], checkpoint)


def _digest(key: str, serialized: Tensor) -> str:
    return f"{key}={hashlib.blake2b(serialized.numpy().data).hexdigest()}"
