"""Other libraries call ``torch.autograd.grad``, and users can only edit what they pass in."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.autograd.functional import jacobian, vhp
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, functional
from collectives.errors import ArgumentError
from collectives.nn import global_mean
from collectives.testing import simulate
from tests.support import accelerator

SAMPLES = torch.linspace(0.5, 2, 14, dtype=torch.float64).reshape(7, 2)
SIZES = [3, 2, 2]


def own_samples(ring):
    return SAMPLES.tensor_split(ring.size)[ring.rank].to(ring.device, copy=True)


def saliency(function, x):
    x = x.detach().requires_grad_()
    return torch.autograd.grad(function(x), x)[0]


def pgd(function, x):
    start = x
    for _ in range(3):
        x = start + (x + 0.1 * saliency(function, x) - start).clamp(-0.5, 0.5)
    return x


LIBRARIES = {
    "saliency": saliency,
    "pgd": pgd,
    "jacobian": jacobian,
    "vhp": lambda function, x: vhp(function, x, x.cos())[1],
}
libraries = pytest.mark.parametrize("library", LIBRARIES.values(), ids=LIBRARIES)


def once(function, group=None):
    """Follow the hint's first sentence."""
    return lambda x: functional.all_reduce(function(x), "mean", group=group, same_loss=True)


# ---- collectives that give each rank its own result ----------------------------------------------


def expert(index, rows):
    return ((index + 1) * rows / 3).tanh()


def mixture(ring, x, how="reduce_scatter"):
    rows = ring.all_gather(2 * x)
    if how == "scatter":
        return ring.scatter(sum(expert(i, rows) for i in range(3)), 0, sizes=SIZES)
    outputs = expert(ring.rank, rows)
    if how == "all_to_all":
        return ring.all_to_all(outputs, sizes=SIZES).unflatten(0, (3, -1)).sum(0)
    if how == "async":
        return ring.reduce_scatter(outputs, sizes=SIZES, async_op=True).wait()
    return ring.reduce_scatter(outputs, sizes=SIZES)


def full_mixture(x):
    return sum(expert(i, 2 * x) for i in range(3))


@libraries
@pytest.mark.parametrize("how", ["reduce_scatter", "async", "all_to_all", "scatter"])
def test_mixture_of_experts_runs(library, how):
    def program(adapter):
        ring = Exchange(Ring, adapter)
        return library(lambda x: mixture(ring, x, how).sum(), own_samples(ring))

    expected = library(lambda x: full_mixture(x).sum(), SAMPLES)
    assert_close(torch.cat(simulate(3, program)), expected)


def test_exchange_grad_of_a_mixture_needs_no_option():
    def program(adapter):
        ring = Exchange(Ring, adapter)
        x = nn.Parameter(own_samples(ring))
        return ring.grad(mixture(ring, x).sum(), x)[0]

    expected = saliency(lambda x: full_mixture(x).sum(), SAMPLES)
    assert_close(torch.cat(simulate(3, program)), expected)


def test_split_along_one_axis_keeps_the_copies_along_another():
    def program(adapter, **options):
        grid = Exchange(Mesh((2, 3), axes=("tensor", "expert")), adapter)
        x = torch.ones(1, requires_grad=True)
        rows = grid.all_gather(grid.all_reduce(grid.rank * x, axis="tensor"), axis="expert")
        return grid.grad(grid.reduce_scatter(rows, axis="expert").sum(), x, **options)[0].item()

    with pytest.raises(ArgumentError, match="2 ranks share"):
        simulate(6, program)
    assert simulate(6, partial(program, same_loss=True)) == [3 * rank for rank in range(6)]


def test_gradient_along_one_axis_keeps_the_copies_along_another():
    def program(adapter, **options):
        grid = Exchange(Mesh((2, 2), axes=("a", "b"), periodic=True), adapter)
        x, w = (torch.ones((), requires_grad=True) for _ in range(2))
        total = grid.all_reduce(x, axis="a")
        output = grid.shift(w, axis="b") * total
        (gradient,) = grid.grad(output, w, create_graph=True, same_loss=False)
        return grid.grad(gradient, x, **options)[0].item()

    with pytest.raises(ArgumentError, match="2 ranks share"):
        simulate(4, program)
    assert simulate(4, partial(program, same_loss=True)) == [1] * 4


# ---- a total that all ranks have -----------------------------------------------------------------

LOSSES = {
    "mean": (lambda ring, x: global_mean(x**3, ring).sum(), lambda x: (x**3).mean(0).sum()),
    "log": (lambda ring, x: global_mean(2 * x, ring).log().sum(), lambda x: x.mean(0).log().sum()),
    "mixture": (
        lambda ring, x: global_mean(mixture(ring, x), ring).sum(),
        lambda x: full_mixture(x).mean(0).sum(),
    ),
}


@libraries
@pytest.mark.parametrize("name", LOSSES)
def test_total_raises_and_the_hint_counts_it_once(library, name):
    def program(adapter, fix):
        ring = Exchange(Ring, adapter)
        return library(fix(partial(loss, ring)), own_samples(ring))

    loss, reference = LOSSES[name]
    words = (
        r"library.*group=.*otherwise, return functional.all_reduce\(output, 'mean', same_loss=True"
    )
    with pytest.raises(ArgumentError, match=words):
        simulate(3, program, lambda function: function)
    assert_close(torch.cat(simulate(3, program, once)), library(reference, SAMPLES))


@libraries
def test_input_that_goes_straight_into_the_collective(library):
    def energy(rows):
        return (rows @ rows.T).logsumexp(1).mean()

    def program(adapter, follows_hint):
        ring = Exchange(Ring, adapter)
        if follows_hint:
            return library(once(lambda x: energy(functional.all_gather(x))), own_samples(ring))
        return library(lambda x: energy(ring.all_gather(x)), own_samples(ring))

    with pytest.raises(ArgumentError, match="3 ranks share"):
        simulate(3, program, False)
    assert_close(torch.cat(simulate(3, program, True)), library(energy, SAMPLES))


def test_adjoint_of_a_collective_needs_no_option():
    def program(adapter):
        ring = Exchange(Ring, adapter)
        x = torch.ones(1, requires_grad=True)
        gradient = torch.tensor([1.0, 2.0, 3.0]) * ring.rank
        return torch.autograd.grad(ring.all_gather(x), x, gradient)[0].item()

    assert simulate(3, program) == [3, 6, 9]


@accelerator.ranks(3)
def test_on_an_accelerator():
    ring = Exchange(Ring, RawDDPAdapter())
    loss, reference = LOSSES["mixture"]
    for library in LIBRARIES.values():
        expected = library(reference, SAMPLES).split(SIZES)[ring.rank]
        assert_close(library(once(partial(loss, ring)), own_samples(ring)).cpu(), expected)


def test_jacobian_of_a_vector():
    def program(adapter):
        ring = Exchange(Ring, adapter)
        return jacobian(once(lambda x: global_mean(x**3, ring).softmax(0)), own_samples(ring))

    expected = jacobian(lambda x: (x**3).mean(0).softmax(0), SAMPLES)
    assert_close(torch.cat(simulate(3, program), 1), expected)


@pytest.mark.ranks(4, timeout=60)
def test_total_along_a_mesh_axis(rank):
    group, _ = dist.new_subgroups(2)
    grid = Exchange(Mesh((2, 2), axes=("data", "x")), RawDDPAdapter())
    x = torch.tensor(rank + 1.0)
    found = saliency(once(lambda x: grid.all_reduce(2 * x, axis="x").square(), group), x)
    assert found == 8 * [3, 7][rank // 2]


@pytest.mark.ranks(3, timeout=60)
def test_adversarial_training_under_ddp():
    def train(model, mean, x, fix):
        def loss(x):
            return mean(model(x).sin()).sum()

        return loss(pgd(fix(loss), x))

    def linear():
        layer = nn.Linear(2, 1, dtype=torch.float64, bias=False)
        nn.init.constant_(layer.weight, 0.3)
        return layer

    ring = Exchange(Ring, RawDDPAdapter())
    model = DistributedDataParallel(linear())
    ring.join(train(model, partial(global_mean, exchange=ring), own_samples(ring), once)).backward()
    reference = linear()
    train(reference, torch.mean, SAMPLES, lambda function: function).backward()
    assert_close(model.module.weight.grad, reference.weight.grad)


# ---- the hint's exceptions -----------------------------------------------------------------------


@libraries
def test_input_that_the_ranks_share(library):
    def program(adapter, follows_hint):
        ring = Exchange(Ring, adapter)

        def loss(weight):
            if not follows_hint:
                return global_mean((own_samples(ring) @ weight).sin(), ring).exp()
            weight = functional.all_reduce(weight, "mean")
            return global_mean((own_samples(ring) @ weight).sin()).exp()

        return library(loss, SAMPLES[0])

    with pytest.raises(ArgumentError, match=r"shared input.* x = functional"):
        simulate(3, program, False)
    expected = library(lambda weight: (SAMPLES @ weight).sin().mean().exp(), SAMPLES[0])
    assert_close(simulate(3, program, True), [expected] * 3)


@libraries
def test_outputs_that_differ(library):
    def program(adapter, follows_hint):
        ring = Exchange(Ring, adapter)
        api = functional if follows_hint else ring
        return library(lambda x: expert(ring.rank, api.all_gather(2 * x)).sum(), own_samples(ring))

    with pytest.raises(ArgumentError, match="or just output if their outputs differ"):
        simulate(3, program, False)
    expected = library(lambda x: full_mixture(x).sum(), SAMPLES)
    assert_close(torch.cat(simulate(3, program, True)), expected)
