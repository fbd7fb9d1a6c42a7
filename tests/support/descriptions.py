"""Builds very long labels (descriptions of an exchange) to test the limits on their size."""

from __future__ import annotations

from collectives._protocol.description import CallPosition, Description, Label, TensorSummary


def long_label(text: str) -> Label:
    """Return a label for an exchange with rank 1, using ``text`` for every free-form field."""
    tensors = TensorSummary(text, text, text, shapes=-(2**63), repeats=10**6)
    description = Description(
        function=text,
        arguments=((text, text),) * 100,
        name=text,
        topology=text,
        phase="backward of backward",
        device="cuda",
        sent=tensors,
        expected=tensors,
    )
    return Label(1, description, text, {1: 1}, CallPosition((-(2**200),) * 100, iteration=2**40))
