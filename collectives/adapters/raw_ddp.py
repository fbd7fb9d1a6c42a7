"""The second import path of :class:`adapters.raw_ddp.RawDDPAdapter`."""

from adapters.raw_ddp import RawDDPAdapter

__all__ = ["RawDDPAdapter"]
