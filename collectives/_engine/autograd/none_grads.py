"""Prepares the graph upstream of an exchange for a ``None`` gradient.

An exchange may return a gradient on only some ranks, e.g. in a broadcast or at the boundary of a
non-periodic ring. DDP can handle that, but FSDP and DeepSpeed ZeRO only reduce the gradients that
exist locally. They would either hang or silently sum gradients from different parameters.

To prevent that, we give their parameters zeros instead of ``None``. We insert the zeros at the
parameter rather than at the exchange, because a non-finite derivative anywhere in between would
turn them into NaN.

For the same reason, custom Functions need a filter. These include compiled graphs and reentrant
checkpoints. If a Function only leads to unused results, a single process never runs its backward,
but ``join`` does, and autograd passes it zeros instead of ``None``. We call its node *idle*. It
still has to run, since it may communicate, but the filter discards what it returns unless it got a
gradient from another rank.

A Function may also return ``None`` by itself, as a straight-through quantizer does for its
codebook. The ranks with a real gradient don't run this code, so they leave the codebook at
``None``. Under FSDP2, the other ranks must do the same, so we only follow a ``None`` that's ours.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, override

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from ..._protocol.plan import Spec
from ..._utils.capture import is_capturing
from ..._utils.torch_internals import (
    forward_ad_active,
    function_module,
    is_hook_node,
    is_plain_backward,
    is_sparse_embedding_node,
    is_to_local_node,
    pytree,
    running_node,
    transforms_active,
)
from ..._utils.torch_internals.fsdp2 import is_sharded_parameter, uses_fsdp2
from ..order import TOKEN_SHAPE
from ..validation import are_plain
from .derivatives import none_at

_PREPARED = "collectives.prepared_for_none"
_FILTER = "collectives.filter"
# Our own Functions already handle None, and ZeRO stage 3 relies on the zeros from its Functions.
_UNFILTERED = ("collectives._engine", "collectives.parallel.sharded", "deepspeed.runtime.zero")


def propagate_none_grads(ctx: Any) -> None:
    """Propagate ``None`` from an autograd node to the leaves, but give sharded parameters zeros.

    Call this from any ``backward`` that may return ``None`` while other ranks return a gradient.

    We follow the ``None`` from node to node as the backward pass runs, and stop where it meets a
    real gradient. So logging ``all_reduce(loss)`` doesn't cost a walk over the model.
    """
    for parent, _ in ctx.next_functions:
        _prepare_for_none(parent)


def prepare_enclosing_checkpoint() -> None:
    """Let ``None`` leave a reentrant checkpoint, if one is rerunning the calling exchange.

    The checkpoint's nested backward pass ends at copies of its inputs, so we can't follow ``None``
    from there to the rest of the graph.
    """
    if node := running_node():
        propagate_none_grads(node)


def _prepare_for_none(node: Any) -> None:
    if node is None or _PREPARED in node.metadata:
        return
    node.metadata[_PREPARED] = True
    # Pass None through the identity nodes that FSDP2 and module backward hooks insert.
    if is_hook_node(node):
        node.set_materialize_grads(False)
    elif is_to_local_node(node):
        # Turn None into zeros at DTensor.to_local's node, which wraps them in a DTensor.
        # DTensor's other Functions would fail if they were given plain zero tensors.
        node.set_materialize_grads(True)
    else:
        add_filter(node)
    leaf = getattr(node, "variable", None)
    if isinstance(leaf, torch.nn.Parameter) and is_sharded_parameter(leaf):
        node.register_prehook(partial(_fill_none_grad, leaf))
    # Stop at sparse embeddings. They're never sharded, and SparseAdam rejects dense zeros.
    is_end = not node.next_functions or is_sparse_embedding_node(node)
    if not is_end and _FILTER not in node.metadata:  # A filter follows None by itself.
        node.register_hook(_follow_none_grads)


def _follow_none_grads(gradients: Sequence[Tensor | None], _: object) -> None:
    """Prepare the nodes that the running node is about to pass ``None`` to."""
    node: Any = running_node()
    for gradient, (parent, _) in zip(gradients, node.next_functions, strict=True):
        if gradient is None:
            _prepare_for_none(parent)


def add_filter(node: Any) -> None:
    """If ``node`` belongs to a custom Function that may get zeros for ``None``, filter it."""
    module = function_module(node)
    if module is None or module.startswith(_UNFILTERED):
        return
    if _FILTER not in node.metadata and not hasattr(node, "chain_position"):
        # We can only tell that a None is the Function's own if it never gets one. That isn't
        # possible for DTensor's Functions or for our operator, which can't take zeros instead.
        needs_none = module.startswith("torch.distributed.tensor") or hasattr(node, "is_on_chain")
        gets_zeros = uses_fsdp2() and not needs_none
        if gets_zeros:
            node.set_materialize_grads(True)
        gradient_filter = node.metadata[_FILTER] = GradientFilter(gets_zeros=gets_zeros)
        node.register_prehook(gradient_filter.before_backward)
        node.register_hook(gradient_filter.after_backward)


def running_filter() -> GradientFilter:
    """Return the running autograd node's filter, or one that has no effect if it has none."""
    node: Any = running_node()
    return GradientFilter() if node is None else node.metadata.get(_FILTER, GradientFilter())


class GradientFilter:
    """Replaces a custom Function's gradients with ``None`` if they only come from zeros.

    Args:
        gets_zeros: Whether we know that the Function gets zeros instead of ``None``.
    """

    def __init__(self, *, gets_zeros: bool = False) -> None:
        self._gets_zeros = gets_zeros
        self._checkpoint_inputs: list[Any] = []  # Their nodes in an idle checkpoint's nested pass.
        self._is_idle = False
        self._dropped: set[int] = set()

    def before_backward(self, gradients: Sequence[Tensor | None]) -> None:
        """Check whether the node is idle."""
        has_gradient = any(x is not None and x.shape != TOKEN_SHAPE for x in gradients)
        # A CUDA graph can't depend on the gradients' values.
        self._is_idle = not has_gradient and not is_capturing()
        self._dropped.clear()
        node: Any = running_node()
        if self._is_idle and hasattr(node, "run_function"):
            # A reentrant checkpoint accumulates its parameters' gradients in a nested backward
            # pass, so that pass also has to start from None.
            node.run_function = partial(self._recompute, node.run_function)

    def _recompute(self, function: Callable[..., object], *args: object) -> object:
        outputs = function(*args)
        if not self._is_idle:
            return outputs
        tensors = [x for x in args if isinstance(x, Tensor)]
        self._checkpoint_inputs = [x.requires_grad and get_gradient_edge(x).node for x in tensors]
        return pytree.tree_map_only(Tensor, partial(_Unused.apply, self), outputs)

    def stand_for_none(self, gradients: Sequence[Tensor | None]) -> bool:
        """Return whether the node is idle and ``gradients`` have nothing from other ranks."""
        if not self._is_idle:
            return False
        # The only values that zeros can lead to are zero and NaN.
        tensors = [x for x in gradients if x is not None]
        return are_plain(tensors) and not any(x.detach().nan_to_num().any() for x in tensors)

    def keep_gradients(self) -> None:
        """Record that the node's gradients are real, even if they're zero or NaN."""
        self._is_idle = False

    def drop(self, indices: Sequence[int]) -> None:
        """Replace the gradients for these of the node's ``next_functions`` with ``None``."""
        self._dropped.update(indices)

    def after_backward(self, gradients: Sequence[Tensor | None], _: object) -> tuple[Any, ...]:
        """Return the gradients that the node should pass on."""
        if self.stand_for_none(gradients):
            self.drop(range(len(gradients)))
        kept = none_at(self._dropped, gradients)
        node: Any = running_node()
        own = self._find_own_nones(gradients)
        for i, (gradient, (parent, _)) in enumerate(zip(kept, node.next_functions, strict=True)):
            if gradient is None and i not in own:
                _prepare_for_none(parent)
        return tuple(kept)

    def _find_own_nones(self, gradients: Sequence[Tensor | None]) -> set[int]:
        """Return which gradients would also be ``None`` on a rank whose node isn't idle."""
        inputs, self._checkpoint_inputs = self._checkpoint_inputs, []
        if not self._gets_zeros:
            return set()
        nones = {i for i, x in enumerate(gradients) if x is None}
        if not inputs:
            return nones
        if len(inputs) != len(gradients):  # A custom checkpoint, whose inputs we can't match up.
            return set()
        # The nested pass started from our None, so only count the inputs that it didn't reach.
        return {i for i in nones if not inputs[i] or _PREPARED not in inputs[i].metadata}


class _Unused(torch.autograd.Function):
    """An identity function that turns the zeros from an idle checkpoint back into ``None``."""

    @staticmethod
    @override
    def forward(ctx: Any, gradient_filter: GradientFilter, x: Tensor) -> Tensor:
        ctx.gradient_filter = gradient_filter
        return x.detach()

    @staticmethod
    @override
    def backward(ctx: Any, zeros: Tensor) -> tuple[None, Tensor | None]:
        if not is_plain_backward():
            # A hand-written checkpoint that calls torch.autograd.grad may not allow None. It
            # returns all of its gradients, so the filter will discard them.
            return None, zeros
        ctx.gradient_filter.keep_gradients()  # Any gradient in this pass comes from another rank.
        propagate_none_grads(ctx)
        return None, None


def replace_placeholders(
    specs: Sequence[Spec], devices: Sequence[torch.device], placeholders: Sequence[Tensor]
) -> list[Tensor]:
    """Replace a receiver's ``placeholders`` with dummy tensors that are never read.

    The placeholders don't get a gradient, but they stay in the graph, because DDP and FSDP wait for
    the backward pass to reach the parameters they were computed from.
    """
    keys = list(zip(specs, devices, strict=True))
    dummies = {
        (spec, device): torch.empty((), dtype=spec.dtype, device=device).expand(spec.shape)
        for spec, device in set(keys)
    }
    tensors = [dummies[key] for key in keys]
    has_graph = any(x.requires_grad for x in placeholders)
    if not has_graph or transforms_active() or forward_ad_active():
        return tensors
    return list(Replace.apply(tensors, *placeholders))


class Replace(torch.autograd.Function):
    """Returns ``tensors``, and keeps ``placeholders`` in the graph without a gradient."""

    @staticmethod
    @override
    def forward(ctx: Any, tensors: list[Tensor], *placeholders: Tensor) -> tuple[Tensor, ...]:
        ctx.set_materialize_grads(False)
        ctx.like = [(x.shape, x.dtype, x.device) for x in placeholders]
        return tuple(x.detach() for x in tensors)

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        recorded = [x for x in gradients if x is not None and x.requires_grad]
        if not recorded:
            return (None,) * len(ctx.needs_input_grad)
        # With create_graph=True, the next backward pass can only reach the exchange through these
        # zeros.
        zero = recorded[0].flatten()[:0].sum().real
        zeros = [zero.to(device, dtype).expand(shape).clone() for shape, dtype, device in ctx.like]
        return None, *zeros


def _fill_none_grad(parameter: Tensor, gradients: Sequence[Tensor | None]) -> None:
    # Hooks aren't allowed to replace None with a tensor, so set .grad directly. The hooks that
    # reduce .grad run after this one.
    if gradients[0] is None and parameter.grad is None and parameter.requires_grad:
        parameter.grad = torch.zeros_like(parameter, dtype=getattr(parameter, "grad_dtype", None))
