"""The envelope, which an exchange sends to each of its peers before anything else.

::

    key | number and lengths | description | absent gradients | payload, if it is small

The k-th envelope to a peer meets the k-th envelope from that peer, whichever calls they belong to.
Both ranks therefore compare the same two keys, and reach the same verdict.
"""

from __future__ import annotations

import struct
from functools import lru_cache

from ..errors import ExchangeMismatch
from ..transport import MAX_HEADER_BYTES
from .description import Description, Label, digest

# The sequence number, that of the forward exchange, and digests of the step, sends and receives.
_KEY = struct.Struct("<5Q")
# The sender's number for the exchange, and the lengths of the description and the absence bits.
_LENGTHS = struct.Struct("<QHH")
_TEXT_START = _KEY.size + _LENGTHS.size
_MAX_TEXT_BYTES = 640
_MAX_FIELD_BYTES = 80
MAX_GRADIENTS = 8 * (MAX_HEADER_BYTES - _TEXT_START - _MAX_TEXT_BYTES)


class Envelopes:
    """Writes and verifies the envelopes of one exchange.

    Args:
        rank: The rank of this process.
        label: The exchange.
        forward: The forward exchange, if this one returns its gradients.
    """

    __slots__ = ("_forward", "_label", "_rank", "_step", "_text")

    def __init__(self, rank: int, label: Label, forward: Label | None) -> None:
        self._rank, self._label = rank, label
        self._text, self._step = _encode(label.description)
        self._forward: dict[int, int] = {}
        if forward is not None:
            # The step was compared in the forward exchange, which these numbers identify.
            self._forward, self._step = forward.sequence_numbers, 0

    def header(self, peer: int, sends: int, receives: int, absent: int) -> bytes:
        """Return everything in the envelope for ``peer`` that precedes the payload.

        Args:
            peer: The receiver.
            sends: The digest of the tensors that are sent to it.
            receives: The digest of the tensors that are received from it.
            absent: Bit i is set if the i-th gradient that is sent to it is ``None``.
        """
        bits = absent.to_bytes((absent.bit_length() + 7) // 8, "little")
        lengths = _LENGTHS.pack(self._label.number, len(self._text), len(bits))
        return self._key(peer, sends, receives) + lengths + self._text + bits

    def verify(self, peer: int, sends: int, receives: int, envelope: bytes) -> int:
        """Check the envelope from ``peer``, and return its bits for absent gradients.

        Raises:
            ExchangeMismatch: The peer is in a different exchange.
        """
        number, text_bytes, bit_bytes = _LENGTHS.unpack_from(envelope, _KEY.size)
        text_end = _TEXT_START + text_bytes
        if not envelope.startswith(self._key(peer, receives, sends)):
            remote = Label(number, _decode(envelope[_TEXT_START:text_end]), "", {})
            raise self._mismatch(peer, remote, forward=_KEY.unpack_from(envelope)[1])
        return int.from_bytes(envelope[text_end : text_end + bit_bytes], "little")

    def _key(self, peer: int, sends: int, receives: int) -> bytes:
        sequence_number = self._label.sequence_numbers[peer]
        return _KEY.pack(sequence_number, self._forward.get(peer, 0), self._step, sends, receives)

    def _mismatch(self, peer: int, remote: Label, forward: int) -> ExchangeMismatch:
        local = _decode(self._text)  # Both descriptions must be truncated in the same way.
        differences = local.difference(remote.description)
        if not differences and forward != self._forward.get(peer, 0):
            differences = f"backward of: exchange #{self._label.number} / #{remote.number}"
        differences = differences or "tensors: one rank does not send what the other expects"
        return ExchangeMismatch(
            f"the ranks are in different exchanges; {differences} (rank {self._rank} / rank {peer})"
            f"\n    rank {self._rank} is in {self._label}"
            f"\n    rank {peer} is in {remote}\n{local.remedy(remote.description)}"
        )


def truncate(description: Description) -> Description:
    """Return ``description`` as it fits into an envelope."""
    return _decode(_encode(description)[0])


@lru_cache(maxsize=1024)
def _encode(description: Description) -> tuple[bytes, int]:
    """Return the truncated text of a description, and the digest of its step."""
    *fields, tensors = (field.replace("\0", "").encode() for field in description)
    text = b"\0".join([*(field[:_MAX_FIELD_BYTES] for field in fields), tensors])
    return text[:_MAX_TEXT_BYTES], digest(description.step)


def _decode(text: bytes) -> Description:
    return Description(*text.decode(errors="ignore").split("\0"))
