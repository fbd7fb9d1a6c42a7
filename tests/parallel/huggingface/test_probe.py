"""Tests that the probe finds each way in which a layer can depend on other tokens."""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn

from tests.support.context_jobs import (
    BATCHES,
)
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    make_batch,
    sharding_error,
    small_model,
)


@pytest.mark.sample("<lambda>0-dtype0")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    "function",
    [
        lambda x: x + x.roll(1, 1),
        lambda x: x - x.mean(1, keepdim=True),
        lambda x: x.cumsum(1) / 8,
        lambda x: x * torch.arange(x.size(1))[:, None] / 8,
        lambda x: x * (x.size(1) - 8) / 8,
    ],
)
def test_probe_finds_library_code_that_must_not_run_on_local_tensors(
    function: Any, dtype: torch.dtype
) -> None:
    model = small_model().to(dtype)
    mlp = model.model.layers[1].mlp
    mlp.forward = partial(lambda self, x: function(type(self).forward(self, x)), mlp)
    with patch("collectives.parallel.huggingface.layers.is_allowlisted", return_value=True):
        assert sharding_error(model, BATCHES[:1]) < (1e-5 if dtype == torch.float32 else 0.03)


@pytest.mark.parametrize("activation", [nn.Softmax(1), lambda x: x - x.mean(1, keepdim=True)])
def test_a_layer_can_be_changed_after_the_first_call(activation: Any) -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        model(**batch)
        mlp = model.model.layers[0].mlp
        if isinstance(activation, nn.Module):
            mlp.act_fn = activation
        else:
            vars(mlp)["act_fn"] = activation
        return loss_and_gradient(model, batch)

    assert sharding_error(small_model(), BATCHES[:1], 2, step) < 1e-5


def test_models_that_pad_the_tokens_or_rescale_positions_inside_their_layers() -> None:
    longformer = small_model("longformer", "ForMaskedLM", attention_window=24, is_decoder=False)
    assert sharding_error(longformer, [make_batch("plain", 72)]) < 1e-5
    rope = {"rope_type": "dynamic", "factor": 4.0}
    moshi = small_model("moshi", max_position_embeddings=24, rope_parameters=rope)
    assert sharding_error(moshi, BATCHES[:1]) < 1e-5


def test_probe_leaves_no_trace_in_models_that_change_themselves() -> None:
    rwkv = small_model("rwkv", rescale_every=1)  # It rescales its weights for evaluation.
    options = {"block_size": 4, "num_random_blocks": 1, "is_decoder": False}
    big_bird = small_model("big_bird", "ForMaskedLM", **options)  # Short inputs make it dense.
    assert sharding_error(rwkv, BATCHES[:1]) < 1e-5
    assert sharding_error(rwkv.eval(), BATCHES[:1]) < 1e-5
    assert sharding_error(big_bird.eval(), [make_batch("plain", 40)]) < 1e-5
