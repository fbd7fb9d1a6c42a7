"""Runs the functions of ``parallel/torch_internals.py`` that would miss a rename without an error.

If ``test_x`` fails after an update of torch, mend ``x``. The other functions of that module raise.
"""

from __future__ import annotations

import weakref
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

from collectives._utils.torch_internals.fsdp2 import fsdp2_units
from collectives.parallel import torch_internals as internals
from tests.support.fake_world import fake_world


class Intercepted(Tensor):
    """Makes any function of torch return itself and its keyword arguments."""

    @classmethod
    def __torch_function__(cls, func: Any, _types: Any, _args: Any = (), kwargs: Any = None) -> Any:
        return func, kwargs


def test_written_arguments() -> None:
    arguments = ["input", "weight", "bias", "mean", "variance"]
    forward = torch.ops.aten.native_batch_norm.default
    backward = torch.ops.aten.native_batch_norm_backward.default
    assert internals.written_arguments(forward, arguments, {}) == ["mean", "variance"]
    assert internals.written_arguments(backward, arguments, {}) == []


def test_pass_weight_of_l1_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    # This undoes the change after the test.
    monkeypatch.setattr(
        nn.functional, "handle_torch_function", torch.overrides.handle_torch_function
    )
    internals.pass_weight_of_l1_loss(Intercepted)
    weight = torch.ones(1)
    l1_loss: Any = nn.functional.l1_loss
    _, kwargs = l1_loss(Intercepted(), Intercepted(), weight=weight)
    assert kwargs["weight"] is weight


def test_is_unobserved_parameter() -> None:
    views = []
    layer = nn.Linear(2, 2)
    layer.register_forward_hook(lambda *_: views.append(layer.weight))
    with fake_world(rank=0, size=2):
        FullyShardedDataParallel(layer, device_id=torch.device("cpu"))(torch.ones(2))
    assert internals.is_unobserved_parameter(views[0])
    views[0].register_hook(lambda _: None)
    assert not internals.is_unobserved_parameter(views[0])


def test_preserve_fsdp_forward_order(monkeypatch: pytest.MonkeyPatch) -> None:
    table = "torch.distributed._composable_state._module_state_mapping"
    monkeypatch.setattr(table, weakref.WeakKeyDictionary())  # Hide the layer from other tests.
    layer = nn.Linear(2, 2)
    with fake_world(rank=0, size=2):
        fully_shard(layer, mesh=init_device_mesh("cpu", (2,)), reshard_after_forward=True)
        [unit] = fsdp2_units()
        with internals.preserve_fsdp_forward_order(layer):
            layer(torch.ones(1, 2))
            was_recorded = unit.was_resharded_after_forward
        assert was_recorded
        assert not unit.was_resharded_after_forward
