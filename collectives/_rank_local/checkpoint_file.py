"""Saves a model with per-rank weights to one ordinary file, as if it came from a single process.

Rank 0 gathers the rank-local entries (see ``resharding.py``) and adds them to its own checkpoint.
Any other state that a rank saves, such as its data loader's state, is stored under ``"by_rank"`` if
it differs from rank 0's. That state stays serialized until the same rank loads it in a resumed run.
"""

from __future__ import annotations

import hashlib
import io
import os
import warnings
import zlib
from contextlib import suppress
from functools import partial, reduce
from operator import getitem
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem
from torch import Tensor

from .._engine.autograd.communicate import communicate
from .._operations.host_values import CallKey, gather_json
from .._protocol.plan import Plan, Transfer, spec_of
from .._training.coordination import run_on_all_ranks
from .._utils.reporting import rank_error
from .._utils.torch_internals import pytree, state_dict_metadata, with_metadata
from ..errors import CheckpointError
from .provenance import SLICE_SIZES_KEY, without_provenance
from .resharding import FULL_MODEL, MISSING, PARAMS, is_by_shard

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from ..exchange import Exchange
    from .resharding import Location, Resharder, Scope

    Checkpoint = dict[str, Any]
    Path = str | os.PathLike[str]
    # Maps the checkpoint keys that are known to contain model weights or optimizer state to their
    # scopes. An empty scope means the key is known to contain neither. Under any other key, we
    # search for the model's tensor names.
    Scopes = Mapping[str, Scope]

_SAVE = "save_checkpoint"
_BY_RANK = "by_rank"
_CHUNK_BYTES = 8 << 20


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
        ...     exchange = Exchange(Ring, adapter)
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
    rests = dict(reversed(full.pop(_BY_RANK, [])))  # Use each shard's first replica.
    counts = [x["num_shards"] for x in pytree.tree_leaves(full, is_by_shard) if is_by_shard(x)]
    checkpoints = []
    for shard in range(max(counts, default=1)):
        rest = rests.get(shard, {})
        local = {key: _deserialize(x, weights_only=weights_only) for key, x in rest.items()}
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
        if version[key] is MISSING:
            del version[key]
    return version


def read_file(path: Path, *, weights_only: bool = True) -> Checkpoint:
    """Read a file with ``torch.load``."""
    filesystem, plain_path = url_to_fs(str(path))
    with filesystem.open(plain_path, "rb") as file:
        checkpoint: Checkpoint = torch.load(file, map_location="cpu", weights_only=weights_only)
    return checkpoint


def write_file(checkpoint: Checkpoint, path: Path) -> None:
    """Write a file with ``torch.save``, replacing the old one only once the new one is complete."""
    filesystem, target = url_to_fs(str(path))
    if filesystem.isdir(target):
        raise CheckpointError(f"{_SAVE}: {path} is a directory. Pass a file path instead.")
    directory, _, name = target.rpartition("/")
    # Keep the checkpoint's name out of the temporary file's name, or Lightning would mistake the
    # partial file for a checkpoint.
    unfinished = f"{directory}/.saving-{zlib.crc32(name.encode()):08x}"
    filesystem.makedirs(directory, exist_ok=True)
    try:
        with filesystem.open(unfinished, "wb") as file:
            torch.save(checkpoint, file)
        if isinstance(filesystem, LocalFileSystem):
            os.replace(unfinished, target)  # noqa: PTH105 - On Windows, mv() would copy over it.
        else:
            filesystem.mv(unfinished, target)
    finally:
        with suppress(OSError):
            filesystem.rm(unfinished)


def choose_path(exchange: Exchange, paths: list[str], leader: int) -> str:
    """Return the file that this rank should load, given the path that each rank passed.

    Args:
        exchange: An Exchange over all ranks.
        paths: Each rank's path. A file name can include a per-rank metric, but only rank 0 writes
            files, so a rank whose file doesn't exist gets the leader's, or else rank 0's.
        leader: The first rank that works on the same model as this one.
    """
    own = paths[exchange.rank]
    other = paths[leader]
    if not _exists(own):
        return next(filter(_exists, [other, paths[0]]), own)
    if own != other and _exists(other) and _checksum_file(own) != _checksum_file(other):
        raise rank_error(
            exchange,
            "load_checkpoint",
            f"this rank was given {own}, but rank {leader} was given a different file, {other}",
            "Ranks that share a model have to load the same checkpoint, so pass the same path on"
            " all of them. If you saved one file per rank with torch.save, load each one with"
            " torch.load and load_state_dict.",
            kind=CheckpointError,
        )
    return own


def _exists(path: str) -> bool:
    filesystem, plain_path = url_to_fs(path)
    return bool(filesystem.exists(plain_path))


def _checksum_file(path: str) -> bytes:
    filesystem, plain_path = url_to_fs(path)
    digest = hashlib.sha256()
    with filesystem.open(plain_path) as file:
        while block := file.read(2**20):
            digest.update(block)
    return digest.digest()


# ---- saving --------------------------------------------------------------------------------------


@torch.no_grad()
def gather_full_checkpoint(
    exchange: Exchange, resharder: Resharder, checkpoint: Checkpoint, scopes: Scopes
) -> Checkpoint:
    """Assemble the full model's checkpoint on rank 0. All ranks must call this.

    The other ranks first describe what they're going to send, so that rank 0 can allocate the
    result. Rank 0 then receives their tensors one at a time, directly into the result.
    """
    together = partial(run_on_all_ranks, exchange, _SAVE, kind=CheckpointError)
    contribution = _Contribution(resharder, checkpoint, scopes)
    is_first = exchange.rank == 0
    summary = together(contribution.summarize if is_first else list)
    rank0_summary = set(gather_json(exchange, CallKey(_SAVE), summary, list[str])[0])
    local = together(partial(contribution.select, rank0_summary, is_first=is_first))

    outline = {} if is_first else pytree.tree_map_only(_is_large, lambda x: x.to("meta"), local)
    message = together(partial(_serialize, outline))
    gathered: Any = exchange.gather((message, len(message)), 0)
    by_rank = [local]

    def allocate() -> Checkpoint:
        if not is_first:
            return {}
        messages, lengths = gathered
        for other in messages.split(lengths)[1:]:
            tree = _deserialize(other, weights_only=True)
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
        return lines + [_digest(key, _serialize(value)) for key, value in rest.items()]

    def _describe(self, at: Location, value: Any) -> str:
        """Identify an entry by its location.

        If the entry is under a top-level checkpoint key that we don't recognize, we also hash its
        value. Data under an unknown key could differ across ranks even if it's stored under a
        shared tensor's name.
        """
        return repr(at) if at[0] in self._scopes else _digest(repr(at), _serialize(value))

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
            serialized = _serialize(value)
            if _digest(key, serialized) not in rank0_summary:
                differing[key] = serialized
        shard = resharder.placement.shard
        return {"shard": shard, "entries": entries, "rest": differing, "metadata": self._metadata}

    def merge(self, by_rank: list[dict[str, Any]]) -> Checkpoint:
        """Build the full checkpoint on rank 0 from every rank's :meth:`select` result."""
        full = _map(self._resharder, lambda _at, _name, x: x, self._checkpoint, self._scopes)
        entries: dict[tuple[Location, str], dict[int, Any]] = {}
        for other in by_rank:
            for at, (name, value) in other["entries"].items():
                entries.setdefault((at, name), {})[other["shard"]] = value
        for (at, name), by_shard in entries.items():
            _container(full, at)[at[-1]] = self._resharder.merge(name, by_shard)
        for key in {at[0] for at, _ in entries if len(at) == 2} | self._metadata.keys():
            merged = {}
            for other in by_rank:
                merged.update(other["metadata"].get(key, {}))
            merged[""] = {**merged.get("", {}), SLICE_SIZES_KEY: self._resharder.slice_sizes()}
            full[key] = with_metadata(full[key], merged)
        if any(other["rest"] for other in by_rank):
            full[_BY_RANK] = [(other["shard"], other["rest"]) for other in by_rank]
        return full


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


def _chunks(tree: object) -> Iterator[Tensor]:
    """Split a tree's large tensors into views that are small enough for rank 0 to copy."""
    for x in filter(_is_large, pytree.tree_leaves(tree)):
        if x.numel() > 0:
            yield from x.split(max(1, _CHUNK_BYTES * len(x) // x.nbytes))


def _send_tensors(exchange: Exchange, tree: object) -> None:
    plan = Plan(_SAVE, sends=(Transfer(0),), receives=())
    for chunk in _chunks(tree):
        communicate(exchange._endpoint, plan, [chunk.cpu()], expected=[])


def _receive_tensors(exchange: Exchange, rank: int, tree: object) -> None:
    plan = Plan(_SAVE, sends=(), receives=(Transfer(rank),))
    for chunk in _chunks(tree):
        (received,) = communicate(
            exchange._endpoint, plan, [], [spec_of(chunk)], device=chunk.device
        )
        chunk.copy_(received)


# ---- loading -------------------------------------------------------------------------------------


def select_local_checkpoint(
    exchange: Exchange,
    resharder: Resharder,
    full: Checkpoint,
    scopes: Scopes,
    *,
    weights_only: bool | None = None,
) -> Checkpoint:
    """Extract this rank's checkpoint from the full model's checkpoint, without communicating."""
    entries = {}

    def select(at: Location, name: str, value: Any) -> Any:
        entries[at] = resharder.select(name, value, is_strict=at[0] in scopes)
        return entries[at]

    local = _map(resharder, select, full, scopes)
    by_rank = local.pop(_BY_RANK, None)
    if by_rank is None:
        return local
    if len(by_rank) != exchange.size:
        if exchange.rank == 0:
            keys = sorted({key for _, rest in by_rank for key in rest})
            warnings.warn(
                f"load_checkpoint: {keys} differed across the {len(by_rank)} ranks that saved this"
                f" checkpoint, but the world size is now {exchange.size}, so every rank will get"
                " rank 0's values.",
                stacklevel=1,
            )
        return local
    _, rest = by_rank[exchange.rank]
    local.update({key: _deserialize(x, weights_only=weights_only) for key, x in rest.items()})
    for at, value in entries.items():
        if at[0] in rest and value is not MISSING:
            with suppress(LookupError):  # Rank 0 may have an optimizer that this rank doesn't.
                _container(local, at).setdefault(at[-1], value)
    return local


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


def _serialize(value: object) -> Tensor:
    """Serialize with ``torch.save``, producing the same bytes regardless of this rank's device."""
    file = io.BytesIO()
    if any(isinstance(x, Tensor) and not x.is_cpu for x in pytree.tree_leaves(value)):
        value = pytree.tree_map_only(Tensor, lambda x: x if x.is_meta else x.cpu(), value)
    torch.save(value, file)
    return torch.from_numpy(np.frombuffer(file.getbuffer(), dtype=np.uint8))


def _deserialize(serialized: Tensor, *, weights_only: bool | None) -> Any:
    file = io.BytesIO(serialized.cpu().numpy().data)
    return torch.load(file, map_location="cpu", weights_only=weights_only)


def _digest(key: str, serialized: Tensor) -> str:
    return f"{key}={hashlib.blake2b(serialized.numpy().data).hexdigest()}"
