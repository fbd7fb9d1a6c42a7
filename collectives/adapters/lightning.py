"""The second import path of :class:`adapters.lightning.LightningAdapter`."""

from adapters.lightning import LightningAdapter

__all__ = ["LightningAdapter"]
