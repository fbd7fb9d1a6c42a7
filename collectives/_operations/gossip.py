"""Averages parameters with a rank's neighbors, and measures how far the ranks are apart."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import chain

import torch
from torch import Tensor
from torch import distributed as dist
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from .._engine.base import ExchangeBase
from .._engine.entry_points import short_traceback
from .._engine.validation import validate_tensor
from .._protocol.messages import differentiable
from .._protocol.traits import Traits
from .._utils.compiler import disable_compile
from .._utils.precision import cat, widest_float
from .._utils.reporting import rank_error, see_docs
from .._utils.values import Arguments, format_arguments
from ..errors import TopologyError
from ..topology import Topology
from ..topology.graph import WEIGHT_TOLERANCE
from .collective import all_gather, all_to_all
from .edges import Weights, check_floating, check_stride, plan_step, send_to_all, weighted_sum
from .host_values import CallKey, gather_integers

type _Params = Module | Iterable[Tensor]
type _Groups = Sequence[Sequence[Tensor]]  # The parameters, grouped by dtype.
_CHUNK_NUMEL = 2**22  # Limits the size of the float32 temporaries in gossip_.


@Traits(compares_parameters=True)
@disable_compile
@short_traceback
def gossip_(
    self: ExchangeBase,
    params: Module | Iterable[Tensor],
    step: int | None = None,
) -> None:
    """Average parameters with this rank's neighbors in place: ``x_i = sum_j W[i, j] * x_j``.

    ``W`` is the topology's ``mixing_matrix()``. With repeated calls, the ranks converge to a common
    value at a rate of ``1 - topology.spectral_gap()``. If ``topology.is_doubly_stochastic()`` is
    true, that value is the mean.

    Every rank must call this with the same shapes in the same order. Like an optimizer step, the
    update isn't recorded by autograd. It sends one message per edge for each dtype. fp16 and bf16
    parameters are sent in their own dtype, averaged in float32 and rounded once.

    If skipping a Schedule's graphs would stop some ranks from ever mixing, you get an error the
    second time in a row that ``step`` advances by the same amount. ``neighbor_all_reduce`` has the
    same check, except in compiled code. You can still repeat a step, e.g. once per layer, or jump
    to another one when you resume. To pick graphs yourself, e.g. at random, pass a ``step`` below
    the period, which we don't check. We also miss irregular strides, such as a ``batch_idx`` that
    starts over after two rounds.

    Args:
        params: A module, or an iterable of floating-point or complex tensors. If you pass a module,
            its floating-point buffers (e.g. batch norm statistics) are also averaged, and the
            tensors' names must match across ranks.
        step: Selects which graph to use if the topology is a Schedule. Ignored otherwise. Pass the
            number of times you've gossiped these parameters so far. The training step would skip
            graphs if you don't gossip on every step, and the ranks might never converge.

    Raises:
        TopologyError: If a rank's weights don't sum to one, a graph without ``weights`` wouldn't
            preserve the mean, or the topology is a Schedule and ``step`` is missing or keeps
            skipping graphs that the ranks need in order to mix.
        ArgumentError: If a tensor can't be averaged in place (e.g. because ranks share its memory),
            or if DDP already averages its gradient. With a Trainer or Fabric, call
            :func:`~collectives.independent_replicas` first. In a custom loop, we only detect DDP if
            you pass the wrapper itself.
        ExchangeError: If communication fails. In that case, the parameters are left unchanged.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Schedule.one_peer_exponential, adapter)
        ...     x = torch.tensor([float(exchange.rank)])
        ...     for step in range(2):
        ...         exchange.gossip_([x], step)
        ...     return x.item()
        >>> simulate(4, program)
        [1.5, 1.5, 1.5, 1.5]

    Source: BlueFog's neighbor_allreduce; Lian et al., "Can Decentralized Algorithms Outperform
    Centralized Algorithms?", 2017.
    """
    with torch.no_grad():
        groups = _group_by_dtype(self, "gossip_", params)
        _check_not_averaged(self, params, groups)
        signature = _signature(params, groups)
        plan, weights = plan_step(self._endpoint, "gossip_", step, signature)
        _check_mixing(self.topology)
        check_stride(self._endpoint, "gossip_", step, signature)

        buckets = [_to_bucket(group) for group in groups]
        received = send_to_all(self, plan, buckets)
        for group, bucket, *neighbors in zip(groups, buckets, *received, strict=True):
            _average_into(bucket, neighbors, weights)
            _copy_from_bucket(group, bucket)


@Traits(compares_parameters=True)
@disable_compile
@short_traceback
def consensus_distance(self: ExchangeBase, params: Module | Iterable[Tensor]) -> Tensor:
    """Return the root-mean-square distance between each rank's parameters and their mean.

    This is ``sqrt(mean_i(|x_i - mean_j(x_j)|**2))``, where ``x_i`` is rank ``i``'s flattened
    parameter vector. It's computed in float64 (float32 on MPS). The result is identical on all
    ranks, and is exactly zero if they all have the same parameters.

    Every rank must call this with the same shapes in the same order. It sends roughly one full copy
    of the parameters, so it's best used for occasional logging. The result is a scalar tensor that
    doesn't require grad.

    Args:
        params: See :func:`gossip_`.

    Raises:
        ArgumentError: If :func:`gossip_` would reject ``params``.
        ExchangeError: If communication fails or the ranks' calls don't match.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring(), adapter)
        ...     params = [torch.tensor([3.0, 4.0]) * exchange.rank]  # the mean is [3, 4]
        ...     return round(exchange.consensus_distance(params).item(), 6)
        >>> simulate(3, program)  # the square root of (25 + 0 + 25) / 3
        [4.082483, 4.082483, 4.082483]
    """
    with torch.no_grad():
        groups = _group_by_dtype(self, "consensus_distance", params)
        buckets = [_to_bucket(group) for group in groups]
        # Flattening into buckets loses the parameters' shapes, so compare them across ranks first.
        call_key = CallKey("consensus_distance", _signature(params, groups))
        gather_integers(self, call_key)

        # Each rank gets one slice of every rank's bucket and sums the squared deviations within it.
        squares = buckets[0].new_zeros(1, dtype=widest_float(buckets[0].device))
        for slices in all_to_all(self, tuple(buckets), shapes="same"):
            precise_dtype = torch.promote_types(slices.dtype, squares.dtype)
            values = slices.to(precise_dtype).view(self.size, -1)
            offsets = values - values[0]  # Exactly zero if the ranks agree, unlike values - mean.
            squares += (offsets - offsets.mean(0)).abs().square().sum()
        all_squares = all_gather(self, squares, shapes="same")
        return all_squares.mean().sqrt()


def _to_bucket(group: Sequence[Tensor]) -> Tensor:
    """Flatten and concatenate tensors that have the same dtype."""
    flat = [x.reshape(-1) for x in group]
    return cat(flat)


def _copy_from_bucket(group: Sequence[Tensor], bucket: Tensor) -> None:
    """Copy a bucket from :func:`_to_bucket` back into the original tensors."""
    sizes = [x.numel() for x in group]
    pieces = bucket.split(sizes)
    for x, piece in zip(group, pieces, strict=True):
        x.copy_(piece.view_as(x))


def _average_into(bucket: Tensor, neighbors: Sequence[Tensor], weights: Weights) -> None:
    """Overwrite a bucket with the weighted sum of itself and the neighbors' buckets."""
    nonzero_weights = []
    chunks_by_rank = []
    for weight, x in zip(weights, [bucket, *neighbors], strict=True):
        if weight:
            nonzero_weights.append(weight)
            chunks_by_rank.append(x.split(_CHUNK_NUMEL))

    for local_chunk, *summands in zip(bucket.split(_CHUNK_NUMEL), *chunks_by_rank, strict=True):
        local_chunk.copy_(weighted_sum(nonzero_weights, summands, bucket.dtype))


def _group_by_dtype(self: ExchangeBase, operation: str, params: _Params | Tensor) -> _Groups:
    """Validate the parameters, detach them and group them by dtype."""
    items: Iterable[object]
    if isinstance(params, Module):
        items = _named_tensors(params).values()
    elif isinstance(params, Tensor):
        items = ()  # Don't iterate over its rows. With no items, we raise an error below.
    else:
        items = params

    communicator = self._endpoint.communicator
    groups: dict[torch.dtype, list[Tensor]] = {}
    for x in items:
        if not isinstance(x, Tensor):
            problem = f"params must contain tensors, got {type(x).__name__}"
            raise rank_error(
                self,
                operation,
                problem,
                "Pass the tensors themselves, without their names.",
            )
        detached = validate_tensor(communicator, operation, x).detach()
        _check_writable(self, operation, detached)
        group = groups.setdefault(x.dtype, [])
        group.append(detached)

    one_of_each_dtype = [group[0] for group in groups.values()]
    check_floating(self, operation, one_of_each_dtype)
    if not groups:
        problem = "params must be a module with parameters or a non-empty iterable of tensors"
        raise rank_error(
            self, operation, problem, "If you have a single tensor, wrap it in a list."
        )
    return list(groups.values())


def _named_tensors(module: Module) -> dict[str, Tensor]:
    """Return a module's parameters, followed by any buffers that can be averaged."""
    parameters = dict(module.named_parameters())
    buffers = {name: x for name, x in module.named_buffers() if differentiable(x.dtype)}
    return {**parameters, **buffers}


def _check_writable(self: ExchangeBase, operation: str, x: Tensor) -> None:
    """Raise if a tensor cannot safely be updated in place."""
    if x.is_cpu and x.is_shared() and self.size > 1:
        raise rank_error(
            self,
            operation,
            "a tensor is in shared memory (is_shared()), e.g. after torch.multiprocessing.spawn,"
            " so all ranks would write to the same memory",
            "Give each rank its own copy before creating the optimizer, e.g. with"
            " model = copy.deepcopy(model).",
        )
    if x.is_inference() and not torch.is_inference_mode_enabled():
        problem = "cannot write into an inference tensor outside of inference mode"
        raise rank_error(self, operation, problem, "Make this call under torch.inference_mode().")
    for stride, size in zip(x.stride(), x.shape, strict=True):
        if stride == 0 and size > 1:
            problem = "cannot write into an expanded tensor"
            raise rank_error(
                self,
                operation,
                problem,
                "Clone it where you create it, e.g. x = y.expand(shape).clone().",
            )


def _check_not_averaged(self: ExchangeBase, params: _Params, groups: _Groups) -> None:
    """Raise if DDP already keeps the parameters in sync, which would make gossip a no-op."""
    candidates: list[object] = []
    if isinstance(params, Module):
        candidates += params.modules()
    candidates.append(self._endpoint.settings.adapter.ddp())
    for ddp in candidates:
        if not isinstance(ddp, DistributedDataParallel) or self.size == 1:
            continue
        if ddp.process_group.size() < dist.get_world_size():
            continue  # DDP only covers a subgroup, and gossip between subgroups is fine.
        tensors = chain.from_iterable(groups)
        addresses = {x.data_ptr() for x in tensors if x.numel()}
        for name, parameter in ddp.module.named_parameters():
            is_averaged = name not in ddp.parameters_to_ignore
            if is_averaged and parameter.data_ptr() in addresses:
                raise rank_error(
                    self,
                    "gossip_",
                    f"DDP averages the gradient of {name}, so this parameter is already the same"
                    " on all ranks",
                    "Call independent_replicas, so that each rank trains its own model."
                    f" {see_docs('howto/gossip.md#independent-replicas')}",
                )


def _signature(params: _Params, groups: _Groups) -> Arguments:
    """Summarize the parameters' names, dtypes and shapes so that ranks can compare them."""
    names = []
    if isinstance(params, Module):
        # Strip the prefix that torch.compile adds.
        names = [name.replace("_orig_mod.", "") for name in _named_tensors(params)]
    specs = []
    elements = 0
    for x in chain.from_iterable(groups):
        specs.append((x.dtype, tuple(x.shape)))
        elements += x.numel()
    description = repr((names, specs))
    digest = zlib.crc32(description.encode())
    return format_arguments(tensors=len(specs), elements=elements, names_and_shapes=f"{digest:08x}")


@lru_cache(maxsize=64)
def _check_mixing(topology: Topology) -> None:
    """Raise if a mixing matrix isn't row stochastic, or if default weights change the mean."""
    for graph in topology._all_graphs():
        row_sums = graph.mixing_matrix().sum(axis=1)
        for rank, total in enumerate(row_sums):
            if abs(total - 1) > WEIGHT_TOLERANCE:
                raise TopologyError(
                    "gossip_: each rank's weights, including its self-weight, must sum to 1, got"
                    f" {total:g} at rank {rank}. If you omit self_weights=, each self-weight"
                    " becomes 1 minus the rank's incoming weights. To use your weights as they are,"
                    " e.g. for push-sum, call neighbor_all_reduce under torch.no_grad(), and copy_"
                    " its results into your tensors."
                )
        if graph.weights is None and not graph.is_doubly_stochastic():
            influence = graph.mixing_matrix().sum(axis=0)
            raise TopologyError(
                "gossip_: the ranks would not converge to their mean, because this graph's default"
                f" weights count rank {influence.argmax()}'s value {influence.max():.3g} times in"
                " each step. For the mean, use graph.metropolis() if the graph is undirected; to"
                " keep the weighted mean, create the Graph with"
                " weights=[1 / (1 + len(graph.sources(dst))) for _, dst in graph.edges]."
            )
