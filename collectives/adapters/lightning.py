"""The second import path of :class:`adapters.lightning.LightningAdapter`."""

from adapters import lightning
from adapters.lightning import LightningAdapter

__all__ = ["LightningAdapter"]


def __getattr__(name: str) -> object:
    """Find the helpers in the pickle of a module from a project that hides ``adapters``."""
    return getattr(lightning, name)
