"""Defines the result of one of the doctor's checks."""

from __future__ import annotations

from typing import NamedTuple


class Finding(NamedTuple):
    """A diagnostic message with a hint. With ``problem=False``, it is only a warning."""

    message: str
    hint: str
    problem: bool = True
