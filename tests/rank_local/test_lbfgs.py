"""L-BFGS is rejected with rank_local, and the guide's alternative equals one process.

test_trainer.py checks the error under a Trainer.
"""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import LBFGS

from adapters.fabric import FabricAdapter, RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, rank_local
from collectives.errors import ContextError
from tests.support.docs import load_function
from tests.support.lightning_runners import make_runtime

pytestmark = pytest.mark.slow

REJECTION = "LBFGS needs the same parameters on all ranks"


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 2)).double()


@pytest.mark.ranks(2)
def test_fabric_rejects_it_in_setup() -> None:
    fabric = make_runtime("Fabric", strategy=RankLocalStrategy())
    fabric.launch()
    model = make_model()
    rank_local(model, Exchange(Ring, FabricAdapter(fabric)), "2", samples="split")
    with pytest.raises(ContextError, match=REJECTION):
        fabric.setup(model, LBFGS(model.parameters()))


@pytest.mark.ranks(2)
def test_plain_loop_rejects_to_save_it(tmp_path: Path) -> None:
    model = make_model()
    local_params = rank_local(model, Exchange(Ring, RawDDPAdapter()), "0", "2", samples="split")
    with pytest.raises(ContextError, match=REJECTION):
        local_params.save(
            tmp_path / "last.ckpt", {"model": model, "optimizer": LBFGS(model.parameters())}
        )


@pytest.mark.ranks(2, 3)
def test_documented_step_equals_single_process() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    model = make_model()
    whole = deepcopy(model)
    inputs = torch.randn(12, 2, dtype=torch.float64)

    def closure() -> Any:
        whole.zero_grad()
        loss = (whole(inputs) - inputs.sin()).square().mean()
        loss.backward()
        return loss.detach()

    LBFGS(whole.parameters(), line_search_fn="strong_wolfe").step(closure)

    lbfgs_step = load_function("docs/howto/per_rank_weights.md", "lbfgs_step")
    optimizer = LBFGS(model.parameters(), line_search_fn="strong_wolfe")
    own = inputs.tensor_split(list(range(1, exchange.size)))[exchange.rank]  # These are uneven.
    lbfgs_step(DistributedDataParallel(model), optimizer, exchange, own, own.sin())
    torch.testing.assert_close(model.state_dict(), whole.state_dict())
