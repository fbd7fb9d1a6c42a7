"""Runs the layers of a transformers model, and the blocks directly inside them.

A module runs in one of two ways. On **sharded** tensors, it is always exact. On plain **local**
tensors, which hold only this rank's tokens, it saves the cost of dispatch, and the routing of
experts does not gather. That is exact only if all of the following hold:

1. The probe has shown that only attention mixes the module's tokens.
2. The call resembles that of the probe, so that each argument can be cut into local rows.
3. The module contains none of the user's code, which must never see a shard.

``LayerForward.obstacle`` tests these conditions in each call. If a layer fails, then its blocks,
such as the MLP, get their own chance.

Inside a local module, gradients are multiplied by the number of ranks. The gradient of a parameter
is then that multiple of a partial sum, so its mean over the ranks is exact.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from .. import torch_internals as internals
from .._core import (
    after_backward,
    disable_compile,
    inline_or_skip,
    is_plain_backward,
    pytree,
    rank_error,
    upcast,
)
from ..conversion import Attachment
from ..sharded import ShardedTensor, full_tensor
from ..sharded.generators import seed_shard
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
from .kernels import has_sharded_argument
from .masks import LazyMask, MaskRecipe
from .routers import recorded_router_logits, records_router_logits, router_layout
from .state import ProbedForward

if TYPE_CHECKING:
    from collections.abc import Callable

    from ..arguments import CallArguments
    from ..sharded.layout import Layout, Split
    from .state import TextConversion, TokenArguments

_logger = logging.getLogger(__name__)


class Obstacle(Enum):
    """Why a call of a module runs on sharded tensors instead of local ones."""

    # The module mixes tokens outside of attention, or the probe could not test it.
    FAILED_PROBE = auto()
    # The call asks for results from inside the layers, such as attention weights.
    INNER_OUTPUTS = auto()
    # The module would write its local rows into a cache.
    CACHE = auto()
    # The first sharded argument is not (batch_size, seq_len, ...) with a token for each rank.
    NO_HIDDEN_STATES = auto()
    # The user has built or edited the mask. Only a lazy one can stand in for attention.
    FOREIGN_MASK = auto()
    # Layers that exchange tensors through a dictionary must all run in the same way.
    SHARED_DICTIONARY = auto()
    # An argument may depend on the tokens or needs a gradient, and we cannot cut it into rows.
    UNTESTED_TENSOR = auto()
    # A hook, a patched method or a class of the user's would see a shard.
    USER_CODE = auto()


class LayerForward(ProbedForward, Attachment):
    """Replaces ``forward`` of a layer, or of a block directly inside one.

    Attributes:
        path: The name of the module within the text model.
    """

    conversion: TextConversion

    def __init__(self, conversion: TextConversion, module: nn.Module, path: str) -> None:
        super().__init__(module, "forward")
        conversion.add_attachment(self)
        self.path = path

    @inline_or_skip
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module in the cheapest way that is known to be exact."""
        if self.is_bypassed():
            return self.original(*args, **kwargs)
        return self._run(args, kwargs)

    @compile_only_callees
    def _run(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        """Run the module, whose own code is compiled if the caller is.

        A graph that went through this object would be guarded by its identity, so each layer would
        need graphs of its own. Dynamo would also compile each helper that is not disabled.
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
        """Return why a call must see full tensors, or None if it can run on local ones."""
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
            must_be_allowlisted = (
                conversion.text_model
            )  # The dictionary carries rows to all layers.
        if not is_allowlisted(must_be_allowlisted):
            return Obstacle.USER_CODE
        return None

    def _has_inner_outputs(self, arguments: CallArguments) -> bool:
        """Return whether the call has results that ``_LocalCall`` could not assemble."""
        requested = self.conversion.inner_outputs
        if "output_attentions" in requested or arguments.get("output_attentions"):
            return True
        if "output_router_logits" in requested or arguments.get("output_router_logits"):
            return not records_router_logits(self.conversion.text_model)
        return False

    @disable_compile
    def _remember_inner_outputs(self, output: object) -> None:
        """Make a checkpoint replay the module as it ran, even if other calls have come between."""
        conversion = self.conversion
        inner_outputs = conversion.inner_outputs

        def restore(_grad: Tensor) -> None:
            conversion.inner_outputs = inner_outputs

        for x in _tensors_in(output):
            if x.requires_grad:
                x.register_hook(restore)


def _tensors_in(tree: object) -> list[Tensor]:
    """Return the tensors of a pytree. Most arguments of a layer need no traversal."""
    if isinstance(tree, Tensor):
        return [tree]
    if tree is None or isinstance(tree, bool):
        return []
    return [x for x in pytree.tree_leaves(tree) if isinstance(x, Tensor)]


def _hidden_states(arguments: CallArguments) -> Tensor:
    """Return the first sharded argument. Each model has its own name for it."""
    return next(x for x in arguments.values() if isinstance(x, ShardedTensor))


def _can_localize(name: str, argument: object, tested: TokenArguments, split: Split) -> bool:
    """Return whether each tensor in an argument can be cut into rows, or needs no cutting."""
    if name in BATCH_ARGUMENTS or name in tested.masks:
        return True
    if isinstance(argument, Mapping):
        return True  # It holds what other local layers have put there.
    for x in _tensors_in(argument):
        if name in tested.rows and _has_token_rows(name, x, split):
            continue
        may_depend_on_tokens = isinstance(x, ShardedTensor) or split.size in x.shape
        if may_depend_on_tokens or x.requires_grad:
            return False
    return True


def _has_token_rows(name: str, x: Tensor, split: Split) -> bool:
    """Return whether we know in which dimension a tensor has its tokens."""
    if name == "position_ids" and x.shape[-1:] == (split.size,):
        return True
    return is_split(x) and list(layout_of(x).splits.values()) == [split]


class _LocalCall:
    """One call of a module on local tensors: converts its arguments, and then its results.

    Attributes:
        args: The local arguments to pass by position.
        kwargs: Those to pass by keyword.
        restore_generator: Must be called when the module ends. Until then, each rank draws its own
            random numbers.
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

        # Only some ranks may reach the dropout of an expert.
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
            # This rank's tokens have reached no trainable expert, but it must still run the
            # backward pass together with the ranks whose tokens have.
            output = output.detach().requires_grad_()
        return self._exit(output, self._layout.moved({-2: token_dim}))

    def _exit(self, x: Tensor, layout: Layout) -> Tensor:
        """Turn a result into a sharded tensor, through which backward enters the module."""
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
    """Compute the attention of a module that runs on local tensors."""
    if uses_ring(call, qkv, recipe):
        return attend_on_ring(call, qkv, recipe)
    if position_ids is not None and call.options.get("position_ids") is not None:
        # Flash attention finds the documents of the whole sequence in them.
        options = call.options | {"position_ids": full_tensor(position_ids)}
        call = replace(call, options=options)
    sharded_qkv = qkv.map(partial(_exit_module, layout=layout))
    output = attend_by_heads(call, sharded_qkv, recipe)
    with internals.disable_subclass_functions():
        return _enter_module(output, output_layout(layout)).clone()


def _enter_module(x: Tensor, layout: Layout) -> Tensor:
    """Return this rank's rows, whose gradient loses the factor of a local module on its way out."""
    return _with_backward(localize(x, layout), lambda grad: grad / layout.shard_count)


def _exit_module(x: Tensor, layout: Layout) -> Tensor:
    """Return a sharded tensor, whose gradient gains the factor of a local module on its way in."""
    with internals.disable_subclass_functions():
        scaled = _with_backward(x, lambda grad: grad * layout.shard_count)
        return assemble(scaled, layout, like=x)


def _with_backward(x: Tensor, backward: Callable[[Tensor], Tensor]) -> Tensor:
    """Return ``x``, but pass its gradient through a function."""
    return linear_map(x, forward=Tensor.detach, backward=backward)


def _begin_backward(parameters: Mapping[str, Tensor], layout: Layout, grad: Tensor) -> Tensor:
    """Average the gradients of a local module's parameters, if DDP will not.

    Each result of the module does so, because backward may enter through any of them. A second
    average changes nothing.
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
    """Return the mean over the ranks of the gradient of the parameter ``name``."""
    if grad is None:
        return None
    total = upcast(grad)
    for axis in layout.axes:
        # Ranks compare the key, so those that reach different parameters raise a mismatch.
        total = layout.exchange.all_reduce({name: total}, axis=axis)[name]
    mean = total / layout.shard_count
    return mean.to(grad.dtype)
