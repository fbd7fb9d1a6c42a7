"""Checks that the ranks slice the same global batches, without waiting for each other.

A rank may look at a batch on its own, so a pass can't start with a collective. Instead, the first
rank to start an epoch writes its order's description to the store, and later ranks compare theirs.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from weakref import WeakKeyDictionary

from torch.distributed import ProcessGroup

from .._network.checked_store import group_store
from .._protocol import records
from .._utils.reporting import see_docs
from ..errors import CollectivesError, ExchangeMismatch
from .epoch import Epoch
from .order import Order


class _Board:
    """The keys of the store in which the ranks of one process group post their orders."""

    def __init__(self, group: ProcessGroup) -> None:
        self._store = group_store(group, "sample orders")
        self._run: int | None = None
        self._posted = defaultdict[str, list[str]](list)

    def post(self, topic: str, description: str) -> str:
        """Post a description, and return the one that the first rank posted in the same place.

        Samplers have no names, so those with the same topic are matched in the order of their first
        use. We skip repeats, since one rank may build an extra loader just to look at a batch.
        """
        posted = self._posted[topic]
        if description in posted:
            return description
        posted.append(description)
        write = partial(self._write, f"{topic} {len(posted)}", description)
        # The rank that hosts the store may have finished already.
        return self._store.health.attempt(write) or description

    def _write(self, key: str, description: str) -> str:
        if self._run is None:  # The store can outlive a process group, e.g. in a sweep over seeds.
            self._run = self._store.increment(f"runs of {self._store.rank}")
        first = self._store.write_if_unset(f"{self._run} {key}", description)
        return records.parse(str, first, self._store.describe(key))


_boards = WeakKeyDictionary[ProcessGroup, _Board]()


def compare_in_store(order: Order, epoch: Epoch) -> None:
    """Raise an error if another rank has already started this epoch with a different order."""
    exchange = order.exchange
    group = exchange._adapter.context().group
    has_peers = exchange._endpoint.communicator.has_real_peers
    if group is None or not has_peers or not exchange.check_samples:
        return
    if group not in _boards:
        _boards[group] = _Board(group)
    topic = f"{epoch.number} {epoch.options['batch_size']} {order.shuffle} {order.is_sampler}"
    own = epoch.describe()
    first = _boards[group].post(topic, own)
    if first != own:
        raise different_orders(order, epoch, f"another rank has {first}")


def different_orders(order: Order, epoch: Epoch, others: str) -> CollectivesError:
    """Return the error for ranks whose orders differ. ``others`` describes another rank's."""
    if order.is_sampler:
        hint = (
            "Build the same sampler on every rank, with the same seed= and weights: give anything"
            " random in its constructor a fixed seed, and sort any set of strings that it loops"
            " over."
        )
    else:
        hint = (
            "Pass the same seed= and the entire dataset on every rank, since the sampler already"
            " gives each rank different samples."
        )
    return order.error(
        f"the {order.name}'s order differs across ranks, so their slices don't add up to one global"
        f" batch. This rank has {epoch.describe()}, but {others}",
        f"{hint} If only some ranks read one of your loaders, set exchange.check_samples = False."
        f" {see_docs('howto/resuming.md#what-has-to-stay-the-same')}",
        kind=ExchangeMismatch,
    )
