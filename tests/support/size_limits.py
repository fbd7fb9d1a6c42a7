"""The documented size limits, and calls that try them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from collectives import Exchange, Ring
from collectives.testing import simulate

Call = Callable[[Exchange, Any], Any]

# The limits in docs/limits.md.
MAX_DIMS = 63
MAX_DEPTH = 100
MAX_GRADIENTS = 16_258
MAX_MESSAGE_BYTES = 40 << 20

MOVES: dict[str, Call] = {
    "shift": lambda e, x: e.shift(x),
    "shift, discovering": lambda e, x: e.shift(x, shapes="discover"),
    "async shift": lambda e, x: e.shift(x, async_op=True).wait(),
    "exchange": lambda e, x: e.exchange(to_left=x, to_right=x).from_left,
    "permute": lambda e, x: e.permute(x, [(0, 1), (1, 2), (2, 0)]),
    "ring_pass": lambda e, x: list(e.ring_pass(x))[-1][1],
    "neighbor_all_gather": lambda e, x: e.neighbor_all_gather(x)[0],
    "neighbor_all_to_all": lambda e, x: e.neighbor_all_to_all([x, x])[0],
    "broadcast": lambda e, x: e.broadcast(x, 0),
}


def on_three_ranks(call: Call, argument: Any) -> list[Any]:
    return simulate(3, lambda adapter: call(Exchange(Ring, adapter), argument))
