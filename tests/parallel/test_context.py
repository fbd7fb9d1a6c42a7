"""Tests of context_parallel that concern any model: its arguments, and ``embedding=``."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.parallel import (
    context_parallel,
    full_tensor,
    set_gather_debug_mode,
    to_local,
)
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.context_jobs import (
    BATCHES,
    MASK,
    TOKENS,
    check,
    meshes,
    rejects_gathers,
    run,
    sharded_if_converted,
)
from tests.support.docs import advises
from tests.support.language_models import (
    NanoGPT,
    relative_error,
    small_config,
    small_model,
)


def test_invalid_calls_are_rejected() -> None:
    original, plain = small_model(), BATCHES[0]

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = context_parallel(deepcopy(original), exchange)
        for other, message in [(nn.Identity(), "embedding="), (model, "already converted")]:
            with pytest.raises(ArgumentError, match=message):
                context_parallel(other, exchange)
        with pytest.raises(ArgumentError, match="expected a submodule"):
            context_parallel(nn.Identity(), exchange, embedding=nn.Identity())
        linear = nn.Linear(2, 2)
        nn.init.eye_(linear.weight)
        with pytest.raises(ArgumentError, match=r"expected Linear to return .* got \(3, 2\)"):
            context_parallel(linear, exchange, embedding=linear)(torch.ones(3, 2))
        cases: list[tuple[dict[str, Any], str]] = [
            ({"method": "star"}, "method must be"),
            ({"axis": (0, 1), "method": "ring"}, "two with method='auto'"),
            ({"axis": (0, 1, 2)}, "expected one axis"),
        ]
        for options, message in cases:
            with pytest.raises(ArgumentError, match=message):
                context_parallel(deepcopy(original), exchange, **options)
        with pytest.raises(ArgumentError, match="use local_map"):
            context_parallel(other := nn.Identity(), exchange, embedding=other, method="ulysses")
        with pytest.raises(ArgumentError, match="contains the same axis twice"):
            context_parallel(deepcopy(original), exchange, axis=(0, "ring"))(**plain)
        with pytest.raises(ExchangeMismatch, check=advises("distributed_sampler")):
            model(**{name: x.roll(exchange.rank, 0) for name, x in plain.items()})
        model(**plain).loss.backward()
        torch.optim.SGD(model.parameters(), lr=1e-3).step()  # The gradients were not reduced.
        with pytest.raises(ExchangeMismatch, match="different weights"):
            model(**plain)

    simulate(2, program)


@meshes
@rejects_gathers
def test_vision_transformer(shape: tuple[int, int]) -> None:
    def job(model: Any, x: Tensor) -> tuple[Tensor, ...]:
        images = (x[:, None, :20, None] * x[:, None, None, 20:40]).sin()
        output = model(images, labels=x[:, 0] % 2, output_hidden_states=True)
        return output.loss, sharded_if_converted(model, output.hidden_states[-1])

    options = {"image_size": 20, "patch_size": 4, "num_channels": 1}
    check(small_model("vit", "ForImageClassification", **options), job, shape)


def convert_nanogpt(model: NanoGPT, exchange: Exchange, axis: str | None = None) -> NanoGPT:
    return context_parallel(model, exchange, axis=axis, embedding=model.wte)


def next_token_loss(model: Any, x: Tensor) -> tuple[Tensor, ...]:
    logits = sharded_if_converted(model, model(x[:, :-2]))
    return functional.cross_entropy(logits.view(-1, 128), x[:, 1:-1].flatten()), logits


@meshes
@rejects_gathers
def test_model_outside_transformers(shape: tuple[int, int]) -> None:
    check(NanoGPT(), next_token_loss, shape, convert_nanogpt)


@rejects_gathers
def test_kv_cache_and_different_batches_with_an_embedding() -> None:
    original, tokens = NanoGPT(), TOKENS[0]
    set_gather_debug_mode("ignore")

    @torch.no_grad()
    def program(adapter: Adapter) -> None:
        exchange, cache = Exchange(Ring, adapter), torch.zeros(2, 2, 4, 41, 8)
        model = convert_nanogpt(deepcopy(original), exchange)
        logits = [model(tokens[:, i:j], cache, i) for i, j in [(0, 30), (30, 31), (31, 41)]]
        torch.testing.assert_close(
            torch.cat(full_tensor(logits), 1), original(tokens), atol=1e-4, rtol=0
        )
        with pytest.raises(ExchangeMismatch, match="different samples"):
            model(tokens.roll(exchange.rank, 0))

    simulate(3, program)


@rejects_gathers
def test_a_convolutional_embedding_is_sharded_by_positions() -> None:
    from transformers import CLIPVisionModel

    original = CLIPVisionModel(small_config("clip_vision_model", image_size=8, patch_size=2))
    images = torch.randn(2, 3, 8, 8)

    def program(adapter: Adapter) -> None:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        hidden = model(images).last_hidden_state
        assert to_local(hidden.detach()).shape[1:] in ((8, 32), (9, 32))
        torch.testing.assert_close(full_tensor(hidden), original(images).last_hidden_state)

    simulate(2, program)
    with pytest.raises(ArgumentError, match="as embedding="):
        context_parallel(small_model("wav2vec2", ""), Exchange(Ring, RawDDPAdapter(alone=True)))


@rejects_gathers
def test_unused_embedding_is_reported() -> None:
    model = small_model("bert", "", is_decoder=False)

    def program(adapter: Adapter) -> None:
        context_parallel(model, Exchange(Ring, adapter), embedding=model.get_input_embeddings())
        model(inputs_embeds=torch.zeros(1, 4, 32))

    with pytest.warns(UserWarning, match="did not call its embedding"):
        simulate(1, program)


@accelerator.ranks(3)
@rejects_gathers
def test_on_an_accelerator() -> None:
    exchange, device = Exchange(Ring, RawDDPAdapter()), accelerator.device()
    tokens, mask = TOKENS[0].to(device), MASK.to(device)

    def masked_lm(model: Any, x: Tensor) -> tuple[Tensor, ...]:
        return (model(input_ids=x, attention_mask=mask.to(x.device), labels=x).loss,)

    bert = small_model("bert", "ForMaskedLM", is_decoder=False)
    cases: list[Any] = [(NanoGPT(), next_token_loss, convert_nanogpt)]
    cases += [(model, masked_lm, context_parallel) for model in (bert, small_model())]
    for original, job, convert in cases:
        expected, expected_gradient = run(job, deepcopy(original), TOKENS[0])
        model = convert(original.to(device), exchange)
        results, gradient = run(job, model, tokens)
        torch.testing.assert_close(results[0].cpu(), expected[0])
        assert relative_error(exchange.all_reduce(gradient).cpu() / 3, expected_gradient) < 1e-4
        for _ in range(2):  # The first three steps also compare plain operands.
            job(model, tokens)[0].backward()
        with accelerator.host_syncs() as syncs:
            job(model, tokens)[0].backward()
        # One synchronization compares the batches, and one reads the mask of transformers.
        assert len(syncs) == (1 if isinstance(model, NanoGPT) else 2), syncs
