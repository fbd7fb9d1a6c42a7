"""Prepares the buffers of a run: inputs to send, local results, and packed messages.

Each result has memory of its own, unless the plan allows an alias. No buffer outlives its run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from .._protocol.transport import Message
from .._utils.memory import allocate, needs_snapshot
from .._utils.precision import cat
from .._utils.torch_internals import is_zero_tensor

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .._protocol.messages import Bucket
    from .call import Call


def materialize_inputs(call: Call, tensors: Sequence[Tensor | None]) -> list[Any]:
    """Prepare the inputs that leave this rank for a transport. ``None`` gradients become zeros."""
    inputs = list(tensors)
    for i in call.routing.remote_sends:
        x = tensors[i]
        if x is None:
            shape, dtype = call.sent[i]
            inputs[i] = torch.zeros(shape, dtype=dtype, device=call.device)
        else:
            inputs[i] = _materialize(x)
    return inputs


def write_local_results(
    call: Call, inputs: Sequence[Tensor | None], results: list[Any], fill: float
) -> None:
    """Write the results that this rank sends to itself, and those that have no sender."""
    for i, j in call.routing.copies:
        x = inputs[i]
        if x is None:
            results[j] = None
        # Results are plain tensors that may require grad, whatever the input is.
        elif call.plan.aliased_passes and type(x) is Tensor and not x.is_inference():
            results[j] = _materialize(x).detach()
        else:
            _copy(results[j], x)
    for j in call.routing.fills:
        if fill:
            results[j].fill_(fill)
        else:
            results[j].zero_()  # Some dtypes, such as float4, do not support fill_().


def make_messages(
    call: Call, inputs: Sequence[Tensor], results: Sequence[Tensor], *, is_async: bool
) -> list[Message]:
    """Return the message of each bucket. A tensor that travels alone is usually not copied."""
    # The user may change an input before the wait. A collective has made its own copies.
    protects_inputs = is_async and not call.is_backward and not call.plan.collective
    messages = []
    for bucket in call.routing.buckets:
        first = bucket.indices[0]
        if bucket.receive and bucket.is_packed:
            buffer = allocate([sum(bucket.sizes)], call.expected[first].dtype, call.device)
        elif bucket.receive:
            buffer = results[first]
        elif bucket.is_packed:
            buffer = cat([inputs[i].flatten() for i in bucket.indices])
        elif protects_inputs and needs_snapshot(inputs[first]):
            buffer = _copy(allocate(*call.sent[first], call.device), inputs[first])
        else:
            buffer = inputs[first]
        messages.append(Message(buffer, bucket.peer, bucket.receive))
    return messages


def unpack_messages(call: Call, messages: Sequence[Message], results: list[Tensor]) -> None:
    """Create the results that have arrived together with others."""
    for bucket, message in zip(call.routing.buckets, messages, strict=True):
        if bucket.receive and bucket.is_packed:
            for j, result in zip(bucket.indices, _unstack(bucket, message.tensor), strict=True):
                results[j] = result


def _unstack(bucket: Bucket, buffer: Tensor) -> list[Tensor]:
    """Copy each tensor of a bucket into memory of its own, with one call for each shape."""
    unbind: Any = torch.unbind_copy  # Its annotation describes only the form with out=.
    results: list[Tensor] = []
    # The results are inference tensors if the exchange has started in that mode.
    with torch.inference_mode(buffer.is_inference()):
        for flat, shape in zip(buffer.split(bucket.sizes), bucket.stacks, strict=True):
            results += unbind(flat.view(shape))
    return results


def _copy(target: Tensor, source: Tensor) -> Tensor:
    """Copy into ``target`` and return it. ``copy_`` does not support every packed dtype."""
    if source.dtype.itemsize == 1:
        target.view(torch.uint8).copy_(source.view(torch.uint8))
        return target
    return target.copy_(source)


def _materialize(tensor: Tensor) -> Tensor:
    """Return a contiguous tensor whose memory holds its values, without lazy conj or neg bits."""
    is_wrapper = type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__
    if is_wrapper or is_zero_tensor(tensor):
        # A gradient may have no memory of its own, like an AsyncCollectiveTensor or a ZeroTensor.
        buffer = torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
        return buffer.copy_(tensor)
    if tensor.is_neg() or tensor.is_conj():
        tensor = tensor.resolve_conj().resolve_neg()
    return tensor.contiguous()
