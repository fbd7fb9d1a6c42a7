"""Raises an error if ``join`` made DDP spend its reduction on a pass without gradients.

DDP averages the first backward pass after each forward pass. In a GAN, the discriminator's pass
also runs through the generator's exchanges, so it reaches the generator's parameters with ``None``.
If that pass retains the graph, DDP won't average the generator's own pass.
"""

from __future__ import annotations

import gc
from typing import TYPE_CHECKING, Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.weak import WeakIdKeyDictionary

from ..._utils.autograd_graph import edges_without_tokens, walk
from ..._utils.reporting import rank_error, see_docs
from ..._utils.torch_internals import active_ddp, ignored_by_ddp, is_plain_backward
from ...errors import ExchangeError

if TYPE_CHECKING:
    from ..call import Call

# The parameters that we've already found not to belong to DDP.
_without_ddp = WeakIdKeyDictionary()
_VISITED = "collectives.second_pass"


def reject_if_under_ddp(call: Call, node: Any) -> None:
    """Raise an error if DDP manages any of the parameters behind an exchange's autograd node."""
    # Lightning runs manual_backward inside DDP's forward, and prepares DDP for each pass.
    if active_ddp() is not None or not is_plain_backward():
        return
    leaves = [getattr(x, "variable", None) for x in walk([node], _edges_on_first_visit)]
    parameters = {x for x in leaves if isinstance(x, nn.Parameter) and x not in _without_ddp}
    if not parameters:
        return
    # Nothing leads from a parameter to its wrapper, so we search the heap, once per model.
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
    if _VISITED in node.metadata:
        return []
    node.metadata[_VISITED] = node.next_functions  # Like autograd_graph.protect.
    return edges_without_tokens(node)


def _manages_any(ddp: DistributedDataParallel, parameters: set[nn.Parameter]) -> bool:
    if not hasattr(ddp, "reducer"):  # Its constructor failed or is still running.
        return False
    ignored = ignored_by_ddp(ddp.module)
    return any(x in parameters and name not in ignored for name, x in ddp.module.named_parameters())
