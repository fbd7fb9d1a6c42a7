"""Tests that inspect or patch private modules under the adapters."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from types import FrameType
from typing import Any
from unittest import mock

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import LambdaCallback
from torch import Tensor
from torch.distributed import Store, TCPStore
from torch.utils.data import DataLoader, TensorDataset

from adapters._lightning import ddp_guard
from adapters._lightning.signals import NO_VALIDATION, UNKNOWN_VALIDATION, describe_validation
from adapters._lightning.trainer_state import flatten_loaders
from adapters.lightning import LightningAdapter, Preemption
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives._engine.request import Request
from collectives._network import exit_barrier, status_probe, store_health
from collectives._network.store_health import read_key
from collectives._utils.patching import patch_method
from collectives._utils.torch_internals import pytree
from collectives.errors import PeerLost
from tests.support import docs
from tests.support.docs import advice_for
from tests.support.lightning_runners import make_runtime
from tests.support.rank_local_jobs import loader
from tests.support.unusual_steps import (
    FineTuner,
    keep_loss,
    make_model,
    make_trainer,
    save_untrained,
)

LIBRARY = (str(docs.ROOT / "adapters"), str(docs.ROOT / "collectives"))
BATCHES = 4


def readme_model() -> Any:
    code = docs.script("README.md", "train_lightning.py")
    namespace: dict[str, Any] = {"__name__": "readme"}
    exec(code, namespace)
    torch.manual_seed(0)
    return namespace["Model"]().double()


def samples(rank: int) -> Any:
    return torch.randn(8 * BATCHES, 8, generator=torch.Generator().manual_seed(rank)).double()


def fit(model: Any, folder: Path, *callbacks: pl.Callback, epochs: int = 1) -> None:
    options: dict[str, Any] = {"enable_checkpointing": True, "logger": True, "max_epochs": epochs}
    trainer = make_runtime("Trainer", callbacks=list(callbacks), default_root_dir=folder, **options)
    trainer.fit(model, DataLoader(samples(dist.get_rank()), batch_size=8))


class Footprint:
    """A profile function that notes what the library's code does."""

    def __init__(self) -> None:
        self.wrapped: set[str] = set()
        self.signals: set[int] = set()
        self.private_names: set[str] = set()

    def __call__(self, frame: FrameType, event: str, _argument: object) -> None:
        if event != "call" or not is_library(frame.f_back):
            return
        if frame.f_code is patch_method.__code__:
            self.wrapped.add(frame.f_locals["name"])
        elif frame.f_code is signal.signal.__code__:
            self.signals.add(frame.f_locals["signalnum"])

    def watch_attributes(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Note the private attributes that it reads of an instance of any class of Lightning."""

        def look_up(owner: object, name: str) -> Any:
            value = object.__getattribute__(owner, name)
            caller = sys._getframe(1)
            is_private = name.startswith("_") and not name.endswith("__")
            # Ignore access via self, since our Callback subclass has its own private attributes.
            if is_private and is_library(caller) and caller.f_locals.get("self") is not owner:
                self.private_names.add(name)
            return value

        modules = [x for name, x in sys.modules.items() if name.startswith("lightning.")]
        for module in modules:
            for kind in list(vars(module).values()):
                is_own = isinstance(kind, type) and kind.__module__ == module.__name__
                if is_own and kind.__getattribute__ is object.__getattribute__:
                    monkeypatch.setattr(kind, "__getattribute__", look_up)


def is_library(frame: FrameType | None) -> bool:
    return frame is not None and frame.f_code.co_filename.startswith(LIBRARY)


@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_only_two_public_methods_are_wrapped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    footprint = Footprint()
    footprint.watch_attributes(monkeypatch)
    sys.setprofile(footprint)
    fit(readme_model(), tmp_path)
    assert footprint.wrapped == {"configure_callbacks", "configure_ddp"}
    assert not footprint.signals
    assert not footprint.private_names

    fit(readme_model(), tmp_path, Preemption())  # This shows that each probe works.
    sys.setprofile(None)
    assert "on_advance_end" in footprint.wrapped
    assert signal.SIGTERM in footprint.signals
    assert "_signal_connector" in footprint.private_names


@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.slow
@pytest.mark.ranks(2, timeout=60)
def test_steady_batch_has_no_extra_message(tmp_path: Path) -> None:
    """Each batch has one exchange and its backward, also where an epoch ends."""
    counts = []
    with mock.patch.object(Request, "__init__", autospec=True, side_effect=Request.__init__) as spy:
        counter = LambdaCallback(on_train_batch_start=lambda *_: counts.append(spy.call_count))
        fit(readme_model(), tmp_path, counter, epochs=6)
    extra = {index: b - a - 2 for index, (a, b) in enumerate(pairwise(counts), 1) if b - a != 2}
    assert extra == {10: 1}  # The ranks compare once whether any has got a gradient.


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("takes_iterator", [False, True])
def test_validation_is_unknown_if_its_step_takes_the_iterator(takes_iterator: bool) -> None:
    """Ranks that know the same about a validation may stop within it."""

    class TakesBatches(pl.LightningModule):
        def training_step(self, _batch: Any) -> None: ...
        def validation_step(self, _batch: Any) -> None: ...
        def configure_optimizers(self) -> None: ...

    class TakesIterator(TakesBatches):
        def validation_step(self, dataloader_iter: Any) -> None:
            next(dataloader_iter)

    def describe(trainer: Any, *_: Any) -> None:
        descriptions.append(describe_validation(trainer.fit_loop.epoch_loop))

    descriptions: list[int] = []
    callback = LambdaCallback(on_train_batch_end=describe)
    options: Any = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = pl.Trainer(accelerator="cpu", max_epochs=1, callbacks=callback, **options)
    batches: Any = DataLoader(TensorDataset(torch.ones(2)))
    trainer.fit(TakesIterator() if takes_iterator else TakesBatches(), batches, batches)
    assert descriptions[0] == NO_VALIDATION
    assert descriptions[1] != NO_VALIDATION
    assert (descriptions[1] == UNKNOWN_VALIDATION) == takes_iterator


@pytest.fixture
def agent() -> Iterator[int]:
    """Yield the port of a store that outlives the ranks, like the torchrun agent's store."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    yield store.port
    del store


def set_torchrun_environment(
    monkeypatch: pytest.MonkeyPatch, rank: int, size: int, **more: object
) -> None:
    """Set the environment variables of torchrun."""
    for name, value in {"RANK": rank, "WORLD_SIZE": size, **more}.items():
        monkeypatch.setenv(name, str(value))


def shift_once(adapter: Adapter) -> int:
    exchange = Exchange(Ring, adapter, timeout=20)
    return int(exchange.shift(torch.tensor([exchange.rank])).item())


def wait_for_file(path: Path) -> None:
    while not path.exists():
        time.sleep(0.01)


@pytest.mark.ranks(2, backend=None)
def test_store_outlasts_the_requests_of_a_rank_on_a_slow_network(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store ends with the block of rank 0, and torch would log each failed request."""
    monkeypatch.setenv("COLLECTIVES_STALL", "0.05")
    failures = []

    def read_slowly(store: Store, key: str) -> bytes | None:
        time.sleep(0.3 * rank)
        try:
            return read_key(store, key)
        except dist.DistNetworkError as error:
            failures.append(error)
            raise

    with RawDDPAdapter(rank=rank, world_size=2, device="cpu", timeout=20) as adapter:
        shift_once(adapter)
        monkeypatch.setattr(store_health, "read_key", read_slowly)
    assert not failures


@pytest.mark.parametrize("late", [0, 1])
@pytest.mark.ranks(2, backend=None)
def test_timeout_at_the_end_of_the_block_only_warns(
    rank: int, late: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = mock.Mock()
    monkeypatch.setattr(exit_barrier, "_log", log)
    with RawDDPAdapter(rank=rank, world_size=2, device="cpu") as adapter:
        shift_once(adapter)
        if rank == late:
            wait_for_file(tmp_path / "left")
        else:
            adapter._job._timeout = 0.05
    assert not dist.is_initialized()
    (tmp_path / "left").touch()
    assert log.warning.call_count == (rank != late)


@pytest.mark.ranks(2, backend=None)
def test_abort_after_the_last_call_is_logged(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    log = mock.Mock()
    monkeypatch.setattr(exit_barrier, "_log", log)
    monkeypatch.setattr(exit_barrier, "_HANDLED_AFTER", 0)
    with RawDDPAdapter(rank=rank, world_size=2, device="cpu") as adapter:
        shift_once(adapter)
        dist.barrier()
        if rank == 1:
            Exchange(Ring, adapter).abort("the disk is full")
    assert rank == 1 or "rank 1 aborted: the disk is full" in str(log.warning.call_args)


@pytest.mark.ranks(2, backend=None)
@pytest.mark.parametrize(
    ("ending", "message"),
    [
        ("exception", "rank 1 raised ValueError: no labels"),
        ("os._exit", "rank 1 exited or closed its connection"),
        ("os.exec", "rank 1 exited or closed its connection"),
    ],
)
def test_end_of_the_block_raises_if_a_peer_dies(
    rank: int, ending: str, message: str, agent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": agent}
    set_torchrun_environment(monkeypatch, rank, 2, **address, TORCHELASTIC_USE_AGENT_STORE=True)
    monkeypatch.setattr(exit_barrier, "_HANDLED_AFTER", 20)

    def job() -> None:
        with RawDDPAdapter(device="cpu", timeout=20) as adapter:
            shift_once(adapter)
            dist.barrier()
            if rank == 1 and ending == "exception":
                raise ValueError("no labels")
            if rank == 1 and ending == "os.exec":
                os.execv(sys.executable, [sys.executable, "-c", ""])
            if rank == 1:
                os._exit(0)

    def run_as_script() -> None:
        try:
            job()
        except ValueError as error:
            sys.last_value = error  # The interpreter does this for an uncaught exception.

    if rank == 0:
        with pytest.raises(PeerLost, match=f"(?s){message}.*not all ranks finished"):
            job()
    else:
        process = multiprocessing.get_context("fork").Process(target=run_as_script)
        process.start()
        process.join()
        assert process.exitcode == 0


@pytest.mark.ranks(2, backend=None)
@pytest.mark.parametrize("error", [ValueError, SystemExit, None])
def test_forked_child_that_exits_the_block_does_not_affect_the_job(
    rank: int, error: type[BaseException] | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = mock.Mock()
    monkeypatch.setattr(exit_barrier, "_log", log)
    monkeypatch.setattr(exit_barrier, "_HANDLED_AFTER", 0)
    parent = os.getpid()
    try:
        with RawDDPAdapter(rank=rank, world_size=2, device="cpu", timeout=20) as adapter:
            exchange = Exchange(Ring, adapter)
            shift_once(adapter)
            if rank == 1 and os.fork() == 0:
                if error is not None:
                    with exchange:
                        raise error
                return
            if rank == 1:
                os.wait()
            assert shift_once(adapter) == 1 - rank
            if rank == 1:
                time.sleep(0.2)
                (tmp_path / "saved").touch()
    finally:
        if os.getpid() != parent:
            os._exit(0)
    assert (tmp_path / "saved").exists()  # Rank 0 waited for the parent.
    log.warning.assert_not_called()


@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.sample("ranks=2-shift")
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("operation", ["shift", "broadcast"])
def test_ranks_that_only_send_or_only_receive_are_not_idle(operation: str, rank: int) -> None:
    """An idle rank asks the store, and synchronizes with its device."""

    def training_step(self: Any, x: Tensor) -> Any:
        y = self.encoder.layer(x)
        received = line.shift(y) if operation == "shift" else line.broadcast(y, 0)
        return received.sum() if rank else torch.zeros((), requires_grad=True)

    model = make_model(training_step=training_step)
    line = Exchange(Mesh((2,), periodic=False), LightningAdapter(model))
    with mock.patch.object(ddp_guard, "run_store", side_effect=AssertionError):
        make_trainer().fit(model, loader(rank))


def share_exchange(self: Any, x: Tensor) -> None:
    first, second = self.compute_losses(x)
    self.manual_backward(first, retain_graph=True)
    self.manual_backward(second)


ADVICE = {
    "fine-tuning": "Create LightningAdapter(self) in the outermost LightningModule",
    "shared exchange": "A step has multiple backward passes",
    "kept loss": "A step has multiple backward passes",
}


@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.slow
@pytest.mark.ranks(2, timeout=60)
@pytest.mark.parametrize("case", ADVICE)
def test_waiting_rank_names_the_missing_join(
    case: str, rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 0 waits in DDP until rank 1, which waits for a gradient, warns and exits."""

    def save_and_exit(text: str, *arguments: object) -> None:
        if rank == 1 and "backward" in text % arguments:
            (tmp_path / "warning").write_text(text % arguments)
            os._exit(0)

    monkeypatch.setattr(status_probe, "WARN_AFTER", 2.0)
    monkeypatch.setattr(status_probe._log, "warning", save_and_exit)
    if case == "fine-tuning":
        model = FineTuner(save_untrained(tmp_path), has_adapter=False)
    else:
        model = make_model(
            manual=True, training_step=keep_loss if case == "kept loss" else share_exchange
        )
    with pytest.raises(RuntimeError):
        make_trainer().fit(model, loader(rank))
    assert ADVICE[case] in advice_for((tmp_path / "warning").read_text())


def test_loaders_in_a_registered_container_are_found() -> None:
    @dataclass
    class Loaders:
        images: range
        texts: range

    pytree.register_dataclass(Loaders)
    assert flatten_loaders([Loaders(range(1), range(2))]) == [range(1), range(2)]
