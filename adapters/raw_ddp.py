"""Where a plain script runs: under torchrun, srun, mpirun, ``mp.spawn``, or over a group it made.

Anything that initialises ``torch.distributed`` by itself (Ray Train, Accelerate, DeepSpeed) is an
existing group for this adapter.
"""

from __future__ import annotations

import os
import sys
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
from torch import distributed as dist
from torch.distributed import (  # type: ignore[attr-defined]  # documented, but not listed
    HashStore,
    PrefixStore,
    Store,
    TCPStore,
)

from collectives.engine.registry import registry
from collectives.engine.rendezvous import Rendezvous
from collectives.errors import ArgumentError, CollectivesError, ContextError
from collectives.runtime.bind import (
    GroupChoice,
    GroupOrFunction,
    bind_torch,
    default_group,
    refuse_data_worker,
)
from collectives.runtime.device import pick_device
from collectives.runtime.launch import Launch, address_of, find_launch, unfinished_launch
from collectives.utils.settings import check_timeout
from collectives.utils.timeouts import CallTimeoutError, call_with_timeout

if TYPE_CHECKING:
    from types import TracebackType

    from torch.distributed import ProcessGroup

    from collectives import Context

_HINT = "call torch.distributed.init_process_group() before, or use `with RawDDPAdapter() as ...:`"

# Groups that were destroyed here. A DistributedDataParallel that outlives its group would be the
# last to hold it, and gloo's destructor would join its threads while Python holds the GIL, which
# can hang for ever (pytorch/pytorch#56297).
_ended: list[ProcessGroup] = []


class RawDDPAdapter:
    """Finds rank, size, device and group of a plain script.

    Directly, where a process group exists or the process runs alone::

        exchange = Exchange(Ring, RawDDPAdapter())

    As a context manager, which joins the job that a launcher started (torchrun, srun, mpirun) and
    leaves it at a clean end; an existing group is used and left alone::

        with RawDDPAdapter() as adapter:
            exchange = Exchange(Ring, adapter)

    In a function that ``torch.multiprocessing.spawn`` runs, give ``rank=`` and ``size=``. A process
    that no launcher started has size 1 and no group: every exchange is a local copy.

    Args:
        group: Exchange over this group, or over the one that this function returns at the first
            exchange; None: the default one.
        device: Where tensors live; None: the device of the group, or the accelerator of this
            process if there is one.
        backend: For the group that is made here; None: gloo for the CPU, torch's default for an
            accelerator.
        timeout: The timeout in seconds of the group made here, its start included.
        rank: The rank of this process, where no launcher says it.
        size: Number of processes, where no launcher says it.
        alone: Exchange with nobody where several processes run, on purpose.

    Raises:
        ArgumentError: An option is out of range, or two contradict each other.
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
        self._given = _as_launch(rank, size)
        self._made: ProcessGroup | None = None
        self._size = 1  # of the group that it found last
        self._pickled_in: int | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Leave behind what belongs to this process: the group made here, and the rank."""
        return {
            **self.__dict__,
            "_made": None,
            "_given": None,
            "_size": 1,
            "_pickled_in": os.getpid(),
        }

    def __enter__(self) -> RawDDPAdapter:
        """Join the job that the launcher started, unless this process has a group already.

        Called by every process of the job.

        Raises:
            ContextError: The group cannot be made: the text says why, and which rank is missing.
        """
        refuse_data_worker("script")
        if default_group() is None and not self._choice.alone:
            launch = self._find_launch()
            if launch is not None:
                self._join(launch)
                self._made = default_group()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Wait for all ranks and destroy the group, if it was made here and the block ended well.

        After an error it stays: peers may be stuck in it, and the process is about to end. They are
        told, so that their exchanges fail at once.

        Raises:
            PeerLost: Another rank did not come to the end of its block.
        """
        made, self._made = self._made, None
        if isinstance(error, SystemExit) and not error.code:
            registry.leave_all("exited")
        elif error is not None:
            registry.leave_all(f"raised {type(error).__name__}: {error}", failed=True)
        if made is None or error is not None or default_group() is not made:
            return
        reason = "reached the end of its block (if it had fewer batches, use even_steps)"
        registry.shut_down(made, reason, self._timeout)
        _ended.append(made)
        dist.destroy_process_group()
        registry.release_destroyed()
        del made
        _let_go()

    def context(self) -> Context:
        """Return where this process stands now.

        Raises:
            ContextError: The launcher's variables are incomplete, or one of the checks of
                ``collectives.runtime.bind`` fails.
        """
        refuse_data_worker("script")
        if default_group() is None and not self._choice.alone:
            if self._size > 1:
                raise ContextError(
                    f"RawDDPAdapter: its group of {self._size} ranks was destroyed, so nothing"
                    f" would be exchanged; {_HINT}, or make a new adapter to work alone"
                )
            self._find_launch()  # raises where the launcher's variables are incomplete
        place = (self._given.rank, self._given.size) if self._given else None
        context = bind_torch(self._choice, "script", _HINT, device=self._device, place=place)
        self._size = context.size
        return context

    def _find_launch(self) -> Launch | None:
        if self._given is not None:
            return self._given
        if self._pickled_in not in (None, os.getpid()):
            raise ContextError(
                "RawDDPAdapter: it was pickled in another process: expected a default process group"
                f" here, got none; {_HINT}, or make a RawDDPAdapter(alone=True)"
            )
        missing = unfinished_launch(os.environ)
        if missing:
            raise ContextError(
                f"RawDDPAdapter: {missing}: expected both RANK and WORLD_SIZE, or neither; start"
                " the script with torchrun, or set both, with MASTER_ADDR and MASTER_PORT"
            )
        return find_launch(os.environ)

    def _join(self, launch: Launch) -> None:
        """Make the default process group, in a thread: some waits of torch are deaf to Ctrl-C."""
        device = self._device
        if device is None:
            on_cpu = self._backend in ("gloo", "mpi")
            device = torch.device("cpu") if on_cpu else pick_device(launch.local_rank)

        def start() -> None:
            store = HashStore() if launch.size == 1 else _meet(launch, self._timeout)
            _use(device)  # in this thread
            # An init_process_group() that failed on one rank has counted there all the same: the
            # ranks would look for each other under different names.
            dist.distributed_c10d._world.group_count = 0
            dist.init_process_group(
                self._backend or ("gloo" if device.type == "cpu" else None),
                store=store,
                rank=launch.rank,
                world_size=launch.size,
                timeout=timedelta(seconds=self._timeout),
                device_id=None if device.type == "cpu" else device,  # torch refuses the CPU
            )

        here = f"(rank {launch.rank} of {launch.size})"
        backend = self._backend or "gloo"
        if ":" not in backend and not dist.is_backend_available(backend):  # "cpu:gloo,cuda:nccl"
            raise ContextError(
                f"RawDDPAdapter: this torch has no backend {self._backend!r} {here}; leave backend="
                " out, or install a torch that has it"
            )
        try:
            call_with_timeout(start, self._timeout + 2)  # a call that knows more says so itself
        except CallTimeoutError:
            host, port = address_of(launch, os.environ)
            raise ContextError(
                f"RawDDPAdapter: expected all ranks to connect at {host}:{port} within"
                f" {self._timeout:g} s {here}; see the output of the others, or choose another"
                " MASTER_PORT if another program has it"
            ) from None
        except (CollectivesError, RuntimeError, ValueError) as error:
            raise ContextError(f"RawDDPAdapter: no process group {here}: {error}") from error
        _use(device)


def _let_go() -> None:
    """Forget groups that nothing else refers to: each has threads and sockets."""
    for position in reversed(range(len(_ended))):
        group = _ended.pop(position)
        if sys.getrefcount(group) > 2:  # this variable's, and the call's
            _ended.append(group)
        del group


def _meet(launch: Launch, seconds: float) -> Store:
    """Return a store for this start alone, once all ranks have come.

    torch's own waits do not say who is missing, and a store that torchrun keeps for all attempts
    would give it the addresses of the attempt before.
    """
    host, port = address_of(launch, os.environ)
    is_host = launch.rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    try:
        store = TCPStore(
            "localhost" if is_host else host,
            port,
            is_master=is_host,
            timeout=timedelta(seconds=seconds),
            wait_for_workers=False,
            multi_tenant=True,  # a server that this process has already is used again
        )
    except RuntimeError as error:
        wanted = "a free port" if is_host else "the store of rank 0"
        raise ContextError(
            f"expected {wanted} at {host}:{port} (MASTER_ADDR, MASTER_PORT), got: {error}; leave"
            " --master-port and MASTER_PORT out or choose another, and see the output of rank 0"
        ) from error
    notes = PrefixStore("RawDDPAdapter", store)
    meeting = Rendezvous(notes, launch.rank, launch.size).run(seconds)
    return PrefixStore(meeting.run, notes)


def _use(device: torch.device) -> None:
    if device.type != "cpu":
        torch.get_device_module(device).set_device(device)


def _as_launch(rank: int | None, size: int | None) -> Launch | None:
    if rank is None and size is None:
        return None
    if rank is None or size is None or not 0 <= rank < size:
        raise ArgumentError(
            f"RawDDPAdapter: expected both rank= and size= with 0 <= rank < size, got {rank=} and"
            f" {size=}; or leave both out under a launcher"
        )
    return Launch("the script", rank, size, rank, 0, one_host=True, job="")
