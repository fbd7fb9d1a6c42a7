"""Runs a transformers model's layers, and the blocks directly inside them.

A module can run in two ways. Running on **sharded** tensors is always correct. Running on plain
**local** tensors, which contain only this rank's tokens, avoids the dispatch overhead and lets MoE
layers route tokens without a gather. However, it's only correct if all of these conditions hold:

1. The probe showed that the module doesn't mix tokens anywhere except in attention.
2. The call's arguments look like the ones the probe tested, so we know how to slice them by token.
3. The module doesn't contain any user code, which must never see a local shard.

``LayerForward.obstacle`` checks these conditions on every call. If a layer doesn't qualify, its
blocks (e.g. the MLP) are checked individually and may still run on local tensors. The
``collectives.parallel`` logger reports the reason at ``DEBUG`` level. A layer that does qualify has
about a third of the host overhead.

Inside a module that runs on local tensors, gradients are scaled by the number of ranks. Each rank's
parameter gradient is then a scaled partial sum, so averaging across ranks gives the exact gradient.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from .. import torch_internals as internals
from .._core import (
    after_backward,
    disable_compile,
    is_plain_backward,
    pickled_class,
    rank_error,
    upcast,
)
from ..arguments import CallArguments
from ..sharded import ShardedTensor, full_tensor
from ..sharded.generators import seed_shard
from ..sharded.layout import Layout, Split
from ..sharded.local import assemble, linear_map, localize
from ..sharded.tensor import is_split, layout_of
from .allowlist import is_allowlisted
from .attention import (
    BATCH_ARGUMENTS,
    AttentionCall,
    LocalMask,
    Projections,
    attend_by_heads,
    attend_on_ring,
    output_layout,
    uses_ring,
)
from .cache import find_caches
from .compiling import compile_only_callees, skip_deprecation_wrapper
from .hub_kernels import guard_kernels
from .kernels import has_sharded_argument
from .masks import LazyMask, MaskRecipe
from .routers import recorded_router_logits, records_router_logits, router_layout
from .state import ProbedForward, TextConversion, TokenArguments

_logger = logging.getLogger(__name__)


class Obstacle(Enum):
    """The reason a module has to run on sharded tensors instead of local ones for a given call."""

    # The module mixes tokens outside of attention, or the probe could not test it.
    FAILED_PROBE = auto()
    # The call requests intermediate results from the layers, such as attention weights.
    INNER_OUTPUTS = auto()
    # The module would write only this rank's tokens to a cache.
    CACHE = auto()
    # The first sharded argument doesn't have shape (batch_size, seq_len, ...) with at least one
    # token per rank.
    NO_HIDDEN_STATES = auto()
    # The user built or modified the mask. We can only take over attention through a lazy mask.
    FOREIGN_MASK = auto()
    # The layers share tensors through a dict, so they must be either all local or all sharded.
    SHARED_DICTIONARY = auto()
    # A tensor argument requires grad or might have per-token values, but we don't know how to slice
    # it by token.
    UNTESTED_TENSOR = auto()
    # A user-defined hook, patched method or class would see a local shard.
    USER_CODE = auto()


@pickled_class("parallel.layer_forward")
class LayerForward(ProbedForward):
    """Overrides ``forward`` for a layer, or for a block directly inside a layer.

    Attributes:
        path: The module's qualified name within the text model.
    """

    conversion: TextConversion

    def __init__(self, conversion: TextConversion, module: nn.Module, path: str) -> None:
        super().__init__(conversion, module)
        self.path = path

    @compile_only_callees
    def _run(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Run the module in the cheapest way that's known to be correct.

        Under ``torch.compile``, only the module's own code is compiled. If Dynamo traced through
        this object, it would guard on the object's identity, so every layer would need separate
        graphs. It would also compile every helper that isn't explicitly disabled.
        """
        if not has_sharded_argument(*args, **kwargs):
            return self.original(*args, **kwargs)
        if internals.active_compiler() is not None:
            skip_deprecation_wrapper()
        local_call = self._begin_local_call(args, kwargs)
        if local_call is None:
            output = self.original(*args, **kwargs)
        else:
            try:
                output = self.original(*local_call.args, **local_call.kwargs)
            finally:
                local_call.restore_generator()
            output = local_call.finish(output)
        self._remember_inner_outputs(output)
        return output

    @disable_compile
    def _begin_local_call(
        self, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> _LocalCall | None:
        arguments = self.bind(args, kwargs)
        obstacle = self.obstacle(arguments)
        if obstacle is not None:
            _logger.debug("%s runs on sharded tensors: %s", self.path, obstacle.name)
            return None
        return _LocalCall(self, arguments)

    def obstacle(self, arguments: CallArguments) -> Obstacle | None:
        """Return the reason this call needs sharded tensors, or None if it can use local ones."""
        conversion = self.conversion
        tested = self.token_arguments
        if tested is None:
            return Obstacle.FAILED_PROBE
        if self._has_inner_outputs(arguments):
            return Obstacle.INNER_OUTPUTS
        if find_caches(arguments):
            return Obstacle.CACHE

        hidden_states = _hidden_states(arguments)
        if hidden_states.dim() < 3:
            return Obstacle.NO_HIDDEN_STATES
        split = conversion.split(hidden_states.size(1))
        if split is None:
            return Obstacle.NO_HIDDEN_STATES

        for name in tested.masks:
            mask = arguments.get(name)
            if not isinstance(mask, LazyMask) or mask.is_edited:
                return Obstacle.FOREIGN_MASK
        for name, argument in arguments.items():
            if not _can_localize(name, argument, tested, split):
                return Obstacle.UNTESTED_TENSOR

        must_be_allowlisted = self.module
        if any(isinstance(argument, Mapping) for argument in arguments.values()):
            if any(layer.token_arguments is None for layer in conversion.layers):
                return Obstacle.SHARED_DICTIONARY
            # A dict argument can carry this layer's local shards to any other layer, so the entire
            # text model must be allowlisted.
            must_be_allowlisted = conversion.text_model
        if not is_allowlisted(must_be_allowlisted):
            return Obstacle.USER_CODE
        return None

    def _has_inner_outputs(self, arguments: CallArguments) -> bool:
        """Return whether the call requests outputs that ``_LocalCall`` can't reassemble."""
        requested = self.conversion.inner_outputs
        if "output_attentions" in requested or arguments.get("output_attentions"):
            return True
        if "output_router_logits" in requested or arguments.get("output_router_logits"):
            return not records_router_logits(self.conversion.text_model)
        return False

    @disable_compile
    def _remember_inner_outputs(self, output: object) -> None:
        """Save the conversion's ``inner_outputs`` now, and restore them when backward gets here.

        An activation checkpoint must recompute the module exactly as it first ran, even if the
        model was called with different options in between.
        """
        conversion = self.conversion
        inner_outputs = conversion.inner_outputs

        def restore(_grad: Tensor) -> None:
            conversion.inner_outputs = inner_outputs
            guard_kernels(self.module)  # A call to train() may have installed them again.

        for x in _tensors_in(output):
            if x.requires_grad:
                x.register_hook(restore)


def _tensors_in(tree: object) -> list[Tensor]:
    """Return the tensors in a pytree, with a fast path for the most common layer arguments."""
    if isinstance(tree, Tensor):
        return [tree]
    if tree is None or isinstance(tree, bool):
        return []
    return internals.leaves_of_type(Tensor, tree)


def _hidden_states(arguments: CallArguments) -> Tensor:
    """Return the hidden states. Their name varies by model, so take the first sharded argument."""
    return next(x for x in arguments.values() if isinstance(x, ShardedTensor))


def _can_localize(name: str, argument: object, tested: TokenArguments, split: Split) -> bool:
    """Return whether every tensor in an argument can be sliced by token or doesn't need to be."""
    if name in BATCH_ARGUMENTS or name in tested.masks:
        return True
    if isinstance(argument, Mapping):
        return True  # It contains tensors that other local layers stored there.
    for x in _tensors_in(argument):
        if name in tested.rows and _has_token_rows(name, x, split):
            continue
        may_depend_on_tokens = isinstance(x, ShardedTensor) or split.size in x.shape
        if may_depend_on_tokens or x.requires_grad:
            return False
    return True


def _has_token_rows(name: str, x: Tensor, split: Split) -> bool:
    """Return whether we can identify a tensor's token dimension."""
    if name == "position_ids" and x.shape[-1:] == (split.size,):
        return True
    return is_split(x) and list(layout_of(x).splits.values()) == [split]


class _LocalCall:
    """Converts the arguments and results for one call that runs a module on local tensors.

    Attributes:
        args: The local positional arguments.
        kwargs: The local keyword arguments.
        restore_generator: Must be called when the module finishes. Until then, each rank generates
            different random numbers.
    """

    def __init__(self, forward: LayerForward, arguments: CallArguments) -> None:
        self._batch_size, seq_len = _hidden_states(arguments).shape[:2]
        self._forward = forward
        self._trainable: dict[str, Tensor] = {}
        self._layout = forward.conversion.layout(seq_len, dim=-2)
        self._position_ids: Tensor | None = arguments.get("position_ids")
        self._earlier_router_logits = len(recorded_router_logits())

        changes = {}
        with internals.disable_subclass_functions():
            for name, argument in arguments.items():
                if name not in BATCH_ARGUMENTS:
                    changes[name] = self._localize(argument)
        local = arguments.replace(changes)
        self.args = local.args
        self.kwargs = local.kwargs

        # An expert's dropout may only run on some ranks, so check for dropout up front.
        uses_rng = _has_active_dropout(forward.module)
        device = self._layout.exchange.device
        self.restore_generator = seed_shard(self._layout, device, uses_rng=uses_rng)

    def _localize(self, argument: Any) -> object:
        if type(argument) in (tuple, list):
            return type(argument)(self._localize(x) for x in argument)
        if isinstance(argument, LazyMask):
            attend = partial(_attend_locally, argument.recipe, self._layout, self._position_ids)
            return LocalMask(attend)
        if isinstance(argument, Tensor) and argument is self._position_ids:
            return localize(argument, self._layout.moved({-2: -1}))
        if is_split(argument):
            return _enter_module(argument, layout_of(argument))
        return argument

    @disable_compile
    def finish(self, output: Any) -> object:
        """Return what the module would have returned on sharded tensors."""
        parameters = self._forward.module.named_parameters(prefix=self._forward.path)
        self._trainable = {name: p for name, p in parameters if p.requires_grad}
        recorded = recorded_router_logits()
        for index in range(self._earlier_router_logits, len(recorded)):
            logits = recorded[index]
            layout = router_layout(logits, self._layout, self._batch_size)
            recorded[index] = self._exit(logits, layout)
        return self._assemble(output)

    def _assemble(self, output: Any) -> object:
        if output is None:
            return None
        if type(output) in (tuple, list):
            return type(output)(self._assemble(x) for x in output)
        token_dim = 1 - output.dim()  # This is dimension 1, counted from the end.
        if self._trainable and torch.is_grad_enabled() and not output.requires_grad:
            # None of this rank's tokens were routed to a trainable expert. Other ranks' tokens may
            # have been, so this rank still has to take part in the backward pass.
            output = output.detach().requires_grad_()
        return self._exit(output, self._layout.moved({-2: token_dim}))

    def _exit(self, x: Tensor, layout: Layout) -> Tensor:
        """Convert a result to a sharded tensor, with a hook that runs when backward reaches it."""
        if x.requires_grad:
            x = _with_backward(x, partial(_begin_backward, self._trainable, self._layout))
        return _exit_module(x, layout)


def _has_active_dropout(root: nn.Module) -> bool:
    for module in root.modules():
        if isinstance(module, nn.Dropout) and module.training and module.p > 0:
            return True
    return False


def _attend_locally(
    recipe: MaskRecipe,
    layout: Layout,
    position_ids: Tensor | None,
    call: AttentionCall,
    qkv: Projections,
) -> Tensor:
    """Compute attention for a module that's running on local tensors."""
    if uses_ring(call, qkv, recipe):
        return attend_on_ring(call, qkv, recipe)
    if position_ids is not None and call.options.get("position_ids") is not None:
        # Flash attention uses position_ids to find document boundaries, so it needs all of them.
        options = call.options | {"position_ids": full_tensor(position_ids)}
        call = replace(call, options=options)
    sharded_qkv = qkv.map(partial(_exit_module, layout=layout))
    output = attend_by_heads(call, sharded_qkv, recipe)
    with internals.disable_subclass_functions():
        return _enter_module(output, output_layout(layout)).clone()


def _enter_module(x: Tensor, layout: Layout) -> Tensor:
    """Return this rank's shard of an input to a module that runs on local tensors.

    Inside the module, gradients are scaled by the number of ranks. In backward, we divide the
    input's gradient by that number to undo the scaling.
    """
    return _with_backward(localize(x, layout), lambda grad: grad / layout.shard_count)


def _exit_module(x: Tensor, layout: Layout) -> Tensor:
    """Wrap a local tensor that a module computed in a sharded tensor.

    In backward, we multiply its gradient by the number of ranks. Averaging the module's parameter
    gradients across ranks then gives their sum.
    """
    with internals.disable_subclass_functions():
        scaled = _with_backward(x, lambda grad: grad * layout.shard_count)
        return assemble(scaled, layout, like=x)


def _with_backward(x: Tensor, backward: Callable[[Tensor], Tensor]) -> Tensor:
    """Return ``x``, but pass its gradient through a function."""
    return linear_map(x, forward=Tensor.detach, backward=backward)


def _begin_backward(parameters: Mapping[str, Tensor], layout: Layout, grad: Tensor) -> Tensor:
    """Average a local module's parameter gradients across ranks in cases where DDP won't.

    This runs for each of the module's outputs, because the backward pass may start from any of
    them. Averaging a second time is harmless.
    """
    if torch.is_grad_enabled():
        problem = "double backward is not supported (create_graph=True)"
        raise rank_error(layout.exchange, "context_parallel", problem)
    if not is_plain_backward():
        for name, parameter in parameters.items():
            handle = parameter.register_hook(partial(_average, name, layout))
            after_backward(handle.remove)
    return grad


def _average(name: str, layout: Layout, grad: Tensor | None) -> Tensor | None:
    """Average the gradient of parameter ``name`` across ranks."""
    if grad is None:
        return None
    total = upcast(grad)
    for axis in layout.axes:
        # Dict keys are compared across ranks, so we get a mismatch error if the ranks are reducing
        # different parameters.
        total = layout.exchange.all_reduce({name: total}, axis=axis)[name]
    mean = total / layout.shard_count
    return mean.to(grad.dtype)
