"""Sends a small broadcast or scatter together with its description, which saves an exchange.

Attached tensors are just bytes, so they aren't part of any autograd graph. Each rank therefore says
whether it could do without the exchange, and the ranks only skip it if they all can. Every message
has this layout, and only the source's has anything after the header::

    can skip, dim, signature's checksum, attachment length | attachment | description

Without the exchange, the source would never find out that a receiver rejected the description. So
the source decodes it too, and the checksums tell every rank whether all placeholders match.
"""

from __future__ import annotations

import struct
import zlib
from io import BytesIO
from operator import attrgetter, itemgetter

import torch
from torch import Tensor

from .._engine.base import ExchangeBase
from .._engine.validation import are_materialized
from .._protocol.tensor_bytes import memory_of
from .._utils.torch_internals import forward_ad_active, is_plain_eager
from .._utils.torch_internals.frames import current_reentrant_checkpoint
from ..topology._group import Group
from .host_values import (
    MAX_MESSAGE_BYTES,
    CallKey,
    gather_bytes,
    is_small_group,
    reject_metadata,
    swap_bytes,
)
from .primitives import Chunks, Leaves

MAX_ATTACHED_BYTES = 128 * 1024  # For each rank. Above this, the extra copies take too long.
_HEADER = struct.Struct("<?BII")
_VOTE = slice(0, 2)
_CHECKSUM = slice(2, 6)
_LENGTH = slice(6, 10)


def can_skip_exchange(tensors: Leaves) -> bool:
    """Return whether this rank has no derivatives or modes that need to see the exchange."""
    if not is_plain_eager() or forward_ad_active() or current_reentrant_checkpoint():
        return False
    return not (torch.is_grad_enabled() and any(map(attrgetter("requires_grad"), tensors)))


def send_description(
    exchange: ExchangeBase,
    call_key: CallKey,
    group: Group,
    root: int,
    description: bytes,
    chunks: Chunks,
    *,
    dim: int,
    signature: str,
    can_skip: bool,
) -> tuple[bytes, bytes | None, bool]:
    """Send ``root``'s description to every rank, along with that rank's chunk if possible.

    Only ``root`` passes a ``description`` and ``chunks``, which has either one chunk per rank or a
    single chunk for all of them. If ``dim`` differs across ranks, the exchange runs, since only it
    can tell whether they mean the same dimension.

    Returns:
        The description, this rank's chunk if the ranks can skip the exchange, and whether all ranks
        passed the same pytree ``signature``.
    """
    is_small = is_small_group(group)
    # An attachment must not push a description that's within the size limit over it.
    has_room = len(description) < MAX_MESSAGE_BYTES // 2
    can_skip = can_skip and is_small and has_room and all(map(_can_attach, chunks))
    checksum = zlib.crc32(signature.encode())

    messages = []
    for chunk in chunks if can_skip and chunks else [()]:
        data = b"".join(map(memory_of, chunk))
        messages.append(_HEADER.pack(can_skip, dim % 256, checksum, len(data)) + data + description)
    if len(messages) == 1:
        messages *= len(group.ranks)
    if is_small:
        received = swap_bytes(exchange, call_key, messages, group)
    else:
        received = gather_bytes(exchange, call_key, messages[root], group)

    end = _HEADER.size + int.from_bytes(received[root][_LENGTH], "little")
    can_skip = can_skip and _all_agree(received, _VOTE)
    attachment = received[root][_HEADER.size : end] if can_skip else None
    return received[root][end:], attachment, _all_agree(received, _CHECKSUM)


def unpack_attachment(
    exchange: ExchangeBase, operation: str, attachment: bytes, like: Leaves
) -> list[Tensor]:
    """Return the attached tensors, which have the shapes and dtypes in ``like``."""
    if sum([x.nbytes for x in like if x.is_cpu]) != len(attachment):
        problem = "another rank sent tensors that don't match its description"
        raise reject_metadata(exchange, operation, problem)
    tensors = [torch.empty(x.shape, dtype=x.dtype, device="cpu") for x in like]
    data = BytesIO(attachment)
    for x in tensors:
        data.readinto(memory_of(x))
    return tensors


def _can_attach(leaves: Leaves) -> bool:
    is_small = sum(map(attrgetter("nbytes"), leaves)) <= MAX_ATTACHED_BYTES
    return is_small and all(map(attrgetter("is_cpu"), leaves)) and are_materialized(leaves)


def _all_agree(messages: list[bytes], field: slice) -> bool:
    return len(set(map(itemgetter(field), messages))) == 1
