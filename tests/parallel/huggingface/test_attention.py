"""Tests of ring and Ulysses attention in the models of transformers."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh
from collectives.errors import ArgumentError, GatherWarning
from collectives.parallel import (
    context_parallel,
    full_tensor,
)
from tests.support.context_jobs import (
    BATCHES,
    model_and_batches,
    rejects_gathers,
)
from tests.support.language_models import (
    loss_and_gradient,
    make_batch,
    sharding_error,
    small_model,
)
from tests.support.sharded import gather_debug_mode


@pytest.mark.parametrize(
    ("size", "heads", "kv_heads"),
    [(1, 4, 2), (2, 4, 2), (2, 6, 3), (3, 6, 2), (3, 4, 1), (5, 8, 2)],
)
@rejects_gathers
def test_ulysses_with_grouped_and_indivisible_heads(size: int, heads: int, kv_heads: int) -> None:
    model = small_model("mistral", num_attention_heads=heads, num_key_value_heads=kv_heads)
    assert sharding_error(model, BATCHES, size, method="ulysses") < 1e-5

    # If our code can't reproduce the model's attention, each rank calls that on its own heads.
    attention = functional.scaled_dot_product_attention
    with (
        patch("collectives.parallel.huggingface.attention._obstacle_to_ring", return_value="sinks"),
        patch.object(functional, "scaled_dot_product_attention", wraps=attention) as spy,
    ):
        assert sharding_error(model, BATCHES, size, method="ulysses") < 1e-5
    queries = [call.args[0].shape for call in spy.call_args_list]
    local_heads = {shape[1] for shape in queries if shape[2] == 41}
    assert local_heads == {heads, heads // size, -(-heads // size)}  # The first is the reference.


@pytest.mark.slow
@rejects_gathers
def test_with_fewer_heads_than_ranks_keys_and_values_are_gathered() -> None:
    with gather_debug_mode("warn", 2048), pytest.warns(GatherWarning):
        assert sharding_error(small_model("gpt_oss"), BATCHES[1:], 5) < 1e-5


@pytest.mark.sample("size0-axis0")
@pytest.mark.parametrize(
    ("size", "axis"), [((2, 2), (0, 1)), ((2, 3), (1, 0)), ((1, 2), (0, 1)), ((2, 1), (0, 1))]
)
@rejects_gathers
def test_ring_and_ulysses_on_two_axes(size: tuple[int, int], axis: tuple[int, int]) -> None:
    batches = [*BATCHES, make_batch("plain", 9), make_batch("plain", 2)]
    assert sharding_error(small_model("mistral"), batches, size, axis=axis) < 1e-5


@pytest.mark.slow
@pytest.mark.ranks(2, 3, 4, timeout=120)
@rejects_gathers
def test_attention_dropout_has_the_right_distribution(world_size: int) -> None:
    """All values are one, so an output of attention is the kept share of its weights, rescaled."""
    mesh = Mesh((2, 2) if world_size == 4 else (world_size,))
    original = small_model("gpt2", attn_pdrop=0.25, n_layer=1)
    attention = original.transformer.h[0].attn
    nn.init.zeros_(attention.c_attn.weight)
    nn.init.ones_(attention.c_attn.bias)
    nn.init.eye_(attention.c_proj.weight)
    nn.init.zeros_(original.transformer.h[0].mlp.c_proj.weight)
    original.transformer.ln_f = nn.Identity()
    axis: Any = (0, 1) if world_size == 4 else 0
    model = context_parallel(original, Exchange(mesh, RawDDPAdapter()), axis=axis)
    with torch.no_grad():
        tokens = make_batch("plain", 40, batch_size=256)["input_ids"]
        before, after = full_tensor(model(tokens, output_hidden_states=True).hidden_states)
    # Token t keeps a binomial number of its t + 1 weights, in each sample and head.
    counts = torch.arange(1, 41)[:, None]
    kept = (after - before)[..., ::8] * 0.75 * counts
    torch.testing.assert_close(kept, kept.round(), atol=1e-3, rtol=0)
    scores = ((kept - 0.75 * counts) / (0.75 * 0.25 * counts).sqrt()).flatten(0, 1)
    assert scores.mean(0).abs().max() < 0.05
    torch.testing.assert_close(scores.T.cov(), torch.eye(4), atol=0.07, rtol=0)

    def gradient(**checkpointing: bool) -> Tensor:
        model = small_model("gpt2", attn_pdrop=0.1, resid_pdrop=0.1, embd_pdrop=0.1)
        context_parallel(model, Exchange(mesh, RawDDPAdapter()), axis=axis)
        if checkpointing:
            model.gradient_checkpointing_enable(checkpointing)
        return loss_and_gradient(model, BATCHES[1])[1]

    torch.testing.assert_close(gradient(use_reentrant=False), gradient())


@pytest.mark.slow
@rejects_gathers
def test_custom_attention_functions_see_all_heads_and_tokens() -> None:
    from transformers import AttentionInterface

    sdpa = AttentionInterface()["sdpa"]  # type: ignore[no-untyped-call]

    def scale_by_head(module: nn.Module, query: Tensor, *args: Any, **kwargs: Any) -> Any:
        scales = torch.arange(1, 1 + query.size(1))[:, None, None]
        return sdpa(module, query * scales, *args, **kwargs)

    AttentionInterface.register("sdpa", scale_by_head)
    try:
        with gather_debug_mode("ignore"):
            for method in ("auto", "ulysses"):
                assert sharding_error(small_model(), BATCHES, method=method) < 1e-5
    finally:
        AttentionInterface.register("sdpa", sdpa)


@rejects_gathers
def test_the_ring_names_what_it_cannot_reproduce() -> None:
    cases: list[Any] = [
        (small_model("gpt2", attn_pdrop=0.1), BATCHES, "the option dropout"),
        (small_model("gpt_oss"), BATCHES, "eager attention"),
        (*model_and_batches("gemma3"), "a mask other than a causal band or padding"),
    ]
    for model, batches, message in cases:
        with pytest.raises(ArgumentError, match=f'{message}.*Pass method="auto"'):
            sharding_error(model, batches, method="ring")


@pytest.mark.filterwarnings("ignore::collectives.errors.GatherWarning")  # It gathers its keys.
def test_a_position_bias_with_tokens_that_see_only_padding() -> None:
    from transformers import CONFIG_MAPPING

    if "inkling_text" not in CONFIG_MAPPING:
        pytest.skip("this version of transformers has no such model")
    assert sharding_error(small_model("inkling_text", num_hidden_layers=1), BATCHES[1:2]) < 1e-5
