"""The recipes of the guides are right or raise on one rank, and on short and empty shards."""

from __future__ import annotations

import re
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.functional import conv1d, cross_entropy, normalize, pad, scaled_dot_product_attention
from torch.testing import assert_close

from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.nn import ClipLoss
from collectives.testing import simulate
from examples import biased_attention
from tests.support.docs import ROOT, blocks, load_function

SEQUENCES = "docs/howto/sequences.md"
CONTRASTIVE = "docs/howto/contrastive.md"
EDGES = [[12], [1, 10, 1], [0, 5, 0, 7, 0]]
THIRDS = [4, 4, 4]
# Identifies the block on each page that has the imports and the inputs.
SETUP = {SEQUENCES: "import ring_attention", CONTRASTIVE: "import ClipLoss, SigLipLoss"}


def find_block(page: str, marker: str) -> str:
    (code,) = [code for language, code in blocks(page) if language == "python" and marker in code]
    return code


def run_block(page: str, code: str) -> dict[str, Any]:
    torch.manual_seed(0)
    namespace: dict[str, Any] = {}
    exec(find_block(page, SETUP[page]) + code, namespace)
    return namespace


def resharded(page: str, marker: str, sizes: list[int]) -> str:
    """Return the block that contains ``marker``, changed to use shards of other sizes."""
    code = find_block(page, marker)
    code, splits = re.subn(r"\.chunk\(3|\.split\(sizes", f".split({sizes}", code)
    assert splits
    return code.replace("simulate(3", f"simulate({len(sizes)}")


def run_recipe(page: str, marker: str, sizes: list[int]) -> dict[str, Any]:
    """Run the block that contains ``marker``, and its assertions, on shards of other sizes."""
    code = resharded(page, marker, sizes)
    assert "assert_close(" in code
    return run_block(page, code)


@pytest.mark.parametrize("sizes", EDGES, ids=str)
@pytest.mark.parametrize(
    ("page", "marker"), [(SEQUENCES, "import ring_attention"), (CONTRASTIVE, "def program")]
)
def test_recipe_for_any_shards(page: str, marker: str, sizes: list[int]) -> None:
    run_recipe(page, marker, sizes)


@pytest.mark.parametrize("sizes", [*EDGES, THIRDS], ids=str)
def test_documents_and_window_for_any_shards(sizes: list[int]) -> None:
    recipe = run_block(SEQUENCES, resharded(SEQUENCES, "document_ids=", sizes))
    q, k, v, ids = (recipe[name] for name in ("q", "k", "v", "ids"))
    window = torch.ones(12, 12, dtype=torch.bool).tril().triu(-3)
    mask = window & (ids[:, :, None] == ids[:, None]) & (ids[:, None] >= 0)
    expected = scaled_dot_product_attention(q, k, v, attn_mask=mask[:, None])
    assert_close(torch.cat(simulate(len(sizes), recipe["program"]), dim=2), expected)


@pytest.mark.parametrize("sizes", [*EDGES, [7, 5, 0]], ids=str)
def test_labels_spread_the_target_across_the_positives(sizes: list[int]) -> None:
    images, texts = normalize(torch.randn(2, 12, 8), dim=-1)
    labels = torch.tensor([7, -1, 7, 2**40, 3, 4, 5, 2**40, 7, 8, 9, 10])

    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Ring, adapter)
        image, text, label = (x.split(sizes)[exchange.rank] for x in (images, texts, labels))
        return ClipLoss(exchange, symmetric=False)(image, text, logit_scale=10.0, labels=label)

    positives = (labels[:, None] == labels).float()
    expected = cross_entropy(10 * images @ texts.T, positives / positives.sum(1, keepdim=True))
    assert_close(torch.stack(simulate(len(sizes), program)).mean(), expected)


def test_perfect_retriever_needs_its_false_negatives_masked() -> None:
    recipe = run_block(CONTRASTIVE, find_block(CONTRASTIVE, "def retrieval_loss"))
    documents = torch.eye(4)
    positive_ids = torch.tensor([[0], [1]])  # Each of the two ranks has one query.
    negative_ids = torch.tensor([[[1, 2]], [[0, 3]]])  # Each query has two hard negatives.

    def program(adapter: Adapter) -> list[float]:
        rank = adapter.context().rank
        ids, mined_ids = positive_ids[rank], negative_ids[rank]
        inputs = documents[ids], documents[ids], documents[mined_ids], ids
        return [round(recipe["retrieval_loss"](*inputs, x).item(), 3) for x in (None, mined_ids)]

    assert simulate(2, program) == [[0.693, 0.0]] * 2


def test_biased_attention_needs_equal_shards() -> None:
    for sizes in ([12], THIRDS):
        biased_attention.check(sizes)
    for sizes in ([11, 1], [12, 0]):
        with pytest.raises(ExchangeMismatch, match="the shapes differ"):
            biased_attention.check(sizes)


@pytest.mark.parametrize("sizes", [*EDGES, [2, 2, 2, 2, 2, 2, 0, 0]], ids=str)
def test_scan_and_its_gradients_for_any_shards(sizes: list[int]) -> None:
    recipe = run_recipe(SEQUENCES, "def recurrence", sizes)
    inputs = [recipe[name].requires_grad_() for name in ("decay", "x")]
    states, _ = recipe["recurrence"](*inputs)
    expected = torch.autograd.grad(states.square().sum(), inputs)

    def program(adapter: Adapter) -> None:
        loss = recipe["program"](adapter).square().sum()
        Exchange(Ring, adapter).join(loss).backward()

    simulate(len(sizes), program)
    assert_close([x.grad for x in inputs], list(expected))


@pytest.mark.parametrize(
    ("kernel_size", "sizes"),
    [(1, [2, 2]), (1, [1]), (2, [1, 1, 1]), (4, [2]), (4, [12]), (4, THIRDS), (4, [3, 5, 1])],
)
def test_causal_conv_equals_single_process(kernel_size: int, sizes: list[int]) -> None:
    causal_conv = load_function(SEQUENCES, "causal_conv")
    x = torch.randn(2, 3, sum(sizes), dtype=torch.float64, requires_grad=True)
    weight = torch.randn(3, 1, kernel_size, dtype=torch.float64)

    def program(adapter: Adapter) -> tuple[Tensor, Tensor | None]:
        shard = x.split(sizes, 2)[adapter.context().rank].detach().requires_grad_()
        y = causal_conv(shard, weight)
        y.square().sum().backward()
        return y, shard.grad

    y = conv1d(pad(x, (kernel_size - 1, 0)), weight, groups=3)
    (gradient,) = torch.autograd.grad(y.square().sum(), x)
    expected = zip(y.split(sizes, 2), gradient.split(sizes, 2), strict=True)
    assert_close(simulate(len(sizes), program), list(expected))


@pytest.mark.parametrize("sizes", [[2] * 6, [5, 2, 5], [0, 12]], ids=str)
def test_causal_conv_rejects_a_short_shard(sizes: list[int]) -> None:
    message = "expected shards of at least 3 rows"
    assert message in (ROOT / SEQUENCES).read_text("utf-8")
    causal_conv = load_function(SEQUENCES, "causal_conv")
    shards, weight = torch.randn(2, 3, 12).split(sizes, 2), torch.randn(3, 1, 4)
    with pytest.raises(ArgumentError, match=f"{message}, got {min(sizes)}"):
        simulate(len(sizes), lambda adapter: causal_conv(shards[adapter.rank], weight))
