"""The interface for authors of adapters.

The adapters that come with this library import only from here, from :mod:`collectives` and from
:mod:`collectives.errors`. Yours needs only a ``context()`` method (see
:class:`~collectives.Adapter`). For a framework that has called ``init_process_group``, this is a
complete adapter:

    >>> class MyAdapter:
    ...     def context(self):
    ...         return find_context(GroupChoice(), source="MyTrainer", hint="Call launch() first")
    >>> Exchange(Ring, MyAdapter()).size
    1

Everything else is optional. Take the groups that your framework needs.

**Finding the rank and the group.** A :class:`GroupChoice` holds the process group that the user has
asked for. :func:`find_context` turns it into a context. If the framework keeps its own account of
ranks and nodes, use :func:`complete_context` instead. Both call
:func:`check_not_in_dataloader_worker`.

**Starting and ending a job.** A :class:`Job` creates and destroys the default process group, for a
framework that does not. :func:`leave_groups` reports an exception in groups that others own.

**Following a training loop.** :func:`start_run` prepares an Exchange that has been used before. A
:class:`Tracker` joins the loss, frees the graphs of a step, measures the traffic and reports
exceptions. Through a :class:`Coordinator`, the ranks compare their progress between steps. A
:class:`RollCall` tells beforehand whether all of them take part. :func:`flatten_loaders` finds the
data loaders whose lengths they should compare.

**Ranks that differ.** A :class:`DDPGuard` keeps ``DistributedDataParallel`` from hanging when ranks
have or use different parameters. :func:`find_parts` returns what :func:`~collectives.rank_local`
has marked, and lists the calls that such a model needs. :func:`needs_ddp` and :func:`is_all_local`
tell whether to wrap a module at all, and :func:`unsync_scaler` frees a scaler for another model.

**Hooking into a framework without importing it.** :func:`is_instance` recognizes its objects by
the names of their classes. Where it has no hook, :func:`override` replaces a method of one object,
and :func:`restore` puts it back.

The adapter for the Trainer of transformers also imports ``replicate_batches`` from
``collectives.parallel.integration``, so that the other adapters do not load ``parallel``.
"""

from ..runtime.bind import (
    GroupChoice,
    check_not_in_dataloader_worker,
    complete_context,
    find_context,
)
from ..training.ddp import needs_ddp
from ..training.parts import find_parts
from ..utils.classes import is_instance
from ..utils.overrides import override, restore
from .coordination import Coordinator, RollCall, flatten_loaders
from .job import Job, leave_groups
from .models import DDPGuard, is_all_local, unsync_scaler
from .tracker import Tracker, start_run

__all__ = [  # noqa: RUF022 - The reference lists them in this order.
    # Finding the rank and the group
    "GroupChoice",
    "find_context",
    "complete_context",
    "check_not_in_dataloader_worker",
    # Starting and ending a job
    "Job",
    "leave_groups",
    # Following a training loop
    "start_run",
    "Tracker",
    "Coordinator",
    "RollCall",
    "flatten_loaders",
    # Ranks that differ
    "DDPGuard",
    "find_parts",
    "needs_ddp",
    "is_all_local",
    "unsync_scaler",
    # Hooking into a framework without importing it
    "is_instance",
    "override",
    "restore",
]
