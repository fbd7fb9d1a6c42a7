"""Channels-last tensors aren't converted on the way, and a result's layout is its own rank's."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Graph, Ring
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.transports import TRANSPORTS, use_transport

CHANNELS_LAST = {4: torch.channels_last, 5: torch.channels_last_3d}
SHAPES = {"inline": (2, 3, 4, 5), "video": (1, 3, 2, 4, 5), "message": (2, 3, 128, 100)}
CALLS: dict[str, Callable[[Exchange, Tensor], Any]] = {
    "shift": lambda e, x: e.shift(x),
    "async shift": lambda e, x: e.shift(x, async_op=True).wait(),
    "discovering shift": lambda e, x: e.shift(x, shapes="discover"),
    "pytree": lambda e, x: e.shift((x[:, :2].contiguous(), x, 2 * x))[1],
    "all_gather": lambda e, x: e.all_gather(x),
    "all_reduce": lambda e, x: e.all_reduce(x),
    "broadcast": lambda e, x: e.broadcast(x, 0),
}


def step(ring: Exchange, name: str, shape: tuple[int, ...], *, is_last: bool) -> list[Any]:
    memory_format = CHANNELS_LAST[len(shape)] if is_last else torch.contiguous_format
    values = torch.randn(shape, generator=torch.Generator().manual_seed(ring.rank))
    x = values.to(ring.device, memory_format=memory_format).requires_grad_()
    y = CALLS[name](ring, x)
    assert y.is_contiguous(memory_format=memory_format)
    ring.join(y.mul_(ring.rank + 1).square().sum()).backward()
    return [y, x.grad]


def check_layouts(ring: Exchange, name: str, shape: tuple[int, ...]) -> None:
    expected = step(ring, name, shape, is_last=False)
    for ranks in (range(ring.size), [0], [1]):
        assert_close(step(ring, name, shape, is_last=ring.rank in ranks), expected, rtol=0, atol=0)


@pytest.mark.sample("inline-pytree", "video-all_gather", "message-async shift")
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("shape", SHAPES)
def test_layouts_may_differ_across_ranks(shape: str, name: str) -> None:
    simulate(3, lambda adapter: check_layouts(Exchange(Ring(), adapter), name, SHAPES[shape]))


@pytest.mark.slow
@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.ranks(2)
def test_layouts_between_processes(transport: str, monkeypatch: pytest.MonkeyPatch) -> None:
    use_transport(transport, monkeypatch)
    for name in CALLS:
        check_layouts(Exchange(Ring(), RawDDPAdapter()), name, SHAPES["message"])


@pytest.mark.slow
@pytest.mark.parametrize("verify", [True, False])
@accelerator.ranks(2)
def test_layouts_on_an_accelerator(*, verify: bool) -> None:
    for name in CALLS:
        check_layouts(Exchange(Ring(), RawDDPAdapter(), verify=verify), name, SHAPES["inline"])


@pytest.mark.parametrize("name", ["shift", "all_gather"])
def test_nothing_is_converted(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    conversions = []
    contiguous = Tensor.contiguous

    def record(x: Tensor, **options: Any) -> Tensor:
        result = contiguous(x, **options)
        conversions.append(result is not x)
        return result

    def program(adapter: Adapter) -> None:
        x = torch.ones(SHAPES["message"]).to(memory_format=torch.channels_last)
        CALLS[name](Exchange(Ring(), adapter), x)

    monkeypatch.setattr(Tensor, "contiguous", record)
    simulate(2, program)
    assert conversions
    assert not any(conversions)


def test_samples_of_a_channels_last_batch_are_contiguous_under_vmap() -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring(), adapter)
        x = torch.ones(SHAPES["inline"]).to(memory_format=torch.channels_last)
        torch.vmap(lambda sample: ring.shift(sample).view(-1))(x)

    simulate(2, program)


def test_result_without_a_channels_last_template_is_contiguous() -> None:
    def program(adapter: Adapter) -> bool:
        graph = Exchange(Graph(3, [(0, 1), (0, 2), (1, 0)]), adapter)
        image = torch.ones(SHAPES["inline"]).to(memory_format=torch.channels_last)
        trees = [[torch.ones(2), image], [image], []][graph.rank]
        return graph.neighbor_all_to_all(trees, shapes="discover")[0].is_contiguous()

    assert simulate(3, program)[0]


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_compiled_code_gets_the_strides_that_it_expects() -> None:
    def flat_shift(x: Tensor) -> Tensor:
        return ring.shift(x).flatten() + 1

    ring = Exchange(Ring(), RawDDPAdapter())
    x = torch.randn(SHAPES["inline"]).to(memory_format=torch.channels_last)
    with torch.no_grad():
        assert_close(torch.compile(flat_shift, fullgraph=True)(x), flat_shift(x))
