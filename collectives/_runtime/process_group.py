"""Selects an adapter's process group and validates it against ``torch.distributed``.

An Exchange passes every adapter's context to :func:`check_context`. This rejects setups that would
silently give wrong results, e.g. when each launched process runs as an independent job.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

import torch
from torch import distributed as dist
from torch.distributed import ProcessGroup
from torch.distributed.device_mesh import DeviceMesh

from .._utils.duck_typing import is_instance
from .._utils.pickling import pickled_class, pickled_function
from .._utils.reporting import RankAndSize, at_rank, rank_error
from ..errors import ArgumentError, ContextError
from .context import Context, SimulatedContext
from .device_selection import accelerator_kind, with_index
from .launch import (
    INCOMPLETE_LAUNCH_HINT,
    Launch,
    describe_incomplete_launch,
    find_launch,
    local_and_node_rank,
)

type GroupOrFunction = ProcessGroup | Callable[[], ProcessGroup | None]


class _Process:
    """Process-wide state that we still need after the process group is destroyed."""

    has_had_group = False


def default_group() -> ProcessGroup | None:
    """Return the default process group, or None if it is not initialized."""
    return dist.group.WORLD


_pickled_default_group = pickled_function("default_group")(default_group)


@pickled_class("group_choice")
class GroupChoice:
    """The user's choice of process group. Unlike a process group, it can be pickled.

    Args:
        group: A process group, or a function that returns one.
        mesh_axis: A dimension of the framework's ``DeviceMesh``.
        alone: Whether to run as a single process.

    Raises:
        ArgumentError: If more than one argument is given, or ``group`` has the wrong type.
    """

    def __init__(
        self,
        group: GroupOrFunction | None = None,
        *,
        mesh_axis: str | None = None,
        alone: bool = False,
    ) -> None:
        is_given = [group is not None, mesh_axis is not None, alone]
        if sum(is_given) > 1:
            raise ArgumentError(
                f"adapter: expected at most one of group=, mesh_axis= and alone=, got {group=},"
                f" {mesh_axis=} and {alone=}"
            )
        if group is not None and not callable(group) and not _is_group(group):
            raise ArgumentError(
                "adapter: group=: expected a ProcessGroup, or a function that returns one, got"
                f" {type(group).__name__}. For a list of ranks, call"
                " torch.distributed.new_group(ranks) with the same list on every rank. For a"
                " DeviceMesh, use mesh.get_group(name)."
            )
        self.group = group
        self.mesh_axis = mesh_axis
        self.alone = alone

    def __deepcopy__(self, memo: dict[int, object]) -> GroupChoice:
        """Return ``self``, because the choice is immutable."""
        return self

    def __getstate__(self) -> dict[str, object]:
        """Replace the process group, which cannot be pickled, with a function."""
        if self.group is None or callable(self.group):
            return self.__dict__
        if self.group is default_group():
            return dict(self.__dict__, group=_pickled_default_group)
        return dict(self.__dict__, group=_raise_group_not_pickled)

    def find(self, strategy: object) -> ProcessGroup | None:
        """Return the chosen process group, or None for the default group.

        Args:
            strategy: The strategy of the Trainer or Fabric, if there is one.

        Raises:
            ContextError: If ``group`` is a function that doesn't return a process group, or
                ``mesh_axis`` is missing or unknown.
        """
        if default_group() is None:
            return None  # No other group can exist without the default group.
        if self.group is None:
            return _mesh_group(strategy, self.mesh_axis)
        group: GroupOrFunction | None = self.group
        if callable(group):
            # Check first, since the user's function may create a group, which needs all ranks.
            check_not_in_dataloader_worker()
            group = group()
        if not _is_group(group):
            raise ContextError(
                f"group=: expected the function to return a ProcessGroup, got {group!r}. Create the"
                " group before the first exchange, for example in setup()."
            )
        return group


@pickled_function("lost_group")
def _raise_group_not_pickled() -> None:
    raise ContextError(
        "group=: the adapter was pickled, but process groups cannot be pickled. Instead of the"
        " group, pass a function that returns it, such as a method on your module."
    )


def group_of_device_mesh(mesh: DeviceMesh) -> ProcessGroup:
    """Return an existing process group that contains ``mesh``'s ranks in row-major order.

    Raises:
        ContextError: If this rank isn't in the mesh, or no group matches.
    """
    ranks = mesh.mesh.flatten().tolist()
    if dist.get_rank() not in ranks:
        raise rank_error(
            _global_rank(),
            "from_device_mesh",
            "this process is not in the mesh",
            f"Create the Exchange only on ranks {ranks}.",
            kind=ContextError,
        )
    for group in (*mesh.get_all_groups(), default_group()):
        if group is not None and dist.get_process_group_ranks(group) == ranks:
            return group
    raise rank_error(
        _global_rank(),
        "from_device_mesh",
        f"none of the mesh's process groups has ranks {ranks} in this order",
        "Pass a one-dimensional slice of a mesh from init_device_mesh(), or pass the entire mesh"
        " and select a dimension with axis= in each operation. Either way, an operation will only"
        " cover the ranks along that dimension.",
        kind=ContextError,
    )


def find_context(
    choice: GroupChoice,
    *,
    source: str,
    hint: str,
    device: torch.device | None = None,
    rank_and_size: tuple[int, int] | None = None,
) -> Context:
    """Build this process's context from ``torch.distributed`` and the launcher.

    If there's no launcher or process group, you get a single-process context. This function doesn't
    communicate with other ranks.

    Args:
        choice: The process group that the user asked for.
        source: The framework's name, for error messages, e.g. ``"Trainer"``.
        hint: The fix to suggest in error messages.
        device: The device that exchanged tensors are on. Defaults to the process group's device.
        rank_and_size: The global rank and world size reported by the framework, if available.
            They're checked against the default process group.

    Raises:
        ContextError: If the framework, the launcher and ``torch.distributed`` are inconsistent, or
            if this process cannot use the chosen group.
    """
    if choice.alone:
        rank_and_size = (0, 1)
    elif rank_and_size is None:
        rank_and_size = _global_rank()
    rank, size = rank_and_size
    local_rank, node_rank = local_and_node_rank(rank, size)
    reported = Context(
        rank=rank,
        size=size,
        local_rank=local_rank,
        node_rank=node_rank,
        device=torch.device("cpu"),  # A placeholder until we've found the group, below.
        group=None,
        source=source,
    )
    context = complete_context(reported, choice, hint=hint)
    device = _resolve_device(device, context.group)
    return replace(context, device=device)


def _default_device(group: ProcessGroup | None) -> torch.device:
    """Return the accelerator, without an index, if there is one and the group can use it.

    With ``"cpu:gloo,cuda:nccl"``, an Exchange therefore treats the current GPU as this rank's
    device, even if it only sends CPU tensors. On torch 2.14, NCCL then raises ``ncclInvalidUsage``
    unless each rank has selected a different GPU. ``collectives.functional`` isn't affected.
    """
    kind = accelerator_kind()
    if group is not None:
        is_cpu_only = dist.get_backend(group) in ("gloo", "cpu:gloo", "mpi")
        if is_cpu_only or kind == "mps":  # torch.distributed has no backend for MPS.
            return torch.device("cpu")
    return torch.device(kind or "cpu")


def _resolve_device(device: torch.device | None, group: ProcessGroup | None) -> torch.device:
    """Fill in a missing device type or index from the process group."""
    if device is None:
        device = _default_device(group)
    bound = None if group is None else group.bound_device_id
    if bound is not None and device == torch.device(bound.type):
        return bound
    return with_index(device)


def complete_context(
    reported: Context, choice: GroupChoice, *, hint: str, strategy: object = None
) -> Context:
    """Validate what a framework reports about this process, and fill in the process group.

    Args:
        reported: The global rank, world size, local rank, node rank and device according to the
            framework, with ``group=None``. The device must have been through ``with_index``.
        choice: The process group that the user asked for.
        hint: The fix to suggest in error messages.
        strategy: An object whose optional ``device_mesh`` attribute is the ``DeviceMesh`` that
            ``choice.mesh_axis`` refers to.

    Returns:
        A context with the chosen group. Its rank and size are relative to that group.

    Raises:
        ContextError: If the framework, the launcher and ``torch.distributed`` are inconsistent, or
            if this process cannot use the chosen group.
    """
    if multiprocessing.get_start_method(allow_none=True) != "fork":
        check_not_in_dataloader_worker()  # Only forked workers inherit their parent's ranks.
    if choice.alone:
        context = replace(reported, alone=True)
    elif (group := choice.find(strategy)) is None:
        context = replace(reported, group=default_group())
    else:
        _check_member(group, reported)
        context = replace(reported, rank=group.rank(), size=group.size(), group=group)
    check_context(context, hint)
    return context


def check_context(context: Context, hint: str) -> None:
    """Raise a ContextError unless a context agrees with ``torch.distributed`` and the launcher."""
    if isinstance(context, SimulatedContext):
        return
    group = context.group or default_group()
    if context.alone and context.group is None:
        if context.size > 1:
            raise rank_error(
                context,
                "alone=True",
                f"expected a single-process {context.source}, got {context.size} processes",
                "To keep the Exchange within this process, use RawDDPAdapter(alone=True). Remove"
                " alone=True only if it should span all ranks.",
                kind=ContextError,
            )
    elif group is None:
        _check_single_process(context, hint)
    else:
        _Process.has_had_group = True
        _check_member(group, context)
        _check_matches_group(group, context, hint)


def check_not_in_dataloader_worker() -> None:
    """Raise a ContextError if this is a DataLoader worker process.

    A forked worker would use its parent's sockets, and a spawned one would exchange with itself.
    """
    worker = torch.utils.data.get_worker_info()
    if worker is not None:
        raise ContextError(
            f"cannot run an exchange in a DataLoader worker (worker {worker.id} of"
            f" {worker.num_workers}). Move the exchange to the training process, or use"
            " num_workers=0. To shard a stream, read the rank and world size in the training"
            " process and pass them to the dataset."
        )


def _check_single_process(reported: Context, hint: str) -> None:
    """Raise an error if this process is part of a multi-process job but has no process group."""
    if reported.size > 1:
        raise ContextError(
            f"no process group: the {reported.source} runs {reported.size} processes, but"
            f" torch.distributed is not initialized {at_rank(reported)}. {hint}"
        )
    if _Process.has_had_group:  # The distributed job is over, and we're continuing on our own.
        return
    launch = find_launch()
    reason = describe_incomplete_launch(allow_lightning=True)
    where: Launch | Context = reported
    if launch is not None and launch.size > 1:
        reason = f"{launch.launcher} started {launch.size} processes"
        where = launch
    else:
        hint = f"{INCOMPLETE_LAUNCH_HINT} {hint}"
    if reason:
        raise ContextError(
            f"no process group: {reason}. The {reported.source} would run each process as an"
            f" independent job {at_rank(where)}. {hint} For independent jobs, give them a separate"
            " adapter with alone=True, or unset the launcher's variables."
        )


def _check_matches_group(group: ProcessGroup, reported: Context, hint: str) -> None:
    """Raise an error unless the framework's rank and size match ``group``'s."""
    rank = group.rank()
    size = group.size()
    if reported.rank != rank or reported.size != size:
        raise ContextError(
            f"the {reported.source} and torch.distributed disagree: the {reported.source} reports"
            f" rank {reported.rank} of {reported.size}, but torch.distributed reports rank {rank}"
            f" of {size}. {hint}"
        )


def _check_member(group: ProcessGroup, reported: Context) -> None:
    """Raise an error unless ``group`` still exists and contains this process."""
    if not isinstance(group, dist.ProcessGroup):  # new_group() returns a sentinel to non-members.
        raise rank_error(
            reported,
            "group=",
            "this process is not a member of the given group",
            "If every rank should be in a group, give each rank the group that contains it."
            " Otherwise, use the Exchange only on ranks that belong to the group.",
            kind=ContextError,
        )
    try:
        dist.get_backend(group)
    except ValueError:
        raise rank_error(
            reported,
            "group=",
            "the given group has been destroyed",
            "Create a new group with the same ranks, and a new adapter.",
            kind=ContextError,
        ) from None


def _global_rank() -> RankAndSize:
    """Return this process's rank and the world size in the default process group, if any."""
    world = default_group()
    if world is None:
        return RankAndSize(rank=0, size=1)
    return RankAndSize(rank=world.rank(), size=world.size())


def _is_group(candidate: object) -> bool:
    """Return whether ``candidate`` is a process group or the ``NON_GROUP_MEMBER`` sentinel."""
    is_sentinel = candidate == dist.GroupMember.NON_GROUP_MEMBER
    return is_sentinel or isinstance(candidate, dist.ProcessGroup)


def _is_only_data_parallel(strategy: Any) -> bool:
    """Return whether a strategy that has no device mesh gives each rank a different batch."""
    # FSDP and DeepSpeed have options that add tensor parallelism without Lightning knowing.
    if not is_instance(strategy, "DDPStrategy") or is_instance(strategy, "DeepSpeedStrategy"):
        return False
    sampling = strategy.distributed_sampler_kwargs or {}  # A subclass may have fewer replicas.
    return sampling.get("num_replicas") == dist.get_world_size()


def _mesh_group(strategy: object, axis: str | None) -> ProcessGroup | None:
    """Return the group for one dimension of the strategy's mesh, or None for the default group."""
    kind = "no Trainer or Fabric" if strategy is None else type(strategy).__name__
    mesh = cast("DeviceMesh | None", getattr(strategy, "device_mesh", None))
    if mesh is None:
        if axis is None or (axis == "data_parallel" and _is_only_data_parallel(strategy)):
            return None
        raise ContextError(
            f"mesh_axis={axis!r}: expected a strategy with a device mesh, got {kind}. Instead of"
            " mesh_axis=, pass the process group for that axis as group=. With neither, the"
            " Exchange spans all ranks."
        )
    names = list(mesh.mesh_dim_names or ())
    if axis in names:
        return mesh.get_group(axis)
    if axis is not None:
        raise ContextError(
            f"mesh_axis={axis!r}: expected one of {names}, the dimensions of {kind}'s device mesh"
        )

    # The default group is only correct if each rank has a different batch.
    sizes = dict(zip(names, mesh.shape, strict=False))
    has_tensor_parallelism = sizes.get("tensor_parallel", 1) != 1
    split_dimensions = sum(size > 1 for size in mesh.shape)
    if not has_tensor_parallelism and split_dimensions <= 1:
        return None
    hint = ""
    if sizes.get("data_parallel") == 1:  # This is ModelParallelStrategy's default on one node.
        hint = (
            f" If your model isn't tensor parallel, pass data_parallel_size={mesh.size()} and"
            " tensor_parallel_size=1 to the strategy, and ignore the rest of this message."
        )
    raise ContextError(
        f"mesh_axis is required because some ranks in {kind}'s device mesh {sizes} may have the"
        f" same batch {at_rank(_global_rank())}: expected one of {names}.{hint} Pass"
        " mesh_axis='data_parallel' to the adapter to exchange between ranks with different"
        " batches, or group=lambda: torch.distributed.group.WORLD to exchange across all ranks,"
        " including those with the same batch."
    )
