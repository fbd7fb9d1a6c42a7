"""Data loading and consistency checks for ranks that split each sample between them."""

from __future__ import annotations

import inspect
import math
import random
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import Dataset, DistributedSampler

from ..engine.plan import find_axis, find_group
from ..errors import ExchangeMismatch
from ..operations.metadata import Subject, gather_sizes
from ..topology.group import group_along
from ..training.sampling import ReplicatedSampler
from ..utils.reporting import rank_error
from ..utils.values import format_arguments

if TYPE_CHECKING:
    from torch import Tensor, nn

    from ..engine.plan import Axis
    from ..errors import CollectivesError
    from ..exchange import Exchange
    from ..topology.group import Group

T = TypeVar("T")

_SAMPLED_WEIGHTS, _SAMPLED_VALUES = 8, 256

_SUBGROUP_REMEDY = (
    "give distributed_sampler an Exchange over all ranks, such as Exchange.from_device_mesh(mesh)"
    " for the whole mesh, and name in replicate= the axes whose ranks share a sample; or use"
    " torch's DistributedSampler(dataset, num_replicas, rank) with the data-parallel size and rank"
)


def distributed_sampler(
    dataset: Dataset[T] | Sequence[T],
    exchange: Exchange,
    *,
    replicate: Axis | Sequence[Axis] = None,
    shuffle: bool = True,
    seed: int = 0,
    drop_last: bool = False,
) -> DistributedSampler[T]:
    """Return a ``DistributedSampler`` that gives the same samples to the ranks along an axis.

    In context and domain parallelism, the ranks that split a sample must all load it. The
    remaining mesh axes are data parallel and get different samples. Lightning and Fabric keep this
    sampler and reshuffle it every epoch; in a plain loop, call its ``set_epoch`` method.

    These ranks must also draw the same random augmentations. To seed the workers of a
    ``DataLoader`` by replica, pass it ``generator=torch.Generator().manual_seed(sampler.rank)``. Do
    not use Lightning's ``seed_everything(workers=True)``, which seeds them by global rank.

    Args:
        dataset: A map-style dataset.
        exchange: An Exchange over all ranks of the job, even if the model uses one over a subgroup.
            Its process group must exist, so in Lightning call this function in
            ``train_dataloader``, not in ``__init__``.
        replicate: The mesh axis or axes along which samples are replicated. It may be omitted if
            the topology has only one axis.
        shuffle: Whether to shuffle the samples.
        seed: The seed for shuffling, which must be the same on all ranks.
        drop_last: If the samples do not divide evenly among the data-parallel replicas, drop the
            remainder. By default, some samples are repeated instead.

    Raises:
        ArgumentError: The dataset is not map-style, or ``exchange`` spans only a subgroup.
        TopologyError: The topology has no such axis.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Mesh((2, 2), axes=("dp", "cp")), adapter)
        ...     return list(distributed_sampler(range(4), exchange, replicate="cp", shuffle=False))
        >>> simulate(4, program)
        [[0, 2], [0, 2], [1, 3], [1, 3]]
    """
    if _spans_subgroup(exchange):
        # The other ranks may be data-parallel replicas, but also tensor or pipeline parallel.
        raise rank_error(
            exchange,
            "distributed_sampler",
            f"expected an Exchange over all {dist.get_world_size()} ranks, got one over"
            f" {exchange.size}, which does not tell whether the others need the same samples or"
            " different ones",
            _SUBGROUP_REMEDY,
        )
    if not hasattr(dataset, "__len__"):
        raise rank_error(
            exchange,
            "distributed_sampler",
            f"expected a map-style dataset, got {type(dataset).__name__}",
            "shard an iterable dataset by the data-parallel coordinate in"
            " exchange.topology.coords(exchange.rank)",
        )
    replicas = find_replicas(exchange, replicate, "distributed_sampler")
    return ReplicatedSampler(
        dataset,  # type: ignore[arg-type]
        num_replicas=len(replicas.ranks),
        rank=replicas.position,
        shuffle=shuffle,
        seed=seed,
        drop_last=drop_last,
    )


def find_replicas(exchange: Exchange, replicate: Axis | Sequence[Axis], operation: str) -> Group:
    """Return this rank's counterpart in each data-parallel replica, which has other samples."""
    mesh, _ = find_axis(exchange.topology, 0, operation)
    replicated = {mesh.axis_index(axis, operation) for axis in _as_axes(replicate)}
    other_axes = [axis for axis in range(len(mesh.axes)) if axis not in replicated]
    return group_along(mesh, exchange.rank, other_axes, operation)


def _spans_subgroup(exchange: Exchange) -> bool:
    """Return whether the job has other ranks. A simulation or ``alone=True`` is a job by itself."""
    context = exchange._adapter.context()
    return context.group is not None and context.size < dist.get_world_size()


def is_replicated(
    tensors: Sequence[Tensor],
    exchange: Exchange,
    axes: Axis | Sequence[Axis],
    operation: str,
    options: str = "",
) -> bool:
    """Return whether all ranks along ``axes`` hold bitwise identical tensors.

    Every rank must call this function. Checksums are computed on the host, so each tensor on an
    accelerator costs one device-to-host synchronization. Ranks that differ in ``operation`` or
    ``options`` raise ``ExchangeMismatch``.
    """
    checksum = zlib.crc32(repr([(x.shape, x.dtype) for x in tensors]).encode())
    for tensor in tensors:
        flat = tensor.detach().cpu().flatten().clone(memory_format=torch.contiguous_format)
        checksum = zlib.crc32(flat.view(torch.uint8).numpy().data, checksum)
    group = group_along(exchange.topology, exchange.rank, _as_axes(axes), operation)
    checksums = gather_sizes(exchange, group, Subject(operation, options), [checksum])
    return all(other == [checksum] for other in checksums)


def check_same_sample(
    tensors: Sequence[Tensor],
    exchange: Exchange,
    axes: Axis | Sequence[Axis],
    operation: str,
    options: str = "",
) -> None:
    """Raise ``ExchangeMismatch`` on all ranks along ``axes`` unless they hold the same batch."""
    if is_replicated(tensors, exchange, axes, operation, options):
        return
    if axes is None:
        axes = find_group(exchange.topology, exchange.rank, None, operation).axis_name
    sampler = f"pass sampler=distributed_sampler(dataset, exchange, replicate={axes!r})"
    if _spans_subgroup(exchange):
        sampler = f"{_SUBGROUP_REMEDY}. Pass that sampler"
    raise rank_error(
        exchange,
        operation,
        "the ranks that split a sample hold different samples",
        "with a Trainer of transformers or TRL, create the Exchange with"
        f" HFTrainerAdapter(trainer, replicate={axes!r}). Otherwise, {sampler} to every DataLoader."
        " For random augmentations in its workers, also pass"
        " generator=torch.Generator().manual_seed(sampler.rank), and remove workers=True from"
        " Lightning's seed_everything(), which seeds the workers of each rank differently."
        " Without workers, seed torch, NumPy and random identically on these ranks",
        kind=ExchangeMismatch,
    )


def sample_weights(model: nn.Module) -> Tensor:
    """Return a few values that diverge between the ranks if their gradients are not averaged.

    They come from several layers, because a layer whose input is not sharded does not diverge.
    """
    # FSDP's shards, which are DTensors or flat, differ between ranks by design.
    weights = [p for p in model.parameters() if type(p) is torch.nn.Parameter and p.dim() > 1]
    candidates = [p for p in weights if p.requires_grad] or weights
    chosen = candidates[:: len(candidates) // _SAMPLED_WEIGHTS + 1]
    # An odd step does not keep hitting the same column.
    samples = [p.detach().flatten()[:: p.numel() // _SAMPLED_VALUES | 1].real for p in chosen]
    return torch.cat([x.to(samples[0].device, torch.float32) for x in samples] or [torch.empty(0)])


def different_weights(exchange: Exchange, operation: str) -> CollectivesError:
    """Return the error for ranks that disagree on the result of :func:`sample_weights`."""
    return rank_error(
        exchange,
        operation,
        "the ranks that split a sample have different weights",
        "initialize them identically, and average the gradients over all ranks with DDP or FSDP2",
        kind=ExchangeMismatch,
    )


def own_method(module: nn.Module, name: str) -> Callable[..., Any]:
    """Return a method in a form that can be pickled after another one has taken its place."""
    method: Callable[..., Any] = getattr(module, name)
    return partial(method.__func__, method.__self__) if inspect.ismethod(method) else method


def share_random_state(
    exchange: Exchange, axes: Axis | Sequence[Axis], device: torch.device
) -> None:
    """Copy the global random states of torch, NumPy and Python from the first rank along ``axes``.

    Ranks that split a sample must draw the same numbers, as for stochastic depth or a random crop.
    """
    accelerator = None if device.type == "cpu" else torch.get_device_module(device)
    version, words, gauss = random.getstate()
    name, keys, *scalars = np.random.get_state()
    states = {
        "torch": torch.get_rng_state(),
        "random": torch.from_numpy(np.array([*words, np.nan if gauss is None else gauss])),
        "numpy": torch.from_numpy(np.concatenate([keys, scalars], dtype=np.float64)),
    }
    if accelerator:
        states["device"] = accelerator.get_rng_state(device)
    with torch.no_grad():
        for axis in _as_axes(axes):
            states = exchange.broadcast(states, 0, axis=axis, shapes="same")
    # Received tensors can be views of one buffer, whose offset set_rng_state would ignore.
    torch.set_rng_state(states["torch"].clone())
    if accelerator:
        accelerator.set_rng_state(states["device"].clone(), device)
    *numbers, gauss = states["random"].tolist()
    random.setstate((version, tuple(map(int, numbers)), None if math.isnan(gauss) else gauss))
    *numbers, position, has_gauss, gauss = states["numpy"].tolist()
    np.random.set_state((name, np.array(numbers, np.uint32), int(position), int(has_gauss), gauss))


def check_fsdp_mesh(
    model: nn.Module, exchange: Exchange, axes: Axis | Sequence[Axis], operation: str
) -> None:
    """Refuse parameters whose device mesh, and so their gradient reduction, omits an axis."""
    sharded = [p for p in model.parameters() if hasattr(p, "device_mesh")]
    if not sharded:
        return
    group = group_along(exchange.topology, exchange.rank, _as_axes(axes), operation)
    subject = Subject(operation, format_arguments(check="device_mesh"))
    # A device mesh holds global ranks, whereas the Exchange may span a subgroup.
    peers = [peer for (peer,) in gather_sizes(exchange, group, subject, [dist.get_rank()])]
    for mesh in {p.device_mesh for p in sharded if p.requires_grad}:
        ranks = mesh.mesh.flatten().tolist()
        if not set(peers) <= set(ranks):
            raise rank_error(
                exchange,
                operation,
                f"gradients are reduced over ranks {ranks}, but ranks {peers} split a sample",
                "call fully_shard with a mesh that includes all of these ranks",
            )


def _as_axes(axes: Axis | Sequence[Axis]) -> Sequence[Axis]:
    return axes if isinstance(axes, Sequence) and not isinstance(axes, str) else [axes]
