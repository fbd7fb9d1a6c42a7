"""Keeps an Exchange for each process group and device, for callers that have only a group."""

from __future__ import annotations

from functools import partial
from typing import cast

import torch
from torch import Tensor
from torch import distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from .errors import ContextError
from .exchange import Exchange
from .protocol.diagnosis import FUNCTIONAL
from .runtime.bind import GroupAdapter
from .runtime.context import simulated_rank
from .topology import Ring
from .utils.reporting import rank_error
from .utils.torch_internals import assume_constant_result, process_groups

GroupOrMesh = dist.ProcessGroup | DeviceMesh | None


def find_exchange(group: GroupOrMesh, *tensors: Tensor, periodic: bool = True) -> Exchange[Ring]:
    """Return the Exchange without a token chain that sends these tensors within a group."""
    device = "cpu"
    for x in cast("tuple[object, ...]", tensors):
        if not isinstance(x, Tensor):
            problem = f"expected a tensor, got {type(x).__name__}"
            remedy = "to send pytrees and Python values, use an Exchange"
            raise rank_error(find_exchange(group), FUNCTIONAL, problem, remedy)
        if not x.is_cpu:
            device = str(x.device)
    if isinstance(group, DeviceMesh):
        group = group.get_group()
    name = None
    if isinstance(group, dist.ProcessGroup):
        name = group.group_name
    elif group is not None:
        raise ContextError(
            f"{FUNCTIONAL}: expected a ProcessGroup or a DeviceMesh that contains this process, got"
            f" {group!r:.80}; call the function only on the ranks of the group"
        )
    key = _find_key(name, device, periodic, simulated_rank.key)
    return getattr(_Exchanges, key)  # type: ignore[no-any-return]


class _Exchanges:
    """Has an attribute for each Exchange. Dynamo would not see a key that is added in tracing."""


@assume_constant_result
def _find_key(group_name: str | None, device: str, periodic: bool, rank_key: str) -> str:  # noqa: FBT001
    """Create an Exchange if there is none yet, outside of any graph, and return its attribute."""
    key = f"ring_{group_name}_{device.replace(':', '')}_{periodic}_{rank_key}"
    if hasattr(_Exchanges, key):
        return key
    for old_key, old in list(vars(_Exchanges).items()):
        bound = old.endpoint.bound if isinstance(old, Exchange) else None
        if bound is not None and not bound.connection.usable():
            delattr(_Exchanges, old_key)
    adapter = simulated_rank.adapter
    if adapter is None:
        # Looking the group up by its name keeps no destroyed group alive.
        find_group = None if group_name is None else partial(_find_group_by_name, group_name)
        adapter = GroupAdapter(find_group, torch.device(device))
    ring = Exchange(partial(Ring, periodic=periodic), adapter, name=FUNCTIONAL)
    ring.endpoint.is_chained = False
    setattr(_Exchanges, key, ring)
    return key


def _find_group_by_name(name: str) -> dist.ProcessGroup:
    for group in process_groups():
        if group.group_name == name:
            return group
    raise ContextError(f"{FUNCTIONAL}: the given group has been destroyed; create a new one")
