"""Prepares the buffers for one run of a call: inputs, local results and packed messages.

Every result gets its own memory unless the plan allows aliasing. Buffers aren't kept between runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from .._protocol.messages import Bucket
from .._protocol.transport import Message
from .._utils.memory import allocate, needs_snapshot
from .._utils.precision import cat
from .._utils.torch_internals import clone_all, is_zero_tensor
from .call import Call


def materialize_inputs(call: Call, tensors: Sequence[Tensor | None]) -> list[Any]:
    """Convert outgoing inputs to a form that can be sent, using zeros for ``None`` gradients."""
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
    """Fill in the results that this rank sends to itself, and the ones that have no sender."""
    for i, j in call.routing.copies:
        x = inputs[i]
        if x is None:
            results[j] = None
        # A result must be a plain tensor that can require grad, so only alias inputs that qualify.
        elif call.plan.aliased_passes and type(x) is Tensor and not x.is_inference():
            results[j] = _materialize(x).detach()
        else:
            copy_into(results[j], x)
    for j in call.routing.fills:
        if fill:
            results[j].fill_(fill)
        else:
            results[j].zero_()  # Some dtypes, such as float4, do not support fill_().


def make_messages(
    call: Call, inputs: Sequence[Tensor], results: Sequence[Tensor], *, is_async: bool
) -> list[Message]:
    """Build one message per bucket. A tensor in its own bucket usually isn't copied."""
    # In an async exchange, the user could modify an input before calling wait, so we may need a
    # copy. Collectives have already made their own copies.
    protects_inputs = is_async and not call.is_backward and not call.plan.collective
    messages = []
    for bucket in call.routing.buckets:
        first = bucket.indices[0]
        if bucket.receive and bucket.is_packed:
            shape = (*bucket.rows, sum(bucket.sizes))
            buffer = allocate(shape, call.expected[first].dtype, call.device)
        elif bucket.receive:
            buffer = results[first]
        elif bucket.is_packed:
            buffer = _pack(bucket, inputs)
        elif protects_inputs and needs_snapshot(inputs[first]):
            buffer = copy_into(allocate(*call.sent[first], call.device), inputs[first])
        else:
            buffer = inputs[first]
        messages.append(Message(buffer, bucket.peer, bucket.receive))
    return messages


def unpack_messages(call: Call, messages: Sequence[Message], results: list[Tensor]) -> None:
    """Split each packed message that was received into its individual results."""
    for bucket, message in zip(call.routing.buckets, messages, strict=True):
        if bucket.receive and bucket.is_packed:
            for j, result in zip(bucket.indices, _unstack(bucket, message.tensor), strict=True):
                results[j] = result


def _pack(bucket: Bucket, inputs: Sequence[Tensor]) -> Tensor:
    """Copy a bucket's tensors into one buffer."""
    if bucket.rows:
        return cat([inputs[i].unsqueeze(-1).flatten(1) for i in bucket.indices], dim=1)
    return cat([inputs[i].flatten() for i in bucket.indices])


def _unstack(bucket: Bucket, buffer: Tensor) -> list[Tensor]:
    """Copy each tensor in a bucket into its own memory."""
    # unbind_copy is the fastest on CPUs, but on an accelerator it launches one copy per tensor.
    unbind: Any = torch.unbind_copy if buffer.is_cpu else torch.unbind
    results: list[Tensor] = []
    # If the exchange started in inference mode, its results should be inference tensors.
    with torch.inference_mode(buffer.is_inference()):
        for flat, shape in zip(buffer.split(bucket.sizes, -1), bucket.stacks, strict=True):
            results += unbind(flat.view(bucket.rows + shape), len(bucket.rows))
        return results if buffer.is_cpu else clone_all(results)


def copy_into(target: Tensor, source: Tensor) -> Tensor:
    """Copy into ``target`` and return it, even for packed dtypes that ``copy_`` can't handle."""
    if source.dtype.itemsize == 1:
        target.view(torch.uint8).copy_(source.view(torch.uint8))
        return target
    return target.copy_(source)


def _materialize(tensor: Tensor) -> Tensor:
    """Return a contiguous tensor with real storage and no lazy conj or neg bits."""
    is_wrapper = type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__
    if is_wrapper or is_zero_tensor(tensor):
        # Some gradients, such as AsyncCollectiveTensor and ZeroTensor, don't have their own
        # storage.
        buffer = torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
        return buffer.copy_(tensor)
    return tensor.resolve_conj().resolve_neg().contiguous()
