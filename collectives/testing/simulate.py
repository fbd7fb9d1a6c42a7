"""Runs a distributed program in a single process, without a launcher or process group."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from .._group_exchanges import simulated_rank
from .._runtime.context import Context, SimulatedContext
from ..errors import ArgumentError
from ..exchange import Adapter
from ._world import SimulatedTransport, Traffic, World


@dataclass(frozen=True)
class SimulatedAdapter(Adapter):
    """The adapter for one simulated rank. Pass it to ``Exchange``."""

    transport: SimulatedTransport

    def context(self) -> Context:
        """Return this rank's context. All simulated ranks run on the CPU of a single node."""
        return SimulatedContext(
            rank=self.transport.rank,
            size=self.transport.size,
            local_rank=self.transport.rank,
            node_rank=0,
            device=torch.device("cpu"),
            group=None,
            source="simulation",
            transport=self.transport,
        )

    def adopt(self, local_state: Any) -> None:
        """Prepare a model with rank-local parameters for a custom training loop."""
        local_state.prepare()


class Simulation:
    """Runs ranks as cooperatively scheduled threads, one at a time.

    Deadlocks and mismatched messages are detected immediately, without a timeout, and raise
    :class:`~collectives.errors.ExchangeMismatch` on every rank. If a rank raises any other
    exception, the remaining ranks are stopped. ``collectives.functional`` treats the simulated
    ranks as the default group.

    The ranks share process-wide state, such as the default dtype and the global RNG, so give each
    rank its own ``torch.Generator``. They inherit the caller's grad mode, but not other
    thread-local state such as autocast. Don't use locks to make ranks wait for each other.

    Args:
        world_size: The number of ranks, up to a few thousand.
        seed: The seed for a reproducible random schedule. By default, ranks run round-robin.
        buffered: Whether sends copy their data and complete immediately. Programs that rely on
            this can deadlock on gloo and NCCL.

    Raises:
        ArgumentError: ``world_size`` is not a positive integer.

    Example:
        >>> simulation = Simulation(3, seed=7)
        >>> simulation.run(lambda adapter: adapter.rank ** 2)
        [0, 1, 4]
        >>> simulation.traffic
        {}
    """

    def __init__(self, world_size: int, *, seed: int | None = None, buffered: bool = False) -> None:
        if type(world_size) is not int or world_size < 1:
            raise ArgumentError(
                f"simulate: expected at least 1 rank, got {world_size!r}. Pass the number of ranks"
                " first, e.g. simulate(4, program)."
            )
        self._new_world = partial(World, world_size, seed=seed, buffered=buffered)
        #: The messages and bytes delivered in the last run, by (source, destination).
        self.traffic: Mapping[tuple[int, int], Traffic] = {}

    def run[T, *Ts](self, fn: Callable[[SimulatedAdapter, *Ts], T], *args: *Ts) -> list[T]:
        """Run ``fn(adapter, *args)`` on every rank.

        Args:
            fn: The function to run. It receives the rank's adapter as its first argument.
            args: Additional arguments. All ranks receive the same objects, not copies.

        Returns:
            The return value of ``fn`` on each rank.

        Raises:
            ExchangeMismatch: The ranks deadlocked, or a send and a receive did not match.
            BaseException: The first exception that ``fn`` raised on any rank is re-raised.
        """
        world = self._new_world()
        self.traffic = world.traffic

        def run_rank(transport: SimulatedTransport) -> T:
            adapter = SimulatedAdapter(transport)
            simulated_rank.adapter = adapter
            simulated_rank.key = f"simulated{id(adapter)}"
            return fn(adapter, *args)

        return world.run(run_rank)


def simulate[T, *Ts](
    world_size: int,
    fn: Callable[[SimulatedAdapter, *Ts], T],
    *args: *Ts,
    seed: int | None = None,
    buffered: bool = False,
) -> list[T]:
    """Run ``fn(adapter, *args)`` on ``world_size`` ranks inside this process.

    Each rank runs in its own thread, and ``torch.get_num_threads()`` is lowered until they finish.
    See :class:`Simulation` for the arguments, return value and errors.

    Example:
        >>> simulate(3, lambda adapter, factor: factor * adapter.rank, 10)
        [0, 10, 20]
    """
    return Simulation(world_size, seed=seed, buffered=buffered).run(fn, *args)
