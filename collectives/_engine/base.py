"""Defines Exchange's base class, which gives operations the ranks, topology and endpoint."""

from __future__ import annotations

import operator
from typing import Generic, TypeVar

import torch
from torch.utils.data import get_worker_info

from .._runtime.context import Context
from ..topology import Topology
from . import guards
from .communicator import Communicator
from .endpoint import Endpoint

TopologyT_co = TypeVar("TopologyT_co", bound=Topology, default=Topology, covariant=True)


class ExchangeBase(Generic[TopologyT_co]):
    """The core of an Exchange. Operations are defined separately, as functions that take one."""

    _endpoint: Endpoint

    check_samples = True
    """Whether to check that ranks that split a sample load the same samples.

    Halo operations, ``ring_attention``, ``scan_states`` and ``parallel.from_local`` raise an error
    if a data loader's sampler may give these ranks different samples. Set this to ``False`` if
    the call doesn't use the loader's samples, e.g. because the loader only counts steps. If each
    rank has its own dataset of tiles, pass ``use_distributed_sampler=False`` instead. ``False``
    also turns off the checks for a resumed stream in ``even_steps``, and those for a hidden or
    rank-dependent order in ``global_batch_sampler``.
    """

    @property
    def rank(self) -> int:
        """The rank of this process within the topology."""
        rank = self._read_ranks().rank
        return operator.index(rank)  # Keep Dynamo from making the rank symbolic.

    @property
    def size(self) -> int:
        """The number of ranks in the topology. ``size`` and ``world_size`` are the same."""
        size = self._read_ranks().size
        return operator.index(size)  # Keep Dynamo from making the size symbolic.

    world_size = size  # The name that torch.distributed and Lightning use.

    @property
    def device(self) -> torch.device:
        """This rank's device. Tensors you exchange must be on this device or on the CPU."""
        return self._endpoint.communicator.device

    @property
    def topology(self) -> TopologyT_co:
        """The topology, instantiated for the current world size."""
        self._read_ranks()
        return self._endpoint.topology  # type: ignore[return-value]  # Binding has set the topology.

    def _read_ranks(self) -> Communicator | Context:
        """Return an object that has the rank and size."""
        if torch.compiler.is_dynamo_compiling():
            return self._endpoint.communicator
        if get_worker_info() is not None:  # DataLoader workers can't bind to the process group.
            return self._endpoint.find_ranks()
        communicator = self._endpoint.communicator
        guards.after_reading_ranks(self._endpoint, communicator)
        return communicator
