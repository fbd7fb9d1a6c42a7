"""Describes exchanges and failures for error messages. Tensor values are never included."""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

_SAME_CALLS = (
    "All ranks must call the same exchanges in the same order, with the same shapes (or with"
    " shapes='discover'), dtypes, grad mode and mark_step arguments. This includes the backward"
    " pass, which loss = exchange.join(loss) keeps in order."
)
SKIPPED_BACKWARD = (
    "One rank skipped a backward exchange. Call backward() on every rank, after"
    " loss = exchange.join(loss), and keep the calls of backward() and of wait() in the same order."
    " With inputs= or torch.autograd.grad, the tensor that each rank sends must depend on the"
    " inputs; add 0 * w.sum() to a placeholder, or omit inputs=."
)
LEFT_LOOP = "Break out of an even_steps loop on all ranks at the same step, or on none."
_LOOP = "even_steps iteration"


class Description(NamedTuple):
    """The properties of an exchange that all ranks must agree on.

    Args:
        operation: The operation and its arguments, such as ``shift(offset=1, axis='ring')``.
        name: The name of the Exchange.
        topology: The ``repr`` of the topology, abbreviated with a hash if it is long.
        phase: "metadata", "forward", "tangent", "backward" or "backward of backward".
        grad: "grad", "no grad", or "" in a collective and if no tensor is differentiable.
        step: The position in the training loop, if known.
        tensors: The dtypes, shapes and device type of the tensors.
    """

    operation: str = ""
    name: str = ""
    topology: str = ""
    phase: str = ""
    grad: str = ""
    step: str = ""
    tensors: str = ""

    @property
    def is_backward(self) -> bool:
        """Whether the exchange carries gradients."""
        return self.phase.startswith("backward")

    def difference(self, other: Description) -> str:
        """List the fields that differ from those of ``other``, or return "" if there are none."""
        differences: list[str] = []
        for name, local, remote in zip(self._fields, self, other, strict=True):
            if name == "grad" and not (local and remote):
                continue  # Grad mode is irrelevant without differentiable tensors.
            if name == "tensors" and differences:
                continue  # Different calls are expected to have different tensors.
            if local != remote:
                differences.append(f"{name}: {local!r} / {remote!r}")
        return "; ".join(differences)

    def remedy(self, other: Description) -> str:
        """Return the most likely remedy if this exchange has met ``other``."""
        if self.is_backward != other.is_backward:
            return SKIPPED_BACKWARD
        if self.step.partition(_LOOP)[2] != other.step.partition(_LOOP)[2]:
            return f"{LEFT_LOOP} {_SAME_CALLS}"
        return _SAME_CALLS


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

    def difference(self, other: Label) -> str:
        """List the differences from ``other``, for the simulator's deadlock reports."""
        return self.description.difference(other.description)

    def __str__(self) -> str:
        d = self.description
        name = f" of {d.name!r}" if d.name else ""
        step = f"step {d.step}" if d.step else ""
        details = ", ".join(filter(None, [d.phase, d.grad, step, d.tensors, str(self.call_site)]))
        return f"exchange #{self.number} {d.operation}{name} ({details})"


@lru_cache(maxsize=1024)
def at_step(description: Description, step: tuple[int, ...], iteration: int | None) -> Description:
    """Return ``description`` at a training step, and at an iteration of ``even_steps``."""
    parts = ["/".join(map(str, step)), "" if iteration is None else f"{_LOOP} {iteration}"]
    return description._replace(step=", ".join(filter(None, parts)))


def digest(value: object) -> int:
    """Return a 64-bit hash of ``repr(value)``. Unlike ``hash``, it is the same in every process."""
    return int.from_bytes(blake2b(repr(value).encode(), digest_size=8).digest(), "little")


def describe(error: BaseException) -> str:
    """Return the type and the first line of an exception."""
    return f"{type(error).__name__}: {str(error)[:300]}".splitlines()[0].removesuffix(": ")


def format_ranks(ranks: Sequence[int]) -> str:
    """Format ranks as "rank 2", "ranks 0 and 2" or "ranks 0, 1, 2, 3 and 60 more"."""
    names = [str(rank) for rank in ranks[:4]] + [f"{len(ranks) - 4} more"] * (len(ranks) > 4)
    if len(names) == 1:
        return f"rank {names[0]}"
    return f"ranks {', '.join(names[:-1])} and {names[-1]}"
