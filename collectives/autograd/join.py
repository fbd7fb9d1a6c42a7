"""Makes a loss depend on every exchange, so that all ranks run the same backward."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor

from ..utils.torch_internals import transforms_active
from . import compile as compiled
from .fsdp import check_fsdp2_in_backward

if TYPE_CHECKING:
    from ..engine.communicator import Communicator


def join(communicator: Communicator, loss: Tensor) -> Tensor:
    """Return an alias of ``loss`` that depends on every exchange since the previous join."""
    if torch.compiler.is_dynamo_compiling():
        return compiled.join(communicator, loss)
    if not torch.is_grad_enabled() or transforms_active():
        return loss
    token = communicator.order.join()
    if token is not None:
        loss = cast("Tensor", _Join.apply(loss, token))  # type: ignore[no-untyped-call]
    return check_fsdp2_in_backward(communicator, loss)


class _Join(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, loss: Tensor, token: Tensor) -> Tensor:
        ctx.set_materialize_grads(False)
        return loss.detach()  # Unlike a view, this may be modified in place.

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, None]:
        # Autograd runs the nodes on the token chain even though the token gets no gradient.
        return gradient, None
