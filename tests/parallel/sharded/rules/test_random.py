"""Random operations keep the generators of the ranks in the same state."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.parallel import full_tensor, shard
from collectives.testing import simulate
from tests.support.rules import (
    FIELD,
)


def test_ranks_that_hold_the_same_rows_share_a_dropout_mask() -> None:
    def program(adapter: Adapter) -> Tensor:
        rows = shard(FIELD, Exchange(Mesh((2, 2)), adapter), {2: 0, 3: 1}).mean(3)
        torch.manual_seed(0)
        return full_tensor(F.dropout(rows))

    first, *others = simulate(4, program)
    torch.testing.assert_close(others, [first] * 3)


@pytest.mark.ranks(2)
def test_random_tensors_match_single_process() -> None:
    x = shard(FIELD, Exchange(Ring, RawDDPAdapter()), {2: 0})
    torch.manual_seed(0)
    expected = [torch.randn_like(FIELD), FIELD.clone().uniform_()]
    torch.manual_seed(0)
    actual = [torch.randn_like(x), x.clone().uniform_()]
    torch.testing.assert_close(full_tensor(actual), expected, rtol=0, atol=0)

    kept = full_tensor(F.dropout(torch.ones_like(x), p=0.75))
    assert kept.unique().tolist() == [0, 4]
    assert not kept[:, :, :3].equal(kept[:, :, 3:6])
