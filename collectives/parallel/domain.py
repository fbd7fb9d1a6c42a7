"""Implements domain parallelism, which runs a model on an input sharded across ranks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import torch
from torch import Tensor, nn

from ..errors import ArgumentError
from ._core import (
    check_captured_exchange,
    disable_compile,
    endpoint_of,
    is_capturing,
    pytree,
    rank_error,
)
from .capture import outside_of_capture
from .consistency import (
    check_fsdp_mesh,
    check_same_sample,
    comparable_inputs,
    different_weights,
    is_replicated,
    sample_weights,
    share_random_state,
    share_random_state_in_replays,
    warm_up_sharing_in_replays,
)
from .conversion import Conversion
from .distribute import shard_along, sorted_dims
from .overrides import Override
from .sharded import ShardedTensor

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .. import Exchange
    from .axes import Dims

M = TypeVar("M", bound=nn.Module)

# Comparing batches synchronizes an accelerator, so only the first training batches are compared.
_CHECKED_BATCHES = 3


def domain_parallel(
    model: M, exchange: Exchange, *, dims: Dims, methods: Sequence[str] = ("forward",)
) -> M:
    """Make a model split its input, and all feature maps, across ranks.

    The model is modified in place and keeps its modules, parameters and ``state_dict``. The ranks
    along the axes in ``dims`` call it with the same batch (see :func:`distributed_sampler`), and
    each keeps one shard of the input. Dense outputs are instances of :class:`ShardedTensor`, from
    which any loss or metric gets the result of a single process. Outputs that no longer have the
    sharded dimensions, such as class logits, are plain tensors. If no rank can hold the whole
    input, pass one from :func:`from_local`.

    The **mean** of these ranks' parameter gradients, which DDP computes, is the single-process
    gradient. All other gradients are exact on every rank. At each call, the ranks adopt the random
    state of the first of them, so that they agree on stochastic depth, channel dropout and noise.

    If ``exchange`` has ``verify=False``, a step of the model can be captured in a CUDA graph after
    a warm-up. This needs torch 2.14 or later.

    This function does not communicate, so it can be called before the ranks are launched.
    :func:`remove_parallelism` undoes it. Without a process group, the model runs unsharded.

    Args:
        model: A model for inputs such as images of shape ``(N, C, H, W)``. The input is its first
            tensor argument with the largest number of dimensions.
        exchange: The Exchange over whose mesh the input is split.
        dims: Maps each dimension to split to a mesh axis, for example ``{2: "y", 3: "x"}``.
        methods: The methods that split their input, for example ``("encode", "decode")``.

    Returns:
        ``model``.

    Raises:
        ArgumentError: ``dims`` is empty or the model lacks a method. The model raises it if its
            input lacks the dimensions.
        ExchangeMismatch: Raised by the model if these ranks hold different samples or weights.
            On an accelerator, this is checked in evaluation and for three training batches.

    Example:
        >>> import copy
        >>> from torch import nn
        >>> layers = nn.Conv2d(3, 4, 3), nn.GroupNorm(2, 4), nn.AdaptiveAvgPool2d(1)
        >>> model, image = nn.Sequential(*layers).double(), torch.randn(1, 3, 32, 32).double()
        >>> def program(adapter):
        ...     exchange, replica = Exchange(Ring, adapter), copy.deepcopy(model)
        ...     domain_parallel(replica, exchange, dims={2: "ring"})
        ...     return torch.allclose(replica(image), model(image))
        >>> simulate(3, program)
        [True, True, True]

    Source: Dryden et al., "Improving Strong-Scaling of CNN Training by Exploiting Finer-Grained
    Parallelism" (2019).
    """
    if not isinstance(dims, Mapping) or not dims:  # type: ignore[redundant-expr]
        raise ArgumentError(
            f"domain_parallel: dims must map dimensions to mesh axes, as in {{2: 'ring'}},"
            f" got {dims!r}"
        )
    has_methods = all(callable(getattr(model, name, None)) for name in methods)
    if isinstance(methods, str) or not has_methods:
        raise ArgumentError(
            f"domain_parallel: methods must list method names of {type(model).__name__},"
            f" as in ('encode', 'decode'), got {methods!r}"
        )
    conversion = Conversion(model, exchange, tuple(dims.values()), operation="domain_parallel")
    for name in methods:
        conversion.add_override(_ShardedMethod(conversion, name, dict(dims)))
    conversion.attach()
    return model


class _ShardedMethod(Override):
    """Replaces a method of a model: compares the ranks' arguments, and shards the input."""

    def __init__(self, conversion: Conversion, name: str, dims: Dims) -> None:
        super().__init__(conversion.model, name)
        self.conversion = conversion
        self.dims = dims
        self.training_batches = 0

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self.conversion.is_active():
            args, kwargs = self._begin_call(args, kwargs)
        return self.original(*args, **kwargs)

    @disable_compile
    def _begin_call(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the arguments of the call, with the input sharded."""
        exchange = self.conversion.exchange
        leaves, spec = pytree.tree_flatten((args, kwargs))
        tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor)]
        if not tensors:
            raise rank_error(
                exchange,
                "domain_parallel",
                "expected a tensor among the arguments",
                "pass the input in a tuple, list or dict, or convert the submodule that"
                " receives it",
            )
        x = max(tensors, key=Tensor.dim)
        sharded = shard_along(x, exchange, self.dims)
        if not isinstance(sharded, ShardedTensor):  # There is only one rank along the axes.
            return args, kwargs

        if is_capturing():
            self._begin_captured_call(x.device)
        else:
            self._begin_eager_call(x, (args, kwargs))

        leaves = [sharded if leaf is x else leaf for leaf in leaves]
        args, kwargs = pytree.tree_unflatten(leaves, spec)
        return args, kwargs

    def _begin_eager_call(self, x: Tensor, arguments: object) -> None:
        """Compare the ranks if that is cheap or due, and give them one random state."""
        exchange = self.conversion.exchange
        axes = self.conversion.axes
        is_training = self.module.training or torch.is_grad_enabled()
        if is_training:
            self.training_batches += 1
        if x.is_cpu or not is_training or self.training_batches <= _CHECKED_BATCHES:
            self._compare_ranks(comparable_inputs(arguments, torch.device("cpu")))
        share_random_state(exchange, axes, x.device)
        may_be_captured_later = x.is_cuda and not endpoint_of(exchange).settings.verify
        if may_be_captured_later:
            warm_up_sharing_in_replays(exchange, axes, x.device)

    def _begin_captured_call(self, device: torch.device) -> None:
        """Give the ranks one random state in a CUDA graph, whose replays cannot compare them."""
        exchange = self.conversion.exchange
        axes = self.conversion.axes
        endpoint = endpoint_of(exchange)
        check_captured_exchange(endpoint, endpoint.communicator, "domain_parallel")
        if device.type == "cpu":
            raise rank_error(
                exchange,
                "domain_parallel",
                "a CUDA graph is being captured, but the input is on the CPU",
                f"move the model and its input to {exchange.device}",
            )
        share_random_state_in_replays(exchange, axes, device, "domain_parallel")
        # What the model draws on the host becomes part of the graph, as it does in one process.
        with outside_of_capture():
            share_random_state(exchange, axes, device)

    def _compare_ranks(self, tensors: Sequence[Tensor]) -> None:
        """Raise if the ranks hold different samples, or their gradients are not averaged."""
        exchange = self.conversion.exchange
        axes = self.conversion.axes
        plain = [x for x in tensors if not isinstance(x, ShardedTensor)]
        check_same_sample(plain, exchange, axes, "domain_parallel", dims=sorted_dims(self.dims))
        check_fsdp_mesh(self.module, exchange, axes, "domain_parallel")
        weights = sample_weights(self.module)
        if not is_replicated([weights], exchange, axes, "domain_parallel"):
            raise different_weights(exchange, "domain_parallel")
