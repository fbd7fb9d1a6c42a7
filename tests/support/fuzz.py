"""Hypothesis strategies for bytes that another process could send."""

from __future__ import annotations

from hypothesis import strategies as st


@st.composite
def spliced(draw: st.DrawFn, valid: bytes) -> bytes:
    """Corrupt ``valid`` by replacing a run of bytes with random ones, which may change its size."""
    start = draw(st.integers(0, len(valid)))
    length = draw(st.sampled_from([0, 1, 2, 8, len(valid)]))
    return valid[:start] + draw(st.binary(max_size=8)) + valid[start + length :]
