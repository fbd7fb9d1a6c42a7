"""The chunked language-model heads of torch and TRL compute each rank's own tokens."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor
from torch.utils.flop_counter import FlopCounterMode

from collectives import Adapter, Exchange, Ring
from collectives.parallel import context_parallel
from collectives.testing import simulate
from tests.support.language_models import Batch, make_batch, sharding_error, small_model
from tests.support.sharded import MESHES, check, gather_debug_mode, noise, run

FIELD = noise(2, 4, 7, 5)
LABELS = FIELD.sin().argmax(1).index_fill(1, torch.arange(3), -100)  # Some shards have no label.


def head_loss(x: Tensor, case: str, reduction: str) -> Tensor:
    """Derive the weights from ``x``, so that its gradient includes theirs."""
    weight, labels = x.mean((0, 2, 3))[:, None] + noise(4, 4).to(x), LABELS
    chunked = torch.nn.LinearCrossEntropyOptions(batch_chunk_size=4)
    cases: dict[str, dict[str, Any]] = {
        "chunked": {"options": chunked, "linear_bias": weight[0]},
        "class weights": {"options": chunked, "weight": noise(4).abs().to(x)},
        "ignore_index": {"options": chunked, "ignore_index": 0},
        "empty shards": {"options": chunked},
        "smoothing": {"label_smoothing": 0.1, "weight": noise(4).abs().to(x)},
    }
    if case == "empty shards":
        x, labels = x[:, :, 5:], labels[:, 5:]
    rows, labels = x.movedim(1, 3).reshape(-1, 4), labels.flatten()
    if case == "ignore_index":
        labels = labels.clamp(min=0)
    elif case == "probabilities":
        labels = rows.softmax(1)
    elif case == "several losses per row":
        weight, labels = torch.stack([weight, -weight], 1), torch.stack([labels, labels.flip(0)], 1)
    return F.linear_cross_entropy(rows, weight, labels, reduction=reduction, **cases.get(case, {}))


@pytest.mark.parametrize("shape", MESHES, ids=str)
@pytest.mark.parametrize(
    "case",
    [
        "chunked",
        "class weights",
        "ignore_index",
        "empty shards",
        "smoothing",
        "probabilities",
        "several losses per row",
    ],
)
def test_linear_cross_entropy(case: str, shape: tuple[int, ...]) -> None:
    with gather_debug_mode("error"):
        for reduction in ("none", "sum", "mean"):
            check(lambda x, r=reduction: head_loss(x, case, r), FIELD, shape, zigzag=True)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_linear_cross_entropy_in_half_precision(dtype: torch.dtype) -> None:
    x, labels = noise(1, 1, 40000, 4), torch.arange(40000) % 4  # Each rank's sum overflows in fp16.

    def loss(x: Tensor) -> Tensor:
        weight, options = 8 * noise(4, 4).to(x), torch.nn.LinearCrossEntropyOptions(False, 4096)
        return F.linear_cross_entropy(x.view(-1, 4), weight, labels, options=options)

    actual, expected = run(loss, x.to(dtype), (2,))[0], run(loss, x, (1,))[0]
    assert actual.dtype == dtype
    assert actual.item() == pytest.approx(expected.item(), rel=2 * torch.finfo(dtype).eps)


def trl_step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
    model.zero_grad()
    output = model(**batch, fused_lm_head=True)
    loss = output.loss + output.log_probs.sum(1).diff().sigmoid() + output.entropy[:, ::2].mean()
    if "score_ids" in batch:
        loss = loss + output.score_log_probs.mean()
    loss.backward()
    values = torch.cat([loss.detach(), output.is_top1.flatten(), output.mean_logits.flatten()])
    return values, torch.cat([p.grad.flatten() for p in model.parameters()])


def with_trl_head(model: Any) -> Any:
    utils = pytest.importorskip("trl.trainer.utils")
    utils.add_fused_lm_head(model, outputs=("log_probs", "entropy", "mean_logits", "is_top1"))
    return model


@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize("compact", [False, True], ids=["all tokens", "labeled tokens"])
def test_trl_head(size: int, compact: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    model = with_trl_head(small_model("cohere"))
    # On a GPU, TRL selects the tokens that have a label first.
    monkeypatch.setattr("trl.trainer.utils._use_triton", lambda _: compact)
    batches = [make_batch(kind) for kind in ("padded", "prompt", "packed")]
    batches[2]["score_ids"] = batches[2]["input_ids"][..., None] - torch.arange(3)
    with gather_debug_mode("error"):
        assert sharding_error(model, batches, size, trl_step) < 1e-5


def test_trl_head_divides_the_compute() -> None:
    model, batch = small_model(vocab_size=2**14), make_batch("plain", 61)

    def count_operations(model: Any) -> int:
        with FlopCounterMode(display=False) as counter:
            trl_step(model, batch)
        return int(counter.get_total_flops())

    def program(adapter: Adapter) -> int:
        # TRL's trainers add their head to a model that is already converted.
        converted = with_trl_head(context_parallel(deepcopy(model), Exchange(Ring, adapter)))
        trl_step(converted, batch)  # The first call also probes the model.
        return count_operations(converted)

    expected = count_operations(with_trl_head(deepcopy(model))) / 3
    assert simulate(3, program) == pytest.approx([expected] * 3, rel=0.1)
