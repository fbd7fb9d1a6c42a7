"""Passes blocks of keys and values around a ring, and merges the attention to each block.

In the forward pass, a kernel returns the output ``o_t`` for one tile of the attention matrix, along
with the log-sum-exp ``lse_t`` of the tile's scores. We merge the tiles using
``lse = log(sum(exp(lse_t)))`` and ``o = sum(exp(lse_t - lse) * o_t)``.

In the backward pass, a score's gradient is ``exp(score - lse) * (grad @ v - grad @ o)``, which only
depends on other tiles through ``o`` and ``lse``. So autograd only needs to save those two tensors
and the local query, key and value.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from .._engine.autograd.asynchronous import start_communicate, start_gradient_exchange
from .._engine.endpoint import Endpoint
from .._operations.host_values import CallKey
from .._operations.ring import plan_hop
from .._protocol.plan import Spec, spec_of
from .._utils.precision import upcast, without_autocast
from ..topology._group import Group
from ._attention_calls import KernelCall, Schedule, TokenRows
from ._attention_kernels import Kernel, packed_kernel


class _Block(NamedTuple):
    """One rank's keys and values, plus the kernel calls that this rank runs on them."""

    key: Tensor
    value: Tensor
    calls: Sequence[KernelCall]


class Saved(NamedTuple):
    """The tensors saved for backward."""

    query: Tensor
    key: Tensor
    value: Tensor
    output: Tensor
    lse: Tensor


class RingCall(NamedTuple):
    """The non-tensor state for one attention call on a ring, which may have a single rank."""

    endpoint: Endpoint
    group: Group
    schedule: Schedule
    kernel: Kernel
    scale: float
    call_key: CallKey
    is_dry_run: bool
    has_any_layout: bool  # Whether the output needn't have the query's memory layout.

    def forward(self, query: Tensor, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Return the attention output, in the kernel's dtype, and the log-sum-exp of the scores."""
        if call := self._only_call(query):
            output, lse = self._run(call, [query, key, value], is_backward=False)
            return output, lse.contiguous()
        dtype = torch.promote_types(query.dtype, torch.float32)
        lse_shape = query.shape[:3]
        value_dim = value.size(3)
        if query.size(3) == value_dim:
            # Keeping the query's memory layout lets the caller merge the heads without a copy.
            output = torch.zeros_like(query, dtype=dtype)
        else:
            output = query.new_zeros((*lse_shape, value_dim), dtype=dtype)
        lse = query.new_full(lse_shape, -torch.inf, dtype=dtype)

        messages = self._circulate(self._to_message(key, value))
        try:
            for hop, message in enumerate(messages):
                block = self._to_block(message, self._owner(hop), query)
                for call in block.calls:
                    inputs = _inputs(call, query, block)
                    tile_output, tile_lse = self._run(call, inputs, is_backward=False)
                    _merge_tile(call.queries, output, lse, tile_output, tile_lse)
        except torch.OutOfMemoryError:
            # Finish the hops, so that ranks that catch this error can try a smaller batch.
            deque(messages, maxlen=0)
            raise
        if not self.kernel.upcast:
            output = output.to(query.dtype)
        return output, lse

    def backward(self, grad: Tensor | None, saved: Saved) -> list[Tensor | None]:
        """Return the query, key and value gradients.

        If ``grad`` is ``None``, this rank doesn't compute any gradients itself, but it still relays
        the blocks and their gradients around the ring.

        Each block's gradient follows the block around the ring, one hop behind. A rank processes
        its own block last, after that block's gradient has visited all the other ranks. Here is the
        schedule for rank 0 of 3::

            hop   processes   sends meanwhile           receives meanwhile
            0                 block 0                   block 2
            1     block 2     block 2                   block 1
            2     block 1     the gradient of block 2   the gradient of block 1
            3     block 0     the gradient of block 1   the gradient of block 0
        """
        query, key, value, output, lse = saved
        if grad is not None and (call := self._only_call(query)):
            return [x.to(query.dtype) for x in self._run(call, [grad, *saved], is_backward=True)]
        if grad is not None and (grad.stride() != output.stride() or grad.storage_offset()):
            # Convert grad to the output's memory layout up front. Otherwise, the kernels would
            # either reject it or copy it on every hop.
            grad = torch.empty_like(output, dtype=grad.dtype).copy_(grad)
        grad_query = torch.zeros_like(query, dtype=lse.dtype)
        size = len(self.group.ranks)
        local_message = self._to_message(key, value)
        wait = self._start_hop(0, local_message, grad_message=None, like=local_message)
        message, grad_message = wait()

        for hop in range(1, size + 1):
            wait = self._start_hop(hop, message, grad_message, like=local_message)
            position = self._owner(hop)
            block = self._to_block(local_message if hop == size else message, position, query)
            if grad is None:
                message, grad_message = wait()
                continue
            # Only run the first kernel call before waiting, so that it overlaps with the transfer.
            # There's usually just one call, but if there are many, keeping all of their results
            # could take a lot of memory.
            tile_grads = self._block_backward(block, grad, grad_query, saved)
            first_grads = list(islice(tile_grads, 1))
            message, grad_message = wait()
            if grad_message is None:  # This rank is the first to contribute to this gradient.
                grad_message = torch.zeros_like(local_message, dtype=lse.dtype)
            grad_key, grad_value = self._from_message(grad_message, position, query)
            for keys, tile_grad_key, tile_grad_value in chain(first_grads, tile_grads):
                keys.add(grad_key, tile_grad_key)
                keys.add(grad_value, tile_grad_value)

        if grad_message is None:
            return [None, None, None]
        rounded = grad_message.to(query.dtype)
        local_grads = self._from_message(rounded, self.group.position, query)
        return [None if grad is None else grad_query.to(query.dtype), *local_grads]

    def _only_call(self, query: Tensor) -> KernelCall | None:
        """Return the call that computes the entire result, if there's nothing to send or merge."""
        match self.schedule.calls:
            case [[call]] if self.has_any_layout and isinstance(call.queries.tokens, slice):
                if call.queries.read(query).shape == query.shape and call.keys == call.queries:
                    return call
        return None

    def _owner(self, hop: int) -> int:
        """Return the position of the rank whose block is here after this many hops."""
        return (self.group.position - hop) % len(self.group.ranks)

    def _next_transfer(self, hop: int, message: Tensor, like: Tensor) -> tuple[Tensor, Spec]:
        """Return the block to send and the one to expect. Either is empty if no rank needs it."""
        hops = self.schedule.hops
        sent = message if hop < hops[self._owner(hop)] else like[:, :, :0]
        expected = like if hop < hops[self._owner(hop + 1)] else like[:, :, :0]
        return sent, spec_of(expected)

    def _circulate(self, local_message: Tensor) -> Iterator[Tensor]:
        """Yield each rank's block while the next one is in flight. An unneeded block is empty."""
        plan = plan_hop(self.group, self.call_key)
        message = local_message
        for hop in range(len(self.group.ranks) - 1):
            if self.is_dry_run:
                yield message
                continue
            sent, expected = self._next_transfer(hop, message, like=local_message)
            wait = start_communicate(self.endpoint, plan, [sent], [expected])
            yield message
            (message,) = wait()
        yield message

    def _start_hop(
        self, hop: int, message: Tensor | None, grad_message: Tensor | None, like: Tensor
    ) -> Callable[[], tuple[Tensor | None, Tensor | None]]:
        """Start one hop (a row of the table in :meth:`backward`) as a single exchange.

        Returns:
            A function that waits for the next block and the current block's gradient, and returns
            both. Each is ``None`` if this hop doesn't carry one. The gradient is also ``None`` if
            no rank has contributed to it.
        """
        size = len(self.group.ranks)
        has_block = hop < size - 1
        has_gradient = hop > 1
        if not has_block and not has_gradient:
            return lambda: (None, None)
        if self.is_dry_run:
            return lambda: (message, grad_message)

        tensors: list[Tensor | None] = []
        specs = []
        expected = []
        if has_block:
            assert message is not None
            sent, incoming = self._next_transfer(hop, message, like)
            tensors.append(sent)
            specs.append(spec_of(sent))
            expected.append(incoming)
        if has_gradient:
            spec = Spec(tuple(like.shape), torch.promote_types(like.dtype, torch.float32))
            tensors.append(grad_message)
            specs.append(spec)
            expected.append(spec)
        plan = plan_hop(self.group, self.call_key, tensor_count=len(tensors))
        wait = start_gradient_exchange(
            self.endpoint, plan, tensors, specs, device=like.device, expected=expected
        )

        def finish() -> tuple[Tensor | None, Tensor | None]:
            received = wait()
            next_message = received[0] if has_block else None
            gradient = received[-1] if has_gradient else None
            return next_message, gradient

        return finish

    def _block_backward(
        self, block: _Block, grad: Tensor, grad_query: Tensor, saved: Saved
    ) -> Iterator[tuple[TokenRows, Tensor, Tensor]]:
        """Run the backward kernel for each of the block's kernel calls.

        After each call, we add the query gradient to ``grad_query`` and yield
        ``(keys, grad_key, grad_value)``.
        """
        for call in block.calls:
            queries = call.queries
            inputs = [
                queries.read(grad),
                *_inputs(call, saved.query, block),
                queries.read(saved.output),
                queries.read(saved.lse).contiguous(),
            ]
            tile_grad_query, tile_grad_key, tile_grad_value = self._run(
                call, inputs, is_backward=True
            )
            queries.add(grad_query, tile_grad_query)
            yield call.keys, tile_grad_key, tile_grad_value

    def _to_message(self, key: Tensor, value: Tensor) -> Tensor:
        """Concatenate and pad keys and values, so each hop sends one message with a fixed shape."""
        message = torch.cat([key, value], dim=3).contiguous()
        missing = max(self.schedule.lengths) - key.size(2)
        if missing:
            return pad(message, (0, 0, 0, missing))
        return message

    def _from_message(self, message: Tensor, position: int, query: Tensor) -> Sequence[Tensor]:
        """View the message from the rank at ``position`` (or its gradient) as keys and values."""
        tokens = message.narrow(dim=2, start=0, length=self.schedule.lengths[position])
        head_dim = query.size(3)
        return tokens.tensor_split([head_dim], dim=3)

    def _to_block(self, message: Tensor | None, position: int, query: Tensor) -> _Block:
        calls = self.schedule.calls[position]
        has_work = calls and query.numel() and self.schedule.lengths[position]
        if message is None or not has_work:
            return _Block(query, query, calls=[])  # Without calls, the tensors are never read.
        key, value = self._from_message(message, position, query)
        return _Block(key, value, calls)

    def _run(
        self, call: KernelCall, inputs: Sequence[Tensor], *, is_backward: bool
    ) -> Sequence[Tensor]:
        """Run the forward or backward kernel with the call's mask."""
        kernel = self.kernel
        if call.packed is not None:
            kernel = packed_kernel(call.packed, call.window_size)
        function = kernel.backward if is_backward else kernel.forward
        if kernel.upcast:
            inputs = [upcast(x) for x in inputs]
        with without_autocast(inputs[0]):
            if call.mask != "upper":
                is_causal = call.mask == "lower"
                return function(*inputs, is_causal=is_causal, scale=self.scale)
            # Reversing both queries and keys turns an upper triangle into a causal mask.
            outputs = function(*(x.flip(2) for x in inputs), is_causal=True, scale=self.scale)
            return [x.flip(2) for x in outputs]


def _inputs(call: KernelCall, query: Tensor, block: _Block) -> list[Tensor]:
    """Return the query, key and value for a kernel call."""
    rows_query = call.queries.read(query)
    rows_key = call.keys.read(block.key)
    rows_value = call.keys.read(block.value)
    return [rows_query, rows_key, rows_value]


def _merge_tile(
    queries: TokenRows, output: Tensor, lse: Tensor, tile_output: Tensor, tile_lse: Tensor
) -> None:
    """Merge a new tile's attention results into ``output`` and ``lse``, in place.

    For example, suppose that ``sum(exp(score))`` is 3 for a query's earlier keys and 1 for the new
    keys. The query's output then moves a quarter of the way toward ``tile_output``, and its ``lse``
    grows from ``log(3)`` to ``log(4)``.
    """
    rows = queries.read(output)
    rows_lse = queries.read(lse)
    weight = (tile_lse - rows_lse).sigmoid()  # Equal to exp(tile_lse - merged lse).
    rows.lerp_(tile_output.to(output.dtype), weight.unsqueeze(3))
    torch.logaddexp(rows_lse, tile_lse, out=rows_lse)
    queries.write_back(output, rows)
    queries.write_back(lse, rows_lse)
