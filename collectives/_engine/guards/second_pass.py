"""Raises an error if ``join`` made DDP spend its reduction on a pass without gradients.

DDP averages the first backward pass after each forward pass. In a GAN, the discriminator's pass
also runs through the generator's exchanges, so it reaches the generator's parameters with ``None``.
If that pass retains the graph, DDP won't average the generator's own pass.

Nothing leads from a parameter to its DDP wrapper, so we have to search the heap for it. That only
happens when a second pass delivers gradients after the first one had none, and only once for a
model without DDP. A global forward hook could record the wrappers instead, but it would slow down
every module in the process. We could drop the search if PyTorch could tell us which DDP wrapper
manages a parameter, or if DDP itself rejected gradients that it won't average.
"""

from __future__ import annotations

import gc
from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.weak import WeakIdKeyDictionary

from ..._utils.autograd_graph import edges_without_tokens, walk
from ..._utils.reporting import rank_error, see_docs
from ..._utils.torch_internals import active_ddp, ignored_by_ddp, is_plain_backward, running_node
from ...errors import ExchangeError
from ..call import Call
from ..order import TOKEN_SHAPE

# The parameters that we've already found not to belong to DDP.
_without_ddp = WeakIdKeyDictionary()
_VISITED = "collectives.second_pass"
_WATCHED = "collectives.second_pass.watched"


def check_second_pass(
    call: Call, node: Any, gradients: Sequence[Tensor | None], requires_grad: Sequence[bool]
) -> None:
    """Remember a pass in which an exchange got no gradients, and check any pass that follows it."""
    for gradient in gradients:
        if gradient is not None:
            if hasattr(node, "had_no_gradient"):
                _reject_if_under_ddp(call, [node])
            return
    if any(requires_grad) and is_plain_backward():
        node.had_no_gradient = True


def watch_compiled_graph(call: Call, node: Any) -> None:
    """Like :func:`check_second_pass`, for the node that a compiled graph's exchanges share.

    Call this after ``add_filter``, so that our hook sees ``None`` instead of an idle graph's zeros.
    """
    if _WATCHED not in node.metadata:
        node.metadata[_WATCHED] = True
        node.register_hook(partial(_check_compiled_graph, call))


def _check_compiled_graph(call: Call, gradients: Sequence[Tensor | None], _: object) -> None:
    node: Any = running_node()
    receivers = [
        parent
        for gradient, (parent, _) in zip(gradients, node.next_functions, strict=True)
        if gradient is not None and gradient.shape != TOKEN_SHAPE
    ]
    if receivers and hasattr(node, "had_no_gradient"):
        _reject_if_under_ddp(call, receivers)
    elif not receivers and is_plain_backward():
        node.had_no_gradient = True


def _reject_if_under_ddp(call: Call, nodes: Sequence[Any]) -> None:
    """Raise an error if DDP manages any of the parameters behind these autograd nodes."""
    # Lightning runs manual_backward inside DDP's forward, and prepares DDP for each pass.
    if active_ddp() is not None or not is_plain_backward():
        return
    leaves = [getattr(x, "variable", None) for x in walk(nodes, _edges_on_first_visit)]
    parameters = {x for x in leaves if isinstance(x, nn.Parameter) and x not in _without_ddp}
    if not parameters:
        return
    wrappers = [x for x in gc.get_objects() if issubclass(type(x), DistributedDataParallel)]
    owners = [ddp for ddp in wrappers if _manages_any(ddp, parameters)]
    if not owners:
        _without_ddp.update(dict.fromkeys(parameters))
    if any(ddp.require_forward_param_sync for ddp in owners):  # It's False under no_sync().
        raise rank_error(
            call.communicator,
            call.plan.operation,
            "an earlier backward pass with retain_graph=True already went through this exchange, so"
            " DDP won't average these gradients",
            "Call join() on the result before detaching it, e.g. fake ="
            f" exchange.join(generator(x)). {see_docs('errors.md#multiple-backward-passes')}",
            kind=ExchangeError,
        )


def _edges_on_first_visit(node: Any) -> list[tuple[Any, int]]:
    # A parameter's node is reused in every step, so the walk has to yield it even if it's marked.
    if _VISITED in node.metadata:
        return []
    node.metadata[_VISITED] = True
    return edges_without_tokens(node)


def _manages_any(ddp: DistributedDataParallel, parameters: set[nn.Parameter]) -> bool:
    if not hasattr(ddp, "reducer"):  # Its constructor failed or is still running.
        return False
    ignored = ignored_by_ddp(ddp.module)
    return any(x in parameters and name not in ignored for name, x in ddp.module.named_parameters())
