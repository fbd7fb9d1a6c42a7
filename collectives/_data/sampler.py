"""Builds a ``DistributedSampler`` that gives the same samples to the ranks along a mesh axis."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch.distributed as dist
from torch.utils.data import Dataset, DistributedSampler, Sampler

from .._engine.guards.early_reads import record_read
from .._protocol.plan import Axis, find_axis
from .._utils.call_site import find_call_site
from .._utils.reporting import rank_error
from ..exchange import Exchange
from ..topology._group import Group, group_along
from ..topology.mesh import index_of_axis


class ReplicatedSampler[T](DistributedSampler[T]):
    """A ``DistributedSampler`` that gives the same samples to multiple processes.

    Those processes all pass the same ``rank`` argument. This subclass tells ``gather_samples`` that
    they load the same samples. With a plain ``DistributedSampler``, they might be loading different
    datasets instead.

    Attributes:
        shared_by: The ranks that get the same samples as this one.
    """

    shared_by: tuple[int, ...]


def distributed_sampler[T](
    dataset: Dataset[T] | Sequence[T],
    exchange: Exchange,
    *,
    replicate: Axis | Sequence[Axis] = None,
    shuffle: bool = True,
    seed: int = 0,
    drop_last: bool = False,
) -> DistributedSampler[T]:
    """Return a ``DistributedSampler`` that gives the same samples to the ranks along an axis.

    In tensor, context and domain parallelism, every rank that works on a sample has to load it. The
    remaining mesh axes are data parallel and get different samples. Lightning and Fabric keep this
    sampler and reshuffle it every epoch. In a custom training loop, call its ``set_epoch`` method
    yourself. To avoid padding, or to resume on a different number of ranks, use
    :func:`global_batch_sampler` instead.

    Ranks that share a sample must also apply the same random augmentations. To seed a
    ``DataLoader``'s workers per data-parallel replica, pass it
    ``generator=torch.Generator().manual_seed(sampler.rank)``. Don't use Lightning's
    ``seed_everything(workers=True)``, which seeds them by global rank. With
    :func:`global_batch_sampler`, :class:`SeededDataset` takes care of this.

    Args:
        dataset: A map-style dataset.
        exchange: An Exchange over all ranks in the job, even if the model's Exchange only covers a
            subgroup. The process group must already exist, so in Lightning, call this function in
            ``train_dataloader`` rather than ``__init__``.
        replicate: Required. The mesh axis or axes whose ranks get the **same** samples, such as
            ``"ring"`` on a Ring. With ``()``, every rank gets different samples, as with PyTorch's
            ``DistributedSampler``.
        shuffle: Whether to shuffle the samples.
        seed: The seed for shuffling, which must be the same on all ranks.
        drop_last: Whether to drop the leftover samples if the dataset doesn't divide evenly across
            the data-parallel replicas. By default, some samples are repeated instead.

    Raises:
        ArgumentError: If ``replicate`` is missing, the dataset is a sampler or isn't map-style, or
            ``exchange`` only covers a subgroup.
        TopologyError: If the topology doesn't have the given axis.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Mesh((2, 2), axes=("dp", "cp")), adapter)
        ...     return list(distributed_sampler(range(4), exchange, replicate="cp", shuffle=False))
        >>> simulate(4, program)
        [[0, 2], [0, 2], [1, 3], [1, 3]]
    """
    check_whole_job(exchange, "distributed_sampler")
    if not hasattr(dataset, "__len__"):
        raise rank_error(
            exchange,
            "distributed_sampler",
            f"expected a map-style dataset, got {type(dataset).__name__}",
            "Shard an iterable dataset yourself. Ranks need different samples unless their"
            " coordinates, exchange.topology.coords(exchange.rank), only differ along the"
            " replicate= axes.",
        )
    if is_sampler(dataset):
        raise rank_error(
            exchange,
            "distributed_sampler",
            f"expected a dataset, got {type(dataset).__name__}, whose order would be ignored",
            "Pass a sampler to global_batch_sampler instead, with the batch size summed over all"
            " ranks, and give the result to the DataLoader as batch_sampler=.",
        )
    replicas = find_replicas(exchange, replicate, "distributed_sampler")
    record_read(exchange._endpoint, find_call_site())
    sampler: ReplicatedSampler[T] = ReplicatedSampler(
        dataset,  # type: ignore[arg-type]
        num_replicas=len(replicas.ranks),
        rank=replicas.position,
        shuffle=shuffle,
        seed=seed,
        drop_last=drop_last,
    )
    sampler.shared_by = register_sampler(sampler, exchange, replicas)
    return sampler


def is_sampler(source: object) -> bool:
    """Return whether an object yields indices. A sampler doesn't have to subclass ``Sampler``."""
    is_indexable = hasattr(source, "__getitem__")
    return isinstance(source, Sampler) or (isinstance(source, Iterable) and not is_indexable)


def register_sampler(sampler: object, exchange: Exchange, replicas: Group) -> tuple[int, ...]:
    """Let operations check a sampler, and return the ranks that get this rank's samples."""
    endpoint = exchange._endpoint
    endpoint.communicator.add_sampler(sampler, endpoint.handle)
    replicated = [axis for axis in range(len(replicas.mesh.axes)) if axis not in replicas.axes]
    return replicas.along(replicated).ranks


def check_whole_job(exchange: Exchange, operation: str) -> None:
    """Raise an error if an Exchange only covers some of the job's ranks."""
    context = exchange._adapter.context()
    # With simulate() or alone=True, there's no process group and the Exchange covers the entire
    # job.
    if context.group is not None and context.size < dist.get_world_size():
        # We can't tell whether the remaining ranks are data, tensor or pipeline parallel.
        raise rank_error(
            exchange,
            operation,
            f"expected an Exchange over all {dist.get_world_size()} ranks, got one over"
            f" {exchange.size}, so it's unclear whether the other ranks need the same samples or"
            " different ones",
            "Pass an Exchange whose Mesh covers all ranks, e.g. by giving its adapter"
            " group=lambda: torch.distributed.group.WORLD, and set replicate= to the axes whose"
            " ranks share a sample, or to () if none do.",
        )


def find_replicas(exchange: Exchange, replicate: Axis | Sequence[Axis], operation: str) -> Group:
    """Return this rank's data-parallel group, in which every rank loads different samples.

    Args:
        exchange: An Exchange over a Ring or a Mesh.
        replicate: The axis or axes along which ranks share samples. See ``distributed_sampler``.
        operation: The operation name to use in errors.
    """
    mesh, _ = find_axis(exchange.topology, 0, operation)
    if replicate is None:
        raise rank_error(
            exchange,
            operation,
            "replicate= is required, because it decides which ranks get the same samples",
            "If every rank should get different samples, as in plain DDP, pass replicate=()."
            f" Otherwise, name the axes whose ranks share a sample, out of {mesh.axes}.",
        )
    if isinstance(replicate, str) or not isinstance(replicate, Sequence):
        replicate = [replicate]
    replicated = {index_of_axis(mesh, axis, operation) for axis in replicate}
    other_axes = [axis for axis in range(len(mesh.axes)) if axis not in replicated]
    return group_along(mesh, exchange.rank, other_axes, operation)
