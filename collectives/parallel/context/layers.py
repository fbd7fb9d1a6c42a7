"""Runs the layers of a transformers decoder on plain local tensors.

This saves the cost of dispatch, and keeps code such as the routing of experts from gathering. It is
exact because the probe in ``checks`` has confirmed that only attention mixes tokens. A layer that
contains any of the user's code runs on sharded tensors instead, so that code never sees a shard.

Inside a layer, gradients are multiplied by the number of ranks. The gradient of a parameter is
then that multiple of a partial sum, so its mean over the ranks is exact.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from ...operations.ring import refuse_create_graph
from ...utils import torch_internals as internals
from ...utils.compiler import disable_compile
from ...utils.precision import upcast
from ..data import own_method
from ..sharded.local import LinearMap, assemble, localize
from ..sharded.random import seed_shard
from ..sharded.tensor import is_split, layout_of
from .attention import ShardedMask, unsupported
from .checks import is_stock

if TYPE_CHECKING:
    from ..sharded.layout import Layout


class LocalForward:
    """Replaces a layer's ``forward``: unwraps its sharded arguments, and wraps its outputs."""

    def __init__(self, layer: nn.Module, name: str, model: nn.Module) -> None:
        self.layer, self.name, self.model = layer, name, model
        self.__wrapped__ = own_method(layer, "forward")

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the layer, on local tensors if that is known to be exact."""
        layout = self._local_layout([*args, *kwargs.values()])
        if layout is None:
            return self.__wrapped__(*args, **kwargs)
        args, kwargs, restore = self._enter(args, kwargs, layout)
        try:
            output = self.__wrapped__(*args, **kwargs)
        finally:
            restore()
        return self._exit(output, layout)

    @disable_compile
    def _local_layout(self, arguments: list[Any]) -> Layout | None:
        """Return the layout of the hidden states, or None if the layer must see whole tensors."""
        mask = next((x for x in arguments if isinstance(x, ShardedMask)), None)
        if mask is None or mask.layout is None:
            return None
        # Layers that exchange tensors through a dictionary must all run in the same way.
        scope = self.model if any(isinstance(x, Mapping) for x in arguments) else self.layer
        if not is_stock(scope):
            return None
        split = mask.layout.splits[-2]
        for x in internals.pytree.tree_leaves([x for x in arguments if not isinstance(x, Mapping)]):
            if is_split(x) and list(layout_of(x).splits.values()) == [split]:
                continue
            if isinstance(x, Tensor) and (x.requires_grad or split.size in x.shape):
                return None
        return mask.layout

    @disable_compile
    def _enter(self, args: Any, kwargs: dict[str, Any], layout: Layout) -> Any:
        def unwrap(x: Any) -> Any:
            if type(x) in (tuple, list):
                return type(x)(map(unwrap, x))
            if isinstance(x, ShardedMask):
                return replace(x, layout=None)
            if not is_split(x):
                return x
            return LinearMap.apply(
                localize(x, layout_of(x)), Tensor.detach, lambda grad: grad / size
            )  # type: ignore[no-untyped-call]

        size = len(layout.splits[-2].group.ranks)
        with internals.disable_subclass_functions():
            args, kwargs = unwrap(args), {name: unwrap(x) for name, x in kwargs.items()}
        # Only some ranks may reach the dropout of an expert.
        draws = any(isinstance(m, nn.Dropout) and m.training and m.p for m in self.layer.modules())
        return args, kwargs, seed_shard(layout, layout.exchange.device, draws=draws)

    @disable_compile
    def _exit(self, output: Any, layout: Layout) -> Any:
        if type(output) in (tuple, list):
            return type(output)(x if x is None else self._exit(x, layout) for x in output)
        split = layout.splits[-2]
        if not isinstance(output, Tensor) or output.dim() < 3 or output.size(1) != split.count:
            raise unsupported(self.name, "it returns something other than one row per token")
        parameters = {
            name: p for name, p in self.layer.named_parameters(self.name) if p.requires_grad
        }
        if parameters and torch.is_grad_enabled() and not output.requires_grad:
            output = output.detach().requires_grad_()  # Other ranks may have used an expert.
        backward = partial(_enter_backward, parameters, layout)
        output = LinearMap.apply(output, Tensor.detach, backward)  # type: ignore[no-untyped-call]
        with internals.disable_subclass_functions():
            return assemble(output, layout.moved({-2: 1 - output.dim()}))


def _enter_backward(parameters: Mapping[str, Tensor], layout: Layout, grad: Tensor) -> Tensor:
    """Scale the gradient that enters a layer. Average its parameters' gradients if DDP will not."""
    exchange, (axis,) = layout.exchange, layout.axes
    size = len(layout.splits[-2].group.ranks)
    refuse_create_graph("context_parallel", exchange)

    def average(name: str, grad: Tensor | None) -> Tensor | None:
        if grad is None:
            return None
        # The key makes ranks that reach different parameters raise a mismatch.
        return exchange.all_reduce({name: upcast(grad)}, axis=axis)[name].div(size).to(grad.dtype)

    if not internals.is_plain_backward():
        for name, parameter in parameters.items():
            internals.after_backward(parameter.register_hook(partial(average, name)).remove)
    return grad * size
