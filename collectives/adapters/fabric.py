"""The second import path of :class:`adapters.fabric.FabricAdapter`."""

from adapters.fabric import FabricAdapter

__all__ = ["FabricAdapter"]
