"""Tests for ``even_steps``."""

from __future__ import annotations

import copy
import multiprocessing
import os
import pickle
import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from operator import length_hint
from pathlib import Path
from typing import Any, Literal

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Graph, Ring, even_steps
from collectives.errors import (
    ArgumentError,
    ContextError,
    ExchangeError,
    ExchangeMismatch,
    PeerLost,
)
from collectives.testing import Simulation, simulate
from tests.support import accelerator
from tests.support.simulated_nccl import sent_envelopes

Mode = Literal["min_size", "max_size"]


def batches(rank: int) -> list[int | None]:
    """Return 4, 6, 3, 5 or 7 batches, depending on the rank. The first batch is None."""
    return [None, *[10 * rank + i for i in range(1, (4, 6, 3, 5, 7)[rank % 5])]]


@pytest.mark.sample(7)
@pytest.mark.usefixtures("payloads")
@pytest.mark.parametrize("sized", [(True,), (False,), (True, False)], ids=str)
@pytest.mark.parametrize("mode", ["min_size", "max_size"])
@pytest.mark.parametrize("size", [1, 2, 3, 5, 7])
def test_all_ranks_run_the_same_number_of_steps(
    size: int, mode: Mode, sized: tuple[bool, ...]
) -> None:
    def program(adapter: Adapter) -> list[int | None]:
        exchange = Exchange(Graph(size, [(0, 0)]), adapter)
        local = batches(exchange.rank)
        loader: Any = local if sized[exchange.rank % len(sized)] else iter(local)
        found = []
        for batch in even_steps(loader, exchange, mode=mode):
            exchange.all_reduce(torch.ones(1, requires_grad=True))
            found.append(batch)
        return found

    lengths = [len(batches(rank)) for rank in range(size)]
    steps = min(lengths) if mode == "min_size" else max(lengths)
    expected = [[*batches(rank), *[None] * steps][:steps] for rank in range(size)]
    assert Simulation(size).run(program) == expected


@pytest.mark.parametrize("sized", [True, False])
def test_step_count_is_synchronized_per_loop_or_per_step(sized: bool) -> None:
    def program(adapter: Adapter) -> float:
        exchange = Exchange(Ring, adapter)
        steps = even_steps(range(4) if sized else iter(range(4)), exchange, mode="min_size")
        assert sum(1 for _ in steps) == 4
        return exchange.stats()["exchanges"]

    # An agreement takes one exchange in a small group. The first loop starts with two agreements,
    # and an unsized loader adds one per step and one at the end.
    assert simulate(5, program) == [2 if sized else 7] * 5


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(4))


def test_iterable_dataset_loader_has_no_length() -> None:
    stream: Iterable[torch.Tensor] = DataLoader(Stream())
    assert (
        len(list(even_steps(stream, Exchange(Ring, RawDDPAdapter(alone=True)), mode="min_size")))
        == 4
    )


@pytest.mark.parametrize(("mode", "expected"), [("min_size", 2), ("max_size", 4)])
def test_length_of_an_iterable_dataset_is_only_an_estimate(mode: Mode, expected: int) -> None:
    class Estimated(Stream):
        def __len__(self) -> int:
            return 9

    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Ring, adapter)
        loader: Any = range(2) if exchange.rank else DataLoader(Estimated())
        steps = even_steps(loader, exchange, mode=mode)
        assert length_hint(steps, -1) == (2 if mode == "min_size" else -1)
        return [sum(1 for _ in steps) for _epoch in range(2)]

    assert simulate(2, program) == [[expected] * 2] * 2


def test_all_ranks_may_break_at_the_same_step() -> None:
    def program(adapter: Adapter) -> float:
        """Each rank finalizes the abandoned iterator at a different step of the next loop."""
        exchange = Exchange(Ring, adapter)
        left = [iter(even_steps(range(9), exchange, mode="min_size"))]
        next(left[0])
        for step in even_steps(range(4), exchange, mode="min_size"):
            if step == exchange.rank:
                left.clear()
            exchange.shift(torch.ones(1))
        return exchange.shift(torch.tensor(1.0)).item()

    assert simulate(3, program) == [1.0] * 3


@pytest.mark.parametrize("sized", [True, False])
def test_breaking_out_on_one_rank_raises(sized: bool) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        for step in even_steps(range(5) if sized else iter(range(5)), exchange, mode="min_size"):
            exchange.shift(torch.ones(1))
            if exchange.rank == 1 and step == 2:
                break
        with pytest.raises(ExchangeMismatch):
            exchange.shift(torch.ones(1))  # Only its step differs from the exchanges in the loop.

    if sized:
        hint = "If you break out of an even_steps loop, do it at the same step"
    else:
        hint = "enter .*even_steps.* together.* same step"
    with pytest.raises(ExchangeMismatch, match=rf"(?s)iteration 2.*{hint}"):
        simulate(3, program)


def progress_bar(items: Iterable[Any]) -> Iterator[Any]:
    for item in items:  # noqa: UP028 - This is how tqdm iterates.
        yield item


def leave_by_break(steps: Iterable[int], stop: int, call: Callable[[], object]) -> None:
    for step in steps:
        if step == stop:
            break
        call()
    call()
    call()


def leave_wrappers(steps: Iterable[int], stop: int, call: Callable[[], object]) -> None:
    for step, _ in enumerate(progress_bar(steps)):
        if step == stop:
            return
        call()


def leave_by_exception(steps: Iterable[int], stop: int, call: Callable[[], object]) -> None:
    with suppress(ZeroDivisionError):
        for step in steps:
            _ = 1 / (step - stop)
            call()


def leave_in_generator(steps: Iterable[int], stop: int, call: Callable[[], object]) -> None:
    def results() -> Iterator[object]:
        for step in steps:
            if step == stop:
                break
            yield call()
        yield call()

    for _ in results():
        pass


def leave_by_next(steps: Iterable[int], stop: int, call: Callable[[], object]) -> None:
    iterator = iter(steps)
    while next(iterator) != stop:
        call()
    call()
    call()


@pytest.mark.sample(9)
@pytest.mark.parametrize("sized", [True, False])
@pytest.mark.parametrize(
    "leave", [leave_by_break, leave_wrappers, leave_by_exception, leave_in_generator, leave_by_next]
)
@pytest.mark.parametrize("stop", [2, 4], ids=["middle", "last"])
@pytest.mark.parametrize("size", [2, 3])
def test_exiting_the_loop_before_an_exchange_raises_by_the_next_step(
    size: int, stop: int, leave: Callable[..., None], sized: bool
) -> None:
    """The first call after the loop can only match an identical call from the same iteration."""
    completed = [0] * size

    def program(adapter: Adapter, leaving: list[int]) -> None:
        exchange = Exchange(Ring, adapter)

        def call() -> None:
            exchange.shift(torch.ones(1))
            completed[exchange.rank] += 1

        steps = even_steps(range(5) if sized else iter(range(5)), exchange, mode="min_size")
        if exchange.rank in leaving:
            leave(steps, stop, call)
        else:
            for _ in steps:
                call()
        call()
        call()

    # The peers of an unsized loader are agreeing on the next step, so the operations differ.
    detail = "break out of an even_steps loop" if sized else r"is in .*even_steps\("
    with pytest.raises(ExchangeMismatch, match=rf"(?s)(?=.*iteration {stop}).*{detail}"):
        simulate(size, program, [1])
    assert max(completed) == stop + 1
    simulate(size, program, list(range(size)))


@pytest.mark.slow
@pytest.mark.parametrize("sized", [True, False])
@pytest.mark.ranks(2, 3)
def test_rank_that_exits_the_loop_and_finishes_fails_its_peers(rank: int, sized: bool) -> None:
    steps_begun = []

    def train() -> None:
        with Exchange(Ring, RawDDPAdapter()) as exchange:
            for step in even_steps(
                range(5) if sized else iter(range(5)), exchange, mode="min_size"
            ):
                steps_begun.append(step)
                if rank == 1 and step == 2:
                    break
                exchange.shift(torch.ones(1))
            exchange.shift(torch.ones(1))

    if rank == 1:
        train()
    else:
        with pytest.raises(PeerLost, match="rank 1"):
            train()
    assert max(steps_begun) <= 3


@pytest.mark.ranks(2, 3)
def test_exiting_an_outer_loop_raises_after_all_ranks_exited_an_inner_one(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())

    def train() -> None:
        for _ in even_steps(range(1), exchange, mode="min_size"):
            for _ in even_steps(range(3), exchange, mode="min_size"):
                break
            if rank == 1:
                break
            exchange.shift(torch.ones(1))
        if rank == 1:
            exchange.shift(torch.ones(1))  # Matches the peers' call inside the outer loop.
        exchange.shift(torch.ones(1))

    with pytest.raises((ExchangeMismatch, PeerLost), match="even_steps iteration 0"):
        train()


def test_ranks_may_write_and_free_the_same_loop_differently() -> None:
    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Ring, adapter)
        received: list[int] = []

        def call() -> None:
            received.append(int(exchange.shift(torch.tensor(len(received)))))

        for _ in range(3):
            steps: Iterable[int] = even_steps(range(5), exchange, mode="min_size")
            if exchange.rank % 2:
                steps = iter(steps)  # This outlives the loop.
            if exchange.rank == 4:
                steps = progress_bar(steps)
            (leave_by_next if exchange.rank in (2, 3) else leave_by_break)(steps, 1, call)
        return received

    assert simulate(5, program) == [list(range(3 * 3))] * 5


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.ranks(1, backend=None)
def test_a_rank_that_is_killed_between_two_batches_is_lost(tmp_path: Path) -> None:
    """The test forks rank 1 itself, because the plugin fails a test whose rank is killed."""

    def stream(rank: int) -> Iterator[int]:
        yield 0
        if rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        yield 1

    def train(rank: int) -> None:
        dist.init_process_group("gloo", f"file://{tmp_path}/store", rank=rank, world_size=2)
        exchange = Exchange(Ring, RawDDPAdapter())
        list(even_steps(stream(rank), exchange, mode="min_size"))

    victim = multiprocessing.get_context("fork").Process(target=train, args=(1,))
    victim.start()
    with pytest.raises(PeerLost, match="rank 1") as caught:
        train(0)
    victim.join()
    assert victim.exitcode == -signal.SIGKILL
    assert caught.value.is_rank_lost


class WrongLength(list[int]):
    """A loader whose length is always 5, regardless of its contents."""

    def __len__(self) -> int:
        return 5


@pytest.mark.sample("ranks=3-3-min_size-only 3")
@pytest.mark.parametrize(
    ("count", "mode", "actual"),
    [(3, "min_size", "only 3"), (3, "max_size", "only 3"), (7, "max_size", "more")],
)
@pytest.mark.ranks(1, 3)
def test_a_wrong_length_is_an_error_on_all_ranks(
    rank: int, world_size: int, count: int, mode: Mode, actual: str
) -> None:
    exchange, wrong = Exchange(Ring, RawDDPAdapter()), rank == world_size - 1
    error = ArgumentError if wrong else ExchangeError
    with pytest.raises(error, match=f"is 5, but the loader yielded {actual}"):  # noqa: PT012
        for _ in even_steps(WrongLength(range(count if wrong else 5)), exchange, mode=mode):
            exchange.shift(torch.ones(1))
        exchange.all_reduce(torch.ones(1))


def test_arguments_are_validated_before_binding() -> None:
    class TooEarly(Adapter):
        def context(self) -> Any:
            raise ContextError("too early")

    exchange = Exchange(Ring, TooEarly())
    with pytest.raises(ArgumentError, match="expected an Exchange, got"):
        even_steps([1], [exchange], mode="min_size")  # type: ignore[call-overload]
    with pytest.raises(ArgumentError, match="'min_size' or 'max_size', got 'any'"):
        even_steps([1], exchange, mode="any")  # type: ignore[call-overload]
    steps = even_steps([1], exchange, mode="min_size")
    with pytest.raises(ContextError, match="too early"):
        next(iter(steps))


@pytest.mark.parametrize(("mode", "expected"), [("min_size", 3), ("max_size", 6)])
def test_len_is_the_agreed_number_of_steps(mode: Any, expected: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        data = batches(exchange.rank)
        steps: Any = even_steps(data, exchange, mode=mode)
        for epoch in range(2):
            if exchange.rank == 0:  # Only rank 0 displays a progress bar.
                assert len(steps) == expected
            assert sum(1 for _ in steps) == len(steps) == expected + epoch
            data.append(0)

    simulate(3, program)


def test_wrapped_dataloader_shares_state_and_can_be_copied() -> None:
    data: Any = range(4)
    loader = DataLoader(data, batch_size=2)
    wrapped = even_steps(loader, Exchange(Ring, RawDDPAdapter(alone=True)), mode="min_size")
    loader.collate_fn = sum
    for each in (wrapped, copy.deepcopy(wrapped), pickle.loads(pickle.dumps(wrapped))):
        assert type(each).__bases__ == (DataLoader,)
        assert list(each) == [1, 5]
    assert type(loader) is DataLoader


def test_resumed_loader_may_yield_fewer_batches_than_its_length() -> None:
    class Resumed(WrongLength):
        state_dict = load_state_dict = dict

    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Ring, adapter)
        return list(even_steps(Resumed(range(2 + exchange.rank)), exchange, mode="min_size"))

    assert simulate(2, program) == [[0, 1]] * 2


class Rewinding:
    """Like litdata's loader after a resume, this only starts a new epoch once it's exhausted."""

    def __init__(self, length: int) -> None:
        self.length = length
        self.epoch = 0
        self.start = 0

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.start = state["step"]

    def __iter__(self) -> Iterator[tuple[int, int]]:
        for step in range(self.start, self.length):
            yield self.epoch, step
        self.epoch += 1
        self.start = 0


class SizedRewinding(Rewinding):
    def __len__(self) -> int:
        return self.length


@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("step", [0, 3])
def test_stateful_loader_with_extra_batches_starts_a_new_epoch(size: int, step: int) -> None:
    def program(adapter: Adapter) -> list[list[tuple[int, int]]]:
        exchange = Exchange(Ring, adapter)
        loader: Any = even_steps(SizedRewinding(4 + exchange.rank**2), exchange, mode="min_size")
        loader.load_state_dict({"step": step})
        return [list(loader) for _ in range(3)]

    epochs = [[(epoch, index) for index in range(4)] for epoch in range(3)]
    assert simulate(size, program) == [[epochs[0][step:], *epochs[1:]]] * size


class RewindingDataset(SizedRewinding, IterableDataset[tuple[int, int]]):
    def state_dict(self) -> dict[str, int]:
        return {"step": self.start}

    def __iter__(self) -> Iterator[tuple[int, int]]:
        while self.start < self.length:
            self.start += 1
            yield self.epoch, self.start - 1
        self.epoch += 1
        self.start = 0


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize("use_torchdata", [False, True])
def test_stateful_dataset_with_extra_batches_starts_a_new_epoch(use_torchdata: bool) -> None:
    kind: Any = DataLoader
    if use_torchdata:
        kind = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader

    def program(adapter: Adapter) -> list[list[tuple[int, int]]]:
        exchange = Exchange(Ring, adapter)
        dataset = RewindingDataset(3 + exchange.rank)
        loader = even_steps(
            kind(dataset, batch_size=None, collate_fn=tuple), exchange, mode="min_size"
        )
        return [list(loader) for _ in range(3)]

    epochs = [[(epoch, index) for index in range(3)] for epoch in range(3)]
    assert simulate(3, program) == [epochs] * 3


def test_no_rank_waits_for_more_than_one_drained_batch() -> None:
    """Otherwise, a long drain would make the other ranks time out."""
    exchanges_at_read = []

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)

        def read(batch: object) -> object:
            if exchange.rank == 1:
                exchanges_at_read.append(sent_envelopes(exchange).total())
            return batch

        dataset = RewindingDataset((2, 9, 4)[exchange.rank])
        loader = DataLoader(dataset, batch_size=None, collate_fn=read)
        assert list(even_steps(loader, exchange, mode="min_size")) == [(0, 0), (0, 1)]
        assert dataset.epoch == 1

    simulate(3, program)
    assert len(set(exchanges_at_read)) == len(exchanges_at_read) == 9


def test_rank_with_a_stateless_loader_waits_for_the_drain() -> None:
    def program(adapter: Adapter) -> list[list[Any]]:
        exchange = Exchange(Ring, adapter)
        batches: Iterable[Any] = SizedRewinding(5) if exchange.rank else "a"
        loader = even_steps(batches, exchange, mode="min_size")
        return [list(loader) for _ in range(2)]

    assert simulate(2, program) == [[["a"], ["a"]], [[(0, 0)], [(1, 0)]]]


def test_drain_of_endless_data_stops_after_its_length() -> None:
    class Endless(SizedRewinding):
        def __iter__(self) -> Iterator[tuple[int, int]]:
            for step in range(2 * self.length):
                yield 0, step
            raise AssertionError("the drain ignored len()")

    def program(adapter: Adapter) -> list[tuple[int, int]]:
        exchange = Exchange(Ring, adapter)
        loader = Endless(5) if exchange.rank else SizedRewinding(2)
        return list(even_steps(loader, exchange, mode="min_size"))

    assert simulate(2, program) == [[(0, 0), (0, 1)]] * 2


class UnsizedDataset(Rewinding, IterableDataset[tuple[int, int]]):
    def __iter__(self) -> Iterator[tuple[int, int]]:
        while self.start < self.length:
            self.start += 1
            yield self.epoch, self.start - 1
        self.epoch += 1
        self.start = 0


@pytest.mark.parametrize("has_dataloader", [False, True])
def test_stateful_data_without_a_length_starts_a_new_epoch(has_dataloader: bool) -> None:
    def program(adapter: Adapter) -> list[list[tuple[int, int]]]:
        exchange = Exchange(Ring, adapter)
        loader: Any = UnsizedDataset((3, 5, 20)[exchange.rank])
        if has_dataloader:
            loader = DataLoader(loader, batch_size=None, collate_fn=tuple)
        return [list(even_steps(loader, exchange, mode="min_size")) for _ in range(3)]

    epochs = [[(epoch, index) for index in range(3)] for epoch in range(3)]
    assert simulate(3, program) == [epochs] * 3


@pytest.mark.slow
def test_stateful_loader_that_seems_endless_needs_a_length() -> None:
    def program(adapter: Adapter, kind: Any) -> list[list[tuple[int, int]]]:
        exchange = Exchange(Ring, adapter)
        loader = even_steps(kind((1, 1010)[exchange.rank]), exchange, mode="min_size")
        return [list(loader) for _ in range(2)]

    with pytest.raises(ArgumentError, match=r"more than 1000 extra batches.*a __len__"):
        simulate(2, program, UnsizedDataset)
    assert simulate(2, program, RewindingDataset) == [[[(0, 0)], [(1, 0)]]] * 2


@pytest.mark.parametrize("convert", [list, iter])
def test_evaluation_does_not_drop_batches_by_default(convert):
    def program(adapter, options):
        exchange = Exchange(Ring, adapter)
        loader = convert(torch.arange(10)[exchange.rank :: 3].split(1))
        seen = []
        for batch in even_steps(loader, exchange, **options):
            with torch.no_grad():
                x = torch.arange(0) if batch is None else batch
                seen += exchange.all_gather(x).tolist()
        return seen

    with pytest.raises(ArgumentError, match="For evaluation, pass mode='max_size' and treat None"):
        simulate(3, program, {})
    assert simulate(3, program, {"mode": "max_size"}) == [list(range(10))] * 3
    assert simulate(3, program, {"mode": "min_size"}) == [list(range(9))] * 3


@pytest.mark.parametrize("kind", [list, DataLoader])
def test_loader_that_was_pickled_without_a_mode_drops_the_extra_batches(kind):
    def program(adapter):
        exchange = Exchange(Ring, adapter)
        steps = even_steps(kind(range(2 + exchange.rank)), exchange, mode="min_size")
        if exchange.rank == 0 and kind is DataLoader:
            rebuild, (loader, _, _) = steps.__reduce__()
            steps = rebuild(loader, exchange, None)
        elif exchange.rank == 0:
            vars(steps).update(_mode=None, _may_be_uneven=True)
        return [int(batch) for batch in steps]

    assert simulate(2, program) == [[0, 1]] * 2


def test_training_drops_batches_even_if_one_rank_is_frozen() -> None:
    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Ring, adapter)
        steps: Any = even_steps(range(2 + exchange.rank), exchange, mode="min_size")
        with torch.no_grad():
            assert len(steps) == 2
        with torch.set_grad_enabled(exchange.rank > 0):
            return list(steps)

    assert simulate(3, program) == [[0, 1]] * 3


def test_stateless_loader_is_not_drained() -> None:
    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Ring, adapter)
        batches = iter(range((2, 5)[exchange.rank]))
        assert list(even_steps(batches, exchange, mode="min_size")) == [0, 1]
        return list(batches)

    assert simulate(2, program) == [[], [3, 4]]


@accelerator.ranks(2, 3)
def test_even_steps_does_not_synchronize_the_device(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    exchange.shift(torch.ones(1, device=accelerator.device()))
    with accelerator.host_syncs() as syncs:
        for loader in (range(2 + rank), iter(range(2 + rank))):
            assert list(even_steps(loader, exchange, mode="min_size")) == [0, 1]
    assert syncs == []
