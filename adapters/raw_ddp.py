"""The adapter for plain PyTorch scripts under torchrun, srun, mpirun or ``mp.spawn``.

It also serves frameworks that initialize ``torch.distributed`` themselves, such as Ray Train,
Accelerate and DeepSpeed.
"""

from __future__ import annotations

import os
import weakref
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
from torch import distributed as dist

# These names are public, although they are missing from __all__.
from torch.distributed import (  # type: ignore[attr-defined]
    HashStore,
    PrefixStore,
    Store,
)

from collectives import integration
from collectives.errors import ArgumentError, CollectivesError, ContextError
from collectives.runtime.bind import (
    GroupChoice,
    GroupOrFunction,
    bind_torch,
    check_not_in_dataloader_worker,
    default_group,
    is_lightning_module,
)
from collectives.runtime.device import pick_device
from collectives.runtime.launch import Launch, address_of, find_launch, unfinished_launch
from collectives.runtime.store import connect_store
from collectives.utils.reporting import at_rank
from collectives.utils.settings import check_timeout
from collectives.utils.timeouts import CallTimeoutError, call_with_timeout

if TYPE_CHECKING:
    from types import TracebackType

    from torch.distributed import ProcessGroup

    from collectives import Context, LocalParts

__all__ = ["RawDDPAdapter"]

_HINT = "Call torch.distributed.init_process_group() first, or use `with RawDDPAdapter() as ...:`"


class RawDDPAdapter:
    """Provides the rank, world size, device and process group of a plain PyTorch script.

    If ``torch.distributed`` is already initialized, use the adapter directly::

        exchange = Exchange(Ring, RawDDPAdapter())  # The default group.
        exchange = Exchange(Ring, RawDDPAdapter(group))  # Any other ProcessGroup.

    As a context manager, it initializes the default process group from the environment of torchrun,
    srun or mpirun, and destroys it on a clean exit. An existing group is left untouched::

        with RawDDPAdapter() as adapter:
            exchange = Exchange(Ring, adapter)

    An exception that leaves the block fails the exchanges of the adapter's group on all ranks. It
    fails those of every group if the block created the default one, and none with ``alone=True``.

    Without a launcher or a process group, the world size is 1 and every exchange is a local copy.

    Args:
        group: The process group to exchange over, or a function that returns it at the first
            exchange. Defaults to the default process group.
        device: The device of this rank. Defaults to the device of the process group, or to the
            local accelerator if there is one. For ``"cuda"`` without an index, the context manager
            selects the device of the local rank. CPU tensors can be exchanged with any device.
        backend: The backend for ``init_process_group``. Defaults to gloo on the CPU, and to
            PyTorch's default on an accelerator.
        timeout: The timeout in seconds for the rendezvous and the new process group.
        rank: The global rank, if no launcher provides it, as with ``torch.multiprocessing.spawn``.
        size: The world size, if no launcher provides it.
        alone: If True, run as a single process even if the launcher started several.

    Raises:
        ArgumentError: If an argument is out of range or conflicts with another one.
    """

    def __init__(
        self,
        group: GroupOrFunction | None = None,
        *,
        device: torch.device | str | None = None,
        backend: str | None = None,
        timeout: float = 1800.0,
        rank: int | None = None,
        size: int | None = None,
        alone: bool = False,
    ) -> None:
        check_timeout(timeout)
        self._choice = GroupChoice(group, alone=alone)
        self._device = None if device is None else torch.device(device)
        self._backend, self._timeout = backend, timeout
        self._explicit_launch = _as_launch(rank, size)
        self._owned_group: ProcessGroup | None = None
        self._last_group: weakref.ref[ProcessGroup] | None = None
        self._last_size = 1
        self._pickling_pid: int | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the process group and the rank, which are only valid in this process."""
        return {
            **self.__dict__,
            "_owned_group": None,
            "_explicit_launch": None,
            "_last_group": None,
            "_last_size": 1,
            "_pickling_pid": os.getpid(),
        }

    def __enter__(self) -> RawDDPAdapter:
        """Initialize the default process group unless it exists. All ranks must call this.

        Raises:
            ContextError: If the rendezvous or ``init_process_group`` fails.
        """
        check_not_in_dataloader_worker()
        if default_group() is None and not self._choice.alone:
            launch = self._find_launch()
            if launch is not None:
                self._init_process_group(launch)
                self._owned_group = default_group()
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Wait for all ranks and destroy the process group, if this adapter created it.

        After an exception, report it to the ranks that it concerns instead. The group is then not
        destroyed, because that could block while other ranks are still in a collective.

        Raises:
            PeerLost: If another rank does not reach the end of its ``with`` block.
        """
        group, self._owned_group = self._owned_group, None
        if error is not None and group is not None:
            integration.leave_all_groups(error)  # The end of this block is the end of every group.
        elif error is not None:
            integration.leave_groups(self._borrowed_groups(), error)
        if group is None or error is not None or default_group() is not group:
            return
        reason = "reached the end of its block"
        del group  # This reference would keep the group's threads and sockets alive.
        integration.destroy_default_group(reason, self._timeout)

    def context(self) -> Context:
        """Return the current rank, world size, device and process group.

        Raises:
            ContextError: If the launcher's variables are invalid, or if a multi-process job has no
                usable process group.
        """
        check_not_in_dataloader_worker()
        if default_group() is None and not self._choice.alone:
            if self._last_size > 1:
                raise ContextError(
                    f"RawDDPAdapter: the process group of {self._last_size} ranks was destroyed."
                    f" {_HINT}. To continue as a single process, create a new adapter"
                )
            self._find_launch()  # This validates the launcher's variables.
        launch = self._explicit_launch
        explicit = None if launch is None else (launch.rank, launch.size)
        context = bind_torch(
            self._choice, "script", _HINT, device=self._device, rank_and_size=explicit
        )
        self._last_group = None if context.group is None else weakref.ref(context.group)
        self._last_size = context.size
        return context

    def adopt(self, parts: LocalParts) -> None:
        """Prepare a model with rank-local parts. :func:`~collectives.rank_local` calls this."""
        if is_lightning_module(parts.module):
            raise ContextError(
                f"{parts.operation}: a RawDDPAdapter cannot make Lightning clip and save the parts"
                " of a LightningModule; use LightningAdapter(self), or FabricAdapter(fabric)"
            )
        parts.prepare()

    def _borrowed_groups(self) -> list[ProcessGroup]:
        """Return the group that this adapter stands for, if there is one."""
        if self._choice.alone:
            return []
        group = self._choice.group
        if group is None:
            group = default_group()
        elif callable(group):
            # The function may create the group, which would block until all ranks do the same.
            group = None if self._last_group is None else self._last_group()
        return [] if group is None else [group]

    def _find_launch(self) -> Launch | None:
        if self._explicit_launch is not None:
            return self._explicit_launch
        if self._pickling_pid not in (None, os.getpid()):
            raise ContextError(
                "RawDDPAdapter: expected a default process group, because the adapter was"
                f" pickled in another process. {_HINT}. For a single process, pass alone=True"
            )
        if problem := unfinished_launch(os.environ):
            raise ContextError(
                f"RawDDPAdapter: {problem}. Launch the script with torchrun, or set RANK,"
                " WORLD_SIZE, MASTER_ADDR and MASTER_PORT"
            )
        return find_launch(os.environ)

    def _init_process_group(self, launch: Launch) -> None:
        """Initialize the default group in a helper thread, because its waits ignore Ctrl-C."""
        cpu_only = self._device is None and self._backend in ("gloo", "mpi")
        device = torch.device("cpu") if cpu_only else pick_device(launch.local_rank, self._device)

        def initialize() -> None:
            store = HashStore() if launch.size == 1 else _rendezvous(launch, self._timeout)
            _set_device(device)  # The current device is thread-local.
            dist.init_process_group(
                self._backend or ("gloo" if device.type == "cpu" else None),
                store=store,
                rank=launch.rank,
                world_size=launch.size,
                timeout=timedelta(seconds=self._timeout),
                device_id=None if device.type == "cpu" else device,
            )

        here = at_rank(launch)
        try:
            # The margin lets the rendezvous raise first, since its error names the missing ranks.
            call_with_timeout(initialize, self._timeout + 2)
        except CallTimeoutError:
            host, port = address_of(launch, os.environ)
            raise ContextError(
                f"RawDDPAdapter: expected all ranks to connect at {host}:{port} within"
                f" {self._timeout:g} s {here}. Check the logs of the other ranks, or change"
                " MASTER_PORT if another program is using it"
            ) from None
        except (CollectivesError, RuntimeError, ValueError, AssertionError) as error:
            message = f"RawDDPAdapter: cannot initialize the process group {here}: {error}"
            if "connectFullMesh" in str(error):
                message += (
                    ". To find the cause, run `python -m collectives doctor` in place of the script"
                )
            raise ContextError(message) from error
        _set_device(device)


def _rendezvous(launch: Launch, timeout: float) -> Store:
    """Wait for all ranks, and return a store whose keys are private to this attempt."""

    def attempt() -> Store:
        store = PrefixStore("RawDDPAdapter", connect_store(launch, timeout))
        return integration.rendezvous(store, launch.rank, launch.size, timeout)

    try:
        return attempt()
    except dist.DistNetworkError:
        # This rank may have reached the store of the previous group just before rank 0 closed it.
        return attempt()


def _set_device(device: torch.device) -> None:
    if device.type != "cpu":
        torch.get_device_module(device).set_device(device)


def _as_launch(rank: int | None, size: int | None) -> Launch | None:
    if rank is None and size is None:
        return None
    if rank is None or size is None or not 0 <= rank < size:
        raise ArgumentError(
            f"RawDDPAdapter: expected both rank= and size= with 0 <= rank < size, got {rank=} and"
            f" {size=}. Under a launcher, omit both"
        )
    return Launch("the script", rank, size, rank, 0, one_host=True, job="")
