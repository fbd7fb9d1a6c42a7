"""Halo layers match their torch.nn counterparts on the full field, in outputs and gradients."""

from __future__ import annotations

import copy
import pickle
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, reject, settings
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ExchangeError, ExchangeMismatch
from collectives.nn import HaloConv1d, HaloConv2d, HaloConv3d, HaloPool2d
from collectives.testing import simulate

pytestmark = pytest.mark.filterwarnings("ignore:Using padding='same' with even kernel")
Sizes = tuple[tuple[int, ...], ...]  # The shard sizes along each mesh axis.
CONVS = {nn.Conv1d: HaloConv1d, nn.Conv2d: HaloConv2d, nn.Conv3d: HaloConv3d}


def sharded(plain: Any, exchange: Exchange, **options: Any) -> nn.Module:
    """Return the halo version of a torch.nn layer, sharding one trailing dim per mesh axis."""
    dims = {i - len(exchange.topology.shape): i for i in range(len(exchange.topology.shape))}  # type: ignore[attr-defined]
    options = {"exchange": exchange, "dims": dims, **options}
    if type(plain) not in CONVS:
        return HaloPool2d(plain, **options)
    names = "in_channels out_channels kernel_size stride padding dilation groups padding_mode"
    options |= {name: getattr(plain, name) for name in names.split()}
    layer = CONVS[type(plain)](dtype=plain.weight.dtype, **options)
    layer.load_state_dict(plain.state_dict())
    return layer


def weighted_sum(y: Tensor) -> Tensor:
    """Return a loss whose gradient differs for every element."""
    return (y * torch.sin(3 * y.detach() + 1)).sum()


def gradients(layer: nn.Module, x: Tensor) -> list[Tensor]:
    return [t.grad for t in (x, *layer.parameters()) if t.grad is not None]


def assemble(parts: list[Tensor], shape: tuple[int, ...]) -> Tensor:
    """Concatenate the shards of all ranks into the full field."""
    for dim, n in zip(range(-1, -1 - len(shape), -1), reversed(shape), strict=True):
        parts = [torch.cat(parts[i : i + n], dim) for i in range(0, len(parts), n)]
    return parts[0]


def check_equal(plain: nn.Module, mesh: Mesh, sizes: Sizes, **options: Any) -> None:
    """Compare a halo layer with the torch.nn layer applied to the full field."""
    # Negative inputs expose a max pool that pads with zeros.
    whole = torch.randn(1, 2, *map(sum, sizes), dtype=torch.float64) - 5

    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(mesh, adapter)
        x = whole
        for dim, (at, rows) in enumerate(zip(mesh.coords(exchange.rank), sizes, strict=True), 2):
            x = x.narrow(dim, sum(rows[:at]), rows[at])
        x = x.clone().requires_grad_()
        layer = sharded(plain, exchange, **options)
        y = layer(x)
        exchange.join(weighted_sum(y)).backward()
        return [y.detach(), *gradients(layer, x)]

    outputs, inputs, *weights = zip(*simulate(mesh.size, program), strict=True)
    x = whole.requires_grad_()
    y = plain(x)
    if not y.isfinite().all():
        reject()  # A dilated pooling window can lie entirely in the padding.
    weighted_sum(y).backward()
    # The parameter gradients of all ranks sum to the unsharded gradient.
    ours = (
        assemble(list(outputs), mesh.shape),
        assemble(list(inputs), mesh.shape),
        *map(sum, weights),
    )
    for actual, expected in zip(ours, [y.detach(), *gradients(plain, x)], strict=True):
        torch.testing.assert_close(actual, expected, rtol=1e-11, atol=1e-11)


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
def test_random_layers_match_torch(
    plain: nn.Module, shape: tuple[int, int], data: st.DataObject
) -> None:
    sizes = tuple(tuple(data.draw(st.integers(3, 9)) for _ in range(n)) for n in shape)
    # Only circular padding depends on whether the axes are periodic.
    periodic = getattr(plain, "padding_mode", "") == "circular" or data.draw(st.booleans())
    try:
        check_equal(plain, Mesh(shape, periodic=periodic), sizes)
    except (ArgumentError, ExchangeMismatch) as error:
        assert "expected shards of at least" in str(error) or "does not fit" in str(error)  # noqa: PT017
        reject()


@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("stride", [1, 2])
def test_uneven_shards(size: int, stride: int) -> None:
    plain = nn.Conv1d(2, 4, 3, stride, padding=1, dtype=torch.float64)
    check_equal(plain, Mesh((size,)), ((5, 3, 4, 1, 2)[:size],))


def test_conv3d_and_empty_output_shard() -> None:
    plain = nn.Conv3d(2, 4, 3, 2, padding=1, dtype=torch.float64)
    check_equal(plain, Mesh((1, 2, 2)), ((4,), (3, 2), (4, 3)))
    check_equal(nn.Conv1d(2, 4, 3, 2, dtype=torch.float64), Mesh((3,)), ((4, 3, 1),))


@pytest.mark.parametrize("mode", ["zeros", "reflect", "circular"])
@pytest.mark.parametrize("padding", [(1, 2), "same"])
def test_padding_of_unsharded_dims(mode: Any, padding: Any) -> None:
    plain = nn.Conv2d(2, 4, 4, padding=padding, padding_mode=mode, dtype=torch.float64)
    x = torch.randn(2, 6, 9, dtype=torch.float64)

    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Ring, adapter)
        y: Tensor = sharded(plain, exchange)(x[..., 3 * exchange.rank :][..., :3])
        return y

    torch.testing.assert_close(torch.cat(simulate(3, program), -1), plain(x))


def test_circular_padding_wraps_only_periodic_axes() -> None:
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
    torch.testing.assert_close(assemble(simulate(4, program), (2, 2)), expected)


def test_shapes_same_requires_equal_shards() -> None:
    plain = nn.Conv1d(2, 4, 3, 2, padding=1, dtype=torch.float64)
    check_equal(plain, Mesh((3,)), ((3, 3, 3),), shapes="same")
    with pytest.raises(ExchangeMismatch, match="shard_size=4"):
        check_equal(plain, Mesh((3,)), ((3, 4, 3),), shapes="same")


def test_reordered_layers_raise_mismatch() -> None:
    def program(adapter: Adapter) -> None:
        options: dict[str, Any] = {"exchange": Exchange(Ring, adapter), "dims": {2: "ring"}}
        layers = [HaloConv1d(1, 1, 1, stride, **options) for stride in (2, 3)]  # No halos.
        for layer in layers if adapter.context().rank == 0 else layers[::-1]:
            layer(torch.ones(1, 1, 6))

    with pytest.raises(ExchangeMismatch):
        simulate(2, program)


@pytest.mark.ranks(4)
def test_ddp_gradient_matches_single_process(rank: int) -> None:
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
    for actual, expected in zip(layers.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(actual.grad, expected.grad, rtol=0, atol=1e-14)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"kernel_size": 7, "padding": 3}, "expected shards of at least 3 rows"),
        ({"kernel_size": 5, "stride": 5}, "a window of 5 rows does not fit into a field of"),
        ({"kernel_size": 3, "dims": {2: 0, -1: 0}}, "dims must map distinct spatial dimensions"),
        ({"kernel_size": 3, "dims": {1: 0}}, r"2..2 or -1..-1"),
    ],
)
@pytest.mark.parametrize("size", [1, 2])
def test_invalid_convolution_raises(size: int, arguments: Any, text: str) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(lambda size: Ring(size, periodic=False), adapter)
        with pytest.raises((ArgumentError, ExchangeError), match=text):
            HaloConv1d(1, 1, exchange=exchange, **{"dims": {2: 0}, **arguments})(
                torch.zeros(1, 1, 2)
            )

    simulate(size, program)


def test_invalid_pooling_raises() -> None:
    options: Any = {"exchange": Exchange(Ring, RawDDPAdapter()), "dims": {2: 0}}
    for pool in (nn.MaxPool2d(2, return_indices=True), nn.AvgPool2d(2, ceil_mode=True), nn.Tanh()):
        with pytest.raises(ArgumentError, match="expected a MaxPool2d or an AvgPool2d without"):
            HaloPool2d(pool, **options)  # type: ignore[arg-type]
    with pytest.raises(ArgumentError, match="a window of 3 rows does not fit into a field of 2"):
        HaloPool2d(nn.MaxPool2d(3), **options)(torch.zeros(1, 1, 2, 3))
    with pytest.raises(ArgumentError, match="expected a shard with channels and 2 spatial dims"):
        HaloPool2d(nn.MaxPool2d(3), **options)(torch.zeros(2, 3))


def test_deepcopy_pickle_and_repr() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    layer = HaloConv1d(1, 1, 3, padding=1, exchange=exchange, dims={2: "ring"})
    for clone in (copy.deepcopy(layer), pickle.loads(pickle.dumps(layer))):
        assert torch.equal(clone.weight, layer.weight)
        assert repr(clone) == repr(layer)
    assert repr(layer).endswith("padding=(1,), dims={2: 'ring'})")


@pytest.mark.parametrize("size", [2, 5, 32])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("kind", ["convolution", "autocast", "average"])
def test_half_precision_is_as_accurate_as_torch(kind: str, dtype: torch.dtype, size: int) -> None:
    torch.manual_seed(0)
    plain: nn.Module = nn.Conv2d(8, 64, 3, padding=1).to(dtype)
    if kind == "average":
        plain = nn.AvgPool2d(3, 1, 1, count_include_pad=False)
    field = torch.randn(1, 8, 4, 3 * size).to(dtype)
    cotangent = torch.randn_like(plain(field))
    if kind == "autocast":
        plain, field = plain.float(), field.float()

    def run(layer: nn.Module, x: Tensor, grad: Tensor) -> list[Tensor]:
        x = x.clone().requires_grad_()
        with torch.autocast("cpu", dtype, enabled=kind == "autocast"):
            y = layer(x)
        assert y.dtype == grad.dtype
        y.backward(grad)
        return [t.double() for t in (y.detach(), *gradients(layer, x))]

    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(Ring, adapter)
        shards = [t.chunk(size, -1)[exchange.rank] for t in (field, cotangent)]
        return run(sharded(plain, exchange), *shards)

    outputs, inputs, *weights = zip(*simulate(size, program), strict=True)
    results: Any = torch.cat(outputs, -1), torch.cat(inputs, -1), *map(sum, weights)
    exact = run(copy.deepcopy(plain).double(), field.double(), cotangent.double())
    for actual, baseline, expected in zip(
        results, run(plain, field, cotangent), exact, strict=True
    ):
        assert (actual - expected).norm() <= 1.5 * (baseline - expected).norm()


def test_fp16_average_does_not_overflow() -> None:
    plain = nn.AvgPool2d(3, 1, 1, count_include_pad=False)
    x = torch.full((1, 3, 3), 40000.0, dtype=torch.float16)
    for y in simulate(2, lambda adapter: sharded(plain, Exchange(Ring, adapter))(x)):
        assert torch.equal(y, x)


@pytest.mark.parametrize("kernel", [1, 3])
def test_backward_saves_no_copy_of_the_input_and_repeats_no_convolution(kernel: int) -> None:
    plain = nn.Conv2d(2, 2, kernel, padding="same")

    def count_flops(layer: nn.Module) -> int:
        x = torch.randn(1, 2, 16, 16, requires_grad=True)
        saved = set()

        def pack(tensor: Tensor) -> Tensor:
            if tensor.numel() >= x.numel():
                saved.add(tensor.untyped_storage().data_ptr())
            return tensor

        with FlopCounterMode(display=False) as counter:
            with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
                y = layer.forward(x)
            y.sum().backward()
        assert saved == {x.data_ptr()}
        return int(counter.get_total_flops())

    exchange = Exchange(Mesh((1, 1)), RawDDPAdapter())
    assert count_flops(sharded(plain, exchange)) == count_flops(plain)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_unused_layers_leave_gradients_none(size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        plain = nn.Conv2d(1, 1, 3, 1, 1, padding_mode="reflect"), nn.MaxPool2d(3, 2, 1)
        model = nn.Sequential(*[sharded(layer, exchange) for layer in plain])
        x = torch.ones(1, 1, 4, 8, requires_grad=True)
        exchange.halo_reduce(exchange.halo_exchange(model(x), {3: 0}), {3: 0})
        exchange.join(torch.ones((), requires_grad=True)).backward()
        assert gradients(model, x) == []

    simulate(size, program)


@pytest.mark.ranks(2, timeout=200)
def test_strided_layer_under_transforms_and_compile() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    plain = nn.Conv1d(1, 2, 3, 2, 1, padding_mode="circular")
    layer, x = sharded(plain, exchange), torch.randn(1, 1, 5, requires_grad=True)
    (expected,) = torch.autograd.grad(layer(x).square().sum(), x)
    torch.testing.assert_close(torch.func.grad(lambda x: layer(x).square().sum())(x), expected)
    with torch.no_grad():
        torch.testing.assert_close(torch.func.jvp(layer, (x,), (x,))[1], layer(x) - layer(0 * x))
    static = sharded(plain, exchange, shapes="same")
    compiled = torch.compile(static, fullgraph=True, backend="aot_eager")
    torch.testing.assert_close(torch.autograd.grad(compiled(x).square().sum(), x)[0], expected)
