"""Builds base classes for Trainer plugins that work with every installed Lightning package."""

from typing import TYPE_CHECKING

from .packages import import_packages

PACKAGES = import_packages("lightning.pytorch", "pytorch_lightning")

if TYPE_CHECKING:
    import lightning.pytorch
    import pytorch_lightning

    class Callback(lightning.pytorch.Callback, pytorch_lightning.Callback):  # type: ignore[misc]
        """A callback that works with both ``lightning`` and ``pytorch_lightning`` Trainers."""

else:

    class Callback(*[package.Callback for package in PACKAGES]):
        """A callback that works with every installed package's Trainer."""
