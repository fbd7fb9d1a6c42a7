"""Imports open_clip's losses, for the tests and the benchmarks that compare with them."""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from typing import Any
from unittest.mock import Mock

import torch

OPEN_CLIP = find_spec("open_clip")


@cache
def open_clip_losses() -> Any:
    """Import ``open_clip.loss`` without the rest of the package, which needs torchvision."""
    assert OPEN_CLIP is not None
    stand_ins: dict[str, Any] = {"open_clip": module_from_spec(OPEN_CLIP)}
    if find_spec("torchvision") is None:
        stand_ins["torchvision.ops.misc"] = Mock(FrozenBatchNorm2d=torch.nn.BatchNorm2d)
    sys.modules.update(stand_ins)
    try:
        return import_module("open_clip.loss")
    finally:
        for name in stand_ins:
            del sys.modules[name]
