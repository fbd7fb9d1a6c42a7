"""Defines the public API for marking parameters as rank-local, so that DDP doesn't sync them."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from .._utils.pickling import pickled_class
from .._utils.reporting import at_rank, see_docs
from ..errors import ArgumentError, ContextError
from ..exchange import Exchange
from .file_io import Checkpoint, Path, read_file, write_file
from .gradients import share_overflows
from .save_load import read_local_checkpoint, write_checkpoint
from .selection import Selection
from .state import RankLocalState


def rank_local(
    module: nn.Module,
    exchange: Exchange,
    *names: str,
    samples: Literal["split", "same", "own"] | None = None,
    axis: str | None = None,
    dims: Mapping[str, int] | None = None,
    allow_mixed_steps: bool = False,
) -> RankLocalParameters:
    """Mark parameters as rank-local, so that each rank keeps its own version of them.

    Use this to split one model across ranks under DDP, e.g. into experts, class shards or pipeline
    stages. With a Trainer or Fabric, you also need ``strategy=RankLocalStrategy()``, which takes
    care of wrapping, clipping and saving the module:

    - Rank-local tensors aren't broadcast from rank 0 or averaged. They keep whatever values each
      rank gives them, so after ``seed_everything``, shards with the same shape start out identical.
    - Just like in DDP, every parameter gets the gradient of the **mean loss across ranks**. If the
      per-rank losses should be summed instead (e.g. for pipeline stages or tiles), return
      ``exchange.all_reduce(own_loss)``.
    - Data loading doesn't change. If ranks need to see the same batch, e.g. for tensor parallelism,
      pass ``sampler=collectives.distributed_sampler(...)`` to each ``DataLoader``. If each rank has
      its own dataset, pass ``use_distributed_sampler=False`` to the Trainer.
    - Gradient clipping uses the norm of the full model. An fp16 overflow skips the step on all
      ranks, so every rank must step its optimizer at the same time. Muon and Adafactor operate on
      entire matrices, so they won't match a single process on a sliced tensor.
    - A checkpoint is a single file that looks as if one process had saved the full model. Rank 0
      gathers the shards in CPU memory. You can load the file on any number of ranks, as long as
      each rank-local tensor is either listed in ``dims`` or has a name that's unique to one shard.
      Any other rank-local tensors are stored per shard, and can only be loaded into the same number
      of shards. Once a node has been lost, you can no longer save a checkpoint. After
      ``ddp_spawn``, saving from the main process writes all the shards, even if the module there
      can only contain rank 0's.
    - After the job ends, the module still contains only one shard, so you'll get a ``ContextError``
      if you run it. Load the checkpoint into a new model instead.

    We check that the shared parameters haven't drifted apart at the start of DDP's first ten steps
    and of every 1,000th step, at the end of ``fit``, and when you save a checkpoint. The checkpoint
    is written even if the check fails.

    All ranks must call this function. A model can only have one set of rank-local tensors, sharded
    along one mesh axis. If a shard has replicas along other axes, their gradients are averaged
    after the backward pass rather than overlapped with it. Lightning's model summary only counts
    rank 0's parameters.

    Some models need extra care:

    - If you copy the model, also mark the copy's shards: ``"net.expert", "ema.expert"``. List them
      in ``dims`` like the originals, and update the copy on every rank. If you mark all of
      ``"ema"``, its shared layers will be saved once per rank, and the checkpoint won't load in a
      single process.
    - To perturb the weights on each rank, as sharpness-aware minimization does, run the first pass
      under DDP's ``no_sync()``, and restore the weights from a copy before the optimizer step. The
      shared parameters only have to match before each step's first pass.
    - For a frozen pipeline stage, return ``Adam([{"params": []}], lr=lr)`` from
      ``configure_optimizers``, with the other stages' class and options. If rank 0 returns
      ``None``, you can only resume on the same number of ranks. To convert that checkpoint, add the
      optimizer, resume on that number and save again.

    Args:
        module: The full model. In a LightningModule, call this function in ``__init__``, or in
            ``setup`` if you aren't using ``ddp_spawn``. Outside a LightningModule, call it after
            building the model and before ``fabric.setup`` or ``DistributedDataParallel``.
        exchange: An Exchange over all ranks that uses your framework's adapter.
        names: The submodules, parameters or buffers to mark, e.g. ``"head"`` or
            ``"blocks.*.expert"``. They can have different shapes on different ranks, and don't have
            to exist on every rank. With a Trainer, you can create them later, in
            ``configure_model``. If a tensor is tied to a rank-local tensor, it's rank-local under
            all of its names.
        samples: Required. Pass ``"same"`` if the ranks along ``axis`` work on the same batch (e.g.
            pipeline stages or tensor parallelism), ``"split"`` if each rank brings its share of one
            dataset, or ``"own"`` for anything else. This doesn't modify your loaders. It's used to
            check the first training batch across ranks or, without a Trainer, the first arguments
            passed to DDP. With ``"same"``, we also check a Trainer's evaluation batches and
            Fabric's samplers. A custom loop that doesn't use DDP isn't checked, and neither is a
            step that takes ``dataloader_iter``. If the arguments of DDP's first forward pass in
            grad mode aren't just the batch, pass ``"own"``.
        axis: The mesh axis that the model is sharded along. The other axes are data parallel. By
            default, every rank has its own shard.
        dims: Identifies rank-local tensors that are slices of one larger tensor, in rank order.
            Maps each name to the dimension it's split along, e.g. ``{"head": 0}``. Like ``names``,
            the keys can be patterns.
        allow_mixed_steps: Whether to load a checkpoint that was saved after an exception had
            stopped the ranks at different steps. By default, that raises a ``CheckpointError``,
            because the resumed run wouldn't match an uninterrupted one. With ``True``, you get rank
            0's shared parameters. Always pass it if your ranks normally take different numbers of
            steps. ``load_from_checkpoint`` and :func:`read_checkpoint` open these files either way.
            We detect mixed steps by comparing the shared parameters and the Trainer's
            ``global_step``. With Fabric or a custom loop, save inside the ``except`` block and
            include the optimizer, so that we can use its step count. SGD doesn't keep one, so there
            we can't check a model that uses SGD and has no shared parameters.

    Returns:
        An object for clipping and saving in a custom training loop. It's also available as
        ``module.rank_local_parameters``.

    Raises:
        ArgumentError: If one of the names doesn't match a tensor on any rank, if ``exchange``
            doesn't cover all ranks, or if a rank-local module contains a ``SyncBatchNorm``, is lazy
            or is on the meta device. Also raised if ``samples`` is missing or a value in ``dims``
            isn't a single integer.
        ContextError: If the module is already wrapped in DDP, if you're using a built-in strategy,
            or if the optimizer is ``LBFGS`` or ``ZeroRedundancyOptimizer``.
        ExchangeMismatch: If a tensor that isn't in ``names`` is missing or has a different shape on
            some ranks, or is a buffer that differs across ranks. Also raised later if a first batch
            doesn't match ``samples``, or if the shared parameters drift apart.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring(), adapter)
        ...     model = torch.nn.Linear(1, 1, bias=False)
        ...     local_params = rank_local(model, exchange, "weight", samples="split")
        ...     x = torch.tensor([[6.0], [8.0]])[exchange.rank]
        ...     model(x).sum().backward()  # The gradients of the mean loss are 3 and 4.
        ...     return local_params.clip_grad_norm_(model.parameters(), 1.0).item()
        >>> simulate(2, program)
        [5.0, 5.0]

    Source: GShard's expert parallelism (Lepikhin et al., 2020) and Megatron's gradient clipping.
    """
    known: Sequence[object] = names
    if not known or not all(isinstance(name, str) for name in known):
        raise ArgumentError(
            "rank_local: expected attribute names as strings, got"
            f" {[type(name).__name__ for name in known]}. For example, call rank_local(self,"
            ' self.exchange, "expert", samples=...).'
        )
    if samples not in ("split", "same", "own"):
        raise ArgumentError(
            f'rank_local: expected samples= to be "split", "same" or "own", got {samples!r}.'
            " Your loaders have to match your choice."
            f" {see_docs('howto/per_rank_weights.md#which-samples-each-rank-needs')}"
        )
    try:
        dims = {name: operator.index(dim) for name, dim in dict(dims or {}).items()}
    except TypeError, ValueError:
        raise ArgumentError(
            f"rank_local: expected one dimension for each name, got {dims!r}. For example,"
            ' dims={"head": 0} means that all of head\'s tensors are split along dim 0. If a'
            " parameter is tiled along multiple dimensions, use FSDP2 instead of rank_local and"
            " DDP: store it as a DTensor and read it with collectives.nn.local_shard."
        ) from None
    selection = Selection(
        module,
        names,
        axis,
        independent=False,
        samples=samples,
        dims=dims,
        allow_mixed_steps=allow_mixed_steps,
    )
    return _mark_module(selection, exchange, init_sync=False)


def independent_replicas(
    module: nn.Module,
    exchange: Exchange,
    *,
    axis: str | None = None,
    init_sync: bool | None = None,
    allow_mixed_steps: bool = False,
) -> RankLocalParameters:
    """Train a separate model on each rank.

    Use this for gossip, local SGD, DiLoCo or population-based training. All ranks must call it.
    With a Trainer or Fabric, you also need ``strategy=RankLocalStrategy()``, which takes care of
    wrapping and saving the module.

    Each replica has its own weights, gets the gradient of its own loss, and is clipped by its own
    norm. An fp16 overflow skips the step on all ranks. A checkpoint is a single file containing all
    the replicas, and can be resumed with the same number of replicas. If you load it in a single
    process, you get the first replica and a warning. Use :func:`read_checkpoint` to get all of
    them.

    If one rank raises an exception, the other replicas may be one step ahead of it. If you save at
    that point, the checkpoint stores each replica's own weights along with rank 0's step count. You
    get a warning, and need ``allow_mixed_steps=True`` to resume from that file.

    ``ModelCheckpoint(monitor=)`` only saves if the metric improves on every rank, and
    ``EarlyStopping`` stops when it plateaus on any rank. To track the best replica, log
    ``exchange.all_reduce(own_loss, "min")``. To load another rank's optimizer state, use
    ``trainer.optimizers[0]``, since the wrapper from ``self.optimizers()`` doesn't forward
    ``load_state_dict``.

    Args:
        module: See :func:`rank_local`.
        exchange: An Exchange over all ranks that uses your framework's adapter.
        axis: The mesh axis along which the replicas differ. Ranks along the other axes train the
            same replica using data parallelism. By default, every rank has its own replica.
        init_sync: If True, all replicas start from rank 0's weights, unless they've been trained or
            resumed from a checkpoint since this call. If False, each replica keeps its own weights.
            The default behaves like False, but raises an error if the weights differ and you
            haven't seeded PyTorch.
        allow_mixed_steps: See :func:`rank_local`.

    Returns:
        An object for saving checkpoints in a custom training loop. It's also available as
        ``module.rank_local_parameters``.

    Raises:
        ArgumentError: If ``exchange`` doesn't cover all ranks, or the module contains a
            ``SyncBatchNorm``.
        ContextError: If the module is already wrapped in DDP, or you're using a built-in strategy.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring(), adapter)
        ...     model = torch.nn.Linear(1, 1)
        ...     independent_replicas(model, exchange, init_sync=True)
        ...     return exchange.consensus_distance(model).item()
        >>> simulate(2, program)
        [0.0, 0.0]

    Source: Douillard et al., "DiLoCo: Distributed Low-Communication Training", 2023.
    """
    selection = Selection(
        module, ("*",), axis, independent=True, allow_mixed_steps=allow_mixed_steps
    )
    return _mark_module(selection, exchange, init_sync=init_sync)


def _mark_module(
    selection: Selection, exchange: object, *, init_sync: bool | None
) -> RankLocalParameters:
    module: object = selection.module
    operation = selection.operation
    if not isinstance(module, nn.Module) or not isinstance(exchange, Exchange):
        raise ArgumentError(
            f"{operation}: expected a module and an Exchange, got {type(module).__name__} and"
            f" {type(exchange).__name__}. For example, call {operation}(self, self.exchange, ...)."
        )
    if any(isinstance(inner, DistributedDataParallel) for inner in module.modules()):
        raise ContextError(
            f"{operation}: DDP has already overwritten the weights with rank 0's values. Call"
            f" {operation} before fabric.setup or DistributedDataParallel."
        )
    local_state = RankLocalState(selection, exchange, init_sync=init_sync)
    local_state.install()
    local_params = RankLocalParameters(local_state)
    vars(module)["rank_local_parameters"] = local_params
    return local_params


@pickled_class("rank_local_parameters")
class RankLocalParameters:
    """Clips, saves and loads a model with rank-local tensors. Returned by :func:`rank_local`.

    ``RankLocalStrategy`` calls these methods automatically. In a custom training loop, use them
    instead of their PyTorch equivalents, and only wrap the model in DDP if it has at least one
    trainable shared parameter::

        local_params = rank_local(model, exchange, "expert", samples="split")
        wrapped = DistributedDataParallel(model)
        ...
        exchange.join(loss).backward()
        local_params.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        local_params.save("last.ckpt", {"model": model, "optimizer": optimizer})

    If you use a ``GradScaler``, pass it to :meth:`sync_scaler`. If a rank doesn't have any
    parameters, create its optimizer with an empty group, e.g. ``Adam([{"params": []}])``.

    Save the model rather than its DDP wrapper, whose keys have a ``module.`` prefix. To resume,
    build the model and optimizer the same way, then call :meth:`load` on every rank.

    This object is copied and pickled along with its module.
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

        PyTorch's ``clip_grad_norm_`` would only see this rank's shard, so it would scale the shared
        gradients differently on each rank. Independent replicas are each clipped by their own norm.

        Args:
            parameters: This rank's parameters, both rank-local and shared. Can be empty.
            max_norm: The maximum norm. Gradients are left unchanged if their norm doesn't exceed
                it.
            norm_type: The order of the norm. Can be ``inf``.
            error_if_nonfinite: Whether to raise an error if the norm isn't finite. This check
                synchronizes the device.

        Returns:
            The norm before clipping, as a scalar tensor that doesn't require grad.

        Raises:
            RuntimeError: If the norm isn't finite and ``error_if_nonfinite`` is set.
        """
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        if self._local_state.independent:
            return nn.utils.clip_grad_norm_(parameters, max_norm, norm_type, error_if_nonfinite)
        norm = self._local_state.grad_hooks.total_norm(parameters, float(norm_type))
        if error_if_nonfinite and not norm.isfinite():
            where = at_rank(self._local_state.exchange)
            raise RuntimeError(
                f"The total norm of the gradients is non-finite {where}. If a gradient scaler"
                " skips these steps for you, pass error_if_nonfinite=False."
            )
        nn.utils.clip_grads_with_norm_(parameters, max_norm, norm)
        return norm

    def sync_scaler(self, scaler: torch.amp.GradScaler) -> None:
        """Make a ``GradScaler`` skip the same steps on all ranks, so their scales stay in sync.

        This replaces one of ``scaler``'s methods. Call it once on every rank.
        """
        share_overflows(scaler, self._local_state.exchange)

    def save(self, path: Path, state: Mapping[str, Any]) -> None:
        """Save ``state`` for the full model to a single file. All ranks must call this.

        Rank 0 gathers the shards in CPU memory and writes the file. If the save is interrupted, any
        previous checkpoint at ``path`` is still usable. You can call this while handling an
        exception, even one that an exchange raised because another rank failed.

        Args:
            path: The file to write. Can be an fsspec URL.
            state: The objects to save: modules, optimizers, anything else with a ``state_dict``
                method, or plain values.

        Raises:
            CheckpointError: If another rank couldn't send its state, or rank 0 couldn't write it.
            ExchangeMismatch: If the shared parameters differ across ranks. The file is still
                written, with rank 0's values.
        """
        checkpoint = {
            key: value.state_dict() if hasattr(value, "state_dict") else value
            for key, value in state.items()
        }
        write_checkpoint(self._local_state, path, checkpoint, state, write_file)

    def load(
        self, path: Path, state: Mapping[str, Any], *, weights_only: bool = True
    ) -> Checkpoint:
        """Load this rank's shard from a file written by :meth:`save`. All ranks must call this.

        Args:
            path: The file to read. It must be readable from every node. Independent replicas can
                each pass their own file.
            state: The objects to call ``load_state_dict`` on, under the keys they were saved with.
            weights_only: See ``torch.load``. Only pass ``False`` for files that you trust.

        Returns:
            The checkpoint's remaining entries, such as a step number.

        Raises:
            CheckpointError: If the checkpoint can't be split across the current ranks, or its
                shards are from different steps (see ``allow_mixed_steps`` in :func:`rank_local`).
        """
        options = {"weights_only": weights_only}
        checkpoint = read_local_checkpoint(self._local_state, path, state, read_file, options)
        for key, value in state.items():
            if hasattr(value, "load_state_dict"):
                value.load_state_dict(checkpoint.pop(key))
        return checkpoint
