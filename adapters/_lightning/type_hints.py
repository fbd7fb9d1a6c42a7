"""Imports Lightning's classes for type checkers only.

The standalone packages are copies of ``lightning``, so its classes stand for theirs in private
code. A public signature must accept the classes of both packages, and uses a protocol or ``Any``.
``Any`` also stays where Lightning's annotations would need a cast. For example, they lack
``Trainer.callbacks`` and ``Trainer.profiler``.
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
