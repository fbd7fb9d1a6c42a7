"""Exchange tensors between ranks inside a PyTorch training step, with exact gradients.

Create an :class:`Exchange` from a topology and the adapter of your runtime, and call it on every
rank. In a LightningModule::

    from adapters.lightning import LightningAdapter
    from collectives import Exchange, Ring

    def __init__(self):
        super().__init__()
        self.exchange = Exchange(Ring, LightningAdapter(self))

    def training_step(self, batch):
        x = self.encoder(batch)
        from_left, from_right = self.exchange.exchange(to_left=x, to_right=x)
        return (x * (from_left + from_right)).mean()

Fabric has ``adapters.fabric.FabricAdapter``, and torchrun ``adapters.raw_ddp.RawDDPAdapter``.
There, join the loss yourself, as in ``fabric.backward(exchange.join(loss))`` or
``exchange.join(loss).backward()``. To try a call, simulate the ranks:

    >>> import torch
    >>> from collectives import Exchange, Ring
    >>> from collectives.testing import simulate
    >>> def program(adapter):
    ...     exchange = Exchange(Ring, adapter)
    ...     return exchange.shift(torch.tensor(exchange.rank)).item()
    >>> simulate(3, program)
    [2, 0, 1]

Where to go next:

- ``help(Exchange)`` lists the operations, from ``shift`` to ``halo_exchange`` and ``all_gather``.
- ``collectives.functional`` has them as functions of a process group, for layers and losses.
- :class:`Ring`, :class:`Mesh`, :class:`Graph` and :class:`Schedule` say who the neighbors are.
- :func:`rank_local` and :func:`independent_replicas` let the ranks hold different weights.
- ``collectives.nn`` has ring attention and contrastive losses.
- ``collectives.parallel``, which is experimental, splits an existing model across ranks.
- ``collectives.adapters`` has the adapters too, for a project with its own ``adapters``.
- ``python -m collectives doctor`` checks an installation, a cluster, and gradients on its GPUs.

A name with a leading underscore is private. To change the library, start with the docstrings of
``_operations`` (what is sent to whom), ``_engine`` (one exchange), ``_network`` (transports,
timeouts and failures) and ``adapters._lightning`` (the Trainer). ``docs/architecture.md`` describes
the layers.
"""

import torch

# This comes first, because an older torch lacks names that the modules below import.
if torch.__version__ < "2.8.dev0":  # Prereleases of 2.8, as in NVIDIA's containers, may try.
    raise ImportError(
        f"torch-collectives needs torch 2.8 or newer, but found {torch.__version__}; upgrade torch"
    )

from . import errors, functional
from ._data.even_steps import even_steps
from ._data.gather_samples import gather_samples
from ._data.sampler import distributed_sampler
from ._operations.p2p import Received
from ._operations.pytrees.pending import Pending
from ._rank_local.checkpoint_file import read_checkpoint
from ._rank_local.parameters import RankLocalParameters, independent_replicas, rank_local
from ._runtime.context import Context
from ._training.tracker import Tracker
from .exchange import Adapter, Exchange
from .topology import Graph, Mesh, Ring, Schedule

__all__ = [
    "Adapter",
    "Context",
    "Exchange",
    "Graph",
    "Mesh",
    "Pending",
    "RankLocalParameters",
    "Received",
    "Ring",
    "Schedule",
    "Tracker",
    "distributed_sampler",
    "errors",
    "even_steps",
    "functional",
    "gather_samples",
    "independent_replicas",
    "rank_local",
    "read_checkpoint",
]
__version__ = "0.1.0"
