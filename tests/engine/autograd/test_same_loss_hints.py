"""Following the first sentence of a ``same_loss`` hint gives the single-process gradient."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import ArgumentError
from collectives.nn import global_mean
from collectives.testing import simulate

SAMPLES = torch.linspace(0.5, 2, 14, dtype=torch.float64).reshape(7, 2)


def own_samples(ring):
    return SAMPLES.tensor_split(ring.size)[ring.rank].clone()


def linear(seed=0):
    layer = nn.Linear(2, 2, dtype=torch.float64)
    for parameter in layer.parameters():
        nn.init.normal_(parameter, generator=torch.Generator().manual_seed(seed))
    return layer


def first_sentence(error):
    return str(error).partition("). ")[2].partition(". ")[0]


def hurried_grad(ring, habit, *arguments, **options):
    """Call ``grad``, and pass ``False`` only if the hint lists this program's habit for it."""
    with pytest.raises(ArgumentError, match="3 ranks share") as caught:
        ring.grad(*arguments, **options)
    for_false, for_both = first_sentence(caught.value).split(", and True otherwise; ")
    assert for_false.startswith("Pass same_loss=False if")
    assert for_both.startswith("either way, all_reduce the gradient of any input they share")
    return ring.grad(*arguments, same_loss=habit is None or habit not in for_false, **options)


@pytest.mark.ranks(3, timeout=60)
def test_gradient_caching_by_hand():
    def loss_of(features):
        return (features @ features.T).logsumexp(1).mean()

    ring = Exchange(Ring, RawDDPAdapter())
    model = DistributedDataParallel(linear())
    with torch.no_grad():
        cached = model(own_samples(ring))
    loss = loss_of(ring.all_gather(cached.requires_grad_()))
    (gradient,) = hurried_grad(ring, "backpropagate it into DDP", loss, cached)
    model(own_samples(ring)).backward(gradient)

    reference = linear()
    loss_of(reference(SAMPLES)).backward()
    assert_close(model.module.weight.grad, reference.weight.grad)


def test_total_that_is_divided_by_the_size():
    def program(adapter):
        ring = Exchange(Ring, adapter)
        x = own_samples(ring).requires_grad_()
        energy = ring.all_reduce(x.pow(3).sum()) / ring.size
        return hurried_grad(ring, "aren't the single-process value", energy, x)[0]

    assert_close(torch.cat(simulate(3, program)), 3 * SAMPLES**2)


def test_mean_that_is_divided_by_the_size():
    """This makes the same calls as the total above, but its output is the single process's."""

    def program(adapter):
        ring = Exchange(Ring, adapter)
        x = SAMPLES[:6].chunk(3)[ring.rank].clone().requires_grad_()
        loss = ring.all_reduce(x.pow(3).mean()) / ring.size
        assert_close(loss, SAMPLES[:6].pow(3).mean())
        return hurried_grad(ring, "the size", loss, x)[0]

    assert_close(torch.cat(simulate(3, program)), 3 * SAMPLES[:6] ** 2 / 12)


def test_gradient_that_is_divided_by_the_size():
    def program(adapter):
        ring = Exchange(Ring, adapter)
        x = own_samples(ring).requires_grad_()
        energy = ring.all_reduce(x.pow(3).sum())
        return hurried_grad(ring, "you later divide", energy, x)[0] / ring.size

    assert_close(torch.cat(simulate(3, program)), 3 * SAMPLES**2)


@pytest.mark.ranks(3, timeout=60)
def test_maml_that_averages_its_inner_gradient():
    class Learner(nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.tensor(0.7, dtype=torch.float64))

        def forward(self, x, mean, grad):
            fast = self.weight.clone()
            fast = fast - 0.1 * grad(mean((fast * x).sin().sum(1)), fast)
            return mean((fast * x - 1).square().sum(1))

    def grad(loss, fast):
        (share,) = hurried_grad(ring, "average this gradient", loss, fast, create_graph=True)
        return ring.all_reduce(share, "mean")

    ring = Exchange(Ring, RawDDPAdapter())
    reference = Learner()
    model = DistributedDataParallel(copy.deepcopy(reference))
    ring.join(model(own_samples(ring), partial(global_mean, exchange=ring), grad)).backward()

    reference(
        SAMPLES, torch.mean, lambda y, x: torch.autograd.grad(y, x, create_graph=True)[0]
    ).backward()
    assert_close(model.module.weight.grad, reference.weight.grad)


@pytest.mark.parametrize("has_strain", [False, True])
def test_forces(has_strain):
    def program(adapter):
        ring = Exchange(Ring, adapter)
        x = own_samples(ring).requires_grad_()
        strain = torch.zeros((), dtype=torch.float64, requires_grad=has_strain)
        energy = ring.all_reduce((x * (1 + strain)).pow(3).sum())
        gradient, *shares = hurried_grad(ring, None, energy, [x, strain] if has_strain else x)
        return gradient, [ring.all_reduce(share) for share in shares]

    gradients, stresses = zip(*simulate(3, program), strict=True)
    assert_close(torch.cat(gradients), 3 * SAMPLES**2)
    assert_close(stresses, [[3 * SAMPLES.pow(3).sum()] if has_strain else []] * 3)


@pytest.mark.ranks(3, timeout=60)
def test_training_on_forces_is_not_mistaken_for_gradient_caching():
    ring = Exchange(Ring, RawDDPAdapter())
    model = DistributedDataParallel(linear())
    x = own_samples(ring).requires_grad_()
    energy = ring.all_reduce(model(x).sin().sum())
    (gradient,) = hurried_grad(ring, "into DDP", energy, x, create_graph=True)
    ring.join(global_mean(gradient.square().sum(1), ring)).backward()

    reference = linear()
    x = SAMPLES.clone().requires_grad_()
    (gradient,) = torch.autograd.grad(reference(x).sin().sum(), x, create_graph=True)
    gradient.square().sum(1).mean().backward()
    assert_close(model.module.weight.grad, reference.weight.grad)


def test_shared_input_with_outputs_that_differ():
    def program(adapter):
        ring = Exchange(Ring, adapter)
        strain = torch.tensor(2.0, requires_grad=True)
        total = ring.all_reduce(strain * (ring.rank + 1))  # 6 * strain
        (share,) = hurried_grad(ring, "their outputs differ", total * ring.rank, strain)
        return ring.all_reduce(share).item()

    assert simulate(3, program) == [6 * (0 + 1 + 2)] * 3
