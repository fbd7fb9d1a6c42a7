"""Raises an error if ``torch.autograd.grad`` or ``backward(inputs=...)`` skips an exchange.

If both the sender and the receiver skip an exchange's backward, nothing hangs, but the sender's
gradient is missing the receiver's contribution. We catch this with a hook on each tensor that was
sent, and on the leaves that it depends on. The sender may only want its local gradient, but we
can't tell, so the error gives the fix for both meanings.

We only check a rank if none of the tensors it receives require grad. When tensors that require grad
are sent in both directions, skipping the exchange is usually harmless. For example, a
physics-informed neural network (PINN) sends ``u`` and then computes the local ``du/dx``. If a loss
does use the result, its rank will run the backward exchange, so the peer must either run it too or
raise an error.

This check walks the graph behind a one-way send in every step. Any step could add a new leaf, and
PyTorch can't list a graph's leaves or tell us when ``torch.autograd.grad`` starts. With a hook for
the latter, we'd only have to walk the graph when it's called.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import Tensor
from torch.utils.hooks import unserializable_hook

from ..._protocol.description import Label
from ..._utils.autograd_graph import edges_without_tokens
from ..._utils.reporting import at_rank, see_docs
from ..._utils.torch_internals import (
    backward_has_inputs,
    forward_ad_active,
    inside_backward,
    saved_tensors_freed,
)
from ...errors import ExchangeError
from ..call import Call
from ..gradient_flow import GradientFlow

_WATCH = "collectives.watch"


def watch_backward(
    call: Call,
    label: Label | None,
    flow: GradientFlow,
    tensors: Sequence[Tensor],
    outputs: Sequence[Tensor | None],
) -> None:
    """Raise an error in any backward pass that reaches ``tensors`` but skips their exchange."""
    if not _needs_watch(call, flow.receives, is_one_way=flow.is_one_way):
        return
    sent = [tensors[i] for i in call.routing.remote_sends if tensors[i].requires_grad]
    nodes = [x.grad_fn for x in outputs if x is not None and x.grad_fn is not None]
    if sent and nodes:
        watch = _Watch(call, label, sent, roots=[x.grad_fn for x in sent])
        nodes[0].register_prehook(watch.stop)


def watch_compiled_backward(call: Call, label: Label, node: Any) -> None:
    """Like :func:`watch_backward`, but treat all of a compiled graph's inputs as sent."""
    if call.routing.remote_sends and _needs_watch(call, range(len(call.plan.receives))):
        node.register_prehook(_Watch(call, label, [], roots=[node]).stop)


def _needs_watch(call: Call, receives: Sequence[int], *, is_one_way: bool = False) -> bool:
    plan = call.plan
    if not is_one_way:  # A native collective's receives don't show whether it's one-way.
        for j in receives:
            if plan.receives[j].peer not in (None, call.communicator.rank):
                return False
        if plan.native and plan.native.name != "broadcast":
            return False
    if plan.collective and not call.is_chained:
        return False  # All ranks use a function's result or none does, e.g. if it's only logged.
    return not (inside_backward() or forward_ad_active())


class _Watch:
    """The hooks for one exchange. They're removed when its backward runs or its graph is freed."""

    def __init__(
        self, call: Call, label: Label | None, sent: Sequence[Tensor], roots: Sequence[Any]
    ) -> None:
        self._call = call
        self._label = label
        self._is_chained = call.is_chained and label is not None
        hooks = ExitStack()
        self._remove_hooks = weakref.finalize(self, hooks.close)
        hook = unserializable_hook(partial(_Watch._check, weakref.ref(self)))
        for x in {*sent, *self._find_leaves(roots)}:
            hooks.callback(x.register_hook(hook).remove)

    def stop(self, *_: object) -> None:
        """Remove the hooks."""
        self._remove_hooks()

    def _is_active(self) -> bool:
        if self._label is None or not self._is_chained:
            return self._remove_hooks.alive
        # After join(), the exchange belongs to the joined loss, so even exchange.grad() skips it.
        chain = self._call.communicator.order.find_chain(self._label.number)
        return self._remove_hooks.alive and chain is not None

    def _find_leaves(self, roots: Sequence[Any]) -> list[Tensor]:
        """Return the leaves behind ``roots``, except in graphs that are already being watched."""
        leaves = []
        stack = list(roots)
        while stack:
            node = stack.pop()
            if node is None:
                continue
            if hasattr(node, "variable") and not node.next_functions:
                leaves.append(node.variable)
                # Without a chain, a pipeline stage that drops the result frees its graph.
                if not self._is_chained:
                    node.metadata[_WATCH] = self
                continue
            watch = node.metadata.get(_WATCH)
            # A loss that's logged after its backward pass has a freed graph.
            if watch is self or (watch and watch._is_active()) or saved_tensors_freed(node):
                continue
            node.metadata[_WATCH] = self
            stack += [parent for parent, _ in edges_without_tokens(node)]
        # The numel() check filters out the root token, which is empty.
        return [x for x in leaves if x.requires_grad and x.numel()]

    @staticmethod
    def _check(reference: weakref.ref[_Watch], _: Tensor) -> None:
        self = reference()
        if self is None:
            return
        is_skipped = self._is_active() and backward_has_inputs()
        self.stop()
        if not is_skipped:
            return
        call = self._call
        start = "On all ranks," if self._is_chained else "Send it through an Exchange and"
        raise ExchangeError(
            "an input's gradient would be missing other ranks' contributions, because autograd"
            f" skipped {self._label or call.plan.operation} {at_rank(call.communicator)}. {start}"
            " replace torch.autograd.grad with exchange.grad, and backward(inputs=...) with"
            " exchange.join(loss).backward(inputs=...) or, if a rank only receives, with"
            " exchange.grad, adding its results (averaged, under DDP) to .grad. If a library takes"
            " the gradient, join the output you give it. For just the local gradient, compute it"
            f" before the exchange or send x.detach(). {see_docs('errors.md#incomplete-gradient')}"
        )
