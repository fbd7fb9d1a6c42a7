"""Marks the parts of a model that differ between ranks, which DDP would take for replicas."""

from __future__ import annotations

import io
import warnings
import weakref
from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ..errors import ArgumentError, CheckpointError, ContextError
from ..exchange import Exchange
from ..topology.group import group_along
from ..utils.compiler import assume_constant_result
from ..utils.reporting import RankAndSize, at_rank, rank_error
from ..utils.torch_internals import (
    active_ddp,
    after_backward,
    backward_pass_id,
    ignored_by_ddp,
    is_sharded_by_others,
    running_node,
    set_ignored_by_ddp,
    with_metadata,
)
from . import checkpoint as checkpoints
from . import gradients
from .agreement import (
    companion,
    gather_integers,
    gather_json,
    is_equal_everywhere,
    meet_despite_failure,
    run_on_all_ranks,
)
from .ddp import abbreviate, check_same_tensors, needs_ddp, replace_ddp, shared_parameters
from .origin import Origin, split_state_dict

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from torch.optim import Optimizer
    from torch.utils.hooks import RemovableHandle

    from ..topology import Cartesian
    from ..topology.group import Group
    from ..utils.reporting import Ranked
    from .checkpoint import Checkpoint, Path, Reader, Writer

_ATTRIBUTE = "local_parts"
_DRIFT_CHECK_STEP = 10  # The shared parameters are compared once early, and at every checkpoint.
_instances: weakref.WeakValueDictionary[str, LocalParts] = weakref.WeakValueDictionary()


def rank_local(
    module: nn.Module, exchange: Exchange, *names: str, axis: str | None = None
) -> LocalParts:
    """Spread one model over the ranks: each rank holds its own version of the named parts.

    Use this for experts, class shards and pipeline stages, with ``strategy="ddp"``. It changes the
    methods by which that strategy wraps, clips and saves this module:

    - The named parts are neither copied from rank 0 nor averaged. They keep the values that each
      rank gives them, so after ``seed_everything``, parts of the same shape start equal.
    - All parameters get the gradient of the **mean over ranks** of the losses, as under DDP. If
      only one rank has a loss, return ``exchange.broadcast(loss, that_rank)`` on all of them.
    - Gradients are clipped by the norm of the whole model. An fp16 overflow skips the step on all
      ranks, so all of them must step their optimizers together.
    - A checkpoint is a directory with one file per rank. See :func:`read_checkpoint`.

    All ranks must call this.

    Args:
        module: The whole model. In a LightningModule, call this in ``__init__`` or ``setup``.
            Elsewhere, call it before ``fabric.setup`` or ``DistributedDataParallel``.
        exchange: An Exchange over all ranks, with the adapter of the runtime.
        names: Submodules, parameters or buffers, such as ``"head"`` or ``"blocks.*.expert"``. They
            may have different shapes, and may exist on only some ranks. Under a Trainer or Fabric,
            they may be created later, such as in ``setup``.
        axis: The mesh axis along which the parts differ. Along the other axes, they are data
            parallel. By default, every rank has a part of its own.

    Returns:
        The object with which a plain loop clips and saves. It is also ``module.local_parts``.

    Raises:
        ArgumentError: No rank has a tensor under one of the names, ``exchange`` spans only some
            ranks, or a local part has a ``SyncBatchNorm``.
        ContextError: DDP has already wrapped the module, or the strategy is not DDP.
        ExchangeMismatch: The ranks differ in a tensor that is not named.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     model = torch.nn.Linear(1, 1, bias=False)
        ...     parts = rank_local(model, exchange, "weight")
        ...     x = torch.tensor([[6.0], [8.0]])[exchange.rank]
        ...     model(x).sum().backward()  # The gradients of the mean loss are 3 and 4.
        ...     return parts.clip_grad_norm_(model.parameters(), 1.0).item()
        >>> simulate(2, program)
        [5.0, 5.0]

    Source: the expert parallelism of GShard (Lepikhin et al., 2020), and Megatron's clipping.
    """
    known: Sequence[object] = names
    if not known or not all(isinstance(name, str) for name in known):
        raise ArgumentError(
            "rank_local: expected the names of attributes, as in rank_local(self, self.exchange,"
            f' "expert"), got {[type(name).__name__ for name in known]}'
        )
    return _mark(module, exchange, names, axis, independent=False, init_sync=False)


def independent_replicas(
    module: nn.Module,
    exchange: Exchange,
    *,
    axis: str | None = None,
    init_sync: bool | None = None,
) -> LocalParts:
    """Train a model of its own on each rank, as gossip, local SGD, DiLoCo and populations do.

    With ``strategy="ddp"``, this changes the methods by which that strategy wraps and saves this
    module. Each replica keeps its weights, the gradient of its own loss and its own clipping norm.
    An fp16 overflow skips the step on all ranks. A checkpoint is a directory with one file per
    rank; see :func:`read_checkpoint`. All ranks must call this.

    Args:
        module: See :func:`rank_local`.
        exchange: An Exchange over all ranks, with the adapter of the runtime.
        axis: The mesh axis along which the replicas differ. Along the other axes, ranks train the
            same replica with data parallelism. By default, every rank has a replica of its own.
        init_sync: If True, all replicas start from the weights of rank 0, unless they have been
            trained or resumed. If False, each keeps its own. The default is like False, but warns
            if the weights differ and torch has not been seeded.

    Returns:
        The object with which a plain loop saves. It is also ``module.local_parts``.

    Raises:
        ArgumentError: ``exchange`` spans only some ranks, or the module has a ``SyncBatchNorm``.
        ContextError: DDP has already wrapped the module, or the strategy is not DDP.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     model = torch.nn.Linear(1, 1)
        ...     independent_replicas(model, exchange, init_sync=True)
        ...     return exchange.consensus_distance(model).item()
        >>> simulate(2, program)
        [0.0, 0.0]

    Source: Douillard et al., "DiLoCo: Distributed Low-Communication Training", 2023.
    """
    return _mark(module, exchange, ("*",), axis, independent=True, init_sync=init_sync)


def find_parts(module: object) -> LocalParts | None:
    """Return the mark of a module, or of the module that it wraps with DDP."""
    if isinstance(module, DistributedDataParallel):
        module = module.module
    parts = getattr(module, _ATTRIBUTE, None)
    return parts if isinstance(parts, LocalParts) else None


def _mark(
    module: object,
    exchange: object,
    names: tuple[str, ...],
    axis: str | None,
    *,
    independent: bool,
    init_sync: bool | None,
) -> LocalParts:
    operation = _operation(independent=independent)
    if not isinstance(module, nn.Module) or not isinstance(exchange, Exchange):
        raise ArgumentError(
            f"{operation}: expected a module and an Exchange, as in {operation}(self,"
            f" self.exchange, ...), got {type(module).__name__} and {type(exchange).__name__}"
        )
    if any(isinstance(inner, DistributedDataParallel) for inner in module.modules()):
        raise ContextError(
            f"{operation}: DDP has already overwritten the weights with those of rank 0; call"
            f" {operation} before fabric.setup or DistributedDataParallel"
        )
    parts = LocalParts(module, exchange, names, axis, independent=independent, init_sync=init_sync)
    earlier = find_parts(module)
    if earlier is not None:
        parts.take_over_from(earlier)  # Lightning calls setup() once per stage.
    adopt = getattr(exchange._adapter, "adopt", None)
    if adopt is None:
        parts.prepare()
    else:
        adopt(parts)
    vars(module)[_ATTRIBUTE] = parts
    if earlier is None:
        # These hooks are plain functions, so that those of a copy find the copy's mark.
        module.register_forward_pre_hook(_before_forward)
        module.register_state_dict_post_hook(_after_state_dict)
        module.register_load_state_dict_pre_hook(_before_load_state_dict)
    return parts


class LocalParts:
    """The tensors of a model that differ between ranks. :func:`rank_local` returns this.

    A Trainer and Fabric call these methods by themselves. A plain loop uses them in place of
    torch's, and wraps the model in DDP only if some trainable parameter is shared::

        parts = rank_local(model, exchange, "expert")
        wrapped = DistributedDataParallel(model)
        ...
        exchange.join(loss).backward()
        parts.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        parts.save("last.ckpt", {"model": model, "optimizer": optimizer})

    The object is copied and pickled with its module.
    """

    def __init__(
        self,
        module: nn.Module,
        exchange: Exchange,
        names: tuple[str, ...],
        axis: str | None,
        *,
        independent: bool,
        init_sync: bool | None,
    ) -> None:
        self.module = module
        self.exchange = exchange
        self.independent = independent
        self.operation = _operation(independent=independent)
        self._names = names
        self._axis = axis
        self._init_sync = init_sync
        self._companion = companion(exchange)
        self._origin: Origin | None = None  # Which part the weights are, once that is known.
        self._run: _Run | None = None
        self._key = str(id(self))  # Dynamo would make an integer symbolic.
        _instances[self._key] = self

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the state that is only valid for these very tensors."""
        return {**self.__dict__, "_run": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._key = str(id(self))  # Dynamo would make an integer symbolic.
        _instances[self._key] = self

    # ---- for training loops ----------------------------------------------------------------------

    def clip_grad_norm_(
        self,
        parameters: Iterable[Tensor],
        max_norm: float,
        norm_type: float = 2.0,
        *,
        error_if_nonfinite: bool = False,
    ) -> Tensor:
        """Clip gradients in place by the norm of the whole model. All ranks must call this.

        torch's function of the same name would see only this rank's parts, and so scale the shared
        gradients differently on each rank. Independent replicas use their own norm.

        Args:
            parameters: This rank's parameters, both local and shared. There may be none.
            max_norm: The largest norm that is left unchanged.
            norm_type: The order of the norm. It may be ``inf``.
            error_if_nonfinite: Whether to raise if the norm is not finite, which synchronizes.

        Returns:
            The norm before clipping, as a scalar tensor without a gradient.

        Raises:
            RuntimeError: The norm is not finite, and ``error_if_nonfinite`` is set.
        """
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        if self.independent:
            return nn.utils.clip_grad_norm_(parameters, max_norm, norm_type, error_if_nonfinite)
        run = self._current_run()
        local = [x for x in parameters if id(x) in run.parameter_ids]
        shared = [x for x in parameters if id(x) not in run.parameter_ids]
        copies = len(run.copies.ranks)
        norm = gradients.total_norm(self.exchange, local, shared, copies, float(norm_type))
        if error_if_nonfinite and not norm.isfinite():
            raise RuntimeError(
                f"The total norm of the gradients is non-finite {at_rank(run.where)}"
            )
        nn.utils.clip_grads_with_norm_(parameters, max_norm, norm)
        return norm

    def sync_scaler(self, scaler: torch.amp.GradScaler) -> None:
        """Make a ``GradScaler`` skip a step on all ranks or on none, so that their scales agree.

        This replaces one method of ``scaler``. Call it once, on all ranks.
        """
        gradients.share_overflows(scaler, self.exchange)

    def save(self, path: Path, state: Mapping[str, Any]) -> None:
        """Save every rank's ``state`` in a directory. All ranks must call this.

        Shared parameters and their optimizer state are stored once. If the save is interrupted,
        the previous checkpoint under ``path`` remains usable. It may be called while an exception
        is handled, including the one that an exchange raises because another rank has failed.

        Args:
            path: A directory that all hosts can reach. It may be an fsspec URL.
            state: Modules, optimizers and other objects with a ``state_dict`` method, or values.

        Raises:
            CheckpointError: Another rank could not write its file.
        """
        checkpoint = {}
        for key, value in state.items():
            checkpoint[key] = value.state_dict() if hasattr(value, "state_dict") else value
        optimizers = [x for x in state.values() if isinstance(x, torch.optim.Optimizer)]
        self.write_checkpoint(path, checkpoint, optimizers, checkpoints.write_file)

    def load(
        self, path: Path, state: Mapping[str, Any], *, weights_only: bool = True
    ) -> Checkpoint:
        """Restore this rank's part of what :meth:`save` has written. All ranks must call this.

        Args:
            path: The directory.
            state: The objects whose ``load_state_dict`` method is called, under the saved keys.
            weights_only: See ``torch.load``. Pass ``False`` only for files that you trust.

        Returns:
            The remaining entries, such as a step number.

        Raises:
            CheckpointError: A part is missing, or the checkpoint is of another number of ranks.
        """
        read = partial(checkpoints.read_file, weights_only=weights_only)
        checkpoint = self.read_checkpoint(path, read)
        for key, value in state.items():
            if hasattr(value, "load_state_dict"):
                value.load_state_dict(checkpoint.pop(key))
        return checkpoint

    # ---- for adapters: the start of a run --------------------------------------------------------

    def take_over_from(self, earlier: LocalParts) -> None:
        """Replace an equal mark of the same module.

        :meta private:
        """
        if (earlier._names, earlier._axis) != (self._names, self._axis):
            raise ArgumentError(
                f"{self.operation}: the model is already marked, with {earlier._names} and"
                f" axis={earlier._axis!r}; pass all names in one call"
            )
        self._origin = earlier._origin
        earlier._end_run()

    def prepare(self, *, explicit_backward: bool = False) -> None:
        """Hide the local tensors from DDP. All ranks call this before DDP sees the model.

        Args:
            explicit_backward: Whether the caller invokes :meth:`finish_backward` itself.

        :meta private:
        """
        self._end_run()
        self._check_group()
        self._check_modules()
        where = RankAndSize(self.exchange.rank, self.exchange.size)
        run = _Run(where, *self._find_place(), self._local_tensors())
        restore = partial(self._restore_carried, run.origin)
        run_on_all_ranks(self._companion, self.operation, restore, CheckpointError)
        self._check_names(run)
        self._hide_from_ddp(run)
        check_same_tensors(self.module, self._companion)
        self._initialize(run)
        self._origin = run.origin
        self._run = run
        if not needs_ddp(self.module):
            run.handles += replace_ddp(self.module, self._companion)
        self._install_hooks(run, explicit_backward=explicit_backward)

    def _find_place(self) -> tuple[Origin, Group]:
        """Return which part this rank holds, and the ranks that hold the same one."""
        rank = self._companion.rank
        topology = self._companion.topology
        if self._axis is None:
            return Origin(rank, topology.size), group_along(topology, rank, [])
        index = topology.axis_index(self._axis, self.operation)
        parts = group_along(topology, rank, [index])
        other_axes = [axis for axis in range(len(parts.mesh.shape)) if axis != index]
        return Origin(parts.position, len(parts.ranks)), group_along(topology, rank, other_axes)

    def _end_run(self) -> None:
        if self._run is not None:
            for handle in self._run.handles:
                handle.remove()
        self._run = None

    def _current_run(self) -> _Run:
        if self._run is None:
            raise ContextError(
                f"{self.operation}: this model has not been set up, or is a copy of one that has;"
                f" call fabric.setup first, or in a plain loop call {self.operation} on the copy"
            )
        return self._run

    def _local_tensors(self) -> dict[str, Tensor]:
        """Return the local parameters and buffers, under each of their names if they are tied."""
        tensors: dict[str, Tensor] = dict(self.module.named_parameters(remove_duplicate=False))
        tensors.update(self.module.named_buffers(remove_duplicate=False))
        chosen = {id(x) for key, x in tensors.items() if self._is_named(key)}
        return {key: x for key, x in tensors.items() if id(x) in chosen}

    def _is_named(self, key: str) -> bool:
        return any(_matches(key, name) for name in self._names)

    def _check_group(self) -> None:
        group = self.exchange._adapter.context().group
        if group is not None and group.size() < dist.get_world_size():
            raise rank_error(
                self.exchange,
                self.operation,
                f"expected an Exchange over all {dist.get_world_size()} ranks, got one over"
                f" {group.size()}",
                "to combine parts with data parallelism, give the Exchange a Mesh, and pass axis=",
            )

    def _check_modules(self) -> None:
        """Raise if other code treats the local tensors as replicas."""
        for key, inner in self.module.named_modules():
            is_global = isinstance(inner, nn.SyncBatchNorm) and inner.process_group is None
            if is_global and self._is_named(key) and self.exchange.size > 1:
                raise rank_error(
                    self.exchange,
                    self.operation,
                    f"{key} differs between ranks, but is a SyncBatchNorm over all of them",
                    "pass sync_batchnorm=False, and convert only the shared submodules",
                )
        if any(is_sharded_by_others(inner) for inner in self.module.modules()):
            problem = "FSDP or DeepSpeed manages the model, and takes the parts for replicas"
            raise rank_error(self.exchange, self.operation, problem, "use DDP", kind=ContextError)

    def _check_names(self, run: _Run) -> None:
        found = [name for name in self._names if any(_matches(key, name) for key in run.names)]
        by_rank = gather_json(self._companion, self.operation, [found, self._axis])
        axes = [axis for _, axis in by_rank]
        if len(set(axes)) > 1:
            problem = f"the ranks differ in axis=: {axes}"
            raise rank_error(run.where, self.operation, problem, "pass the same on all of them")
        missing = set(self._names).difference(*[names for names, _ in by_rank])
        if missing and not self.independent:
            children = [name for name, _ in self.module.named_children()]
            raise rank_error(
                run.where,
                self.operation,
                f"no rank has a parameter or buffer under {sorted(missing)}",
                f"use the names of named_parameters(); the submodules here are {children}",
            )

    def _hide_from_ddp(self, run: _Run) -> None:
        ignored = ignored_by_ddp(self.module)
        for name in run.names:
            ignored.add(name)
            ignored.add(f"_orig_mod.{name}")  # DDP may wrap the result of torch.compile.
            if "." not in name:
                ignored.add(f".{name}")  # This is what DDP's reducer calls a parameter of the root.
        set_ignored_by_ddp(self.module, ignored)

    def _restore_carried(self, own: Origin) -> None:
        """Give this rank its part after ``ddp_spawn``, or raise if it holds another one."""
        origin = self._origin
        if origin is not None and origin.carried and origin.parts == own.parts:
            self.module.load_state_dict(origin.local_state(own.part), strict=False)
            self._origin = own
        else:
            self._check_origin(origin, own)

    def _check_origin(self, origin: Origin | None, own: Origin) -> None:
        if origin is None or (origin.part, origin.parts) == (own.part, own.parts):
            return
        if self.independent and (own.parts == 1 or not origin.carried):
            return  # Any replica is a whole model.
        raise rank_error(
            self.exchange,
            self.operation,
            f"the weights are part {origin.part} of {origin.parts} of a model, but this rank needs"
            f" part {own.part} of {own.parts}",
            "use as many ranks as in training, and give the checkpoint's directory to ckpt_path=,"
            " fabric.load or local_parts.load. To load these weights anyway, pass"
            " dict(state_dict) to load_state_dict of a new model",
            kind=CheckpointError,
        )

    def _initialize(self, run: _Run) -> None:
        """Make the ranks that hold the same part agree, and the replicas if that was requested."""
        local = self._local_tensors()
        gradients.copy_from_first(self._companion, local, run.copies.axes)
        if not self.independent or self._init_sync is False:
            return
        is_new = self._origin is None
        # The seeds that people choose are small, and the one that torch draws has 64 bits.
        is_seeded = torch.initial_seed() < 2**32
        by_rank = gather_integers(self._companion, self.operation, is_new, is_seeded)
        if not all(new for new, _ in by_rank):
            return
        if self._init_sync:
            gradients.copy_from_first(self._companion, local)
            return
        if any(seeded for _, seeded in by_rank):
            return
        sums = gradients.checksums(run.parameters.values())
        if not is_equal_everywhere(self._companion, self.operation, sums) and run.where.rank == 0:
            warnings.warn(
                "independent_replicas: the replicas start from different random weights, whose"
                " average is usually a poor model; pass init_sync=True to start all from those of"
                " rank 0, or init_sync=False if this is intended",
                stacklevel=1,
            )

    # ---- for adapters: a step --------------------------------------------------------------------

    def _install_hooks(self, run: _Run, *, explicit_backward: bool) -> None:
        communicator = self.exchange._communicator
        divisor = 1 if self.independent else run.origin.parts
        finishes = len(run.copies.ranks) > 1 and not explicit_backward
        if divisor > 1 or finishes:
            hook = partial(_accumulate, weakref.ref(self), divisor, finishes=finishes)
            run.handles += gradients.before_accumulation(run.parameters.values(), hook)
        if finishes:
            # A joined backward pass ends here, even if it does not reach this rank's parameters.
            hook = partial(_reach_root, weakref.ref(self))
            run.handles += gradients.before_accumulation([communicator.order.root_token], hook)
        if divisor > 1:
            communicator.loss_observer = partial(_warn_if_placeholder, run.where)

    def _before_forward(self) -> None:
        if not torch.is_grad_enabled():
            return
        self._check_wrapper()
        run = self._run
        if run is None:
            return
        ddp = active_ddp()
        run.has_run_forward = True
        run.is_accumulating = ddp is not None and not ddp.require_backward_grad_sync
        if ddp is not None and not run.is_accumulating:
            run.steps += 1
            if run.steps == _DRIFT_CHECK_STEP:
                self.warn_if_drifted()

    def _check_wrapper(self) -> None:
        """Raise if DDP or FSDP treats the local tensors as shared. This runs once per run."""
        run = self._run
        if run is not None and run.has_checked_wrapper:
            return
        ddp = active_ddp()
        if ddp is not None:
            local = {id(x) for x in self._local_tensors().values()}
            named = [*ddp.module.named_parameters(), *ddp.module.named_buffers()]
            names = [name for name, x in named if id(x) in local]
            copied = [name for name in names if name not in ddp.parameters_to_ignore]
            if copied:
                raise rank_error(
                    self.exchange,
                    self.operation,
                    f"DDP has overwritten {abbreviate(copied)} with the values of rank 0",
                    "mark the whole module that DDP wraps, before it does. Under Fabric, pass an"
                    " Exchange with a FabricAdapter",
                    kind=ContextError,
                )
            if names and run is None:
                self._current_run()
        if run is not None:
            self._check_modules()
            run.has_checked_wrapper = ddp is not None or not needs_ddp(self.module)

    def _queue_finish(self) -> None:
        run = self._current_run()
        if run.queued_pass != backward_pass_id():
            run.queued_pass = backward_pass_id()
            after_backward(self._finish_outermost)

    def _finish_outermost(self) -> None:
        """Finish now or, after the nested pass of a reentrant checkpoint, after the outer pass."""
        outer = running_node()
        following = [] if outer is None else [x for x, _ in outer.next_functions if x is not None]
        if not following:
            self.finish_backward()
            return

        def queue(_gradients: object) -> None:
            handle.remove()
            self._queue_finish()

        handle = following[0].register_prehook(queue)

    def finish_backward(self) -> None:
        """Do for the ranks that hold the same part what DDP does for the shared tensors.

        :meta private:
        """
        run = self._current_run()
        run.has_run_forward = False
        if len(run.copies.ranks) == 1 or run.is_accumulating:
            return
        gradients.average_gradients(self.exchange, run.copies, run.parameters)
        buffers = {name: self.module.get_buffer(name) for name in run.buffer_names}
        gradients.copy_from_first(self.exchange, buffers, run.copies.axes)

    def warn_if_drifted(self) -> None:
        """Warn if the shared parameters differ between ranks. All ranks must call this.

        :meta private:
        """
        trainable = [x for x in shared_parameters(self.module).values() if x.requires_grad]
        sums = gradients.checksums(trainable)
        if is_equal_everywhere(self._companion, self.operation, sums) or self._companion.rank > 0:
            return
        warnings.warn(
            f"{self.operation}: the shared parameters differ between ranks, and a checkpoint keeps"
            " those of rank 0. The usual cause is torch's clip_grad_norm_, which sees only one"
            " rank's parts; use gradient_clip_val=, clip_gradients() or"
            " local_parts.clip_grad_norm_. In a plain loop, also wrap the model in DDP, and pass a"
            " GradScaler to local_parts.sync_scaler",
            stacklevel=1,
        )

    # ---- for adapters: checkpoints ---------------------------------------------------------------

    def write_checkpoint(
        self,
        path: Path,
        checkpoint: Checkpoint,
        optimizers: Iterable[Optimizer],
        write: Writer,
        *,
        common_keys: Sequence[str] = (),
        step: int = 0,
    ) -> None:
        """Save this rank's checkpoint.

        Args:
            path: The directory.
            checkpoint: What this rank saves.
            optimizers: The optimizers whose state is in the checkpoint.
            write: Writes one file.
            common_keys: The entries of which only rank 0's are kept.
            step: The number of optimizer steps that this rank has taken, if it is known.

        :meta private:
        """
        optimizers = list(optimizers)
        if any(hasattr(optimizer, "consolidate_state_dict") for optimizer in optimizers):
            raise ContextError(
                f"{self.operation}: ZeroRedundancyOptimizer takes the parts for replicas; use the"
                " optimizer that it wraps"
            )
        meet_despite_failure(self._companion, "save_checkpoint")
        checkpoints.save_parts(
            self._companion,
            path,
            checkpoint,
            shared=checkpoints.with_optimizer_state(shared_parameters(self.module), optimizers),
            layout=self._layout(),
            write=write,
            common_keys=common_keys,
        )
        steps = [other for (other,) in gather_integers(self._companion, "save_checkpoint", step)]
        if len(set(steps)) == 1:
            self.warn_if_drifted()
        elif self._companion.rank == 0:
            warnings.warn(
                f"save_checkpoint: the ranks were interrupted after {min(steps)} to {max(steps)}"
                f" optimizer steps, so the parts in {path} are not all from the same step",
                stacklevel=1,
            )

    def read_checkpoint(self, path: Path, read: Reader, *, for_model: bool = True) -> Checkpoint:
        """Return this rank's checkpoint. As in a save, the path of rank 0 counts.

        Args:
            path: A directory of parts, or a single file.
            read: Reads one file.
            for_model: Whether the checkpoint is going to be loaded into this model.

        :meta private:
        """
        companion = self._companion
        own = str(path), checkpoints.is_directory(path)
        first_path, is_directory = gather_json(companion, "load_checkpoint", own)[0]
        if is_directory:
            return checkpoints.load_part(companion, first_path, layout=self._layout(), read=read)
        checkpoint = read(str(path))
        origin, _ = self._find_place()
        is_carrying = any(split_state_dict(value) for value in checkpoint.values())
        if not for_model or (self.independent and not is_carrying):
            return checkpoint
        by_part = checkpoints.split_file(path, checkpoint)
        if self.independent and origin.parts == 1:
            return by_part[0]
        if len(by_part) != origin.parts:
            raise rank_error(
                companion,
                "load_checkpoint",
                f"the model has {origin.parts} parts, but {path} has {len(by_part)}, so it was saved"
                " by another number of ranks, or without rank_local",
                "use a checkpoint of as many ranks, or load its weights with load_state_dict",
                kind=CheckpointError,
            )
        return by_part[origin.part]

    def _layout(self) -> str:
        size = self._companion.size
        ranks = "1 rank" if size == 1 else f"{size} ranks"
        if self._axis is None:
            return ranks
        mesh = cast("Cartesian", self._companion.topology)
        index = mesh.axis_index(self._axis, self.operation)
        return f"{ranks} as a mesh of shape {mesh.shape} with parts along axis {index}"

    def label(self, state_dict: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a state dict that says which part it is, even if a callback has rebuilt it.

        :meta private:
        """
        return with_metadata(state_dict, self._metadata())

    def _metadata(self) -> dict[str, Any]:
        if self._origin is None or self._origin.parts == 1:
            return {}
        return self._origin.as_metadata()

    def carry_all_parts(self) -> None:
        """Send every part to rank 0, whose state dict then carries them. All ranks must call this.

        :meta private:
        """
        run = self._current_run()
        buffer = io.BytesIO()
        if run.copies.position == 0:
            state_dict = self.module.state_dict()
            keys = [key for key in state_dict if key in run.names or self._is_named(key)]
            torch.save((run.origin.part, {key: state_dict[key] for key in keys}), buffer)
        own = torch.from_numpy(np.frombuffer(buffer.getbuffer(), dtype=np.uint8))
        sizes = self._companion.gather(len(own), 0)
        together = self._companion.gather(own, 0)
        if together is None:
            return
        parts = []
        for serialized in together.split(sizes):
            if len(serialized):
                file = io.BytesIO(serialized.numpy().data)
                parts.append(torch.load(file, map_location="cpu", weights_only=True))
        carried = tuple(local for _, local in sorted(parts, key=lambda part: part[0]))
        self._origin = run.origin._replace(carried=carried)

    def _before_load(self, state_dict: dict[str, Any], prefix: str, origin: Origin | None) -> None:
        """Check which part a state dict is, or remember that until the rank is known."""
        run = self._run
        if origin is not None and origin.carried:
            is_known = run is not None and run.origin.parts == origin.parts
            if is_known or run is None:
                own_keys = self.module.state_dict()
                local = origin.local_state(0 if run is None else run.origin.part)
                state_dict.update({prefix + key: local[key] for key in local if key in own_keys})
                if run is None:
                    self._origin = origin.without(own_keys)
                return
        names = [key.removeprefix(prefix) for key in state_dict if key.startswith(prefix)]
        if not any(self._is_named(name) for name in names):
            return
        if run is None:
            self._origin = origin
        else:
            self._check_origin(origin, run.origin)


class _Run:
    """What :meth:`LocalParts.prepare` has found out, and the state of the current step."""

    def __init__(
        self, where: RankAndSize, origin: Origin, copies: Group, tensors: Mapping[str, Tensor]
    ) -> None:
        self.where = where
        self.origin = origin
        self.copies = copies  # The ranks that hold the same part.
        self.names = set(tensors)
        self.parameters: dict[str, Tensor] = {}
        self.parameter_ids: set[int] = set()
        self.buffer_names = []  # Moving a module replaces its buffers, but not its parameters.
        for name, x in tensors.items():
            if not isinstance(x, nn.Parameter):
                self.buffer_names.append(name)
            elif id(x) not in self.parameter_ids:
                self.parameters[name] = x
                self.parameter_ids.add(id(x))
        self.handles: list[RemovableHandle] = []
        self.has_checked_wrapper = False
        self.has_run_forward = False
        self.is_accumulating = False
        self.queued_pass: int | None = None
        self.steps = 0


def _operation(*, independent: bool) -> str:
    return "independent_replicas" if independent else "rank_local"


def _matches(key: str, name: str) -> bool:
    return fnmatchcase(key, name) or fnmatchcase(key, f"{name}.*")


# ---- hooks ---------------------------------------------------------------------------------------


def _before_forward(module: nn.Module, _args: object) -> None:
    parts: LocalParts = getattr(module, _ATTRIBUTE)
    if torch.compiler.is_dynamo_compiling():
        _check_while_compiling(parts._key)
    else:
        parts._before_forward()


@assume_constant_result
def _check_while_compiling(key: str) -> None:
    """Run the check at trace time instead of tracing it."""
    if torch.is_grad_enabled():
        _instances[key]._check_wrapper()


def _after_state_dict(
    module: nn.Module, _state_dict: object, _prefix: str, metadata: dict[str, Any]
) -> None:
    parts: LocalParts = getattr(module, _ATTRIBUTE)
    metadata.update(parts._metadata())


def _before_load_state_dict(
    module: nn.Module,
    state_dict: dict[str, Any],
    prefix: str,
    metadata: Mapping[str, Any],
    *_: object,
) -> None:
    parts: LocalParts = getattr(module, _ATTRIBUTE)
    parts._before_load(state_dict, prefix, Origin.from_metadata(metadata))


def _accumulate(
    reference: weakref.ref[LocalParts], divisor: int, gradient: Tensor | None, *, finishes: bool
) -> Tensor | None:
    """Divide a local gradient by the number of parts, as DDP does with the shared ones."""
    parts = reference()
    if finishes and parts is not None:
        parts._queue_finish()
    if gradient is None or divisor == 1:
        return gradient
    return gradient / divisor


def _reach_root(reference: weakref.ref[LocalParts], gradient: Tensor | None) -> Tensor | None:
    parts = reference()
    if parts is not None and parts._current_run().has_run_forward:
        parts._queue_finish()
    return gradient


def _warn_if_placeholder(where: Ranked, loss: Tensor) -> None:
    """Warn if the first loss looks like that of a pipeline stage that has none of its own."""
    if loss.dim() > 0 or (loss.grad_fn is not None and loss.item() != 0):
        return
    warnings.warn(
        f"rank_local: the loss is a placeholder {at_rank(where)}, but gradients are those of the"
        f" mean over all {where.size} ranks. If one rank has the whole loss, they are"
        f" {where.size} times too small; return exchange.broadcast(loss, that_rank) on all ranks",
        stacklevel=1,
    )
