"""What holds for every test."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest
import torch.distributed as dist
from hypothesis import settings

pytest_plugins = ["collectives.testing.plugin", "pytester", "tests.support.accelerator"]

settings.register_profile("steady", deadline=None, derandomize=True)
settings.load_profile("steady")

os.environ["COLLECTIVES_FLIGHT_RECORD"] = "off"  # tests that fail on purpose leave no files
# torch's store asks for the name of every address that connects to it: a resolver that does not
# answer would hold it for 5 s.
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:1")


@pytest.fixture(autouse=True)
def no_group_is_left() -> Iterator[None]:
    yield
    if dist.is_initialized():
        dist.destroy_process_group()
        pytest.fail("the test left a process group in pytest's own process")
