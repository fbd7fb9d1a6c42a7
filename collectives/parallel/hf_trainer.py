"""Defines the adapter for the transformers Trainer, its subclasses and Accelerator.

This module doesn't import transformers or accelerate. The code that patches a Trainer for
``replicate=`` is in ``collectives/parallel/huggingface/trainer.py``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import torch
from torch import nn

from .. import Context
from .._runtime.process_group import GroupChoice, find_context
from .._utils.duck_typing import has_attributes
from ..errors import ArgumentError
from ..exchange import Adapter
from .axes import as_axes
from .huggingface.trainer import replicate_accelerator, replicate_trainer

_HINT = (
    "Launch the script with torchrun or accelerate. If you aren't using GPUs, also pass"
    " use_cpu=True to the training arguments, or cpu=True to the Accelerator."
)


class _Trainer(Protocol):
    """Lets a type checker recognize a Trainer by one of its methods."""

    def is_world_process_zero(self) -> bool: ...


class _Accelerator(Protocol):
    """Lets a type checker recognize an Accelerator by one of its methods."""

    def wait_for_everyone(self) -> None: ...


class HFTrainerAdapter(Adapter):
    """Provides the rank, world size, device and process group of a transformers or TRL Trainer.

    If you pass ``replicate``, the adapter also **changes the Trainer's dataloaders** to work with
    :func:`~collectives.parallel.context_parallel` or :func:`~collectives.parallel.domain_parallel`.
    The ranks along those axes then load the same batches and form one data-parallel replica, which
    ``trainer.accelerator`` counts as a single process. Gradients, logged values, predictions and
    checkpoints match what an unmodified Trainer would produce with one process per replica and the
    same ``per_device_train_batch_size``. In a custom training loop, pass the ``Accelerator``
    instead of a Trainer, along with ``model``, and convert the model before calling
    ``accelerator.prepare``.

    The Trainer is patched immediately, but it doesn't look for an Exchange until it loads data. At
    that point, it uses the one that ``trainer.model`` (or a submodule) was converted with. The
    adapter doesn't keep a reference to the Trainer. It also doesn't call
    :meth:`~collectives.Exchange.join`, since converted models don't need it.

    With ``replicate``, the ``Accelerator`` is switched to a subclass that counts replicas. The
    adapter replaces the Trainer's ``gather_function``, ``get_total_train_batch_size``,
    ``floating_point_ops``, ``get_resumed_dataloader`` and ``save_model``, and changes how its
    loaders seed their workers and split the data. While a prepared scheduler is stepping or a
    stateful loader is recording its position, Accelerate's global state also counts replicas.

    If you customize the Trainer:

    - ``trainer.accelerator`` counts replicas in ``num_processes``, ``gather`` and ``reduce``.
      ``trainer.args.world_size``, ``accelerator.state``, ``torch.distributed``, accelerate's
      module-level functions and ``eval_steps_per_second`` still count individual ranks.
    - ``compute_loss_func`` and ``preprocess_logits_for_metrics`` receive sharded tensors. Use the
      latter to reduce the logits, e.g. with ``argmax``, or every rank will store them in full.
    - Callbacks must call the model on all ranks, except for ``generate``. The model runs unsharded
      again after ``accelerator.end_training()`` or :func:`remove_parallelism`, but not after
      ``accelerator.unwrap_model``.
    - With ``model_init``, convert the model inside that function, except on the first call, before
      the Exchange exists.

    With a converted model, these settings raise an error, since the results might not be exact:

    - DeepSpeed, Megatron-LM, XLA, or accelerate's ``parallelism_config``, which track replicas in
      their own way
    - Multiple GPUs in one process (``DataParallel``)
    - ``train_sampling_strategy="batch_rebalance"``
    - Trainers that generate their own samples, such as ``GRPOTrainer``
    - Sentence Transformers losses with ``gather_across_devices=True``
    - transformers before 5.20, accelerate before 1.15, or a version that's missing a method that
      the adapter overrides
    - Converting the model without passing ``replicate``

    Args:
        trainer: A ``transformers.Trainer``, a subclass such as TRL's ``SFTTrainer``, or an
            ``accelerate.Accelerator``.
        replicate: The mesh axis or axes along which ranks should get the same batches, such as
            ``"ring"`` for a :class:`~collectives.Ring`. By default, the Trainer isn't modified.
        model: The model you're going to convert. This is only needed when you use ``replicate``
            with an Accelerator, which unlike a Trainer doesn't store a model.

    Raises:
        ArgumentError: If ``trainer`` isn't a Trainer or an Accelerator, or if you use ``replicate``
            with an unsupported setting. The Trainer also raises this error later if its model
            wasn't converted along these axes.
        ContextError: If the Trainer is inconsistent with ``torch.distributed`` or the launcher.

    Example:
        >>> from tempfile import TemporaryDirectory
        >>> from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
        >>> from collectives.parallel import context_parallel
        >>> config = LlamaConfig(vocab_size=16, hidden_size=64, num_hidden_layers=1)
        >>> with TemporaryDirectory() as folder:
        ...     trainer = Trainer(LlamaForCausalLM(config), TrainingArguments(folder, use_cpu=True))
        >>> exchange = Exchange(Ring(), HFTrainerAdapter(trainer, replicate="ring"))
        >>> model = context_parallel(trainer.model, exchange)
        >>> trainer.accelerator.num_processes  # All ranks of a ring form one replica.
        1
    """

    def __init__(
        self,
        trainer: _Trainer | _Accelerator,
        *,
        replicate: str | int | Sequence[str | int | None] | None = (),
        model: nn.Module | None = None,
    ) -> None:
        accelerator = _find_accelerator(trainer)
        state = accelerator.state
        # Drop the device index, so that if the adapter is copied to another process, it uses that
        # process's device.
        self._device = torch.device(state.device.type)
        # Fail early if the Trainer and torch.distributed disagree about the rank or world size.
        self._find_context(rank_and_size=(state.process_index, state.num_processes))
        axes = as_axes(replicate)
        if not axes:
            return
        if trainer is accelerator:
            replicate_accelerator(accelerator, model, axes)
        elif model is None:
            replicate_trainer(trainer, axes)
        else:
            raise ArgumentError(
                "HFTrainerAdapter: model= is only supported with an Accelerator, got a"
                f" {type(trainer).__name__}. Omit model=, since the adapter uses trainer.model."
            )

    def context(self) -> Context:
        """Return the current rank, world size, device and process group.

        Raises:
            ContextError: If a multi-process job has no process group, e.g. after ``trainer.end()``.
        """
        return self._find_context(rank_and_size=None)

    def _find_context(self, *, rank_and_size: tuple[int, int] | None) -> Context:
        return find_context(
            GroupChoice(),
            source="Trainer",
            hint=_HINT,
            device=self._device,
            rank_and_size=rank_and_size,
        )


def _find_accelerator(trainer: Any) -> Any:
    """Return a Trainer's Accelerator, or the argument itself if it's already an Accelerator."""
    if has_attributes(trainer, "accelerator", "args", "is_world_process_zero"):
        return trainer.accelerator
    if has_attributes(trainer, "prepare_data_loader", "state", "wait_for_everyone"):
        return trainer
    raise ArgumentError(
        "HFTrainerAdapter: expected a transformers Trainer or an Accelerator, got"
        f" {trainer!r:.200}. For a Lightning Trainer, use LightningAdapter."
    )
