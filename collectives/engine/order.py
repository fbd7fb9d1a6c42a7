"""Keeps the order of exchanges in the backward pass identical on all ranks.

Autograd runs the backward of an exchange only if the loss depends on its result. A rank whose loss
does not, for example because of a causal mask, would leave its peers waiting. Therefore every
exchange consumes and produces an empty tensor, the token. This makes exchange k + 1 depend on
exchange k, and ``join(loss)`` makes the loss depend on the last token of the chain.

This module holds the state of the chain. ``autograd/token.py`` adds autograd nodes to it.
"""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING

import torch

from ..errors import DeadExchange
from ..utils.torch_internals import saved_tensors_freed

if TYPE_CHECKING:
    from collections.abc import Hashable

    from torch import Tensor

    from .flight_recorder import Entry

_LONG_CHAIN = 1024  # A chain with this many exchanges probably indicates a memory leak.


class Chain:
    """The exchanges recorded by autograd between two calls of ``join``.

    Attributes:
        sequence_numbers: The sequence numbers of all exchanges in the chain.
        outstanding: The exchanges whose inputs need a gradient and whose backward has not run.
        backward_started: Whether a backward pass without ``create_graph`` has reached the chain.
    """

    def __init__(self) -> None:
        self.sequence_numbers: set[int] = set()
        self.outstanding: dict[int, Entry] = {}
        self.backward_started = False
        self._kept_alive: set[object] = set()

    def keep_alive(self, exchange: object) -> None:
        """Hold an Exchange for the backward pass, since a compiled graph stores only its handle."""
        self._kept_alive.add(exchange)

    def add(self, entry: Entry, *, needs_gradient: bool) -> None:
        """Append an exchange, given whether any of its inputs needs a gradient."""
        self.sequence_numbers.add(entry.sequence_number)
        if needs_gradient:
            self.outstanding[entry.sequence_number] = entry
        if len(self.sequence_numbers) == _LONG_CHAIN:
            warnings.warn(
                f"{_LONG_CHAIN} exchanges under grad without backward() or join() are keeping"
                f" their autograd graphs alive; the latest is {entry}. Wrap evaluation in"
                " torch.no_grad(), or call exchange.mark_step() in the loop",
                stacklevel=1,
            )

    def record_backward(self, sequence_number: int) -> None:
        """Record that the backward of an exchange has started."""
        self.backward_started = True
        self.outstanding.pop(sequence_number, None)


class BackwardOrder:
    """The token chain of one process group on this rank.

    Attributes:
        root_token: The leaf tensor at which every chain starts.
        token: The token that the next exchange consumes.
        compiled_sequence_number: The sequence number of the last compiled exchange. The next one
            takes it as an input, so the compiler cannot reorder them even under ``no_grad``.
    """

    def __init__(self) -> None:
        # The first exchange may run in inference mode, as in Lightning's sanity check.
        with torch.inference_mode(mode=False):
            self.root_token = torch.empty(0, requires_grad=True, device="cpu")
            self.compiled_sequence_number = torch.zeros(1, dtype=torch.int64, device="cpu")
        self.token = self.root_token
        self._chain = Chain()
        self._closed_chains: list[Chain] = []
        self._joined_in_graph = False
        # After backward(retain_graph=True), the chain can still be joined to another loss.
        self._token_before_backward: Tensor | None = None
        self._verified_recomputations: set[Hashable] = set()

    def open_chain(self) -> Chain:
        """Return the chain for the next exchange, which is new after a join or a backward pass."""
        if self._chain.backward_started or self._joined_in_graph:
            self._close_chain()
        return self._chain

    def advance(self, token: Tensor) -> None:
        """Make ``token`` the end of the current chain."""
        self.token, self._joined_in_graph = token, False

    def set_compiled_sequence_number(self, sequence_number: Tensor) -> None:
        """Store the sequence number that a compiled exchange returned."""
        self.compiled_sequence_number = sequence_number

    def join(self) -> Tensor | None:
        """Close the current chain and return its last token, or ``None`` if nothing is left."""
        token, earlier = self.token, self._token_before_backward
        if earlier is not None and not saved_tensors_freed(earlier.grad_fn):
            token = earlier
        self._close_chain()
        return None if token.grad_fn is None else token

    def join_in_graph(self) -> Tensor:
        """Return the last token. Dynamo traces this method, so the chain is closed later."""
        token, self.token, self._joined_in_graph = self.token, self.root_token, True
        return token

    def record_backward(self, chain: Chain | None, sequence_number: int) -> None:
        """Record that the backward of an exchange has started.

        A pass with ``create_graph=True`` is ignored, because it is part of computing a later loss.
        """
        if chain is None or torch.is_grad_enabled():
            return
        if chain is self._chain and not chain.backward_started:
            self._token_before_backward, self.token = self.token, self.root_token
        chain.record_backward(sequence_number)

    def find_chain(self, sequence_number: int) -> Chain | None:
        """Return the chain that contains an exchange, or ``None`` if it has been dropped."""
        chains = (self._chain, *reversed(self._closed_chains))
        return next((chain for chain in chains if sequence_number in chain.sequence_numbers), None)

    def skipped(self, running: int = 0) -> Entry | None:
        """Return an exchange that a backward pass on this rank has skipped, if any.

        Args:
            running: The sequence number of the exchange whose backward is running. Earlier
                exchanges do not count as skipped, since their backward comes later.
        """
        for chain in (self._chain, *reversed(self._closed_chains)):
            for sequence_number, entry in chain.outstanding.items():
                if chain.backward_started and sequence_number > running:
                    return entry
        return None

    def end_step(self) -> None:
        """Drop the exchanges that were never joined, which releases their autograd graphs."""
        self._close_chain()
        self._closed_chains = []

    def check(self) -> None:
        """End the step, and verify that its backward passes skipped no exchange.

        Raises:
            DeadExchange: If a backward pass ran only some of the exchanges of a chain.
        """
        skipped = self.skipped()
        self.end_step()
        if skipped is not None:
            raise DeadExchange(
                f"the backward of {skipped} did not run on this rank because the loss does not"
                " depend on its result. Any rank whose loss does would hang. Call loss ="
                " exchange.join(loss) before backward(), or run exchanges that need no gradient"
                " under torch.no_grad()"
            )

    def is_recomputation_verified(self, key: Hashable) -> bool:
        """Return whether a ring loop has already reproduced its results in a backward pass."""
        return key in self._verified_recomputations

    def mark_recomputation_verified(self, key: Hashable) -> None:
        """Record that a ring loop has reproduced its results in a backward pass."""
        self._verified_recomputations.add(key)

    def _close_chain(self) -> None:
        if self._chain.sequence_numbers:
            unfinished = [chain for chain in self._closed_chains if chain.outstanding]
            self._closed_chains = [*unfinished, self._chain][-_LONG_CHAIN:]
        self._chain, self._token_before_backward = Chain(), None
        self.advance(self.root_token)
