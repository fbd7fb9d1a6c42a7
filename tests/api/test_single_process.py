"""Tests that a model runs, exports and is freed like any other if there is no process group."""

from __future__ import annotations

import copy
import gc
import io
import pickle
import sys
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch.trainer.states import TrainerStatus
from torch import Tensor, nn
from torch.utils.data import DataLoader

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Adapter,
    Exchange,
    Graph,
    Mesh,
    Ring,
    Schedule,
    distributed_sampler,
    rank_local,
)
from collectives.errors import ArgumentError, ContextError
from collectives.nn import ClipLoss, SigLipLoss, ring_attention
from collectives.testing import simulate
from tests.support.fake_world import fake_world
from tests.support.lightning_runners import make_runtime
from tests.support.operations import OPERATIONS, example, reference, weights, zeros_if_none

QUIET: dict[str, Any] = {
    "accelerator": "cpu",
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
}
pytestmark = [
    pytest.mark.filterwarnings("ignore:.*(many workers|GPU available):UserWarning"),
    pytest.mark.filterwarnings("ignore:.*torch.jit"),
]
# These exporters warn about themselves, and about every comparison of two sizes.
legacy_exporter = pytest.mark.filterwarnings(
    "ignore::torch.jit.TracerWarning", "ignore::DeprecationWarning", "ignore::FutureWarning"
)
HAS_TORCHSCRIPT = hasattr(torch.jit, "trace")  # torch 2.16 has removed it.
needs_torchscript = pytest.mark.skipif(not HAS_TORCHSCRIPT, reason="torch has no TorchScript")


class Apply(nn.Module):
    """A model that passes its Exchange and its inputs to a function."""

    def __init__(self, function: Callable[..., Tensor], topology: Any = Ring) -> None:
        super().__init__()
        self.function = function
        self.exchange = Exchange(topology, RawDDPAdapter(device="cpu"))

    def forward(self, x: Tensor) -> Tensor:
        return self.function(self.exchange, x)


class Mixer(nn.Module):
    def __init__(self, exchange: Exchange) -> None:
        super().__init__()
        self.exchange = exchange
        self.linear = nn.Linear(3, 3)

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.linear(x)
        return y + self.exchange.shift(y) + self.exchange.all_gather(y).mean(0)

    def expected(self, x: Tensor) -> Tensor:
        y: Tensor = self.linear(x)
        return 2 * y + y.mean(0)


class Model(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.exchange = Exchange(Ring, LightningAdapter(self))
        self.mixer = Mixer(self.exchange)
        self.ballast = nn.Parameter(torch.zeros(100_000), requires_grad=False)
        self.sizes: list[int] = []

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.mixer(x)
        return y

    def training_step(self, batch: Tensor) -> Tensor:
        self.sizes.append(len(self.exchange.all_gather(torch.ones(1))))
        loss: Tensor = self(batch).square().mean()
        return loss

    def test_step(self, batch: Tensor) -> None:
        self.training_step(batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.mixer.parameters(), lr=0.1)


X = torch.arange(12.0).view(4, 3)


def batches() -> DataLoader[Any]:
    return DataLoader(list(X), batch_size=4)  # type: ignore[arg-type]


# ---- operations ----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", OPERATIONS)
def test_operation_matches_a_single_rank_job(name: str) -> None:
    _, (expected,), (gradient,) = reference(OPERATIONS[name], size=1)
    x = example(0, 1).requires_grad_()
    y = Apply(OPERATIONS[name].call)(x)
    if expected.requires_grad:
        (weights(y) * y).sum().backward()
    actual = (y, zeros_if_none(x.grad, x))
    torch.testing.assert_close(actual, (expected, gradient), rtol=0, atol=1e-12)
    assert y.data_ptr() != x.data_ptr()


@pytest.mark.sample(12)
@pytest.mark.parametrize("grad", [True, False])
@pytest.mark.parametrize("name", OPERATIONS)
def test_export_has_only_operators_of_torch_and_any_length(name: str, grad: bool) -> None:
    rows = torch.export.Dim("rows", min=6)
    with torch.set_grad_enabled(grad):
        program = torch.export.export(
            Apply(OPERATIONS[name].call), (example(0, 2),), dynamic_shapes=[{0: rows}]
        )
    assert "collectives" not in program.graph_module.code
    x = example(1, 3)
    torch.testing.assert_close(program.module()(x), OPERATIONS[name].reference([x], 0))


@legacy_exporter
@needs_torchscript
@pytest.mark.parametrize("name", OPERATIONS)
def test_trace_applies_to_other_values_and_lengths(name: str) -> None:
    model = Apply(lambda e, x: OPERATIONS[name].call(e, weight * x))
    weight = nn.Parameter(torch.ones(()))  # The check of a trace repeats it under no_grad.
    model.weight = weight
    traced = torch.jit.trace(model, example(0, 2))
    torch.jit.save(traced, io.BytesIO())  # Saving fails if the trace calls into Python.
    x = example(1, 3)
    torch.testing.assert_close(traced(x), OPERATIONS[name].reference([x], 0))


@pytest.mark.slow
@legacy_exporter
@pytest.mark.skipif(sys.version_info >= (3, 15), reason="onnxruntime has no wheels for Python 3.15")
@pytest.mark.parametrize("dynamo", [True, False])
def test_onnx_export(dynamo: bool, tmp_path: Path) -> None:
    import onnxruntime  # Only this test pays for the import.

    open_ring = Exchange(partial(Ring, periodic=False), RawDDPAdapter(device="cpu"))

    def run_all(exchange: Exchange, x: Tensor) -> Tensor:
        results = [operation.call(exchange, x) for operation in OPERATIONS.values()]
        results.append(open_ring.halo_exchange(x, {0: "ring"}, 2, "reflect"))
        results.append(open_ring.halo_reduce(x, {0: "ring"}, 2, "replicate"))
        return torch.cat([y.flatten() for y in results])

    model = Apply(run_all)
    x = example(1, 2).float()
    file = str(tmp_path / "model.onnx")
    traced = example(0, 2).float()
    torch.onnx.export(model.eval(), (traced,), file, input_names=["x"], dynamo=dynamo)
    (y,) = onnxruntime.InferenceSession(file).run(None, {"x": x.numpy()})
    torch.testing.assert_close(torch.from_numpy(y), model(x))


@pytest.mark.parametrize(
    "options",
    [
        {"is_causal": True},
        {"window_size": 2, "scale": 0.3},
        {"is_causal": True, "zigzag": True, "document_ids": torch.tensor([[0, 0, 1, 1, 1, -1]])},
    ],
)
def test_exported_attention_keeps_its_mask(options: dict[str, Any]) -> None:
    model = Apply(lambda e, x: ring_attention(x, x[:, :2].cos(), x[:, 2:].sin(), e, **options))
    x = torch.randn(1, 4, 6, 8, dtype=torch.float64)
    program = torch.export.export(model, (torch.zeros_like(x),))
    torch.testing.assert_close(program.module()(x), model(x))


@pytest.mark.slow
@pytest.mark.parametrize("loss", [ClipLoss, SigLipLoss])
def test_loss_can_be_exported(loss: Callable[[Exchange], nn.Module]) -> None:
    model = Apply(lambda e, x: loss(e)(x, x.sin(), 2.0))
    program = torch.export.export(model, (torch.zeros_like(X),))
    torch.testing.assert_close(program.module()(X), model(X))
    x = X.clone().requires_grad_()
    trainable = torch.export.export(model, (x,)).module()
    torch.testing.assert_close(*(torch.autograd.grad(f(x), x) for f in (trainable, model)))


@pytest.mark.ranks(2)
def test_export_between_ranks_is_rejected_until_the_group_is_gone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RANK", str(dist.get_rank()))
    monkeypatch.setenv("WORLD_SIZE", "2")
    model = Mixer(Exchange(Ring, RawDDPAdapter()))
    with torch.no_grad():
        model(X)
    with pytest.raises(ArgumentError, match="destroy_process_group"):
        torch.export.export(model, (X,))
    if HAS_TORCHSCRIPT:
        with pytest.raises(ArgumentError, match="destroy_process_group"):
            torch.jit.trace(Apply(lambda e, x: e.shift(x)), X)
    dist.barrier()
    dist.destroy_process_group()
    torch.testing.assert_close(torch.export.export(model, (X,)).module()(X), model.expected(X))
    new = Model()
    torch.testing.assert_close(new(X), new.mixer.expected(X))


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_strict_export_between_ranks_is_rejected() -> None:
    model = Mixer(Exchange(Ring, RawDDPAdapter()))
    with torch.no_grad():
        model(X)
    with pytest.raises(RuntimeError, match="destroy_process_group"):  # Dynamo wraps the error.
        torch.export.export(model, (X,), strict=True)


@pytest.mark.parametrize(
    ("topology", "expected"),
    [
        (Ring(4, periodic=False), Ring(1, periodic=False)),
        (
            Mesh((2, 3), axes=("a", "b"), periodic=(True, False)),
            Mesh((1, 1), axes=("a", "b"), periodic=(True, False)),
        ),
        (Graph(2, [(0, 1)]), Graph(1, [])),
        (Schedule.one_peer_exponential(4), Schedule.cycle([Graph(1, [])])),
    ],
)
def test_topology_of_a_larger_job_shrinks_to_one_rank(topology: Any, expected: Any) -> None:
    exchange = Exchange(topology, RawDDPAdapter())
    assert exchange.topology == expected


@pytest.mark.sample("reduce_scatter")
@pytest.mark.parametrize(
    "name", ["all_gather", "gather", "scatter", "reduce_scatter", "all_to_all"]
)
def test_export_keeps_given_sizes_dynamic(name: str) -> None:
    def call(exchange: Exchange, x: Tensor) -> Any:
        sizes = exchange.all_gather(x.size(0))
        options: dict[str, Any] = {
            "gather": {"dst": 0},
            "scatter": {"src": 0},
            "all_to_all": {"cat_sizes": sizes},
        }
        return getattr(exchange, name)(x, sizes=sizes, **options.get(name, {}))

    program = torch.export.export(Apply(call), (X,), dynamic_shapes=[{0: torch.export.Dim("rows")}])
    x = torch.randn(7, 3)
    assert torch.equal(program.module()(x), x)


@pytest.mark.sample("2")
@pytest.mark.parametrize("rows", [2, 3, 9])
def test_export_keeps_a_short_halo_and_a_count_dynamic(rows: int) -> None:
    def smooth(exchange: Exchange, x: Tensor) -> Tensor:
        return exchange.halo_exchange(x, {0: "ring"}, 1, "reflect") / exchange.all_reduce(x.size(0))

    model = Apply(smooth, partial(Ring, periodic=False))
    program = torch.export.export(model, (X,), dynamic_shapes=[{0: torch.export.Dim("rows")}])
    x = torch.randn(rows, 3)
    expected = nn.functional.pad(x.T, (1, 1), "reflect").T / rows
    torch.testing.assert_close(program.module()(x), expected)


def test_result_without_a_sender_is_filled() -> None:
    model = Apply(lambda e, x: e.shift({"x": x}, fill=7)["x"], partial(Ring, periodic=False))
    assert torch.export.export(model, (X,)).module()(X).tolist() == [[7.0] * 3] * 4
    with pytest.raises(ArgumentError, match="cannot be represented"):
        model.exchange.shift(X.long(), fill=0.5)


def test_model_runs_on_any_device_and_in_several_threads() -> None:
    model = Model()
    with ThreadPoolExecutor(4) as pool:
        for y in pool.map(model, [X] * 40):
            torch.testing.assert_close(y, model.mixer.expected(X))
        names = [{"name": str(i)} for i in range(400)]
        assert list(pool.map(model.exchange.shift, names)) == names
    assert model.to("meta")(X.to("meta")).shape == X.shape


# ---- after training ------------------------------------------------------------------------------


def test_checkpoint_loads_and_runs(tmp_path: Path) -> None:
    model = Model()
    trainer = pl.Trainer(max_epochs=1, **QUIET)
    trainer.fit(model, batches())
    trainer.save_checkpoint(tmp_path / "model.ckpt")
    loaded = Model.load_from_checkpoint(tmp_path / "model.ckpt")
    torch.testing.assert_close(loaded(X), model.mixer.expected(X))
    program = torch.export.export(loaded, (X,))
    torch.testing.assert_close(program.module()(X), model.mixer.expected(X))


# This needs a fresh process. If an earlier test has started autograd's threads, a forked child
# can't run backward.
@pytest.mark.ranks(1, backend=None, timeout=100)
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_model_runs_in_the_main_process_before_and_after_its_ranks(tmp_path: Path) -> None:
    model = Model()
    before = model(X)
    strategy = "ddp_fork"
    trainer = pl.Trainer(
        devices=2, strategy=strategy, max_epochs=1, default_root_dir=tmp_path, **QUIET
    )
    trainer.fit(model, batches())
    torch.testing.assert_close(model(X), model.mixer.expected(X))
    assert not torch.equal(model(X), before)


def test_fabric_that_has_not_launched_its_ranks_is_one_rank() -> None:
    fabric = Fabric(accelerator="cpu", devices=2, strategy="ddp_spawn")
    model = Mixer(Exchange(Ring, FabricAdapter(fabric)))
    torch.testing.assert_close(model(X), model.expected(X))


@pytest.mark.ranks(2, timeout=60)
def test_one_rank_can_test_on_a_single_device_between_fits(rank: int) -> None:
    model = Model()
    make_runtime("Trainer", max_epochs=1, **QUIET).fit(model, batches())
    if rank == 0:
        pl.Trainer(devices=1, **QUIET).test(model, batches(), verbose=False)
    make_runtime("Trainer", max_epochs=1, **QUIET).fit(model, batches())
    assert model.sizes == [[2, 1, 2], [2, 2]][rank]


@pytest.mark.ranks(2, timeout=60)
def test_nested_module_is_one_rank_only_during_a_test_on_a_single_device() -> None:
    class Outer(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.inner = Model()

        def test_step(self, batch: Tensor) -> None:
            self.inner.test_step(batch)

        def training_step(self, batch: Tensor) -> Tensor:
            return self.inner.training_step(batch)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return self.inner.configure_optimizers()

    model = Outer()
    pl.Trainer(devices=1, **QUIET).test(model, batches(), verbose=False)
    with pytest.raises(ContextError, match="disagree"):  # This could mean one rank or both.
        model.inner(X)
    make_runtime("Trainer", max_epochs=1, **QUIET).fit(model, batches())
    assert model.inner.sizes == [1, 2]


@pytest.mark.ranks(2, timeout=60)
def test_one_rank_can_predict_with_a_module_around_the_trained_one(rank: int) -> None:
    line = "def configure_callbacks(self): return self.model.configure_callbacks()"
    assert line in " ".join(str(LightningAdapter.__doc__).split())

    class Predictor(pl.LightningModule):
        def __init__(self, model: Model) -> None:
            super().__init__()
            self.model = model

        def configure_callbacks(self) -> Any:
            return self.model.configure_callbacks()

        def forward(self, x: Tensor) -> Any:
            return self.model(x)

    model = Model()
    make_runtime("Trainer", max_epochs=1, **QUIET).fit(model, batches())
    if rank == 0:
        outputs = pl.Trainer(devices=1, **QUIET).predict(Predictor(model), batches())
        torch.testing.assert_close(outputs, [model.mixer.expected(X)])
    make_runtime("Trainer", max_epochs=1, **QUIET).fit(model, batches())
    assert model.sizes == [2, 2]


def test_running_trainer_whose_ranks_have_no_group_is_not_mistaken_for_one_rank() -> None:
    """The strategy for XLA is such a subclass of DDPStrategy."""
    model = Model()
    model.trainer = pl.Trainer(devices=2, strategy="ddp", **QUIET)
    model.trainer.state.status = TrainerStatus.RUNNING
    with pytest.raises(ContextError, match="runs 2 processes"):
        model(X)


def test_adapter_of_a_subgroup_is_one_rank_after_its_job() -> None:
    with fake_world(1, 3):
        exchange = Exchange(Ring, RawDDPAdapter(dist.new_group([0, 1])))
        assert exchange.size == 2
        data = pickle.dumps(exchange)
    assert exchange.size == pickle.loads(data).size == 1


@legacy_exporter
@needs_torchscript
@pytest.mark.parametrize("loss", [ClipLoss, SigLipLoss])
def test_torchscript_ignores_a_loss_that_forward_does_not_call(loss: Any) -> None:
    class Encoder(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.linear = nn.Linear(3, 3)
            self.exchange = Exchange(Ring, LightningAdapter(self))
            self.loss = loss(self.exchange)

        def forward(self, x: Tensor) -> Tensor:
            return self.linear(x)  # type: ignore[no-any-return]

    model = Encoder()
    file = io.BytesIO()
    torch.jit.save(model.to_torchscript(), file)
    file.seek(0)
    torch.testing.assert_close(torch.jit.load(file)(X), model(X))


# ---- a group that appears later ------------------------------------------------------------------


@pytest.mark.parametrize(
    "read",
    [
        lambda e: e.rank,
        lambda e: e.size,
        lambda e: e.topology,
        lambda e: distributed_sampler(range(4), e, replicate=()),
    ],
)
def test_reading_the_ranks_too_early_raises_with_that_line(read: Any) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    read(exchange)
    spawned = pickle.loads(pickle.dumps(exchange))
    line = f"test_single_process.py:{read.__code__.co_firstlineno} "
    with fake_world(1, 3):
        for each in (exchange, exchange, spawned):
            with pytest.raises(ContextError, match=f"{line}.*rank 1 of 3"):
                each.shift(X)
    assert exchange.shift(X).shape == X.shape


def test_exchanging_early_is_allowed() -> None:
    model = Model()
    model(X)
    with fake_world(1, 3):
        assert model.exchange.size == 3


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_code_compiled_without_a_group_is_compiled_again(rank: int, tmp_path: Path) -> None:
    dist.barrier()
    dist.destroy_process_group()
    exchange = Exchange(Ring, RawDDPAdapter())
    shift = torch.compile(lambda x: exchange.shift(x) + 1, backend="aot_eager", fullgraph=True)
    assert shift(torch.tensor(rank)) == rank + 1
    dist.init_process_group("gloo", f"file://{tmp_path}/store", rank=rank, world_size=2)
    assert shift(torch.tensor(rank)) == 2 - rank


def test_process_of_a_launcher_is_not_mistaken_for_one_rank(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ContextError, match="rank 1 of 2"):
        Model()(X)


# ---- memory and copies ---------------------------------------------------------------------------


@pytest.fixture
def no_garbage_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def use_model(model: Model, *, runs: bool) -> list[weakref.ref[Any]]:
    """Return weak references to the model and a weight."""
    if runs:
        model(X)
        ClipLoss(model.exchange)(model(X), X, 1.0)
        ring_attention(model(X)[None, None], X[None, None], X[None, None], model.exchange)
    return [weakref.ref(model), weakref.ref(model.mixer.linear.weight)]


@pytest.mark.usefixtures("no_garbage_collection")
@pytest.mark.parametrize("make", [Model, lambda: copy.deepcopy(Model())])
@pytest.mark.parametrize("runs", [False, True])
def test_module_is_freed_immediately(make: Callable[[], Model], runs: bool) -> None:
    references = use_model(make(), runs=runs)
    assert [reference() for reference in references] == [None, None]


@pytest.mark.usefixtures("no_garbage_collection")
def test_module_is_freed_while_another_model_is_a_shard() -> None:
    """As long as a shard exists, each call searches the stack for it."""

    def make_shard(adapter: Adapter) -> nn.Module:
        shard = nn.Linear(1, 1)
        rank_local(shard, Exchange(Ring, adapter), "weight", samples="split")
        return shard

    _shards = simulate(2, make_shard)
    references = use_model(Model(), runs=True)
    assert [reference() for reference in references] == [None, None]


def test_pickle_of_a_submodule_leaves_the_model_out() -> None:
    model = Model()
    data = pickle.dumps(model.mixer)
    assert len(data) < 4000
    torch.testing.assert_close(pickle.loads(data)(X), model(X))


def test_shallow_copy_that_has_outlived_its_model_is_rejected() -> None:
    model = copy.copy(Model())
    with pytest.raises(ContextError, match="deepcopy"):
        pl.Trainer(max_epochs=1, **QUIET).fit(model, batches())


def test_submodule_outlives_its_model() -> None:
    mixer = Model().mixer
    torch.testing.assert_close(mixer(X), mixer.expected(X))


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_copy_of_a_submodule_follows_the_trainer_of_a_copied_model(clone: Any) -> None:
    original = Model()
    original.teacher = copy.deepcopy(original.mixer)
    model = clone(original)
    del original
    model.trainer = pl.Trainer(**QUIET)
    for exchange in (model.exchange, model.teacher.exchange):
        assert exchange._endpoint.settings.adapter.context().source == "Trainer"
