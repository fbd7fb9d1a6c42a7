"""Describes exchanges, for the digests that ranks compare and for error messages.

A description never includes the values of tensors.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple

from .diagnosis import Diagnosis, Side, diagnose, remedy_for_absence

if TYPE_CHECKING:
    from collections.abc import Sequence

_LOOP = "even_steps iteration"
_MAX_LISTED_RANKS = 4


class Description(NamedTuple):
    """The properties of an exchange, as text. Ranks must agree on them, with two exceptions.

    Args:
        operation: The operation and its arguments, such as ``shift(offset=1, axis='ring')``.
        name: The name of the Exchange.
        topology: The ``repr`` of the topology, abbreviated with a hash if it is long.
        phase: "metadata", "forward", "tangent", "backward" or "backward of backward".
        grad: "grad", "no grad", or "" in a collective and if no tensor is differentiable.
        step: The position in the training loop, if known.
        unjoined: "unjoined" if earlier exchanges still await ``join``. This is not compared.
            It tells an extra call before the backward pass from a backward pass that was skipped.
        retained: "retained" if this backward exchange has run before, and ``join`` no longer
            covers it. This is not compared either.
        tensors: The dtypes, shapes and device type of the tensors. For metadata, it holds only the
            signatures of the pytrees.
    """

    operation: str = ""
    name: str = ""
    topology: str = ""
    phase: str = ""
    grad: str = ""
    step: str = ""
    unjoined: str = ""
    retained: str = ""
    tensors: str = ""

    @property
    def is_backward(self) -> bool:
        """Whether the exchange carries gradients."""
        return self.phase.startswith("backward")

    @property
    def iteration(self) -> str:
        """The iteration of ``even_steps``, or "" outside of such a loop."""
        _, _, iteration = self.step.partition(_LOOP)
        return iteration.strip()


class Label(NamedTuple):
    """Identifies one exchange on one rank. It holds no tensors, so autograd graphs can keep it.

    Args:
        number: The position among this rank's exchanges, which is never compared between ranks.
            A backward exchange has the number of its forward exchange.
        description: The properties that are compared between ranks.
        call_site: The ``file:line`` of the caller.
        sequence_numbers: For each peer, the position among the envelopes sent to that peer.
    """

    number: int
    description: Description
    call_site: object
    sequence_numbers: dict[int, int]

    def diagnose(self, rank: int, other: Label, other_rank: int) -> Diagnosis | None:
        """Compare this exchange of ``rank`` with another, for the simulator's deadlock reports."""
        here = Side(rank, self.description)
        there = Side(other_rank, other.description)
        return diagnose(here, there)

    def remedy_for_absence(self) -> str:
        """Return the remedy if a peer does not come to this exchange."""
        return remedy_for_absence(self.description)

    def __str__(self) -> str:
        description = self.description
        text = f"exchange #{self.number} {description.operation}"
        if description.name:
            text += f" of {description.name!r}"
        details = [description.phase, description.grad]
        if description.step:
            details.append(f"step {description.step}")
        details += [description.tensors, str(self.call_site)]
        known_details = ", ".join(filter(None, details))
        return f"{text} ({known_details})"


@lru_cache(maxsize=1024)
def at_step(
    description: Description, step: tuple[int, ...], iteration: int | None, *, unjoined: bool
) -> Description:
    """Return ``description`` at a training step, and at an iteration of ``even_steps``."""
    parts = []
    if step:
        parts.append("/".join(map(str, step)))
    if iteration is not None:
        parts.append(f"{_LOOP} {iteration}")
    return in_step(description, ", ".join(parts), unjoined=unjoined)


@lru_cache(maxsize=1024)
def in_step(description: Description, step: str, *, unjoined: bool) -> Description:
    """Return ``description`` at a step that has already been formatted."""
    return description._replace(step=step, unjoined="unjoined" if unjoined else "")


def digest(value: object) -> int:
    """Return a 64-bit hash of ``repr(value)``. Unlike ``hash``, it is the same in every process."""
    data = repr(value).encode()
    hashed = blake2b(data, digest_size=8).digest()
    return int.from_bytes(hashed, "little")


def describe(error: BaseException) -> str:
    """Return the type and the first line of an exception."""
    message = str(error)[:300]
    first_line, *_ = f"{type(error).__name__}: {message}".splitlines()
    return first_line.removesuffix(": ")


def format_ranks(ranks: Sequence[int]) -> str:
    """Format ranks as "rank 2", "ranks 0 and 2" or "ranks 0, 1, 2, 3 and 60 more"."""
    names = [str(rank) for rank in ranks[:_MAX_LISTED_RANKS]]
    num_unlisted = len(ranks) - len(names)
    if num_unlisted:
        names.append(f"{num_unlisted} more")
    *others, last = names
    if not others:
        return f"rank {last}"
    return f"ranks {', '.join(others)} and {last}"
