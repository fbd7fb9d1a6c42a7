"""Makes a transformers Trainer treat the ranks that split a sample as a single process.

A Trainer relies on its ``Accelerator`` to count processes, divide up the data, and gather token
counts, metrics and predictions. We patch the Accelerator so that it treats each data-parallel
replica as one process. Gradients don't need correcting, because averaging them over all ranks gives
the same result as averaging over the replicas.

For example, on ``Mesh((2, 2), axes=("data", "context"))`` with ``replicate="context"``, ranks 0 and
1 both report a ``process_index`` of 0, ranks 2 and 3 report 1, and ``num_processes`` is 2. Rank 0
gathers metrics with rank 2, and rank 1 with rank 3.

An Accelerator in a custom training loop is patched the same way. We don't need to import
transformers or accelerate here, since anyone who passes us one of these objects has already done
so.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, override

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel

from ... import Exchange
from .._core import (
    Group,
    RankAndSize,
    find_replicas,
    group_along,
    index_of_axis,
    pytree,
    rank_error,
)
from ..axes import Axis
from ..conversion import Conversion, find_conversions
from ..sharded import full_tensor
from . import requirements

# These packages are optional, so type checkers can't see their classes.
type Trainer = Any
type Accelerator = Any
type PreparedLoader = Any
type PreparedScheduler = Any

_OPERATION = "HFTrainerAdapter"
_WITHOUT_REPLICATE = (
    "omit replicate= and train without splitting the model. Each rank then loads a different batch,"
    " which increases the total batch size"
)


def replicate_trainer(trainer: Trainer, axes: Sequence[Axis]) -> None:
    """Make a Trainer treat the ranks along ``axes`` as one process and give them the same batch."""
    accelerator = trainer.accelerator
    _check_accelerator(accelerator)
    _check_trainer(trainer)

    finder = _ReplicaFinder(lambda: trainer.model, axes, _rank_of(accelerator))
    _change_accelerator(accelerator, finder)
    accelerator.check_wrapped = partial(_check_wrapped, trainer)
    _change_trainer(trainer)


def replicate_accelerator(
    accelerator: Accelerator, model: nn.Module | None, axes: Sequence[Axis]
) -> None:
    """Like :func:`replicate_trainer`, but for a custom training loop that trains ``model``."""
    _check_accelerator(accelerator)
    if not isinstance(model, nn.Module):
        raise rank_error(
            _rank_of(accelerator),
            _OPERATION,
            f"with an Accelerator, replicate= expects a module as model=, got {model!r:.80}",
            "Pass the model that you convert. The adapter uses its mesh to determine which ranks"
            " form a replica.",
        )
    finder = _ReplicaFinder(lambda: model, axes, _rank_of(accelerator))
    _change_accelerator(accelerator, finder)


def _rank_of(accelerator: Accelerator) -> RankAndSize:
    state = accelerator.state
    return RankAndSize(rank=state.process_index, size=state.num_processes)


# ---- unsupported setups --------------------------------------------------------------------------


def _check_accelerator(accelerator: Accelerator) -> None:
    """Reject an Accelerator that has its own way of tracking which ranks share a batch."""
    _check_names(requirements.ACCELERATE, accelerator, requirements.ACCELERATOR_ATTRIBUTES)
    backend = accelerator.distributed_type.value
    is_ddp = backend.startswith("MULTI_")
    if isinstance(accelerator, _ReplicaAccelerator):
        problem = "the Accelerator already replicates its batches"
        hint = "Reuse the first adapter you created for it."
    elif not is_ddp and backend not in ("NO", "FSDP"):
        problem = f"expected DDP or FSDP, got {backend}"
        hint = (
            "Switch to DDP or FSDP, and carry over any optimizer, scheduler, clipping and batch"
            " size settings from the old backend's config."
        )
    elif accelerator.parallelism_config is not None:
        problem = "the Accelerator has a parallelism_config, which replicate= doesn't support"
        hint = "Remove it, and use a Mesh to define the data-parallel axis instead."
    else:
        return
    raise rank_error(_rank_of(accelerator), _OPERATION, problem, hint)


def _check_trainer(trainer: Trainer) -> None:
    """Reject a Trainer that bypasses its Accelerator when counting processes or dividing work."""
    args = trainer.args
    _check_names(requirements.TRAINER, trainer, requirements.TRAINER_ATTRIBUTES)
    _check_names(requirements.TRAINER, args, requirements.TRAINING_ARGUMENTS_ATTRIBUTES)
    if args.n_gpu > 1:
        problem = f"expected one process per GPU, got DataParallel on {args.n_gpu} GPUs"
        hint = "Launch the script with torchrun."
    elif getattr(args, "train_sampling_strategy", None) == "batch_rebalance":
        problem = "train_sampling_strategy='batch_rebalance' gives each rank different samples"
        hint = "Use 'random' instead, which also fills each optimizer step with random samples."
    elif hasattr(trainer, "generation_config"):
        problem = f"{type(trainer).__name__} generates different completions on each rank"
        hint = "Trainers that generate their own samples aren't supported."
    elif _has_loss_that_gathers(trainer):
        problem = "a loss with gather_across_devices=True would gather each sample multiple times"
        hint = (
            "Pass gather_across_devices=False. If there are multiple data-parallel replicas, each"
            " one will then only see the negatives in its own batch, which changes the loss."
        )
    else:
        return
    raise rank_error(_rank_of(trainer.accelerator), _OPERATION, problem, hint)


def _check_names(library: requirements.Library, instance: object, names: Sequence[str]) -> None:
    requirements.check_library(library, operation=_OPERATION, hint=_WITHOUT_REPLICATE)
    requirements.check_attributes(
        library, instance, names, operation=_OPERATION, hint=_WITHOUT_REPLICATE
    )


def _has_loss_that_gathers(trainer: Trainer) -> bool:
    """Return whether a Sentence Transformers loss gathers its negatives from all ranks."""
    loss = getattr(trainer, "loss", None)
    losses = loss.values() if isinstance(loss, dict) else [loss]  # There may be one per dataset.
    modules: list[nn.Module] = []
    for loss in losses:
        if isinstance(loss, nn.Module):
            modules += loss.modules()  # Some losses wrap others.
    return any(getattr(module, "gather_across_devices", False) for module in modules)


def _check_wrapped(trainer: Trainer) -> None:
    where = _rank_of(trainer.accelerator)
    if where.size > 1 and not _averages_gradients(trainer.model_wrapped):
        raise rank_error(
            where,
            _OPERATION,
            "the Trainer didn't wrap the model in DDP or FSDP, so gradients are not averaged",
            "If you call evaluate() before train(), pass eval_on_start=True instead.",
        )


def _averages_gradients(model: nn.Module) -> bool:
    wrappers = DistributedDataParallel | FSDPModule | FullyShardedDataParallel
    return any(isinstance(module, wrappers) for module in model.modules())


# ---- the replicas --------------------------------------------------------------------------------


class _Replicas(NamedTuple):
    """The data-parallel replicas, as seen from this rank.

    Attributes:
        exchange: An Exchange over all ranks.
        group: This rank's counterpart in each replica.
        is_first: Whether this rank is the first one in its replica.
    """

    exchange: Exchange
    group: Group
    is_first: bool

    @property
    def rank(self) -> int:
        """The index of this rank's replica."""
        return self.group.position

    @property
    def size(self) -> int:
        """The number of replicas."""
        return len(self.group.ranks)

    @property
    def axes(self) -> list[int]:
        """The mesh axes along which ranks get different batches."""
        shape = self.group.mesh.shape
        return [axis for axis in self.group.axes if shape[axis] > 1]


class _ReplicaFinder:
    """Finds the replicas by looking at the mesh that the model was converted with.

    We can't get the mesh from ``HFTrainerAdapter``, because the adapter is created before the
    Exchange, and the Exchange doesn't call the adapter until after data has been loaded.

    Args:
        get_model: Returns the current model, which ``model_init`` may replace at any time.
        axes: The mesh axes that batches are replicated along.
        where: This process's global rank and the world size.
    """

    def __init__(
        self, get_model: Callable[[], nn.Module], axes: Sequence[Axis], where: RankAndSize
    ) -> None:
        self.get_model = get_model
        self.axes = axes
        self.where = where
        self._conversions: list[Conversion] = []
        self._replicas: _Replicas | None = None

    def find(self) -> _Replicas:
        """Return the replicas. They're cached, so this works after the process group is gone."""
        conversions = find_conversions(self.get_model())
        if not conversions and self._replicas is not None:
            return self._replicas  # The conversion was removed, but its loaders still exist.
        if not conversions:
            raise rank_error(
                self.where,
                _OPERATION,
                "replicate= requires a converted model, since the ranks would otherwise repeat the"
                " same work",
                "Call context_parallel(trainer.model, exchange) or domain_parallel on the model or"
                " one of its submodules, or convert the model in model_init. In a custom training"
                " loop, convert it before accelerator.prepare().",
            )
        if self._replicas is None or conversions != self._conversions:
            replicas = self._find_on(conversions[0].exchange)
            self._check_axes(replicas, conversions)
            self._replicas = replicas
            self._conversions = conversions
        return self._replicas

    def _find_on(self, exchange: Exchange) -> _Replicas:
        if exchange.size != self.where.size:
            raise rank_error(
                self.where,
                _OPERATION,
                "expected the model to use an Exchange over all ranks, got one of size"
                f" {exchange.size}",
                "Create the Exchange with this adapter. If there are multiple replicas, use a"
                " Mesh.",
            )
        counterparts = find_replicas(exchange, self.axes, _OPERATION)
        own_replica = group_along(exchange.topology, exchange.rank, self.axes, _OPERATION)
        return _Replicas(exchange, counterparts, is_first=own_replica.position == 0)

    def _check_axes(self, replicas: _Replicas, conversions: Sequence[Conversion]) -> None:
        """Raise unless the ``replicate=`` axes are the ones the model shards its input along."""
        mesh = replicas.group.mesh

        def names_of(axes: Sequence[Axis]) -> tuple[str, ...]:
            """Normalize axes to names, dropping single-rank axes since they have no effect."""
            indices = {index_of_axis(mesh, axis, _OPERATION) for axis in axes}
            return tuple(mesh.axes[index] for index in sorted(indices) if mesh.shape[index] > 1)

        split_axes: list[Axis] = []
        for conversion in conversions:
            if conversion.exchange.topology != mesh:
                return  # We can't compare the axes, but the models will still check their batches.
            split_axes += conversion.axes
        split = names_of(split_axes)
        replicated = names_of(self.axes)
        if split == replicated:
            return
        hint = (
            f"Pass replicate={split}, or fix the axes that you converted the model with. Ranks"
            " along the other axes get different batches, so this affects the total batch size."
        )
        problem = f"batches are replicated along {replicated}, but the model is split along {split}"
        raise rank_error(self.where, _OPERATION, problem, hint)


# ---- the Trainer ---------------------------------------------------------------------------------


def _change_trainer(trainer: Trainer) -> None:
    """Patch the few places where a Trainer bypasses its Accelerator."""
    accelerator = trainer.accelerator
    # The Trainer saved a reference to this method before we changed the Accelerator's class.
    trainer.gather_function = partial(
        accelerator.gather_for_metrics, use_gather_object=trainer.args.eval_use_gather_object
    )

    # The Trainer multiplies the results of these two methods by the world size.
    total_batch_size = trainer.get_total_train_batch_size
    floating_point_ops = trainer.floating_point_ops

    def ranks_per_replica() -> int:
        return int(trainer.args.world_size // accelerator.num_processes)

    def batch_size_of_replicas(args: object) -> int:
        return int(total_batch_size(args) // ranks_per_replica())

    def share_of_operations(inputs: object) -> float:
        return float(floating_point_ops(inputs) / ranks_per_replica())

    trainer.get_total_train_batch_size = batch_size_of_replicas
    trainer.floating_point_ops = share_of_operations

    # Resuming mid-epoch creates a new loader. This method doesn't exist in transformers 5.20.
    if hasattr(trainer, "get_resumed_dataloader"):
        resume = trainer.get_resumed_dataloader

        def resume_for_replicas(*args: object, **kwargs: object) -> PreparedLoader:
            return accelerator.adapt_loader_to_replicas(resume(*args, **kwargs))

        trainer.get_resumed_dataloader = resume_for_replicas

    # Pause sharding while saving. Only rank 0 saves, and Sentence Transformers runs the model at
    # that point to generate its model card.
    save_model = trainer.save_model

    @wraps(save_model)
    def save_unsharded(*args: object, **kwargs: object) -> object:
        save = partial(save_model, *args, **kwargs)
        for conversion in find_conversions(trainer.model):
            save = partial(conversion.unsharded, save)
        return save()

    trainer.save_model = save_unsharded


# ---- the Accelerator -----------------------------------------------------------------------------


def _change_accelerator(accelerator: Accelerator, finder: _ReplicaFinder) -> None:
    # Other objects already refer to this Accelerator, so change its class instead of replacing it.
    bases = (_ReplicaAccelerator, type(accelerator))
    accelerator.__class__ = type("ReplicaAccelerator", bases, {})
    accelerator.replica_finder = finder
    for scheduler in accelerator._schedulers:  # private accelerate API
        _step_once_per_replica(scheduler, accelerator)


def _step_once_per_replica(scheduler: PreparedScheduler, accelerator: Accelerator) -> None:
    """Make a prepared scheduler advance once per replica on each step, not once per process."""
    step = type(scheduler).step
    scheduler.step = partial(_call_with_replica_count, accelerator, step, scheduler)


def _call_with_replica_count(
    accelerator: Accelerator, function: Callable[..., object], /, *args: object, **kwargs: object
) -> object:
    """Call an accelerate function with the global process count set to the number of replicas.

    The function must not communicate, because accelerate uses the same count to size its buffers.
    """
    states = [sys.modules["accelerate"].PartialState(), accelerator.state]
    process_count = accelerator.state.num_processes
    replica_count = accelerator.num_processes
    for state in states:
        state.num_processes = replica_count
    try:
        return function(*args, **kwargs)
    finally:
        for state in states:
            state.num_processes = process_count


if TYPE_CHECKING:
    _AcceleratorBase: TypeAlias = Any  # noqa: UP040 - A `type` alias can't be a base class.
else:
    _AcceleratorBase = object


class _ReplicaAccelerator(_AcceleratorBase):  # type: ignore[misc]
    """Overrides an Accelerator's methods so that they count replicas instead of processes.

    ``state`` still describes the actual processes, so ``is_main_process`` and barriers are
    unaffected. ``pad_across_processes`` doesn't need an override, because the maximum length is the
    same whether you take it over ranks or over replicas.

    Attributes:
        check_wrapped: Raises an error if the Trainer's model doesn't average its gradients.
    """

    replica_finder: _ReplicaFinder
    flag_tensor: Tensor | None
    check_wrapped: Callable[[], None] | None = None

    @property
    def replicas(self) -> _Replicas:
        return self.replica_finder.find()

    @property
    @override
    def num_processes(self) -> int:
        return self.replicas.size

    @property
    @override
    def process_index(self) -> int:
        return self.replicas.rank

    @property
    @override
    def is_last_process(self) -> bool:
        return bool(self.state.is_last_process)

    @override
    def prepare_model(self, model: nn.Module, *args: object, **kwargs: object) -> object:
        # After evaluate(), accelerate considers the model prepared and wouldn't wrap it in DDP.
        is_for_training = not kwargs.get("evaluation_mode")
        if is_for_training and not _averages_gradients(model):
            vars(model).pop("_is_accelerate_prepared", None)
        return super().prepare_model(model, *args, **kwargs)

    @override
    def backward(self, *args: object, **kwargs: object) -> object:
        if self.check_wrapped is not None:
            self.check_wrapped()
        return super().backward(*args, **kwargs)

    @override
    def prepare_data_loader(self, *args: object, **kwargs: object) -> PreparedLoader:
        loader = super().prepare_data_loader(*args, **kwargs)
        _seed_workers_by_replica(loader, self.replicas)
        return self.adapt_loader_to_replicas(loader)

    @override
    def prepare_scheduler(self, *args: object, **kwargs: object) -> PreparedScheduler:
        scheduler = super().prepare_scheduler(*args, **kwargs)
        _step_once_per_replica(scheduler, self)
        return scheduler

    @override
    def skip_first_batches(self, *args: object, **kwargs: object) -> PreparedLoader:
        return self.adapt_loader_to_replicas(super().skip_first_batches(*args, **kwargs))

    def adapt_loader_to_replicas(self, loader: PreparedLoader) -> PreparedLoader:
        """Patch the places where a loader uses accelerate's global state, not its Accelerator."""
        dispatcher_class = sys.modules["accelerate.data_loader"].DataLoaderDispatcher
        if isinstance(loader, dispatcher_class):
            _dispatch_to_replicas(loader, self.replicas)
        if getattr(loader, "use_stateful_dataloader", False):
            # When the loader saves its position in the dataset, it subtracts one prefetched batch
            # per process. Make it subtract one per replica instead.
            adjust = type(loader).adjust_state_dict_for_prefetch
            loader.adjust_state_dict_for_prefetch = partial(
                _call_with_replica_count, self, adjust, loader
            )
        return loader

    @override
    def join_uneven_inputs(
        self, joinables: object, even_batches: bool | None = None
    ) -> AbstractContextManager[object]:
        # With a single replica, the loaders don't use a sampler that shards batches across
        # processes. Skip accelerate's method, which would look for that sampler.
        if self.replicas.size == 1:
            return nullcontext()
        return super().join_uneven_inputs(joinables, even_batches)  # type: ignore[no-any-return]

    @override
    def check_trigger(self) -> bool:
        # If only one rank set the trigger, the other ranks in its replica still have to stop.
        flag = self.flag_tensor
        if flag is None:
            flag = torch.tensor(0, device=self.device)
        self.flag_tensor = super().reduce(flag, "sum")  # Reduces over all ranks, not replicas.
        return bool(super().check_trigger())

    @override
    def on_process(
        self, function: Callable[..., object] | None = None, process_index: int | None = None
    ) -> Callable[..., object]:
        if function is None:
            return partial(self.on_process, process_index=process_index)

        def on_first_rank_of_replica(*args: object, **kwargs: object) -> object:
            replicas = self.replicas
            if replicas.rank == process_index and replicas.is_first:
                return function(*args, **kwargs)
            return None

        return on_first_rank_of_replica

    @override
    def profile(self, profile_handler: object = None) -> object:
        # Trace files are named after process_index, which is the same for all ranks in a replica.
        # Use the global rank so that they don't overwrite each other's files.
        original = super().profile.__func__
        return original(_WithGlobalRank(self), profile_handler)

    @override
    def split_between_processes(self, *args: object, **kwargs: object) -> object:
        # We can pass self here, since this PartialState method only reads attributes that an
        # Accelerator also has.
        state_class = sys.modules["accelerate"].PartialState
        return state_class.split_between_processes(self, *args, **kwargs)

    @override
    def gather(self, tensor: object) -> object:
        replicas = self.replicas
        # Flatten first, because accelerate gathers each list item separately, even in a list of
        # dicts.
        leaves, spec = pytree.tree_flatten(full_tensor(tensor))
        for axis in reversed(replicas.axes):  # Replicas are numbered in row-major order.
            with torch.no_grad():
                leaves = replicas.exchange.all_gather(leaves, axis=replicas.group.mesh.axes[axis])
        return pytree.tree_unflatten(leaves, spec)

    @override
    def gather_for_metrics(self, input_data: object, use_gather_object: bool = False) -> object:
        # The original method drops the samples that pad the last batch. For tensors, it calls
        # self.gather.
        original = super().gather_for_metrics
        replicas = self.replicas
        data = full_tensor(input_data)
        leaves = pytree.tree_leaves(data)
        has_objects = not all(isinstance(leaf, Tensor) for leaf in leaves)
        if replicas.size == 1 and has_objects:
            return data
        gathers_objects = has_objects or use_gather_object
        if replicas.size == 1 or not gathers_objects:
            return original(data)
        # Accelerate concatenates the lists from all ranks, so only one rank per replica
        # contributes.
        contribution = data if replicas.is_first else []
        return original(contribution, use_gather_object=True)

    @override
    def reduce(self, tensor: object, reduction: str = "sum", scale: float = 1.0) -> object:
        # Like accelerate, we return a copy and ignore `scale`, which is meant for XLA.
        op: Any = reduction if reduction in ("mean", "max") else "sum"
        replicas = self.replicas
        reduced = pytree.tree_map(torch.clone, full_tensor(tensor))
        for axis in replicas.axes:
            with torch.no_grad():
                reduced = replicas.exchange.all_reduce(reduced, op, axis=axis)
        return reduced


class _WithGlobalRank:
    """A proxy for an Accelerator that reports the global rank as its ``process_index``."""

    def __init__(self, accelerator: Accelerator) -> None:
        self.accelerator = accelerator
        self.process_index = accelerator.state.process_index

    def __getattr__(self, name: str) -> object:
        return getattr(self.accelerator, name)


# ---- data loaders --------------------------------------------------------------------------------


def _seed_workers_by_replica(loader: PreparedLoader, replicas: _Replicas) -> None:
    """Replace the Trainer's per-rank worker seeds, so a replica's ranks augment identically."""
    seed_worker = loader.worker_init_fn
    if not isinstance(seed_worker, partial):
        return
    trainer_module = sys.modules.get("transformers.trainer")
    if trainer_module is not None and seed_worker.func is trainer_module.seed_worker:
        loader.base_dataloader.worker_init_fn = partial(seed_worker, rank=replicas.rank)


@dataclass
class _DispatcherState:
    """The fields of accelerate's global state that a ``DataLoaderDispatcher`` reads."""

    num_processes: int
    process_index: int
    device: torch.device


def _dispatch_to_replicas(loader: PreparedLoader, replicas: _Replicas) -> None:
    """Make a ``DataLoaderDispatcher``, where rank 0 loads all the data, dispatch per replica.

    The dispatcher broadcasts one batch per process, and each rank takes the slice at its
    ``process_index``. That index has to remain the global rank, because it also determines which
    rank loads the data, so we remap the slice instead. With a batch size of 8, rank 3 requests
    samples 24 to 31. If it belongs to replica 1, we give it samples 8 to 15.
    """
    if isinstance(loader.state, _DispatcherState):  # A loader may be prepared twice.
        return
    take_rows = loader.slice_fn

    def take_rows_of_replica(batch: object, rows: slice, **_: int) -> object:
        # Leave slices that start at 0 alone. They're either rank 0's samples or the ones that every
        # rank uses to pad the last batch.
        if rows.start > 0:
            count = rows.stop - rows.start
            start = replicas.rank * count
            rows = slice(start, start + count)
        return take_rows(batch, rows, process_index=replicas.rank, num_processes=replicas.size)

    loader.slice_fn = take_rows_of_replica
    loader.state = _DispatcherState(
        num_processes=replicas.size,
        process_index=loader.state.process_index,
        device=loader.state.device,
    )
