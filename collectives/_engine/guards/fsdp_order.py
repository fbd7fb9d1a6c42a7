"""Raises an error if an FSDP2 module's input requires grad on some ranks but not others.

FSDP2 attaches an autograd node to a module's inputs and reduces the module's gradients when the
backward pass reaches that node. If none of the inputs require grad, there's no such node, and the
reduction happens at the end of the pass instead. Features received from an exchange require grad
while raw data doesn't, so it's easy for ranks to end up with different orders::

    rank 0:  second(data)      exchange, reduce first, reduce second
    rank 1:  second(received)  reduce second, exchange, reduce first

The ranks will then either deadlock or add ``first``'s gradients to ``second``'s.

To catch this, each rank counts these nodes in its graph when it starts backward on a loss returned
by ``join``. It then compares its counts with the ones from whichever rank got there first. The
counts are shared through the store, because the ranks that share a module aren't necessarily
neighbors, may not belong to the same Exchange, and may not all call ``join``.

We only compare the first few passes that use each module, so later steps don't touch the store.
Each rank counts those passes independently. They all get the same count because FSDP2 requires
every rank in a group to use the same modules.
"""

from __future__ import annotations

import os
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, cast, override
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import Node
from torch.distributed import ProcessGroup

from ..._network.checked_store import run_store
from ..._protocol.records import (
    MAX_RECORD_BYTES,
    encode,
    parse,
)
from ..._runtime.timeouts import CallTimeoutError, call_with_timeout
from ..._utils import torch_internals as internals
from ..._utils.autograd_graph import walk
from ..._utils.reporting import at_rank, rank_error, see_docs
from ..._utils.torch_internals import fsdp2
from ..._utils.torch_internals.fsdp2 import FSDP2Unit
from ...errors import ExchangeMismatch, MalformedRecord
from ..communicator import Communicator

_COMPARED_PASSES = 3  # The number of backward passes to check for each module.
# Ranks only wait for each other so that they all raise the error instead of hanging in FSDP2.
# Whichever of two ranks arrives later will detect a mismatch either way, so it's safe to stop
# waiting after this long.
_WAIT_SECONDS = 3.0
# Timeout for the entire comparison, since the store never responds if its host is suspended.
_TIMEOUT_SECONDS = 5.0


def check_in_backward(communicator: Communicator, loss: Tensor) -> Tensor:
    """Return ``loss``, or an alias of it that checks the FSDP2 modules' inputs during backward."""
    has_exchanged = communicator.activity.num_exchanges > 0
    if not has_exchanged or not loss.requires_grad or internals.forward_ad_active():
        return loss
    return cast("Tensor", _FSDP2Check.apply(loss, communicator))


def reject_if_fsdp2(communicator: Communicator, operation: str) -> None:
    """Raise an error if FSDP2 is in use. Call this when an input's ``requires_grad`` is mixed.

    Mixed means that the input requires grad on some ranks but not on others.

    We can't rely on the check in the backward pass, because it only covers the first few steps.
    """
    if not fsdp2.uses_fsdp2():
        return
    error = rank_error(
        communicator,
        operation,
        "an input requires grad on only some ranks, so FSDP2 could hang or mix up gradients",
        "Call requires_grad_() on that input on all ranks, even where it's a placeholder. If you"
        " don't need its gradient, detach it on all ranks instead."
        f" {see_docs('errors.md#different-grad-modes')}",
        kind=ExchangeMismatch,
    )
    # Notify the other ranks. Any rank that agrees with its own neighbors won't see the problem and
    # would keep waiting for this one.
    communicator.connection.report_exit(f"raised ExchangeMismatch: {error}", outcome="failed")
    raise error


class _FSDP2Check(torch.autograd.Function):
    checked_pass = -1

    @staticmethod
    @override
    def forward(ctx: Any, loss: Tensor, communicator: Communicator) -> Tensor:
        ctx.set_materialize_grads(False)
        ctx.communicator = communicator
        return loss.detach()  # Unlike a view, this may be modified in place.

    @staticmethod
    @override
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[Tensor | None, None]:
        # Only check once per pass. With nested joins, the outermost one runs first and sees the
        # largest part of the graph.
        this_pass = internals.backward_pass_id()
        if this_pass != _FSDP2Check.checked_pass and internals.is_plain_backward():
            _FSDP2Check.checked_pass = this_pass
            _check(ctx.communicator, root=ctx)
        return gradient, None


class _ModuleUsage(NamedTuple):
    """Describes how one rank uses one FSDP2 module in a backward pass.

    Args:
        name: The module's name and class.
        calls: The number of times the module was called with an input that requires grad.
        is_last: Whether the reduction for the earliest of those calls could be moved to the end of
            the pass without changing the order of any communication.
    """

    name: str
    calls: int
    is_last: bool


def _check(communicator: Communicator, root: Node) -> None:
    try:
        error = _compare_in_all_groups(communicator, root)
    except MalformedRecord as problem:
        communicator.connection.report_exit(f"raised MalformedRecord: {problem}", outcome="failed")
        raise
    if error is not None:
        communicator.connection.report_exit(f"raised ExchangeMismatch: {error}", outcome="failed")
        raise ExchangeMismatch(f"backward {at_rank(communicator)}: {error}")


def _compare_in_all_groups(communicator: Communicator, root: Node) -> str | None:
    units = fsdp2.fsdp2_units()
    if not any(map(_may_be_compared, units)):
        return None  # Nothing to compare, so skip walking the graph.
    error = None
    for group, usages in _find_usages(root, units).items():
        if group not in _comparisons:
            _comparisons[group] = _Comparison(group, communicator)
        # Pass any error on to the next group, so that it spreads along both axes of a 2D mesh.
        error = _comparisons[group].run(group, usages, error)
    return error


def _may_be_compared(unit: FSDP2Unit) -> bool:
    if unit.is_frozen and not _is_gathered_again(unit):
        return False
    groups = unit.reduction_groups()
    return any(group not in _comparisons or _comparisons[group].is_due(unit) for group in groups)


def _find_usages(
    root: Node, units: Sequence[FSDP2Unit]
) -> dict[ProcessGroup, dict[FSDP2Unit, _ModuleUsage]]:
    """Return the modules that may communicate during this pass, grouped by process group."""
    nodes = list(walk([root]))
    parameters = {id(node.variable) for node in nodes if hasattr(node, "variable")}
    functions: list[Any] = [node for node in nodes if isinstance(node, BackwardCFunction)]
    calls = Counter(fsdp2.fsdp2_unit_of(node) for node in functions)
    units_with_grad = {unit for unit in units if not parameters.isdisjoint(unit.parameter_ids())}

    last_node = min(functions, key=internals.sequence_number)
    last = fsdp2.fsdp2_unit_of(last_node)
    deferred = [unit for unit in units_with_grad if calls[unit] == 0]
    if last not in units_with_grad or not _contains_all(last, deferred):
        # Modules in `deferred` reduce their gradients at the end of the backward pass. Moving the
        # reduction of `last` to the end as well only preserves the order if they're all submodules
        # of `last`, because only those are guaranteed to be reduced after it.
        last = None

    usages: dict[ProcessGroup, dict[FSDP2Unit, _ModuleUsage]] = defaultdict(dict)
    for unit in units:
        if unit not in units_with_grad and not _is_gathered_again(unit):
            continue
        count = calls[unit]
        if not unit.reshards_after_backward:
            count = min(count, 1)  # Additional calls don't cause any communication.
        for group in unit.reduction_groups():
            usages[group][unit] = _ModuleUsage(unit.name, calls=count, is_last=unit == last)
    return usages


def _is_gathered_again(unit: FSDP2Unit) -> bool:
    """Return whether a module is frozen but may still communicate in backward.

    A frozen module has no gradients to reduce, but if it was resharded after forward, it's
    all-gathered again wherever its input requires grad.
    """
    return unit.was_resharded_after_forward and unit.is_frozen


def _contains_all(outer: FSDP2Unit, units: Collection[FSDP2Unit]) -> bool:
    submodules = set(outer.module.modules())
    return all(unit.module in submodules for unit in units)


class _Comparison:
    """Compares backward passes across the ranks in one of FSDP2's process groups."""

    def __init__(self, group: ProcessGroup, communicator: Communicator) -> None:
        # The store can survive a job restart, so each run needs its own keys.
        run = communicator.connection.shared_run_id(group) or os.environ.get(
            "TORCHELASTIC_RESTART_COUNT", ""
        )
        self._store = run_store(group, run).scope("fsdp2")
        self._passes = 0
        self._passes_by_module: WeakKeyDictionary[nn.Module, int] = WeakKeyDictionary()
        self._size = group.size()
        self._waits = True
        self._has_store = True

    def is_due(self, unit: FSDP2Unit) -> bool:
        """Return whether we still need to compare this module's usage across ranks."""
        return self._has_store and self._passes_by_module.get(unit.module, 0) < _COMPARED_PASSES

    def run(
        self, group: ProcessGroup, usages: Mapping[FSDP2Unit, _ModuleUsage], error: str | None
    ) -> str | None:
        """Check that all ranks in ``group`` use the FSDP2 modules the same way in this pass.

        Returns ``error`` if it's already set, or else a description of the mismatch, if there is
        one.
        """
        if not any(map(self.is_due, usages)):
            return error
        for module in {unit.module for unit in usages}:
            self._passes_by_module[module] = self._passes_by_module.get(module, 0) + 1
        collectives = internals.count_collectives(group)
        if collectives is None:
            return error
        # Identify the pass by both the number of passes and the number of collectives so far.
        # Either count alone could pair up different passes on two ranks: ranks may call join on
        # different numbers of losses, and gloo's count of collectives includes point-to-point
        # messages.
        self._passes += 1
        key = f"{self._passes}/{collectives}"

        sync = partial(self._sync, key, list(usages.values()), error)
        try:
            return call_with_timeout(sync, _TIMEOUT_SECONDS)
        except CallTimeoutError, dist.DistError:
            self._has_store = False  # Give up on the check. FSDP2 itself doesn't need the store.
            return error

    def _sync(self, key: str, usages: Sequence[_ModuleUsage], error: str | None) -> str | None:
        error = error or self._compare_with_first(key, usages)
        if error is not None:
            self._store.write(f"{key}/error", error)
            # Push the count above the group size, which makes every rank stop waiting.
            self._store.increment(f"{key}/arrived", self._size + 1)
            return error
        if not self._waits:
            return None

        arrived = self._wait_for_ranks(key)
        self._waits = arrived == self._size
        if arrived > self._size:
            return self._store.read(f"{key}/error", str)
        return None

    def _compare_with_first(self, key: str, usages: Sequence[_ModuleUsage]) -> str | None:
        rank = dist.get_rank()
        record = self._store.write_if_unset(key, [rank, usages])
        # Allow for a larger record if ours is large, e.g. because the model has a huge number of
        # modules.
        max_bytes = MAX_RECORD_BYTES + 2 * len(encode(usages))
        kind = tuple[int, list[_ModuleUsage]]
        what = self._store.describe(key)
        first_rank, first_usages = parse(kind, record, what, max_bytes=max_bytes)
        return _find_mismatch(rank, usages, first_rank, first_usages)

    def _wait_for_ranks(self, key: str) -> int:
        """Wait for the other ranks, and return how many have checked in without a mismatch.

        A count above the group size means that some rank reported an error.
        """
        started = time.monotonic()
        arrived = self._store.increment(f"{key}/arrived")
        while arrived < self._size:
            waited = time.monotonic() - started
            if waited >= _WAIT_SECONDS:
                break
            time.sleep(min(waited / 4, 0.05))  # Polling adds at most 25% to the wait.
            arrived = self._store.count(f"{key}/arrived")
        return arrived


_comparisons: WeakKeyDictionary[ProcessGroup, _Comparison] = WeakKeyDictionary()


def _find_mismatch(
    rank: int, usages: Sequence[_ModuleUsage], other_rank: int, other_usages: Sequence[_ModuleUsage]
) -> str | None:
    local_modules = _by_name(usages)
    other_modules = _by_name(other_usages)
    for name, same_name in local_modules.items():
        # With reentrant activation checkpointing, ranks may see different sets of modules. Skip the
        # ones we can't pair up.
        if len(same_name) != len(other_modules[name]):
            continue
        for local, other in zip(same_name, other_modules[name], strict=True):
            if _is_reduced_earlier(local, than=other):
                return _describe(name, with_grad=rank, without_grad=other_rank)
            if _is_reduced_earlier(other, than=local):
                return _describe(name, with_grad=other_rank, without_grad=rank)
    return None


def _by_name(usages: Sequence[_ModuleUsage]) -> defaultdict[str, list[_ModuleUsage]]:
    modules = defaultdict(list)
    for usage in usages:
        modules[usage.name].append(usage)
    return modules


def _is_reduced_earlier(usage: _ModuleUsage, *, than: _ModuleUsage) -> bool:
    harmless_calls = int(usage.is_last)
    return usage.calls - harmless_calls > than.calls


def _describe(name: str, *, with_grad: int, without_grad: int) -> str:
    return (
        f"the input to the FSDP2 module {name} requires grad on global rank {with_grad} but not on"
        f" global rank {without_grad}, so FSDP2 would hang or mix up gradients. Call"
        " requires_grad_() on that input on all ranks."
        f" {see_docs('errors.md#different-grad-modes')}"
    )
