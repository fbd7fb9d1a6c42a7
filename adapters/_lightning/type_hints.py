"""Gives type checkers Lightning's classes, without importing Lightning at run time.

The standalone packages are copies of ``lightning``, so private code is annotated with the
``lightning`` classes alone. Public signatures have to accept classes from both packages, so they
use a protocol or ``Any``. We also use ``Any`` wherever Lightning's annotations would force a cast.
For example, they don't declare ``Trainer.callbacks`` or ``Trainer.profiler``.

Our mixins only get their real base class at run time, once we know which package is in use. They
inherit from the ``Static`` classes so that mypy can check their overrides against Lightning's.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lightning.fabric import Fabric
    from lightning.fabric.strategies.ddp import DDPStrategy as StaticFabricStrategy
    from lightning.pytorch import Callback as StaticCallback
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.loops.evaluation_loop import _EvaluationLoop as EvaluationLoop
    from lightning.pytorch.loops.fit_loop import _FitLoop as FitLoop
    from lightning.pytorch.loops.training_epoch_loop import _TrainingEpochLoop as EpochLoop
    from lightning.pytorch.strategies import Strategy
    from lightning.pytorch.strategies.ddp import DDPStrategy as StaticTrainerStrategy
else:
    EpochLoop = EvaluationLoop = Fabric = FitLoop = LightningModule = Strategy = Trainer = Any
    StaticCallback = StaticFabricStrategy = StaticTrainerStrategy = object

__all__ = [
    "EpochLoop",
    "EvaluationLoop",
    "Fabric",
    "FitLoop",
    "LightningModule",
    "StaticCallback",
    "StaticFabricStrategy",
    "StaticTrainerStrategy",
    "Strategy",
    "Trainer",
]
