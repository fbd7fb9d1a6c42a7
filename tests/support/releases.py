"""Detects features that the tests use but that older Lightning or PyTorch releases don't have."""

from __future__ import annotations

import inspect
import os
import shutil
from pathlib import PosixPath
from typing import Any

import lightning
import lightning.pytorch as pl
import pytest
import torch
from torch.torch_version import TorchVersion

HAS_MODEL_PARALLEL = hasattr(pl.strategies, "ModelParallelStrategy")
HAS_WEIGHT_AVERAGING = hasattr(pl.callbacks, "EMAWeightAveraging")
LOADS_BEFORE_CONFIGURE_MODEL = lightning.__version__.startswith("2.1.")
# In older versions, fit() just returns when it's interrupted.
EXITS_ON_INTERRUPT = TorchVersion(lightning.__version__) >= "2.4"
FabricModelParallel: Any = getattr(lightning.fabric.strategies, "ModelParallelStrategy", None)
MixedPrecision: Any = (
    getattr(pl.plugins, "MixedPrecision", None) or vars(pl.plugins)["MixedPrecisionPlugin"]
)

needs_model_parallel = pytest.mark.skipif(
    not HAS_MODEL_PARALLEL, reason="this Lightning version doesn't have ModelParallelStrategy"
)
needs_exact_resume = pytest.mark.skipif(
    TorchVersion(lightning.__version__) < "2.5",
    reason="this Lightning version doesn't resume exactly in the middle of an epoch",
)
needs_weight_averaging = pytest.mark.skipif(
    not HAS_WEIGHT_AVERAGING, reason="this Lightning version doesn't have WeightAveraging"
)


def if_accepted(function: Any, **options: Any) -> dict[str, Any]:
    """Return only the keyword arguments that ``function`` accepts in this Lightning version."""
    parameters = inspect.signature(function).parameters
    return {name: value for name, value in options.items() if name in parameters}


needs_save_on_exception = pytest.mark.skipif(
    not if_accepted(pl.callbacks.ModelCheckpoint, save_on_exception=True),
    reason="this Lightning version doesn't support ModelCheckpoint(save_on_exception=)",
)
_TRUSTS_CHECKPOINTS = if_accepted(pl.Trainer.fit, weights_only=False)
needs_trusted_checkpoints = pytest.mark.skipif(
    not _TRUSTS_CHECKPOINTS,
    reason="this Lightning version doesn't support fit(weights_only=), needed to load SWA's state",
)

if not _TRUSTS_CHECKPOINTS:
    # These releases save the checkpoint directory as a Path, which torch.load would reject.
    torch.serialization.add_safe_globals([PosixPath])

# Marks for test cases that run Inductor on CPUs.
INDUCTOR_MARKS = [
    pytest.mark.skipif(
        not shutil.which(os.environ.get("CXX", "c++")), reason="Inductor needs a C++ compiler."
    ),
    pytest.mark.skipif(
        torch.__version__ < "2.14.1" and " " in torch.__file__,
        reason="This version of Inductor fails to link if torch's install path contains a space.",
    ),
]
