"""Tests of the convolutions and scans of hybrid models."""

from __future__ import annotations

import pickle
from copy import deepcopy
from importlib import import_module
from operator import attrgetter
from typing import Any

import pytest
import torch
from torch import Tensor

from collectives import Adapter, Exchange, Ring
from collectives.parallel import (
    context_parallel,
    remove_parallelism,
)
from collectives.testing import simulate
from tests.support.context_jobs import (
    BATCHES,
    rejects_gathers,
)
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    make_batch,
    sharding_error,
    small_model,
)


@pytest.mark.sample("mamba2")
@pytest.mark.parametrize("name", ["mamba2", "gpt_oss"])
@rejects_gathers
def test_autograd_grad_autocast_and_short_sequences(name: str) -> None:
    def with_autograd_grad(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        grads = torch.autograd.grad(model(**batch).loss, list(model.parameters()))
        gradient = torch.cat([grad.flatten() for grad in grads])
        return gradient, gradient  # The first must be right on every rank.

    def with_autocast(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        with torch.autocast("cpu"):
            return loss_and_gradient(model, batch)

    batches = [BATCHES[1], make_batch("plain", 5)]  # Runs of one token are shorter than a halo.
    assert sharding_error(small_model(name), batches, 2, with_autograd_grad) < 1e-5
    assert sharding_error(small_model(name), batches[:1], 2, with_autocast) < 0.03


@pytest.mark.slow
@rejects_gathers
def test_a_convolution_sends_only_its_halo() -> None:
    original = small_model("lfm2", layer_types=["conv", "conv"])
    assert sharding_error(original, BATCHES, 3) < 1e-5

    def program(adapter: Adapter) -> list[float]:
        exchange = Exchange(Ring, adapter)
        model, sent = context_parallel(deepcopy(original), exchange), []
        for seq_len in (40, 40, 80):
            before = exchange.stats()["bytes_sent"]
            model(make_batch("plain", seq_len)["input_ids"])
            sent.append(exchange.stats()["bytes_sent"] - before)
        return sent

    for _with_probe, short, long in simulate(2, program):
        assert short == long


@pytest.mark.sample("lfm2")
@pytest.mark.parametrize(
    "name", ["lfm2", "mamba", "mamba2", "qwen3_5_text", "rwkv", "recurrent_gemma"]
)
def test_models_can_be_pickled_after_a_sharded_call(name: str) -> None:
    earlier, batch = small_model(name), BATCHES[0]
    expected = small_model(name)(**batch).loss

    def program(adapter: Adapter) -> None:
        converted = context_parallel(deepcopy(earlier), Exchange(Ring, adapter))
        converted(**batch)
        copy = pickle.loads(pickle.dumps(remove_parallelism(converted)))
        torch.testing.assert_close(copy(**batch).loss, expected)

    simulate(2, program)
    for model in (earlier, small_model(name)):
        torch.testing.assert_close(pickle.loads(pickle.dumps(model))(**batch).loss, expected)


def test_wrapped_functions_can_be_pickled() -> None:
    from transformers import AttentionInterface, AttentionMaskInterface

    head = pytest.importorskip("trl.kernels").ChunkedLogProbFunction
    for name in ("llama", "rwkv", "recurrent_gemma"):
        sharding_error(small_model(name), [make_batch("plain", 4)])
    registries: list[Any] = [AttentionInterface, AttentionMaskInterface]
    functions = [head.apply, *(registry()["sdpa"] for registry in registries)]
    names = ("eager_attention_forward", "rwkv_linear_attention", "RecurrentGemmaRglru._rnn_scan")
    functions += [modeling_function(DEFINED_BY[name], name) for name in names]
    for function in functions:
        assert pickle.loads(pickle.dumps(function)).collectives_rule is function.collectives_rule


def modeling_function(model_type: str, name: str) -> Any:
    module = import_module(f"transformers.models.{model_type}.modeling_{model_type}")
    return attrgetter(name)(module)


DEFINED_BY = {
    "eager_attention_forward": "llama",
    "causal_conv1d_fn": "mamba2",
    "torch_chunk_gated_delta_rule": "qwen3_5",
    "chunk_kimi_delta_attention": "kimi_linear",
    "mamba2_chunk_scan": "mamba2",
    "mamba_selective_scan": "mamba",
    "mamba2_split_conv1d_scan_combined": "mamba2",
    "mamba_inner_fn": "mamba",
    "rwkv_linear_attention": "rwkv",
    "RecurrentGemmaRglru._rnn_scan": "recurrent_gemma",
}


@pytest.mark.parametrize("name", ["rwkv", "recurrent_gemma"])
def test_a_loop_over_the_tokens_sends_a_linear_amount(name: str) -> None:
    original = small_model(name)

    def program(adapter: Adapter) -> list[float]:
        exchange = Exchange(Ring, adapter)
        model = context_parallel(deepcopy(original), exchange)
        sent = []
        for seq_len in (16, 16, 32):
            before = exchange.stats()["bytes_sent"]
            with torch.no_grad():
                model(make_batch("plain", seq_len)["input_ids"])
            sent.append(exchange.stats()["bytes_sent"] - before)
        return sent

    for _with_probe, short, long in simulate(2, program):
        assert long < 2.2 * short
