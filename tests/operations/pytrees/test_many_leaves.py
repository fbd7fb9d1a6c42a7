"""The first call on a state dict with many entries must grow linearly with their number."""

from __future__ import annotations

import tracemalloc

import pytest
import torch
from torch.utils._pytree import tree_leaves

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from tests.support import accelerator

CALLS = {
    "shift": lambda e, x: e.shift(x),
    "shift, discovering": lambda e, x: e.shift(x, shapes="discover"),
    "exchange": lambda e, x: e.exchange(to_left=x, to_right=x),
    "permute": lambda e, x: e.permute(x, [(0, 1), (1, 0)]),
    "ring_pass": lambda e, x: [block for _, block in e.ring_pass(x)],
    "neighbor_all_gather": lambda e, x: e.neighbor_all_gather(x),
    "neighbor_all_to_all": lambda e, x: e.neighbor_all_to_all([x, x]),
    "neighbor_all_reduce": lambda e, x: e.neighbor_all_reduce(x),
    "broadcast": lambda e, x: e.broadcast(x, 1),
    "broadcast to None": lambda e, x: e.broadcast(x if e.rank else None, 1),
    "all_reduce": lambda e, x: e.all_reduce(x),
    "async all_reduce": lambda e, x: e.all_reduce(x, async_op=True).wait(),
    "max": lambda e, x: e.all_reduce(x, op="max"),
    "all_gather": lambda e, x: e.all_gather(x),
    "uneven all_gather": lambda e, x: e.all_gather({k: v[e.rank :] for k, v in x.items()}),
    "reduce_scatter": lambda e, x: e.reduce_scatter(x),
    "all_to_all": lambda e, x: e.all_to_all(x),
    "uneven all_to_all": lambda e, x: e.all_to_all(x, sizes=[1, 3]),
    "gather": lambda e, x: e.gather(x, 1),
    "scatter": lambda e, x: e.scatter(x, 1),
    "gossip_": lambda e, x: e.gossip_(list(x.values())),
}


def state_dict(size, device):
    names = [f"model.language_model.layers.{i:03}.self_attn.q_proj.weight" for i in range(size)]
    return {name: torch.ones(4, device=device, requires_grad=True) for name in names}


def peak_memory(ring, call, size):
    """Return the most Python memory that a first call and its backward pass use."""
    state = state_dict(size, ring.device)
    loss = torch.zeros((), device=ring.device, requires_grad=True)
    tracemalloc.start()
    results = [x for x in tree_leaves(call(ring, state)) if x is not None]
    ring.join(loss + torch.cat([loss[None], *results]).sum()).backward()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak


def check_growth(name):
    ring = Exchange(Ring(), RawDDPAdapter())
    _, small, large = [peak_memory(ring, CALLS[name], size) for size in (20, 64, 256)]
    assert large < 6 * small  # Quadratic growth would give 16.


@pytest.mark.sample("ranks=2-all_reduce")
@pytest.mark.ranks(2)
@pytest.mark.parametrize("name", CALLS)
def test_memory_on_cpus(name):
    check_growth(name)


@pytest.mark.slow
@accelerator.ranks(2)
@pytest.mark.parametrize("name", CALLS)
def test_memory_on_gpus(name):
    check_growth(name)
