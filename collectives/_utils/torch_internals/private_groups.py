"""Creates process groups that the user never sees, and shuts them down with their parent.

Our messages need their own NCCL communicator, or they could interleave with DDP's all-reduces in a
different order on each rank. No public function can create one without affecting the user's job.
``new_group`` needs every rank, or else it changes the names of later groups. ``split_group`` needs
every rank in the parent, and only works with some backends. So we call ``new_group``'s private
helper and then edit c10d's global tables. This is the only file that does that.

We could delete it if PyTorch could create an unregistered group from a store and a list of ranks,
accepted that group in ``P2POp``, and had a hook that runs when a group is destroyed or aborted.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from ..torch_version import explain_missing_names, require
from . import backend_options_of


def user_and_private_groups() -> Collection[Any]:
    """Like ``process_groups``, but include groups created by :func:`new_private_group`."""
    return dist.distributed_c10d._world.pg_group_ranks


@explain_missing_names()
def new_private_group(
    parent: dist.ProcessGroup,
    backend: str,
    store: Any,
    name: str,
    timeout: timedelta,
    ranks: Sequence[int] = (),
    device: torch.device | None = None,
) -> dist.ProcessGroup:
    """Create a second group from the ranks in ``parent``, without involving any other rank.

    ``new_group`` can't do this. Even with ``use_local_synchronization``, it changes the counters
    that PyTorch uses to name new groups, so later groups would get different names on different
    ranks.

    The new group is shut down when ``parent`` is destroyed, or when another private group is
    created for all of ``parent``'s ranks. NCCL requires every rank to take part in a shutdown, and
    every rank reaches both of these points. If ``parent`` is removed by ``_abort_process_group``,
    the new group is aborted instead.

    Args:
        parent: The user's group.
        backend: The name of a backend, such as ``"nccl"``.
        store: A store that only the new group's ranks use.
        name: A unique name for the group. It must be the same on all of the group's ranks.
        timeout: The new group's timeout.
        ranks: A subset of ``parent``'s ranks to include. Only allowed if ``parent`` already has a
            private group with all of its ranks.
        device: This rank's accelerator. Without it, torch 2.16 guesses the device from the rank.
    """
    c10d: Any = dist.distributed_c10d
    require(c10d, "_abort_process_group")  # _GroupOwner recognizes this function by its name.
    tables = c10d._world
    if not ranks:
        ranks = range(parent.size())
        # This frees any previous _GroupOwner, which shuts down the private groups that it owns.
        tables.pg_group_ranks[parent] = _GroupOwner(tables.pg_group_ranks[parent])
    # After shrink_group, get_process_group_ranks would return the default group's old ranks.
    members = [dist.get_global_rank(parent, rank) for rank in ranks]

    with _default_group_unbound():
        group: dist.ProcessGroup = c10d._new_process_group_helper(
            len(ranks),
            ranks.index(parent.rank()),
            members,
            backend,
            store,
            name,
            backend_options=device and _inherit_options(parent, device, name, timeout),
            timeout=timeout,
            device_id=device,
            group_desc="torch-collectives",
        )[0]

    _unregister_group(group)
    # P2POp uses this table to look up its peer.
    tables.pg_group_ranks[group] = {member: position for position, member in enumerate(members)}
    tables.pg_group_ranks[parent].groups.append(group)
    return group


def _inherit_options(
    parent: dist.ProcessGroup, device: torch.device, name: str, timeout: timedelta
) -> object:
    """Return backend options with ``parent``'s stream priority and NCCL config, if it has them."""
    inherited = backend_options_of(parent, device)
    if not hasattr(inherited, "config"):
        return None
    # Create new options instead of copying the parent's, which also contain fields that identify
    # the parent and the group it was split from.
    options = type(inherited)()
    options.is_high_priority_stream = inherited.is_high_priority_stream
    options.config = inherited.config
    if getattr(options.config, "comm_name", None):
        options.config.comm_name = name
    options._timeout = timeout  # PyTorch warns if this differs from the new group's timeout.
    return options


@contextmanager
def errors_of_private_group() -> Iterator[None]:
    """Raise the backend's original error when an operation on a private group fails.

    PyTorch tries to log the failure, but its logger can't find the group and raises a
    ``ValueError`` that hides the real error.
    """
    try:
        yield
    except ValueError as error:
        if isinstance(error.__context__, RuntimeError):
            raise error.__context__ from None
        raise


@contextmanager
def _default_group_unbound() -> Iterator[None]:
    """Temporarily clear the device that the default group is bound to.

    Otherwise, PyTorch would create the new group by splitting the default group, which involves
    every rank.
    """
    group: Any = dist.group.WORLD
    device = group.bound_device_id
    group.bound_device_id = None
    try:
        yield
    finally:
        if device is not None:  # Another thread may have unbound the device and since restored it.
            group.bound_device_id = device


def _unregister_group(group: dist.ProcessGroup) -> None:
    """Remove a newly created group from PyTorch's global tables.

    In torch 2.13 and earlier, the names of later groups depend on the size of these tables.
    """
    c10d: Any = dist.distributed_c10d
    tables = c10d._world
    del tables.pg_map[group]
    del tables.pg_backend_config[group]
    del tables.tags_to_pg[tables.pg_to_tag.pop(group)]
    tables.tags_to_pg[""].remove(group)
    c10d._unregister_process_group(tables.pg_names.pop(group))


class _GroupOwner(dict[int, int]):
    """Owns a parent group's private groups, and replaces its entry in PyTorch's rank table.

    The contents are the same as the original entry's. ``destroy_process_group`` and
    ``_abort_process_group`` don't have hooks, but they both delete this entry, so we can clean up
    in ``__del__``.

    This means that ``_abort_process_group`` aborts our groups after the user's. NCCL makes that
    first abort wait for our kernels, so it hangs if an exchange is waiting for a dead rank.
    ``group.abort()`` doesn't delete the entry, and we couldn't detect it without patching PyTorch.
    """

    def __init__(self, positions: Mapping[int, int]) -> None:
        super().__init__(positions)
        self.groups: list[dist.ProcessGroup] = []

    def __del__(self, is_exiting: Callable[[], bool] = sys.is_finalizing) -> None:
        # Skip the shutdown at exit, like PyTorch does, because it could hang waiting for a dead
        # rank. is_exiting is a default argument because this module's globals may be gone by then.
        if is_exiting():
            return
        c10d: Any = dist.distributed_c10d
        # The only way to tell if the parent was aborted is to check which function deleted this
        # entry.
        is_aborted = sys._getframe(1).f_code.co_name == "_abort_process_group"
        # The ranks created these groups together, so closing them in creation order can't deadlock.
        for group in self.groups:
            c10d._world.pg_group_ranks.pop(group, None)
            if is_aborted:
                group.abort()
            else:
                group.shutdown()
            if hasattr(c10d, "_remove_flight_recorder_hook"):  # E.g. in torch 2.16.
                c10d._remove_flight_recorder_hook(group)
