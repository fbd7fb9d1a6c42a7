"""Compares a call with its peers even though it has nothing to send them.

Ranks normally compare their calls as part of sending tensors. If rank 0 called ``all_reduce({})``
and simply returned, rank 1's ``all_reduce({"aux": x})`` would be matched with rank 0's *next* call.
So rank 0 sends an empty tensor instead, labeled with its pytree's structure. That's an ordinary
exchange, which also works in compiled code and in a CUDA graph.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from .._engine.autograd.communicate import communicate
from .._engine.autograd.dry_run import is_dry_run
from .._engine.base import ExchangeBase
from .._protocol.plan import Plan, spec_of


def compare_empty_call(exchange: ExchangeBase, plan: Plan, inputs: Sequence[Tensor] = ()) -> None:
    """Wait for the plan's peers, and raise an ExchangeMismatch if they're in a different call.

    ``inputs`` are the tensors that the user passed, if any. They show whether this is a dry run.
    """
    communicator = exchange._endpoint.communicator
    if not communicator.has_real_peers or is_dry_run(communicator, inputs):
        return
    # An integer dtype keeps the exchange out of the backward pass.
    empty = torch.empty(0, dtype=torch.uint8, device=exchange.device)
    tensors = [empty] * len(plan.sends)
    expected = [spec_of(empty)] * len(plan.receives)
    communicate(exchange._endpoint, plan, tensors, expected, device=empty.device)
