"""Defines the state and the module hooks that ``rank_local`` attaches to a model."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from .._engine.guards.partial_model import single_rank_hooks
from .._operations.host_values import CallKey, gather_integers
from .._training.coordination import control_exchange, run_on_all_ranks
from .._training.ddp import check_same_tensors, named_tensors, shared_tensors
from .._utils.pickling import pickled_class, pickled_function
from .._utils.reporting import RankAndSize, rank_error
from .._utils.torch_internals import active_ddp, assume_constant_result
from .._utils.torch_internals.frames import find_running_modules
from ..errors import ArgumentError, CheckpointError, CollectivesError, ContextError
from ..exchange import Exchange
from . import gradients
from .drift import check_drift, check_new_model
from .grad_hooks import GradHooks, init_independent_replicas
from .resharding import Resharder
from .selection import Selection
from .state_dict_hooks import WeightsState, is_single_process

_ATTRIBUTE = "_rank_local_state"
_HISTORY = "_rank_local_history"  # The attribute that stores an Exchange's _ExchangeHistory.
_NEW_EXCHANGE_HINT = " If this call doesn't involve rank-local parameters, use a new Exchange."
# The state of every rank_local module, under a key that Dynamo can treat as a constant. This is
# global because these modules can call any Exchange, as well as `functional`.
_states_by_key: weakref.WeakValueDictionary[str, RankLocalState] = weakref.WeakValueDictionary()


def find_rank_local_state(module: object) -> RankLocalState | None:
    """Return a module's rank-local state, or ``None``. Looks inside a DDP wrapper if necessary."""
    if isinstance(module, DistributedDataParallel):
        module = module.module
    local_state = getattr(module, _ATTRIBUTE, None)
    return local_state if isinstance(local_state, RankLocalState) else None


@pickled_class("rank_local_state")
class RankLocalState:
    """The state that ``rank_local`` or ``independent_replicas`` attaches to a module.

    It's copied and pickled along with the module. During a run, an adapter makes these calls on
    every rank::

        local_state.prepare()  # The model is on its device, and DDP has not wrapped it yet.
        local_state.watch_ddp(DistributedDataParallel(local_state.module))
        local_state.check_optimizers(optimizers)
        for batch in loader:
            local_state.grad_hooks.check_samples(batch)
            loss = ...
            local_state.grad_hooks.start_backward()
            loss.backward()
            local_state.grad_hooks.finish_backward(is_accumulating=False)
        local_state.check_drift()
        local_state.end_run()

    In a custom training loop, only ``prepare`` is called, and hooks do the per-step work instead.

    Attributes:
        operation: The name of the function that the user called, for error messages.
        exchange: The user's Exchange, used for communication during a training step.
        control_exchange: The Exchange used for all other communication.
        weights: Tracks which shard the module's weights belong to.
    """

    def __init__(self, selection: Selection, exchange: Exchange, *, init_sync: bool | None) -> None:
        self.selection = selection
        self.module: nn.Module = selection.module
        self.independent: bool = selection.independent
        self.operation: str = selection.operation
        self.exchange = exchange
        self.control_exchange: Exchange = control_exchange(exchange)
        self.weights: WeightsState = WeightsState(selection, self.control_exchange)
        self._init_sync = init_sync
        self._grad_hooks: GradHooks | None = None
        self._has_lost_hooks = False
        self._register()

    def _register(self) -> None:
        self._key = str(id(self))  # A string, because Dynamo would make an integer symbolic.
        _states_by_key[self._key] = self

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the gradient hooks, because a copied parameter doesn't keep its hooks."""
        had_hooks = self._grad_hooks is not None and self._grad_hooks.has_hooks
        return {
            **self.__dict__,
            "_grad_hooks": None,
            "_has_lost_hooks": had_hooks or self._has_lost_hooks,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._register()

    # ---- marking ---------------------------------------------------------------------------------

    def install(self) -> None:
        """Attach this state to the module and register it with the adapter.

        The adapter calls :meth:`prepare`, either immediately or when it's ready to run the model.
        """
        module = self.module
        earlier = find_rank_local_state(module)
        if earlier is not None:
            self._take_over_from(earlier)  # Lightning calls setup() once per stage.
        self.exchange._adapter.adopt(self)
        vars(module)[_ATTRIBUTE] = self
        vars(self.exchange).setdefault(_HISTORY, _ExchangeHistory())
        if earlier is None:
            # These hooks are plain functions rather than bound methods, so in a copy of the module,
            # they use the copy's state.
            module.register_forward_pre_hook(_before_forward, with_kwargs=True)
            module.register_forward_hook(_after_forward)
            module.register_state_dict_post_hook(_after_state_dict)
            module.register_load_state_dict_pre_hook(_before_load_state_dict)

    def _take_over_from(self, earlier: RankLocalState) -> None:
        """Replace the state from an earlier ``rank_local`` call with the same arguments."""
        previous = earlier.selection
        if previous != self.selection:
            raise ArgumentError(
                f"{self.operation}: this model was already marked as rank-local with different"
                f" arguments (names={previous.names}, axis={previous.axis!r},"
                f" samples={previous.samples!r}). Pass all the names in a single call, but only if"
                " they're sharded along the same axis. A model can't be sharded along more than"
                " one."
            )
        self.weights = replace(earlier.weights, exchange=self.control_exchange, is_returning=False)
        # The Exchange from the earlier rank_local call may still look up the module's shard through
        # the old state, so keep the old state up to date.
        earlier.weights = self.weights
        earlier.end_run()

    # ---- runs ------------------------------------------------------------------------------------

    @property
    def is_prepared(self) -> bool:
        """Whether :meth:`prepare` has been called and :meth:`end_run` hasn't been called since."""
        return self._grad_hooks is not None

    @property
    def grad_hooks(self) -> GradHooks:
        """The current run's gradient hooks. Raises an error if no run is in progress."""
        if self._grad_hooks is None:
            raise self._not_set_up()
        return self._grad_hooks

    def _not_set_up(self) -> ContextError:
        return ContextError(
            f"{self.operation}: this model isn't set up for training, either because no Trainer is"
            " running it or because it's a copy of the model that was set up. To train it in a"
            f" custom loop, call {self.operation} on it again."
        )

    def prepare(self, *, is_final: bool = True) -> None:
        """Set up the model for a run. All ranks must call this before wrapping it in DDP.

        Args:
            is_final: Pass False if ``prepare`` may be called again and the user might initialize
                the weights in between. The next call will then still treat the weights as new.
        """
        self.end_run()
        selection = self.selection
        world = self.control_exchange
        selection.check_ranks(world)
        placement = selection.find_placement(world)
        check_modules = partial(selection.check_modules, world)
        run_on_all_ranks(world, self.operation, check_modules, kind=ContextError)
        load_local_shard = partial(self.weights.load_local_shard, Resharder(selection, world))
        run_on_all_ranks(world, self.operation, load_local_shard, kind=CheckpointError)
        selection.hide_from_ddp()
        check_same_tensors(shared_tensors(self.module), world)
        gradients.broadcast_from_first(world, selection.tensors(), placement.replicas.axes)
        (new_by_rank,) = gather_integers(world, CallKey(self.operation), [self.weights.is_new])
        if all(new_by_rank):
            check_new_model(selection, world)
            if self.independent:
                init_independent_replicas(selection, world, init_sync=self._init_sync)
        self.weights.set_shard_id(placement.shard_id if placement.num_shards > 1 else None)
        self._grad_hooks = GradHooks(selection, placement, self.exchange, world)
        if is_final:
            self.weights.is_new = False
        self._has_lost_hooks = False

    def end_run(self) -> None:
        """Remove the parameter hooks, since another model may reuse the parameters."""
        if self._grad_hooks is not None:
            self._grad_hooks.close()
        self._grad_hooks = None

    # ---- checks ----------------------------------------------------------------------------------

    def watch_ddp(self, ddp: DistributedDataParallel) -> None:
        """Validate and hook the DDP wrapper now, rather than during its first forward pass."""
        self.grad_hooks.watch_ddp(ddp, _before_ddp_forward)

    def check_optimizers(self, optimizers: Iterable[object]) -> None:
        """Reject any optimizer that requires the same parameters on all ranks."""
        for optimizer in optimizers:
            is_sharded = hasattr(optimizer, "consolidate_state_dict")
            is_global = isinstance(optimizer, torch.optim.LBFGS) and not self.independent
            if (is_sharded or is_global) and self.control_exchange.size > 1:
                raise rank_error(
                    self.control_exchange,
                    self.operation,
                    f"{type(optimizer).__name__} needs the same parameters on all ranks",
                    "Replace a sharded optimizer with the one that it wraps. Replace LBFGS with a"
                    " different algorithm that updates each parameter independently, such as Adam.",
                    kind=ContextError,
                )

    def check_drift(self, note: str = "") -> None:
        """Raise if the shared parameters differ across ranks. All ranks must call this."""
        check_drift(self.selection, self.control_exchange, note)

    def check_is_full_model(self, operation: str, *, is_own_exchange: bool) -> None:
        """Raise an error if a module is missing other ranks' shards but runs on a single rank.

        This runs before each operation on an Exchange that only has one rank. Another model might
        share the Exchange, e.g. one that loaded the full checkpoint, so we look at which modules
        are running to find the caller. Other Exchanges and ``functional`` only count once the job
        has ended, since until then they may be using a group with a single rank.
        """
        has_job_ended = self.weights.shard_shapes is not None and is_single_process()
        if not (is_own_exchange or has_job_ended) or not self.weights.is_shard:
            return
        local = set(self.selection.tensors().values())
        running = find_running_modules()
        uses_shard = any(x in local for module in running for _, x in named_tensors(module))
        if uses_shard or self.module in running:
            raise _missing_shards_error(operation)
        if is_own_exchange and not running:
            raise _missing_shards_error(operation, _NEW_EXCHANGE_HINT)

    def reject_same_loss(self) -> None:
        """Reject ``same_loss=True`` while training shards that expect the losses to be summed."""
        # Shards that see different samples can't have the same loss. So unless samples="same", the
        # same_loss=True call must be along a mesh axis other than the one the model is sharded on.
        if (
            self._grad_hooks is None
            or self.selection.samples != "same"
            or self._grad_hooks.placement.num_shards == 1
        ):
            return
        communicator = self.exchange._endpoint.bound
        if communicator is not None and communicator.connection.usable():
            raise rank_error(
                self.exchange,
                self.operation,
                "with same_loss=True, the gradients of the rank-local parameters would be"
                f" {self._grad_hooks.placement.num_shards} times too small",
                "Remove same_loss=True and any sum_gradient calls, and replace split with plain"
                " slicing. If the model has shared parameters, it must also be wrapped in DDP,"
                " which averages their gradients.",
            )

    def check_forward(self) -> None:
        """Raise an error if the current forward pass would give the shards wrong gradients."""
        ddp = active_ddp()
        if self._grad_hooks is not None:
            self._grad_hooks.check_model()
            if ddp is not None:
                self.watch_ddp(ddp)
            return
        is_wrapped = False
        if ddp is not None:
            is_wrapped = any(inner is self.module for inner in ddp.modules())
            self.selection.check_ddp(ddp, self.exchange)
        if is_wrapped or self._has_lost_hooks:
            tensors = self.selection.tensors().values()
            if any(x.requires_grad for x in tensors):
                raise self._not_set_up()


def _missing_shards_error(operation: str, alternative: str = "") -> CollectivesError:
    return rank_error(
        RankAndSize(0, 1),
        operation,
        "this model was sharded with rank_local and contains only one rank's shard, but the other"
        " ranks are no longer available",
        "To run the full model, save a checkpoint on all ranks, then load it into a new model,"
        f" either in a new process or after calling destroy_process_group().{alternative}",
        kind=ContextError,
    )


# ---- checks that run before operations -----------------------------------------------------------


@pickled_class("exchange_history")
@dataclass
class _ExchangeHistory:
    """Lets a copy of an Exchange remember whether a sharded model used the original."""

    was_used_by_shard: bool = False

    def __reduce__(self) -> tuple[object, ...]:
        users = [x for x in _states_by_key.values() if getattr(x.exchange, _HISTORY, None) is self]
        return _ExchangeHistory, (self.was_used_by_shard or any(x.weights.is_shard for x in users),)


def _check_full_models(exchange: object, operation: str) -> None:
    """Raise an error if a model that's missing shards calls a single-rank Exchange."""
    has_local_state = False
    for local_state in _states_by_key.values():
        is_own_exchange = local_state.exchange is exchange
        has_local_state |= is_own_exchange
        local_state.check_is_full_model(operation, is_own_exchange=is_own_exchange)
    history = getattr(exchange, _HISTORY, None)
    if history is not None and history.was_used_by_shard and not has_local_state:
        # The user copied a submodule rather than the full model.
        raise _missing_shards_error(operation, _NEW_EXCHANGE_HINT)


single_rank_hooks.append(_check_full_models)


def check_same_loss(x: torch.Tensor) -> None:
    """Raise an error if passing ``x`` with ``same_loss=True`` would give shards wrong gradients."""
    if torch.is_grad_enabled() and x.requires_grad:
        _reject_same_loss()


@assume_constant_result
def _reject_same_loss() -> None:
    for local_state in _states_by_key.values():
        local_state.reject_same_loss()


# ---- module hooks --------------------------------------------------------------------------------


@pickled_function("before_forward")
def _before_forward(module: nn.Module, *arguments: object) -> None:
    local_state: RankLocalState = getattr(module, _ATTRIBUTE)
    if not torch.is_grad_enabled():
        return
    if torch.compiler.is_dynamo_compiling():
        _check_while_compiling(local_state._key)
        return
    local_state.check_forward()
    if local_state._grad_hooks is not None:
        local_state._grad_hooks.start_forward()
        if find_rank_local_state(active_ddp()) is local_state:
            # In a custom training loop, our hook on the DDP wrapper is installed too late to see
            # the first forward pass.
            local_state._grad_hooks.check_samples(arguments)


@assume_constant_result
def _check_while_compiling(key: str) -> None:
    """Run ``check_forward`` once at trace time, instead of letting Dynamo trace into it."""
    _states_by_key[key].check_forward()


@pickled_function("after_forward")
def _after_forward(module: nn.Module, *_: object) -> None:
    """Raise an error if a module that contains only one shard ran in a single process."""
    if torch.compiler.is_dynamo_compiling():  # Otherwise, each instance would need its own graph.
        return
    local_state: RankLocalState = getattr(module, _ATTRIBUTE)
    if is_single_process() and local_state.weights.is_shard:
        alternative = " If you only need a shared submodule, call it directly."
        raise _missing_shards_error("forward", alternative)


@pickled_function("before_ddp_forward")
def _before_ddp_forward(ddp: DistributedDataParallel, *arguments: object) -> None:
    if torch.compiler.is_dynamo_compiling() or not torch.is_grad_enabled():
        return
    local_state = find_rank_local_state(ddp)
    if local_state is not None and local_state._grad_hooks is not None:
        local_state._grad_hooks.check_samples(arguments)
        local_state._grad_hooks.start_step(is_accumulating=not ddp.require_backward_grad_sync)


@pickled_function("after_state_dict")
def _after_state_dict(
    module: nn.Module, state_dict: dict[str, Any], prefix: str, metadata: dict[str, Any]
) -> None:
    local_state: RankLocalState = getattr(module, _ATTRIBUTE)
    local_state.weights.after_state_dict(state_dict, prefix, metadata)


@pickled_function("before_load_state_dict")
def _before_load_state_dict(
    module: nn.Module,
    state_dict: dict[str, Any],
    prefix: str,
    metadata: Mapping[str, Any],
    *_: object,
) -> None:
    local_state: RankLocalState = getattr(module, _ATTRIBUTE)
    local = local_state.weights.before_load(
        dict(state_dict), prefix, metadata, local_state._grad_hooks
    )
    # Update the dict in place, because PyTorch ignores this hook's return value.
    state_dict.clear()
    state_dict.update(local)
