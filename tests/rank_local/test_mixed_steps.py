"""A checkpoint whose shards are from different steps is saved, but only loads if you allow it."""

from contextlib import nullcontext
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from torch import nn

from adapters.fabric import FabricAdapter
from adapters.lightning import RankLocalStrategy
from collectives import Exchange, Ring, independent_replicas, rank_local, read_checkpoint
from collectives.errors import CheckpointError, PeerLost
from collectives.testing import simulate
from tests.support.rank_local_jobs import (
    EXPERTS,
    JOBS,
    Module,
    Reference,
    assert_same,
    library_warnings,
    loader,
    make_fabric,
    make_trainer,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning", "ignore:::lightning_fabric")

is_rejected = partial(
    pytest.raises, CheckpointError, match="Load an earlier checkpoint.* allow_mixed_steps=True"
)


def build(adapter, kind, algorithm=torch.optim.Adam, **options):
    """Return a model and an optimizer that lowers each weight by 1 per step."""
    ring = Exchange(Ring(), adapter)
    names = ["own", "shared"] if kind == "experts" else ["own"]
    model = nn.ParameterDict({name: torch.zeros(()) for name in names})
    if kind == "replicas":
        independent_replicas(model, ring, **options)
    else:
        rank_local(model, ring, "own", samples="own", **options)
    return {"model": model, "optimizer": algorithm(model.parameters(), lr=1.0)}


def train(state, steps):
    for _ in range(steps):
        for x in state["model"].parameters():
            x.grad = torch.ones(())
        state["optimizer"].step()


def save_after_exception(save, path, state):
    try:
        int("a bad batch")
    except ValueError:
        save(path, state)


@pytest.mark.parametrize(
    ("kind", "algorithm"),
    [
        ("experts", torch.optim.SGD),
        ("experts", torch.optim.Adam),
        ("stages", torch.optim.Adam),
        ("replicas", torch.optim.Adam),
    ],
)
def test_custom_loop_only_loads_mixed_steps_if_allowed(kind, algorithm, tmp_path):
    def fail(adapter):
        state = build(adapter, kind, algorithm)
        train(state, 2 if adapter.rank == 1 else 3)
        save_after_exception(state["model"].rank_local_parameters.save, tmp_path / "a", state)

    def resume(adapter):
        state = build(adapter, kind, algorithm)
        with is_rejected():
            state["model"].rank_local_parameters.load(tmp_path / "a", state)
        assert state["model"]["own"] == 0
        state = build(adapter, kind, algorithm, allow_mixed_steps=True)
        local_params = state["model"].rank_local_parameters
        local_params.load(tmp_path / "a", state)
        return state["model"]["own"].item()

    with pytest.warns(UserWarning, match="after 2 to 3 optimizer steps|only rank 0's values"):
        simulate(3, fail)
    assert simulate(3, resume) == pytest.approx([-3, -2, -3])
    assert read_checkpoint(tmp_path / "a")[1]["model"]["own"].item() == pytest.approx(-2)


@pytest.mark.parametrize(
    ("kind", "steps", "has_failed"),
    [
        ("experts", [2, 2, 2], True),
        ("stages", [2, 0, 2], True),  # The second stage is frozen.
        ("replicas", [1, 2, 3], False),  # The replicas have different amounts of data.
    ],
)
def test_healthy_checkpoint_loads(kind, steps, has_failed, tmp_path):
    def program(adapter):
        state = build(adapter, kind)
        train(state, steps[adapter.rank])
        save = state["model"].rank_local_parameters.save
        if has_failed:
            save = partial(save_after_exception, save)
        save(tmp_path / "a", state)
        state = build(adapter, kind)
        state["model"].rank_local_parameters.load(tmp_path / "a", state)
        return -state["model"]["own"].item()

    assert simulate(3, program) == pytest.approx(steps)


def test_file_is_saved_even_if_the_warning_is_an_error(tmp_path):
    def program(adapter):
        state = build(adapter, "stages")
        train(state, 1 + adapter.rank)
        save = state["model"].rank_local_parameters.save
        with pytest.raises(UserWarning) if adapter.rank == 0 else nullcontext():
            save_after_exception(save, tmp_path / "a", state)
        with is_rejected():
            state["model"].rank_local_parameters.load(tmp_path / "a", state)

    simulate(2, program)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.filterwarnings("ignore:.*not all from the same step")
def test_fabric_only_loads_mixed_steps_if_allowed(rank, tmp_path):
    fabric = make_fabric()
    fabric.launch()
    state = build(FabricAdapter(fabric), "stages")
    train(state, 3 - rank)
    save_after_exception(fabric.save, tmp_path / "a", state)
    with is_rejected():
        fabric.load(tmp_path / "a", build(FabricAdapter(fabric), "stages"))
    state = build(FabricAdapter(fabric), "stages", allow_mixed_steps=True)
    fabric.load(tmp_path / "a", state)
    assert state["model"]["own"].item() == pytest.approx(rank - 3)


class FailsBeforeItsStep(Module):
    def on_before_optimizer_step(self, _optimizer):
        if (self.global_rank, self.global_step) == (1, 4):
            raise ValueError("bad gradient")

    def on_train_batch_end(self, *_):
        _ = self.exchange.all_reduce(torch.ones(()))  # Rank 0 sees the failure here.


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("is_async", [False, True])
def test_trainer_only_loads_mixed_steps_if_allowed(is_async, rank, tmp_path):
    earlier = make_trainer()
    earlier.fit(Module(EXPERTS), loader(rank))
    earlier.save_checkpoint(tmp_path / "earlier")
    failed = FailsBeforeItsStep(EXPERTS)
    saver = OnExceptionCheckpoint(tmp_path / "failed")
    strategy = RankLocalStrategy(checkpoint_io=AsyncCheckpointIO() if is_async else None)
    trainer = make_trainer(
        max_epochs=2, callbacks=[saver], enable_checkpointing=True, strategy=strategy
    )
    with library_warnings() as messages, pytest.raises(ValueError if rank else PeerLost):
        trainer.fit(failed, loader(rank))
    assert ["after 4 to 5 optimizer steps" in text for text in messages] == [[True], []][rank]
    torch.distributed.barrier()
    with is_rejected():
        make_trainer(max_epochs=2).fit(Module(EXPERTS), loader(rank), ckpt_path=saver.ckpt_path)

    # Follow each of the two hints.
    resumed = Module(EXPERTS)
    make_trainer(max_epochs=2).fit(resumed, loader(rank), ckpt_path=tmp_path / "earlier")
    assert_same(resumed.state_dict(), Reference(EXPERTS, 2).fit(2).state(rank))
    resumed = Module(EXPERTS, marked=False)
    rank_local(resumed, resumed.exchange, "expert", samples="split", allow_mixed_steps=True)
    make_trainer(max_steps=5).fit(resumed, loader(rank), ckpt_path=saver.ckpt_path)
    assert_same(list(resumed.expert.parameters()), list(failed.expert.parameters()))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.filterwarnings("ignore:fit. the ranks have")
def test_trainer_resumes_replicas_that_took_different_numbers_of_steps(rank, tmp_path):
    def fit(epochs, path=None):
        trainer = make_trainer(max_epochs=epochs, accumulate_grad_batches=1 + rank)
        trainer.fit(Alone(JOBS["gossip"]), loader(rank), ckpt_path=path)
        return trainer

    class Alone(Module):
        def on_train_batch_end(self, *_):
            pass

    fit(1).save_checkpoint(tmp_path / "a")
    assert fit(2, tmp_path / "a").global_step == [8, 4][rank]


def test_replicas_that_run_out_of_batches_at_different_steps(tmp_path):
    def program(adapter):
        state = build(adapter, "replicas")
        train(state, 2 + adapter.rank)
        try:
            next(iter([]))
        except StopIteration:
            state["model"].rank_local_parameters.save(tmp_path / "a", state)
        state = build(adapter, "replicas")
        state["model"].rank_local_parameters.load(tmp_path / "a", state)
        return state["model"]["own"].item()

    assert simulate(2, program) == pytest.approx([-2, -3])
