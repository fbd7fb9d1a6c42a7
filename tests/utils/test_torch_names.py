"""Checks the names and texts of torch on which the code outside of ``torch_internals.py`` relies.

A comparison of strings or a ``getattr`` with a default would miss a rename without any error. Each
test lets torch produce a name, and lists the code to mend if that name has changed.
"""

from __future__ import annotations

import inspect
import pkgutil
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from tests.support.fake_world import fake_world


def check(name: str, found: str | list[str], *users: str) -> None:
    """Assert that a name is in what torch has produced, and in the source of each of its users."""
    assert name in found, f"torch no longer has {name!r}; mend {' and '.join(users)}"
    for user in users:
        source = inspect.getsource(pkgutil.resolve_name(f"collectives.{user}"))
        assert name in source, f"{user} no longer uses {name!r}; update this test"


@pytest.fixture
def world() -> Iterator[None]:
    with fake_world(rank=0, size=2):
        yield


def test_the_node_of_a_leaf() -> None:
    x = torch.ones(1, requires_grad=True)
    check(
        "variable",
        dir(torch.autograd.graph.get_gradient_edge(x).node),
        "_engine.autograd.none_grads:_prepare_for_none",
        "_engine.autograd.gradient_masks:_key",
        "_engine.guards.fsdp_order:_find_usages",
        "_engine.guards.constant_loss:is_constant",
        "_engine.guards.skipped_backward:_Watch._find_leaves",
    )
    check("grad_dtype", dir(x), "_engine.autograd.none_grads:_fill_none_grad")


@pytest.mark.usefixtures("world")
def test_tensor_subclasses() -> None:
    fake = FakeTensorMode().from_tensor(torch.ones(1))
    check("fake_mode", dir(fake), "_engine.validation:_find_rejection_reason")
    x = DTensor.from_local(torch.ones(1), init_device_mesh("cpu", (2,)))
    check("to_local", dir(x), "_engine.validation:_find_rejection_reason")
    check("placements", dir(x), "testing._exact:convert_model")
    check("DTensor", [type(x).__name__], "nn.shards:local_shard")


def test_the_prefix_of_a_compiled_module() -> None:
    compiled: Any = torch.compile(nn.Linear(1, 1), backend="eager")
    check(
        "_orig_mod",
        [name.partition(".")[0] for name in compiled.state_dict()],
        "_operations.gossip:_signature",
        "_rank_local.resharding",
        "_rank_local.selection:_NamesAndPatterns.__contains__",
        "_rank_local.selection:_ignore_in_ddp",
    )


@pytest.mark.usefixtures("world")
def test_the_attributes_of_ddp() -> None:
    names = dir(DistributedDataParallel(nn.Linear(1, 1), init_sync=False))
    check("module", names, "nn.gradient_cache:_find_ddp", "_rank_local.resharding")
    check(
        "require_backward_grad_sync",
        names,
        "adapters._lightning.strategy:RankLocalHooks.on_after_backward",
    )


@pytest.mark.usefixtures("world")
def test_the_error_of_ddp_for_a_reentrant_checkpoint() -> None:
    class Model(nn.Linear):
        def forward(self, x: Tensor) -> Any:
            return checkpoint(super().forward, x, use_reentrant=True)

    ddp = DistributedDataParallel(Model(1, 1), init_sync=False, find_unused_parameters=True)
    with pytest.raises(RuntimeError) as error:
        ddp(torch.ones(1, requires_grad=True)).backward()
    check("ready only once", str(error.value), "testing.gradcheck:_launch")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # The import uses TorchScript.
def test_the_sharded_optimizer() -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    user = "_rank_local.state:RankLocalState.check_optimizers"
    check("consolidate_state_dict", dir(ZeroRedundancyOptimizer), user)


def test_the_lazy_start_of_cuda() -> None:
    check("is_initialized", dir(torch.cuda), "nn._gradient_cache_chunk:_accelerators_in_use")


def test_the_error_of_an_operator_without_float64() -> None:
    with pytest.raises(RuntimeError) as error:
        torch.ones(1, dtype=torch.float64).bitwise_not()
    check("ouble", str(error.value), "testing._exact:ExactMode.__torch_dispatch__")
