"""Checkpoints of a model whose ranks differ: a directory in which each rank writes one file.

No weight travels between ranks. Whatever a rank saves comes back to it, so this module knows no
format of a framework, an optimizer or a callback. ``rank0.ckpt`` is an ordinary checkpoint with a
header. In the other files, shared parameters and their optimizer state refer to that one.

A save never destroys the previous one before it is complete. Each has a random stamp::

    1. Every rank writes rank<r>.ckpt.<stamp>.
    2. Rank 0 renames its file to rank0.ckpt, which commits the save.
    3. The other ranks rename theirs.

A new directory appears only between steps 1 and 2, so that a resume never picks an unfinished one.
Until then, the files are in a hidden directory beside it.

A reader takes the stamp from ``rank0.ckpt``, and finds each other file under either name.
"""

from __future__ import annotations

import copy
import re
import secrets
import warnings
import zlib
from collections import OrderedDict
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeGuard

import torch
from fsspec.core import url_to_fs
from torch import Tensor

from ..engine.description import format_ranks
from ..errors import CheckpointError
from ..utils.records import PathText
from .agreement import gather_json, run_on_all_ranks
from .origin import split_state_dict

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from torch.optim import Optimizer

    from ..exchange import Exchange

    Checkpoint = dict[str, Any]
    Path = str | os.PathLike[str]
    Reader = Callable[[str], Checkpoint]
    Writer = Callable[[Checkpoint, str], None]

_FILE_NAME = re.compile(r"/rank(?P<rank>\d+)\.ckpt(?P<stamp>\.[0-9a-f]{16})?$")
# This is where a single file ends up if Lightning saves it under the name of a directory.
_STRAY_NAME = re.compile(r"/tmp[a-z0-9_]{8}$")
_SAVE = "save_checkpoint"
_HEADER = "rank_local"
_REFERENCE = "in rank0.ckpt: "


def read_checkpoint(path: Path, *, weights_only: bool = True) -> list[Checkpoint]:
    """Return the checkpoint of every rank of a model with rank-local parts, in one process.

    Use this to merge the parts for inference, or to redistribute them to another number of ranks.
    It needs no process group. The tensors are on the CPU, and those of local files are mapped into
    memory instead of read. Shared parameters are the same objects in all checkpoints.

    Args:
        path: What ``ModelCheckpoint``, ``trainer.save_checkpoint``, ``fabric.save`` or
            :meth:`LocalParts.save` has written. It may be an fsspec URL.
        weights_only: See ``torch.load``. Pass ``False`` only for files that you trust.

    Returns:
        For each rank, the dictionary that it has saved. Lightning's has the weights under
        ``"state_dict"``.

    Raises:
        CheckpointError: A part is missing, or belongs to another save.

    Example:
        >>> def program(adapter, path):
        ...     exchange = Exchange(Ring, adapter)
        ...     model = torch.nn.Linear(1, 1)
        ...     torch.nn.init.constant_(model.bias, exchange.rank)
        ...     parts = rank_local(model, exchange, "weight", "bias", samples="split")
        ...     parts.save(path, {"model": model})
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as path:
        ...     _ = simulate(2, program, path)
        ...     [checkpoint["model"]["bias"].item() for checkpoint in read_checkpoint(path)]
        [0.0, 1.0]

    Source: the file per rank of DeepSpeed's and Megatron's checkpoints.
    """
    read = partial(read_file, weights_only=weights_only, mmap=True)
    if not is_directory(path):
        checkpoint = read(str(path))
        check_is_whole(path, checkpoint)
        return split_file(checkpoint)
    first, header = _read_first(path, read)
    checkpoints = [first]
    for rank in range(1, header["ranks"]):
        checkpoint = _read_other(path, rank, first, header, read)
        checkpoints.append(checkpoint)
    return checkpoints


def read_file(path: str, *, weights_only: bool = True, mmap: bool = False) -> Checkpoint:
    """Read one file with ``torch.load``."""
    filesystem, plain_path = url_to_fs(path)
    load = partial(torch.load, map_location="cpu", weights_only=weights_only)
    checkpoint: Checkpoint
    if mmap and "file" in filesystem.protocol:
        checkpoint = load(plain_path, mmap=True)
        return checkpoint
    with filesystem.open(plain_path, "rb") as file:
        checkpoint = load(file)
    return checkpoint


def write_file(checkpoint: Checkpoint, path: str) -> None:
    """Write one file with ``torch.save``."""
    filesystem, plain_path = url_to_fs(path)
    with filesystem.open(plain_path, "wb") as file:
        torch.save(checkpoint, file)


def is_directory(path: Path) -> bool:
    """Return whether a local path or a URL is a directory."""
    filesystem, plain_path = url_to_fs(str(path))
    return bool(filesystem.isdir(plain_path))


# ---- saving --------------------------------------------------------------------------------------


def with_optimizer_state(
    parameters: Mapping[str, Tensor], optimizers: Iterable[Optimizer]
) -> dict[str, Tensor]:
    """Return parameters and their optimizer state, under names that are the same on all ranks.

    An optimizer's own indices differ by rank. Here, Adam's first moment of ``head.weight`` is named
    ``head.weight/0/exp_avg``, where 0 counts the optimizers that have state for that parameter.
    """
    tensors = dict(parameters)
    optimizers = list(optimizers)
    for name, parameter in parameters.items():
        states = [x.state[parameter] for x in optimizers if parameter in x.state]
        for index, state in enumerate(states):
            for field, value in state.items():
                if not isinstance(value, Tensor):
                    continue
                # State of another shape may cover several parameters, and so differ between ranks.
                if value.dim() == 0 or value.shape == parameter.shape:
                    tensors[f"{name}/{index}/{field}"] = value
    return tensors


class _SaveTarget(NamedTuple):
    """What rank 0 decides about a save.

    Args:
        directory: The path or URL of the checkpoint.
        exists: Whether that directory exists already.
        stamp: The random stamp of this save.
        shared_names: The tensors that are in rank 0's file, to which the other files refer.
    """

    directory: str
    exists: bool
    stamp: str
    shared_names: list[str]


def save_parts(
    exchange: Exchange,
    path: Path,
    checkpoint: Checkpoint,
    *,
    shared: Mapping[str, Tensor],
    layout: str,
    local_names: Sequence[str],
    write: Writer,
    common_keys: Sequence[str] = (),
) -> None:
    """Write this rank's file, and return once the save is complete. All ranks must call this.

    Args:
        exchange: An Exchange over all ranks.
        path: The directory. That of rank 0 counts, since a name may contain a rank's own metric.
        checkpoint: What this rank saves.
        shared: The tensors of which only rank 0's are saved.
        layout: Describes the ranks. Loading requires the same.
        local_names: The names of this rank's local tensors.
        write: Writes one file.
        common_keys: The entries of the checkpoint of which only rank 0's are saved.
    """
    rank = exchange.rank
    if rank == 0:
        shared = _find_saved(checkpoint, shared)
    target = _agree_on_target(exchange, path, shared)

    header: dict[str, Any] = {"stamp": target.stamp}
    if rank == 0:
        header["ranks"] = exchange.size
        header["layout"] = layout
        header["shared"] = shared  # This takes no space, since torch.save writes a storage once.
    else:
        header["common_keys"] = list(common_keys)
        checkpoint = {key: x for key, x in checkpoint.items() if key not in common_keys}
        in_first_file = {name: shared[name] for name in target.shared_names if name in shared}
        checkpoint = _refer(checkpoint, in_first_file)
    header["local_names"] = list(local_names)
    _write_and_commit(exchange, target, write, {**checkpoint, _HEADER: header})


def _agree_on_target(exchange: Exchange, path: Path, shared: Iterable[str]) -> _SaveTarget:
    """Return the target of rank 0 on all ranks."""
    proposal = _SaveTarget(directory="", exists=False, stamp="", shared_names=[])
    if exchange.rank == 0:
        proposal = _SaveTarget(
            directory=str(path),
            exists=is_directory(path),
            stamp=secrets.token_hex(8),
            shared_names=list(shared),
        )
    kind = tuple[PathText, bool, str, list[str]]
    proposals = gather_json(exchange, _SAVE, proposal, kind)
    return _SaveTarget(*proposals[0])


def _write_and_commit(
    exchange: Exchange, target: _SaveTarget, write: Writer, checkpoint: Checkpoint
) -> None:
    """Run the steps of a save. If one of them fails on any rank, all ranks raise."""
    files = _Directory(target.directory, target.stamp, exchange.rank, exists=target.exists)
    together = partial(run_on_all_ranks, exchange, _SAVE, kind=CheckpointError)
    try:
        together(partial(files.write, write, checkpoint))
    except Exception:
        files.discard()
        raise
    if not target.exists:
        together(files.move_file_aside)
        together(files.move_in)
    together(files.commit)
    together(files.rename)
    together(partial(files.clean_up, exchange.size))


class _Directory:
    """One rank's steps of a save. All ranks finish a step before any of them starts the next."""

    def __init__(self, url: str, stamp: str, rank: int, *, exists: bool) -> None:
        self._url = url
        parent, separator, name = url.rstrip("/").rpartition("/")
        # Lightning would mistake a name that contains that of the checkpoint for a checkpoint.
        checksum = zlib.crc32(name.encode())
        self._staging_url = f"{parent}{separator}.saving-{checksum:08x}"
        _, self._staging_path = url_to_fs(self._staging_url)
        self._exists = exists
        self._filesystem, self._path = url_to_fs(url)
        self._stamp = stamp
        self._rank = rank
        self._previous_file = f"{self._path}.previous"
        self._pending_file = _file(self._path, rank, stamp)
        self._final_file = _file(self._path, rank)

    def move_file_aside(self) -> None:
        """Make room for the directory, if an ordinary checkpoint has its name."""
        if self._rank == 0 and self._filesystem.isfile(self._path):
            self._filesystem.mv(self._path, self._previous_file)

    def write(self, write: Writer, checkpoint: Checkpoint) -> None:
        """Write this rank's file under a name that no reader takes for a part of a checkpoint."""
        if self._exists:
            self._filesystem.makedirs(self._path, exist_ok=True)  # This host may not have it.
            url = _file(self._url, self._rank, self._stamp)
        else:
            self._filesystem.makedirs(self._staging_path, exist_ok=True)
            url = _file(self._staging_url, self._rank)
        write(checkpoint, url)

    def discard(self) -> None:
        """Free the space of a save that has failed on some rank."""
        with suppress(OSError):
            if self._exists:
                self._filesystem.rm(self._pending_file)
            else:
                self._filesystem.rm(self._staging_path, recursive=True)

    def move_in(self) -> None:
        """Create the directory, and move this rank's file into it from the hidden one."""
        self._filesystem.makedirs(self._path, exist_ok=True)
        staged = _file(self._staging_path, self._rank)
        self._filesystem.mv(staged, self._pending_file)

    def commit(self) -> None:
        """Give rank 0's file its final name. From then on, readers find the new save."""
        if self._rank == 0:
            self._filesystem.mv(self._pending_file, self._final_file)

    def rename(self) -> None:
        """Give the files of the other ranks their final names."""
        if self._rank > 0:
            self._filesystem.mv(self._pending_file, self._final_file)

    def clean_up(self, size: int) -> None:
        """Remove what earlier saves have left: interrupted ones, and those of more ranks."""
        filesystem = self._filesystem
        filesystem.invalidate_cache()
        with suppress(OSError):  # There may be none, or another rank of this host was faster.
            filesystem.rm(self._staging_path, recursive=True)
        if self._rank > 0:
            return
        missing = set(range(size))
        for file in filesystem.ls(self._path, detail=False):
            if _STRAY_NAME.search(file):
                filesystem.rm(file)
            match = _FILE_NAME.search(file)
            if match is None:
                continue
            rank = int(match["rank"])
            was_interrupted = match["stamp"] is not None
            if was_interrupted or rank >= size:
                filesystem.rm(file)
            else:
                missing.discard(rank)
        if filesystem.isfile(self._previous_file):
            filesystem.rm(self._previous_file)
        if missing:
            warnings.warn(
                f"save_checkpoint: rank 0 does not see the files of {format_ranks(sorted(missing))}"
                f" in {self._url}, which are on their own hosts; save to a file system that all"
                " hosts share, or copy all files to every host before you resume",
                stacklevel=1,
            )


def _file(directory: Path, rank: int, stamp: str = "") -> str:
    file = f"{directory}/rank{rank}.ckpt"
    if stamp:
        return f"{file}.{stamp}"
    return file


def _find_saved(checkpoint: Checkpoint, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors that occur in a checkpoint, which may hold only some of the weights."""
    names = _names_by_memory(tensors)
    found: dict[str, Tensor] = {}

    def visit(value: Any) -> object:
        name = names.get(_memory(value))
        if name is not None:
            found[name] = value
        return value

    _map(visit, checkpoint)
    return found


def _refer(checkpoint: Checkpoint, tensors: Mapping[str, Tensor]) -> Checkpoint:
    """Replace the given tensors by references to rank 0's file."""
    names = _names_by_memory(tensors)

    def replace(value: object) -> object:
        name = names.get(_memory(value))
        if name is None:
            return value
        return _REFERENCE + name

    referring: Checkpoint = _map(replace, checkpoint)
    return referring


def _names_by_memory(tensors: Mapping[str, Tensor]) -> dict[object, str]:
    names = {}
    for name, x in tensors.items():
        memory = _memory(x)
        if memory is not None:
            names[memory] = name
    return names


def _memory(x: Any) -> object:
    """Return what a tensor has in common with its entry in a state dict, or ``None``."""
    if type(x) not in (Tensor, torch.nn.Parameter):
        return None  # A subclass may have no memory of its own.
    if x.layout != torch.strided or x.numel() == 0:
        return None
    return x.device, x.data_ptr(), x.dtype, x.shape, x.stride()


def _map(function: Callable[[object], object], tree: Any) -> Any:
    """Map the leaves of dicts and lists. Unlike tree_map, this keeps a state dict's metadata."""
    if type(tree) is list:
        return [_map(function, value) for value in tree]
    if type(tree) not in (dict, OrderedDict):
        return function(tree)
    mapped = copy.copy(tree)
    for key, value in tree.items():
        mapped[key] = _map(function, value)
    return mapped


# ---- loading -------------------------------------------------------------------------------------


def load_part(
    exchange: Exchange, path: Path, *, layout: str, shared_names: Collection[str], read: Reader
) -> Checkpoint:
    """Return this rank's checkpoint from a directory. If any rank cannot, all of them raise.

    Args:
        exchange: An Exchange over all ranks.
        path: The directory.
        layout: See :func:`save_parts`.
        shared_names: The names of the tensors that DDP is going to overwrite with rank 0's.
        read: Reads one file.
    """

    def load() -> Checkpoint:
        first, header = _read_first(path, read)
        if header["layout"] != layout:
            raise CheckpointError(
                f"{path} was saved by {header['layout']}, but this run has {layout}; use the same"
                " ranks, or redistribute the parts that read_checkpoint(path) returns"
            )
        lost = [name for name in header["local_names"] if name in shared_names]
        if lost and exchange.size > 1:
            raise CheckpointError(
                f"{path} has a different {lost[0]} for each rank, but this model shares it; pass"
                " the same names to rank_local, or merge the parts of read_checkpoint(path)"
            )
        if exchange.rank == 0:
            return first
        return _read_other(path, exchange.rank, first, header, read)

    return run_on_all_ranks(exchange, "load_checkpoint", load, CheckpointError)


def check_is_whole(path: Path, checkpoint: Mapping[str, Any]) -> None:
    """Raise if a checkpoint is one of the files of a directory."""
    if _HEADER in checkpoint:
        raise CheckpointError(f"{path} holds only one rank's part; pass its directory instead")


def check_is_resolved(state_dict: Mapping[str, Any]) -> None:
    """Raise if a state dict is from one file of a directory, and refers to that of rank 0."""
    for key, value in state_dict.items():
        if _is_reference(value):
            raise CheckpointError(
                f"load_state_dict: {key} is stored only in rank0.ckpt, but these weights are from"
                " the file of another rank; pass the directory as ckpt_path=, or take them from"
                " read_checkpoint(directory)[rank]"
            )


def _is_reference(value: object) -> TypeGuard[str]:
    return isinstance(value, str) and value.startswith(_REFERENCE)


def _read_first(path: Path, read: Reader) -> tuple[Checkpoint, dict[str, Any]]:
    if not _exists(_file(path, 0)):
        previous = f"{path}.previous"
        earlier = "an earlier checkpoint"
        if _exists(previous):
            earlier = previous
        raise CheckpointError(
            f"{path} has no rank0.ckpt, so its save was interrupted, or it is on a file system"
            f" that the hosts do not share; use {earlier}, or copy the file here"
        )
    filesystem, plain_path = url_to_fs(str(path))
    for file in filesystem.ls(plain_path, detail=False):
        if _STRAY_NAME.search(file):
            raise CheckpointError(
                f"a single process has since saved to {path}, which put its checkpoint inside the"
                f" directory, as {file}; load that file, or move it away to load the older parts"
            )
    first = read(_file(path, 0))
    header = first.pop(_HEADER)
    return first, header


def _read_other(
    path: Path, rank: int, first: Checkpoint, first_header: Mapping[str, Any], read: Reader
) -> Checkpoint:
    """Read the file of a rank other than 0, and fill in what only rank 0's file holds."""
    stamp = first_header["stamp"]
    file = _file(path, rank, stamp)  # The save may have been interrupted after its commit.
    if not _exists(file):
        file = _file(path, rank)
    if not _exists(file):
        raise CheckpointError(
            f"{path} has no rank{rank}.ckpt, although {first_header['ranks']} ranks saved it; copy"
            " the whole directory, or use an earlier checkpoint"
        )
    checkpoint = read(file)
    header = checkpoint.pop(_HEADER)
    if header["stamp"] != stamp:
        raise CheckpointError(
            f"rank{rank}.ckpt and rank0.ckpt in {path} are from different saves; copy the whole"
            " directory, or use an earlier checkpoint"
        )

    def resolve(value: object) -> object:
        if _is_reference(value):
            name = value.removeprefix(_REFERENCE)
            return first_header["shared"][name]
        return value

    common = {key: first[key] for key in header["common_keys"]}
    resolved: Checkpoint = _map(resolve, checkpoint)
    return resolved | common


def _exists(file: str) -> bool:
    filesystem, plain_path = url_to_fs(file)
    return bool(filesystem.exists(plain_path))


def split_file(checkpoint: Checkpoint) -> list[Checkpoint]:
    """Return the parts in a single file, which has several if it was saved after ``ddp_spawn``."""
    for key, value in checkpoint.items():
        state_dicts = split_state_dict(value)
        if state_dicts:
            return [{**checkpoint, key: state_dict} for state_dict in state_dicts]
    return [checkpoint]
