"""Exchange tensors between ranks inside a PyTorch training step, with exact gradients.

Create an :class:`Exchange` from a topology and the adapter for your framework or launcher, then
call its operations on every rank. For example, in a LightningModule::

    from adapters.lightning import LightningAdapter
    from collectives import Exchange, Ring

    def __init__(self):
        super().__init__()
        self.exchange = Exchange(Ring(), LightningAdapter(self))

    def training_step(self, batch):
        x = self.encoder(batch)
        from_left, from_right = self.exchange.exchange(to_left=x, to_right=x)
        return (x * (from_left + from_right)).mean()

With Fabric, use ``adapters.fabric.FabricAdapter``, and with torchrun, use
``adapters.raw_ddp.RawDDPAdapter``. In both cases, you need to call ``join`` on the loss yourself:
``fabric.backward(exchange.join(loss))`` or ``exchange.join(loss).backward()``. To try out an
operation without launching a job, simulate the ranks:

    >>> import torch
    >>> from collectives import Exchange, Ring
    >>> from collectives.testing import simulate
    >>> def program(adapter):
    ...     exchange = Exchange(Ring(), adapter)
    ...     return exchange.shift(torch.tensor(exchange.rank)).item()
    >>> simulate(3, program)
    [2, 0, 1]

Where to go next:

- ``help(Exchange)`` lists the operations, from ``shift`` to ``halo_exchange`` and ``all_gather``.
- ``collectives.functional`` provides the operations as functions that take a process group, for use
  in layers and losses.
- :class:`Ring`, :class:`Mesh`, :class:`Graph` and :class:`Schedule` define each rank's neighbors.
- :func:`global_batch_sampler` trains on the same batches on any number of ranks.
- :func:`rank_local` and :func:`independent_replicas` let each rank have different weights.
- ``collectives.nn`` provides ring attention and contrastive losses.
- ``collectives.parallel`` (experimental) splits an existing model across ranks.
- ``collectives.adapters`` re-exports the adapters, in case your project has its own ``adapters``.
- ``python -m collectives doctor`` checks your installation, your cluster, and the gradients
  computed on its GPUs.

Names with a leading underscore are private. If you want to work on the library, start with the
docstrings of ``_operations`` (what each rank sends and receives), ``_engine`` (how a single
exchange runs), ``_network`` (transports, timeouts and failures) and ``adapters._lightning`` (the
Trainer integration). ``docs/architecture.md`` describes how the layers fit together.
"""

import torch

# Check the version first, because the modules below import names that older versions don't have.
if torch.__version__ < "2.13.dev0":  # Allow prereleases, e.g. in NVIDIA's containers.
    raise ImportError(
        f"torch-collectives needs torch 2.13 or newer, but found {torch.__version__}."
        " Upgrade torch."
    )

from ._utils.torch_version import explain_missing_names as _explain_missing_names

with _explain_missing_names():
    from ._utils import torch_internals as _torch_internals  # noqa: F401

from . import errors, functional
from ._data.batch_sampler import global_batch_sampler
from ._data.even_steps import even_steps
from ._data.gather_samples import gather_samples
from ._data.sampler import distributed_sampler
from ._data.seeding import SeededDataset
from ._operations.p2p import Received
from ._operations.pytrees.pending import Pending
from ._rank_local.checkpoint_file import read_checkpoint
from ._rank_local.parameters import RankLocalParameters, independent_replicas, rank_local
from ._runtime.context import Context
from ._training.tracker import Tracker
from ._utils.pickling import restore_pickled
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
    "SeededDataset",
    "Tracker",
    "distributed_sampler",
    "errors",
    "even_steps",
    "functional",
    "gather_samples",
    "global_batch_sampler",
    "independent_replicas",
    "rank_local",
    "read_checkpoint",
    "restore_pickled",
]
__version__ = "0.1.0"
