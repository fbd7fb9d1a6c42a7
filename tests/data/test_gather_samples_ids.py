"""Tests for ``gather_samples`` with ``ids=``. ``loader=`` must either match it or be rejected."""

from __future__ import annotations

import itertools
import math
import multiprocessing
from collections.abc import Iterator
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import lightning
import numpy as np
import pytest
import torch
import torch.distributed as dist
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from lightning.pytorch.utilities import CombinedLoader
from tensordict import TensorDict
from torch import Tensor, nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, gather_samples
from collectives.errors import ArgumentError, ExchangeMismatch
from tests.support import accelerator
from tests.support.docs import advice_for, advises
from tests.support.samples import Pair, assert_rejected, make_trainer, on_ranks

pytestmark = pytest.mark.filterwarnings(
    "ignore:::lightning", "ignore:::torchdata", "ignore:This DataLoader will create"
)
sizes = pytest.mark.parametrize("size", [1, 2, 3])


def local_batches(exchange: Exchange, count: int = 11) -> list[Tensor]:
    data: Any = range(count)
    sampler: Any = DistributedSampler(data, exchange.size, exchange.rank)
    return list(DataLoader(data, batch_size=2, sampler=sampler))


def by_pickling(batches: list[Tensor]) -> list[int]:
    """Return the distinct samples of all ranks, as a program without this library would."""
    gathered = [batches]
    for src, dst in itertools.permutations(range(dist.get_world_size()), 2):
        if dist.get_rank() == src:
            dist.send_object_list([batches], dst)
        elif dist.get_rank() == dst:
            received: list[Any] = [None]
            dist.recv_object_list(received, src)
            gathered += received
    return sorted({int(x) for batches in gathered for batch in batches for x in batch})


def check_both_forms(batches: list[Tensor], loader: Any, exchange: Exchange) -> bool:
    """Check the results of ``ids=`` and ``loader=``, and return whether the latter is accepted."""

    def gather(**options: Any) -> Any:
        result = gather_samples([-x for x in batches], exchange, **options)
        return [] if result is None else (-result).tolist()

    expected = by_pickling(batches)
    assert gather(ids=batches) == expected
    refusal = ""
    try:
        assert gather(loader=loader) == expected
    except ArgumentError as error:
        refusal = str(error)
    assert not refusal or "ids=" in advice_for(refusal)
    assert len(by_pickling([torch.tensor([bool(refusal)])])) == 1
    return not refusal


# ---- ids -----------------------------------------------------------------------------------------


@sizes
@pytest.mark.parametrize("kind", ["tensor", "scalar", "array", "strings", "list"])
def test_generator_may_refill_its_ids(size: int, kind: str) -> None:
    def refill(ids: Tensor) -> Iterator[Any]:
        buffers: dict[str, Any] = {
            "tensor": torch.tensor([0]),
            "scalar": torch.tensor([0]),
            "array": np.array([0]),
            "strings": np.array(["0"]),
            "list": [0],
        }
        buffer = buffers[kind]
        for index in ids.tolist():
            buffer[0] = index
            yield buffer[0] if kind == "scalar" else buffer

    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        batches = local_batches(exchange, count=7)
        result = gather_samples(batches, exchange, ids=refill(torch.cat(batches)))
        assert result.tolist() == list(range(7))


@sizes
@pytest.mark.parametrize("dst", [None, 0])
def test_outputs_may_be_refilled_after_the_call(size: int, dst: int | None) -> None:
    def make_output(x: Tensor) -> dict[str, Any]:
        records = [{"x": row} for row in x]
        return {"tensor": x, "array": x.numpy(), "records": records, "whole": list(zip(x))}

    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        x = torch.arange(3) + 3 * exchange.rank
        result = gather_samples([make_output(x)], exchange, ids=x, dst=dst)
        x.fill_(-1)
        if dst in (None, exchange.rank):
            torch.testing.assert_close(result, make_output(torch.arange(3 * size)))


@sizes
def test_kinds_of_ids(size: int) -> None:
    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        batches = local_batches(exchange)
        flat = torch.cat(batches)
        kinds: list[Any] = [
            [*batches, None],
            flat,
            iter(batches),
            flat.numpy(),
            list(flat.numpy()),
            list(flat[:, None]),
            [dict.fromkeys(x.tolist()).keys() for x in batches],
            [i if i < 10 else 2**63 for i in flat.tolist()],
            [flat[:1].int(), *flat[1:].tolist()],
            flat.to(torch.uint64) if exchange.rank else flat,
            [(i - 5) * 2**70 for i in flat.tolist()],
            [tuple(f"é\n{i:02}" for i in x) for x in batches],
            np.array([f"{i:02}" for i in flat]),
            [Path(f"{i:02}.png") for i in flat],
        ]
        for ids in kinds:
            assert gather_samples([*batches, None], exchange, ids=ids).tolist() == list(range(11))


@sizes
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"ids": [7]}, "1 ids for 2 samples"),
        ({"ids": [7, None]}, "1 ids for 2 samples"),
        ({"ids": [("a", "x"), ("a", "y")]}, "4 ids for 2 samples"),
        ({"ids": torch.tensor([7.0, 8.0])}, "as ids, got float"),
        ({"ids": [True, False]}, "as ids, got bool"),
        ({"ids": {7, 8}}, "as ids, got set"),
        ({"ids": "id"}, "a list of ids, got 'id'"),
        ({"ids": [7, "8"]}, "mix integers and strings, such as 7 and '8'"),
        ({}, "either ids= or loader="),
        ({"ids": [7, 8], "loader": []}, "either ids= or loader="),
        ({"ids": [7, 8], "padding_value": "<pad>"}, "a number as padding_value"),
    ],
)
def test_wrong_arguments_on_one_rank(size: int, options: Any, message: str) -> None:
    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        ids = torch.arange(2) + 2 * exchange.rank
        outputs = [{"id": ids, "name": ["a", "b"]}]
        before = repr(outputs)
        own = options if exchange.rank == size - 1 else {"ids": ids}
        with pytest.raises(ArgumentError, match=f"gather_samples: .*{message}"):
            gather_samples(outputs, exchange, **own)
        assert repr(outputs) == before
        assert gather_samples(outputs, exchange, ids=ids)["id"].tolist() == list(range(2 * size))


def test_fields_of_different_lengths_and_outputs_for_single_samples() -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        ids = [exchange.rank]
        with pytest.raises(ArgumentError, match="different numbers of rows"):
            gather_samples([(torch.ones(1), ["a", "b"])], exchange, ids=ids)
        for value in (0.5, [1, 2]):
            outputs = [{"x": value}]
            with pytest.raises(ArgumentError, check=advises(r"Pass \[outputs\]")):
                gather_samples(outputs, exchange, ids=ids)
            assert gather_samples([outputs], exchange, ids=ids) == outputs * 2


# ---- repeated ids --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "videos",
    [["aa"], ["aaa", "bbb"], ["ba", "ab"], ["abc", "", "cab"], ["ab", "c", "d", "e", "a" * 5]],
)
@pytest.mark.parametrize("convert", [torch.tensor, list])
def test_ids_that_stand_for_several_samples_raise(videos: list[str], convert: Any) -> None:
    everything = "".join(videos)
    first_clips = [everything.index(video) for video in sorted(set(everything))]
    lost = len(everything) - len(first_clips)

    @on_ranks(len(videos))
    def _(exchange: Exchange) -> None:
        ids = list(videos[exchange.rank])
        start = len("".join(videos[: exchange.rank]))
        clips = range(start, start + len(ids))
        outputs = [{"a": convert(clips), "b": convert(clips), "video": ids}] if ids else []
        with pytest.raises(
            ArgumentError, check=advises(f'same id differ.*loses {lost} .*keep="first"')
        ):
            gather_samples(outputs, exchange, ids=ids)
        assert list(gather_samples(outputs, exchange, ids=ids, keep="first")["a"]) == first_clips
        unique = [f"{video}/{clip}" for video, clip in zip(ids, clips, strict=True)]
        assert gather_samples(outputs, exchange, ids=unique)["video"] == sorted(everything)


@pytest.mark.parametrize("ids", [[[0, 1, 7], [3, 7, 4]], [range(500), range(500)]])
def test_a_single_differing_row_raises(ids: list[Any]) -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        own = torch.tensor(ids[exchange.rank])
        with pytest.raises(ArgumentError, match=r"id 7 in output\['y'\] on rank 1"):
            gather_samples([{"y": own + (own == 7) * exchange.rank}], exchange, ids=own)


@sizes
@pytest.mark.parametrize("dst", [None, 0])
@pytest.mark.parametrize("files", [(4, 11), (0, 11), (7, 19), (18, 19)])
def test_two_files_with_the_same_name_raise(
    size: int, files: tuple[int, int], dst: int | None
) -> None:
    paths = [Path(f"{index:02}/{index}.png") for index in range(20)]
    paths[files[1]] = paths[files[1]].with_name(paths[files[0]].name)

    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        batches = torch.tensor(list(DistributedSampler(paths, size, exchange.rank, False))).split(4)  # type: ignore[arg-type]
        own = [paths[index] for index in torch.cat(batches)]
        with pytest.raises(ArgumentError, match=r"same id differ.*loses 1 of them"):
            gather_samples(batches, exchange, ids=[path.name for path in own], dst=dst)
        assert gather_samples(batches, exchange, ids=own).tolist() == list(range(20))


@pytest.mark.parametrize(
    ("size", "count", "rows"), [(2, 1, 1), (5, 2, 1), (3, 7, 1), (3, 7, 2), (5, 21, 3)]
)
def test_padding_under_a_random_model_is_dropped(size: int, count: int, rows: int) -> None:
    def program(exchange: Exchange) -> None:
        data: Any = range(count)
        indices: list[int] = list(DistributedSampler(data, size, exchange.rank))
        ids = [rows * index + row for index in indices for row in range(rows)]
        outputs = [torch.tensor(ids).double() + exchange.rank / 8]
        result = gather_samples(outputs, exchange, ids=ids)
        assert result.floor().tolist() == list(range(rows * count))

    with pytest.warns(UserWarning, match="same id differ"):
        on_ranks(size)(program)


def test_padding_of_a_loader_under_a_random_model_warns() -> None:
    def program(exchange: Exchange, keep: Any = None) -> None:
        data: Any = range(7)
        loader = numbers(7, sampler=DistributedSampler(data, 3, exchange.rank, shuffle=False))
        owners = gather_samples([[exchange.rank]] * 3, exchange, loader=loader, keep=keep)
        assert owners == [0, 1, 2, 0, 1, 2, 0]

    with pytest.warns(UserWarning, match="loses 2 ") as caught:
        on_ranks(3)(program)
    assert 'keep="first"' in advice_for(str(caught[0].message))
    on_ranks(3)(lambda exchange: program(exchange, keep="first"))


def test_padding_of_a_loader_reveals_a_collate_fn_that_sorts() -> None:
    def program(exchange: Exchange) -> None:
        data: Any = range(7)
        sampler: Any = DistributedSampler(data, 2, exchange.rank, shuffle=False)
        loader = DataLoader(data, batch_size=2, sampler=sampler, collate_fn=sorted)
        gather_samples(list(loader), exchange, loader=loader)

    with pytest.warns(UserWarning, match="same id differ.*Pass ids="):
        on_ranks(2)(program)


@pytest.mark.slow
def test_batches_that_accelerate_fills_up_only_warn() -> None:
    shard = pytest.importorskip("accelerate.data_loader").BatchSamplerShard

    def program(exchange: Exchange) -> None:
        batches = BatchSampler(range(1000), batch_size=16, drop_last=False)
        ids = [torch.tensor(batch) for batch in shard(batches, exchange.size, exchange.rank)]
        logits = [x[:, None].float().expand(-1, width) for width, x in enumerate(ids, 1)]
        result = gather_samples(logits, exchange, ids=ids, padding_value=-100)
        assert result[:, 0].tolist() == list(range(1000))

    with pytest.warns(UserWarning, match="loses 24 of them") as caught:
        on_ranks(4)(program)
    assert len(caught) == 4


def test_differing_rows_raise_once_a_third_of_the_rows_are_duplicates() -> None:
    def gather(repeats: int) -> None:
        @on_ranks(2)
        def _(exchange: Exchange) -> None:
            ids = [*range(15, 30 - repeats), *range(repeats)] if exchange.rank else range(15)
            result = gather_samples([[exchange.rank] * 15], exchange, ids=ids)
            assert result == [0] * 15 + [1] * (15 - repeats)

    with pytest.warns(UserWarning, match="loses 9 of them"):
        gather(9)
    with pytest.raises(ArgumentError, match="loses 10 of them"):
        gather(10)


def check_duplicate(first: Any, same: Any, different: Any, **options: Any) -> None:
    """Check that rank 1 may repeat the row ``first`` as ``same``, but not as ``different``."""

    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        gather_samples([same if exchange.rank else first], exchange, ids=[0], **options)
        outputs = [different if exchange.rank else first] * 2
        with pytest.raises(ArgumentError, match="same id differ"):
            gather_samples(outputs, exchange, ids=[0, 1], **options)


@pytest.mark.parametrize(
    ("dtype", "first", "same", "different"),
    [
        (torch.float32, [1, 0], [1.000001, 3e-5], [1, 1e-3]),
        (torch.float32, [1e-9], [1.000001e-9], [2e-9]),
        (torch.float32, [-1e9, 0.1], [-1.000001e9, 0.1], [-1e9, 0.2]),
        (torch.float32, [math.nan, 1], [math.nan, 1.000001], [0, 1]),
        (torch.float32, [0.0], [-0.0], [math.nan]),
        (torch.float32, [math.inf], [math.inf], [-math.inf]),
        (torch.float64, [1.7e9], [1.7e9 + 1e-6], [1.7e9 + 1]),
        (torch.float16, [1], [1.001], [1.01]),
        (torch.bfloat16, [1], [1.01], [1.05]),
        (torch.complex64, [1j], [1.000001j], [-1j]),
        (torch.int64, [2**60], [2**60], [2**60 + 1]),
        (torch.bool, [True], [True], [False]),
    ],
)
def test_duplicate_tensors(dtype: torch.dtype, first: Any, same: Any, different: Any) -> None:
    rows = torch.tensor([first, same, different], dtype=dtype)
    check_duplicate(*rows[:, None])
    check_duplicate(*[[{"x": row}] for row in rows])


@pytest.mark.parametrize(
    ("first", "same", "different"),
    [
        ("a", np.str_("a"), "b"),
        (Path("a"), Path("a"), None),
        (math.nan, math.nan, 0.0),
        (1.0, np.float32(1.000001), 1.001),
        (1.7e9, 1.7e9 + 1e-6, 1.7e9 + 1),
        ([1, 2], [1, 2], [1]),
        ([[1], [2]], [[1], [2]], [[1, 2], []]),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 1}),
        (torch.ones(2), torch.ones(2), torch.ones(1)),
        (torch.ones(2), torch.ones(2), 1.0),
        (torch.ones(0, 4), torch.ones(0, 4), torch.ones(1, 4)),
        (np.ones(2), np.ones(2)[::-1], np.zeros(2)),
    ],
)
def test_duplicate_items(first: Any, same: Any, different: Any) -> None:
    check_duplicate([{"x": first}], [{"x": same}], [{"x": different}])


def gather_one_duplicate(first: Any, duplicate: Any, dst: int | None = None) -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        gather_samples([duplicate if exchange.rank else first], exchange, ids=[0], dst=dst)


@pytest.mark.parametrize("dst", [None, 1])
@pytest.mark.parametrize("convert", [Tensor.clone, Tensor.half, Tensor.numpy, Tensor.tolist])
def test_a_few_duplicates_may_have_low_precision_errors(convert: Any, dst: int | None) -> None:
    first, rounded, other = map(convert, torch.tensor([[[8.5, 0.5]], [[8.4, 0.52]], [[8.5, 0.7]]]))
    gather_one_duplicate(first, rounded, dst)
    with pytest.warns(UserWarning, match="loses 1 of them"):
        gather_one_duplicate(first, other, dst)


@pytest.mark.parametrize(
    "rows", [torch.tensor([500.0, 501.0]), torch.tensor([0.5, 0.501], dtype=torch.float64)]
)
def test_low_precision_does_not_excuse_integers_or_float64(rows: Tensor) -> None:
    with pytest.warns(UserWarning, match="loses 1 of them"):
        gather_one_duplicate(rows[:1], rows[1:])


def test_the_error_only_counts_the_rows_that_are_lost() -> None:
    def program(exchange: Exchange) -> None:
        rows = torch.full((9,), 0.5)
        if exchange.rank == 1:
            rows = torch.tensor([0.501, 0.501, 0.9])
        gather_samples([rows], exchange, ids=range(len(rows)))

    with pytest.raises(ArgumentError, match=r"id 2 in output on rank 1.* loses 1 of them"):
        on_ranks(2)(program)


def make_convnet() -> nn.Module:
    torch.manual_seed(0)
    blocks = [nn.Sequential(nn.Conv2d(32, 32, 3), nn.GroupNorm(1, 32), nn.ReLU()) for _ in range(4)]
    return nn.Sequential(*blocks, nn.Flatten()).requires_grad_(requires_grad=False)


def round_to_tf32(x: Tensor) -> Tensor:
    """Round to the nearest value with a 10-bit mantissa."""
    return ((x.view(torch.int32) + 2**12) & -(2**13)).view(torch.float32)


@pytest.mark.parametrize("precision", ["tf32", "autocast"])
def test_a_padding_sample_may_get_a_less_precise_kernel(precision: str) -> None:
    model = make_convnet()
    images = torch.randn(2, 32, 9, 9)
    exact = model(images)
    if precision == "tf32":
        for layer in model.modules():
            if isinstance(layer, nn.Conv2d):
                layer.weight.copy_(round_to_tf32(layer.weight))
                layer.register_forward_pre_hook(lambda _, args: round_to_tf32(args[0]))
    with torch.autocast("cpu", enabled=precision == "autocast"):
        rounded = model(images).float()
    assert (rounded - exact)[0].abs().max() > 5e-4

    gather_one_duplicate(exact[:1], rounded[:1])
    with pytest.warns(UserWarning, match="loses 1 of them"):
        gather_one_duplicate(exact[:1], rounded[1:])


@pytest.mark.slow
@pytest.mark.parametrize("autocast", [False, True])
@accelerator.ranks(1, group=False)
def test_the_batch_size_may_change_the_rounding_on_a_gpu(autocast: bool) -> None:
    """Only a real GPU uses TF32 and picks its kernels by batch size. This hasn't run on one yet."""
    model = make_convnet().cuda()
    images = torch.randn(64, 32, 16, 16, device="cuda")
    with torch.autocast("cuda", enabled=autocast):
        in_a_batch = model(images)[:1].float()
        alone = model(images[:1]).float()
    gather_one_duplicate(in_a_batch.cpu(), alone.cpu())


def test_duplicate_arrays() -> None:
    check_duplicate(np.array([["a"]]), np.array([["a"]]), np.array([["ab"]]))
    check_duplicate(np.array([[1]]), np.array([[1, 0]]), np.array([[1, 2]]), padding_value=0)


def test_wrong_keep() -> None:
    def gather(*keeps: Any) -> None:
        on_ranks(2)(
            lambda exchange: gather_samples([], exchange, ids=[], keep=keeps[exchange.rank])
        )

    with pytest.raises(ArgumentError, match="keep must be None or 'first', got 'last'"):
        gather("last", "last")
    with pytest.raises(ExchangeMismatch, match="keep='first'"):
        gather(None, "first")


# ---- containers and padding ----------------------------------------------------------------------


@dataclass(frozen=True)
class Prediction:
    logits: Any
    extra: Any = None


CONTAINERS: dict[str, Any] = {
    "dataclass": lambda x: Prediction(x, Prediction([f"{row}" for row in x])),
    "encoding": lambda x: import_module("transformers").BatchEncoding(
        {"logits": x, "lists": x.tolist()}
    ),
    "model output": lambda x: import_module("transformers.modeling_outputs").CausalLMOutput(
        logits=x
    ),
    "tensordict": lambda x: TensorDict({"logits": x, "inner": {"y": x}}, [len(x)]),
}


@pytest.mark.sample("dataclass-3", "tensordict-3")
@sizes
@pytest.mark.parametrize("kind", CONTAINERS)
def test_containers(size: int, kind: str) -> None:
    def step(ids: Tensor) -> Any:
        return CONTAINERS[kind](ids[:, None].expand(-1, 2))

    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        expected = step(torch.arange(7))
        only_rank_0 = [torch.arange(0 if exchange.rank else 7)]
        for batches in (local_batches(exchange, 7), only_rank_0):
            result = gather_samples([step(x) for x in batches], exchange, ids=batches)
            assert type(result) is type(expected)
            assert repr(result) == repr(expected)
            logits = result.logits if kind == "dataclass" else result["logits"]
            assert logits[:, 0].tolist() == list(range(7))


@sizes
def test_containers_that_would_lose_data_are_rejected(size: int) -> None:
    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        ids = [2 * exchange.rank, 2 * exchange.rank + 1]
        named = [TensorDict({"y": torch.ones(1), "name": f"{i}.png"}, [1]) for i in ids]
        with pytest.raises(ArgumentError, match="to_dict"):
            gather_samples(named, exchange, ids=ids)
        scaled = Prediction(torch.ones(2))
        vars(scaled)["scale"] = exchange.rank
        with pytest.raises(ArgumentError, match="the attribute 'scale'"):
            gather_samples([scaled], exchange, ids=ids)
        records = [Prediction(i) for i in ids]
        with pytest.raises(ArgumentError, check=advises(r"convert a dataclass with vars\(\)")):
            gather_samples([records], exchange, ids=ids)
        result = gather_samples([[vars(x) for x in records]], exchange, ids=ids)
        assert [x["logits"] for x in result] == list(range(2 * size))


def test_float16_under_autocast() -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        x = torch.tensor([exchange.rank], dtype=torch.float16)
        with torch.autocast("cpu"):
            rows, records = gather_samples([(x, [{"x": x}])], exchange, ids=[exchange.rank])
        assert rows.dtype == records[1]["x"].dtype == torch.float16
        assert rows.tolist() == [0, 1]


def tokenize(ids: Any) -> dict[str, Any]:
    """Return a batch that is only as wide as its longest sample. Sample i has i + 1 tokens."""
    positions = torch.arange(int(max(ids)) + 1)
    mask = positions <= torch.as_tensor(ids)[:, None]
    pairs = mask[:, None] & mask[:, :, None]
    scores = torch.where(pairs, 0.5, math.nan).numpy()
    return {"tokens": positions.where(mask, -100), "mask": mask, "inner": {"scores": scores}}


@pytest.mark.parametrize("parts", [[[4, 0, 1, 3, 2]], [[0, 1], [3, 2, 4]], [[], [4, 0, 1], [3, 2]]])
def test_padding(parts: list[list[int]]) -> None:
    @on_ranks(len(parts))
    def _(exchange: Exchange) -> None:
        data: Any = range(5)
        ids = parts[exchange.rank]
        loader = DataLoader(data, batch_size=2, sampler=ids, collate_fn=tokenize)
        outputs = list(loader)
        assert_rejected("rows of shape.*pass padding_value=", outputs, loader, exchange)
        with pytest.raises(ArgumentError, match="bool, which cannot represent padding_value=-100"):
            gather_samples(outputs, exchange, ids=ids, padding_value=-100)

        values = {"tokens": -100, "mask": 0, "scores": math.nan}
        result = gather_samples(outputs, exchange, ids=ids, padding_value=values)
        torch.testing.assert_close(result, tokenize(data), equal_nan=True)
        tokens = [output["tokens"] for output in outputs]
        result = gather_samples(tokens, exchange, loader=loader, padding_value=-100)
        torch.testing.assert_close(result, tokenize(data)["tokens"])


@pytest.mark.slow
def test_padding_of_registered_classes_by_key() -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        ids = [exchange.rank]
        outputs = [CONTAINERS["model output"](torch.ones(1, 1 + exchange.rank))]
        with pytest.raises(ArgumentError, match=r"padding_value=1, but .*padding_value=0"):
            gather_samples(outputs, exchange, ids=ids, padding_value=exchange.rank)
        result = gather_samples(outputs, exchange, ids=ids, padding_value={"logits": 7})
        assert result.logits.tolist() == [[1, 7], [1, 1]]
        pairs = [Pair(outputs[0].logits, ids)]
        result = gather_samples(pairs, exchange, ids=ids, padding_value={"first": 7})
        assert result.first.tolist() == [[1, 7], [1, 1]]


# ---- any loop over any loader --------------------------------------------------------------------


class Shard(IterableDataset[int]):
    def __init__(self, indices: range) -> None:
        self.indices = indices

    def __iter__(self) -> Iterator[int]:
        return iter(self.indices)  # With two workers, each sample comes twice.


class Loop(NamedTuple):
    samples: int
    batch_size: int
    sampler: str
    workers: int
    is_persistent: bool
    epochs: int
    resume_after: int | None
    habit: str


HABITS = ["none", "peek before", "peek after", "set_epoch late", "set_epoch after", "stop", "skip"]
LOOPS = st.builds(
    Loop,
    samples=st.integers(1, 13),
    batch_size=st.integers(1, 3),
    sampler=st.sampled_from(["shuffled", "in order", "list", "subset", "weighted", "stream"]),
    workers=st.sampled_from([0, 0, 0, 0, 1, 2]),
    is_persistent=st.booleans(),
    epochs=st.integers(1, 3),
    resume_after=st.sampled_from([None, None, None, 0, 1, 2]),
    habit=st.sampled_from(HABITS),
)


def make_loader(loop: Loop, exchange: Exchange) -> Any:
    data: Any = range(loop.samples)
    own = data[exchange.rank :: exchange.size]
    samplers: dict[str, Any] = {
        "shuffled": DistributedSampler(data),
        "in order": DistributedSampler(data, shuffle=False),
        "list": list(reversed(own)),
        "subset": SubsetRandomSampler(own),
        "weighted": WeightedRandomSampler([1] * len(data), 5),
        "stream": None,
    }
    kind: Any = DataLoader if loop.resume_after is None else StatefulDataLoader
    return kind(
        Shard(own) if loop.sampler == "stream" else data,
        batch_size=loop.batch_size,
        sampler=samplers[loop.sampler],
        num_workers=loop.workers,
        persistent_workers=loop.is_persistent and loop.workers > 0,
    )


def run_loop(loop: Loop, exchange: Exchange) -> Iterator[bool]:
    """Check each epoch, and yield whether ``loader=`` was accepted."""
    loader = make_loader(loop, exchange)
    if loop.resume_after is not None:
        earlier = make_loader(loop, exchange)
        list(itertools.islice(earlier, loop.resume_after))
        loader.load_state_dict(earlier.state_dict())
    set_epoch = getattr(loader.sampler, "set_epoch", lambda _: None)
    for epoch in range(loop.epochs):
        if loop.habit == "peek before":
            next(iter(loader), None)
        if loop.habit != "set_epoch late":
            set_epoch(epoch)
        iterator = iter(loader)
        set_epoch(epoch)
        start = 1 if loop.habit == "skip" else 0
        stop = 2 if loop.habit == "stop" else None
        batches = list(itertools.islice(iterator, start, stop))
        if loop.habit == "peek after":
            next(iter(loader), None)
        if loop.habit == "set_epoch after":
            set_epoch(epoch + 1)
        yield check_both_forms(batches, loader, exchange)


@pytest.mark.slow
@pytest.mark.ranks(1, 2, 3, timeout=280)
def test_any_loop_is_exact_or_rejected() -> None:
    multiprocessing.set_forkserver_preload([__name__])  # Saves each worker seconds of imports.
    loops: list[Loop] = []

    # The ranks must run the same loops, so all are drawn first, and none is shrunk.
    @settings(max_examples=80, derandomize=True, database=None, phases=[Phase.generate])
    @given(LOOPS)
    def draw(loop: Loop) -> None:
        loops.append(loop)

    draw()
    shared = [loops]
    dist.broadcast_object_list(shared)
    exchange = Exchange(Ring, RawDDPAdapter())
    outcomes = set()
    for loop in shared[0]:
        print(loop)  # A failure shows the last one.
        accepted = list(run_loop(loop, exchange))
        outcomes.update(accepted)
        is_whole = loop.resume_after is None and loop.habit not in ("stop", "skip")
        if is_whole and loop.sampler in ("in order", "list"):
            assert all(accepted)
    assert outcomes == {True, False}


@pytest.mark.ranks(1, 2, 3)
def test_stateful_loader_that_resumes_in_mid_pass() -> None:
    loop = Loop(12, 2, "shuffled", 0, is_persistent=False, epochs=1, resume_after=1, habit="none")
    assert list(run_loop(loop, Exchange(Ring, RawDDPAdapter()))) == [False]


# ---- under a Trainer -----------------------------------------------------------------------------


class Collector(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(()))
        self.exchange = Exchange(Ring, LightningAdapter(self), timeout=60)
        self.batches: list[Tensor] = []
        self.accepted: list[bool] = []

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.0)

    def training_step(self, batch: Tensor) -> Tensor:
        self.batches.append(batch)
        return self.weight * 2

    def validation_step(self, batch: Any) -> None:
        self.batches.append(batch["a"] if isinstance(batch, dict) else batch)

    def on_train_epoch_end(self) -> None:
        self.check(self.trainer.train_dataloader)

    def on_validation_epoch_end(self) -> None:
        loader = self.trainer.val_dataloaders
        self.check(loader["a"] if isinstance(loader, dict) else loader)

    def check(self, loader: Any) -> None:
        assert self.batches
        self.accepted.append(check_both_forms(self.batches, loader, self.exchange))
        self.batches = []


def numbers(count: int, **options: Any) -> DataLoader[Any]:
    data: Any = range(count)
    return DataLoader(data, **options)


@pytest.mark.slow
@pytest.mark.ranks(1, 2, 3)
def test_shuffled_training_loader_after_a_resume_or_in_a_second_fit(tmp_path: Path) -> None:
    def fit(loader: Any, epochs: int, checkpoint: Path | None = None) -> Any:
        trainer = make_trainer("lightning.pytorch", max_epochs=epochs, limit_train_batches=None)
        trainer.fit(module, loader, ckpt_path=checkpoint)
        return trainer

    module = Collector()
    loader = numbers(6, shuffle=True, num_workers=1)
    fit(loader, 1).save_checkpoint(tmp_path / "last.ckpt")
    trainer = fit(loader, 2, tmp_path / "last.ckpt")
    fit(trainer.train_dataloader, 1)  # Its workers start at epoch 1, and then the epoch is 0.
    assert module.accepted == [False] * 3


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(1, 2, 3)
def test_combined_loaders_and_a_random_subset() -> None:
    module = Collector()
    for loader in (
        CombinedLoader({"a": numbers(13), "b": numbers(5)}, "min_size"),
        CombinedLoader({"a": numbers(5), "b": numbers(13)}, "max_size_cycle"),
        numbers(13, sampler=SubsetRandomSampler(range(3, 11))),
        numbers(13),
    ):
        make_trainer("lightning.pytorch").validate(module, loader, verbose=False)
    assert module.accepted == [False, False, False, True]


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(1, 2, 3)
def test_manual_pass_during_the_sanity_check() -> None:
    class OwnPass(Collector):
        def on_validation_epoch_end(self) -> None:
            loader: Any = self.trainer.val_dataloaders
            self.batches = list(loader)
            self.check(loader)

        def on_train_epoch_end(self) -> None:
            pass

    module = OwnPass()
    make_trainer("lightning.pytorch", max_epochs=1).fit(module, numbers(6), numbers(13))
    assert module.accepted == [False, True]
