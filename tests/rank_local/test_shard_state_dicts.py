"""However a shard's state dict is stored, it can't silently end up on another shard's rank."""

from __future__ import annotations

import copy
import io
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint
from torch import Tensor, nn
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import get_model_state_dict
from torch.optim.swa_utils import AveragedModel

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, independent_replicas, rank_local, read_checkpoint
from collectives.errors import CheckpointError
from collectives.testing import simulate
from tests.support.checkpoint_models import marked_layer
from tests.support.docs import ROOT
from tests.support.rank_local_jobs import assert_same, linear

pytestmark = pytest.mark.filterwarnings(
    "ignore:::torch.distributed.checkpoint", "ignore:TypedStorage"
)

dcp: Any = torch.distributed.checkpoint
SLICED: Any = {"dims": {"bias": 0}}
dcp_is_rejected = partial(pytest.raises, CheckpointException, match="would only keep one shard")


def through_torch_save(state_dict: Any) -> Any:
    file = io.BytesIO()
    torch.save(state_dict, file)
    assert b"collectives" not in file.getvalue()
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def through_safetensors(state_dict: Any) -> Any:
    safetensors = pytest.importorskip("safetensors.torch")
    return safetensors.load(safetensors.save(state_dict))


def through_numpy(state_dict: Any) -> Any:
    return {key: torch.from_numpy(x.numpy()) for key, x in state_dict.items()}


def cast(state_dict: Any) -> Any:
    return through_torch_save({key: x.cpu().bfloat16() for key, x in state_dict.items()})


def without_entry(state_dict: Any) -> dict[str, Tensor]:
    return {key: x for key, x in state_dict.items() if "_rank_local_shard_" not in key}


@pytest.mark.parametrize("options", [{}, SLICED], ids=["by_shard", "slices"])
@pytest.mark.parametrize("store", [through_torch_save, through_safetensors, through_numpy, cast])
def test_only_its_own_rank_loads_a_shard(store: Callable[[Any], Any], options: Any) -> None:
    saved = simulate(3, lambda adapter: marked_layer(adapter, **options)[0].state_dict())
    saved = list(map(store, saved))

    def program(adapter: Any) -> tuple[float, float]:
        model, _ = marked_layer(adapter, 7.0, **options)
        other = saved[adapter.rank - 1]
        with pytest.raises(CheckpointError, match=r"belong to shard . of 3.*after removing any"):
            model.load_state_dict(other)
        assert model.bias.item() == 7 + adapter.rank
        model.load_state_dict(saved[adapter.rank])
        own = model.bias.item()
        model.load_state_dict(without_entry(other))  # Follow the hint.
        return own, model.bias.item()

    assert simulate(3, program) == [(1, 3), (2, 1), (3, 2)]


@pytest.mark.parametrize("store", [copy.copy, copy.deepcopy, through_torch_save])
def test_dict_only_copies_another_shards_weights_without_the_entry(
    store: Callable[[Any], Any],
) -> None:
    first, _ = simulate(2, lambda adapter: marked_layer(adapter)[0].state_dict())

    def program(adapter: Adapter) -> float:
        model, _ = marked_layer(adapter, 7.0)
        if adapter.rank == 1:
            with pytest.raises(CheckpointError, match="after removing any _rank_local_shard_"):
                model.load_state_dict({key: x.cpu() for key, x in store(first).items()})
        kept = {key: x for key, x in store(first).items() if "_rank_local_shard_" not in key}
        model.load_state_dict(kept)
        return model.bias.item()

    assert simulate(2, program) == [1, 1]


def test_shard_is_checked_if_it_was_loaded_before_the_run() -> None:
    def program(adapter: Adapter) -> Any:
        model, _ = marked_layer(adapter)
        return copy.deepcopy(model, {id(adapter): RawDDPAdapter()})

    first, second = simulate(2, program)
    second.load_state_dict(through_numpy(first.state_dict()))

    def resume(adapter: Any) -> None:
        model = (first, second)[adapter.rank]
        rank_local(model, Exchange(Ring, adapter), "bias", samples="own")

    with pytest.raises(CheckpointError, match="belong to shard 0 of 2"):
        simulate(2, resume)


def test_state_dict_without_the_entry_is_checked_by_its_metadata() -> None:
    saved = simulate(2, lambda adapter: marked_layer(adapter)[0].state_dict())
    for rank, state_dict in enumerate(saved):
        del state_dict[f"_rank_local_shard_{rank}_of_2"]

    def program(adapter: Any) -> float:
        model, _ = marked_layer(adapter, 7.0)
        with pytest.raises(CheckpointError, match="the weights belong to shard"):
            model.load_state_dict(saved[1 - adapter.rank])
        model.load_state_dict(saved[adapter.rank])
        return model.bias.item()

    assert simulate(2, program) == [1, 2]


def test_only_shards_with_common_names_have_an_entry() -> None:
    def program(adapter: Any) -> list[list[str]]:
        exchange = Exchange(Ring, adapter)
        replica = linear(0)
        independent_replicas(replica, exchange)
        stage = nn.ModuleDict({str(adapter.rank): linear(0)})
        rank_local(stage, exchange, "*", samples="own")
        return [list(x.state_dict())[2:] for x in (replica, stage, marked_layer(adapter)[0])]

    assert simulate(1, program) == [[[], [], []]]
    assert simulate(2, program)[1] == [[], [], ["_rank_local_shard_1_of_2"]]


def test_code_that_computes_with_a_state_dict_still_works() -> None:
    def program(adapter: Adapter) -> list[float]:
        model, _ = marked_layer(adapter)
        ema = copy.deepcopy(model.state_dict())
        average = AveragedModel(model)
        average.update_parameters(model)
        nn.init.constant_(model.bias, 10)
        average.update_parameters(model)
        average.load_state_dict(average.state_dict())
        for key, x in model.state_dict().items():
            ema[key].lerp_(x, 0.5)
        model.load_state_dict(ema)
        with torch.no_grad():
            output = torch.func.functional_call(model, model.state_dict(), torch.zeros(1))
        return [model.bias.item(), average.get_parameter("module.bias").item(), output.item()]

    assert simulate(2, program) == [[5.5] * 3, [6] * 3]


def test_average_that_predates_the_entry_works_once_it_is_skipped():
    def program(adapter):
        model = linear(adapter.rank)
        average = copy.deepcopy(model.state_dict())
        rank_local(model, Exchange(Ring, adapter), "weight", "bias", samples="own")

        def update(state_dict):
            for key, x in state_dict.items():
                average[key].lerp_(x, 0.5)

        with pytest.raises(KeyError, match="_rank_local_shard_"):
            update(model.state_dict())
        nn.init.zeros_(model.bias)
        update(without_entry(model.state_dict()))
        model.load_state_dict(average)
        return model.bias

    assert_same(simulate(2, program), [linear(rank).bias / 2 for rank in range(2)])
    assert "`KeyError: '_rank_local_shard_" in (ROOT / "docs/errors.md").read_text("utf-8")


def test_moving_average_in_a_dict_resumes(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> float:
        model, local_params = marked_layer(adapter)
        average = {key: x.clone() for key, x in model.state_dict().items()}
        local_params.save(tmp_path / "a", {"model": model, "extra": {"average": average}})
        average = local_params.load(tmp_path / "a", {"model": model})["extra"]["average"]
        for key, x in model.state_dict().items():
            average[key].lerp_(3 * x, 0.5)
        model.load_state_dict(average)
        return model.bias.item()

    assert simulate(2, program) == [2, 4]
    assert list(torch.load(tmp_path / "a")["extra"]["average"]) == ["weight", "bias"]


def test_entry_cannot_be_paired_with_another_tensor() -> None:
    def program(adapter: Adapter) -> None:
        model, _ = marked_layer(adapter)
        *_, entry = model.state_dict().values()
        for shape in [(), (1,), (3,)]:
            with pytest.raises(RuntimeError, match=r"shape|size"):
                torch.ones(shape).lerp_(entry, 0.5)

    simulate(2, program)


def test_exchanged_state_dict_loads_on_any_rank() -> None:
    def program(adapter: Any) -> list[float]:
        model, _ = marked_layer(adapter)
        ring = Exchange(Ring, adapter)
        own = copy.deepcopy(model.state_dict())
        received = [
            ring.shift(own),
            ring.shift(own, async_op=True).wait(),
            ring.all_reduce(own, "mean"),
            {key: ring.all_reduce(x, "mean") for key, x in own.items()},
            ring.broadcast(own, 0),
            ring.broadcast(own if ring.rank == 0 else None, 0),
        ]
        biases = []
        for state_dict in received:
            model.load_state_dict(state_dict)
            biases.append(model.bias.item())
        return biases

    assert simulate(3, program) == [[x, x, 2, 2, 1, 1] for x in (3, 1, 2)]


def test_merged_file_has_no_entry_and_a_second_model_keeps_its_shard(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> None:
        model, local_params = marked_layer(adapter, **SLICED)
        second, _ = marked_layer(adapter, 5.0)
        state = {"model": model, "best": {"model": model.state_dict()}, "second": second}
        local_params.save(tmp_path / "a", state)
        nn.init.zeros_(second.bias)
        local_params.load(tmp_path / "a", {"model": model, "second": second})
        assert second.bias.item() == 5 + Exchange(Ring, adapter).rank

    simulate(2, program)
    saved = torch.load(tmp_path / "a", weights_only=True)
    plain = nn.ParameterDict({"weight": torch.zeros(1, 1), "bias": torch.zeros(2)})
    for state_dict in (saved["model"], saved["best"]["model"]):
        plain.load_state_dict(state_dict, strict=True)
        assert plain["bias"].tolist() == [1, 2]
    assert list(read_checkpoint(tmp_path / "a")[0]["second"]) == ["weight", "bias"]


# ---- torch.distributed.checkpoint ----------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("options", [{}, SLICED], ids=["by_shard", "slices"])
def test_distributed_checkpoint_is_rejected(options: Any, rank: int, tmp_path: Path) -> None:
    model, local_params = marked_layer(RawDDPAdapter(), **options)
    ddp = nn.parallel.DistributedDataParallel(model)
    halves = {key: x.half() for key, x in model.state_dict().items()}
    for state in (model.state_dict(), {"model": model}, get_model_state_dict(ddp), halves):
        with dcp_is_rejected():
            dcp.save(state, checkpoint_id=tmp_path / "a")
    if hasattr(dcp.staging, "DefaultStager"):  # The next test covers the older way of staging.
        with dcp_is_rejected():
            dcp.async_save(model.state_dict(), checkpoint_id=tmp_path / "a").result()

    # Follow each of the two hints.
    local_params.save(tmp_path / "merged", {"model": model})
    dcp.save({str(rank): without_entry(model.state_dict())}, checkpoint_id=tmp_path / "keys")
    nn.init.zeros_(model.bias)
    local_params.load(tmp_path / "merged", {"model": model})
    assert model.bias.item() == 1 + rank
    nn.init.zeros_(model.bias)
    dcp.load({str(rank): without_entry(model.state_dict())}, checkpoint_id=tmp_path / "keys")
    assert model.bias.item() == 1 + rank


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_distributed_checkpoint_that_lost_a_shard_is_not_loaded(rank: int, tmp_path: Path) -> None:
    model, _ = marked_layer(RawDDPAdapter())
    # Once the state dict has been copied into plain tensors, saving can't be stopped.
    dcp.save(through_numpy(model.state_dict()), checkpoint_id=tmp_path / "copy")
    dcp.save(without_entry(model.state_dict()), checkpoint_id=tmp_path / "bare")
    with dcp_is_rejected():
        dcp.load(model.state_dict(), checkpoint_id=tmp_path / "copy")
    with pytest.raises(CheckpointException, match=r"Missing key.*_rank_local_shard_"):
        dcp.load(model.state_dict(), checkpoint_id=tmp_path / "bare")
    dcp_to_torch_save(tmp_path / "copy", tmp_path / f"{rank}.pt")
    with pytest.raises(CheckpointError, match=r"mixes shards \[0, 1\]"):
        model.load_state_dict(torch.load(tmp_path / f"{rank}.pt"))
    assert model.bias.item() == 1 + rank


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_distributed_checkpoint_works_for_distinct_names(rank: int, tmp_path: Path) -> None:
    def build(seed: int) -> nn.Module:
        model = nn.ModuleDict({str(rank): linear(seed)})
        rank_local(model, Exchange(Ring, RawDDPAdapter()), "*", samples="own")
        return model

    dcp.save(build(rank).state_dict(), checkpoint_id=tmp_path)
    model = build(9)
    dcp.load(model.state_dict(), checkpoint_id=tmp_path)
    assert_same(model.get_submodule(str(rank)).state_dict(), linear(rank).state_dict())
