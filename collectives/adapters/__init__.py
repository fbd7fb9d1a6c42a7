"""The adapters, for a project whose own ``adapters`` hides ours.

``from collectives.adapters import LightningAdapter`` works in every project. So do the strategy
and the callbacks of a Trainer. Fabric's strategy is in ``collectives.adapters.fabric``.
"""

import sys
from typing import TYPE_CHECKING

from .._utils.name_clash import ADAPTERS, find_name_clash

if TYPE_CHECKING or find_name_clash() is None:
    from adapters import fabric, lightning, raw_ddp  # noqa: F401 - A package has these too.
    from adapters.fabric import FabricAdapter
    from adapters.lightning import LightningAdapter
    from adapters.raw_ddp import RawDDPAdapter

    # A pickle from a project that hides the package names its modules by this path.
    for _name, _module in list(sys.modules.items()):
        if _name.startswith("adapters."):
            sys.modules[f"collectives.{_name}"] = _module
else:
    __path__ = [str(ADAPTERS)]  # This module becomes a package with the files of that directory.
    from collectives.adapters import lightning
    from collectives.adapters.fabric import FabricAdapter
    from collectives.adapters.lightning import LightningAdapter
    from collectives.adapters.raw_ddp import RawDDPAdapter

if TYPE_CHECKING:
    from adapters.lightning import Preemption, RankLocalMixin, RankLocalStrategy, TrafficMonitor
else:
    __getattr__ = lightning.__getattr__

__all__ = [
    "FabricAdapter",
    "LightningAdapter",
    "Preemption",
    "RankLocalMixin",
    "RankLocalStrategy",
    "RawDDPAdapter",
    "TrafficMonitor",
]
