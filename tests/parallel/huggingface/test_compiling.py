"""torch.compile compiles every layer of a converted model, with one set of graphs for all."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import pytest
import torch
import transformers.models.llama.modeling_llama  # noqa: F401 - Forked ranks inherit the import.

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.parallel import context_parallel
from tests.support.compiling import LINEARS_PER_LAYER, CountingBackend, compile_model
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    make_batch,
    relative_error,
    small_model,
)

LAYERS = 10  # This exceeds Dynamo's recompile limit.


def compile_layers(model: Any, backend: CountingBackend) -> Any:
    for layer in model.model.layers:
        layer.compile(backend=backend)
    return model


def wrap_layers(model: Any, backend: CountingBackend) -> Any:
    """Replace each layer by a compiled one, as accelerate's regional compilation does."""
    for index, layer in enumerate(model.model.layers):
        model.model.layers[index] = torch.compile(layer, backend=backend)
    return model


def check_step(exchange: Exchange, compiled: Any, original: Any, batch: Batch) -> None:
    loss, gradient = loss_and_gradient(compiled, batch)
    expected_loss, expected_gradient = loss_and_gradient(original, batch)
    assert relative_error(loss, expected_loss) < 1e-5
    assert relative_error(exchange.all_reduce(gradient, "mean"), expected_gradient) < 1e-5


def case(compile_: Callable[..., Any], checkpoints: str, order: str, *, matrix: bool = True) -> Any:
    return pytest.param(compile_, checkpoints, order, marks=[pytest.mark.matrix] if matrix else [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compile_", "checkpoints", "order"),
    [
        case(compile_layers, "non-reentrant", "compile first", matrix=False),
        case(compile_layers, "none", "convert first"),
        case(compile_layers, "reentrant", "convert first"),
        case(compile_model, "none", "compile first"),
        case(compile_model, "non-reentrant", "convert first"),
        case(compile_model, "reentrant", "convert first"),
        case(wrap_layers, "none", "compile first"),
        case(wrap_layers, "non-reentrant", "convert first"),
    ],
)
@pytest.mark.ranks(2, timeout=240)
def test_all_layers_share_their_graphs(
    rank: int, compile_: Callable[..., Any], checkpoints: str, order: str
) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    original = small_model(num_hidden_layers=LAYERS)
    model = deepcopy(original)
    backend = CountingBackend()
    if order == "convert first":
        context_parallel(model, exchange)
    # One rank is enough, because compiled and eager ranks send the same messages.
    compiled = compile_(model, backend) if rank == 0 else model
    if order == "compile first":
        context_parallel(model, exchange)
    if checkpoints != "none":
        model.gradient_checkpointing_enable({"use_reentrant": checkpoints == "reentrant"})

    for _ in range(2):
        backend.executed_linears = 0
        check_step(exchange, compiled, original, make_batch("padded"))
    if rank == 0:
        runs = 1 if checkpoints == "none" else 2
        assert backend.executed_linears == runs * LAYERS * LINEARS_PER_LAYER
        grad_modes = 2 if checkpoints == "reentrant" else 1
        assert sum(backend.compiled_linears) == grad_modes * LINEARS_PER_LAYER
        assert len(backend.compiled_linears) < grad_modes * 2 * LAYERS


@pytest.mark.matrix
@pytest.mark.ranks(2, timeout=290)
def test_other_lengths_and_evaluation_stay_compiled(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    original = small_model(num_hidden_layers=LAYERS)
    model = context_parallel(deepcopy(original), exchange)
    model.gradient_checkpointing_enable()
    backend = CountingBackend(inner="aot_eager")
    compiled = compile_model(model, backend) if rank == 0 else model
    linears = LAYERS * LINEARS_PER_LAYER if rank == 0 else 0

    for seq_len in (41, 36, 47):
        backend.executed_linears = 0
        check_step(exchange, compiled, original, make_batch("plain", seq_len))
        assert backend.executed_linears == 2 * linears

    backend.executed_linears = 0
    batch = make_batch("padded", seq_len=30)
    with torch.no_grad():
        assert relative_error(compiled.eval()(**batch).loss, original.eval()(**batch).loss) < 1e-5
    assert backend.executed_linears == linears
