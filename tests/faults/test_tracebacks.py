"""The traceback of an ``ExchangeError`` has the user's frames, but none of ours."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, Tracker, functional, gather_samples
from collectives.errors import ArgumentError, ExchangeError, ExchangeMismatch
from collectives.nn import ClipLoss, scan_states
from collectives.testing import simulate
from tests.support import docs

LIBRARY = (docs.ROOT / "adapters", docs.ROOT / "collectives")

# The arguments are the Exchange and a tensor of shape (2, 2).
METHODS: dict[str, Callable[[Any, Tensor], object]] = {
    "shift": lambda ring, x: ring.shift(x),
    "exchange": lambda ring, x: ring.exchange(to_left=x, to_right=x),
    "permute": lambda ring, x: ring.permute(x, [(0, 1)]),
    "ring_pass": lambda ring, x: list(ring.ring_pass(x)),
    "halo_exchange": lambda ring, x: ring.halo_exchange(x, {0: 0}, mode="circular"),
    "halo_reduce": lambda ring, x: ring.halo_reduce(x.repeat(2, 1), {0: 0}, mode="circular"),
    "neighbor_all_gather": lambda ring, x: ring.neighbor_all_gather(x),
    "neighbor_all_to_all": lambda ring, x: ring.neighbor_all_to_all([x, x]),
    "neighbor_all_reduce": lambda ring, x: ring.neighbor_all_reduce(x),
    "gossip_": lambda ring, x: ring.gossip_([x]),
    "consensus_distance": lambda ring, x: ring.consensus_distance([x]),
    "all_gather": lambda ring, x: ring.all_gather(x),
    "gather": lambda ring, x: ring.gather(x, 0),
    "scatter": lambda ring, x: ring.scatter(x, 0),
    "reduce_scatter": lambda ring, x: ring.reduce_scatter(x),
    "all_reduce": lambda ring, x: ring.all_reduce(x),
    "all_to_all": lambda ring, x: ring.all_to_all(x),
    "broadcast": lambda ring, x: ring.broadcast(x, 0),
    "mark_step": lambda ring, _: ring.mark_step(1),
    "scan_states": lambda ring, x: scan_states(x, x, ring),
    "gather_samples": lambda ring, x: gather_samples([x], ring, ids=[0, 1]),
}
FUNCTIONS: dict[str, Callable[[Tensor], object]] = {
    "all_gather": functional.all_gather,
    "all_reduce": functional.all_reduce,
    "all_to_all": functional.all_to_all,
    "broadcast": lambda x: functional.broadcast(x, 0),
    "exchange": lambda x: functional.exchange(to_left=x, to_right=x),
    "gather": lambda x: functional.gather(x, 0),
    "halo_exchange": lambda x: functional.halo_exchange(x, 0),
    "halo_reduce": lambda x: functional.halo_reduce(x.repeat(2, 1), 0),
    "permute": lambda x: functional.permute(x, [(0, 1)]),
    "reduce_scatter": functional.reduce_scatter,
    "scatter": lambda x: functional.scatter(x, 0),
    "shift": functional.shift,
}


def our_frames(error: BaseException) -> list[str]:
    """Return the names of the library's functions in the traceback."""
    frames = traceback.extract_tb(error.__traceback__)
    ours = [frame for frame in frames if any(map(Path(frame.filename).is_relative_to, LIBRARY))]
    return [frame.name for frame in ours]


def catch(function: Callable[..., object], *args: object) -> ExchangeError:
    with pytest.raises(ExchangeError) as caught:
        _ = function(*args)
    return caught.value


def fail_group(ring: Exchange) -> None:
    catch(ring.all_reduce, torch.ones(1 + ring.rank))


@pytest.mark.ranks(2)
def test_forward() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    fail_group(ring)
    x = torch.ones(2, 2)
    for name, method in METHODS.items():
        assert our_frames(catch(method, ring, x)) == [], name
    for name, function in FUNCTIONS.items():
        assert our_frames(catch(function, x)) == [], f"functional.{name}"


@pytest.mark.ranks(2)
def test_wait(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    pending = ring.shift(torch.ones(1 + rank), async_op=True)
    assert our_frames(catch(pending.wait)) == []


@pytest.mark.parametrize("call", ["blocking", "waited", "unwaited"])
def test_backward(call: str) -> None:
    def program(adapter: Adapter) -> list[str]:
        ring = Exchange(Ring, adapter)
        x = torch.ones(2, requires_grad=True)
        result: Any = ring.shift(x, async_op=call != "blocking")
        if call == "waited":
            _ = result.wait()
        loss = ring.join(x.sum())
        fail_group(ring)
        return our_frames(catch(loss.backward))

    assert simulate(2, program) == [[], []]


@pytest.mark.ranks(2)
def test_end_of_an_exchange_block() -> None:
    ring = Exchange(Ring, RawDDPAdapter())

    def fail() -> None:
        raise ExchangeError

    def block() -> None:
        with ring:
            ring._endpoint.communicator.defer(fail)

    assert our_frames(catch(block)) == []


@pytest.mark.ranks(2)
def test_adapters_also_remove_the_frames_of_a_loss() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    fail_group(ring)
    x = torch.ones(2, 2)

    def block() -> None:
        with RawDDPAdapter():
            ClipLoss(ring)(x, x, 1.0)

    assert our_frames(catch(block)) == []
    error = catch(ClipLoss(ring), x, x, 1.0)
    Tracker().report_exception(error)
    assert our_frames(error) == []


def test_user_frames_below_ours_are_kept() -> None:
    def topology(_: int) -> Ring:
        raise ExchangeError

    error = catch(Exchange(topology, RawDDPAdapter(alone=True)).all_reduce, torch.ones(1))
    first, *_, last = traceback.extract_tb(error.__traceback__)
    assert (first.name, last.name) == ("catch", "topology")
    assert our_frames(error) == []


@pytest.mark.parametrize("kind", [RuntimeError, ArgumentError])
def test_other_exceptions_keep_all_frames(kind: type[Exception]) -> None:
    def topology(_: int) -> Ring:
        raise kind

    with pytest.raises(kind) as caught, RawDDPAdapter(alone=True) as adapter:
        Exchange(topology, adapter).all_reduce(torch.ones(1))
    assert {"all_reduce", "bind"} <= set(our_frames(caught.value))


@pytest.mark.ranks(2)
def test_error_still_references_the_failed_request(rank: int) -> None:
    """Dropping frames must not free a buffer that gloo may still write to."""
    ring = Exchange(Ring, RawDDPAdapter())
    error = catch(ring.shift, torch.ones(2**18 + rank))
    assert isinstance(error, ExchangeMismatch)
    assert error.__context__ is not None
    frames = traceback.walk_tb(error.__context__.__traceback__)
    assert any("request" in frame.f_locals for frame, _ in frames)


def test_entry_points_do_not_share_a_recompile_limit() -> None:
    assert Exchange.shift.__code__ is not Exchange.permute.__code__
