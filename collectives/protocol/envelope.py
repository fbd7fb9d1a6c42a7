"""The envelope, which an exchange sends to each of its peers before anything else.

::

    key | number and lengths | description | one bit per tensor | payload, if it is small

The k-th envelope to a peer meets the k-th envelope from that peer, whichever calls they belong to.
Both ranks therefore compare the same two keys, and reach the same verdict. The key has five
numbers, and they are all that is compared:

========= =========================================================================================
forward   In a backward pass, the sequence number of the forward exchange. Otherwise, a pass marker.
sequence  The number of this envelope among those that the rank has sent to this peer.
step      A digest of the position in the training loop. It is 0 in a backward pass.
sends     A digest of the call and of the tensors that the rank sends to this peer, or 0 for none.
receives  The same for the tensors that the rank expects from this peer.
========= =========================================================================================

The first three must be equal, and the ``sends`` of each rank must equal the other's ``receives``.
The description has the same facts as text. Only an error message uses it.

In the backward pass, a bit marks a gradient that is ``None``. In the forward pass of a collective,
it marks a tensor that requires grad (see ``flow.py``).

A matching key fixes the size of the payload and the number of bits, and the receiver checks both.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING

from ..errors import ExchangeMismatch, MalformedRecord
from ..transport import MAX_HEADER_BYTES
from ..utils.records import malformed
from .description import Description, Label, digest
from .diagnosis import (
    Side,
    diagnose,
    diagnose_recomputation,
    diagnose_skipped_backward,
    diagnose_tensors,
)

if TYPE_CHECKING:
    from .messages import Payload

_KEY = struct.Struct("<5Q")
# The sender's number for the exchange, and the lengths of the description and of the bits.
_LENGTHS = struct.Struct("<QHH")
_TEXT_START = _KEY.size + _LENGTHS.size
_MAX_FIELD_BYTES = 80
_NUM_SEPARATORS = len(Description._fields) - 1
# Only the last field, which has no limit of its own, is cut off at this length.
_MAX_TEXT_BYTES = _NUM_SEPARATORS * (_MAX_FIELD_BYTES + 1)
NUM_FLAGS = 2  # In the forward pass, these precede the bits of the tensors.
_MAX_BIT_BYTES = MAX_HEADER_BYTES - _TEXT_START - _MAX_TEXT_BYTES
MAX_GRADIENTS = 8 * _MAX_BIT_BYTES - NUM_FLAGS

# The pass markers, which are special values of the key's first number.
NO_FORWARD = 0  # An ordinary forward exchange.
REPEATED = 2**63 - 2  # A forward exchange that a checkpoint repeats.
ANY_FORWARD = 2**63 - 1  # A backward exchange that does not know its forward. It matches any.


class Envelopes:
    """Writes and verifies the envelopes of one exchange.

    Args:
        rank: The rank of this process.
        label: The exchange.
        forward_numbers: In a backward pass, the sequence number that the forward exchange had with
            each peer.
        pass_marker: What takes the place of such a number otherwise.
        compares_step: ``False`` if the step is that of the forward exchange, which has compared it.
    """

    __slots__ = ("_forward_numbers", "_label", "_pass_marker", "_rank", "_step", "_text")

    def __init__(
        self,
        rank: int,
        label: Label,
        forward_numbers: Mapping[int, int],
        *,
        pass_marker: int = NO_FORWARD,
        compares_step: bool = True,
    ) -> None:
        self._rank = rank
        self._label = label
        self._forward_numbers = forward_numbers
        self._pass_marker = pass_marker
        self._text, step = _encode(label.description)
        self._step = step if compares_step else 0

    def header(self, peer: int, send_digest: int, receive_digest: int, bits: int) -> bytes:
        """Return everything in the envelope for ``peer`` that precedes the payload.

        Args:
            peer: The receiver.
            send_digest: The digest of the tensors that are sent to it.
            receive_digest: The digest of the tensors that are received from it.
            bits: The bits of the tensors that are sent to it.
        """
        forward = self._forward_numbers.get(peer, self._pass_marker)
        sequence_number = self._label.sequence_numbers[peer]
        key = _KEY.pack(forward, sequence_number, self._step, send_digest, receive_digest)

        bit_bytes = (bits.bit_length() + 7) // 8
        packed_bits = bits.to_bytes(bit_bytes, "little")
        lengths = _LENGTHS.pack(self._label.number, len(self._text), bit_bytes)
        return key + lengths + self._text + packed_bits

    def verify(self, peer: int, send_digest: int, incoming: Payload, envelope: bytes) -> int:
        """Check the envelope from ``peer``, and return its bits.

        Args:
            peer: The sender.
            send_digest: The digest of the tensors that are sent to it.
            incoming: The tensors that are received from it. If they are inline, they are the last
                ``incoming.nbytes`` bytes of an envelope that passes this check.
            envelope: What has arrived.

        Raises:
            ExchangeMismatch: The peer is in a different exchange.
            MalformedRecord: No exchange of this version of the library sends such an envelope.
        """
        try:
            number, text_bytes, bit_bytes = _LENGTHS.unpack_from(envelope, _KEY.size)
        except struct.error:
            raise self._malformed(peer, envelope, "it ends within its header") from None
        text_end = _TEXT_START + text_bytes
        separators = envelope.count(b"\0", _TEXT_START, text_end)
        if separators != _NUM_SEPARATORS or text_bytes > _MAX_TEXT_BYTES:
            problem = f"its description has {separators + 1} fields in {text_bytes} bytes"
            raise self._malformed(peer, envelope, problem)

        # Compare the keys.
        peer_key = _KEY.unpack_from(envelope)
        peer_forward, peer_sequence, peer_step, peer_sends, peer_receives = peer_key
        forward = self._forward_numbers.get(peer, self._pass_marker)
        same_forward = peer_forward == forward or ANY_FORWARD in (peer_forward, forward)
        is_match = (
            same_forward
            and peer_sequence == self._label.sequence_numbers[peer]
            and peer_step == self._step
            and peer_sends == incoming.digest
            and peer_receives == send_digest
        )
        if not is_match:
            description = _decode(envelope[_TEXT_START:text_end])
            raise self._mismatch(
                peer,
                Label(number, description, call_site="", sequence_numbers={}),
                remote_forward=peer_forward,
                same_forward=same_forward,
                peer_sends_wrongly=peer_sends != incoming.digest,
            )

        # The calls match, so the rest of the envelope has a known size.
        header_bytes = text_end + bit_bytes
        payload_bytes = incoming.nbytes if incoming.inline else 0
        if len(envelope) != header_bytes + payload_bytes:
            problem = f"it has {len(envelope)} bytes instead of {header_bytes + payload_bytes}"
            raise self._malformed(peer, envelope, problem)
        if not bit_bytes:
            return 0
        bits = int.from_bytes(envelope[text_end:header_bytes], "little")
        num_flags = 0 if self._label.description.is_backward else NUM_FLAGS
        if bits >> (num_flags + len(incoming.indices)):
            problem = f"it has bits for more than its {len(incoming.indices)} tensors"
            raise self._malformed(peer, envelope, problem)
        return bits

    def _malformed(self, peer: int, envelope: bytes, problem: str) -> MalformedRecord:
        operation = self._label.description.operation
        what = f"the envelope from rank {peer} to rank {self._rank} in {operation}"
        # The excerpt omits the payload, because error messages never contain tensor values.
        return malformed(what, envelope[:_TEXT_START], problem)

    def _mismatch(
        self,
        peer: int,
        remote: Label,
        *,
        remote_forward: int,
        same_forward: bool,
        peer_sends_wrongly: bool,
    ) -> ExchangeMismatch:
        local = _decode(self._text)  # Both descriptions must be truncated in the same way.
        own_forward = self._forward_numbers.get(peer, self._pass_marker)
        here = _side(self._rank, local, own_forward)
        there = _side(peer, remote.description, remote_forward)
        both_in_backward = here.description.is_backward and there.description.is_backward
        if (own_forward, remote_forward) == (REPEATED, NO_FORWARD):
            diagnosis = diagnose_recomputation(repeating=here, other=there)
        elif (own_forward, remote_forward) == (NO_FORWARD, REPEATED):
            diagnosis = diagnose_recomputation(repeating=there, other=here)
        elif both_in_backward and not same_forward:
            diagnosis = diagnose_skipped_backward(here, there)
        elif peer_sends_wrongly:
            diagnosis = diagnose(here, there) or diagnose_tensors(sender=there, receiver=here)
        else:
            diagnosis = diagnose(here, there) or diagnose_tensors(sender=here, receiver=there)
        return ExchangeMismatch(
            f"{diagnosis.problem}.\n{diagnosis.remedy}"
            f"\n    rank {self._rank} is in {self._label}"
            f"\n    rank {peer} is in {remote}"
        )


def _side(rank: int, description: Description, forward: int) -> Side:
    """Return what a rank was doing, for a diagnosis."""
    # A hand-written backward pass calls ordinary operations, so only their key shows the phase.
    if forward not in (NO_FORWARD, REPEATED) and not description.is_backward:
        description = description._replace(phase="backward")
    return Side(rank, description)


def truncate(description: Description) -> Description:
    """Return ``description`` as it fits into an envelope."""
    text, _ = _encode(description)
    return _decode(text)


@lru_cache(maxsize=1024)
def _encode(description: Description) -> tuple[bytes, int]:
    """Return the truncated text of a description, and the digest of its step."""
    encoded = [field.replace("\0", "").encode() for field in description]
    *fields, tensors = encoded
    truncated = [field[:_MAX_FIELD_BYTES] for field in fields]
    text = b"\0".join([*truncated, tensors])
    return text[:_MAX_TEXT_BYTES], digest(description.step)


def _decode(text: bytes) -> Description:
    fields = text.decode(errors="ignore").split("\0")
    return Description(*fields)
