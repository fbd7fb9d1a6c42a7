"""Domain parallelism: run an existing convolutional model on an input split across ranks."""

from __future__ import annotations

import copy
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch
from torch import Tensor, nn

from ..engine.plan import find_axis
from ..errors import ArgumentError, ExchangeMismatch
from ..exchange import Exchange
from ..operations.halo import sharded_axes
from ..testing import simulate
from ..topology import Mesh
from ..utils.compiler import disable_compile
from ..utils.torch_internals import pytree
from .data import check_fsdp_mesh, check_same_sample, is_replicated
from .partition import Partition, Split, take_rows
from .sharded import ShardedField, to_local, wrap

if TYPE_CHECKING:
    from collections.abc import Callable

    from ..operations.halo import Dims
    from ..runtime.context import Adapter

M = TypeVar("M", bound=nn.Module)
T = TypeVar("T")

# Comparing batches synchronizes an accelerator, so only the first training batches are compared.
_CHECKED_BATCHES = 3


def domain_parallel(
    model: M, exchange: Exchange, *, dims: Dims, example: Tensor | tuple[Any, ...]
) -> M:
    """Make a convolutional model split its input, and all feature maps, across ranks.

    The model is modified in place and keeps its modules, parameters and ``state_dict``. The ranks
    along the axes in ``dims`` call it with the same batch (see :func:`distributed_sampler`), and
    each keeps one shard of the input. Outputs that no longer have the sharded dimensions, such as
    class logits, are plain tensors. Dense outputs are instances of :class:`ShardedField`, which
    the usual loss functions accept together with a full-size target.

    All of these ranks obtain the same loss. The **mean** of their parameter gradients, which DDP
    computes, is the single-process gradient. During training they also adopt the random state of
    the first of them, so that they agree on stochastic depth and channel dropout. A plain input
    that requires grad gets the single-process gradient on every rank, at the cost of an all-reduce.

    This function does not communicate, so it can be called before the ranks are launched.

    Args:
        model: A model for inputs of shape ``(N, C, *spatial)`` with 1 to 3 spatial dimensions.
        exchange: The Exchange over whose mesh the input is split.
        dims: Maps each spatial dimension to split to a mesh axis, for example ``{2: "y", 3: "x"}``.
        example: A small input, or a tuple of positional arguments that starts with one. A CPU copy
            of the model evaluates it with and without sharding, and every module's output is
            compared. Later inputs may have any size.

    Returns:
        ``model``.

    Raises:
        ArgumentError: The model cannot be split exactly. The message names the first module that
            fails or differs, and the model is left unchanged.
        ExchangeMismatch: Raised by the model if these ranks hold different samples or weights.
            On an accelerator, this is checked in evaluation and for three training batches.

    Example:
        >>> import copy
        >>> from torch import nn
        >>> layers = nn.Conv2d(3, 4, 3), nn.GroupNorm(2, 4), nn.AdaptiveAvgPool2d(1)
        >>> model, image = nn.Sequential(*layers).double(), torch.randn(1, 3, 32, 32).double()
        >>> def program(adapter):
        ...     exchange, replica = Exchange(Ring, adapter), copy.deepcopy(model)
        ...     domain_parallel(replica, exchange, dims={2: "ring"}, example=image[..., :8, :8])
        ...     return torch.allclose(replica(image), model(image))
        >>> simulate(3, program)
        [True, True, True]

    Source: Dryden et al., "Improving Strong-Scaling of CNN Training by Exploiting Finer-Grained
    Parallelism" (2019).
    """
    arguments = example if isinstance(example, tuple) else (example,)
    if not arguments or not isinstance(arguments[0], Tensor) or not dims:
        raise ArgumentError(
            "domain_parallel: expected an input tensor as the example and at least one dimension"
            f" to split, got example={example!r:.80} and dims={dims!r}"
        )
    _check_example(model, dims, arguments)
    hook = _ShardInput(exchange, dict(dims), arguments[0].dim())
    model.register_forward_pre_hook(hook, with_kwargs=True)
    return model


def shard(x: Tensor, exchange: Exchange, dims: Dims, *, check: bool = True) -> Tensor:
    """Return a :class:`ShardedField` that holds a copy of this rank's part of ``x``.

    A converted model shards its input itself. Call this function to do so earlier, for example
    before moving the input to the GPU. Of ``n`` rows on ``k`` ranks, rank ``i`` gets those from
    ``n * i // k`` up to ``n * (i + 1) // k``. Gradients flow back to those rows of ``x``. If there
    is only one rank along the axes, the result is a plain tensor.

    Args:
        x: The full tensor, identical on all ranks along the axes in ``dims``.
        exchange: The Exchange over whose mesh the tensor is split.
        dims: Maps each dimension to split to a mesh axis.
        check: Whether the ranks compare checksums of ``x``, which reads all of it on the host.

    Raises:
        ArgumentError: ``dims`` is invalid, or a dimension has fewer rows than ranks.
        ExchangeMismatch: The ranks hold different tensors.

    Example:
        >>> def program(adapter):
        ...     x = shard(torch.arange(3), Exchange(Ring, adapter), {0: "ring"})
        ...     return to_local(x).tolist(), gather(2 * x).tolist()
        >>> simulate(2, program)
        [([0], [0, 2, 4]), ([1, 2], [0, 2, 4])]
    """
    if isinstance(x, ShardedField):
        return x
    splits = {}
    for dim, axis in sharded_axes(exchange, "shard", x, dims).items():
        ranks = find_axis(exchange.topology, axis, "shard")[0].along(axis, exchange.rank)
        if len(ranks) > 1:
            splits[dim - x.dim()] = Split(x.shape[dim], axis, ranks, ranks.index(exchange.rank))
    partition = Partition(exchange, splits)
    if partition.has_empty_shards():
        raise ArgumentError(
            f"shard: expected at least one row per rank along dims {list(dims)}, got shape"
            f" {tuple(x.shape)} {exchange._communicator.here}; use a larger input or fewer ranks"
        )
    if check and splits:
        options = _describe_dims(dims)
        check_same_sample([x], exchange, tuple(dims.values()), "domain_parallel", options)
    for dim, split in splits.items():
        x = take_rows(x, dim, split.local_rows())
    return wrap(x.clone(), partition)


def gather(tree: T) -> T:
    """Replace every :class:`ShardedField` in a pytree with the full tensor.

    All ranks that share the field must call this function. The backward pass sums the gradients of
    these ranks, like that of ``all_gather``. See :func:`shard` for an example.
    """
    full = pytree.tree_map_only(ShardedField, lambda x: x.partition.gather(to_local(x)), tree)
    return cast("T", full)


class _ShardInput:
    """A forward pre-hook that shards the first argument with ``ndim`` dimensions."""

    def __init__(self, exchange: Exchange, dims: Dims, ndim: int) -> None:
        self.exchange, self.dims, self.ndim = exchange, dims, ndim
        self.training_batches = 0

    @disable_compile
    def __call__(self, model: nn.Module, args: Any, kwargs: Any) -> Any:
        leaves, spec = pytree.tree_flatten((args, kwargs))
        inputs = [i for i, x in enumerate(leaves) if isinstance(x, Tensor) and x.dim() == self.ndim]
        if not inputs:
            raise ArgumentError(
                f"domain_parallel: expected a {self.ndim}-D input like the example"
                f" {self.exchange._communicator.here}"
            )
        x, is_training = leaves[inputs[0]], model.training or torch.is_grad_enabled()
        self.training_batches += is_training
        check = x.is_cpu or not is_training or self.training_batches <= _CHECKED_BATCHES
        leaves = self._replicate(leaves, check=check)
        x = leaves[inputs[0]] = shard(leaves[inputs[0]], self.exchange, self.dims, check=False)
        if check and isinstance(x, ShardedField):
            self._check_weights(model)
        if is_training and isinstance(x, ShardedField):
            _share_random_state(x.partition, x.device)
        return pytree.tree_unflatten(leaves, spec)

    def _replicate(self, leaves: list[Any], *, check: bool) -> list[Any]:
        """Compare the full-size arguments across ranks, and make their gradients complete."""
        mesh, _ = find_axis(self.exchange.topology, 0, "domain_parallel")
        axes = tuple(a for a in self.dims.values() if len(mesh.along(a, self.exchange.rank)) > 1)
        full = {
            i: x
            for i, x in enumerate(leaves)
            if isinstance(x, Tensor) and not isinstance(x, ShardedField)
        }
        if check and axes and full:
            options = _describe_dims(self.dims)
            check_same_sample(list(full.values()), self.exchange, axes, "domain_parallel", options)
        # The mean of equal tensors is an identity whose backward averages, as DDP does for weights.
        averaged = {i: x for i, x in full.items() if x.requires_grad and torch.is_grad_enabled()}
        for axis in axes if averaged else ():
            averaged = self.exchange.all_reduce(averaged, "mean", axis=axis)
        return [averaged.get(i, x) for i, x in enumerate(leaves)]

    def _check_weights(self, model: nn.Module) -> None:
        """Raise if gradients are not averaged over the ranks that split a sample."""
        axes = tuple(self.dims.values())
        for axis in axes:
            check_fsdp_mesh(model, self.exchange, axis, "domain_parallel")
        # FSDP's shards, which are DTensors or flat, differ between ranks by design.
        weights = [p for p in model.parameters() if type(p) is nn.Parameter and p.dim() > 1]
        if not is_replicated([p for p in weights if p.requires_grad][:1], self.exchange, axes):
            raise ExchangeMismatch(
                "domain_parallel: the ranks that split a sample have different weights"
                f" {self.exchange._communicator.here}; initialize them identically, and average the"
                " gradients over all ranks with DDP or FSDP2"
            )


def _describe_dims(dims: Dims) -> str:
    return f"dims={dict(sorted(dims.items()))}"


def _share_random_state(partition: Partition, device: torch.device) -> None:
    """Copy the state of the default generators from the first rank that shares the field."""
    states = [torch.get_rng_state()]
    if device.type != "cpu":
        states.append(torch.get_device_module(device).get_rng_state(device))
    for split in partition.splits.values():
        states = partition.exchange.broadcast(states, 0, axis=split.axis)
    # Received tensors can be views of one buffer, whose offset set_rng_state would ignore.
    torch.set_rng_state(states[0].clone())
    if device.type != "cpu":
        torch.get_device_module(device).set_rng_state(states[1].clone(), device)


@torch.no_grad()
def _check_example(model: nn.Module, dims: Dims, arguments: tuple[Any, ...]) -> None:
    """Compare the model with itself on two simulated ranks per dimension, module by module.

    Besides reporting unsupported operations early, this catches code that bypasses
    ``__torch_function__``, such as TorchScript and C++ extensions.
    """
    is_double = any(parameter.dtype == torch.float64 for parameter in model.parameters())
    dtype, tolerance = (torch.float64, 1e-6) if is_double else (torch.float32, 1e-3)
    model = copy.deepcopy(model).to("cpu", dtype).eval()
    x, *others = pytree.tree_map_only(
        Tensor, lambda t: t.to("cpu", dtype if t.is_floating_point() else t.dtype), arguments
    )
    expected: list[Tensor] = []
    _trace(model, (x.clone(), *others), lambda output: expected.append(output.clone()))

    def run_sharded(adapter: Adapter) -> None:
        references = iter(expected)

        def compare(output: Tensor) -> None:
            actual, reference = gather(output), next(references)
            atol = tolerance * float((1.0 * reference).abs().nanmean().nan_to_num())
            torch.testing.assert_close(actual, reference, rtol=tolerance, atol=atol, equal_nan=True)

        exchange = Exchange(Mesh((2,) * len(dims)), adapter)
        field = shard(x, exchange, {dim: axis for axis, dim in enumerate(dims)}, check=False)
        _trace(model, (field, *others), compare)

    simulate(2 ** len(dims), run_sharded)


def _trace(model: nn.Module, arguments: tuple[Any, ...], visit: Callable[[Tensor], None]) -> None:
    """Run a copy of the model, pass every module's outputs to ``visit``, and locate any error."""
    model = copy.deepcopy(model, {id(parameter): parameter for parameter in model.parameters()})
    running = ["the model"]

    def enter(label: str, *_: object) -> None:
        running.append(label)

    def leave(_module: nn.Module, _args: object, output: object) -> None:
        for leaf in pytree.tree_leaves(output):
            if isinstance(leaf, Tensor):
                visit(leaf)
        running.pop()

    for name, module in model.named_modules():
        if not isinstance(module, torch.jit.ScriptModule):  # These do not support hooks.
            label = f"module {name or '<root>'!r} ({type(module).__name__})"
            module.register_forward_pre_hook(partial(enter, label))
            module.register_forward_hook(leave)
    try:
        model(*arguments)
    except Exception as error:
        if not isinstance(arguments[0], ShardedField):
            raise
        raise ArgumentError(
            f"domain_parallel: {running[-1]} cannot be split exactly. To run it on the full tensor,"
            " call module.register_forward_pre_hook(lambda _, args: gather(args)) before the"
            f" conversion. The sharded example failed with:\n{error}"
        ) from error
