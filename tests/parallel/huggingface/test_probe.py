"""Tests that the probe finds each way in which a layer can depend on other tokens."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn

from collectives import Adapter, Exchange, Ring
from collectives.parallel import (
    context_parallel,
)
from collectives.parallel.conversion import find_conversions
from collectives.parallel.huggingface.state import TextConversion, TokenArguments
from collectives.testing import simulate
from tests.support.context_jobs import (
    BATCHES,
    TOKENS,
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


def probed(change: Callable[[Any], object]) -> list[TokenArguments | None]:
    """Change the only layer of a model. Return what the probe finds for it, and for its MLP."""
    original = small_model(num_hidden_layers=1)
    change(original)

    def program(adapter: Adapter) -> list[TokenArguments | None]:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        (conversion,) = find_conversions(model)
        assert isinstance(conversion, TextConversion)
        model(TOKENS[0, :, :1])  # One token is not sharded, so only the probe matters.
        layer = model.model.layers[0]
        return [layer.forward.token_arguments, layer.mlp.forward.token_arguments]

    first, second = simulate(2, program)
    assert first == second
    return first


class Function(nn.Module):
    def __init__(self, function: Callable[[Tensor], Any]) -> None:
        super().__init__()
        self.function = function

    def forward(self, x: Tensor) -> Any:
        return self.function(x)


def after_the_mlp(module: nn.Module) -> Callable[[Any], None]:
    def change(model: Any) -> None:
        layer = model.model.layers[0]
        layer.mlp = nn.Sequential(layer.mlp, module)

    return change


def test_a_layer_that_treats_all_tokens_identically_passes() -> None:
    layer, mlp = probed(after_the_mlp(Function(torch.tanh)))
    rows = {"hidden_states", "position_embeddings", "position_ids"}
    assert layer == TokenArguments(frozenset(rows), masks=frozenset({"attention_mask"}))
    assert mlp == TokenArguments(frozenset({"input"}), masks=frozenset())


MIXERS: dict[str, Callable[[Tensor], Any]] = {
    "shift": lambda x: x + x.roll(1, 1),
    "mean": lambda x: x - x.mean(1, keepdim=True),
    "scan": lambda x: x.cumsum(1),
    # Only NaN reveals these two. The first would mix tokens once its gate has been trained.
    "zero-initialized gate": lambda x: x + 0 * x.roll(1, 1),
    "within the tolerance": lambda x: x + 1e-6 * x.mean(1, keepdim=True),
    # Only the reversed and shorter sequence reveals these three.
    "position": lambda x: x * torch.arange(x.size(1))[:, None],
    "length": lambda x: x * x.size(1),
    "comparison": lambda x: x + 9 * (x > 0).sum(1, keepdim=True),
    "fixed length": lambda x: x.view(1, 17, 32) if x.size(1) > 1 else x,
}


@pytest.mark.parametrize("name", MIXERS)
def test_a_layer_that_depends_on_other_tokens_fails(name: str) -> None:
    assert probed(after_the_mlp(Function(MIXERS[name]))) == [None, None]


def test_batch_norm_fails_although_it_mixes_tokens_only_in_training() -> None:
    transpose = Function(lambda x: x.transpose(1, 2))
    norm = nn.Sequential(transpose, nn.BatchNorm1d(32), deepcopy(transpose))
    assert probed(after_the_mlp(norm)) == [None, None]


def test_mixing_that_reaches_only_the_queries_fails() -> None:
    def change(model: Any) -> None:
        attention = model.model.layers[0].self_attn
        attention.q_proj = nn.Sequential(attention.q_proj, Function(MIXERS["shift"]))

    layer, mlp = probed(change)
    assert layer is None
    assert mlp is not None


@pytest.mark.parametrize(
    "change",
    [
        lambda model: setattr(model.config, "layer_types", ["compressed_sparse_attention"]),
        lambda model: setattr(model.model.layers[0].self_attn, "attn_temperature_tuning", True),
        lambda model: setattr(model.model.layers[0].self_attn, "rope_type", "dynamic"),
    ],
)
def test_options_that_act_only_on_long_sequences_fail(change: Callable[[Any], None]) -> None:
    layer, mlp = probed(change)
    assert layer is None
    assert mlp is not None
