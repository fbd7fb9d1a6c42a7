"""Keeps DDP from hanging when a rank's loss uses only some of the parameters, or none of them."""

from __future__ import annotations

import secrets
from collections.abc import Container, Sequence
from functools import partial
from typing import Any, override

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge
from torch.nn.parallel import DistributedDataParallel

from collectives import Exchange
from collectives._engine.guards.constant_loss import is_constant
from collectives._network.checked_store import run_store
from collectives._operations.host_values import CallKey, gather_json
from collectives._training.ddp import check_same_tensors, shared_parameters
from collectives._utils.reporting import RankAndSize, abbreviate, rank_error
from collectives._utils.torch_internals import rebuild_ddp_buckets, uses_ddp_reducer
from collectives.errors import ContextError

# We pack two counts into one store counter. For example, if 3 ranks are idle and 1 of them has
# accumulated gradients from an earlier backward pass, the counter is 3 + 1 * _ACCUMULATED.
_ACCUMULATED = 2**32


class DDPGuard:
    """Tracks which gradients reach DDP, so other ranks aren't left waiting in the all-reduce.

    DDP launches its all-reduce from hooks on the parameters. If a rank's loss doesn't depend on any
    parameter, those hooks never fire, so the guard launches the all-reduce itself. If the loss only
    depends on some parameters, DDP can't finish without ``find_unused_parameters``, so the guard
    raises an error.

    A rank is *idle* if its backward pass doesn't reach any parameter, or if its loss is a constant
    and the joined exchanges only produce ``None`` gradients for its parameters. If every rank is
    idle, the guard discards the zero gradients that DDP writes. Idle ranks have to access the
    store, which we want to avoid in a normal step. That's why a constant loss or ``None`` gradients
    aren't enough on their own to make a rank idle: a send-only rank always has a constant loss, and
    a receive-only rank always gets ``None`` gradients.

    Create the guard right after the DDP wrapper and call :meth:`start` on all ranks. Then, in each
    training step::

        guard.start_backward(loss)
        loss.backward()
        guard.finish_backward(on_all_ranks=True)
        guard.end_step()
        optimizer.step()
    """

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self._has_seen_gradient = False
        self._ddp = ddp
        self._where = RankAndSize(ddp.process_group.rank(), ddp.process_group.size())
        self._shared = shared_parameters(ddp.module)
        self._parameters = {name: x for name, x in self._shared.items() if x.requires_grad}
        self._all_parameters = set(ddp.parameters())
        self._reached: set[str] = set()
        # Holds the loss's autograd node until a real gradient proves that this rank isn't idle.
        self._loss_nodes: list[object] = []
        self._run_id = ""
        self._has_reduced_nothing = False  # No rank had a gradient in the last reduction.
        self._splits_backward = False  # Gradients arrived in a pass after an empty reduction.
        self._must_complete = False  # DDP expects a gradient for each parameter in this step.
        self._reductions = 0
        self._previous_key: str | None = None
        self._handles = []
        for name, parameter in self._parameters.items():
            accumulator = get_gradient_edge(parameter).node  # DDP keeps this autograd node alive.
            self._handles.append(accumulator.register_prehook(partial(self._record, name)))

    def start(self, exchange: Exchange) -> None:
        """Check that DDP found the same parameters on all ranks."""
        check_same_tensors(self._shared, exchange)
        # Prefix our store keys with a random ID from rank 0, so that keys from earlier runs are
        # ignored.
        tokens = gather_json(exchange, CallKey("start_training"), secrets.token_hex(8), str)
        self._run_id = tokens[0]

    def _record(self, name: str, gradients: tuple[Tensor | None]) -> None:
        self._reached.add(name)
        if gradients[0] is not None:
            self._has_seen_gradient = True
            self._loss_nodes = []
        elif len(self._reached) == len(self._parameters) and self._may_be_idle():
            self._count_as_idle()  # DDP's own hook runs next and completes the reduction.
        if self._has_reduced_nothing:
            # It turns out the gradients are arriving in a second backward pass, e.g. with gradient
            # caching. Re-arm the reducer, or DDP's hook (which runs next) would ignore them.
            self._has_reduced_nothing = False
            self._splits_backward = True
            self._ddp.reducer.prepare_for_backward([])

    def has_gradient(self) -> bool:
        """Return whether any backward pass on this rank has produced a parameter gradient.

        Unlike checking ``grad`` directly, this ignores values that DDP wrote.
        """
        module = self._ddp.module
        ignored = set(module.parameters()) - set(shared_parameters(module).values())
        return self._has_seen_gradient or any(x.grad is not None for x in ignored)

    def start_backward(self, loss: Tensor) -> None:
        """Reset the state from the previous backward pass, and get ready for ``loss``."""
        self._reached.clear()
        self._has_reduced_nothing = False
        writes_zeros = self._reduces() and not self._ddp.find_unused_parameters
        self._loss_nodes = [loss.grad_fn] if writes_zeros else []

    def _may_be_idle(self) -> bool:
        """Return whether there are no gradients yet and the loss is a constant.

        This walks the loss's autograd graph to see if it depends on any parameter or exchange.
        """
        return bool(self._loss_nodes) and is_constant(self._loss_nodes, self._all_parameters)

    def finish_backward(self, *, on_all_ranks: bool) -> None:
        """Participate in DDP's reduction if this rank's backward pass didn't.

        Args:
            on_all_ranks: Whether we know that the other ranks also ran a backward pass.
        """
        is_idle = self._may_be_idle() if self._reached else not self._splits_backward
        self._loss_nodes = []
        self._must_complete = self._reduces()
        if self._must_complete and (self._reached or on_all_ranks):
            if is_idle:
                self._reduce_without_gradients()
                self._reached.clear()
            self._reductions += 1

    def _reduces(self) -> bool:
        return self._ddp.require_backward_grad_sync and uses_ddp_reducer(self._ddp)

    def end_step(self) -> None:
        """Check that DDP's reduction is complete. Call this before using the gradients.

        Any backward pass after this call belongs to the next step.
        """
        self.check_complete()
        self._must_complete = False
        self._has_reduced_nothing = False

    def check_complete(self) -> None:
        """Raise an error if DDP is still waiting for some gradients."""
        is_partial = 0 < len(self._reached) < len(self._parameters)
        if not self._must_complete or not is_partial or self._ddp.find_unused_parameters:
            return
        unused = [name for name in self._parameters if name not in self._reached]
        # Finish DDP's all-reduce before raising the error. Otherwise, the ranks that did use these
        # parameters would be stuck in it and never see the error.
        self._run_hooks([self._parameters[name] for name in unused])
        raise rank_error(
            self._where,
            "backward",
            f"the loss did not use the parameters {abbreviate(unused)}, but DDP is waiting for"
            " their gradients",
            "If they should have been used, look for a detach() or no_grad() between them and the"
            ' loss. Otherwise, pass strategy="ddp_find_unused_parameters_true" to the Trainer. If'
            " you use a strategy object, create it with find_unused_parameters=True.",
            kind=ContextError,
        )

    def _reduce_without_gradients(self) -> None:
        """Participate in the reduction, then undo it if it turns out that every rank was idle.

        We can't check with the other ranks first, since they may already be blocked in the
        all-reduce. Instead, each idle rank increments a counter in the store.
        """
        parameters = self._trainable_parameters()
        if not parameters:
            return
        remaining = self._trainable_parameters(without=self._reached)
        if remaining:
            self._count_as_idle()
            self._run_hooks(remaining)
        device = parameters[0].device
        if device.type != "cpu":  # The count isn't final until the all-reduce finishes.
            torch.accelerator.current_stream(device).synchronize()
        store = run_store(self._ddp.process_group, self._run_id)
        count = store.count(self._key)
        with_accumulated, idle_ranks = divmod(count, _ACCUMULATED)
        if idle_ranks == self._where.size:
            self._has_reduced_nothing = True
            rebuild_ddp_buckets(self._ddp)
            if with_accumulated == 0:
                for parameter in parameters:
                    parameter.grad = None  # Don't let Adam step on the zeros that DDP wrote.
        if self._previous_key is not None:
            store.delete(self._previous_key)
        self._previous_key = self._key

    def _count_as_idle(self) -> None:
        """Count this rank as idle. Must be called before its last all-reduce in this pass."""
        store = run_store(self._ddp.process_group, self._run_id)
        has_accumulated = any(x.grad is not None for x in self._trainable_parameters())
        store.increment(self._key, 1 + _ACCUMULATED * has_accumulated)

    @property
    def _key(self) -> str:
        return f"idle/{self._reductions}"

    def _trainable_parameters(self, without: Container[str] = ()) -> list[Tensor]:
        return [
            x for name, x in self._parameters.items() if x.requires_grad and name not in without
        ]

    def _run_hooks(self, parameters: Sequence[Tensor]) -> None:
        with torch.enable_grad():
            output = _NoGradient.apply(*parameters)
        if self._ddp.find_unused_parameters:
            # DDP marked all the parameters as unused after the forward pass, so redo its search.
            self._ddp.reducer.prepare_for_backward([output])
        if output.requires_grad:
            output.backward()

    def close(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()


class _NoGradient(torch.autograd.Function):
    """Returns a scalar that depends on the parameters but gives them ``None`` gradients."""

    @staticmethod
    @override
    def forward(_ctx: Any, *parameters: Tensor) -> Tensor:
        return torch.zeros((), device=parameters[0].device)

    @staticmethod
    @override
    def backward(ctx: Any, _gradient: Tensor) -> tuple[None, ...]:
        return (None,) * len(ctx.needs_input_grad)
