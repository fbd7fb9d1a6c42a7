"""Defines the adapter for the transformers Trainer, its subclasses and Accelerator.

It imports none of these packages. What ``replicate=`` changes in a Trainer is in
``collectives/parallel/huggingface/trainer.py``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

import torch

from .._runtime.process_group import GroupChoice, find_context
from .._utils.duck_typing import has_attributes
from ..errors import ArgumentError
from ..exchange import Adapter
from .axes import as_axes
from .huggingface.trainer import replicate_accelerator, replicate_trainer

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import nn

    from .. import Context

_HINT = (
    "Launch the script with torchrun or accelerate, and without GPUs pass use_cpu=True to the"
    " training arguments, or cpu=True to the Accelerator"
)


class _Trainer(Protocol):
    """The method by which a type checker recognizes a Trainer."""

    def is_world_process_zero(self) -> bool: ...


class _Accelerator(Protocol):
    """The method by which a type checker recognizes an Accelerator."""

    def wait_for_everyone(self) -> None: ...


class HFTrainerAdapter(Adapter):
    """Provides the rank, world size, device and process group of a transformers or TRL Trainer.

    With ``replicate``, it also **changes the Trainer's data loaders** for
    :func:`~collectives.parallel.context_parallel` or :func:`~collectives.parallel.domain_parallel`.
    The ranks along these axes then load the same batches and form one data-parallel replica, which
    ``trainer.accelerator`` counts as one process. Gradients, logged values, predictions and
    checkpoints are those of the unchanged Trainer on as many processes as there are replicas, with
    the same ``per_device_train_batch_size``. In a plain loop, pass the ``Accelerator`` instead of a
    Trainer, together with ``model``, and convert the model before ``accelerator.prepare``.

    The Trainer is changed at once, and uses the Exchange with which ``trainer.model`` or a
    submodule has been converted by the time it loads data. The adapter keeps no reference to the
    Trainer. It does not call :meth:`~collectives.Exchange.join`, which a converted model does not
    need.

    Args:
        trainer: A ``transformers.Trainer``, a subclass such as TRL's ``SFTTrainer``, or an
            ``accelerate.Accelerator``.
        replicate: The mesh axis or axes along which the Trainer replicates its batches, such as
            ``"ring"`` for a :class:`~collectives.Ring`. By default, the Trainer is not changed.
        model: The model that will be converted. Only an Accelerator with ``replicate`` needs it,
            because unlike a Trainer it has no model of its own.

    Raises:
        ArgumentError: If ``trainer`` is not a Trainer. With ``replicate``, also if the result would
            not be exact, as with DeepSpeed, a ``parallelism_config`` or ``GRPOTrainer``. The
            Trainer raises it later if its model has not been converted along these axes.
        ContextError: If the Trainer is inconsistent with ``torch.distributed`` or the launcher.

    Example:
        >>> from tempfile import TemporaryDirectory
        >>> from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
        >>> from collectives.parallel import context_parallel
        >>> config = LlamaConfig(vocab_size=16, hidden_size=64, num_hidden_layers=1)
        >>> with TemporaryDirectory() as folder:
        ...     trainer = Trainer(LlamaForCausalLM(config), TrainingArguments(folder, use_cpu=True))
        >>> exchange = Exchange(Ring, HFTrainerAdapter(trainer, replicate="ring"))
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
        # Without an index, a copy of the adapter in another process uses that process's device.
        self._device = torch.device(state.device.type)
        # This raises if the Trainer and torch.distributed disagree.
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
                "HFTrainerAdapter: expected model= only with an Accelerator, got it with a"
                f" {type(trainer).__name__}; omit it, because the adapter uses trainer.model"
            )

    def context(self) -> Context:
        """Return the current rank, world size, device and process group.

        Raises:
            ContextError: If a multi-process job has no process group, as after ``trainer.end()``.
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
    """Return the Accelerator of a Trainer, or the argument itself if it is an Accelerator."""
    if has_attributes(trainer, "accelerator", "args", "is_world_process_zero"):
        return trainer.accelerator
    if has_attributes(trainer, "prepare_data_loader", "state", "wait_for_everyone"):
        return trainer
    raise ArgumentError(
        "HFTrainerAdapter: expected a Trainer of transformers or an Accelerator, got"
        f" {trainer!r:.200}. For the Trainer of Lightning, use LightningAdapter"
    )
