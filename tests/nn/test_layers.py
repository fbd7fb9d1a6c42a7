"""A layer on shards gives what torch's gives on the whole field, values and gradients."""

from __future__ import annotations

import copy
import pickle
from typing import Any

import pytest
import torch
import torch._dynamo  # DDP does so, in every rank anew
from hypothesis import HealthCheck, given, reject, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ExchangeError, ExchangeMismatch
from collectives.nn import HaloConv1d, HaloConv2d, HaloConv3d, HaloPool2d
from collectives.testing import simulate

pytestmark = pytest.mark.filterwarnings("ignore:Using padding='same' with even kernel")
Sizes = tuple[tuple[int, ...], ...]  # of the shards along each axis
CONVS = {nn.Conv1d: HaloConv1d, nn.Conv2d: HaloConv2d, nn.Conv3d: HaloConv3d}


def sharded(plain: Any, exchange: Exchange, **options: Any) -> nn.Module:
    """The layer on shards that belongs to one of torch's; the last dims lie along the axes."""
    dims = {i - len(exchange.topology.shape): i for i in range(len(exchange.topology.shape))}  # type: ignore[attr-defined]
    options = {"exchange": exchange, "dims": dims, **options}
    if type(plain) not in CONVS:
        return HaloPool2d(plain, **options)
    names = "in_channels out_channels kernel_size stride padding dilation groups padding_mode"
    options |= {name: getattr(plain, name) for name in names.split()}
    layer = CONVS[type(plain)](dtype=torch.float64, **options)
    layer.load_state_dict(plain.state_dict())
    return layer


def weighed(y: Tensor) -> Tensor:
    """A loss whose gradient differs from place to place."""
    return (y * torch.sin(3 * y.detach() + 1)).sum()


def gradients(layer: nn.Module, x: Tensor) -> list[Tensor]:
    return [t.grad for t in (x, *layer.parameters()) if t.grad is not None]


def join(parts: list[Tensor], shape: tuple[int, ...]) -> Tensor:
    """The field of all ranks' shards."""
    for dim, n in zip(range(-1, -1 - len(shape), -1), reversed(shape), strict=True):
        parts = [torch.cat(parts[i : i + n], dim) for i in range(0, len(parts), n)]
    return parts[0]


def check_equal(plain: nn.Module, mesh: Mesh, sizes: Sizes, **options: Any) -> None:
    """Compare a layer on shards with torch's on the whole field."""
    # All negative: zeros of a padding that won a maximum would show.
    whole = torch.randn(1, 2, *map(sum, sizes), dtype=torch.float64) - 5

    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(mesh, adapter)
        x = whole
        for dim, (at, rows) in enumerate(zip(mesh.coords(exchange.rank), sizes, strict=True), 2):
            x = x.narrow(dim, sum(rows[:at]), rows[at])
        x = x.clone().requires_grad_()
        layer = sharded(plain, exchange, **options)
        y = layer(x)
        exchange.join(weighed(y)).backward()
        return [y.detach(), *gradients(layer, x)]

    outputs, inputs, *weights = zip(*simulate(mesh.size, program), strict=True)
    x = whole.requires_grad_()
    y = plain(x)
    if not y.isfinite().all():
        reject()  # a dilated window of a pool can miss the field, which has no gradient
    weighed(y).backward()
    # A weight's gradient on one rank is that of its shard's outputs: the ranks' sum is the whole.
    ours = join(list(outputs), mesh.shape), join(list(inputs), mesh.shape), *map(sum, weights)
    for mine, expected in zip(ours, [y.detach(), *gradients(plain, x)], strict=True):
        torch.testing.assert_close(mine, expected, rtol=1e-11, atol=1e-11)


def pairs(low: int, high: int) -> st.SearchStrategy[tuple[int, int]]:
    return st.tuples(st.integers(low, high), st.integers(low, high))


@st.composite
def layers(draw: st.DrawFn) -> nn.Module:
    kernel, stride, dilation = draw(pairs(1, 5)), draw(pairs(1, 3)), draw(pairs(1, 2))
    kind = draw(st.sampled_from(["convolution", "maximum", "average"]))
    if kind == "convolution":
        same = draw(st.booleans())
        mode: Any = draw(st.sampled_from(["zeros", "reflect", "replicate", "circular"]))
        return nn.Conv2d(
            2, 4, kernel, 1 if same else stride, "same" if same else draw(pairs(0, 3)), dilation,
            groups=draw(st.sampled_from([1, 2])), padding_mode=mode, dtype=torch.float64,
        )  # fmt: skip
    padding = kernel[0] // 2, draw(st.integers(0, kernel[1] // 2))
    if kind == "maximum":
        return nn.MaxPool2d(kernel, stride, padding, dilation)
    return nn.AvgPool2d(
        kernel, stride, padding, False, draw(st.booleans()), draw(st.sampled_from([None, 3]))
    )  # fmt: skip


@settings(
    max_examples=60, suppress_health_check=[HealthCheck.filter_too_much, HealthCheck.too_slow]
)
@given(
    plain=layers(), shape=st.sampled_from([(1, 1), (1, 2), (2, 1), (2, 2), (3, 2)]), data=st.data()
)
def test_a_layer_on_shards_is_that_on_the_whole_field(
    plain: nn.Module, shape: tuple[int, int], data: st.DataObject
) -> None:
    sizes = tuple(tuple(data.draw(st.integers(3, 9)) for _ in range(n)) for n in shape)
    # What the axes do beyond the field does not matter, but for "circular".
    periodic = getattr(plain, "padding_mode", "") == "circular" or data.draw(st.booleans())
    try:
        check_equal(plain, Mesh(shape, periodic=periodic), sizes)
    except (ArgumentError, ExchangeMismatch) as error:
        assert "expected shards of at least" in str(error) or "does not fit" in str(error)  # noqa: PT017
        reject()


@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("stride", [1, 2])
def test_a_line_of_uneven_shards(size: int, stride: int) -> None:
    plain = nn.Conv1d(2, 4, 3, stride, padding=1, dtype=torch.float64)
    check_equal(plain, Mesh((size,)), ((5, 3, 4, 1, 2)[:size],))


def test_three_dims_and_a_rank_without_any_output() -> None:
    plain = nn.Conv3d(2, 4, 3, 2, padding=1, dtype=torch.float64)
    check_equal(plain, Mesh((1, 2, 2)), ((4,), (3, 2), (4, 3)))
    check_equal(nn.Conv1d(2, 4, 3, 2, dtype=torch.float64), Mesh((3,)), ((4, 3, 1),))


@pytest.mark.parametrize("mode", ["zeros", "reflect", "circular"])
@pytest.mark.parametrize("padding", [(1, 2), "same"])
def test_a_dim_that_is_whole_on_each_rank_is_padded_as_torch_does(mode: Any, padding: Any) -> None:
    plain = nn.Conv2d(2, 4, 4, padding=padding, padding_mode=mode, dtype=torch.float64)
    x = torch.randn(2, 6, 9, dtype=torch.float64)

    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Ring, adapter)
        y: Tensor = sharded(plain, exchange)(x[..., 3 * exchange.rank :][..., :3])
        return y

    torch.testing.assert_close(torch.cat(simulate(3, program), -1), plain(x))


def test_a_globe_closes_in_longitude_only() -> None:
    plain = nn.Conv2d(1, 2, 3, padding=1, padding_mode="circular", dtype=torch.float64)
    globe = torch.randn(1, 8, 12, dtype=torch.float64)

    def program(adapter: Adapter) -> Tensor:
        mesh = Mesh((2, 2), periodic=(False, True))
        exchange = Exchange(mesh, adapter)
        y, x = mesh.coords(exchange.rank)
        result: Tensor = sharded(plain, exchange)(globe[:, 4 * y :, 6 * x :][:, :4, :6])
        return result

    padded = nn.functional.pad(nn.functional.pad(globe, (1, 1, 0, 0), "circular"), (0, 0, 1, 1))
    expected = nn.functional.conv2d(padded, plain.weight, plain.bias)
    torch.testing.assert_close(join(simulate(4, program), (2, 2)), expected)


def test_equal_shards_need_not_ask_for_sizes() -> None:
    plain = nn.Conv1d(2, 4, 3, 2, padding=1, dtype=torch.float64)
    check_equal(plain, Mesh((3,)), ((3, 3, 3),), shapes="same")
    with pytest.raises(ExchangeMismatch, match="HaloConv1d of shards with"):
        check_equal(plain, Mesh((3,)), ((3, 4, 3),), shapes="same")


def test_layers_in_another_order_are_told_apart() -> None:
    def program(adapter: Adapter) -> None:
        options: dict[str, Any] = {"exchange": Exchange(Ring, adapter), "dims": {2: "ring"}}
        layers = [HaloConv1d(1, 1, 1, stride, **options) for stride in (2, 3)]  # without a halo
        for layer in layers if adapter.context().rank == 0 else layers[::-1]:
            layer(torch.ones(1, 1, 6))

    with pytest.raises(ExchangeMismatch):
        simulate(2, program)


@pytest.mark.ranks(4)
def test_the_mean_over_equal_shards_has_the_gradient_of_the_field_under_ddp(rank: int) -> None:
    torch.manual_seed(0)
    plain = nn.Sequential(
        nn.Conv2d(2, 4, 3, padding=1, dtype=torch.float64),
        nn.AvgPool2d(2),
        nn.Conv2d(4, 1, 3, padding="same", padding_mode="circular", dtype=torch.float64),
    )
    field = torch.randn(1, 2, 12, 8, dtype=torch.float64)
    plain(field).square().mean().backward()

    exchange = Exchange(Mesh((2, 2), periodic=True), RawDDPAdapter())
    layers = nn.Sequential(*[sharded(layer, exchange) for layer in plain])
    model = nn.parallel.DistributedDataParallel(layers)
    y, x = divmod(rank, 2)
    shard = field[..., 6 * y : 6 * y + 6, 4 * x : 4 * x + 4]
    exchange.join(model(shard).square().mean()).backward()
    for mine, theirs in zip(layers.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(mine.grad, theirs.grad, rtol=0, atol=1e-14)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"kernel_size": 7, "padding": 3}, "expected shards of at least 3 rows"),
        ({"kernel_size": 5, "stride": 5}, "a window of 5 rows does not fit into a field of"),
        ({"kernel_size": 3, "dims": {2: 0, -1: 0}}, "which spatial dim lies along which axis"),
        ({"kernel_size": 3, "dims": {1: 0}}, r"by dims in 2..2 or -1..-1"),
    ],
)
@pytest.mark.parametrize("size", [1, 2])
def test_what_cannot_be_computed_is_refused(size: int, arguments: Any, text: str) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(lambda size: Ring(size, periodic=False), adapter)
        with pytest.raises((ArgumentError, ExchangeError), match=text):
            HaloConv1d(1, 1, exchange=exchange, **{"dims": {2: 0}, **arguments})(
                torch.zeros(1, 1, 2)
            )

    simulate(size, program)


def test_other_refusals() -> None:
    options: Any = {"exchange": Exchange(Ring, RawDDPAdapter()), "dims": {2: 0}}
    for pool in (nn.MaxPool2d(2, return_indices=True), nn.AvgPool2d(2, ceil_mode=True), nn.Tanh()):
        with pytest.raises(ArgumentError, match="expected a MaxPool2d or an AvgPool2d without"):
            HaloPool2d(pool, **options)  # type: ignore[arg-type]
    with pytest.raises(ArgumentError, match="a window of 3 rows does not fit into a field of 2"):
        HaloPool2d(nn.MaxPool2d(3), **options)(torch.zeros(1, 1, 2, 3))
    with pytest.raises(ArgumentError, match="expected a shard with channels and 2 spatial dims"):
        HaloPool2d(nn.MaxPool2d(3), **options)(torch.zeros(2, 3))


def test_a_layer_is_copied_pickled_and_shown_with_its_dims() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    layer = HaloConv1d(1, 1, 3, padding=1, exchange=exchange, dims={2: "ring"})
    for twin in (copy.deepcopy(layer), pickle.loads(pickle.dumps(layer))):
        assert torch.equal(twin.weight, layer.weight)
        assert repr(twin) == repr(layer)
    assert repr(layer).endswith("padding=(1,), dims={2: 'ring'})")
