"""Keeps the zeros that ``functional`` returns under ``create_graph=True`` from turning into NaN.

Without a token chain, the next backward pass can only reach an exchange through the gradients that
it returned, so they can't be ``None``. We return *stand-ins* instead: zeros that stay in the graph
but don't pass on a gradient. An autograd node that only gets stand-ins returns stand-ins as well.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from ..._utils.torch_internals import function_module, running_node
from .none_grads import Replace

_HOOK = "collectives.stand_ins"


def make_stand_in(gradient: Tensor) -> Tensor:
    """Return a stand-in through which the next backward pass reaches ``gradient``'s graph."""
    (zeros,) = Replace.apply([torch.zeros_like(gradient)], gradient)
    return zeros  # type: ignore[no-any-return]


def pass_on_stand_ins(node: Any) -> None:
    """Prepare the nodes that ``node`` leads to for stand-ins."""
    for parent, _ in node.next_functions:
        # Skip custom Functions, because they may receive gradients from other ranks.
        if parent is not None and function_module(parent) is None and _HOOK not in parent.metadata:
            parent.metadata[_HOOK] = True
            parent.register_hook(_replace_gradients)


def is_stand_in(gradient: Tensor) -> bool:
    """Return whether a gradient is a stand-in or a sum of stand-ins."""
    stack: list[Any] = [gradient.grad_fn]
    while stack:
        node = stack.pop()
        if type(node).__name__ == "AddBackward0":
            stack += [parent for parent, _ in node.next_functions]
        elif (
            type(node).__name__ != "ReplaceBackward" or function_module(node) != Replace.__module__
        ):
            return False
    return True


def _replace_gradients(
    gradients: Sequence[Tensor | None], received: Sequence[Tensor | None]
) -> tuple[Tensor | None, ...] | None:
    if not all(x is None or is_stand_in(x) for x in received):
        return None
    pass_on_stand_ins(running_node())
    return tuple(x if x is None else make_stand_in(x) for x in gradients)
