"""What an adapter needs of :mod:`collectives.parallel`.

It is apart from :mod:`collectives.integration`, so that other adapters do not load this package.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..errors import ArgumentError
from .axes import as_axes
from .huggingface.trainer import replicate_accelerator, replicate_trainer

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import nn

    from .axes import Axis

__all__ = ["replicate_batches"]


def replicate_batches(
    accelerator: object,
    axes: Axis | Sequence[Axis],
    *,
    trainer: object = None,
    model: nn.Module | None = None,
) -> None:
    """Make an Accelerator give the same batches to the ranks along ``axes``, and count them as one.

    This changes the given objects in place. It implements ``replicate=`` of
    :class:`~adapters.hf_trainer.HFTrainerAdapter`, which describes the effects and has an example.

    Args:
        accelerator: An ``accelerate.Accelerator``.
        axes: The mesh axis or axes along which the model is split. If empty, nothing is changed.
        trainer: The ``transformers.Trainer`` that owns the Accelerator, if there is one.
        model: Without a Trainer, the model that will be converted.

    Raises:
        ArgumentError: If not exactly one of ``trainer`` and ``model`` is given, or if the result
            would not be exact, as with DeepSpeed.
    """
    axes = as_axes(axes)
    if not axes:
        return
    if trainer is None:
        replicate_accelerator(accelerator, model, axes)
    elif model is None:
        replicate_trainer(trainer, axes)
    else:
        raise ArgumentError(
            "HFTrainerAdapter: expected model= only with an Accelerator, got it with a"
            f" {type(trainer).__name__}; omit it, because the adapter uses trainer.model"
        )
