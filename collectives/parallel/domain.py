"""Implements domain parallelism, which runs a model on an input sharded across ranks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from .. import Exchange
from ..errors import ArgumentError
from ._core import (
    check_captured_exchange,
    disable_compile,
    endpoint_of,
    is_capturing,
    pickled_class,
    pytree,
    rank_error,
)
from .axes import Dims
from .captured_rng import outside_of_capture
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
    warming_up,
)
from .conversion import Conversion
from .distribute import shard_along, sorted_dims
from .encoder import convert_encoders
from .huggingface.hub_kernels import guard_kernels
from .overrides import Override
from .sharded import ShardedTensor
from .torch_internals import leaves_of_type


def domain_parallel[M: nn.Module](
    model: M, exchange: Exchange, *, dims: Dims, methods: Sequence[str] = ("forward",)
) -> M:
    """Make a model split its input, and all feature maps, across ranks.

    The model is modified in place and keeps its modules, parameters and ``state_dict``. The ranks
    along the axes in ``dims`` all call it with the same batch (see :func:`distributed_sampler`),
    and each one keeps its own shard of the input. Dense outputs are :class:`ShardedTensor` objects,
    and any loss or metric you compute from them matches the single-process result. Outputs that no
    longer have the sharded dimensions, such as class logits, are plain tensors. If the full input
    doesn't fit on any rank, build it with :func:`from_local`.

    Parameter gradients match the single-process gradients once they're **averaged** across these
    ranks, which DDP does for you. All other gradients are exact on every rank. On each call, the
    first rank's random state is copied to the others, so that stochastic depth, channel dropout and
    noise are the same everywhere. Simulated ranks share one random generator, so test these layers
    in real processes.

    Batch norm doesn't combine statistics across a data-parallel axis, and ``SyncBatchNorm`` gathers
    its input.

    If ``exchange`` has ``verify=False``, you can capture a step in a CUDA graph after warming it
    up. This requires torch 2.14 or later.

    This function doesn't communicate, so you can call it before launching the ranks. Use
    :func:`remove_parallelism` to undo it. Without a process group, the model runs unsharded. If you
    deep-copy or pickle the model, the copy is also converted, but a copy of a submodule isn't.

    Args:
        model: A model that takes inputs such as images of shape ``(N, C, H, W)``. The tensor
            argument with the most dimensions is treated as the input, and the first one wins a tie.
        exchange: The Exchange whose mesh the input is split over.
        dims: Maps each dimension you want to split to a mesh axis, e.g. ``{2: "y", 3: "x"}``.
        methods: The methods that should split their input, e.g. ``("encode", "decode")``. With
            Fabric, also call ``mark_forward_method`` for them, as you would without the conversion.

    Returns:
        ``model``.

    Raises:
        ArgumentError: ``dims`` is empty, or the model doesn't have one of the ``methods``. Also
            raised when you call the model if the input doesn't have the dimensions in ``dims``.
        ExchangeMismatch: Raised when you call the model if the samples or weights differ across
            these ranks. On an accelerator, this is only checked during evaluation and for the first
            three training batches.

    Example:
        >>> import copy
        >>> from torch import nn
        >>> layers = nn.Conv2d(3, 4, 3), nn.GroupNorm(2, 4), nn.AdaptiveAvgPool2d(1)
        >>> model, image = nn.Sequential(*layers).double(), torch.randn(1, 3, 32, 32).double()
        >>> def program(adapter):
        ...     exchange, replica = Exchange(Ring(), adapter), copy.deepcopy(model)
        ...     domain_parallel(replica, exchange, dims={2: "ring"})
        ...     return torch.allclose(replica(image), model(image))
        >>> simulate(3, program)
        [True, True, True]

    Source: Dryden et al., "Improving Strong-Scaling of CNN Training by Exploiting Finer-Grained
    Parallelism" (2019).
    """
    if not isinstance(dims, Mapping) or not dims:  # type: ignore[redundant-expr]
        raise ArgumentError(
            f"domain_parallel: dims must map dimensions to mesh axes, e.g. {{2: 'ring'}}, got"
            f" {dims!r}"
        )
    has_methods = all(callable(getattr(model, name, None)) for name in methods)
    if isinstance(methods, str) or not has_methods:
        raise ArgumentError(
            f"domain_parallel: methods must list method names of {type(model).__name__}, e.g."
            f" ('encode', 'decode'), got {methods!r}"
        )
    conversion = Conversion(model, exchange, tuple(dims.values()), operation="domain_parallel")
    convert_encoders(conversion)
    for name in methods:
        conversion.add_override(_ShardedMethod(conversion, name, dict(dims)))
    conversion.attach()
    return model


@pickled_class("parallel.sharded_method")
class _ShardedMethod(Override):
    """Overrides a model's method to shard its input and check that all ranks' arguments match."""

    def __init__(self, conversion: Conversion, name: str, dims: Dims) -> None:
        super().__init__(conversion.model, name)
        self.conversion = conversion
        self.dims = dims

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self.conversion.is_active():
            args, kwargs = self._begin_call(args, kwargs)
        return self.original(*args, **kwargs)

    @disable_compile
    def _begin_call(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the call's arguments with the input sharded."""
        exchange = self.conversion.exchange
        tensors = leaves_of_type(Tensor, (args, kwargs))
        if not tensors:
            raise rank_error(
                exchange,
                "domain_parallel",
                "expected a tensor among the arguments",
                "Pass the input tensor directly or in a tuple, list or dict, or convert the"
                " submodule that receives it.",
            )
        x = max(tensors, key=Tensor.dim)
        sharded = shard_along(x, exchange, self.dims)
        if not isinstance(sharded, ShardedTensor):  # There is only one rank along the axes.
            return args, kwargs

        guard_kernels(self.module)
        if is_capturing():
            self._begin_captured_call(x.device)
        else:
            self._begin_eager_call(x, (args, kwargs))

        args, kwargs = pytree.tree_map(lambda leaf: sharded if leaf is x else leaf, (args, kwargs))
        return args, kwargs

    def _begin_eager_call(self, x: Tensor, arguments: object) -> None:
        """Sync the random state and, on some calls, check that the ranks match.

        On the CPU, we check every call. On an accelerator, we only check during evaluation and for
        the first few training batches.
        """
        exchange = self.conversion.exchange
        axes = self.conversion.axes
        is_training = self.module.training or torch.is_grad_enabled()
        self.conversion.count_call(self.name, is_training=is_training)
        if x.is_cpu or not is_training or exchange in warming_up:
            self._compare_ranks(comparable_inputs(arguments, torch.device("cpu")))
        share_random_state(exchange, axes, x.device)
        may_be_captured_later = x.is_cuda and not endpoint_of(exchange).settings.verify
        if may_be_captured_later:
            warm_up_sharing_in_replays(exchange, axes, x.device)

    def _begin_captured_call(self, device: torch.device) -> None:
        """Sync the random state during CUDA graph capture. Replays can't check that ranks match."""
        exchange = self.conversion.exchange
        axes = self.conversion.axes
        endpoint = endpoint_of(exchange)
        check_captured_exchange(endpoint, endpoint.communicator, "domain_parallel")
        if device.type == "cpu":
            raise rank_error(
                exchange,
                "domain_parallel",
                "a CUDA graph is being captured, but the input is on the CPU",
                f"Move the model and its input to {exchange.device}.",
            )
        share_random_state_in_replays(exchange, axes, device, "domain_parallel")
        # Random values generated on the host get baked into the graph, just like in a single
        # process, so the host generators must match as well.
        with outside_of_capture():
            share_random_state(exchange, axes, device)

    def _compare_ranks(self, tensors: Sequence[Tensor]) -> None:
        """Raise if the ranks have different samples, or if their gradients aren't averaged."""
        exchange = self.conversion.exchange
        axes = self.conversion.axes
        plain = [x for x in tensors if not isinstance(x, ShardedTensor)]
        check_same_sample(plain, exchange, axes, "domain_parallel", dims=sorted_dims(self.dims))
        check_fsdp_mesh(self.module, exchange, axes, "domain_parallel")
        weights = sample_weights(self.module)
        if not is_replicated([weights], exchange, axes, "domain_parallel"):
            raise different_weights(exchange, "domain_parallel")
