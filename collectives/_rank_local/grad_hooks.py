"""Installs the hooks that scale rank-local gradients and average them across replicas."""

from __future__ import annotations

import warnings
import weakref
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

from .._operations.host_values import CallKey, gather_integers
from .._training.coordination import is_equal_across_ranks
from .._training.ddp import needs_ddp, shared_parameters, shared_tensors
from .._training.initial_values import tensor_checksums
from .._utils.reporting import RankAndSize, Ranked, at_rank, rank_error, see_docs
from .._utils.torch_internals import (
    after_backward,
    allows_uneven_inputs,
    backward_pass_id,
    running_node,
)
from ..errors import ContextError
from ..exchange import Exchange
from . import gradients
from .batch_checks import compare_batches
from .drift import check_drift
from .selection import Selection, ShardPlacement

# Checking the shared parameters for drift synchronizes the device, so after the first few steps, we
# only do it occasionally and at each checkpoint.
_DRIFT_CHECK_STEPS = 10
_DRIFT_CHECK_INTERVAL = 1000


class _Registration(NamedTuple):
    """A rank-local parameter's hooks, the object that owns them, and its replica count."""

    owner: weakref.ref[GradHooks]
    handles: list[RemovableHandle]
    num_replicas: int


# This is global because a parameter can belong to two rank_local models, and one optimizer can
# cover both.
_registrations = WeakIdKeyDictionary()


@dataclass
class _OptimizerStep:
    """Tracks what has happened since the last backward pass finished.

    Args:
        has_run_forward: Whether the model ran in grad mode. If it didn't, a backward pass through
            the token chain must be for a different model.
        is_accumulating: Whether DDP ran under ``no_sync``, so gradients shouldn't be averaged yet.
        caller_finishes: Whether the adapter will call ``finish_backward``, rather than the hooks.
        is_due: Whether the hooks have scheduled ``finish_backward`` for the end of this pass.
    """

    has_run_forward: bool = False
    is_accumulating: bool = False
    caller_finishes: bool = False
    is_due: bool = False


class GradHooks:
    """Manages the gradient hooks on rank-local parameters. All ranks must create it together.

    Backpropagating through an exchange gives the gradient of the sum of all ranks' losses. For
    shared parameters, DDP turns that into the gradient of the mean, and we need to do the same for
    rank-local ones. With ``num_shards`` distinct shards and multiple replicas of each, this takes
    two steps: we divide each gradient by ``num_shards`` as it's accumulated, and then average
    across the replicas once the backward pass ends. For example, with 3 experts on 6 ranks, each
    gradient is divided by 3 and then averaged across 2 ranks.

    :meth:`finish_backward` does the second step. If the adapter can tell when a backward pass ends,
    it calls :meth:`start_backward` before the pass and :meth:`finish_backward` after it. In a
    custom training loop, the first hook to fire in each pass schedules an autograd callback that
    calls it instead. Without replicas, neither is needed.

    Args:
        selection: The rank-local tensors.
        placement: This rank's shard and its replicas.
        exchange: The user's Exchange, used for communication during a training step.
        control_exchange: The Exchange used for all other communication.
    """

    def __init__(
        self,
        selection: Selection,
        placement: ShardPlacement,
        exchange: Exchange,
        control_exchange: Exchange,
    ) -> None:
        self.placement = placement
        self._selection = selection
        self._exchange = exchange
        self._control_exchange = control_exchange
        self._divisor = 1 if selection.independent else placement.num_shards
        self.has_replicas: bool = len(placement.replicas.ranks) > 1

        # The rank-local tensors. For buffers we only store names, because moving a module replaces
        # them.
        self._parameters: dict[str, Tensor] = {}
        self._buffer_names: list[str] = []
        self._handles: list[RemovableHandle] = []  # All hooks that aren't in _registrations.

        # Checks that have already run.
        self._checked_parameters: list[int] | None = None
        self._has_checked_samples = False
        self._checked_ddp: Callable[[], DistributedDataParallel | None] = lambda: None

        # Training progress.
        self._step = _OptimizerStep()
        self._step_count = 0
        self._is_mid_step = False  # Whether DDP's last forward pass ran under no_sync.
        self._queued_pass: int | None = None  # The last backward pass we queued a callback for.

        communicator = exchange._endpoint.communicator
        self._hooks_with_replicas = communicator.grad_hooks
        self._model_index = len(self._hooks_with_replicas)
        # Hooks only get a weak reference to this object, because the garbage collector can't detect
        # cycles that go through them.
        self._reference = weakref.ref(self)
        self._hook_parameters()
        if not needs_ddp(selection.module):
            self._handles += replace_ddp(selection.module, control_exchange)
        if self.has_replicas:
            communicator.add_grad_hooks(self._reference)
            # Also hook the root of the token chain. Any backward pass from a loss that went through
            # join() reaches it, even if it doesn't reach this rank's parameters.
            root_token = communicator.order.root_token
            hook = partial(_reach_root, self._reference)
            self._handles += gradients.before_accumulation([root_token], hook)
        if self._divisor > 1:
            where = RankAndSize(communicator.rank, communicator.size)
            communicator.step.observe_next_loss(partial(_warn_if_placeholder, where))

    @property
    def has_hooks(self) -> bool:
        """Whether the gradients need to be scaled or averaged."""
        return self._divisor > 1 or self.has_replicas

    def _hook_parameters(self) -> None:
        """Look up the rank-local tensors again, and install hooks on the parameters."""
        self._unhook_parameters()
        tensors = self._selection.tensors()
        name_by_id = {}  # A tied parameter has multiple names. We keep the last one.
        self._buffer_names = []
        for name, x in tensors.items():
            if isinstance(x, nn.Parameter):
                name_by_id[id(x)] = name
            else:
                self._buffer_names.append(name)
        self._parameters = {name: tensors[name] for name in name_by_id.values()}
        if not self.has_hooks:
            return
        hook = partial(_accumulate, self._reference, self._divisor)
        num_replicas = len(self.placement.replicas.ranks)
        for parameter in self._parameters.values():
            _unhook(parameter)  # Another GradHooks may have hooked it.
            handles = gradients.before_accumulation([parameter], hook)
            _registrations[parameter] = _Registration(self._reference, handles, num_replicas)

    def _unhook_parameters(self) -> None:
        """Remove our parameter hooks, unless another instance has since replaced them."""
        for parameter in self._parameters.values():
            if parameter in _registrations and _registrations[parameter].owner is self._reference:
                _unhook(parameter)

    def close(self) -> None:
        """Remove all hooks."""
        self._unhook_parameters()
        for handle in self._handles:
            handle.remove()

    # ---- forward ---------------------------------------------------------------------------------

    def check_model(self) -> None:
        """Pick up parameters that were added or replaced, e.g. when a head grows."""
        parameters: list[Tensor] = list(self._selection.module.parameters())
        identities = list(map(id, parameters))
        if identities == self._checked_parameters:
            return
        self._selection.check_modules(self._exchange)
        # Ignore the plain tensors that functional_call swaps in, since they only last for one pass.
        if all(isinstance(x, nn.Parameter) for x in parameters):
            self._hook_parameters()
            self._checked_parameters = identities

    def watch_ddp(self, ddp: DistributedDataParallel, hook: Callable[..., None]) -> None:
        """Validate a DDP wrapper, and add a forward pre-hook to it if it wraps our model."""
        if self._checked_ddp() is ddp:
            return
        self._selection.check_ddp(ddp, self._exchange)
        self._checked_ddp = weakref.ref(ddp)
        module = self._selection.module
        wraps_compiled_model = list(ddp.module.children()) == [module]
        if ddp.module is module or wraps_compiled_model:
            self._selection.hide_future_buffers(ddp)
            self._handles.append(ddp.register_forward_pre_hook(hook, with_kwargs=True))
            # In a custom loop, the first forward pass is already running, so the hook misses it.
            self._step.is_accumulating = not ddp.require_backward_grad_sync
            self._is_mid_step = self._step.is_accumulating

    def check_samples(self, batch: object) -> None:
        """Compare the first batch across ranks. See :func:`compare_batches`."""
        if not self._has_checked_samples:
            self._has_checked_samples = True
            compare_batches(batch, self._selection, self.placement, self._control_exchange)

    def start_forward(self) -> None:
        """Record that the model ran a forward pass in grad mode."""
        self._step.has_run_forward = True

    def start_step(self, *, is_accumulating: bool) -> None:
        """Record a DDP forward pass in grad mode. All ranks run DDP's forward together.

        We only look for drift before an optimizer step's first pass. Between its passes, the ranks
        may perturb the shared parameters and then restore them, as in sharpness-aware minimization.
        """
        self._step.is_accumulating = is_accumulating
        is_first_pass = not self._is_mid_step
        self._is_mid_step = is_accumulating
        if is_first_pass:
            self._step_count += 1
            count = self._step_count
            is_due = count <= _DRIFT_CHECK_STEPS or count % _DRIFT_CHECK_INTERVAL == 0
            ddp = self._checked_ddp()
            if is_due and not (ddp and allows_uneven_inputs(ddp)):
                check_drift(self._selection, self._control_exchange)

    # ---- backward --------------------------------------------------------------------------------

    def start_backward(self) -> None:
        """Signal that the caller, not the hooks, will call :meth:`finish_backward` this time."""
        self._step.caller_finishes = True

    def _queue_finish(self) -> None:
        """Schedule :meth:`finish_backward` to run once at the end of the current backward pass."""
        if self._step.caller_finishes:
            return
        running_pass = backward_pass_id()
        if self._queued_pass != running_pass:
            self._queued_pass = running_pass
            self._step.is_due = True
            after_backward(self._finish_outermost)

    def _finish_outermost(self) -> None:
        """Call :meth:`finish_backward` once the outermost backward pass has ended.

        Reentrant activation checkpointing runs a nested backward pass inside a single autograd node
        of the outer pass. If a nested pass just ended, we hook the next autograd node so that it
        schedules this callback again, this time for the outer pass.
        """
        outer = running_node()
        following = []
        if outer is not None:
            following = [node for node, _ in outer.next_functions if node is not None]
        if not following:
            self._finish_all_that_are_due()
            return

        def queue(_gradients: object) -> None:
            handle.remove()
            self._queue_finish()

        handle = following[0].register_prehook(queue)

    def _finish_all_that_are_due(self) -> None:
        """Call :meth:`finish_backward` for every model that's waiting for it.

        We use a fixed order, because gradients may reach the models in a different order on each
        rank.
        """
        for reference in self._hooks_with_replicas:
            hooks = reference()
            if hooks is not None and hooks._step.is_due:
                hooks.finish_backward(is_accumulating=hooks._step.is_accumulating)

    def finish_backward(self, *, is_accumulating: bool) -> None:
        """Average gradients and sync buffers across a shard's replicas, like DDP would."""
        self._step = _OptimizerStep()
        if not self.has_replicas or is_accumulating:
            return
        replicas = self.placement.replicas
        gradients.average_gradients(self._exchange, replicas, self._parameters, self._model_index)
        module = self._selection.module
        buffers = {name: module.get_buffer(name) for name in self._buffer_names}
        gradients.broadcast_from_first(self._exchange, buffers, replicas.axes)

    @torch.no_grad()
    def total_norm(self, parameters: Sequence[Tensor], norm_type: float) -> Tensor:
        """Return the global gradient norm across all ranks, counting each parameter once.

        If a shard is replicated on 4 ranks, its squared 2-norm would be added 4 times, so each of
        those ranks divides its norm by ``4 ** (1 / 2)``. Shared parameters are identical on all
        ranks and are only added once.
        """
        shared = []
        by_num_replicas: defaultdict[int, list[Tensor]] = defaultdict(list)
        for parameter in parameters:
            registration = _registrations.get(parameter)
            if registration is None:
                shared.append(parameter)
            else:
                by_num_replicas[registration.num_replicas].append(parameter)
        norm = partial(gradients.local_norm, norm_type=norm_type, device=self._exchange.device)
        local_norms = [norm([])]  # Start with 0, in case this rank has no rank-local parameters.
        for num_replicas, local in by_num_replicas.items():
            divisor = num_replicas ** (1 / norm_type)
            local_norms.append(norm(local) / divisor)
        rank_norm = torch.linalg.vector_norm(torch.cat(local_norms), norm_type, keepdim=True)
        norms_of_ranks = self._exchange.all_gather(rank_norm, shapes="same")
        all_norms = torch.cat([norms_of_ranks, norm(shared)])
        total: Tensor = torch.linalg.vector_norm(all_norms, norm_type)
        return total


def _unhook(parameter: Tensor) -> None:
    registration = _registrations.pop(parameter, None)
    if registration is not None:
        for handle in registration.handles:
            handle.remove()


def _accumulate(
    reference: weakref.ref[GradHooks], divisor: int, gradient: Tensor | None
) -> Tensor | None:
    """Scale a rank-local parameter's gradient just before it's added to ``grad``."""
    hooks = reference()
    if hooks is not None and hooks.has_replicas:
        hooks._queue_finish()
    if gradient is None or divisor == 1:
        return gradient
    return gradient / divisor


def _reach_root(reference: weakref.ref[GradHooks], gradient: Tensor | None) -> Tensor | None:
    hooks = reference()
    if hooks is not None and hooks._step.has_run_forward:
        hooks._queue_finish()
    return gradient


def replace_ddp(module: nn.Module, exchange: Exchange) -> list[RemovableHandle]:
    """Stand in for DDP on a module with no trainable shared parameters, which DDP would reject.

    Returns:
        Handles for hooks that raise an error if a frozen shared parameter later gets a gradient.
    """
    gradients.broadcast_from_first(exchange, shared_tensors(module))
    if exchange.size == 1:
        return []
    where = RankAndSize(exchange.rank, exchange.size)
    handles = []
    for name, parameter in shared_parameters(module).items():
        reject = partial(_reject_gradient, where, name)
        handles += gradients.before_accumulation([parameter], reject)
    return handles


def _reject_gradient(where: Ranked, name: str, _gradient: Tensor | None) -> None:
    raise rank_error(
        where,
        "backward",
        f"{name} was frozen when training started, so DDP does not average its gradient",
        "Unfreeze it between training runs. In a custom training loop, you then need to call"
        " rank_local again and wrap the model in DDP.",
        kind=ContextError,
    )


# ---- checks for common mistakes ------------------------------------------------------------------


def init_independent_replicas(
    selection: Selection, exchange: Exchange, *, init_sync: bool | None
) -> None:
    """Sync the replicas' initial weights if requested, or raise if they differ by accident."""
    if init_sync:
        gradients.broadcast_from_first(exchange, selection.tensors())
    if init_sync is not None:
        return
    # Heuristic: user-chosen seeds are small, while PyTorch's default seed is a random 64-bit value.
    is_seeded = torch.initial_seed() < 2**32
    (seeded_by_rank,) = gather_integers(exchange, CallKey(selection.operation), [is_seeded])
    if any(seeded_by_rank):
        return
    checksums = list(tensor_checksums(dict(selection.module.named_parameters())).values())
    are_equal = is_equal_across_ranks(exchange, selection.operation, checksums)
    if not are_equal:
        raise rank_error(
            exchange,
            selection.operation,
            "the replicas start from different random weights, and averaging them usually gives a"
            " poor model",
            "Pass init_sync=True to start from rank 0's weights, or init_sync=False if this is"
            " intended.",
        )


def _warn_if_placeholder(where: Ranked, loss: Tensor) -> None:
    """Warn if this rank's first loss looks like a dummy value.

    For example, a pipeline stage or tile that has no real loss might return zero.
    """
    if loss.dim() > 0:
        return
    is_placeholder = loss.grad_fn is None or loss.item() == 0
    if not is_placeholder:
        return
    warnings.warn(
        f"rank_local: the loss looks like a placeholder {at_rank(where)}, but gradients are"
        f" averaged over all {where.size} ranks. If the per-rank losses are meant to be summed"
        " (e.g. for pipeline stages), your gradients will be too small."
        f" {see_docs('errors.md#placeholder-loss')}",
        stacklevel=1,
    )
