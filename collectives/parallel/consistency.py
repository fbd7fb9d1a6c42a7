"""Keeps the inputs, weights and random state consistent across ranks that split a sample.

An operation that combines a sharded tensor with a plain tensor only gives the right result if the
plain tensor is the same on all of these ranks.
"""

from __future__ import annotations

import math
import numbers
import random
import weakref
import zlib
from collections.abc import Sequence

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from .. import Exchange
from ..errors import CollectivesError, ExchangeError, ExchangeMismatch
from ._core import (
    CallKey,
    checksum,
    disable_dispatch_modes,
    format_arguments,
    gather_integers,
    get_rng_state,
    group_along,
    inside_backward,
    is_capturing,
    leaves,
    rank_error,
    see_docs,
    set_rng_state,
)
from .axes import Axis
from .captured_rng import captured_generator

_SAMPLED_WEIGHTS = 8
_VALUES_PER_WEIGHT = 256
_CHUNK_SIZE = 2**20  # Operands are compared in chunks of this many values, to limit memory use.
# Each rank may compute its own copy of a float operand, e.g. a teacher's output, and GPUs can round
# differently. So we allow the copies to differ by this fraction of their largest value.
_OPERAND_TOLERANCE = 0.05
_FILL_VALUE = 1e4  # Anything this large may be a mask's fill value, so it doesn't set the scale.

_MODEL_ON_ONE_RANK = (
    "All ranks that split a sample must make this call. To evaluate a converted model's current"
    " weights on one rank, use collectives.parallel.remove_parallelism(copy.deepcopy(model))."
)
_OPERAND_ON_ONE_RANK = (
    "To combine a sharded tensor with a plain one on only some ranks, first call"
    " collectives.parallel.full_tensor on all ranks and use its result. Otherwise, the operation"
    " waits for every rank, to check that they have the same plain tensor."
)

# Reading an accelerator tensor forces a device sync, so we only do it for these Exchanges, whose
# converted model is in one of its first steps.
warming_up: weakref.WeakSet[Exchange] = weakref.WeakSet()

# The generators whose state shard() replaced with another rank's, and a checksum of each new state.
# An entry is dropped when a converted model or a sharded tensor needs the shared generators, since
# we then expect their states to change.
replaced_generators: weakref.WeakKeyDictionary[Exchange, dict[str, int]] = (
    weakref.WeakKeyDictionary()
)


# ---- samples -------------------------------------------------------------------------------------


def is_replicated(
    tensors: Sequence[Tensor],
    exchange: Exchange,
    axes: Sequence[Axis],
    operation: str,
    *,
    hint: str = _MODEL_ON_ONE_RANK,
    **options: object,
) -> bool:
    """Return whether all ranks along ``axes`` have bitwise identical tensors.

    Every rank must call this function. Checksums are computed on the host, so each accelerator
    tensor costs one device-to-host synchronization. Raises ``ExchangeMismatch`` if ``operation`` or
    ``options`` differ across ranks. If the call fails, ``hint`` is added to the error.
    """
    local_checksum = checksum(tensors)
    group = group_along(exchange.topology, exchange.rank, axes, operation)
    call_key = CallKey(operation, format_arguments(**options))
    try:
        (checksums,) = gather_integers(exchange, call_key, [local_checksum], group)
    except ExchangeError as error:
        error.args = (f"{error}\n{hint}",)
        raise
    return all(other == local_checksum for other in checksums)


def check_same_sample(
    tensors: Sequence[Tensor],
    exchange: Exchange,
    axes: Sequence[Axis],
    operation: str,
    **options: object,
) -> None:
    """Raise ``ExchangeMismatch`` on all ranks along ``axes`` if their batches differ."""
    if is_replicated(tensors, exchange, axes, operation, hint=_MODEL_ON_ONE_RANK, **options):
        return
    raise rank_error(
        exchange,
        operation,
        "the ranks that should be splitting one sample got different samples",
        see_docs("errors.md#different-samples"),
        kind=ExchangeMismatch,
    )


def comparable_inputs(arguments: object, device: torch.device) -> list[Tensor]:
    """Return the dense tensors in a call's arguments, plus a checksum of any numeric arguments.

    Numbers and nested values matter because a diffusion model may be called as
    ``model(x, 500, {"text": text})``, with a Python timestep and a nested condition. The checksum
    tensor is created directly on ``device`` to avoid a copy.
    """
    tensors = []
    numbers_checksum = 0
    for leaf in leaves(arguments):
        if isinstance(leaf, torch.Tensor) and leaf.layout is torch.strided:
            tensors.append(leaf)
        elif isinstance(leaf, numbers.Real | np.ndarray | np.bool_):
            array = np.asarray(leaf)
            if array.dtype != object:  # An object array's bytes are just pointers.
                numbers_checksum = zlib.crc32(array.tobytes(), numbers_checksum)
    return [*tensors, torch.full((1,), numbers_checksum, dtype=torch.int64, device=device)]


def sample_values(x: Tensor, count: int) -> Tensor:
    """Return about ``count`` evenly spaced elements of a tensor."""
    step = x.numel() // count
    odd_step = step | 1  # An even step could keep hitting the same column.
    return x.detach().flatten()[::odd_step]


# ---- tensors that the model doesn't see ----------------------------------------------------------


def can_inspect(x: Tensor, exchange: Exchange) -> bool:
    """Return whether a check may read the values of ``x`` on the host."""
    if x.is_meta or x.layout is not torch.strided or x.numel() == 0:
        return False
    is_cpu_job = x.is_cpu and exchange.device.type == "cpu"
    return (is_cpu_job or exchange in warming_up) and not is_capturing()


def check_same_operand(x: Tensor, exchange: Exchange, axes: Sequence[int]) -> None:
    """Raise on all ranks along ``axes`` if the plain tensor ``x`` differs by more than rounding."""
    # Treat a 0-D tensor like a Python number, which one rank can use without the others.
    if x.dim() == 0 or isinstance(x, torch.nn.Parameter):
        return
    if inside_backward() or not can_inspect(x, exchange):
        return
    # Hide these operators from selective checkpointing, which would expect them when recomputing.
    with disable_dispatch_modes(), torch.no_grad():
        # Skip the repeats in an expanded tensor, which flatten would allocate.
        distinct = x[tuple(slice(None) if stride else 0 for stride in x.stride())]
        chunks = distinct.flatten().split(_CHUNK_SIZE)
        operation = "ShardedTensor's check of a plain operand"
        shape = tuple(x.shape)
        if is_replicated(chunks, exchange, axes, operation, hint=_OPERAND_ON_ONE_RANK, shape=shape):
            return
        difference = _largest_difference(x, exchange, axes)
    if difference:
        raise rank_error(
            exchange,
            "ShardedTensor",
            f"a plain {x.dtype} operand of shape {shape} differs by up to {difference:.3g} across"
            " ranks, so the result would mix their values",
            "Compute the entire tensor identically on each rank, e.g. from a torch.Generator with"
            " the same seed. If each rank only fills in its own rows, wrap it in shard(...,"
            f" check=False). {see_docs('errors.md#different-samples')}",
            kind=ExchangeMismatch,
        )


def _largest_difference(x: Tensor, exchange: Exchange, axes: Sequence[int]) -> float:
    """Return how much ``x`` differs across ranks, or 0 if rounding could explain it."""
    tolerance = _OPERAND_TOLERANCE if x.is_floating_point() else 0
    largest = scale = 0.0
    for chunk in x.flatten().split(_CHUNK_SIZE):
        values = chunk.cpu().real.float().nan_to_num()
        extremes = torch.stack([values, -values])
        for axis in axes:
            extremes = exchange.all_reduce(extremes, "max", axis=axis)
        spread = extremes.sum(0)
        magnitudes = extremes.amax(0)
        largest = max(largest, spread.where(spread > tolerance * magnitudes, 0).max().item())
        scale = max(scale, magnitudes.where(magnitudes < _FILL_VALUE, 0).max().item())
    return largest if largest > tolerance * scale else 0


# ---- weights -------------------------------------------------------------------------------------


def sample_weights(model: nn.Module) -> Tensor:
    """Sample a few weight values that will diverge across ranks if gradients aren't averaged.

    We sample multiple layers, because a layer whose input isn't sharded gets the same gradient on
    every rank, so its weights wouldn't diverge.
    """
    # Skip FSDP's shards (DTensors or flat parameters), which are supposed to differ across ranks.
    weights = [p for p in model.parameters() if type(p) is torch.nn.Parameter and p.dim() > 1]
    if not weights:
        return torch.empty(0)
    trainable = [p for p in weights if p.requires_grad]
    candidates = trainable or weights
    step = len(candidates) // _SAMPLED_WEIGHTS + 1
    device = candidates[0].device
    samples = []
    for weight in candidates[::step]:
        values = sample_values(weight, _VALUES_PER_WEIGHT).real
        samples.append(values.to(device, torch.float32))
    return torch.cat(samples)


def different_weights(exchange: Exchange, operation: str) -> CollectivesError:
    """Build the error to raise when :func:`sample_weights` gives different results across ranks."""
    return rank_error(
        exchange,
        operation,
        "the ranks that split a sample have different weights",
        "They must all start from the same weights, and DDP or FSDP2 must average the gradients"
        " across both these ranks and any data-parallel replicas.",
        kind=ExchangeMismatch,
    )


def check_fsdp_mesh(
    model: nn.Module, exchange: Exchange, axes: Sequence[Axis], operation: str
) -> None:
    """Raise if a parameter's device mesh omits one of ``axes`` from the gradient reduction."""
    sharded = [p for p in model.parameters() if hasattr(p, "device_mesh")]
    if not sharded:
        return
    group = group_along(exchange.topology, exchange.rank, axes, operation)
    call_key = CallKey(operation, format_arguments(check="device_mesh"))
    # Device meshes use global ranks, but the Exchange may cover only a subgroup.
    (peers,) = gather_integers(exchange, call_key, [dist.get_rank()], group)
    device_meshes = {p.device_mesh for p in sharded if p.requires_grad}
    for device_mesh in device_meshes:
        ranks = device_mesh.mesh.flatten().tolist()
        if not set(peers) <= set(ranks):
            raise rank_error(
                exchange,
                operation,
                f"gradients are reduced over ranks {ranks}, but ranks {peers} split a sample",
                "Call fully_shard with a mesh that includes both the data-parallel axis and the"
                " axes that split a sample, e.g. a mesh of all ranks.",
            )


# ---- random numbers ------------------------------------------------------------------------------


def share_random_state(exchange: Exchange, axes: Sequence[Axis], device: torch.device) -> None:
    """Copy the global PyTorch, NumPy and Python RNG states from the first rank along ``axes``.

    Ranks that split a sample must generate the same random numbers, e.g. for stochastic depth or a
    random crop.
    """
    replaced_generators.pop(exchange, None)
    states = _from_first_rank(_get_states(device), exchange, axes)

    # Clone the states, since they may be views into one receive buffer and set_rng_state ignores
    # storage offsets.
    torch.set_rng_state(states["torch"].clone())
    if device.type != "cpu":
        set_rng_state(states["device"].clone(), device)
    _set_python_state(states["random"])
    _set_numpy_state(states["numpy"])


def share_and_watch_random_state(
    exchange: Exchange, axes: Sequence[Axis], device: torch.device
) -> None:
    """Like :func:`share_random_state`, but record which of this rank's generators that replaced.

    Those would have given each rank its own noise, which the user's code may still count on.
    """
    earlier = replaced_generators.get(exchange, {})
    own = _state_checksums(exchange)
    share_random_state(exchange, axes, device)
    shared = _state_checksums(exchange)
    replaced = [name for name in own if name in earlier or own[name] != shared[name]]
    replaced_generators[exchange] = {name: shared[name] for name in replaced}


def used_replaced_generator(exchange: Exchange) -> bool:
    """Return whether the user's code has sampled from a generator since shard() replaced it."""
    replaced = replaced_generators.get(exchange)
    if not replaced or is_capturing():
        return False
    return not replaced.items() <= _state_checksums(exchange).items()


def share_random_state_in_replays(
    exchange: Exchange, axes: Sequence[Axis], device: torch.device, operation: str
) -> None:
    """Capture an exchange that copies the first rank's device RNG state on every graph replay.

    A captured kernel reads the seed and offset from device memory, then advances the offset by the
    amount that earlier kernels in the graph consumed. For example, if the first rank starts a
    replay at offset 100 and has consumed 8 so far, it sends 108. A rank that has consumed only 4
    then sets its offset to 104.
    """
    generator = captured_generator(exchange, operation, device)
    own_state = torch.cat([generator.seed, generator.offset + generator.increment])
    seed, position = _from_first_rank(own_state, exchange, axes)
    generator.seed.copy_(seed)
    generator.offset.copy_(position - generator.increment)


def warm_up_sharing_in_replays(
    exchange: Exchange, axes: Sequence[Axis], device: torch.device
) -> None:
    """Warm up the exchange in :func:`share_random_state_in_replays` so that it can be captured."""
    state = torch.empty(2, dtype=torch.int64, device=device)
    _from_first_rank(state, exchange, axes)


def _from_first_rank[T](tree: T, exchange: Exchange, axes: Sequence[Axis]) -> T:
    with torch.no_grad():
        for axis in axes:
            tree = exchange.broadcast(tree, 0, axis=axis, shapes="same")
    return tree


def _get_states(device: torch.device) -> dict[str, Tensor]:
    states = {
        "torch": torch.get_rng_state(),
        "random": _get_python_state(),
        "numpy": _get_numpy_state(),
    }
    if device.type != "cpu":
        states["device"] = get_rng_state(device)
    return states


def _state_checksums(exchange: Exchange) -> dict[str, int]:
    return {name: checksum([state]) for name, state in _get_states(exchange.device).items()}


# The Python and NumPy RNG states both consist of 32-bit words and a cached Gaussian sample, all of
# which float64 can represent exactly.


def _get_python_state() -> Tensor:
    _version, words, gaussian = random.getstate()
    if gaussian is None:
        gaussian = math.nan
    return torch.from_numpy(np.array([*words, gaussian]))


def _set_python_state(state: Tensor) -> None:
    version, *_ = random.getstate()
    *words, gaussian = state.tolist()
    if math.isnan(gaussian):
        gaussian = None
    random.setstate((version, tuple(map(int, words)), gaussian))


def _get_numpy_state() -> Tensor:
    _algorithm, words, *scalars = np.random.get_state()
    return torch.from_numpy(np.concatenate([words, scalars], dtype=np.float64))


def _set_numpy_state(state: Tensor) -> None:
    *words, position, has_gaussian, gaussian = state.tolist()
    keys = np.array(words, np.uint32)
    np.random.set_state(("MT19937", keys, int(position), int(has_gaussian), gaussian))
