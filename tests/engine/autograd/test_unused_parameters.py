"""With ``find_unused_parameters=True``, DDP expects the parameters that only ``join`` reaches."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from tests.support import accelerator
from tests.support.lightning_runners import make_runtime

CASES = ["gather", "boundary", "metric", "async metric"]


class Net(nn.Module):
    def __init__(self, ring: Exchange, case: str) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.ring = ring
        self.case = case
        self.trunk, self.side, self.head, self.spare = [nn.Linear(2, 2) for _ in range(4)]

    def forward(self, x: Tensor) -> Tensor:
        ring = self.ring
        hidden = self.trunk(x).tanh()
        if self.case == "gather":
            gathered = ring.gather(hidden, 0)
            return self.head(gathered).square().sum() if ring.rank == 0 else x.new_zeros(())
        loss: Tensor = self.head(hidden).square().sum()
        side = self.side(hidden)
        if self.case == "boundary":
            left = ring.shift(side)
            return loss + (left * hidden).sum() if ring.rank > 0 else loss
        if self.case == "metric":
            self.metric = ring.all_reduce(side.sum()).detach()
        else:
            self.metric = ring.all_reduce(side.sum(), async_op=True).wait()
        return loss

    def mean_loss(self, batch: Tensor) -> Tensor:
        """Return the mean of the ranks' losses, in a single process."""
        hidden = self.trunk(batch).tanh()
        total: Tensor = self.head(hidden).square().sum()
        if self.case == "boundary":
            total = total + (self.side(hidden)[:-1] * hidden[1:]).sum()
        return total / len(batch)


def make_chain() -> Exchange:
    adapter = RawDDPAdapter()
    return Exchange(Ring(adapter.size, periodic=False), adapter)


def wrap(model: Any) -> DistributedDataParallel:
    return DistributedDataParallel(model, find_unused_parameters=True)


def batch_of(ring: Exchange, step: int) -> Tensor:
    return torch.arange(2.0 * ring.size, device=ring.device).reshape(-1, 2) / (step + 2)


def assert_same_gradients(model: nn.Module, reference: nn.Module) -> None:
    assert_close([x.grad for x in model.parameters()], [x.grad for x in reference.parameters()])
    model.zero_grad()
    reference.zero_grad()


def check_steps(model: Net, step: Callable[[Tensor], object]) -> None:
    """Compare three calls of ``step``, which runs forward and backward, with a single process."""
    ring = model.ring
    reference = Net(ring, model.case).to(ring.device)
    for x, y in zip(reference.parameters(), model.parameters(), strict=True):
        x.requires_grad_(y.requires_grad)
    for i in range(3):
        batch = batch_of(ring, i)
        step(batch[ring.rank, None])
        reference.mean_loss(batch).backward()
        assert_same_gradients(model, reference)


def check_joined(model: Net, ddp: Callable[[Tensor], Tensor]) -> None:
    check_steps(model, lambda x: model.ring.join(ddp(x)).backward())


@pytest.mark.ranks(3, timeout=60)
@pytest.mark.parametrize("case", CASES)
def test_gradients_match_a_single_process(case: str) -> None:
    ring = make_chain()
    for is_frozen in (False, True):
        model = Net(ring, case)
        model.trunk.bias.requires_grad_(not is_frozen)
        ddp = wrap(model)
        check_joined(model, ddp)
        assert type(ddp.reducer).__name__ == "Reducer"


@pytest.mark.slow
@accelerator.ranks(2)
def test_gradients_on_an_accelerator() -> None:
    ring = make_chain()
    for case in CASES:
        model = Net(ring, case).to(ring.device)
        check_joined(model, wrap(model))


@pytest.mark.ranks(2, timeout=60)
def test_checkpoint() -> None:
    ring = make_chain()
    for case in CASES:
        model: Any = Net(ring, case)
        model.forward = partial(checkpoint, model.forward, use_reentrant=False)
        check_joined(model, wrap(model))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
@pytest.mark.parametrize("case", ["gather", "boundary", "metric"])
@pytest.mark.parametrize("compiles_ddp", [False, True])
def test_compiled(case: str, compiles_ddp: bool) -> None:
    model = Net(make_chain(), case)
    compiled = partial(torch.compile, backend="aot_eager")
    check_joined(model, compiled(wrap(model)) if compiles_ddp else wrap(compiled(model)))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.ranks(2, timeout=60)
def test_fabric() -> None:
    ring = make_chain()
    model = Net(ring, "gather")
    fabric = make_runtime("Fabric", strategy="ddp_find_unused_parameters_true")
    fabric.launch()
    wrapped = fabric.setup(model)
    check_steps(model, lambda x: fabric.backward(ring.join(wrapped(x))))


@pytest.mark.ranks(2, timeout=60)
@pytest.mark.parametrize("case", ["gather", "metric"])
def test_gradient_accumulation(case: str) -> None:
    model = Net(make_chain(), case)
    ddp = wrap(model)

    def step(x: Tensor) -> None:
        for context in (ddp.no_sync, nullcontext):
            with context():
                model.ring.join(ddp(x) / 2).backward()
        with torch.no_grad():
            ddp(x)

    check_steps(model, step)


@pytest.mark.ranks(2, timeout=60)
def test_teacher_pass_before_join() -> None:
    model = Net(make_chain(), "gather")
    ddp = wrap(model)

    def step(x: Tensor) -> None:
        loss = ddp(x)
        with torch.no_grad():
            ddp(x)
        model.ring.join(loss).backward()

    check_steps(model, step)


@pytest.mark.ranks(2, timeout=60)
def test_two_forward_passes_for_one_loss() -> None:
    model = Net(make_chain(), "boundary")
    ddp = wrap(model)
    check_joined(model, lambda x: (ddp(x) + ddp(x)) / 2)


@pytest.mark.ranks(2, timeout=60)
def test_join_on_a_tensor_that_does_not_depend_on_the_output() -> None:
    model = Net(make_chain(), "metric")
    ddp = wrap(model)
    check_steps(model, lambda x: (ddp(x) + model.ring.join(torch.zeros(()))).backward())


@pytest.mark.ranks(2, timeout=60)
def test_forward_that_ends_with_join() -> None:
    model: Any = Net(make_chain(), "boundary")
    forward = model.forward
    model.forward = lambda x: model.ring.join(forward(x))
    check_joined(model, wrap(model))


@pytest.mark.ranks(2, timeout=60)
def test_metric_that_is_never_joined() -> None:
    model = Net(make_chain(), "metric")
    ddp = wrap(model)
    check_steps(model, lambda x: ddp(x).backward())


@pytest.mark.ranks(2, timeout=60)
def test_exchanges_on_two_groups() -> None:
    model: Any = Net(make_chain(), "metric")
    group: Any = dist.new_group()
    other = Exchange(Ring, RawDDPAdapter(group))
    forward = model.forward
    model.forward = lambda x: (other.shift(model.spare(x)), forward(x))[1]
    ddp = wrap(model)
    check_joined(model, lambda x: other.join(ddp(x)))


@pytest.mark.ranks(2, timeout=60)
def test_ddp_still_works_after_an_exception_in_forward() -> None:
    model: Any = Net(make_chain(), "metric")
    ddp = wrap(model)
    with model.register_forward_hook(lambda *_: 1 / 0), pytest.raises(ZeroDivisionError):
        ddp(torch.ones(1, 2))
    model.ring.mark_step()
    del model.metric
    assert type(copy.deepcopy(ddp).reducer).__name__ == "Reducer"
    check_joined(model, ddp)
