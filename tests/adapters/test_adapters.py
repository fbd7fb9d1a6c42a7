"""The three adapters: what they say of a process, when they refuse, and what they do by themselves.

One process and torch's fake group stand for any rank of any size, where nothing has to travel.
"""

from __future__ import annotations

import copy
import csv
import importlib
import os
import pickle
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import cloudpickle
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from lightning.pytorch.profilers import PassThroughProfiler
from torch import Tensor, nn
from torch.distributed import HashStore, TCPStore  # type: ignore[attr-defined]  # not listed
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import DataLoader, TensorDataset

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError, ContextError, ExchangeMismatch, PeerLost

FABRICS = {"lightning.pytorch": "lightning.fabric", "pytorch_lightning": "lightning_fabric"}


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)


@contextmanager
def world(rank: int, size: int) -> Iterator[None]:
    """Be one rank of a group that delivers nothing."""
    hook = sys.excepthook
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=size)
    sys.excepthook = hook  # torch wraps it once more each time
    try:
        yield
    finally:
        dist.destroy_process_group()


def runtime(rank: int = 0, size: int = 1, **more: Any) -> Any:
    strategy = SimpleNamespace(root_device=torch.device("cpu"))
    place = {"global_rank": rank, "world_size": size, "local_rank": rank, "node_rank": 0}
    return SimpleNamespace(**{**place, "strategy": strategy, **more})


def a_trainer(rank: int = 0, size: int = 1, **more: Any) -> Any:
    more = {"fit_loop": SimpleNamespace(batch_idx=-1), "profiler": PassThroughProfiler(), **more}
    return runtime(rank, size, current_epoch=0, global_step=0, callbacks=[], **more)


def a_fabric(rank: int = 0, size: int = 1) -> Any:
    made = runtime(rank, size)
    made.device = made.strategy.root_device
    return made


def a_module(trainer: Any = None, fabric: Any = None) -> Any:
    module = LightningModule()
    module._trainer, module._fabric = trainer, fabric
    return module


# ---- what an adapter says ------------------------------------------------------------------------

FOUND: dict[str, Callable[[int, int], Adapter]] = {
    "trainer": lambda rank, size: LightningAdapter(a_trainer(rank, size)),
    "module": lambda rank, size: LightningAdapter(a_module(a_trainer(rank, size))),
    # A module under Fabric says rank 0 on every rank.
    "module under fabric": lambda r, n: LightningAdapter(a_module(a_trainer(), a_fabric(r, n))),
    "fabric": lambda rank, size: FabricAdapter(a_fabric(rank, size)),
    "script": lambda rank, size: RawDDPAdapter(),
}


@pytest.mark.parametrize("make", FOUND.values(), ids=FOUND)
def test_an_adapter_finds_rank_size_device_and_group(make: Callable[[int, int], Adapter]) -> None:
    alone = make(0, 1).context()
    assert (alone.rank, alone.size, alone.group) == (0, 1, None)
    with world(3, 8):
        context = make(3, 8).context()
        assert (context.rank, context.size, context.group) == (3, 8, dist.group.WORLD)
        assert (context.local_rank, context.device) == (3, torch.device("cpu"))


def test_a_group_may_be_given_later_by_a_function() -> None:
    groups: list[Any] = []
    adapters: list[Adapter] = [
        LightningAdapter(a_trainer(5, 8), group=lambda: groups[0]),
        FabricAdapter(a_fabric(5, 8), group=lambda: groups[0]),
        RawDDPAdapter(lambda: groups[0]),
    ]
    with world(5, 8):
        groups.append(dist.new_group([1, 5, 7]))
        for adapter in adapters:
            context = adapter.context()
            assert (context.rank, context.size, context.group) == (1, 3, groups[0])


def test_a_process_alone_has_no_group_to_give() -> None:
    def group() -> Any:
        return dist.group.WORLD  # None

    adapters: list[Adapter] = [
        LightningAdapter(a_trainer(), group=group),
        FabricAdapter(a_fabric(), group=group),
        RawDDPAdapter(group),
    ]
    assert [adapter.context().size for adapter in adapters] == [1, 1, 1]


def gone() -> Any:
    group = dist.new_group([0, 1])
    dist.destroy_process_group(group)
    return group


TORCHRUN = {"RANK": "1", "WORLD_SIZE": "2"}
REFUSED: list[tuple[AbstractContextManager[None], dict[str, str], Callable[[], Adapter], str]] = [
    (nullcontext(), {}, lambda: LightningAdapter(a_module()), r"no Trainer.*setup\(\).*alone=True"),
    (nullcontext(), {}, lambda: LightningAdapter(a_trainer(1, 2)), r"rank 1 of 2.*in setup\(\)"),
    (nullcontext(), {}, lambda: FabricAdapter(a_fabric(1, 2)), r"rank 1 of 2.*fabric\.launch\(\)"),
    (nullcontext(), {}, lambda: RawDDPAdapter(rank=1, size=2), r"with RawDDPAdapter\(\)"),
    # One process each under a launcher of several: N silent runs that exchange nothing.
    (nullcontext(), TORCHRUN, lambda: LightningAdapter(a_trainer()), r"torchrun started 2.*alone="),
    (nullcontext(), TORCHRUN, lambda: FabricAdapter(a_fabric()), r"give Fabric the devices="),
    (nullcontext(), TORCHRUN, RawDDPAdapter, r"with RawDDPAdapter\(\)"),
    (nullcontext(), {"RANK": "1"}, RawDDPAdapter, r"WORLD_SIZE is not.*with torchrun"),
    (world(1, 2), {}, lambda: LightningAdapter(a_trainer()), r"rank 0 of 1.*rank 1 of 2.*group="),
    (world(1, 2), {}, lambda: RawDDPAdapter(rank=0, size=2), r"disagree"),
    (world(1, 2), {}, lambda: FabricAdapter(a_fabric(1, 2), alone=True), r"drop alone=True"),
    (world(1, 2), {}, lambda: RawDDPAdapter(gone()), r"does not exist any more"),
    (world(2, 3), {}, lambda: RawDDPAdapter(dist.new_group([1])), r"not a member.*rank 2 of 3"),
    (world(1, 2), {}, lambda: RawDDPAdapter(lambda: None), r"got None; make the group before"),
    (world(1, 2), {}, lambda: FabricAdapter(a_fabric(1, 2), mesh_axis="a"), "a device mesh, got"),
]


@pytest.mark.parametrize(("where", "environ", "make", "text"), REFUSED)
def test_what_would_be_silently_wrong_is_an_error_that_says_what_to_do(
    where: AbstractContextManager[None],
    environ: dict[str, str],
    make: Callable[[], Adapter],
    text: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    with where, pytest.raises(ContextError, match=text):
        make().context()


@pytest.mark.parametrize(
    "make",
    [
        lambda: LightningAdapter(nn.Linear(1, 1)),
        lambda: LightningAdapter(a_fabric()),
        lambda: LightningAdapter(LightningModule),
        lambda: LightningAdapter(a_trainer(), mesh_axis="dp", alone=True),
        lambda: FabricAdapter(a_trainer()),
        lambda: RawDDPAdapter(3),  # type: ignore[arg-type]
        lambda: RawDDPAdapter(rank=1),
        lambda: RawDDPAdapter(rank=2, size=2),
        lambda: RawDDPAdapter(timeout=0),
    ],
)
def test_wrong_arguments_are_refused_at_once(make: Callable[[], Adapter]) -> None:
    with pytest.raises(ArgumentError):
        make()


def test_alone_exchanges_with_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert LightningAdapter(a_module(), alone=True).context().alone
    assert FabricAdapter(a_fabric(), alone=True).context().alone
    with world(1, 2):
        assert RawDDPAdapter(alone=True).context().group is None


@pytest.mark.ranks(4)
def test_an_axis_of_a_device_mesh_gives_its_group(rank: int) -> None:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    trainer = a_trainer(rank, 4)
    trainer.strategy.device_mesh = mesh
    for axis, expected in (("dp", rank // 2), ("tp", rank % 2)):
        context = LightningAdapter(trainer, mesh_axis=axis).context()
        assert (context.rank, context.size, context.group) == (expected, 2, mesh.get_group(axis))
    for wrong in (None, "pp"):
        with pytest.raises(ContextError, match=r"expected one of \['dp', 'tp'\]"):
            LightningAdapter(trainer, mesh_axis=wrong).context()


def refusal(_: object = None) -> str:
    with pytest.raises(ContextError) as caught:
        RawDDPAdapter().context()
    return str(caught.value)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_dataloader_workers_and_forked_children_are_refused() -> None:
    rows = TensorDataset(torch.zeros(1))
    (text,) = DataLoader(rows, num_workers=1, collate_fn=refusal, multiprocessing_context="fork")
    assert "in a DataLoader worker" in text
    with world(0, 2):
        child = os.fork()
        if child == 0:
            os._exit("forked process" in refusal())
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_an_exchange_that_was_used_alone_is_refused_in_a_dataloader_worker() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    assert exchange.size == 1

    def collate(_: object) -> bool:
        with pytest.raises(ContextError, match="in a DataLoader worker"):
            exchange.shift(torch.ones(1))
        return True

    rows = TensorDataset(torch.zeros(1))
    loader = DataLoader(rows, num_workers=1, collate_fn=collate, multiprocessing_context="fork")
    assert list(loader) == [True]


def test_an_exchange_that_was_used_alone_finds_a_group_that_is_made_later() -> None:
    exchange, alone = (Exchange(Ring, RawDDPAdapter(alone=alone)) for alone in (False, True))
    assert exchange.size == alone.size == 1
    with world(1, 3):
        assert (exchange.size, alone.size) == (3, 1)


# ---- copies --------------------------------------------------------------------------------------


class Holder(LightningModule):
    """Holds a group that only its own method knows."""

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self.adapter = LightningAdapter(self, **options)

    def whole(self) -> Any:
        return dist.group.WORLD


def test_the_copy_of_a_module_gets_an_adapter_that_refers_to_the_copy() -> None:
    with world(1, 2):
        module = Holder(group=dist.group.WORLD)
        for copied in (copy.deepcopy(module), pickle.loads(pickle.dumps(module))):
            assert copied.adapter._module is copied
            assert copied.adapter.context().size == 2
        late = Holder()
        late.adapter = LightningAdapter(late, group=late.whole)
        assert pickle.loads(pickle.dumps(late)).adapter.context().size == 2
        part = pickle.dumps(Holder(group=dist.new_group([1])))
        with pytest.raises(ContextError, match="give the adapter a function"):
            pickle.loads(part).adapter.context()


def test_a_pickled_adapter_leaves_its_runtime_behind_and_is_never_local_in_silence(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    adapters = LightningAdapter(a_trainer()), FabricAdapter(a_fabric()), RawDDPAdapter()
    data = [pickle.dumps(adapter) for adapter in adapters]
    monkeypatch.setattr(os, "getpid", lambda: -1)  # another process
    for adapter in map(pickle.loads, data):
        with pytest.raises(ContextError, match=r"expected .*default process group"):
            adapter.context()
        with world(1, 2):
            assert adapter.context().size == 2


# ---- Lightning: what nobody has to do ------------------------------------------------------------


class _PoolEnvironment:
    """Ranks of the group that exists already: so Trainer and Fabric run without a launcher."""

    creates_processes_externally = True
    main_address, main_port = "127.0.0.1", 0  # nobody connects to it
    detect = staticmethod(lambda: True)
    world_size = staticmethod(dist.get_world_size)
    global_rank = local_rank = staticmethod(dist.get_rank)
    node_rank = staticmethod(lambda: 0)
    set_world_size = set_global_rank = staticmethod(lambda number: None)


def on_ranks(kind: str, namespace: str = "lightning.pytorch", **options: Any) -> Any:
    """Return a quiet Trainer or Fabric for the ranks of a test."""
    path = f"{FABRICS[namespace]}.plugins.environments.cluster_environment"
    base: Any = importlib.import_module(path).ClusterEnvironment
    size = dist.get_world_size()
    plugin = type("PoolEnvironment", (_PoolEnvironment, base), {})()
    options = {"devices": size, "strategy": "ddp", "plugins": [plugin], **options}
    options["accelerator"] = "cpu"
    if kind == "Fabric":
        return importlib.import_module(FABRICS[namespace]).Fabric(**options)
    quiet = ("enable_checkpointing", "enable_progress_bar", "enable_model_summary", "logger")
    defaults = {"max_epochs": 2, "num_sanity_val_steps": 0, "use_distributed_sampler": False}
    trainer = importlib.import_module(namespace).Trainer
    return trainer(**{**defaults, **dict.fromkeys(quiet, False), **options})


def batches() -> DataLoader[tuple[Tensor, ...]]:
    return DataLoader(TensorDataset(torch.arange(32.0).reshape(8, 4) / 32), batch_size=2)


class Nets(nn.Module):
    """Two layers; what the second makes is of use to the neighbor only."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.first, self.second = nn.Linear(4, 2), nn.Linear(4, 2)

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        return self.first(x), self.second(x)


def loss_of(mine: Tensor, rank: int, from_left: Tensor) -> Tensor:
    """Return a loss for which rank 0 uses nothing that arrives."""
    loss = mine.square().mean()
    return (loss + (mine * from_left).mean() if rank else loss).exp()


def a_net(namespace: str = "lightning.pytorch", *, manual: bool = False, **hooks: Any) -> Any:
    """Return a LightningModule that exchanges, and never calls join."""
    base: Any = importlib.import_module(namespace).LightningModule

    class Net(base):  # type: ignore[misc] # of whichever namespace
        def __init__(self) -> None:
            super().__init__()
            self.nets = Nets()
            self.exchange = Exchange(Ring, LightningAdapter(self), timeout=20)
            self.automatic_optimization = not manual

        def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:  # noqa: ARG002
            mine, theirs = self.nets(batch[0])
            loss = loss_of(mine, self.exchange.rank, self.exchange.shift(theirs))
            if manual:
                optimizer = self.optimizers()
                optimizer.zero_grad()
                self.manual_backward(loss)
                optimizer.step()
            return loss

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), 0.1)

    return type("Net", (Net,), hooks)()


def trained_in_one_process(size: int, accumulated: int) -> nn.Module:
    nets = Nets()
    optimizer = torch.optim.SGD(nets.parameters(), 0.1)
    for number, (x,) in enumerate([*batches()] * 2):
        mine, theirs = nets(x)
        loss = torch.stack([loss_of(mine, rank, theirs) for rank in range(size)]).mean()
        (loss / accumulated).backward()
        if (number + 1) % accumulated == 0:
            optimizer.step()
            optimizer.zero_grad()
    return nets


WAYS: dict[str, dict[str, Any]] = {
    "ddp": {},
    "find_unused_parameters": {"strategy": "ddp_find_unused_parameters_true"},
    "accumulation": {"accumulate_grad_batches": 2},
    "bf16": {"precision": "bf16-mixed"},
    "manual": {},
    "manual, find_unused_parameters": {"strategy": "ddp_find_unused_parameters_true"},
}


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("way", WAYS)
def test_the_loss_is_joined_without_being_asked(way: str, world_size: int) -> None:
    net = a_net(manual="manual" in way)
    trainer = on_ranks("Trainer", **WAYS[way])
    trainer.fit(net, batches())
    expected = trained_in_one_process(world_size, trainer.accumulate_grad_batches)
    tolerance = 0.02 if way == "bf16" else 1e-6
    for mine, theirs in zip(net.nets.parameters(), expected.parameters(), strict=True):
        torch.testing.assert_close(mine, theirs, atol=tolerance, rtol=0)


@pytest.mark.ranks(2)
def test_an_exception_on_one_rank_reaches_the_others(rank: int) -> None:
    def on_train_batch_end(self: Any, *_: object) -> None:
        if (rank, self.global_step) == (1, 3):
            raise ValueError("bad batch")

    net = a_net(on_train_batch_end=on_train_batch_end)
    expected = ValueError if rank == 1 else PeerLost
    with pytest.raises(expected, match="bad batch"):
        on_ranks("Trainer").fit(net, batches())


@pytest.mark.ranks(2)
@pytest.mark.parametrize("namespace", FABRICS)
def test_loggers_get_what_was_added_in_each_stage_and_after_a_tuner(
    namespace: str, rank: int, tmp_path: Path
) -> None:
    """The Tuner replaces the Trainer's callbacks while it looks for a learning rate."""
    net = a_net(namespace, lr=0.1)
    for version in range(2):
        csv_logger = importlib.import_module(f"{namespace}.loggers").CSVLogger
        logger = csv_logger(tmp_path / str(rank), name="", version=version)
        trainer = on_ranks("Trainer", namespace, logger=logger, log_every_n_steps=2)
        if version == 0:
            tuner = importlib.import_module(f"{namespace}.tuner").Tuner(trainer)
            tuner.lr_find(net, batches(), num_training=3, update_attr=False)
        trainer.fit(net, batches())
        if rank == 0:
            with (tmp_path / f"0/version_{version}/metrics.csv").open() as file:
                rows = [(row["step"], row["exchange/exchanges"]) for row in csv.DictReader(file)]
            assert rows == [(str(step), "4") for step in (1, 3, 5, 7)]  # forward and backward


@pytest.mark.ranks(1, 2)
def test_nothing_of_it_is_saved_or_copied(rank: int, world_size: int, tmp_path: Path) -> None:
    copies: list[Any] = []

    def on_train_batch_end(self: Any, *_: object) -> None:
        copies[:] = [copy.deepcopy(self), cloudpickle.dumps(self)]
        pickle.dumps(self.trainer.callbacks)

    net = a_net(on_train_batch_end=on_train_batch_end)
    trainer = on_ranks("Trainer")
    trainer.fit(net, batches())
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    assert torch.load(tmp_path / "last.ckpt", weights_only=True)["callbacks"] == {}
    assert trainer.callbacks == []
    assert b"_Callback" not in copies[1]
    for module in (net, copies[0], pickle.loads(copies[1])):
        assert set(module.state_dict()) == {f"nets.{name}" for name in Nets().state_dict()}
        arrived = module.exchange.shift(torch.tensor([rank]))  # a copy exchanges by itself
        assert arrived.item() == (rank - 1) % world_size


@pytest.mark.ranks(2)
def test_ranks_in_different_batches_are_told_so(rank: int) -> None:
    trainer = a_trainer(rank, 2)
    exchange = Exchange(Ring, LightningAdapter(trainer), timeout=10)
    trainer.fit_loop.batch_idx = rank
    with pytest.raises(ExchangeMismatch, match="step"):
        exchange.shift(torch.zeros(1))


# ---- the same program everywhere -----------------------------------------------------------------


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("namespace", FABRICS)
def test_a_fabric_and_a_script_train_like_one_process(namespace: str, world_size: int) -> None:
    def train(adapter: Adapter, nets: Any, backward: Callable[[Tensor], None]) -> None:
        exchange = Exchange(Ring, adapter, timeout=20)
        optimizer = torch.optim.SGD(nets.parameters(), 0.1)
        for (x,) in [*batches()] * 2:
            mine, theirs = nets(x)
            loss = loss_of(mine, exchange.rank, exchange.shift(theirs))
            backward(exchange.join(loss))
            optimizer.step()
            optimizer.zero_grad()
        expected = trained_in_one_process(world_size, 1)
        for one, other in zip(nets.parameters(), expected.parameters(), strict=True):
            torch.testing.assert_close(one, other)

    fabric = on_ranks("Fabric", namespace)
    fabric.launch()
    train(FabricAdapter(fabric), fabric.setup_module(Nets()), fabric.backward)
    train(RawDDPAdapter(), DistributedDataParallel(Nets()), lambda loss: loss.backward())


# ---- RawDDPAdapter as a context manager ----------------------------------------------------------


@pytest.fixture
def agent() -> Iterator[int]:
    """The port of a store that outlives the ranks, as torchrun's agent has one."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    yield store.port
    del store


def launched(monkeypatch: pytest.MonkeyPatch, rank: int, size: int, **more: object) -> None:
    """Set what torchrun would."""
    for name, value in {"RANK": rank, "WORLD_SIZE": size, **more}.items():
        monkeypatch.setenv(name, str(value))


def shift_once(adapter: Adapter) -> int:
    exchange = Exchange(Ring, adapter, timeout=20)
    return int(exchange.shift(torch.tensor([exchange.rank])).item())


@pytest.mark.ranks(1, 2, 3, backend=None)
def test_a_script_joins_the_job_of_its_launcher_and_leaves_it_again_and_again(
    rank: int, world_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    launched(monkeypatch, rank, world_size, LOCAL_RANK=rank, LOCAL_WORLD_SIZE=world_size)
    models = []  # they outlive their groups
    for _ in range(3):
        with RawDDPAdapter(device="cpu", timeout=20) as adapter, RawDDPAdapter() as inner:
            models.append(DistributedDataParallel(nn.Linear(1, 1)))
            assert shift_once(adapter) == shift_once(inner) == (rank - 1) % world_size
        assert not dist.is_initialized()


@pytest.mark.ranks(2)
def test_nothing_is_local_in_silence_once_the_group_is_gone(rank: int) -> None:
    adapter = RawDDPAdapter()
    exchange = Exchange(Ring, adapter)
    assert exchange.shift(torch.tensor(rank)) == 1 - rank
    dist.destroy_process_group()
    assert len(exchange.flight_record().entries) == 2  # the meeting, and the shift
    for gone in (exchange, Exchange(Ring, adapter)):
        with pytest.raises(ContextError, match="2 ranks"):
            gone.shift(torch.tensor(rank))


@pytest.mark.ranks(2, backend=None)
def test_a_start_that_failed_on_one_rank_does_no_harm_to_the_next(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    launched(monkeypatch, rank, 2, LOCAL_RANK=rank, LOCAL_WORLD_SIZE=2)
    if rank == 1:
        with pytest.raises(ValueError, match="device_id"):
            dist.init_process_group(
                "gloo", store=HashStore(), rank=0, world_size=1, device_id=torch.device("cpu")
            )
    with RawDDPAdapter(device="cpu", timeout=20) as adapter:
        assert shift_once(adapter) == 1 - rank


def test_a_backend_that_torch_lacks_is_refused_before_anybody_waits() -> None:
    with pytest.raises(ContextError, match="no backend 'none'"):
        RawDDPAdapter(rank=0, size=2, backend="none", device="cpu").__enter__()


@pytest.mark.ranks(2, backend=None)
def test_an_attempt_of_torchrun_does_not_read_what_the_one_before_has_left(
    rank: int, agent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """pytorch/pytorch#135712, #167288: the store keeps gloo's addresses of attempt 0."""
    address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": agent}
    launched(monkeypatch, rank, 2, **address, TORCHELASTIC_USE_AGENT_STORE=True)
    for late in (0, 1):
        time.sleep(0.5 * (rank == late))
        child = os.fork()
        if child == 0:
            with RawDDPAdapter(device="cpu", timeout=20) as adapter:
                os._exit(shift_once(adapter))  # in the middle of its block
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1 - rank


@pytest.mark.ranks(3, backend=None)
def test_a_rank_that_does_not_come_is_named(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    launched(monkeypatch, rank, 3, LOCAL_RANK=rank, LOCAL_WORLD_SIZE=3)
    if rank != 1:
        with pytest.raises(ContextError, match="rank 1 did not come"), RawDDPAdapter(timeout=2):
            pytest.fail("joined")


@pytest.mark.ranks(2, backend=None)
@pytest.mark.parametrize("ends", ["with an error", "too early"])
def test_who_leaves_its_block_is_known_to_who_goes_on(ends: str, rank: int) -> None:
    def program() -> None:
        with RawDDPAdapter(rank=rank, size=2, device="cpu", timeout=20) as adapter:
            shift_once(adapter)
            if rank == 0:
                shift_once(adapter)
            if ends == "with an error":
                raise ValueError("no labels")

    if rank == 0 or ends == "too early":
        with pytest.raises(PeerLost, match="no labels" if ends == "with an error" else "end of"):
            program()
    else:
        with pytest.raises(ValueError, match="no labels"):
            program()
