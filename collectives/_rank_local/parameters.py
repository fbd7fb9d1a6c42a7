"""Defines the public API for marking parameters as rank-local, so that DDP doesn't sync them."""

from __future__ import annotations

import operator
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from .._utils.reporting import at_rank
from ..errors import ArgumentError, ContextError
from ..exchange import Exchange
from .checkpoint_file import read_file, write_file
from .gradients import share_overflows
from .save_load import read_local_checkpoint, write_checkpoint
from .selection import Selection
from .state import RankLocalState

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from .checkpoint_file import Checkpoint, Path


def rank_local(
    module: nn.Module,
    exchange: Exchange,
    *names: str,
    samples: Literal["split", "same", "own"] | None = None,
    axis: str | None = None,
    dims: Mapping[str, int] | None = None,
) -> RankLocalParameters:
    """Spread one model over the ranks: each rank holds its own version of the named tensors.

    Use this for experts, class shards and pipeline stages, under DDP. A Trainer or Fabric needs
    ``strategy=RankLocalStrategy()``, which wraps, clips and saves this module:

    - The named tensors are neither copied from rank 0 nor averaged. They keep the values that each
      rank gives them, so after ``seed_everything``, shards of the same shape start equal.
    - All parameters get the gradient of the **mean over ranks** of the losses, as under DDP. If
      the losses should add up, as for stages or tiles, return ``exchange.all_reduce(own_loss)``.
    - The data is not changed. Where ranks must see the same batch, as in tensor parallelism, pass
      ``sampler=collectives.distributed_sampler(...)`` to each ``DataLoader``. Where each
      has a dataset of its own, pass ``use_distributed_sampler=False`` to the Trainer.
    - Gradients are clipped by the norm of the full model. An fp16 overflow skips the step on all
      ranks, so all of them must step their optimizers together.
    - A checkpoint is one file, as if one process held the full model. Rank 0 collects the shards in
      host memory. The file loads on any number of ranks if each local tensor is in ``dims``, or has
      a name that only one shard has. Other local tensors are stored by shard, and load only into
      the same number of shards. No checkpoint can be written once a host is lost.
    - After the job, the module still holds only one shard, so ``exchange`` raises a
      ``ContextError`` when the module calls it. Load the checkpoint into a new model.

    All ranks must call this. A model has one set of rank-local tensors, along one mesh axis. The
    gradients of a shard's replicas along the other axes are averaged after the backward pass,
    without overlap. Lightning's model summary counts only the parameters of rank 0.

    Args:
        module: The full model. In a LightningModule, call this in ``__init__`` or, except with
            ``ddp_spawn``, in ``setup``. Elsewhere, call it once the model is built, and before
            ``fabric.setup`` or ``DistributedDataParallel``.
        exchange: An Exchange over all ranks, with the adapter of the runtime.
        names: Submodules, parameters or buffers, such as ``"head"`` or ``"blocks.*.expert"``. They
            may have different shapes, and may exist on only some ranks. Under a Trainer, they may
            be created later, in ``configure_model``. A tensor that is tied to a local tensor is
            local under all its names.
        samples: Required. With ``"split"``, the ranks divide one dataset, so their batches differ.
            With ``"same"``, the ranks along ``axis`` get the same batches. With ``"own"``, they may
            get anything. This changes no loader, but the ranks compare their first training batch,
            or without a Trainer, the first arguments of DDP. A loop without DDP is not checked.
        axis: The mesh axis along which the shards differ. Along the other axes, they are data
            parallel. By default, every rank has its own shard.
        dims: The local tensors that are slices of one tensor, in the order of the ranks, each with
            the dimension along which it is split, as in ``{"head": 0}``. Its keys are patterns too.

    Returns:
        The object that a custom loop uses to clip and save. It's also available as
        ``module.rank_local_parameters``.

    Raises:
        ArgumentError: No rank has a tensor under one of the names, ``exchange`` spans only some
            ranks, or a rank-local module has a ``SyncBatchNorm``, or is lazy or on the meta device.
            Or ``samples`` is missing, or a value of ``dims`` is not one integer.
        ContextError: DDP has already wrapped the module, the strategy is a built-in one, or the
            optimizer is ``LBFGS`` or ``ZeroRedundancyOptimizer``.
        ExchangeMismatch: The ranks differ in a tensor that is not named. It is also raised later,
            if a Trainer's first batch contradicts ``samples``. Other loops only warn.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     model = torch.nn.Linear(1, 1, bias=False)
        ...     local_params = rank_local(model, exchange, "weight", samples="split")
        ...     x = torch.tensor([[6.0], [8.0]])[exchange.rank]
        ...     model(x).sum().backward()  # The gradients of the mean loss are 3 and 4.
        ...     return local_params.clip_grad_norm_(model.parameters(), 1.0).item()
        >>> simulate(2, program)
        [5.0, 5.0]

    Source: the expert parallelism of GShard (Lepikhin et al., 2020), and Megatron's clipping.
    """
    known: Sequence[object] = names
    if not known or not all(isinstance(name, str) for name in known):
        raise ArgumentError(
            "rank_local: expected the names of attributes, as in rank_local(self, self.exchange,"
            f' "expert", samples="split"), got {[type(name).__name__ for name in known]}'
        )
    if samples not in ("split", "same", "own"):
        raise ArgumentError(
            f"rank_local: expected samples= to say which samples the ranks need, got {samples!r};"
            ' pass "split" if they divide one dataset, as for experts, "same" if they need the same'
            ' batches, as in tensor parallelism, or "own" for anything else, which is not checked'
        )
    try:
        dims = {name: operator.index(dim) for name, dim in dict(dims or {}).items()}
    except (TypeError, ValueError):
        raise ArgumentError(
            'rank_local: expected one dimension for each name, as in dims={"head": 0}, got'
            f" {dims!r}; store a parameter that is tiled in several dimensions as a DTensor, and"
            " read it with collectives.nn.local_shard instead of calling rank_local"
        ) from None
    selection = Selection(module, names, axis, independent=False, samples=samples, dims=dims)
    return _mark_module(selection, exchange, init_sync=False)


def independent_replicas(
    module: nn.Module,
    exchange: Exchange,
    *,
    axis: str | None = None,
    init_sync: bool | None = None,
) -> RankLocalParameters:
    """Train a model of its own on each rank, as gossip, local SGD, DiLoCo and populations do.

    A Trainer or Fabric needs ``strategy=RankLocalStrategy()``, which wraps and saves this
    module. Each replica keeps its weights, the gradient of its own loss and its own clipping norm.
    An fp16 overflow skips the step on all ranks. A checkpoint is one file with all replicas,
    which resumes with the same number of replicas. A single process loads the first replica and
    warns; :func:`read_checkpoint` returns every replica. All ranks must call this function.

    After an exception, a replica may be one step ahead of the rank that failed. The checkpoint then
    keeps each replica's own weights and the step count of rank 0, and warns.

    Args:
        module: See :func:`rank_local`.
        exchange: An Exchange over all ranks, with the adapter of the runtime.
        axis: The mesh axis along which the replicas differ. Along the other axes, ranks train the
            same replica with data parallelism. By default, every rank has a replica of its own.
        init_sync: If True, all replicas start from the weights of rank 0, unless they have been
            trained or resumed since this call. If False, each keeps its own. The default is like
            False, but warns if the weights differ and torch has not been seeded.

    Returns:
        The object with which a plain loop saves. It is also ``module.rank_local_parameters``.

    Raises:
        ArgumentError: ``exchange`` spans only some ranks, or the module has a ``SyncBatchNorm``.
        ContextError: DDP has already wrapped the module, or the strategy is a built-in one.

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
    return _mark_module(
        Selection(module, ("*",), axis, independent=True), exchange, init_sync=init_sync
    )


def _mark_module(
    selection: Selection, exchange: object, *, init_sync: bool | None
) -> RankLocalParameters:
    module: object = selection.module
    operation = selection.operation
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
    local_state = RankLocalState(selection, exchange, init_sync=init_sync)
    local_state.install()
    local_params = RankLocalParameters(local_state)
    vars(module)["rank_local_parameters"] = local_params
    return local_params


class RankLocalParameters:
    """The tensors of a model that differ between ranks. :func:`rank_local` returns this.

    ``RankLocalStrategy`` calls these methods by itself. A plain loop uses them in place of
    torch's, and wraps the model in DDP only if some trainable parameter is shared::

        local_params = rank_local(model, exchange, "expert", samples="split")
        wrapped = DistributedDataParallel(model)
        ...
        exchange.join(loss).backward()
        local_params.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        local_params.save("last.ckpt", {"model": model, "optimizer": optimizer})

    The object is copied and pickled with its module.
    """

    def __init__(self, local_state: RankLocalState) -> None:
        self._local_state = local_state

    def clip_grad_norm_(
        self,
        parameters: Iterable[Tensor],
        max_norm: float,
        norm_type: float = 2.0,
        *,
        error_if_nonfinite: bool = False,
    ) -> Tensor:
        """Clip gradients in place by the norm of the full model. All ranks must call this.

        torch's function of the same name would see only this rank's shard, and so scale the shared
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
        if self._local_state.independent:
            return nn.utils.clip_grad_norm_(parameters, max_norm, norm_type, error_if_nonfinite)
        norm = self._local_state.grad_hooks.total_norm(parameters, float(norm_type))
        if error_if_nonfinite and not norm.isfinite():
            where = at_rank(self._local_state.exchange)
            raise RuntimeError(f"The total norm of the gradients is non-finite {where}")
        nn.utils.clip_grads_with_norm_(parameters, max_norm, norm)
        return norm

    def sync_scaler(self, scaler: torch.amp.GradScaler) -> None:
        """Make a ``GradScaler`` skip a step on all ranks or on none, so that their scales agree.

        This replaces one method of ``scaler``. Call it once, on all ranks.
        """
        share_overflows(scaler, self._local_state.exchange)

    def save(self, path: Path, state: Mapping[str, Any]) -> None:
        """Save the ``state`` of the full model in one file. All ranks must call this.

        Rank 0 collects the shards in host memory, and writes the file. If the save is interrupted,
        the previous checkpoint under ``path`` remains usable. It may be called while an exception
        is handled, including the one that an exchange raises because another rank has failed.

        Args:
            path: The file. It may be an fsspec URL.
            state: Modules, optimizers and other objects with a ``state_dict`` method, or values.

        Raises:
            CheckpointError: Another rank could not send its state, or rank 0 could not write it.
        """
        checkpoint = {}
        for key, value in state.items():
            checkpoint[key] = value.state_dict() if hasattr(value, "state_dict") else value
        write_checkpoint(self._local_state, path, checkpoint, state, write_file)

    def load(
        self, path: Path, state: Mapping[str, Any], *, weights_only: bool = True
    ) -> Checkpoint:
        """Restore this rank's shard of what :meth:`save` has written. All ranks must call this.

        Args:
            path: The file, which all hosts must be able to read.
            state: The objects whose ``load_state_dict`` method is called, under the saved keys.
            weights_only: See ``torch.load``. Pass ``False`` only for files that you trust.

        Returns:
            The remaining entries, such as a step number.

        Raises:
            CheckpointError: The checkpoint cannot be divided among these ranks.
        """
        options = {"weights_only": weights_only}
        checkpoint = read_local_checkpoint(self._local_state, path, state, read_file, options)
        for key, value in state.items():
            if hasattr(value, "load_state_dict"):
                value.load_state_dict(checkpoint.pop(key))
        return checkpoint
