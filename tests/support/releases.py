"""The features that the tests use, and that the oldest supported Lightning lacks."""

from __future__ import annotations

import inspect
from typing import Any

import lightning.pytorch as pl
import pytest

HAS_MODEL_PARALLEL = hasattr(pl.strategies, "ModelParallelStrategy")
HAS_WEIGHT_AVERAGING = hasattr(pl.callbacks, "EMAWeightAveraging")

needs_model_parallel = pytest.mark.skipif(
    not HAS_MODEL_PARALLEL, reason="this Lightning has no ModelParallelStrategy"
)
needs_weight_averaging = pytest.mark.skipif(
    not HAS_WEIGHT_AVERAGING, reason="this Lightning has no WeightAveraging"
)


def if_accepted(function: Any, **options: Any) -> dict[str, Any]:
    """Return those of the keyword arguments that a function has in this Lightning."""
    parameters = inspect.signature(function).parameters
    return {name: value for name, value in options.items() if name in parameters}


needs_save_on_exception = pytest.mark.skipif(
    not if_accepted(pl.callbacks.ModelCheckpoint, save_on_exception=True),
    reason="this Lightning has no ModelCheckpoint(save_on_exception=)",
)
