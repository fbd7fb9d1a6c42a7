"""Tests for the scope and lifetime of the library's keys in the store."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._engine.registry import registry
from collectives._network.checked_store import CheckedStore
from collectives._runtime.store_setup import single_process_store
from collectives._utils.torch_internals import default_store


def test_last_rank_to_leave_deletes_only_its_own_run():
    raw = single_process_store()
    first, last = (CheckedStore(raw, rank, 2).scope("old") for rank in range(2))
    other = CheckedStore(raw, 0, 2).scope("new")
    first.scope("nested").write("key", 1)
    assert other.read("nested/key", int) is None
    other.write("key", 2)

    first.leave()
    assert last.read("nested/key", int) == 1
    last.leave()
    assert raw.list_keys() == ["new/key"]


@pytest.mark.slow
@pytest.mark.ranks(3)
def test_keys_are_deleted_with_a_subgroup(rank):
    group = dist.new_group([0, 1, 2])
    ring = Exchange(Ring, RawDDPAdapter(group=group))
    assert ring.shift(torch.tensor(rank)) == (rank - 1) % 3
    run_id = ring._endpoint.communicator.connection.shared_run_id(group)
    assert any(run_id in key for key in default_store().list_keys())
    dist.barrier()

    dist.destroy_process_group(group)
    registry.release_destroyed()
    dist.barrier()
    # As with any process group, the keys that gloo writes stay in the store.
    keys = [key for key in default_store().list_keys() if "/gloo/" not in key]
    assert [key for key in keys if run_id in key] == []
