"""The recipes of the guides are right or raise on one rank, and on short and empty shards."""

from __future__ import annotations

import re
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.functional import conv1d, pad
from torch.testing import assert_close

from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.testing import simulate
from tests.support.docs import ROOT, blocks

SEQUENCES = "docs/howto/sequences.md"
CONTRASTIVE = "docs/howto/contrastive.md"
EDGES = [[12], [1, 10, 1], [0, 5, 0, 7, 0]]


def run_recipe(page: str, marker: str, sizes: list[int]) -> dict[str, Any]:
    """Run the block that contains ``marker``, and its assertions, on shards of other sizes."""
    codes = [code for language, code in blocks(page) if language == "python"]
    (code,) = [code for code in codes if marker in code]
    code, splits = re.subn(r"\.chunk\(3|\.split\(sizes", f".split({sizes}", code)
    assert splits
    assert "assert_close(" in code
    code = code.replace("simulate(3", f"simulate({len(sizes)}")
    torch.manual_seed(0)
    namespace: dict[str, Any] = {}
    exec(codes[0] + code, namespace)  # The first block has the imports and the inputs.
    return namespace


@pytest.mark.parametrize("sizes", EDGES, ids=str)
@pytest.mark.parametrize(
    ("page", "marker"),
    [
        (SEQUENCES, "import ring_attention"),
        (SEQUENCES, "document_ids="),
        (CONTRASTIVE, "SigLipLoss()"),
        (CONTRASTIVE, "labels=label"),
    ],
)
def test_recipe_for_any_shards(page: str, marker: str, sizes: list[int]) -> None:
    run_recipe(page, marker, sizes)


def test_biased_attention_needs_equal_shards() -> None:
    run_recipe(SEQUENCES, "def biased_attention", [12])
    for sizes in ([11, 1], [12, 0]):
        with pytest.raises(ExchangeMismatch, match="the shapes differ"):
            run_recipe(SEQUENCES, "def biased_attention", sizes)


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
    ("kernel_size", "sizes"), [(1, [2, 2]), (1, [1]), (2, [1, 1, 1]), (4, [2]), (4, [3, 5, 1])]
)
def test_causal_conv_equals_single_process(kernel_size: int, sizes: list[int]) -> None:
    causal_conv = run_recipe(SEQUENCES, "def causal_conv", [12])["causal_conv"]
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
    with pytest.raises(ArgumentError, match=f"{message}, got {min(sizes)}"):
        run_recipe(SEQUENCES, "def causal_conv", sizes)
