"""A batch sampler whose global batches don't depend on the number of ranks.

One order per epoch is cut into global batches, and each rank takes a contiguous slice of each one.
A position is therefore just an epoch and a step, which mean the same on any number of ranks.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from numbers import Integral
from typing import Any, Literal, cast, override
from weakref import ref

from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

from .._engine.guards.early_reads import record_read
from .._protocol.plan import Axis
from .._utils.call_site import find_direct_caller, is_called_by
from .._utils.pickling import pickled_function
from .._utils.torch_internals import read_loader_state
from ..errors import ArgumentError, CollectivesError
from ..exchange import Exchange
from ..topology._group import Group
from .agreement import compare_in_store
from .epoch import Epoch
from .order import NAME, STATE_KEY, Order
from .sampler import check_whole_job, find_replicas, is_sampler, register_sampler


def global_batch_sampler(
    dataset: Dataset[Any] | Iterable[Any] | Callable[[int], Iterable[Any]],
    exchange: Exchange,
    *,
    batch_size: int | None,
    replicate: Axis | Sequence[Axis] = None,
    shuffle: bool | None = None,
    seed: int = 0,
    drop_last: bool = False,
    allow_empty: bool = False,
) -> GlobalBatchSampler:
    """Return a batch sampler that gives the same global batches on any number of ranks.

    Pass it to a ``DataLoader`` as ``batch_sampler=``, or as ``sampler=`` with ``batch_size=None``.
    Each rank gets a contiguous slice of every global batch, so all ranks take the same number of
    steps and no sample is added as padding. The slices may differ in size by one, so use
    :func:`~collectives.nn.global_mean` instead of ``.mean()``. You can stop mid-epoch and resume on
    a different number of ranks. Without a Lightning Trainer, that takes torchdata's
    ``StatefulDataLoader``. For random augmentations, add :class:`SeededDataset`, which needs
    ``batch_sampler=``. See :doc:`/howto/resuming`.

    Lightning and Fabric keep this sampler instead of adding their own, and reshuffle it every
    epoch. In a custom training loop, call ``sampler.set_epoch(epoch)`` before every epoch.

    A resumed Trainer continues an epoch that ``max_steps`` or ``max_time`` cut short, so
    ``on_train_epoch_end`` runs for it again. If all training loaders use this sampler, it also
    repeats any batches whose gradients were still being accumulated.

    If you pass your own sampler:

    - Its order must be the same on all ranks and in every run, so it shouldn't iterate over a set
      of strings. It also can't depend on earlier epochs, e.g. by shuffling a list in place.
    - Every rank runs the entire sampler and keeps the epoch's indices in memory. Starting an epoch
      can take three runs, although a ``WeightedRandomSampler`` only draws once. Instead of a
      ``RandomSampler`` or ``SubsetRandomSampler``, pass the dataset or a ``Subset``, which we
      shuffle without listing its indices.
    - The number of training batches may change between epochs, but then
      ``estimated_stepping_batches`` is only an estimate. Give a validation loader the same batches
      in every epoch.

    Without a Trainer, we match the ranks' samplers by the order in which they're first used in an
    epoch. If only some ranks read or peek at a loader, and another one has the same ``batch_size``
    and ``shuffle``, set ``exchange.check_samples = False``.

    Args:
        dataset: A map-style dataset, which must be the same on all ranks. To choose the order, pass
            a sampler instead, such as a ``WeightedRandomSampler``, or a function that returns one
            for a given epoch. Every rank runs it under global generators that are seeded from
            ``seed`` and the epoch, after calling ``set_epoch`` on it or, if it doesn't have that
            method, on any samplers that it wraps. If the function passes a seed to its sampler, add
            the epoch, or every epoch will have the same order. The function may also return a list
            or a generator. That's how you pass fixed indices, since a bare list or tensor counts as
            a dataset.
        exchange: An Exchange over all ranks in the job. The ranks don't need to be running yet.
            With a Trainer, it needs a ``LightningAdapter``. In a DataModule, create one in
            ``setup`` with ``LightningAdapter(self.trainer)``.
        batch_size: The number of samples per step, summed over all ranks. Pass ``None`` if your
            sampler yields batches, each of which then becomes a global batch.
        replicate: Required. The mesh axis or axes whose ranks get the **same** samples, or ``()``
            for plain data parallelism. See :func:`distributed_sampler`.
        shuffle: Whether to shuffle a dataset. Defaults to ``True``. We never shuffle a sampler's
            order. With ``False``, you only need ``set_epoch`` after resuming mid-epoch.
        seed: The seed for the order and for :class:`SeededDataset`, which must be the same on all
            ranks.
        drop_last: Whether to drop the last global batch if it's smaller than ``batch_size``.
        allow_empty: Whether a rank may get no samples, if a global batch has too few to go around.
            Your ``collate_fn`` then gets an empty list.

    Returns:
        The batch sampler. Its ``rank`` and ``num_replicas`` only count data-parallel replicas. Its
        ``resume_from(state)`` continues from a ``StatefulDataLoader``'s saved state, even if that
        loader had a different number of workers.

    Raises:
        ArgumentError: If an argument is invalid or ``replicate`` is missing. Also before the first
            batch, if ``exchange`` only covers a subgroup, a rank would get an empty batch that you
            didn't allow, your sampler's order depends on its earlier passes, or a custom loop
            starts a second epoch without calling ``set_epoch``.
        CheckpointError: When resuming mid-epoch with a different dataset length, order, ``shuffle``
            or ``seed``, or with a ``batch_size`` that changes the samples of an optimizer step.
        ExchangeMismatch: If the ranks have different seeds, dataset lengths or orders.

    Example:
        >>> def program(adapter):
        ...     ring = Exchange(Ring(), adapter)
        ...     options = {"batch_size": 4, "replicate": (), "shuffle": False}
        ...     return list(global_batch_sampler(range(7), ring, **options))
        >>> simulate(1, program)
        [[[0, 1, 2, 3], [4, 5, 6]]]
        >>> simulate(3, program)
        [[[0, 1], [4]], [[2], [5]], [[3], [6]]]
    """
    if not isinstance(cast("object", exchange), Exchange):
        raise ArgumentError(f"{NAME}: expected an Exchange, got {exchange!r:.200}")
    is_function = callable(dataset) and not isinstance(dataset, Sized)
    is_finite = is_function or isinstance(dataset, Sized)
    if not is_finite or isinstance(dataset, IterableDataset | DataLoader):
        raise ArgumentError(
            f"{NAME}: expected a map-style dataset or a sampler with a length, got"
            f" {type(dataset).__name__}. Shard an iterable dataset yourself, and wrap its loader in"
            " even_steps. For a finite sampler without __len__, pass lambda epoch: sampler."
        )
    has_order = is_function or is_sampler(dataset) or batch_size is None
    if has_order and shuffle:
        raise ArgumentError(f"{NAME}: a sampler decides its own order, so remove shuffle=True")
    if batch_size is None:
        if drop_last:
            raise ArgumentError(f"{NAME}: with batch_size=None, pass drop_last to your own sampler")
    elif isinstance(cast("object", batch_size), Integral) and batch_size > 0:
        batch_size = int(batch_size)
    else:
        raise ArgumentError(f"{NAME}: batch_size must be a positive int, got {batch_size!r}")
    if replicate is None:
        find_replicas(exchange, replicate, NAME)  # Raises the error that explains the choice.
    reshuffles = shuffle is None or bool(shuffle)
    seed = operator.index(seed)
    order = Order(dataset, exchange, replicate, reshuffles, seed, allow_empty, has_order)
    return _create_sampler(order, batch_size, drop_last)


class GlobalBatchSampler(DistributedSampler[list[int]]):
    """Yields this rank's slice of each global batch. Create it with ``global_batch_sampler``.

    Lightning and Fabric rebuild a batch sampler by calling its class with their own sampler, which
    would shard the data again, and with two of its attributes. So the constructor ignores their
    sampler, and ``_create_sampler`` stores the other options in a subclass. If it's passed as
    ``sampler=`` instead, they leave it alone because it's a ``DistributedSampler``.
    """

    _order: Order
    # Operations check these. We set them when a pass starts, because by then the ranks exist.
    shared_by: tuple[int, ...] = ()  # The ranks that get the same samples as this one.
    local_batch_size = 0  # This rank's share of the largest global batch.

    def __init__(self, injected: object = None, *, batch_size: int | None, drop_last: bool) -> None:
        self.batch_size = batch_size
        self.drop_last = drop_last
        if injected is not None:
            # The ranks are running by now. A Trainer's teardown would hide an error that's raised
            # while it starts the loader's workers.
            self.find_epoch().check_none_empty(self.num_replicas)

    def __reduce__(self) -> tuple[Any, ...]:
        return _create_sampler, (self._order, self.batch_size, self.drop_last)

    @override
    def __len__(self) -> int:
        return self.find_epoch().num_steps

    @override
    def __iter__(self) -> Iterator[list[int]]:
        return _Pass(self)

    @property
    def sampler(self) -> Order:
        """The object that frameworks call ``set_epoch`` on."""
        # Accelerate reads this whenever it prepares a loader, however it will split the batches.
        if is_called_by("accelerate.data_loader") and self._order.exchange.size > 1:
            raise self._order.error(
                "Accelerate would shard these batches a second time",
                "Don't pass this loader to accelerator.prepare(). Move each batch to"
                " accelerator.device yourself.",
            )
        return self._order

    @property
    def rank(self) -> int:  # type: ignore[override]
        """The index of this rank's data-parallel replica."""
        line = find_direct_caller(depth=1)
        if line is not None:
            record_read(self._order.exchange._endpoint, line)
        return self._find_replicas().position

    @property
    def num_replicas(self) -> int:  # type: ignore[override]
        """The number of data-parallel replicas."""
        return len(self._find_replicas().ranks)

    @override
    def set_epoch(self, epoch: int) -> None:
        """Choose the order for the next pass. A Trainer uses its own epoch instead."""
        # If the sampler was passed as sampler=, Fabric calls this method with its own count.
        order = self._order
        loaders = order.exchange._adapter.loaders()
        if any(getattr(loader, "sampler", None) is self for loader in loaders):
            order.set_epoch(epoch)
        elif order.trainer_epoch() is None:
            epoch = operator.index(epoch)
            order.position.cancel_pass_before(epoch)
            order.choose_epoch(epoch)

    def resume_from(self, state: dict[str, Any]) -> None:
        """Make the next pass continue from a ``StatefulDataLoader``'s saved state.

        Unlike the loader's ``load_state_dict``, this works with any number of workers. You can also
        change ``batch_size``, if the number of samples that the epoch has used is a multiple of the
        new size. We can't see your loop's gradient accumulation, so adjust that yourself.

        This doesn't restore any state that the dataset saved. For that, restore the loader itself,
        which needs the same ``num_workers``: add it to the state that you pass to ``fabric.load``,
        or call its ``load_state_dict``.

        Both ways replace the sampler's position, so you can also go back to an earlier state, e.g.
        after a loss spike. Leave the loop first. With workers, a loader that has already run keeps
        saving its old position until you start the next loop, unless you restored the loader
        itself.

        If you want to look at a batch, do that before restoring the state, and in Fabric, on all
        ranks or before ``setup_dataloaders``. Fabric counts every loop as a new epoch, even one
        that only reads a batch, and torchdata only applies a loaded state to the next loop. After
        this call, you get an error if looking at a batch would skip any samples. But if you saved
        at an epoch's last batch, it ends that epoch without an error, so the sampler gets one epoch
        ahead of your loop. If your Fabric loop ends its epochs early, call ``set_epoch`` in it too,
        since we can't tell that from looking at a batch.
        """
        position, num_unsaved, is_finished = read_loader_state(state)
        if STATE_KEY not in position:
            raise self._order.error(
                f"expected the state of a StatefulDataLoader that used {NAME}, got {state!r:.100}",
                "Pass what the loader's state_dict() returned.",
            )
        epoch = self.find_epoch(position["epoch"] + is_finished)
        step = position["step"] + num_unsaved
        if is_finished:
            step = 0
        elif step >= position["num_steps"]:
            step = epoch.num_steps
        else:
            step = epoch.convert_step(step, [position[STATE_KEY]])
        self._order.position.resume(epoch.number, range(step, epoch.num_steps))

    def find_epoch(self, number: int | None = None, *, is_new_pass: bool = False) -> Epoch:
        """Return an epoch's global batches. By default, it's the current or next loop's epoch."""
        if number is None:
            number = self._order.current_epoch()
        return Epoch(
            self._order, number, self.batch_size, drop_last=self.drop_last, is_new_pass=is_new_pass
        )

    def _find_replicas(self) -> Group:
        check_whole_job(self._order.exchange, NAME)
        return find_replicas(self._order.exchange, self._order.replicate, NAME)

    def _batches(self, epoch: Epoch, first_step: int = 0) -> Iterator[list[int]]:
        """Return this rank's batches for an epoch, starting at ``first_step``."""
        replicas = self._find_replicas()
        epoch.check_none_empty(len(replicas.ranks))
        self.shared_by = register_sampler(self, self._order.exchange, replicas)
        self.local_batch_size = epoch.largest_share(replicas)
        return epoch.batches(replicas, first_step)


@pickled_function("global_batch_sampler")
def _create_sampler(order: Order, batch_size: int | None, drop_last: bool) -> GlobalBatchSampler:  # noqa: FBT001
    bound = type("GlobalBatchSampler", (GlobalBatchSampler,), {"_order": order})
    return cast("GlobalBatchSampler", bound(batch_size=batch_size, drop_last=drop_last))


class _Pass(Iterator[list[int]]):
    """One pass over the dataset. ``StatefulDataLoader`` saves and restores its position."""

    def __init__(self, sampler: GlobalBatchSampler) -> None:
        self._sampler = sampler
        self._order = sampler._order
        self._position = sampler._order.position
        self._epoch: Epoch | None = None  # Chosen late, as loaders create iterators they never use.
        self._step = 0
        self._batches: Iterator[list[int]] | None = None
        self.status: Literal["normal", "early", "cancelled"] = "normal"
        self._position.latest_pass = ref(self)

    @property
    def epoch(self) -> int | None:
        """This pass's epoch, or ``None`` if it hasn't started."""
        return None if self._epoch is None else self._epoch.number

    def __next__(self) -> list[int]:
        position = self._position
        if self.status == "cancelled":
            raise self._too_late()
        if self._batches is None:
            self._batches = self._start()
        if position.find_pass() is self and self.epoch == position.epoch:
            position.num_requests += 1
        batch = next(self._batches)
        self._step += 1
        return batch

    def _start(self) -> Iterator[list[int]]:
        order = self._order
        position = self._position
        trainer_epoch = order.trainer_epoch()
        if self._epoch is None:
            if trainer_epoch is not None:
                order.choose_epoch(trainer_epoch)
            elif position.fabric_count is None:
                self._check_repeat()
            elif position.source == "load_state_dict":  # The loader has just finished that state.
                position.move(position.epoch + 1)
            self._epoch = self._sampler.find_epoch(position.epoch, is_new_pass=True)
            self._step = position.step
            position.num_requests = 0
        step = order.exchange._adapter.first_step(self._sampler)
        if step is not None:
            self._step = step
        if trainer_epoch is None:  # A Trainer compares the orders once its hooks have run.
            compare_in_store(order, self._epoch)
        return self._sampler._batches(self._epoch, self._step)

    def _check_repeat(self) -> None:
        """Handle a custom loop that starts a pass at a position that an earlier pass has used."""
        order = self._order
        position = self._position
        is_loaded = position.source == "load_state_dict"
        if not position.num_requests and not is_loaded:
            return
        num_steps = self._sampler.find_epoch(position.epoch).num_steps
        is_used_up = is_loaded or position.step + position.num_requests >= num_steps
        is_chosen = position.source == "set_epoch"
        if is_used_up and order.shuffle and not is_chosen:
            # We can't count the passes ourselves, since a rank may have made an extra one.
            raise order.error(
                "a second epoch started without a call to set_epoch, so it wouldn't be reshuffled",
                "Call sampler.set_epoch(epoch) before every epoch, and if you look at a batch of a"
                " resumed run, do that before restoring its state. For evaluation, pass"
                " shuffle=False instead.",
            )
        # A pass that stopped early only looked at the data, unless the loop needs no set_epoch to
        # move on. And because of prefetching, even one that reached the end may have been a look.
        was_a_look = not is_used_up and (order.shuffle or is_chosen)
        if position.step > 0 and not was_a_look:
            raise order.error(
                f"a second pass started in epoch {position.epoch}, which resumed at step"
                f" {position.step}, so it's unclear which step it should start at",
                "If the first pass only looked at a batch, do that before calling resume_from; if"
                " it ended the epoch, call sampler.set_epoch(epoch) before every epoch.",
            )

    def _too_late(self) -> CollectivesError:
        """Return the error for a pass that began before its position was set."""
        if self._position.rest is not None and self._position.source == "nobody":
            return self._order.error(
                "resume_from was called after the loader's current pass began, so that pass is at"
                " the wrong batch",
                "Call resume_from before the loader's first loop or state_dict(), or if you're"
                " going back to an earlier state, start a new loop before you save again.",
            )
        return self._order.error(
            "set_epoch was called after this pass began, so a resumed epoch would get the wrong"
            " samples",
            "Under a Trainer, give the sampler an Exchange with LightningAdapter(self), adding"
            " group=lambda: torch.distributed.group.WORLD if you use tensor parallelism; in a"
            " custom loop, call set_epoch before iter(loader) and before its first state_dict().",
        )

    def state_dict(self) -> dict[str, Any]:
        """Return the position, which is the same on all ranks."""
        position = self._position
        if self.status == "cancelled" and position.rest is not None:
            raise self._too_late()
        if self._batches is None and self.status == "normal":
            self.status = "early"
        if self._epoch is None:
            return self._sampler.find_epoch().position(position.step)
        return self._epoch.position(self._step)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a saved position, unless the user has moved on to another epoch."""
        order = self._order
        position = self._position
        if order.exchange._adapter.first_step(self._sampler) is not None:
            return  # The Trainer's own counters are more reliable.
        if STATE_KEY not in state:
            self._sampler.find_epoch().check_options([])
        trainer_epoch = order.trainer_epoch()
        if trainer_epoch is not None:
            position.move(trainer_epoch, "set_epoch")
        # The loader only passes the state on now, so an unused epoch was chosen for this very pass.
        is_chosen = position.source == "set_epoch" and not position.num_requests
        if is_chosen and position.epoch != state["epoch"]:
            order.check_not_restarted(position.epoch, saved_epoch=state["epoch"])
            return
        self._epoch = self._sampler.find_epoch(state["epoch"], is_new_pass=True)
        is_over = state["step"] >= state["num_steps"]
        if not is_over:
            self._epoch.check_options([state[STATE_KEY]])
        self._step = self._epoch.num_steps if is_over else state["step"]
        position.move(state["epoch"], "set_epoch" if is_chosen else "load_state_dict")
