"""torch.compile compiles every layer of a converted model, with one set of graphs for all."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Callable
from copy import deepcopy
from typing import Any

import pytest
import torch
import transformers.models.llama.modeling_llama  # noqa: F401 - Forked ranks inherit the import.
from torch import nn
from torch.fx import GraphModule

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.parallel import context_parallel, remove_parallelism
from collectives.parallel.conversion import find_conversions
from collectives.parallel.huggingface.layers import Obstacle
from collectives.parallel.huggingface.probe import force_eager
from collectives.testing import simulate
from tests.support.context_jobs import obstacles
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    make_batch,
    relative_error,
    small_model,
)

LAYERS = 10  # This exceeds Dynamo's recompile limit.
LINEARS_PER_LAYER = 7


class CountingBackend:
    """Counts the linear layers in each graph that it compiles, and those that run in its graphs."""

    def __init__(self, inner: str = "eager") -> None:
        self.inner = torch._dynamo.lookup_backend(inner)
        self.compiled_linears: list[int] = []
        self.executed_linears = 0

    def __call__(self, graph: GraphModule, inputs: list[Any]) -> Callable[..., object]:
        linears = sum(node.target is nn.functional.linear for node in graph.graph.nodes)
        self.compiled_linears.append(linears)
        compiled = self.inner(graph, inputs)

        def run(*arguments: Any) -> object:
            self.executed_linears += linears
            return compiled(*arguments)

        return run


def compile_model(model: Any, backend: CountingBackend) -> Any:
    return torch.compile(model, backend=backend)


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


@pytest.mark.matrix
def test_layers_of_a_paused_model_stay_in_one_graph() -> None:
    """In ``generate``, the conversion must not add graph breaks to each layer."""

    def program(adapter: Adapter) -> int:
        model = context_parallel(small_model(), Exchange(Ring, adapter))
        backend = CountingBackend()
        (conversion,) = find_conversions(model)
        conversion.unsharded(compile_model(model, backend), make_batch("plain")["input_ids"])
        return max(backend.compiled_linears)

    assert simulate(1, program) == [2 * LINEARS_PER_LAYER]


def test_checkpoint_function_is_restored_and_the_users_is_not_hidden() -> None:
    original = small_model()
    original.gradient_checkpointing_enable()
    original.disable_input_require_grads()  # Its hook cannot be pickled.
    batch = make_batch("plain")

    def own_checkpoint(function: Callable[..., object], *args: object) -> object:
        return function(*args)

    def program(adapter: Adapter) -> list[Obstacle | None]:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        first, second = model.model.layers
        checkpoint = first._gradient_checkpointing_func
        second._gradient_checkpointing_func = own_checkpoint
        found = obstacles(model, lambda: model(**batch))
        pickle.dumps(first._gradient_checkpointing_func)
        remove_parallelism(model)
        assert first._gradient_checkpointing_func is checkpoint
        return found

    assert simulate(2, program) == [[None, Obstacle.USER_CODE]] * 2


def test_force_eager_ends_with_the_last_thread() -> None:
    backend = CountingBackend()
    compiled = torch.compile(lambda x: x + 1, backend=backend)
    has_entered = threading.Event()
    may_leave = threading.Event()

    def stay() -> None:
        with force_eager():
            has_entered.set()
            may_leave.wait()

    thread = threading.Thread(target=stay, daemon=True)
    with force_eager():
        thread.start()
        has_entered.wait()
    compiled(torch.ones(1))
    assert backend.compiled_linears == []
    may_leave.set()
    thread.join()
    compiled(torch.ones(1))
    assert backend.compiled_linears == [0]
