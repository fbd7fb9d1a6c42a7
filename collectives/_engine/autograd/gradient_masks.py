"""Keeps track of ``None`` gradients inside a compiled graph.

A backward graph is fixed when it's traced, but we only find out whether a peer returns a gradient
when the graph runs. So the exchange returns zeros instead of ``None``, along with a *flag*, a CPU
scalar that's false in that case. Then, for the part of the graph that only leads to exchanges:

- We apply ``where(flag, gradient, 0)`` to the gradients that leave it, which removes any NaNs.
- An exchange in that part takes the flags as an input, so it can send ``None``.
- The graph's filter (see ``none_grads.py``) returns ``None`` for the graph inputs in that part.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.fx.node import has_side_effect

from ..._utils.autograd_graph import walk
from ..._utils.torch_internals import (
    after_backward,
    backward_pass_id,
    function_module,
    running_node,
)
from ..._utils.torch_internals.frames import grad_call_edges
from .none_grads import running_filter

# The indices of the flags that a gradient depends on. It's real if any of them is true.
type Sources = frozenset[int]

_passes: dict[int, Masks] = {}


def current_masks() -> Masks:
    """Return the running backward pass's masks."""
    this_pass = backward_pass_id()
    if this_pass not in _passes:
        _passes[this_pass] = Masks()
        after_backward(lambda: _passes.pop(this_pass).drop_input_gradients())
    return _passes[this_pass]


class Masks:
    """The flags in one backward pass. The methods apply to the exchange that's running."""

    def __init__(self) -> None:
        self._flags: list[Tensor] = []
        self._inputs: list[Any] = []
        self._num_uses: Counter[object] = Counter()
        self._flagged_uses: defaultdict[object, list[Sources]] = defaultdict(list)
        self._sources: dict[object, Sources] = {}  # Only has a key if all of its uses are flagged.

    def get_flags(
        self, outputs: Sequence[int], gradients: Sequence[Tensor | None]
    ) -> Tensor | None:
        """Return the flags for these outputs' gradients, or ``None`` if they're always real."""
        sources = [self._sources.get((running_node(), i)) for i in outputs]
        if not any(sources) and all(x is not None for x in gradients):
            return None
        flags = []
        for source, gradient in zip(sources, gradients, strict=True):
            is_real = torch.full((), gradient is not None, device="cpu")
            flags.append(self._combine(source) if source else is_real)
        return torch.stack(flags)

    def set_flag(self, index: int, flag: Tensor | None) -> None:
        """Set the flag for an input's gradient. Pass ``None`` if it never has a gradient."""
        if not self._num_uses:
            self._count_uses()
        sources: Sources = frozenset()
        if flag is not None:
            sources = frozenset([len(self._flags)])
            self._flags.append(flag)
        exchange: Any = running_node()
        stack = [(exchange.next_functions[index], sources)]
        while stack:
            edge, sources = stack.pop()
            key = _key(edge)
            uses = self._flagged_uses[key]
            uses.append(sources)
            if key is None or len(uses) != self._num_uses[key]:
                continue
            sources = self._sources[key] = frozenset().union(*uses)
            node = edge[0]
            if _passes_flags(node):
                node.register_hook(partial(self._mask, sources))
                stack += [(parent, sources) for parent in node.next_functions]

    def drop_input_gradients(self) -> None:
        """Add the operators that return ``None`` for the graph's inputs if their flag is false."""
        inputs = defaultdict(list)
        for i, edge in enumerate(self._inputs):
            if sources := self._sources.get(_key(edge)):
                inputs[sources].append(i)
        for sources, indices in inputs.items():
            _drop_unless(self._combine(sources), indices, len(self._inputs))

    def _count_uses(self) -> None:
        outputs, self._inputs = grad_call_edges()
        self._num_uses.update(map(_key, outputs))
        for node in walk([x for x, _ in outputs if not torch.is_tensor(x)]):
            self._num_uses.update(map(_key, node.next_functions))

    def _combine(self, sources: Sources) -> Tensor:
        first, *others = [self._flags[i] for i in sorted(sources)]
        return torch.stack([first, *others]).any() if others else first

    def _mask(
        self, sources: Sources, gradients: Sequence[Tensor | None], _: object
    ) -> tuple[Tensor | None, ...]:
        if _passes.get(backward_pass_id()) is not self:  # A later pass through a retained graph.
            return tuple(gradients)
        node: Any = running_node()
        masked = list(gradients)
        for i, (x, (parent, _)) in enumerate(zip(gradients, node.next_functions, strict=True)):
            is_masked_later = self._sources.get(parent) == sources and _passes_flags(parent)
            if x is not None and sources and not is_masked_later and not x.is_sparse:
                flag = self._combine(sources).to(x.device, non_blocking=True)
                masked[i] = x.where(flag, 0)
        return tuple(masked)


def _key(edge: tuple[Any, int]) -> object:
    """Return what a gradient's flag belongs to: an exchange's output, a leaf, or another node."""
    node, _ = edge
    return edge if hasattr(node, "is_on_chain") else getattr(node, "variable", node)


def _passes_flags(node: Any) -> bool:
    # Stop at custom Functions, because they may receive gradients from other ranks.
    return function_module(node) is None and bool(node.next_functions)


@torch.library.custom_op(
    "collectives::drop_unless", mutates_args=(), tags=(torch.Tag.cudagraph_unsafe,)
)
def _drop_unless(flag: Tensor, indices: list[int], num_inputs: int) -> None:
    """Make the running graph return ``None`` for some inputs if ``flag`` is false.

    ``indices`` and ``num_inputs`` only count the inputs that require grad.
    """
    node = running_node()
    if flag or node is None:
        return
    edges = [i for i, (parent, _) in enumerate(node.next_functions) if parent is not None]
    if len(edges) == num_inputs:
        running_filter().drop([edges[i] for i in indices])


_drop_unless.register_fake(lambda *_: None)
has_side_effect(torch.ops.collectives.drop_unless.default)
