"""Catches mistakes that would otherwise give a wrong result or a hang, with one file per mistake.

You don't need these files to understand how an exchange works. The engine and the operations only
import this module. They call the functions below at fixed points, and a few operations also call a
check that this module re-exports. A guard only raises errors, so no result depends on one.

``early_reads``       the rank is read before there's a process group
``partial_model``     a model that's missing shards runs on a single rank
``samples``           the loaders don't give the ranks the samples that a call needs
``unused_results``    a result is thrown away, as if the call worked in place
``cuda_graphs``       a CUDA graph captures an exchange that it can't replay
``skipped_backward``  ``torch.autograd.grad`` or ``backward(inputs=...)`` skips an exchange
``shared_results``    a gradient counts an ``all_reduce`` result once per rank
``second_pass``       DDP won't average the gradients of a second backward pass
``fsdp_order``        FSDP2 would reduce gradients in a different order on each rank
``constant_loss``     a loss only requires grad because of ``join``
``porting``           a name or keyword comes from ``torch.distributed`` or Lightning
``name_clash``        the user's project shadows the ``adapters`` package

**To add a guard,** write its file, and then list it above and call it from one of the points below.
Most points run for every exchange, so a guard has to return quickly if it has nothing to do.

An argument that's invalid on its own isn't a guard's job. Reject it in the function that takes it.
A mistake that only concerns a higher layer is also caught there, e.g. in ``_rank_local/drift.py``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from ..._protocol.description import Label
from ..._runtime.context import Context
from ..._utils.call_site import find_direct_caller
from ..._utils.capture import is_capturing
from ..._utils.compiler import disable_compile
from ..._utils.torch_internals.fsdp2 import uses_fsdp2
from ..call import Call
from ..communicator import Communicator
from ..copies import COPYING_COLLECTIVES
from ..endpoint import Endpoint
from ..gradient_flow import GradientFlow
from . import (
    cuda_graphs,
    early_reads,
    fsdp_order,
    partial_model,
    second_pass,
    shared_results,
    skipped_backward,
)

# These only apply to certain operations and entry points, which call them directly.
from .early_reads import program_id as program_id
from .porting import explain_keywords as explain_keywords
from .porting import output_list_error as output_list_error
from .porting import reject_omitted_operation as reject_omitted_operation
from .samples import check_same_samples as check_same_samples
from .unused_results import is_barrier as is_barrier
from .unused_results import reject_if_unused as reject_if_unused

# ---- forward -------------------------------------------------------------------------------------


def before_binding(endpoint: Endpoint, context: Context) -> None:
    """Run when an Exchange is about to bind to the process group in ``context``."""
    early_reads.check_settled_reads(endpoint, context)


def after_reading_ranks(endpoint: Endpoint, communicator: Communicator) -> None:
    """Run when an Exchange's ``rank``, ``size`` or ``topology`` is read in eager mode."""
    if communicator.is_single_process or endpoint.early_reads:
        line = find_direct_caller(depth=3)
        if line is not None:
            early_reads.record_read(endpoint, line)


def before_call(endpoint: Endpoint, communicator: Communicator, operation: str) -> None:
    """Run before an operation starts an exchange. Dynamo traces this function."""
    if communicator.size == 1:
        partial_model.check_full_model(endpoint.handle, operation)


def before_sending(call: Call) -> None:
    """Run before each exchange is sent, including backward exchanges and compiled ones."""
    if is_capturing():
        cuda_graphs.check_captured_call(call)


def after_recording(
    call: Call,
    label: Label | None,
    flow: GradientFlow,
    inputs: Sequence[Tensor],
    outputs: Sequence[Tensor | None],
) -> None:
    """Run when an exchange has become an autograd node. Inside ``torch.func``, it has no label."""
    if flow.is_mixed:
        fsdp_order.reject_if_fsdp2(call.communicator, call.plan.operation)
    skipped_backward.watch_backward(call, label, flow, inputs, outputs)


@disable_compile  # After a graph break, Dynamo may run the caller eagerly and then compile this.
def after_collective(
    communicator: Communicator,
    name: str,
    ranks: Sequence[int],
    inputs: Sequence[Tensor],
    outputs: Sequence[Tensor],
    *,
    is_chained: bool,
    is_for_loss: bool,
) -> None:
    """Run when all exchanges in a collective over ``ranks`` have finished, in eager mode."""
    if name == "all_gather":
        communicator.add_gathered(outputs, ranks)
    # A function, which isn't chained, has no grad method that the error could point to.
    if torch.is_grad_enabled() and name in COPYING_COLLECTIVES and is_chained and not is_for_loss:
        shared_results.watch_torch_grad(communicator, inputs, outputs)


# ---- compiled graphs -----------------------------------------------------------------------------


def before_compiled_call(endpoint: Endpoint, operation: str) -> None:
    """Run each time that a compiled graph reaches an exchange."""
    if check := endpoint.compiled_checks.get(operation):
        check()


def after_compiled_call(call: Call, label: Label, node: Any) -> None:
    """Run after a compiled graph's exchange in grad mode. ``node`` is the graph's autograd node."""
    skipped_backward.watch_compiled_backward(call, label, node)
    second_pass.watch_compiled_graph(call, node)


# ---- backward ------------------------------------------------------------------------------------


def at_join(communicator: Communicator, loss: Tensor) -> Tensor:
    """Run at the end of ``join`` in eager grad mode, and return ``loss`` or an alias of it.

    The token chain is already closed, so a caller can't recover from an error by joining again.
    """
    if uses_fsdp2():
        loss = fsdp_order.check_in_backward(communicator, loss)
    return loss


def in_grad(
    where: Communicator, counts: set[int | None], *, same_loss: bool | None, create_graph: bool
) -> None:
    """Run when ``exchange.grad`` has counted the ranks that share its outputs, for each input."""
    shared_results.check_counts(where, counts, same_loss=same_loss, create_graph=create_graph)


def after_gradients(
    call: Call, node: Any, gradients: Sequence[Tensor | None], requires_grad: Sequence[bool]
) -> None:
    """Run when an exchange's autograd node has received its inputs' gradients."""
    second_pass.check_second_pass(call, node, gradients, requires_grad)
