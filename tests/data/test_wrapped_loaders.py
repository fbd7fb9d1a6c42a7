"""No framework or wrapper silently changes the samples that ``global_batch_sampler`` chose."""

import itertools
import multiprocessing
import queue
import threading

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, global_batch_sampler
from collectives.errors import ArgumentError, CheckpointError
from tests.support.lightning_runners import make_runtime
from tests.support.resume_job import SaveEverywhere, make_trainer

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

DATA = torch.arange(16)


def make_sampler(exchange):
    return global_batch_sampler(DATA, exchange, batch_size=4, replicate=())


def expected_batches(num_epochs):
    sampler = make_sampler(Exchange(Ring, RawDDPAdapter(alone=True)))
    batches = []
    for epoch in range(num_epochs):
        sampler.set_epoch(epoch)
        batches += sampler
    return batches


def as_batch_sampler(exchange):
    return DataLoader(DATA, batch_sampler=make_sampler(exchange))


def as_sampler(exchange):
    return DataLoader(DATA, sampler=make_sampler(exchange), batch_size=None)


class Recorder(LightningModule):
    def __init__(self, make_loader, make_exchange=None):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(()))
        self.ring = make_exchange() if make_exchange else Exchange(Ring, LightningAdapter(self))
        self.make_loader = make_loader
        self.batches = []

    def train_dataloader(self):
        return self.make_loader(self.ring)

    def training_step(self, batch):
        self.batches.append(self.ring.all_gather(batch).tolist())
        return self.weight.square()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def stop_after(steps, module, path):
    trainer = make_trainer(max_steps=steps)
    trainer.fit(module)
    trainer.save_checkpoint(path)


def resume(module, path):
    make_trainer(max_epochs=2).fit(module, ckpt_path=path)
    return module.batches


# ---- wrappers ------------------------------------------------------------------------------------


class Lazy:
    def __init__(self, exchange):
        self.loader = as_batch_sampler(exchange)

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        yield from self.loader


class Threaded(Lazy):
    def __iter__(self):
        ready = queue.SimpleQueue()
        threading.Thread(target=lambda: list(map(ready.put, [*self.loader, None]))).start()
        return iter(ready.get, None)


class Unsized:
    __init__ = Lazy.__init__
    __iter__ = Lazy.__iter__


@pytest.mark.sample("6-Lazy")
@pytest.mark.parametrize("wrapper", [Lazy, Threaded, Unsized])
@pytest.mark.parametrize("steps", [2, 6])
def test_wrapper_that_hides_the_sampler(wrapper, steps, tmp_path):
    def follow_hint(exchange):
        wrapped = wrapper(exchange)
        wrapped.batch_sampler = wrapped.loader.batch_sampler
        return wrapped

    path = tmp_path / "stop.ckpt"
    stop_after(steps, Recorder(wrapper), path)
    module = Recorder(wrapper)
    with pytest.raises(CheckpointError, match=r"hides the sampler.*add self.batch_sampler ="):
        resume(module, path)
    assert module.batches == []
    assert resume(Recorder(follow_hint), path) == expected_batches(2)[steps:]


class Eager(Lazy):
    """Fetches its first batch before the Trainer has seen it."""

    def __init__(self, exchange):
        super().__init__(exchange)
        self.batches = iter(self.loader)
        self.first = [next(self.batches)]

    def __iter__(self):
        first, self.first = self.first, []
        yield from itertools.chain(first, self.batches) if first else self.loader


class EagerAndVisible(Eager):
    batch_sampler = property(lambda self: self.loader.batch_sampler)


@pytest.mark.parametrize("wrapper", [Eager, EagerAndVisible])
def test_wrapper_that_starts_too_early(wrapper, tmp_path):
    stop_after(6, Recorder(wrapper), tmp_path / "stop.ckpt")
    with pytest.raises(CheckpointError, match=r"only call iter\(loader\) in its __iter__"):
        resume(Recorder(wrapper), tmp_path / "stop.ckpt")
    assert resume(Recorder(as_batch_sampler), tmp_path / "stop.ckpt") == expected_batches(2)[6:]


def test_wrapper_resumes_between_epochs(tmp_path):
    stop_after(4, Recorder(Lazy), tmp_path / "stop.ckpt")
    assert resume(Recorder(Lazy), tmp_path / "stop.ckpt") == expected_batches(2)[4:]


class Stateful(Lazy):
    def __init__(self, exchange):
        self.loader = StatefulDataLoader(DATA, batch_sampler=make_sampler(exchange))
        self.state_dict = self.loader.state_dict
        self.load_state_dict = self.loader.load_state_dict


def test_wrapper_that_saves_its_position(tmp_path):
    make_trainer(max_epochs=2, callbacks=SaveEverywhere(tmp_path)).fit(Recorder(Stateful))
    path = tmp_path / "train_batch_end-1.ckpt"
    assert resume(Recorder(Stateful), path) == expected_batches(2)[6:]


class TwoLoaders(Recorder):
    def training_step(self, batches):
        assert batches[0].equal(batches[1])
        return super().training_step(batches[0])


def test_wrapper_that_saves_its_position_next_to_another_loader(tmp_path):
    def make_loaders(exchange):
        return [as_batch_sampler(exchange), Stateful(exchange)]

    make_trainer(max_epochs=2, callbacks=SaveEverywhere(tmp_path)).fit(TwoLoaders(make_loaders))
    path = tmp_path / "train_batch_end-1.ckpt"
    assert resume(TwoLoaders(make_loaders), path) == expected_batches(2)[6:]


class WithFeatureBank(Recorder):
    """Only uses our sampler for a separate pass."""

    def on_train_start(self):
        assert len(list(as_batch_sampler(self.ring))) == 4


class Other(Lazy):
    def __init__(self, _exchange):
        self.loader = DataLoader(DATA, 4)


def test_wrapper_that_doesnt_use_the_sampler(tmp_path):
    path = tmp_path / "train_batch_end-1.ckpt"
    make_trainer(max_epochs=2, callbacks=SaveEverywhere(tmp_path)).fit(WithFeatureBank(Other))
    assert len(resume(WithFeatureBank(lambda _: DataLoader(DATA, 4)), path)) == 2
    with pytest.raises(CheckpointError, match="check_samples = False"):
        resume(WithFeatureBank(Other), path)
    module = WithFeatureBank(Other)
    module.ring.check_samples = False
    assert len(resume(module, path)) == 2


# ---- batched indexing ----------------------------------------------------------------------------


@pytest.mark.ranks(2)
def test_batched_indexing_under_a_trainer(tmp_path):
    stopped = Recorder(as_sampler)
    trainer = make_runtime("Trainer", use_distributed_sampler=True, max_steps=6)
    trainer.fit(stopped)
    trainer.save_checkpoint(tmp_path / "stop.ckpt")
    resumed = Recorder(as_sampler)
    trainer = make_runtime("Trainer", use_distributed_sampler=True, max_epochs=3)
    trainer.fit(resumed, ckpt_path=tmp_path / "stop.ckpt")
    assert stopped.batches + resumed.batches == expected_batches(3)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("make_loader", [as_batch_sampler, as_sampler])
@pytest.mark.parametrize("has_adapter", [True, False], ids=["FabricAdapter", "RawDDPAdapter"])
def test_fabric(make_loader, has_adapter):
    fabric = make_runtime("Fabric")
    fabric.launch()
    ring = Exchange(Ring, FabricAdapter(fabric) if has_adapter else RawDDPAdapter(device="cpu"))
    loader = make_loader(ring)
    next(iter(loader))  # Looking at a batch first doesn't make this a Trainer.
    loader = fabric.setup_dataloaders(loader)
    batches = [ring.all_gather(batch).tolist() for _ in range(2) for batch in loader]
    assert batches == expected_batches(2)


# ---- a Trainer that the sampler has no adapter for -----------------------------------------------


def from_device_mesh():
    return Exchange.from_device_mesh(init_device_mesh("cpu", (2,)))


def with_epoch(exchange):
    loader = as_batch_sampler(exchange)
    loader.batch_sampler.set_epoch(0)
    return loader


@pytest.mark.ranks(2)
@pytest.mark.parametrize("make_loader", [as_batch_sampler, as_sampler, with_epoch])
def test_plain_adapter_under_a_trainer(make_loader):
    module = Recorder(make_loader, from_device_mesh)
    with pytest.raises(ArgumentError, match=r"Under a Trainer.*LightningAdapter\(self\)"):
        make_runtime("Trainer", use_distributed_sampler=True).fit(module)
    assert module.batches == []


class TensorParallel(Recorder):
    """Follows the hint for a Trainer with tensor parallelism."""

    def configure_model(self):
        pass

    def setup(self, stage):  # noqa: ARG002
        adapter = LightningAdapter(self, group=torch.distributed.group.WORLD)
        self.ring = Exchange(Mesh((2, 2), axes=("dp", "tp")), adapter)

    def train_dataloader(self):
        sampler = global_batch_sampler(DATA, self.ring, batch_size=4, replicate="tp")
        return DataLoader(DATA, batch_sampler=sampler)

    def training_step(self, batch):
        self.batches.append(self.ring.all_gather(batch, axis="dp").tolist())
        return self.weight.square()


@pytest.mark.slow
@pytest.mark.ranks(4, timeout=120)
def test_trainer_with_tensor_parallelism():
    module = TensorParallel(None, lambda: None)
    strategy = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=2)
    make_runtime("Trainer", strategy=strategy, use_distributed_sampler=True).fit(module)
    assert module.batches == expected_batches(2)


@pytest.mark.ranks(2)
def test_plain_adapter_may_evaluate_under_a_trainer():
    module = Recorder(lambda _: DataLoader(DATA, 4), from_device_mesh)
    module.validation_step = lambda batch, *_: module.batches.append(batch)
    sampler = global_batch_sampler(DATA, module.ring, batch_size=8, replicate=(), shuffle=False)
    validation = DataLoader(DATA, batch_sampler=sampler)
    module.val_dataloader = lambda: validation
    make_runtime("Trainer", use_distributed_sampler=True, check_val_every_n_epoch=2).fit(module)
    assert len(module.batches) == 2 * 2 + 2


@pytest.mark.ranks(2)
def test_fabric_may_save_before_its_first_loop(tmp_path):
    fabric = make_runtime("Fabric")
    fabric.launch()
    ring = Exchange(Ring, RawDDPAdapter(device="cpu"))
    loader = fabric.setup_dataloaders(StatefulDataLoader(DATA, batch_sampler=make_sampler(ring)))
    fabric.save(tmp_path / "start.ckpt", {"loader": loader})
    assert [ring.all_gather(batch).tolist() for batch in loader] == expected_batches(1)


def with_workers(exchange):
    multiprocessing.set_forkserver_preload(["tests.support.resume_job"])  # Saves their imports.
    return StatefulDataLoader(DATA, batch_sampler=make_sampler(exchange), num_workers=2)


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=200)
def test_plain_adapter_with_a_loader_that_saves_every_pass(tmp_path):
    def make_module():
        return Recorder(with_workers, lambda: Exchange(Ring, RawDDPAdapter(alone=True)))

    stop_after(2, make_module(), tmp_path / "stop.ckpt")
    with pytest.raises(ArgumentError, match="Under a Trainer"):
        resume(make_module(), tmp_path / "stop.ckpt")


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=200)
def test_saving_a_finished_run_again(tmp_path):
    path = tmp_path / "end.ckpt"
    for start in (None, path):
        trainer = make_trainer(max_epochs=1)
        trainer.fit(Recorder(with_workers), ckpt_path=start)
        trainer.save_checkpoint(path)
    assert resume(Recorder(with_workers), path) == expected_batches(2)[4:]


# ---- Accelerate ----------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.ranks(1, 2, timeout=120)
def test_accelerate(world_size, monkeypatch, rank):
    variables = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": world_size}
    for name, value in {**variables, "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setenv(name, str(value))
    accelerate = pytest.importorskip("accelerate")
    ring = Exchange(Ring, RawDDPAdapter(device="cpu"))
    for options in ({}, {"dispatch_batches": True}, {"split_batches": True}):
        config = accelerate.DataLoaderConfiguration(**options)
        accelerator = accelerate.Accelerator(cpu=True, dataloader_config=config)
        assert accelerator.num_processes == world_size
        if world_size == 1:
            loader = accelerator.prepare(as_batch_sampler(ring))
            assert [batch.tolist() for batch in loader] == expected_batches(1)
        else:
            with pytest.raises(ArgumentError, match="would shard these batches a second time"):
                accelerator.prepare(as_batch_sampler(ring))

    loader = accelerate.skip_first_batches(as_batch_sampler(ring), 1)
    assert [ring.all_gather(batch).tolist() for batch in loader] == expected_batches(1)[1:]
