"""Warns if ``torch.autograd.grad`` or ``backward(inputs=...)`` skips an exchange.

If both the sender and the receiver skip an exchange's backward, nothing hangs, but the gradient is
silently wrong. This comes up when computing gradient penalties or physical forces, which
differentiate with respect to a leaf that isn't a parameter. If that leaf feeds into an exchange and
gets its gradient before the exchange's backward runs, the peers' contributions are missing. We only
warn about this, because the user may actually want the local gradient.

We only check for skipped exchanges on a rank if none of the tensors it receives require grad. When
tensors that require grad are sent in both directions, skipping the exchange is usually harmless.
For example, a physics-informed neural network (PINN) sends ``u`` and then computes the local
``du/dx``. We also don't need to check a rank that sends a tensor computed from its leaf and then
uses the exchange's result. That rank will run the backward exchange, so its peer must either run it
too or raise an error.
"""

from __future__ import annotations

import warnings
import weakref
from collections import Counter
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.utils.hooks import unserializable_hook

from .._utils.autograd_graph import walk
from .._utils.reporting import at_rank, see_docs
from .._utils.torch_internals import (
    backward_has_inputs,
    forward_ad_active,
    inside_backward,
    saved_tensors_freed,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .._protocol.description import Label
    from .._protocol.plan import Plan
    from .._utils.reporting import Ranked
    from .order import BackwardOrder
    from .routing import Routing

# We only check whether backward skips an exchange for the first few exchanges at each call site. We
# count per line of user code rather than per Call, because the shapes may never repeat.
_WATCHED_RUNS = 8


class SkippedBackwardCheck:
    """Watches the first few exchanges at each call site, and warns at most once."""

    def __init__(self, where: Ranked, order: BackwardOrder) -> None:
        self._where = where
        self._order = order
        self._watched_runs: Counter[object] = Counter()  # Keyed by call site.
        self._has_warned = False

    def watch(
        self,
        label: Label,
        plan: Plan,
        routing: Routing,
        tensors: Sequence[Any],
        receives: Sequence[int],
    ) -> None:
        """Add hooks to the latest exchange's inputs that warn if a backward pass skips it.

        ``receives`` contains the indices of the results whose gradients will be sent back.
        """
        if self._watched_runs[label.call_site] >= _WATCHED_RUNS:
            return
        if not self._order.find_chain(label.number) or inside_backward() or forward_ad_active():
            return
        self._watched_runs[label.call_site] += 1
        sources = {plan.receives[j].peer for j in receives}
        is_symmetric = plan.native and plan.native.name != "broadcast"
        if is_symmetric or not sources.issubset([None, self._where.rank]):
            return

        @unserializable_hook  # type: ignore[untyped-decorator]
        def hook(_: Tensor) -> None:
            self._warn_if_skipped(label)

        sent = [tensors[i] for i in routing.remote_sends]
        hooks = ExitStack()
        for leaf in _input_leaves(sent):
            hooks.callback(leaf.register_hook(hook).remove)
        # Remove the hooks as soon as the exchange's backward runs or its graph is freed.
        node: Any = self._order.token.grad_fn
        node.register_prehook(weakref.finalize(node, hooks.close))

    def _warn_if_skipped(self, label: Label) -> None:
        # Don't warn if join() has been called since the exchange ran. The exchange then belongs to
        # the joined loss, so even exchange.grad() would skip it.
        if backward_has_inputs() and self._order.find_chain(label.number) and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                "an input's gradient may be missing other ranks' contributions, because autograd"
                f" skipped {label} {at_rank(self._where)}. Use exchange.grad instead of"
                f" torch.autograd.grad on all ranks. {see_docs('errors.md#incomplete-gradient')}",
                stacklevel=1,
            )


def _input_leaves(tensors: Sequence[Tensor]) -> list[Any]:
    """Return the leaves that ``tensors`` depend on, excluding parameters and other subclasses."""
    leaves: list[Any] = [x for x in tensors if x.is_leaf]
    nodes = walk([x.grad_fn for x in tensors], _edges_without_tokens)
    leaves += [getattr(node, "variable", None) for node in nodes]
    # The numel() check filters out the root token, which is empty.
    return [x for x in leaves if type(x) is Tensor and x.requires_grad and x.numel()]


def _edges_without_tokens(node: Any) -> Any:
    """Return a node's edges, except the ones to tokens (the first output of a chained node)."""
    if saved_tensors_freed(node):  # For example, a loss that's logged after its backward pass.
        return []
    return [
        (parent, index)
        for parent, index in node.next_functions
        if index > 0 or not hasattr(parent, "chain_position")
    ]
