"""Re-exports the adapters, for projects that have their own ``adapters`` module shadowing ours.

``from collectives.adapters import LightningAdapter`` works in any project. You can import the
Trainer's strategy and callbacks the same way. The Fabric strategy is in
``collectives.adapters.fabric``.
"""

import sys
from typing import TYPE_CHECKING

from .._engine.guards.name_clash import ADAPTERS, find_name_clash

if TYPE_CHECKING or find_name_clash() is None:
    from adapters import fabric, lightning, raw_ddp  # noqa: F401 - Expose them as submodules.
    from adapters.fabric import FabricAdapter
    from adapters.lightning import LightningAdapter
    from adapters.raw_ddp import RawDDPAdapter

    # Also register the modules as `collectives.adapters.*`. A project with its own `adapters`
    # package imports ours under those names, so its pickles refer to them.
    for _name, _module in list(sys.modules.items()):
        if _name.startswith("adapters."):
            sys.modules[f"collectives.{_name}"] = _module
else:
    __path__ = [str(ADAPTERS)]  # Load this package's submodules from our adapters directory.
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
