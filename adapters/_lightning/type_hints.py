"""Imports Lightning's classes for type checkers only.

The standalone packages are copies of ``lightning``, so private code is annotated with the
``lightning`` classes alone. Public signatures have to accept classes from both packages, so they
use a protocol or ``Any``. We also use ``Any`` wherever Lightning's annotations would force a cast.
For example, they don't declare ``Trainer.callbacks`` or ``Trainer.profiler``.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from lightning.fabric import Fabric
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.loops.evaluation_loop import _EvaluationLoop as EvaluationLoop
    from lightning.pytorch.loops.fit_loop import _FitLoop as FitLoop
    from lightning.pytorch.loops.training_epoch_loop import _TrainingEpochLoop as EpochLoop
    from lightning.pytorch.strategies import Strategy

    __all__ = [
        "EpochLoop",
        "EvaluationLoop",
        "Fabric",
        "FitLoop",
        "LightningModule",
        "Strategy",
        "Trainer",
    ]
