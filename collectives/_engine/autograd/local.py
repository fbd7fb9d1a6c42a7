"""Runs a plan as plain tensor code, for dry runs and when there's no process group."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ..._protocol.messages import local_copies
from ..._protocol.plan import Plan, Spec, spec_of
from ..._utils.compiler import is_tracing
from ..endpoint import Endpoint
from ..validation import check_fill, check_local_copies, check_plan, common_device
from .dry_run import check_dry_run, make_dummy_results


def run_locally(
    endpoint: Endpoint,
    plan: Plan,
    tensors: Sequence[Tensor],
    expected: Sequence[Spec] | None,
    fill: float,
    device: torch.device | None,
) -> list[Tensor]:
    """Emulate ``communicate`` without creating a request, so that exporters can trace the call."""
    communicator = endpoint.communicator
    sent = [spec_of(x) for x in tensors]
    if expected is None:
        expected = sent
    check_plan(communicator, plan, len(sent), len(expected))
    if not communicator.is_single_process:
        check_dry_run(endpoint, plan.operation)
        device = device or common_device(communicator, plan, [x.device for x in tensors])
        return make_dummy_results(plan, tensors, expected, device)
    copies = local_copies(plan, rank=0)
    if not is_tracing():
        communicator.check_ready()
        check_fill(communicator, plan, expected, fill)
        check_local_copies(communicator, plan, copies, sent, expected)
    sources = {j: tensors[i] for i, j in copies}
    results = []
    for j, (shape, dtype) in enumerate(expected):
        if j in sources:
            results.append(sources[j].clone(memory_format=torch.contiguous_format))
        else:
            device = device or common_device(communicator, plan, [x.device for x in tensors])
            results.append(torch.full(shape, fill, dtype=dtype, device=device))
    return results
