"""Saves a model whose ranks differ in one ordinary file, as if one process held the whole model.

Rank 0 collects the rank-local entries (see ``resharding.py``) and adds them to its own checkpoint.
Whatever else another rank saves, such as the state of its data loader, goes under ``"by_rank"`` if
it differs from rank 0's. It stays serialized until it returns to that rank in a resumed run.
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
from .._protocol.records import PathText
from .._training.coordination import run_on_all_ranks
from .._utils.torch_internals import pytree, state_dict_metadata, with_metadata
from ..errors import CheckpointError
from .provenance import SLICES, without_origin
from .resharding import ABSENT, PARAMS, WHOLE_MODEL, is_by_part

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from ..exchange import Exchange
    from .resharding import Catalog, Location, Scope

    Checkpoint = dict[str, Any]
    Path = str | os.PathLike[str]
    # The keys of a checkpoint that are known to hold the model's weights or its optimizers' state,
    # or with an empty scope, not to. The others are searched for the names of the model.
    Scopes = Mapping[str, Scope]

_SAVE = "save_checkpoint"
_BY_RANK = "by_rank"
_CHUNK_BYTES = 8 << 20


def read_checkpoint(path: Path, *, weights_only: bool = True) -> list[Checkpoint]:
    """Return a checkpoint once for each part, with that part's weights and other state.

    A checkpoint is an ordinary file, so you need this function only for independent replicas, and
    for local tensors that have equal names and no ``dims``. It needs no process group. The tensors
    are on the CPU, and those that are stored once are the same objects in all results.

    Args:
        path: What ``ModelCheckpoint``, ``trainer.save_checkpoint``, ``fabric.save`` or
            :meth:`RankLocalParameters.save` has written. It may be an fsspec URL.
        weights_only: See ``torch.load``. Pass ``False`` only for files that you trust.

    Returns:
        A list of dictionaries, which has only one if nothing is stored by part. Lightning's have
        the weights under ``"state_dict"``.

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
    whole = read_file(path, weights_only=weights_only)
    rests = dict(reversed(whole.pop(_BY_RANK, [])))  # Of its copies, the first stands for a part.
    counts = [x["parts"] for x in pytree.tree_leaves(whole, is_by_part) if is_by_part(x)]
    checkpoints = []
    for part in range(max(counts, default=1)):
        rest = rests.get(part, {})
        own = {key: _deserialize(x, weights_only=weights_only) for key, x in rest.items()}
        checkpoints.append(_version_of_part(whole, part, own))
    return checkpoints


def _version_of_part(tree: Any, part: int, own: Any = ABSENT) -> Any:
    """Return a part's version of a tree. What it has saved by itself, ``own``, takes precedence."""
    if is_by_part(tree):
        return tree["by_part"].get(part, ABSENT)
    if type(tree) is list and type(own) is not list:
        return [_version_of_part(x, part) for x in tree]
    if type(tree) is list:
        versions = [_version_of_part(x, part, saved) for x, saved in zip(tree, own, strict=False)]
        return versions + own[len(tree) :]
    if not isinstance(tree, dict):
        return tree if own is ABSENT else own
    own = own if isinstance(own, dict) else {}
    version = tree.copy()
    version.update(own)
    for key, value in tree.items():
        version[key] = _version_of_part(value, part, own.get(key, ABSENT))
        if version[key] is ABSENT:
            del version[key]
    return version


def read_file(path: Path, *, weights_only: bool = True) -> Checkpoint:
    """Read a file with ``torch.load``."""
    filesystem, plain_path = url_to_fs(str(path))
    with filesystem.open(plain_path, "rb") as file:
        checkpoint: Checkpoint = torch.load(file, map_location="cpu", weights_only=weights_only)
    return checkpoint


def write_file(checkpoint: Checkpoint, path: Path) -> None:
    """Write a file with ``torch.save``, and replace the previous one only when it is complete."""
    filesystem, target = url_to_fs(str(path))
    if filesystem.isdir(target):
        raise CheckpointError(f"{_SAVE}: {path} is a directory; pass the name of a file")
    directory, _, name = target.rpartition("/")
    # Lightning would mistake the unfinished file for a checkpoint if its name contained the
    # checkpoint's name.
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


def agree_on_path(exchange: Exchange, path: Path) -> str:
    """Return the path of rank 0 if it exists here, since a name may contain a rank's own metric."""
    first: str = gather_json(exchange, CallKey("load_checkpoint"), str(path), PathText)[0]
    filesystem, plain_path = url_to_fs(first)
    if not filesystem.exists(plain_path):
        return str(path)
    own_filesystem, own_path = url_to_fs(str(path))
    if own_path != plain_path and own_filesystem.exists(own_path):
        # This is no error, because best_model_path may follow a rank's own metric.
        warnings.warn(
            f"load_checkpoint: rank {exchange.rank} was given {path}, but reads its part of rank"
            f" 0's {first}; to load a file per rank, use torch.load and load_state_dict",
            stacklevel=1,
        )
    return first


# ---- saving --------------------------------------------------------------------------------------


@torch.no_grad()
def gather_whole(
    exchange: Exchange, catalog: Catalog, checkpoint: Checkpoint, scopes: Scopes
) -> Checkpoint:
    """Return the checkpoint of the whole model on rank 0. All ranks must call this.

    The other ranks first describe what they will send, so that rank 0 can allocate the result.
    Their tensors then arrive in it one after another.
    """
    together = partial(run_on_all_ranks, exchange, _SAVE, kind=CheckpointError)
    contribution = _Contribution(catalog, checkpoint, scopes)
    is_first = exchange.rank == 0
    summary = together(contribution.summarize if is_first else list)
    of_first = set(gather_json(exchange, CallKey(_SAVE), summary, list[str])[0])
    own = together(partial(contribution.select, of_first, is_first=is_first))

    outline = {} if is_first else pytree.tree_map_only(_is_large, lambda x: x.to("meta"), own)
    message = together(partial(_serialize, outline))
    gathered: Any = exchange.gather((message, len(message)), 0)
    by_rank = [own]

    def allocate() -> Checkpoint:
        if not is_first:
            return {}
        messages, lengths = gathered
        for other in messages.split(lengths)[1:]:
            tree = _deserialize(other, weights_only=True)
            empty = partial(torch.empty_like, device="cpu")
            by_rank.append(pytree.tree_map_only(_is_large, empty, tree))
        return contribution.merge(by_rank)

    whole = together(allocate)
    if is_first:
        for rank in range(1, exchange.size):
            _receive_tensors(exchange, rank, by_rank[rank])
    else:
        _send_tensors(exchange, own)
    return whole


class _Contribution:
    """Divides a rank's checkpoint into what rank 0 has too, entries of its part, and the rest."""

    def __init__(self, catalog: Catalog, checkpoint: Checkpoint, scopes: Scopes) -> None:
        self._catalog = catalog
        self._scopes = scopes
        self._checkpoint = dict(checkpoint)
        self._metadata = {}  # The versions of the modules, which a state dict has as an attribute.
        for key, value in checkpoint.items():
            if scopes.get(key, WHOLE_MODEL) and state_dict_metadata(value):
                self._metadata[key] = without_origin(state_dict_metadata(value))
                self._checkpoint[key] = dict(value)

    def summarize(self) -> list[str]:
        """On rank 0, return a line for each entry, each dict, and each value of the rest."""
        lines = []

        def remove(at: Location, _name: str, value: Any) -> Any:
            lines.append(self._describe(at, value))
            return ABSENT

        rest = _map(self._catalog, remove, self._checkpoint, self._scopes)
        lines += map(repr, _find_dicts(rest, ()))
        return lines + [_digest(key, _serialize(value)) for key, value in rest.items()]

    def _describe(self, at: Location, value: Any) -> str:
        """Describe an entry. In an unknown place, even a shared tensor's may differ by rank."""
        return repr(at) if at[0] in self._scopes else _digest(repr(at), _serialize(value))

    def select(self, of_first: set[str], *, is_first: bool) -> dict[str, Any]:
        """Return what this rank adds to the file, given the summary of rank 0."""
        catalog = self._catalog
        entries = {}

        def take(at: Location, name: str, value: Any) -> Any:
            is_local = name == PARAMS or name in catalog.holders
            # An entry stays in the rest if it is in an optimizer that rank 0 does not have.
            if not is_local or repr(at[:-1]) not in of_first:
                return ABSENT if self._describe(at, value) in of_first else value
            if catalog.place.copies.position == 0:
                entries[at] = (name, value)
            return ABSENT

        rest = _map(catalog, take, self._checkpoint, self._scopes)
        differing = {}
        for key, value in {} if is_first else rest.items():
            serialized = _serialize(value)
            if _digest(key, serialized) not in of_first:
                differing[key] = serialized
        part = catalog.place.part
        return {"part": part, "entries": entries, "rest": differing, "metadata": self._metadata}

    def merge(self, by_rank: list[dict[str, Any]]) -> Checkpoint:
        """On rank 0, return the whole checkpoint, given the results of :meth:`select`."""
        whole = _map(self._catalog, lambda _at, _name, x: x, self._checkpoint, self._scopes)
        parts: dict[tuple[Location, str], dict[int, Any]] = {}
        for other in by_rank:
            for at, (name, value) in other["entries"].items():
                parts.setdefault((at, name), {})[other["part"]] = value
        for (at, name), by_part in parts.items():
            _container(whole, at)[at[-1]] = self._catalog.merge(name, by_part)
        for key in {at[0] for at, _ in parts if len(at) == 2} | self._metadata.keys():
            merged = {}
            for other in by_rank:
                merged.update(other["metadata"].get(key, {}))
            merged[""] = {**merged.get("", {}), SLICES: self._catalog.slice_sizes()}
            whole[key] = with_metadata(whole[key], merged)
        if any(other["rest"] for other in by_rank):
            whole[_BY_RANK] = [(other["part"], other["rest"]) for other in by_rank]
        return whole


def _find_dicts(tree: object, at: Location) -> Iterator[Location]:
    if isinstance(tree, dict):
        yield at
    if isinstance(tree, dict | list):
        for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from _find_dicts(value, (*at, key))


def _is_large(x: object) -> bool:
    """Return whether a value travels by itself, and not as a part of the description."""
    is_plain = type(x) in (Tensor, torch.nn.Parameter)
    return is_plain and x.layout is torch.strided and x.dim() > 0 and not x.is_quantized  # type: ignore[attr-defined]


def _chunks(tree: object) -> Iterator[Tensor]:
    """Yield views that cover the large tensors of a tree, and that rank 0 can afford to copy."""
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


def select_own(
    exchange: Exchange,
    catalog: Catalog,
    whole: Checkpoint,
    scopes: Scopes,
    *,
    weights_only: bool | None = None,
) -> Checkpoint:
    """Return this rank's checkpoint from the whole model's checkpoint, without communicating."""
    entries = {}

    def select(at: Location, name: str, value: Any) -> Any:
        entries[at] = catalog.select(name, value, is_strict=at[0] in scopes)
        return entries[at]

    own = _map(catalog, select, whole, scopes)
    by_rank = own.pop(_BY_RANK, None)
    if by_rank is None:
        return own
    if len(by_rank) != exchange.size:
        if exchange.rank == 0:
            keys = sorted({key for _, rest in by_rank for key in rest})
            warnings.warn(
                f"load_checkpoint: {keys} differed between the {len(by_rank)} ranks that saved this"
                f" checkpoint, but this run has {exchange.size}, so all get those of rank 0",
                stacklevel=1,
            )
        return own
    _, rest = by_rank[exchange.rank]
    own.update({key: _deserialize(x, weights_only=weights_only) for key, x in rest.items()})
    for at, value in entries.items():
        if at[0] in rest and value is not ABSENT:
            with suppress(LookupError):  # This rank may lack an optimizer that rank 0 has.
                _container(own, at).setdefault(at[-1], value)
    return own


# ---- helpers -------------------------------------------------------------------------------------


def _map(catalog: Catalog, function: Any, checkpoint: Checkpoint, scopes: Scopes) -> Checkpoint:
    """Apply :meth:`Catalog.map_entries` to those values of a checkpoint that may have entries."""
    mapped = dict(checkpoint)
    for key, value in checkpoint.items():
        scope = scopes.get(key, WHOLE_MODEL)
        if scope and key != _BY_RANK:
            mapped[key] = catalog.map_entries(function, value, (key,), scope)
    return mapped


def _container(checkpoint: Checkpoint, at: Location) -> Any:
    return reduce(getitem, at[:-1], checkpoint)


def _serialize(value: object) -> Tensor:
    """Return the bytes of ``torch.save``, which do not depend on the device of this rank."""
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
