"""Tests of subclasses whose ``forward`` has another signature, at each level of a model."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError
from collectives.parallel import (
    ShardedTensor,
    context_parallel,
    full_tensor,
)
from collectives.testing import simulate
from tests.support.context_jobs import (
    BATCHES,
    MASK,
    obstacles,
    rejects_gathers,
)
from tests.support.language_models import (
    relative_error,
    sharding_error,
    small_model,
)

# Each of these wraps the method of the base class, as a subclass would with super().forward.


def tokens_and_varargs(base: Any) -> Any:
    def forward(self: Any, input_ids: Any, *args: Any, **kwargs: Any) -> Any:
        return base(self, input_ids, *args, **kwargs)

    return forward


def only_varargs(base: Any) -> Any:
    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        return base(self, *args, **kwargs)

    return forward


def positional_only(base: Any) -> Any:
    def forward(
        self: Any, input_ids: Any, attention_mask: Any = None, /, *args: Any, **kwargs: Any
    ) -> Any:
        return base(self, input_ids, attention_mask, *args, **kwargs)

    return forward


def keyword_only(base: Any) -> Any:
    def forward(self: Any, *, input_ids: Any, attention_mask: Any, position_ids: Any) -> Any:
        return base(self, input_ids, attention_mask, position_ids)

    return forward


def renamed_and_closed(base: Any) -> Any:
    return lambda self, tokens, mask=None, positions=None: base(self, tokens, mask, positions)


def returning_a_tuple(base: Any) -> Any:
    return lambda self, *args, **kwargs: base(self, *args, **kwargs).to_tuple()


def returning_a_tensor(base: Any) -> Any:
    return lambda self, *args, **kwargs: base(self, *args, **kwargs)[0]


def subclass(module: nn.Module, signature: Callable[[Any], Any]) -> None:
    base = type(module)
    module.__class__ = type("Subclass", (base,), {"forward": signature(base.forward)})


def first_output(output: Any) -> Any:
    return output if isinstance(output, Tensor) else output[0]


def outputs_and_gradient(model: Any, call: Callable[[], Any]) -> list[Any]:
    model.zero_grad()
    output = call()
    first = first_output(output)
    first.sin().sum().backward()
    gradient = torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])
    return [type(output) is tuple, len(output), full_tensor(first.detach()), gradient]


def assert_exact(original: Any, job: Callable[[Any], Any], is_sharded: bool = True) -> None:
    *expected, expected_gradient = outputs_and_gradient(original, partial(job, original))

    def program(adapter: Adapter) -> Any:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        outputs = []

        def call() -> Any:
            outputs.append(job(model))
            return outputs[0]

        *actual, gradient = outputs_and_gradient(model, call)
        torch.testing.assert_close(actual, expected)
        assert isinstance(first_output(outputs[0]), ShardedTensor) == is_sharded
        return gradient

    gradient = torch.stack(simulate(2, program)).mean(0)
    assert relative_error(gradient, expected_gradient) < 1e-5


IDS = BATCHES[0]["input_ids"]
POSITIONS = BATCHES[2]["position_ids"]
SIGNATURES = [
    tokens_and_varargs,
    only_varargs,
    positional_only,
    keyword_only,
    renamed_and_closed,
    returning_a_tuple,
    returning_a_tensor,
]


@rejects_gathers
@pytest.mark.parametrize("use_cache", [False, True])
@pytest.mark.parametrize("level", ["", "model"], ids=["top", "backbone"])
@pytest.mark.parametrize("signature", SIGNATURES)
def test_padding_and_documents_reach_the_model(signature: Any, level: str, use_cache: bool) -> None:
    original = small_model(use_cache=use_cache, num_hidden_layers=1)
    subclass(original.get_submodule(level), signature)

    def job(mask: Tensor | None, positions: Tensor | None, model: Any) -> Any:
        module = model.get_submodule(level)
        if signature is keyword_only:
            return module(input_ids=IDS, attention_mask=mask, position_ids=positions)
        return module(IDS, mask, positions)

    assert_exact(original, partial(job, MASK, None))
    assert_exact(original, partial(job, None, POSITIONS))


@rejects_gathers
@pytest.mark.parametrize("signature", SIGNATURES)
def test_a_subclass_of_the_top_model_keeps_its_layers_local(signature: Any) -> None:
    original = small_model(use_cache=True, num_hidden_layers=1)
    subclass(original, signature)

    def program(adapter: Adapter) -> None:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        call = partial(model, IDS, MASK)
        if signature is keyword_only:
            call = partial(model, input_ids=IDS, attention_mask=MASK, position_ids=None)
        assert obstacles(model, call) == [None]

    simulate(2, program)


@rejects_gathers
@pytest.mark.parametrize("use_cache", [False, True])
@pytest.mark.parametrize("level", ["", "model"], ids=["top", "backbone"])
@pytest.mark.parametrize("signature", [tokens_and_varargs, only_varargs])
def test_labels_by_position(signature: Any, level: str, use_cache: bool) -> None:
    original = small_model(use_cache=use_cache, num_hidden_layers=1)
    subclass(original.get_submodule(level), signature)
    assert_exact(original, lambda model: model(IDS, MASK, None, None, None, IDS), is_sharded=False)


@pytest.mark.parametrize("level", ["", "model"], ids=["top", "backbone"])
@pytest.mark.parametrize("signature", [tokens_and_varargs, only_varargs, positional_only])
def test_a_cache_by_position(signature: Any, level: str) -> None:
    original = small_model().eval()
    subclass(original.get_submodule(level), signature)

    @torch.no_grad()
    def job(model: Any) -> Any:
        module = model.get_submodule(level)
        if level:  # The decorators of transformers do not let a backbone take it by position.
            output = module(IDS[:, :30], None, use_cache=True)
        else:
            output = module(IDS[:, :30], None, None, None, None, None, True)
        _, cache = output.to_tuple()
        return full_tensor(module(IDS[:, 30:], None, None, cache)[0])

    def program(adapter: Adapter) -> Any:
        return job(context_parallel(deepcopy(original), Exchange(Ring, adapter)))

    torch.testing.assert_close(simulate(2, program), [job(original)] * 2)


def test_a_missing_cache_is_rejected_by_position() -> None:
    original = small_model(use_cache=True).eval()
    subclass(original, only_varargs)

    def program(adapter: Adapter) -> None:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        _, cache = model(IDS).to_tuple()
        with pytest.raises(ArgumentError, match="does not fill the cache"):
            model(IDS, None, None, cache)

    simulate(2, program)


def layer_with_positional_only(base: Any) -> Any:
    return lambda self, x, /, **kwargs: base(self, x, **kwargs)


def layer_that_passes_by_position(base: Any) -> Any:
    def forward(self: Any, x: Any, *, attention_mask: Any, position_ids: Any, **kwargs: Any) -> Any:
        embeddings = kwargs["position_embeddings"]
        return base(self, x, attention_mask, position_ids, position_embeddings=embeddings)

    return forward


@rejects_gathers
@pytest.mark.parametrize(
    "signature",
    [tokens_and_varargs, only_varargs, layer_with_positional_only, layer_that_passes_by_position],
)
def test_a_subclass_of_a_layer(signature: Any) -> None:
    original = small_model()
    subclass(original.model.layers[0], signature)
    assert sharding_error(original, BATCHES[1:]) < 1e-5


def test_attention_weights_that_a_subclass_asks_for() -> None:
    def with_attentions(base: Any) -> Any:
        return lambda self, tokens: base(self, tokens, output_attentions=True).attentions

    original = small_model(head="")
    original.set_attn_implementation("eager")
    subclass(original, with_attentions)

    def program(adapter: Adapter) -> Any:
        return full_tensor(context_parallel(deepcopy(original), Exchange(Ring, adapter))(IDS))

    torch.testing.assert_close(simulate(2, program), [original(IDS)] * 2)
