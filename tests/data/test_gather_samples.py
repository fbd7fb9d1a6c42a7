"""Tests for ``gather_samples`` with ``loader=``, and for the kinds of outputs."""

from __future__ import annotations

import importlib
import pickle
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal

import lightning
import numpy as np
import pytest
import pytorch_lightning  # noqa: F401 - Import once, before ranks are forked.
import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Subset,
)

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Adapter,
    Exchange,
    Mesh,
    Ring,
    distributed_sampler,
    even_steps,
    gather_samples,
)
from collectives.errors import ArgumentError
from collectives.parallel import full_tensor, shard
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.lightning_runners import GroupEnvironment
from tests.support.samples import Pair, assert_rejected, make_trainer, on_ranks

pytestmark = pytest.mark.filterwarnings("ignore:::lightning", "ignore:::pytorch_lightning")

Loader = DataLoader[Any]


def samples(count: int) -> Any:
    return [{"x": torch.tensor([i, -i]), "file": f"é\n{i}.png"} for i in range(count)]


def split(exchange: Exchange, count: int = 7, *, shuffle: bool = False, **options: Any) -> Loader:
    dataset = samples(count)
    sampler: Any = DistributedSampler(dataset, exchange.size, exchange.rank, shuffle=shuffle)
    return DataLoader(dataset, sampler=sampler, **{"batch_size": 2, **options})


def evaluate(loader: Any, exchange: Exchange) -> Any:
    return gather_samples(list(loader), exchange, loader=loader)


def expect(result: Any, indices: Any) -> None:
    assert result["x"].tolist() == [[i, -i] for i in indices]
    assert result["file"] == [f"é\n{i}.png" for i in indices]


# ---- results -------------------------------------------------------------------------------------


@pytest.mark.sample(4)
@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("count", [1, 7, 30])
@pytest.mark.parametrize("batch_size", [None, 1, 4])
def test_rows_are_in_dataset_order(size: int, count: int, batch_size: int | None) -> None:
    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        expect(evaluate(split(exchange, count, batch_size=batch_size), exchange), range(count))
        shuffled: Any = split(exchange, count, shuffle=True, batch_size=batch_size)
        expect(evaluate(shuffled, exchange), range(count))
        outputs = list(shuffled)
        shuffled.sampler.set_epoch(1)
        assert_rejected("epoch may have changed.*ids=", outputs, shuffled, exchange)


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
def test_kinds_of_outputs(mode: Any) -> None:
    def step(x: Tensor, reverse: bool = False) -> dict[Any, Any]:
        output = {
            "pair": Pair(x.double().requires_grad_() * 2, (x > 2, None)),
            "numbers": x.tolist(),
            "ragged": [list(range(i)) for i in x.tolist()],
            0: (x.bfloat16(), tuple(map(str, x.tolist()))),
            "array": x.flip(0).numpy()[::-1],
        }
        return dict(reversed(output.items())) if reverse else output

    @on_ranks(3)
    def _(exchange: Exchange) -> None:
        data: Any = range(7)
        sampler: Any = DistributedSampler(data, 3, exchange.rank)
        loader = DataLoader(data, batch_size=2, sampler=sampler)
        with mode():
            outputs = [step(x, reverse=exchange.rank == 1) for x in loader]
            result = gather_samples(outputs, exchange, loader=loader)
        expected = step(torch.arange(7))
        assert type(result["pair"]) is Pair
        assert not result["pair"].first.requires_grad
        torch.testing.assert_close(result["pair"], expected["pair"], rtol=0, atol=0)
        torch.testing.assert_close(result[0][0], expected[0][0], rtol=0, atol=0)
        assert result[0][1] == list("0123456")
        assert result["numbers"] == list(range(7))
        assert result["ragged"] == expected["ragged"]
        assert isinstance(result["array"], np.ndarray)
        assert result["array"].tolist() == list(range(7))


def detection(index: int, device: torch.device | str = "cpu") -> dict[str, Any]:
    """Return the record of an image. Every third has no boxes, and only one has a mask."""
    count = index % 3
    record = {
        "boxes": torch.arange(4.0 * count, device=device).view(4, count).t() + index,
        "labels": torch.full((count,), index),
        "id": torch.tensor(index, device=device),
        "areas": np.arange(count, dtype=np.float32)[::-1],
        "parts": [(torch.ones(part, dtype=torch.bfloat16), None) for part in range(count)],
        "file": f"é\n{index}.png",
    }
    if index == 1:
        record["mask"] = torch.eye(2, dtype=torch.bool)
    return record


def detections(indices: Any, device: torch.device | str = "cpu") -> list[dict[str, Any]]:
    return [detection(int(index), device) for index in indices]


def numbers(exchange: Exchange, count: int, batch_size: int | None) -> Loader:
    data: Any = range(count)
    sampler: Any = DistributedSampler(data, exchange.size, exchange.rank)
    return DataLoader(data, batch_size=batch_size, sampler=sampler)


@pytest.mark.sample(4)
@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("count", [1, 7])
@pytest.mark.parametrize("batch_size", [1, 2, 4])
def test_a_record_for_each_sample(size: int, count: int, batch_size: int) -> None:
    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        loader = numbers(exchange, count, batch_size)
        expected = detections(range(count))
        result = gather_samples([detections(x) for x in loader], exchange, loader=loader)
        assert repr(result) == repr(expected)
        for record in result:
            assert record["boxes"].untyped_storage().nbytes() == record["boxes"].nbytes
        outputs = [{"ids": x, "found": detections(x)} for x in loader]
        result = gather_samples(outputs, exchange, loader=loader)
        assert repr(result) == repr({"ids": torch.arange(count), "found": expected})


def test_records_of_different_layouts_keep_their_order_and_their_own_memory() -> None:
    def record(i: int) -> Any:
        return [
            {"x": torch.full((i, 2), i), "y": {"z": torch.tensor(i / 2), "none": None}},
            {"x": np.full((2, i), i), "names": [str(i)] * i},
            {"x": torch.full((20_000,), i), "pair": (torch.ones(i), i)},
            [i] * i,
            {},
        ][i % 5]

    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Ring, adapter)
        ids = list(range(exchange.rank, 27, 2))
        return gather_samples([[record(i) for i in ids]], exchange, ids=ids)

    for records in simulate(2, program):
        assert repr(records) == repr([record(i) for i in range(27)])
        assert all(row["x"].untyped_storage().nbytes() == row["x"].nbytes for row in records[::5])


def test_plain_records_with_tuples_as_keys_alongside_records_with_tensors() -> None:
    records = [{"x": torch.ones(1)}, {(1, 2): 3}]

    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        outputs = [[record] for record in records] if exchange.rank else []
        assert gather_samples(outputs, exchange, ids=range(len(outputs))) == records


def test_records_keep_equal_keys_of_different_types() -> None:
    records = [{key: torch.ones(1)} for key in (1, True, 1.0)] * 2

    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Ring, adapter)
        ids = list(range(exchange.rank, 6, 2))
        return gather_samples([[records[i] for i in ids]], exchange, ids=ids)

    assert repr(simulate(2, program)) == repr([records] * 2)


def test_records_with_an_idle_rank_or_without_a_batch_size() -> None:
    @on_ranks(3)
    def _(exchange: Exchange) -> None:
        data: Any = range(5)
        loader = DataLoader(data, batch_size=2, sampler=[[], [4, 0, 1], [3, 2]][exchange.rank])
        result = gather_samples([detections(x) for x in loader], exchange, loader=loader)
        assert repr(result) == repr(detections(data))
        loader = numbers(exchange, 5, batch_size=None)
        result = gather_samples([[detection(index)] for index in loader], exchange, loader=loader)
        assert repr(result) == repr([[record] for record in detections(data)])


@pytest.mark.parametrize("batch_size", [1, 2, 4])
@pytest.mark.parametrize("rows", [2, 4])
def test_lengths_never_decide_between_samples_and_fields(batch_size: int, rows: int) -> None:
    def masks(indices: Tensor) -> list[Tensor]:
        return [torch.arange(rows) + 10 * index for index in indices]

    def records(indices: Tensor) -> list[dict[str, Tensor]]:
        return [{"mask": mask} for mask in masks(indices)]

    unclear: list[Callable[[Tensor], object]] = [
        masks,
        lambda x: {"masks": [mask.numpy() for mask in masks(x)]},
        lambda x: (x, tuple(records(x))),
        lambda x: [x, -x],
    ]

    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        loader = numbers(exchange, 8, batch_size)
        for step in unclear:
            message = r"samples or fields.*for mask in masks.*list\(targets\).*tuple\(batch\)"
            assert_rejected(message, [step(x) for x in loader], loader, exchange)
        # These are the remedies.
        outputs = [(records(x), (x, -x), ({"a": x}, {"b": x})) for x in loader]
        x = torch.arange(8)
        expected = (records(x), (x, -x), ({"a": x}, {"b": x}))
        torch.testing.assert_close(gather_samples(outputs, exchange, loader=loader), expected)


def test_without_a_batch_size() -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        data: Any = torch.arange(5)
        sampler: Any = DistributedSampler(data, 2, exchange.rank)
        loader = DataLoader(data, batch_size=None, sampler=sampler)
        outputs = [(str(int(x)), int(x)) for x in loader]
        assert gather_samples(outputs, exchange, loader=loader) == (list("01234"), data.tolist())
        batches = BatchSampler(sampler, batch_size=2, drop_last=False)
        loader = DataLoader(data, batch_size=None, sampler=batches)
        assert evaluate(loader, exchange).tolist() == data.tolist()


@pytest.mark.parametrize("parts", [[[4, 0, 1, 3, 2]], [[], [4, 0, 1], [3, 2]]])
@pytest.mark.parametrize("batch_size", [None, 1, 2])
def test_paths_and_arrays_of_strings(parts: list[list[int]], batch_size: int | None) -> None:
    names = np.array(["oak", "", "é\nrable", "Douglas fir", "yew"])
    pairs = np.stack([names, names[::-1]], axis=1)
    files = [Path("trees", f"{name}.png") for name in names]
    records = [{"file": file, "id": torch.tensor(i)} for i, file in enumerate(files)]

    def step(index: Any) -> dict[str, Any]:
        """Return arrays that are only as wide as the strings of this batch."""
        output: dict[str, Any] = {
            "names": np.array(names[index].tolist()),
            "pairs": np.array(pairs[index].tolist()),
            "objects": np.array(names[index].tolist(), dtype=object),
        }
        if isinstance(index, int):
            return {**output, "files": files[index]}
        output["files"] = [files[i] for i in index]
        output["zipped"] = tuple(output["files"])
        output["records"] = [records[i] for i in index]
        return output

    @on_ranks(len(parts))
    def _(exchange: Exchange) -> None:
        data: Any = range(5)
        loader = DataLoader(data, batch_size, sampler=parts[exchange.rank], collate_fn=lambda x: x)
        result = gather_samples([step(index) for index in loader], exchange, loader=loader)
        assert repr(result["names"]) == repr(names)
        assert repr(result["pairs"]) == repr(pairs)
        assert repr(result["objects"]) == repr(names.astype(object))
        assert result["files"] == files
        if batch_size is not None:
            assert result["zipped"] == files
            assert result["records"] == records
            outputs = [[{"names": names}] * len(index) for index in loader]
            assert_rejected(r"of dtype <U11.*tolist\(\)", outputs, loader, exchange)
            remedied = [[{"names": names.tolist()}] * len(index) for index in loader]
            assert (
                gather_samples(remedied, exchange, loader=loader) == [{"names": names.tolist()}] * 5
            )


@pytest.mark.parametrize("unit", ["D", "ns"])
def test_dates_are_sent_as_strings(unit: str) -> None:
    dates = np.arange(7).astype(f"datetime64[{unit}]")

    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        loader = numbers(exchange, 7, batch_size=2)
        outputs = [dates[index.tolist()] for index in loader]
        assert_rejected(rf"dtype datetime64\[{unit}\].*astype\(str\)", outputs, loader, exchange)
        result = gather_samples([x.astype(str) for x in outputs], exchange, loader=loader)
        assert repr(result.astype("datetime64")) == repr(dates)


@pytest.mark.parametrize(
    ("mode", "parts", "evaluated"),
    [
        (None, [[], [4, 0, 1, 5, 6], [3, 2]], range(7)),
        ("max_size", [[], [4, 0, 1, 5, 6], [3, 2]], range(7)),
        ("min_size", [[6], [4, 0], [3, 2]], [0, 2, 3, 4, 6]),
    ],
)
def test_uneven_loaders(mode: Literal["max_size"] | None, parts: Any, evaluated: Any) -> None:
    @on_ranks(3)
    def _(exchange: Exchange) -> None:
        loader = DataLoader(samples(7), batch_size=2, sampler=parts[exchange.rank])
        if mode is not None:
            loader = even_steps(loader, exchange, mode=mode)
        expect(evaluate(loader, exchange), evaluated)


def test_samples_that_were_not_evaluated_have_no_row() -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        expect(evaluate(split(exchange, 10, drop_last=True), exchange), range(8))
        loader = split(exchange, 10)
        first, _, last = loader
        assert_rejected("1 outputs for 3 batches.*ids=", [first], loader, exchange)
        expect(gather_samples([first, None, last], exchange, loader=loader), [0, 1, 2, 3, 8, 9])


def test_a_shared_subset_keeps_its_own_order() -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        dataset = Subset(samples(7), [5, 1, 3])
        loader = DataLoader(dataset, sampler=DistributedSampler(dataset, 2, exchange.rank))
        expect(evaluate(loader, exchange), [5, 1, 3])


@pytest.mark.parametrize("shape", [(1, 2), (2, 2)])
def test_ranks_that_split_each_sample(shape: tuple[int, int]) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Mesh(shape, axes=("dp", "cp")), adapter)
        dataset = samples(7)
        sampler = distributed_sampler(dataset, exchange, replicate="cp")
        loader = DataLoader(dataset, batch_size=2, sampler=sampler)
        outputs = [{**batch, "x": shard(batch["x"], exchange, {1: "cp"})} for batch in loader]
        assert_rejected(
            r"\['x'\] contains a ShardedTensor.*parallel.full_tensor", outputs, loader, exchange
        )
        expect(gather_samples([full_tensor(x) for x in outputs], exchange, loader=loader), range(7))

    simulate(shape[0] * shape[1], program)


# ---- errors, which all ranks raise ---------------------------------------------------------------


@pytest.mark.parametrize(
    ("message", "change"),
    [
        ("4 outputs for 2 batches", lambda outputs: outputs * 2),
        ("1 rows, but its batch has 2", lambda outputs: outputs[::-1]),
        ("expected a list of outputs, got Tensor", torch.cat),
        ("single value for the entire batch", lambda outputs: [x.sum() for x in outputs]),
        ("single value for the entire batch", lambda outputs: [(x, 0.5) for x in outputs]),
        ("single value for the entire batch", lambda outputs: ["ab", "c"]),
        (r"shape \(1,\), but .*\(2,\) in earlier outputs", lambda x: [x[0], x[1][:, :1]]),
        (r"shape \(1,\), but .*\(2,\) on lower ranks", lambda outputs: [x[:, :1] for x in outputs]),
        ("float32 .*, but int64 .* on lower ranks", lambda outputs: [x.float() for x in outputs]),
        ("is a dict, but int64", lambda outputs: [{"x": x} for x in outputs]),
        ("contains an object of type object", lambda outputs: [object()]),
        ("contains an array of dtype object", lambda outputs: [np.array([{}, "b"])]),
        ("contains an array of dtype .S1", lambda outputs: [np.array([b"a", b"b"])]),
        ("single value for the entire batch", lambda outputs: [np.array("ab")]),
        ("single value for the entire batch", lambda outputs: [Path("ab")]),
        ("1 rows, but its batch has 2", lambda outputs: [np.array(["ab"])]),
        ("contains an object of type Pair", lambda outputs: [[Pair(x, x) for x in outputs[0]]]),
        ("contains a key that is not", lambda outputs: [[{(0, 1): x} for x in outputs[0]]]),
        ("expected a dense tensor", lambda outputs: [[{"x": x.to_sparse()} for x in outputs[0]]]),
        ("single value for the entire batch", lambda outputs: [(0.5, 0.9)]),
        ("samples or fields", lambda outputs: [[("a", "b"), ("c", "d")]]),
        ("expected a dense tensor", lambda outputs: [x.to_sparse() for x in outputs]),
    ],
)
def test_wrong_outputs_on_one_rank(message: str, change: Callable[[Any], Any]) -> None:
    @on_ranks(3)
    def _(exchange: Exchange) -> None:
        loader = split(exchange)
        outputs = [batch["x"] for batch in loader]
        if exchange.rank == 1:
            outputs = change(outputs)
        if len(outputs) == 1:
            outputs.append(None)
        assert_rejected(f"on rank 1, .*{message}", outputs, loader, exchange)


@pytest.mark.ranks(2)
def test_other_objects_name_all_gather_object(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    loader = DataLoader(samples(2), sampler=[rank])
    outputs = [[{rank}]]
    assert_rejected("of type set.*torch.distributed.all_gather_object", outputs, loader, exchange)
    gathered = [None, None]
    dist.all_gather_object(gathered, outputs)
    assert repr(gathered) == "[[[{0}]], [[{1}]]]"


def test_ranks_without_outputs() -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        loader = DataLoader(samples(1), sampler=[[0], []][exchange.rank])
        assert gather_samples([None], exchange, loader=loader) is None
        outputs = [Pair(batch["x"], batch["file"]) for batch in loader]
        assert_rejected("rank 1 has no outputs.*plain dicts", outputs, loader, exchange)


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(3))


@pytest.mark.parametrize(
    ("message", "loader"),
    [
        ("IterableDataset", DataLoader(Stream())),
        ("expected a single plain DataLoader, got list", [DataLoader(samples(2))] * 2),
        ("in_order=False", DataLoader(samples(2), num_workers=1, in_order=False)),
        ("read the arguments: TypeError", DataLoader(samples(2), sampler=["a key"])),
    ],
)
def test_wrong_loader_on_one_rank(message: str, loader: Any) -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        own = loader if exchange.rank == 1 else split(exchange)
        assert_rejected(f"on rank 1, .*{message}", [None, None], own, exchange)


def test_ranks_with_different_datasets_lose_no_samples() -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        dataset = samples(8)
        indices = range(4 * exchange.rank, 4 * exchange.rank + 4)
        own: Any = [dataset[i] for i in indices]
        subset = Subset(dataset, indices)
        cases: list[tuple[str, Loader]] = [
            ("ranks 0 and 1 both loaded index 0", DataLoader(own)),
            ("4 samples, but rank 1 has 3 samples", DataLoader(own[exchange.rank :])),
            ("the datasets differ: rank 0 has Subset", DataLoader(subset)),
            (
                "the datasets differ: rank 0 has Subset",
                DataLoader(subset, sampler=DistributedSampler(subset, 2, exchange.rank)),
            ),
            (r"once, got \[0, 0\]", DataLoader(own, sampler=DistributedSampler(own, 1, 0))),
        ]
        for message, loader in cases:
            assert_rejected(f"{message}.*ids=", list(loader), loader, exchange)
        expect(gather_samples(list(DataLoader(own)), exchange, ids=indices), range(8))


def test_samplers_that_do_not_divide_the_dataset() -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        loader: Any = split(exchange, shuffle=True)
        outputs = list(loader)
        loader.sampler.seed = exchange.rank
        assert_rejected("the samplers differ.*seed=0.*seed=1", outputs, loader, exchange)
        loader = DataLoader(samples(8), sampler=DistributedSampler(samples(8), 4, exchange.rank))
        missing = r"num_replicas=4.* once, got \[0, 1\], so samples are missing(?!.*ids=)"
        assert_rejected(missing, list(loader), loader, exchange)
        loader = DataLoader(samples(8), sampler=DistributedSampler(samples(8), 2, 0))
        missing = r"num_replicas=2.* once, got \[0, 0\], so samples are missing(?!.*ids=)"
        assert_rejected(missing, list(loader), loader, exchange)
        loader = DataLoader(samples(8), sampler=DistributedSampler(samples(8), 1, 0))
        assert_rejected(
            r"num_replicas=1.* once, got \[0, 0\].*ids=", list(loader), loader, exchange
        )


# ---- samplers with a state -----------------------------------------------------------------------


class Counting:
    """A sampler that counts its finished passes, and derives its order from their number."""

    def __init__(self, order: Callable[[int], Any]) -> None:
        self.order = order
        self.passes = 0

    def __iter__(self) -> Iterator[int]:
        yield from self.order(self.passes)
        self.passes += 1


def random_states(generator: torch.Generator) -> list[object]:
    torch_states = [torch.get_rng_state().tolist(), generator.get_state().tolist()]
    return [random.getstate(), pickle.dumps(np.random.get_state()), *torch_states]


@pytest.mark.parametrize("count", [2, 20])
@pytest.mark.parametrize("kind", ["torch", "generator", "numpy", "python", "counter"])
def test_a_changing_order_is_rejected_and_no_state_changes(kind: str, count: int) -> None:
    generator = torch.Generator()
    samplers: dict[str, Any] = {
        "torch": RandomSampler(range(count)),
        "generator": RandomSampler(range(count), generator=generator),
        "numpy": Counting(lambda _: np.random.permutation(count)),
        "python": Counting(lambda _: random.sample(range(count), count)),
        "counter": Counting(lambda passes: np.roll(range(count), passes)),
    }
    loader = DataLoader(samples(count), sampler=samplers[kind])
    exchange = Exchange(Ring, RawDDPAdapter(device="cpu", alone=True))
    for _ in range(10):  # Two samples often come in the same order twice.
        outputs = [batch for batch in loader]  # noqa: C416 - list() would call len().
        before = random_states(generator)
        assert_rejected("cannot determine the order.*ids=", outputs, loader, exchange)
        assert random_states(generator) == before


# ---- runtimes ------------------------------------------------------------------------------------


def make_module(namespace: str, *, clears: bool = True) -> Any:
    base: Any = importlib.import_module(namespace).LightningModule

    class Module(base):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(2, 1)
            self.exchange = Exchange(Ring, LightningAdapter(self), timeout=60)
            self.outputs: list[Any] = []
            self.results: list[Any] = []

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.0)

        def training_step(self, batch: Any) -> Any:
            return self.layer(batch["x"].float()).sum()

        def validation_step(self, batch: Any) -> None:
            self.outputs.append(batch)

        def test_step(self, batch: Any) -> None:
            self.outputs.append(batch)

        def predict_step(self, batch: Any, _index: int, dataloader_idx: int = 0) -> Any:  # noqa: ARG002
            return batch

        def on_validation_epoch_end(self) -> None:
            self.finish(self.trainer.val_dataloaders)

        def on_test_epoch_end(self) -> None:
            self.finish(self.trainer.test_dataloaders)

        def finish(self, loader: Any) -> None:
            self.results.append(gather_samples(self.outputs, self.exchange, loader=loader))
            if clears:
                self.outputs.clear()

    return Module()


@pytest.mark.slow
@pytest.mark.ranks(4)
@pytest.mark.parametrize("namespace", ["lightning.pytorch", "pytorch_lightning"])
def test_3250_samples_on_4_ranks_give_3250_rows_in_order(namespace: str) -> None:
    module = make_module(namespace)
    loader = DataLoader(samples(3250), batch_size=32)
    trainer = make_trainer(namespace)
    trainer.fit(module, loader, loader)
    trainer.test(module, loader, verbose=False)
    sanity_check, *passes = module.results
    expect(sanity_check, range(2 * 32 * 4))
    assert len(passes) == 3
    for result in passes:
        expect(result, range(3250))

    outputs = trainer.predict(module, loader)
    seen = trainer.predict_dataloaders.batch_sampler.seen_batch_indices
    expect(
        gather_samples(outputs, module.exchange, loader=trainer.predict_dataloaders), range(3250)
    )
    assert trainer.predict_dataloaders.batch_sampler.seen_batch_indices is seen
    assert_rejected("26 outputs for 102 batches", outputs, loader, module.exchange)


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_batch_limits_and_samplers_under_a_trainer(rank: int) -> None:
    namespace = "lightning.pytorch"
    module = make_module(namespace)
    exchange = module.exchange
    dataset = samples(7)
    plain = DataLoader(dataset, batch_size=2)
    make_trainer(namespace, limit_val_batches=1).fit(module, plain, plain)
    expect(module.results.pop(), range(4))

    shuffled = DataLoader(dataset, batch_size=2, shuffle=True)
    backward = DataLoader(dataset, batch_size=2, sampler=range(6, -1, -1))
    unbatched = DataLoader(dataset, batch_size=None)
    replicated = DataLoader(
        dataset, sampler=distributed_sampler(dataset, exchange, replicate="ring")
    )
    for loader in (shuffled, backward, unbatched, replicated):
        make_trainer(namespace).fit(module, plain, loader)
        expect(module.results.pop(), range(7))

    uneven = DataLoader(dataset, sampler=[[6], range(6)][rank])
    for loader in (uneven, even_steps(uneven, exchange, mode="max_size")):
        trainer = make_trainer(namespace, use_distributed_sampler=False)
        trainer.fit(module, plain, loader)
        expect(module.results.pop(), range(7))
        trainer.test(module, loader, verbose=False)
        expect(module.results.pop(), range(7))
    trainer = make_trainer(namespace, use_distributed_sampler=False)
    outputs = trainer.predict(module, even_steps(uneven, exchange, mode="min_size"))
    assert_rejected(
        'dropped 5 of 6 batches.*mode="max_size"', outputs, trainer.predict_dataloaders, exchange
    )
    idle = DataLoader(dataset, sampler=[[], range(7)][rank])
    trainer.test(module, even_steps(idle, exchange, mode="max_size"), verbose=False)
    expect(module.results.pop(), range(7))

    trainer = make_trainer(namespace)
    outputs = trainer.predict(module, [plain, backward])
    assert_rejected(
        "expected a single plain DataLoader", outputs, trainer.predict_dataloaders, exchange
    )
    for own, loader in zip(outputs, trainer.predict_dataloaders, strict=True):
        expect(gather_samples(own, exchange, loader=loader), range(7))


@pytest.mark.sample("ranks=2-1.0-12 outputs for 10")
@pytest.mark.ranks(2)
@pytest.mark.parametrize(("limit", "message"), [(1.0, "12 outputs for 10"), (3, "5 outputs for 3")])
def test_outputs_of_the_sanity_check_are_rejected(limit: float, message: str) -> None:
    module = make_module("lightning.pytorch", clears=False)
    loader = DataLoader(samples(20))
    with pytest.raises(ArgumentError, match=f"(?s){message} batches.*sanity check"):
        make_trainer("lightning.pytorch", limit_val_batches=limit).fit(module, loader, loader)


@pytest.mark.ranks(2)
def test_missing_outputs_are_detected_under_a_trainer() -> None:
    module = make_module("lightning.pytorch")
    trainer = make_trainer("lightning.pytorch")
    outputs = trainer.predict(module, DataLoader(samples(8)))
    assert_rejected(
        "3 outputs for 4 batches", outputs[1:], trainer.predict_dataloaders, module.exchange
    )


@pytest.mark.ranks(3)
def test_fabric() -> None:
    fabric = lightning.Fabric(
        accelerator="cpu", strategy="ddp", devices=3, plugins=[GroupEnvironment()]
    )
    fabric.launch()
    exchange = Exchange(Ring, FabricAdapter(fabric), timeout=60)
    plain = DataLoader(samples(7), batch_size=2)
    loader = fabric.setup_dataloaders(plain)
    even = fabric.setup_dataloaders(even_steps(plain, exchange, mode="min_size"))
    for wrapped in (loader, loader, even, even_steps(loader, exchange, mode="min_size")):
        expect(evaluate(wrapped, exchange), range(7))

    # Fabric reshuffles on every pass, so even the first pass is rejected.
    shuffled = DataLoader(samples(7), batch_size=2, shuffle=True)
    loader = fabric.setup_dataloaders(shuffled)
    even = fabric.setup_dataloaders(even_steps(shuffled, exchange, mode="min_size"))
    for wrapped in (
        loader,
        loader,
        even,
        even_steps(fabric.setup_dataloaders(shuffled), exchange, mode="min_size"),
    ):
        outputs: list[Any] = list(wrapped)
        assert_rejected("the sampler shuffles.*ids=", outputs, wrapped, exchange)
        expect(gather_samples(outputs, exchange, ids=[x["file"] for x in outputs]), range(7))


@accelerator.ranks(3)
def test_accelerator_tensors(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    uneven = DataLoader(samples(7), batch_size=2, sampler=[[], [4, 0, 1, 5, 6], [3, 2]][rank])
    for loader in (split(exchange, shuffle=True), uneven):
        with torch.inference_mode():
            outputs = [{**b, "x": b["x"].to(exchange.device), "host": b["x"]} for b in loader]
            result = gather_samples(outputs, exchange, loader=loader)
        assert result["x"].device == accelerator.device()
        assert result["host"].is_cpu
        expect(result, range(7))
        records = [detections(batch["x"][:, 0], exchange.device) for batch in loader]
        result = gather_samples(records, exchange, loader=loader)
        assert repr(result) == repr(detections(range(7), exchange.device))
        for dst in (0, 2):
            on_dst = gather_samples(records, exchange, loader=loader, dst=dst)
            assert repr(on_dst) == repr(result if rank == dst else None)

    ids = torch.tensor([[], [2, 0], [1]][rank], dtype=torch.int64, device=exchange.device)
    tokens = [ids[:, None].expand(-1, rank)] if rank else []
    result = gather_samples(tokens, exchange, ids=ids, padding_value=-1)
    assert result.device == accelerator.device()
    assert result.tolist() == [[0, -1], [1, 1], [2, -1]]
    on_dst = gather_samples(tokens, exchange, ids=ids, padding_value=-1, dst=0)
    torch.testing.assert_close(on_dst, result if rank == 0 else None)

    rows = torch.full((2, 3), rank, dtype=torch.float16, device=exchange.device)
    for root in (None, 1):
        with pytest.raises(ArgumentError, match="same id differ"):
            gather_samples([rows], exchange, ids=range(2), dst=root)
