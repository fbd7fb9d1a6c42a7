"""Adds the parameters that ``join`` reaches to DDP's search for unused parameters.

With ``find_unused_parameters=True``, DDP ends its forward pass by marking every parameter that the
outputs don't depend on as unused. But ``join`` also reaches the parameters behind an exchange whose
result this rank ignores, as in a ``gather``. DDP would reduce those before their gradients arrive,
and then fail with "Expected to mark a variable ready only once".

So ``join`` repeats the search, from the joined loss and the same outputs. The loss alone isn't
enough, because the user may add the outputs to it later. A forward hook can't give us the outputs,
since we only learn of the wrapper during its forward pass, when it's too late to add one. Instead,
we stand in for its reducer until the end of that pass. We could drop this if DDP could add to its
last search.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from ..._utils.compiler import disable_compile
from ..._utils.torch_internals import active_ddp, uses_ddp_reducer
from ..endpoint import Endpoint
from ..order import BackwardOrder


def watch_active_ddp(endpoint: Endpoint) -> None:
    """Make the next ``join`` repeat the search of the DDP module that's running, if it has one."""
    ddp = active_ddp()
    if ddp is None or not (ddp.find_unused_parameters and ddp.require_backward_grad_sync):
        return
    # A Trainer sees the final loss, so our callback repeats the search from there.
    if uses_ddp_reducer(ddp) and endpoint.settings.adapter.ddp() is not ddp:
        if not isinstance(ddp.reducer, _ReducerProxy):
            ddp.reducer = _ReducerProxy(ddp)  # type: ignore[assignment]
        ddp.reducer.watch(endpoint.communicator.order)  # type: ignore[attr-defined]


class _ReducerProxy:
    """Forwards to DDP's reducer, and puts the reducer back once it has seen the outputs."""

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self._ddp = ddp
        self._reducer = ddp.reducer
        self._orders: set[BackwardOrder] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reducer, name)

    def watch(self, order: BackwardOrder) -> None:
        """Record that the forward pass made an exchange on ``order``'s chain."""
        self._orders.add(order)

    @disable_compile
    def prepare_for_backward(self, outputs: list[Tensor]) -> None:
        """Run DDP's search, and schedule the second one."""
        self._ddp.reducer = self._reducer
        self._reducer.prepare_for_backward(outputs)
        for order in self._orders:
            order.call_at_join(self._ddp, partial(_search_again, self._ddp, outputs))


def _search_again(ddp: DistributedDataParallel, outputs: Sequence[Tensor], loss: Tensor) -> None:
    ddp.reducer.prepare_for_backward([*outputs, loss])
