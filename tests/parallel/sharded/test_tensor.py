"""No way of reading a ShardedTensor, or its gradient, shows a shard in place of the whole."""

from __future__ import annotations

import copy
import gc
import io
import pickle
import subprocess
import sys
import warnings
import weakref
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor, nn
from torch.autograd import forward_ad, grad
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError, ExchangeError, GatherWarning
from collectives.parallel import ShardedTensor, full_tensor, set_gather_debug_mode, shard, to_local
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.sharded import MESHES, Function, check, gather_debug_mode, noise, on_mesh

FIELD, KERNEL = noise(2, 3, 7, 6), noise(3, 3, 3, 3)
JOBS: dict[str, Function] = {}


def job(function: Function) -> Function:
    """Register a function that takes ``split`` and must match a single process on every rank."""
    JOBS[function.__name__] = function
    return function


def convolve(x: Tensor, weight: Tensor = KERNEL) -> Tensor:
    return F.conv2d(x, weight, padding=1).tanh()


class Subclass(Tensor):
    pass


@job
def gradient_penalty(split: Function) -> Any:
    x, weight = FIELD.clone().requires_grad_(), nn.Parameter(KERNEL.clone())
    y = convolve(split(x), weight)
    (slope,) = grad(y, x, torch.ones_like(y), create_graph=True)
    return slope, grad((slope.flatten(1).norm(dim=1) - 1).square().mean(), weight)


@job
def gradients_of_sharded_tensors(split: Function) -> Any:
    x, seen = split().requires_grad_(), []
    y = convolve(x)
    y.retain_grad()
    y.register_hook(lambda gradient: seen.append(gradient.mean((2, 3))))  # as in Grad-CAM
    loss = y.amax((2, 3)).sum() + y.square().mean()
    first = grad(loss, y, retain_graph=True)
    loss.backward()
    return first, x.grad, y.grad, seen


@job
def gradients_of_plain_tensors(split: Function) -> Any:
    table, weight = nn.Parameter(FIELD[0].clone()), KERNEL.clone().requires_grad_()
    convolve(torch.cat([torch.sub(split(), other=table), table[None]]), weight).sum().backward()
    assert type(table.grad) is type(weight.grad) is Tensor
    return table.grad, weight.grad


@job
def checkpoint_under_autograd_grad(split: Function) -> Any:
    x = split().requires_grad_()
    y = checkpoint(lambda x: F.pad(convolve(x - x.mean()), (0, 0, 1, 0)), x, use_reentrant=False)
    return grad(y, x, torch.ones_like(y))


@job
def custom_function(split: Function) -> Any:
    class Center(torch.autograd.Function):
        @staticmethod
        def forward(_: Any, x: Tensor) -> Tensor:
            return x.cumsum(2)

        @staticmethod
        def backward(_: Any, gradient: Tensor) -> Tensor:
            return gradient - gradient.mean()

    x = split().requires_grad_()
    return grad(Center.apply(x).square().sum(), x)  # type: ignore[no-untyped-call]


@job
def conversions(split: Function) -> Any:
    y, file = split(), io.BytesIO()
    torch.save(y, file)
    return [
        torch.as_tensor(y, dtype=torch.float32),
        torch.tensor(y.tolist()),
        torch.tensor(np.asarray(y)),
        torch.from_numpy(full_tensor(y.detach()).numpy()),
        torch.load(io.BytesIO(file.getvalue())),
        torch.tensor(float(f"{y[0, 0, -1, -1]:.3f}")),
        copy.deepcopy(y),
        isinstance(y, torch.DoubleTensor),
        y.as_subclass(Subclass).as_subclass(Tensor),
        (FIELD.as_subclass(Subclass) * y).as_subclass(Tensor),
    ]


def scripted_loss(y: Tensor) -> Tensor:
    return (y[:, :, 1:] - y[:, :, :-1]).abs().mean() + y.size(2)


@job
def torchscript(split: Function) -> Any:
    x = split().requires_grad_()
    losses = [torch.jit.script(scripted_loss)(x) for _ in range(3)]  # The third run is optimized.
    return losses, grad(losses[-1], x)


@job
def views_see_writes(split: Function) -> Any:
    y = convolve(split().requires_grad_())
    views = y[:, 1], y.flatten(2), y.diagonal(0, 2, 3), y.as_subclass(Tensor), y.detach()
    y.mul_(2)
    views[2].zero_()
    copy.copy(y.detach())[:, 2].neg_()
    y.as_subclass(Subclass)[:, 0].add_(1)
    return y, views


@job
def complex_weights(split: Function) -> Any:
    weight = nn.Parameter(torch.complex(KERNEL, KERNEL.sin()))
    loss = convolve(split().to(weight.dtype), weight).abs().mean()
    return loss, grad(loss, weight)


@job
def attention_in_a_unet(split: Function) -> Any:
    x = split().requires_grad_()
    tokens = x.flatten(2).mT
    y = ((tokens @ tokens.mT).softmax(-1) @ tokens).mT.reshape(x.shape)
    return y, grad(convolve(y).sum(), x)


@job
def inference_mode(split: Function) -> Any:
    outside = split()
    with torch.inference_mode():
        y = convolve(split()) + outside[:, :1]
        y[:, :, -1] = 0
        return (
            y.flatten(2).cumsum(2),
            outside.diagonal(0, 2, 3),
            y.as_subclass(Subclass).sum().item(),
        )


@job
def torchmetrics_enables_grad_in_inference_mode(split: Function) -> Any:
    with torch.inference_mode(), torch.enable_grad():
        return convolve(split())


@job
def inference_mode_uses_the_eager_kernels(split: Function) -> Any:
    with torch.inference_mode():
        return F.interpolate(split(), scale_factor=1.1)


@job
def random_numbers(split: Function) -> Any:
    x = split()
    torch.manual_seed(0)  # Simulated ranks share the generator, and only dropout2d communicates.
    return torch.randn_like(x), x.clone().uniform_(), torch.rand(3), F.dropout2d(x)


@job
def local_losses_add_up(split: Function) -> Any:
    x = split().requires_grad_()
    return grad(to_local(convolve(x), reduction="sum").square().sum(), x)


@pytest.mark.parametrize("name", JOBS)
@pytest.mark.parametrize("shape", MESHES, ids=str)
def test_results_match_single_process(name: str, shape: tuple[int, ...]) -> None:
    def program(split: Function) -> Any:
        return full_tensor(JOBS[name](split))

    if name == "torchscript" and not hasattr(torch.jit, "script"):
        pytest.skip("this version of torch has no TorchScript")
    (expected,) = on_mesh(program, FIELD, (1,))
    for actual in on_mesh(program, FIELD, shape):
        torch.testing.assert_close(actual, expected)


class Labeled(Tensor):
    """Passes an attribute on to the results of operations, as MONAI's MetaTensor does."""

    label: str

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = super().__torch_function__(func, types, args, kwargs)  # type: ignore[no-untyped-call]
        if isinstance(result, Labeled) and isinstance(args[0], Labeled):
            result.__dict__ = dict(args[0].__dict__)
        return result


@pytest.mark.parametrize("shape", MESHES, ids=str)
def test_a_subclass_keeps_its_attributes_and_stays_sharded(shape: tuple[int, ...]) -> None:
    x = FIELD.as_subclass(Labeled)
    x.label = "scan"

    def program(split: Function) -> None:
        y = convolve(split(x))
        assert isinstance(y, ShardedTensor)
        for result in (y, y.mean(), full_tensor(y), copy.deepcopy(y)):
            assert isinstance(result, Labeled)
            assert result.label == "scan"
        torch.testing.assert_close(full_tensor(y), convolve(x))

    with gather_debug_mode("error"):
        on_mesh(program, FIELD, shape)


def write_to_saved_tensor(y: Tensor) -> None:
    z = convolve(y, KERNEL.clone().requires_grad_())
    y[:, :, 1:].add_(1)
    z.sum().backward()


def differentiate_forward(y: Tensor) -> None:
    with forward_ad.dual_level():
        convolve(y, forward_ad.make_dual(KERNEL, KERNEL))


REJECTED: dict[str, tuple[Function, str]] = {
    "write to an array": (lambda y: y.numpy()[0].fill(0), "read-only"),
    "write through asarray": (lambda y: np.asarray(y).fill(0), "read-only"),
    "write to a saved tensor": (write_to_saved_tensor, "modified by an inplace operation"),
    "data of a plain tensor": (lambda y: setattr(FIELD.clone(), "data", y), "copy_.*no_grad"),
    "data of a sharded tensor": (lambda y: setattr(y, "data", FIELD), "copy_.*no_grad"),
    "set_": (lambda y: FIELD.clone().set_(y), "cannot share memory"),
    "storage": (
        lambda y: FIELD.clone().set_(y.untyped_storage()),
        "full_tensor to get a plain copy",
    ),
    "pointer": (lambda y: y.data_ptr(), "full_tensor to get a plain copy"),
    "shared memory": (lambda y: y.share_memory_(), "full_tensor to get a plain copy"),
    "DLPack": (np.from_dlpack, "full_tensor to get a plain copy"),
    "as_strided": (lambda y: y[:, 1:].as_strided((2,), (1,), 0), "elements of that view"),
    "resize": (lambda y: y.resize_(3), "cannot resize"),
    "torch.func": (lambda y: torch.func.grad(lambda w: convolve(y, w).sum())(KERNEL), "autograd"),
}


@pytest.mark.parametrize("name", REJECTED)
def test_what_cannot_be_exact_raises_on_every_rank(name: str) -> None:
    function, message = REJECTED[name]

    def program(split: Function) -> None:
        with pytest.raises((RuntimeError, ValueError), match=message):
            function(split())

    on_mesh(program, FIELD, (3,))


@pytest.mark.ranks(2)
def test_what_needs_real_processes_to_raise() -> None:
    y = shard(FIELD, Exchange(Ring, RawDDPAdapter()), {2: 0})
    with pytest.raises(ArgumentError, match="allreduce_ needs a plain tensor"):
        dist.all_reduce(y)
    with pytest.raises(ArgumentError, match="forward-mode AD"):
        differentiate_forward(y)


IMPORT_AND_USE = """
import torch

def state():
    kernels = torch._C._dispatch_dump("aten::_has_compatible_shallow_copy_type")
    return kernels, dict(vars(torch.nn.functional)), dict(vars(torch.Tensor))

import collectives.testing
before = state()
from collectives.parallel import shard
assert state() == before
collectives.testing.simulate(
    2, lambda adapter: shard(torch.ones(2), collectives.Exchange(collectives.Ring, adapter), {0: 0})
)
after = state()
assert after[0] != before[0] and after[1] != before[1], "this test does not see the patches"
"""


@pytest.mark.slow
def test_importing_changes_nothing_in_torch(pytestconfig: pytest.Config) -> None:
    command = [sys.executable, "-c", IMPORT_AND_USE]
    subprocess.run(command, cwd=pytestconfig.rootpath, timeout=200, check=True)


def test_libraries_that_read_the_module_of_the_class_find_torch() -> None:
    def program(split: Function) -> None:
        for y in (split(), convolve(split()), split()[:, 0], split().as_subclass(Tensor)):
            assert isinstance(y, ShardedTensor)
            assert type(y).__module__ == "torch"

    on_mesh(program, FIELD, (2,))
    assert pickle.loads(pickle.dumps(ShardedTensor)) is ShardedTensor


@pytest.mark.third_party
@pytest.mark.parametrize("shape", MESHES, ids=str)
@pytest.mark.parametrize("equation", ["bixy,io,oj->bjxy", "bixy,io,oj->bj"])
def test_opt_einsum(equation: str, shape: tuple[int, ...]) -> None:
    opt_einsum = pytest.importorskip("opt_einsum", reason="run `make matrix`")
    check(lambda x: opt_einsum.contract(equation, x, noise(3, 2), noise(2, 4)), FIELD, shape)


def test_other_subclasses_can_still_be_assigned_to_data() -> None:
    from torch.testing._internal.two_tensor import TwoTensor

    x, y = (TwoTensor(z, z.clone()) for z in (FIELD.clone(), KERNEL))
    x.data = y
    assert x.shape == KERNEL.shape


def test_an_explicit_copy_for_numpy_may_be_written_to() -> None:
    def program(split: Function) -> None:
        y = split()
        y.numpy().copy().fill(0)
        np.asarray(y, dtype=np.float32).fill(0)
        full_tensor(y).numpy().fill(0)
        assert y.equal(FIELD)

    on_mesh(program, FIELD, (2,))


def test_code_on_one_rank_is_told_to_gather() -> None:
    def program(adapter: Adapter, is_gathered: bool) -> None:
        exchange = Exchange(Ring, adapter)
        y = shard(FIELD, exchange, {2: 0})
        logged = full_tensor(y) if is_gathered else y
        if exchange.rank == 0:
            assert "(2, 3, 7, 6)" in repr(y)
            assert logged.max() == FIELD.max()
        y.sum()

    with pytest.raises(
        ExchangeError, match=r"runs on one rank.*first call .*full_tensor on all ranks"
    ):
        simulate(2, program, False)
    simulate(2, program, True)


def test_a_large_gather_warns_once_per_line() -> None:
    def program(split: Function) -> None:
        for _ in range(2):
            split().cumsum(2)
            split()[:1].cumsum(2)
            split().cumsum(3)
            full_tensor(split())
        split().cumsum(2)

    with gather_debug_mode("warn", FIELD.nbytes), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        on_mesh(program, FIELD, (2,))
    line = program.__code__.co_firstlineno
    assert [(w.category, w.filename, w.lineno - line) for w in caught] == [
        (GatherWarning, __file__, offset) for offset in (2, 6)
    ]
    assert "aten.cumsum gathers 2,016 bytes" in str(caught[0].message)
    with gather_debug_mode("ignore"):
        on_mesh(program, FIELD, (2,))
    with pytest.raises(ArgumentError, match="mode must be"):
        set_gather_debug_mode("strict")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "reduce",
    [
        lambda y: y[:, :, -1],
        lambda y: y.select(2, 0) + y[:, :, np.int64(3)],
        lambda y: y[:, :, 1:].mean(),
        lambda y: y.max(2).values,
        lambda y: y[[0, 1], :, [6, 2]],
        lambda y: F.adaptive_max_pool2d(y, 1),
    ],
)
def test_gradients_stay_sharded(reduce: Function) -> None:
    def program(split: Function) -> None:
        x = split().requires_grad_()
        (gradient,) = grad(reduce(x).square().sum(), x)
        assert isinstance(gradient, ShardedTensor)
        assert to_local(gradient).shape == to_local(x.detach()).shape

    on_mesh(program, FIELD, (3,), zigzag=True)


def test_caches_keep_neither_the_exchange_nor_a_layout_alive() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        y = convolve(shard(FIELD, exchange, {3: 0})).flatten()[5:]
        assert isinstance(y, ShardedTensor)
        references = weakref.ref(exchange), weakref.ref(y._contents.layout.splits[-1])
        del exchange, y
        gc.collect()
        assert [reference() for reference in references] == [None, None]

    simulate(2, program)


@pytest.mark.parametrize("has_list", [False, True])
@accelerator.ranks(2)
def test_gradients_outlive_their_use_on_another_stream(*, has_list: bool) -> None:
    """The emulator reports a race if a gradient's memory is reused while a side stream reads it."""
    exchange = Exchange(Ring, RawDDPAdapter())
    side_stream = torch.cuda.Stream()
    for _ in range(3):
        full = torch.ones(8, 64, device=exchange.device, requires_grad=True)
        x = shard(full, exchange, {0: "ring"})
        other = x.cos().cos().cos()
        side_stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side_stream):
            parts = x.chunk(2, dim=1) if has_list else [x * 1.5]  # The backward of chunk is cat.
        torch.cuda.current_stream().wait_stream(side_stream)
        terms = [other.sum(), *[part.sin().sum() for part in parts]]
        torch.stack(terms).sum().backward()
        torch.cuda.synchronize()
