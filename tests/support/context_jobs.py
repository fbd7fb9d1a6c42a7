"""Compares the results of a job on a context_parallel model with a single-process run."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor

from collectives import Adapter, Exchange, Mesh
from collectives.parallel import (
    ShardedTensor,
    context_parallel,
    full_tensor,
)
from collectives.parallel.arguments import CallArguments
from collectives.parallel.conversion import find_conversions
from collectives.parallel.huggingface.layers import LayerForward, Obstacle
from collectives.parallel.huggingface.masks import LazyMask
from collectives.parallel.huggingface.state import TextConversion
from collectives.testing import simulate
from tests.support.language_models import (
    Batch,
    make_batch,
    relative_error,
    small_gemma3,
    small_model,
    with_images,
)
from tests.support.sharded import gather_debug_mode

# A job returns a loss, followed by any other results.
Job = Callable[[Any, Tensor], tuple[Tensor, ...]]

BATCHES = [make_batch(kind) for kind in ("plain", "padded", "packed")]
TOKENS = make_batch("plain", batch_size=4)["input_ids"].view(2, 2, 41)
MASK = make_batch("padded")["attention_mask"]
meshes = pytest.mark.parametrize("shape", [(1, 2), (1, 3), (2, 2)], ids=str)
# This decorator allows gathering one number per token, but rejects gathering activations.
rejects_gathers = gather_debug_mode("error", 2048)


def run(job: Job, model: Any, tokens: Tensor) -> tuple[Any, Tensor]:
    model.zero_grad()
    results = job(model, tokens)
    results[0].backward()
    grads = [p.grad.flatten() for p in model.parameters() if p.grad is not None]
    return [full_tensor(x.detach()) for x in results], torch.cat(grads)


def check(model: Any, job: Job, shape: tuple[int, int], convert: Any = context_parallel) -> None:
    """Run a job with a different batch on each data-parallel replica."""
    expected, gradients = zip(*(run(job, deepcopy(model), x) for x in TOKENS), strict=True)

    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Mesh(shape, axes=("data", "context"), periodic=True), adapter)
        replica = exchange.rank // shape[1]
        sharded = convert(deepcopy(model), exchange, axis="context")
        results, gradient = run(job, sharded, TOKENS[replica])
        torch.testing.assert_close(results, expected[replica], rtol=1e-4, atol=2e-5)
        return gradient

    gradient = torch.stack(simulate(shape[0] * shape[1], program)).mean(0)
    assert relative_error(gradient, torch.stack(gradients[: shape[0]]).mean(0)) < 1e-5


def sharded_if_converted(model: Any, x: Tensor) -> Tensor:
    assert isinstance(x, ShardedTensor) == bool(find_conversions(model))
    return x


def documented_architectures() -> dict[str, str]:
    """Map each model type in the guide's table to how its tokens are mixed."""
    guide = Path(__file__).parents[2] / "docs/parallel/context_parallel.md"
    results = "`ring_attention`|their own attention|by heads|sharded tensors"
    pattern = rf"^\| ({results}) \| ([\w, ]*) \|$"
    rows = re.findall(pattern, guide.read_text("utf-8"), re.MULTILINE)
    assert len(rows) > 3
    return {name: result for result, names in rows for name in names.split(", ")}


def model_and_batches(name: str, batches: list[Batch] = BATCHES) -> tuple[Any, list[Batch]]:
    if name == "gemma3":
        return small_gemma3(), [with_images(batch) for batch in batches]
    return small_model(name), batches


def saved_bytes(model: Any, batch: Batch) -> int:
    """Return the size of the activations that a forward pass saves for backward."""
    storages = {}

    def pack(x: Tensor) -> Tensor:
        local = x._contents.local if hasattr(x, "_contents") else x
        if not isinstance(x, LazyMask):
            storages[local.untyped_storage().data_ptr()] = local.untyped_storage()
        return x

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda x: x):
        model(**batch)
    weights = {p.untyped_storage().data_ptr() for p in model.parameters()}
    return sum(storage.nbytes() for key, storage in storages.items() if key not in weights)


def obstacles(model: Any, call: Callable[[], object]) -> list[Obstacle | None]:
    """Run ``call`` and return why each converted layer couldn't run locally (None if it could)."""
    (conversion,) = find_conversions(model)
    assert isinstance(conversion, TextConversion)
    found = []

    def spy(layer: LayerForward, arguments: CallArguments) -> Obstacle | None:
        found.append(LayerForward.obstacle(layer, arguments))
        return found[-1]

    with ExitStack() as stack:
        for layer in conversion.layers:
            assert isinstance(layer, LayerForward)
            stack.enter_context(patch.object(layer, "obstacle", partial(spy, layer)))
        call()
    return found
