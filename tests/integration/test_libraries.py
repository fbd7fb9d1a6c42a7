"""Tests for the containers of other libraries, and for their conversions in the guide."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.testing import simulate

SIZES = pytest.mark.parametrize("size", [1, 2, 3])
NAMES: dict[str, Any] = {
    "string": str,
    "path": lambda rank: Path(f"{rank}.png"),
    "array": lambda rank: np.array([f"{rank}a", f"{rank}b"]),
    "list": lambda rank: [f"{rank}a", f"{rank}b"],
}


@pytest.fixture
def tensordict() -> Any:
    return pytest.importorskip("tensordict")


@pytest.fixture(params=["TensorDict", "tensorclass"])
def container(request: pytest.FixtureRequest, tensordict: Any) -> Any:
    class Sample:
        y: Tensor
        extra: Any = None

    if request.param == "TensorDict":
        return tensordict.TensorDict
    return tensordict.tensorclass(Sample)


@SIZES
@pytest.mark.parametrize("case", NAMES)
def test_non_tensor_entries_are_sent_in_a_dict(size: int, case: str, container: Any) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        batch = container(y=torch.ones(2), extra=NAMES[case](exchange.rank), batch_size=[2])
        for operation in (exchange.shift, exchange.all_gather):
            with pytest.raises(ArgumentError, match=r"cannot send .*\.to_dict\(\)"):
                operation(batch)
        plain = batch.to_dict()
        if case == "array":
            with pytest.raises(ArgumentError, match=r"got ndarray .*Convert it to a tensor, list"):
                exchange.shift(plain)
            plain["extra"] = plain["extra"].tolist()
        received = container(**exchange.shift(plain), batch_size=[2])
        expected = NAMES[case]((exchange.rank - 1) % size)
        assert np.array_equal(received.to_dict()["extra"], expected)

    simulate(size, program)


@SIZES
def test_batch_size_follows_the_tensors(size: int, container: Any, tensordict: Any) -> None:
    def make(rows: int) -> Any:
        y = torch.ones(rows, 2)
        nested = tensordict.TensorDict(z=y, batch_size=[rows, 2])
        return container(y=y, extra=nested, batch_size=[rows], names=["row"])

    def check(batch: Any, rows: int) -> None:
        assert type(batch) is container
        assert batch.batch_size == (rows,)
        assert batch.get("extra").batch_size == (rows, 2)
        assert batch.names == ["row"]

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        uneven = make(exchange.rank)
        check(exchange.all_gather(make(2)), 2 * size)
        check(exchange.all_gather(uneven), sum(range(size)))
        check(exchange.scatter(make(2 * size), 0), 2)
        check(exchange.reduce_scatter(make(size)), 1)
        check(exchange.broadcast(uneven, size - 1), size - 1)
        check(exchange.shift(uneven, shapes="discover"), (exchange.rank - 1) % size)

    simulate(size, program)


def test_number_of_batch_dimensions_is_compared(container: Any) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        exchange.shift(container(y=torch.ones(2), batch_size=[2] * exchange.rank))

    with pytest.raises(ExchangeMismatch):
        simulate(2, program)


def test_batch_size_that_no_tensor_shows_is_rejected(tensordict: Any) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        lazy = tensordict.lazy_stack([tensordict.TensorDict(y=torch.ones(3))] * 2)
        with_empty = tensordict.TensorDict(y=torch.ones(2, 3), info={}, batch_size=[2])
        for batch in (lazy, with_empty):
            with pytest.raises(ArgumentError, match=r"batch size .*\.to_dict\(\)"):
                exchange.all_gather(batch)
            assert exchange.all_gather(batch.to_dict())["y"].shape == (4, 3)

    simulate(2, program)


@pytest.mark.slow
@pytest.mark.ranks(2)
@pytest.mark.parametrize("name", ["TensorDict", "BatchEncoding", "BatchFeature", "CausalLMOutput"])
def test_compiled_and_eager_ranks_gather_a_container(name: str) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    items = {"logits": torch.full((2, 2), exchange.rank)}
    if name == "TensorDict":
        batch = pytest.importorskip("tensordict").TensorDict(items, [2])
    elif name == "CausalLMOutput":
        batch = pytest.importorskip("transformers.modeling_outputs").CausalLMOutput(**items)
    else:
        batch = getattr(pytest.importorskip("transformers"), name)(items)

    def gather(batch: Any) -> Any:
        return exchange.all_gather(batch, shapes="same")

    assert type(gather(batch)) is type(batch)
    run = torch.compile(gather, fullgraph=True, backend="eager") if exchange.rank else gather
    assert run(batch)["logits"][:, 0].tolist() == [0, 0, 1, 1]


@SIZES
def test_conversion_of_configurations(size: int) -> None:
    omegaconf = pytest.importorskip("omegaconf").OmegaConf

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        args = Namespace(seed=exchange.rank, layers=[1, 2])
        config = omegaconf.create({"seed": exchange.rank, "layers": [1, "${seed}"]})
        for rejected in (args, config):
            with pytest.raises(ArgumentError, match="Convert it to a tensor, list or dict"):
                exchange.broadcast(rejected, 0)
        assert Namespace(**exchange.broadcast(vars(args), 0)) == Namespace(seed=0, layers=[1, 2])
        plain = exchange.broadcast(omegaconf.to_container(config, resolve=True), 0)
        assert omegaconf.create(plain).layers == [1, 0]
        assert exchange.broadcast(omegaconf.create({"seed": exchange.rank}), 0).seed == 0

    simulate(size, program)


@SIZES
@pytest.mark.matrix
@pytest.mark.third_party
def test_conversion_of_a_batch_of_graphs(size: int) -> None:
    from torch_geometric.data import Batch, Data

    def make(rank: int) -> Any:
        graph = Data(x=torch.full((rank + 2, 3), rank), edge_index=torch.tensor([[0], [rank + 1]]))
        return Batch.from_data_list([graph] * (rank + 1))

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        batch = make(exchange.rank)
        with pytest.raises(ArgumentError, match="got DataBatch"):
            exchange.shift(batch)
        graphs = exchange.shift([g.to_dict() for g in batch.to_data_list()], shapes="discover")
        received = Batch.from_data_list([Data(**g) for g in graphs])
        torch.testing.assert_close(received.to_dict(), make((exchange.rank - 1) % size).to_dict())

    simulate(size, program)
