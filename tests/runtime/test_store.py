"""Tests that the stores of a launch need nothing that torch lacks on Windows."""

from __future__ import annotations

import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch.distributed as dist
from torch.torch_version import TorchVersion

from collectives._runtime import store_setup
from collectives._runtime.launch import Launch


def test_a_single_process_needs_no_hash_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(dist, "HashStore", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    own = store_setup.single_process_store()
    own.set("key", "value")
    assert own.get("key") == b"value"
    del own
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("platform", "version", "use_libuv"),
    [("darwin", "2.14.1", True), ("win32", "2.14.1", False), ("win32", "2.16.0", True)],
)
def test_the_store_uses_libuv_where_torch_has_it(
    platform: str, version: str, use_libuv: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_setup, "sys", SimpleNamespace(platform=platform))
    monkeypatch.setattr(store_setup, "torch", SimpleNamespace(__version__=TorchVersion(version)))
    launch = Launch("torchrun", rank=0, size=2, local_rank=0, node_rank=0, single_node=True, job="")
    with mock.patch.object(store_setup, "TCPStore") as tcp_store:
        store_setup.connect_store(launch, timeout=1)
    assert tcp_store.call_args.kwargs["use_libuv"] is use_libuv
