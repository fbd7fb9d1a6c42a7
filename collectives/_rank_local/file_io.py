"""Reads and writes checkpoint files on any file system that fsspec supports."""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
import uuid
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Any

import torch
from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem

from .._utils.reporting import rank_error
from ..errors import CheckpointError
from ..exchange import Exchange

type Checkpoint = dict[str, Any]
type Path = str | os.PathLike[str]

# Mounted buckets and bind-mounted files can't be renamed. fsspec's errors have no errno, or ENOENT
# if it mistakes a path with brackets for a pattern.
_CANNOT_RENAME = (
    None,
    errno.ENOENT,
    errno.ENOSYS,
    errno.ENOTSUP,
    errno.EPERM,
    errno.EXDEV,
    errno.EBUSY,
)


def read_file(path: Path, *, weights_only: bool = True) -> Checkpoint:
    """Read a file with ``torch.load``."""
    filesystem, plain_path = url_to_fs(str(path))
    with filesystem.open(plain_path, "rb") as file:
        checkpoint: Checkpoint = torch.load(file, "cpu", weights_only=weights_only, mmap=False)
    return checkpoint


def write_file(checkpoint: Checkpoint, path: Path, *, follow_link: bool = True) -> None:
    """Write a file with ``torch.save``, so that there's a complete copy at every moment."""
    filesystem, target = url_to_fs(str(path))
    if filesystem.exists(target) and not filesystem.isfile(target):
        raise CheckpointError(
            f"save_checkpoint: {path} is a directory or a device. Pass a file path instead."
        )
    if follow_link and isinstance(filesystem, LocalFileSystem):
        _, target = url_to_fs(os.path.realpath(target))
    directory, _, name = target.rpartition("/")
    filesystem.makedirs(directory, exist_ok=True)
    # Keep the checkpoint's name out of the temporary file's name, or Lightning would mistake the
    # partial file for a checkpoint.
    temporary = [f"{directory}/.saving-{zlib.crc32(name.encode()):08x}"]
    # If an earlier save was interrupted while copying, its temporary file is the only good copy.
    while _is_complete(filesystem, temporary[-1]):
        temporary.append(f"{temporary[-1]}-next")
    try:
        with _create_like(filesystem, temporary[-1], target) as file:
            torch.save(checkpoint, file)
    except BaseException as error:
        _remove(filesystem, temporary[-1])
        # If a write fails, torch.save fails again while closing and only reports "unexpected pos".
        cause = error.__context__ if isinstance(error, RuntimeError) else error
        if isinstance(cause, OSError) and cause.errno:
            raise OSError(cause.errno, cause.strerror, str(path)) from error
        raise
    try:
        _move(filesystem, temporary[-1], target)
    except OSError as error:
        raise CheckpointError(
            f"save_checkpoint: could not replace {path} ({error}). The new checkpoint is complete,"
            f" so you can copy it from {temporary[-1]}."
        ) from error
    for leftover in temporary:
        _remove(filesystem, leftover)


def _is_complete(filesystem: Any, path: str) -> bool:
    if not filesystem.exists(path):
        return False
    with filesystem.open(path) as file:
        return zipfile.is_zipfile(file)  # torch.save writes the archive's index last.


@contextmanager
def _create_like(filesystem: Any, path: str, original: str) -> Iterator[IO[bytes]]:
    """Open a new file that is as private as ``original``."""
    with filesystem.open(path, "wb") as file:
        if isinstance(filesystem, LocalFileSystem):
            with suppress(OSError):  # There may be no original, or no modes on this file system.
                shutil.copymode(original, path)
        yield file


@contextmanager
def temporary_sibling(path: str, data: memoryview) -> Iterator[str]:
    """Write ``data`` to a temporary file in the same directory as ``path``, and yield its path."""
    sibling = path.removesuffix(os.path.basename(path)) + f".loading-{uuid.uuid4()}"  # noqa: PTH119
    filesystem, plain_sibling = url_to_fs(sibling)
    try:
        with _create_like(filesystem, plain_sibling, path) as file:
            file.write(data)
        yield sibling
    finally:
        _remove(filesystem, plain_sibling)


def _move(filesystem: Any, source: str, target: str) -> None:
    """Rename ``source`` to ``target``, or copy it if the file system can't do that."""
    # On Windows, a local mv() would copy over the target.
    rename = os.replace if isinstance(filesystem, LocalFileSystem) else filesystem.mv
    try:
        rename(source, target)
    except (OSError, NotImplementedError) as error:
        if getattr(error, "errno", None) not in _CANNOT_RENAME:
            raise
        with filesystem.open(source) as complete, filesystem.open(target, "wb") as file:
            shutil.copyfileobj(complete, file)


def _remove(filesystem: Any, path: str) -> None:
    with suppress(OSError, NotImplementedError):
        filesystem.rm_file(path)  # rm() would treat brackets as a pattern.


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
    with filesystem.open(plain_path) as file:
        return hashlib.file_digest(file, "sha256").digest()
