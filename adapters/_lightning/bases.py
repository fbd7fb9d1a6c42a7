"""Builds the base classes of the Trainer's plugins from each installed Lightning package."""

from typing import TYPE_CHECKING

from .packages import import_packages

PACKAGES = import_packages("lightning.pytorch", "pytorch_lightning")

if TYPE_CHECKING:
    import lightning.pytorch
    import pytorch_lightning

    class Callback(lightning.pytorch.Callback, pytorch_lightning.Callback):  # type: ignore[misc]
        """A callback that the Trainer of either package accepts."""

else:
    Callback = type("Callback", tuple(package.Callback for package in PACKAGES), {})
