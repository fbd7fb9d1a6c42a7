"""A plan that doesn't match its tensors is rejected before anything is sent."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives._operations.pytrees.send import send_trees
from collectives._protocol.plan import Plan, Transfer
from collectives.errors import ArgumentError
from collectives.testing import simulate

MESSAGES = {
    "inputs": "1 sends and 2 receives, but got 2 inputs and 2 templates.*one input per send",
    "templates": "1 sends and 2 receives, but got 1 inputs and 1 templates.*default_like=",
    "destination": "peer [13] does not exist.*Use one of the Exchange's ranks",
    "source": "peer -1 does not exist.*or None",
}


def faulty_shift(ring: Exchange, x: Tensor, fault: str, as_pytree: bool) -> list[Tensor]:
    """Shift ``x``, and receive zeros from nobody. Without a fault, all remedies are applied."""
    destination = ring.size if fault == "destination" else (ring.rank + 1) % ring.size
    source = (ring.rank - 1) % ring.size
    nobody = -1 if fault == "source" else None
    plan = Plan("faulty", (Transfer(destination),), (Transfer(source), Transfer(nobody)))
    tree = (x, "a value, which is sent first") if as_pytree else x
    inputs = [tree, tree] if fault == "inputs" else [tree]
    templates = None if fault in ("inputs", "templates") else [tree, tree]
    received = send_trees(ring, plan, inputs, default_like=templates)
    return [result[0] if as_pytree else result for result in received]


def raise_and_fix(adapter: Adapter, fault: str, mode: str) -> None:
    ring = Exchange(Ring, adapter)
    x = torch.tensor(ring.rank + 1.0)
    ring.shift(x)
    shift = torch.compile(faulty_shift, backend="aot_eager") if mode == "compiled" else faulty_shift
    if ring.rank == 0:  # If this rank sent anything, the next call would not match.
        with pytest.raises(ArgumentError, match=f"faulty.*{MESSAGES[fault]}"):
            shift(ring, x, fault, mode == "pytree")
    received = faulty_shift(ring, x, "", mode == "pytree")
    assert [y.item() for y in received] == [(ring.rank - 1) % ring.size + 1, 0]


@pytest.mark.parametrize("has_group", [True, False], ids=["group", "no group"])
@pytest.mark.parametrize(
    "mode", ["tensor", "pytree", pytest.param("compiled", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("fault", MESSAGES)
def test_error_and_its_fix(fault: str, mode: str, has_group: bool) -> None:
    if mode == "compiled":
        torch.compiler.reset()
    if has_group:
        simulate(3, raise_and_fix, fault, mode)
    else:
        raise_and_fix(RawDDPAdapter(device="cpu"), fault, mode)


@pytest.mark.parametrize("channels", [(0, 0), (0, 2)], ids=["repeated", "never sent"])
def test_a_receive_from_this_rank_needs_its_own_send(channels: tuple[int, int]) -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        inputs = [torch.tensor(1.0), torch.tensor(10.0)]
        sends = (Transfer(ring.rank, 0), Transfer(ring.rank, 1))
        receives = tuple(Transfer(ring.rank, channel) for channel in channels)
        with pytest.raises(ArgumentError, match=r"without a matching send.*its own channel"):
            send_trees(ring, Plan("copies", sends, receives), inputs)
        assert list(send_trees(ring, Plan("copies", sends, sends), inputs)) == inputs

    simulate(2, program)
    program(RawDDPAdapter(device="cpu"))
