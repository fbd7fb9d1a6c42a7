"""Saves a model whose ranks differ in one ordinary file, that of the model in one process.

Rank 0 collects the entries of the parts (see ``entries.py``), and adds them to its own checkpoint.
Whatever else another rank saves, such as the state of its data loader, goes under ``"by_rank"`` if
it differs from rank 0's. It stays serialized until it returns to that rank in a resumed run.
"""

from __future__ import annotations

import hashlib
import io
import warnings
import zlib
from contextlib import suppress
from functools import partial, reduce
from operator import getitem
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from fsspec.core import url_to_fs
from torch import Tensor

from ..autograd.communicate import communicate
from ..engine.messages import spec_of
from ..engine.plan import Plan, Transfer
from ..errors import CheckpointError
from ..utils.records import PathText
from ..utils.torch_internals import pytree, state_dict_metadata, with_metadata
from .agreement import gather_json, run_on_all_ranks
from .entries import ABSENT, PARAMS, is_by_part
from .origin import without_origin

if TYPE_CHECKING:
    import os
    from collections.abc import Iterator, Mapping

    from ..exchange import Exchange
    from .entries import Catalog, Location

    Checkpoint = dict[str, Any]
    Path = str | os.PathLike[str]
    # For a key of a checkpoint, the prefix of the submodule that it holds, or None if it holds
    # something other than the model. Keys that are not listed are searched for the model's names.
    Scopes = Mapping[str, str | None]

_SAVE = "save_checkpoint"
_BY_RANK = "by_rank"
_CHUNK_BYTES = 8 << 20


def read_checkpoint(path: Path, *, weights_only: bool = True) -> list[Checkpoint]:
    """Return a checkpoint once for each part, with that part's version of what is stored by part.

    A checkpoint is an ordinary file, so you need this function only for independent replicas, and
    for local tensors that have equal names and no ``dims``. It needs no process group. The tensors
    are on the CPU, and all other entries are the same objects in all results.

    Args:
        path: What ``ModelCheckpoint``, ``trainer.save_checkpoint``, ``fabric.save`` or
            :meth:`LocalParts.save` has written. It may be an fsspec URL.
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
        >>> with tempfile.NamedTemporaryFile() as file:
        ...     _ = simulate(2, program, file.name)
        ...     [replica["model"]["bias"].item() for replica in read_checkpoint(file.name)]
        [0.0, 1.0]
    """
    whole = read_file(path, weights_only=weights_only)
    whole.pop(_BY_RANK, None)
    counts = [x["parts"] for x in pytree.tree_leaves(whole, is_by_part) if is_by_part(x)]
    return [_version_of_part(whole, part) for part in range(max(counts, default=1))]


def _version_of_part(tree: Any, part: int) -> Any:
    if is_by_part(tree):
        return tree["by_part"].get(part, ABSENT)
    if type(tree) is list:
        return [_version_of_part(x, part) for x in tree]
    if not isinstance(tree, dict):
        return tree
    version = tree.copy()
    for key, value in tree.items():
        version[key] = _version_of_part(value, part)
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
    # Lightning would mistake a name that contains that of the checkpoint for a checkpoint.
    unfinished = f"{directory}/.saving-{zlib.crc32(name.encode()):08x}"
    filesystem.makedirs(directory, exist_ok=True)
    try:
        with filesystem.open(unfinished, "wb") as file:
            torch.save(checkpoint, file)
        filesystem.mv(unfinished, target)
    finally:
        with suppress(OSError):
            filesystem.rm(unfinished)


def agree_on_path(exchange: Exchange, path: Path) -> str:
    """Return the path of rank 0 if it exists here, since a name may contain a rank's own metric."""
    first: str = gather_json(exchange, "load_checkpoint", str(path), PathText)[0]
    if first == str(path):
        return first
    filesystem, plain_path = url_to_fs(first)
    return first if filesystem.exists(plain_path) else str(path)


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
    summary = together(contribution.summarize if is_first else lambda: ([], []))
    locations, digests = gather_json(exchange, _SAVE, summary, tuple[list[str], list[str]])[0]
    own = together(partial(contribution.select, set(locations), set(digests), is_first=is_first))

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
            if scopes.get(key, "") is not None and state_dict_metadata(value):
                self._metadata[key] = without_origin(state_dict_metadata(value))
                self._checkpoint[key] = dict(value)

    def summarize(self) -> tuple[list[str], list[str]]:
        """On rank 0, return the locations of the entries and dicts, and digests of the rest."""
        locations = []

        def remove(at: Location, *_: object) -> Any:
            locations.append(at)
            return ABSENT

        rest = _map(self._catalog, remove, self._checkpoint, self._scopes)
        locations += _find_dicts(rest, ())
        digests = [_digest(key, _serialize(value)) for key, value in rest.items()]
        return list(map(repr, locations)), digests

    def select(self, locations: set[str], digests: set[str], *, is_first: bool) -> dict[str, Any]:
        """Return what this rank adds to the file, given the summary of rank 0."""
        catalog = self._catalog
        entries = {}

        def take(at: Location, name: str, value: Any) -> Any:
            is_local = name == PARAMS or name in catalog.holders
            if is_local and repr(at[:-1]) in locations:
                if catalog.place.copies.position == 0:
                    entries[at] = (name, value)
                return ABSENT
            # An entry stays in the rest if it is in an optimizer that rank 0 does not have.
            return ABSENT if repr(at) in locations else value

        rest = _map(catalog, take, self._checkpoint, self._scopes)
        differing = {}
        for key, value in {} if is_first else rest.items():
            serialized = _serialize(value)
            if _digest(key, serialized) not in digests:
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
            _put(whole, at, self._catalog.merge(name, by_part))
        for key in self._metadata:
            merged = {}
            for other in by_rank:
                merged.update(other["metadata"].get(key, {}))
            whole[key] = with_metadata(whole[key], merged)
        if any(other["rest"] for other in by_rank):
            whole[_BY_RANK] = [other["rest"] for other in by_rank]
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
        communicate(exchange.endpoint, plan, [chunk.cpu()], expected=[])


def _receive_tensors(exchange: Exchange, rank: int, tree: object) -> None:
    plan = Plan(_SAVE, sends=(), receives=(Transfer(rank),))
    for chunk in _chunks(tree):
        (received,) = communicate(
            exchange.endpoint, plan, [], [spec_of(chunk)], device=chunk.device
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
    """Return this rank's checkpoint from that of the whole model. This does not communicate."""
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
            keys = sorted({key for rest in by_rank for key in rest})
            warnings.warn(
                f"load_checkpoint: {keys} differed between the {len(by_rank)} ranks that saved this"
                f" checkpoint, but this run has {exchange.size}, so all get those of rank 0",
                stacklevel=1,
            )
        return own
    rest = by_rank[exchange.rank]
    own.update({key: _deserialize(x, weights_only=weights_only) for key, x in rest.items()})
    for at, value in entries.items():
        if at[0] in rest and value is not ABSENT:
            with suppress(LookupError):  # This rank may lack an optimizer that rank 0 has.
                _put(own, at, value)
    return own


# ---- helpers -------------------------------------------------------------------------------------


def _map(catalog: Catalog, function: Any, checkpoint: Checkpoint, scopes: Scopes) -> Checkpoint:
    """Apply :meth:`Catalog.map_entries` to those values of a checkpoint that may have entries."""
    mapped = dict(checkpoint)
    for key, value in checkpoint.items():
        prefix = scopes.get(key, "")
        if prefix is not None and key != _BY_RANK:
            mapped[key] = catalog.map_entries(function, value, (key,), prefix)
    return mapped


def _put(checkpoint: Checkpoint, at: Location, value: object) -> None:
    reduce(getitem, at[:-1], checkpoint)[at[-1]] = value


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
