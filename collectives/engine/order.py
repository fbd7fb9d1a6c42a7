"""The order of exchanges in backward, which must be the same on every rank.

Autograd runs the backward of an exchange only where the loss depends on its result. A rank whose
loss does not (a causal skip, a detached term, an unused output) would leave its neighbors waiting.
So a tensor without elements, the token, goes into each exchange and comes out of it: exchange k + 1
depends on exchange k, and ``join(loss)`` makes the loss depend on the last one, so on all of them.
"""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING

import torch

from ..errors import DeadExchange
from ..utils.torch_internals import inside_backward

if TYPE_CHECKING:
    from torch import Tensor

    from .flight_recorder import Entry

_WARN_AT = 1024  # exchanges under grad with neither backward nor join: each keeps its graph alive


class Section:
    """The exchanges under grad between two calls of ``join``."""

    def __init__(self) -> None:
        self.entries: list[tuple[Entry, bool]] = []  # and whether an input needs a gradient
        self.ran: set[int] = set()  # numbers of those whose backward has run

    def add(self, entry: Entry, *, needed: bool) -> None:
        """Add an exchange; ``needed`` says whether one of its inputs needs a gradient."""
        self.entries.append((entry, needed))
        if len(self.entries) == _WARN_AT:
            file, _, line = str(entry.place).rpartition(":")
            warnings.warn_explicit(
                f"{_WARN_AT} exchanges under grad without backward() or join(): their graphs are"
                " kept alive; wrap evaluation in torch.no_grad(), or call exchange.mark_step() in"
                " the loop",
                UserWarning,
                file,
                int(line or 0),
            )

    def missing(self) -> list[Entry]:
        """Return the exchanges that need a gradient and have not run backward."""
        return [e for e, needed in self.entries if needed and e.number not in self.ran]


class BackwardOrder:
    """The token of one group on this rank, and what has run backward since it was last joined.

    ``first`` is the token that the first exchange of a section takes, ``token`` that of the next
    exchange. Exchanges inside a backward (a checkpoint that computes its block again, a double
    backward) are not linked: they run in the order in which they were made.
    """

    def __init__(self) -> None:
        with torch.inference_mode(mode=False):  # the first exchange may be that of a sanity check
            self.first = torch.empty(0, requires_grad=True, device="cpu")
            # Of compiled code: the number of its last exchange, which the next one comes after.
            self.ticket = torch.zeros(1, dtype=torch.int64, device="cpu")
        self.token = self.first
        self.joined = False
        self._token_after_backward: Tensor | None = None  # the last one, once a backward has run
        self._section = Section()
        self._earlier: list[Section] = []

    def take_token(self) -> tuple[Tensor, Section | None]:
        """Return the token that goes into the next exchange, and the section it belongs to."""
        if inside_backward():
            return self.first, None
        if self._section.ran or self.joined:
            self._begin_section()
        return self.token, self._section

    def store_token(self, section: Section | None, token: Tensor) -> None:
        """Take the token that came out of an exchange."""
        if section is not None:
            self.token = token

    def note_backward(self, section: Section | None, number: int) -> None:
        """Note that the backward of an exchange runs.

        With ``create_graph`` (a gradient penalty) the graph is kept for the loss that is to come,
        so the section goes on.
        """
        if section is None:
            return
        if not section.ran and not torch.is_grad_enabled() and section is self._section:
            self._token_after_backward, self.token = self.token, self.first
        if not torch.is_grad_enabled():
            section.ran.add(number)

    def mark_gradient_not_needed(self, number: int) -> None:
        """Note that no input of the operation needs a gradient, so its backward may be left out.

        An operation of several exchanges sends on what arrived, which seems to need a gradient.
        """
        entries = self._section.entries
        if entries and entries[-1][0].number == number:
            entries[-1] = (entries[-1][0], False)

    def find(self, number: int) -> Section | None:
        """Return the section of an exchange, if it is still known."""
        for section in (self._section, *reversed(self._earlier)):
            if any(entry.number == number for entry, _ in section.entries):
                return section
        return None

    def join(self) -> Tensor | None:
        """Return the last token and begin a new section; None if there is nothing to join."""
        section = self._section
        if not section.entries or self.joined:
            return None
        token = self.token if self._token_after_backward is None else self._token_after_backward
        done = bool(section.ran) and not section.missing() and _graph_is_freed(token)
        self._begin_section()
        return None if done else token

    def skipped(self, running: int = 0) -> Entry | None:
        """Return an exchange that the last backward on this rank has left out, if there is one.

        Args:
            running: Number of the exchange whose backward runs now; those before it still come.
        """
        for section in (self._section, *reversed(self._earlier)):
            missing = [entry for entry in section.missing() if entry.number > running]
            if section.ran and missing:
                return missing[0]
        return None

    def check(self) -> None:
        """Raise if only a part of a section ran backward; forget everything else.

        Raises:
            DeadExchange: Names an exchange that did not run.
        """
        missing = self.skipped()
        self._begin_section()
        self._earlier = []
        if missing is not None:
            raise DeadExchange(
                f"the backward of {missing} did not run on this rank, while others of this step"
                " did: the loss does not depend on its result, and ranks whose loss does would wait"
                " for ever. Tie all exchanges to the loss: loss = exchange.join(loss); or exchange"
                " under torch.no_grad() what needs no gradient"
            )

    def _begin_section(self) -> None:
        if self._section.entries:
            self._earlier = [*(s for s in self._earlier if s.missing()), self._section][-_WARN_AT:]
            self._section = Section()
        self.token, self._token_after_backward, self.joined = self.first, None, False


def _graph_is_freed(token: Tensor) -> bool:
    """Return whether the graph that a token came out of has run backward and is gone."""
    if token.grad_fn is None:
        return False
    try:
        token.grad_fn._raw_saved_tensors  # type: ignore[attr-defined]  # noqa: B018 - raises
    except RuntimeError:
        return True
    return False
