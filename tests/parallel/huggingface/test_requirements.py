"""Tests of the check of the versions and names of other libraries."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any

import pytest

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import ArgumentError
from collectives.parallel import context_parallel
from tests.support.language_models import make_batch, sharding_error, small_model


def assert_rejected(model: Any, message: str) -> None:
    """Check the error, and that the model is as it was."""
    before = [dict(vars(module)) for module in model.modules()]
    pattern = (
        rf"context_parallel: transformers \d\S+ {message}\. .*tested \(5.20 and .*pass embedding="
    )
    with pytest.raises(ArgumentError, match=pattern):
        context_parallel(model, Exchange(Ring, RawDDPAdapter(alone=True)), fused_loss=True)
    assert [vars(module) for module in model.modules()] == before


@pytest.mark.parametrize("version", ["4.57.1", "5.3.0", "5.19.0.dev0"])
def test_an_old_version_is_rejected(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model = small_model()
    monkeypatch.setattr(sys.modules["transformers"], "__version__", version)
    assert_rejected(model, "is older than 5.20")


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("transformers.modeling_layers", "GradientCheckpointingLayer"),
        ("transformers.masking_utils", "bidirectional_mask_function"),
    ],
)
def test_a_missing_name_is_rejected_and_the_fix_works(
    module: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = small_model()
    monkeypatch.delattr(import_module(module), name)
    assert_rejected(model, f"has no {module}.{name}")
    assert sharding_error(model, [make_batch("padded")], embedding=True) < 1e-5


def test_a_renamed_parameter_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    model = small_model()
    monkeypatch.setattr("transformers.masking_utils.eager_mask", lambda **_: None)
    assert_rejected(model, "has no parameter dtype in transformers.masking_utils.eager_mask")


def test_a_missing_attribute_of_the_configuration_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    model = small_model()
    monkeypatch.delattr("transformers.PreTrainedConfig._attn_implementation")
    assert_rejected(model, "has no LlamaConfig._attn_implementation")
