"""Every operation in torch's OpInfo database gives the result of one process, or raises."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from tests.support.sweeps import BACKWARDS, Call, Results, Sharding, in_own_process, sweep

RAISES = {"resize_", "resize_as_"}  # These raise if the shape changes.
UNINITIALIZED = {"empty_like", "new_empty", "new_empty_strided"}
# For elementwise dropout, each rank samples its shard's mask independently.
WITHOUT_DROPOUT: dict[str, dict[str, Any]] = {
    "nn.functional.dropout": {"training": False},
    "nn.functional.multi_head_attention_forward": {"training": False},
    "nn.functional.scaled_dot_product_attention": {"dropout_p": 0.0},
}
# Even in a single process, this private kernel reads the wrong memory if a query isn't contiguous.
CONTIGUOUS_ONLY = "torch.ops.aten._scaled_dot_product_flash_attention_for_cpu"
DTYPES = torch.float64, torch.complex128, torch.int64  # An operation uses the first that it can.
MAX_ELEMENTS = 20_000


def with_contiguous_input(op: Any) -> Callable[..., Any]:
    return lambda x, *args, **kwargs: op.op(x.contiguous(), *args, **kwargs)


def calls_of(op: Any) -> Iterator[Call]:
    dtype = next((dtype for dtype in DTYPES if dtype in op.supported_dtypes("cpu")), None)
    if dtype is None:
        return
    requires_grad = op.supports_autograd and dtype != torch.int64
    initialized = op.name not in UNINITIALIZED
    out_of_place = with_contiguous_input(op) if op.name == CONTIGUOUS_ONLY else op.op
    torch.manual_seed(0)
    for index, sample in enumerate(op.sample_inputs("cpu", dtype, requires_grad, set_seed=False)):
        args, kwargs = (
            (sample.input, *sample.args),
            sample.kwargs | WITHOUT_DROPOUT.get(op.name, {}),
        )
        variants = {f"sample {index}": out_of_place}
        if op.inplace_variant is not None and not sample.broadcasts_input:
            variants[f"in-place sample {index}"] = op.inplace_variant
        for label, function in variants.items():
            call = Call(label, function, args, kwargs, initialized=initialized)
            if all(x.numel() <= MAX_ELEMENTS for x in call.tensors()):
                yield call


def operations(step: int = 1) -> Iterator[tuple[str, list[Call]]]:
    warnings.simplefilter("ignore")  # Many samples use deprecated features.
    from torch.testing._internal.common_methods_invocations import op_db

    for op in op_db[::step]:
        yield op.full_name, list(calls_of(op))


@pytest.mark.slow
@in_own_process
def test_some_operations() -> None:
    results = sweep(operations(step=4), calls=1, cases=1)
    results.check(RAISES)
    assert len(results.exact_operations()) >= 150


@pytest.mark.matrix
@pytest.mark.timeout(1300)
@in_own_process
def test_every_operation() -> None:
    results = sweep(operations(), calls=3)
    results.check(RAISES)
    assert len(results.exact_operations()) >= 610


def unusual_calls() -> Iterator[Call]:
    """Yield calls that need special care, and that the sweep lacks or reaches only by chance."""
    x, vector = torch.randn(4, 4, dtype=torch.float64), torch.rand(4, dtype=torch.float64)
    leaf, indices = x.clone().requires_grad_(), torch.tensor([0, 1, 3, 3])
    lstm = torch.nn.LSTM(4, 2)  # Its float32 kernel saves a workspace only in grad mode.

    def penalty(x: Tensor) -> Tensor:
        return torch.autograd.grad(x.abs().square().sum(), x, create_graph=True)[0]

    def write_to_two_views(x: Tensor) -> object:
        return torch.aminmax(x[1:, 1:].exp(), dim=0, out=(x.diagonal(1), x.diagonal(-1)))

    def look_up_sparsely(indices: Tensor) -> Tensor:
        weight = leaf.detach().requires_grad_()
        loss = F.embedding(indices, weight, sparse=True).square().sum()
        return torch.autograd.grad(loss, weight)[0].to_dense()

    yield Call("gradient of abs", penalty, [leaf], {})
    yield Call("LSTM", lstm, [leaf.float()], {})
    yield Call("statistics", F.batch_norm, [x, vector, vector], {"training": True})
    yield Call("two outputs in one tensor", write_to_two_views, [x], {})
    yield Call("sparse gradient", look_up_sparsely, [indices], {})
    yield Call("constructors", lambda x: (x.new_tensor([1]), torch.Tensor(x)), [x.float()], {})
    yield Call("list of elements", lambda x: torch.tensor([x[0], x[3]]), [vector], {})
    yield Call("tensor_split", torch.tensor_split, [x, indices], {})
    yield Call("empty index", lambda x: x.gather(0, indices[:0]), [vector], {})


@in_own_process
def test_unusual_calls() -> None:
    operations = [(call.label, [call, call]) for call in unusual_calls()]
    results = sweep(operations, calls=2)
    results.check(may_raise=())
    assert len(results.exact_operations()) == len(operations)


@in_own_process
def test_second_derivatives_with_empty_shards() -> None:
    x = torch.randn(1, 2, 1, dtype=torch.float64, requires_grad=True)
    sharding, results = Sharding((2, 2), False, {0: {0: 0, 2: 1}}, "second order"), Results()
    results.add("pad", Call("", F.pad, [x, (1, 2, 3, 4, 5, 6)], {}), sharding)
    results.add("embedding", Call("", F.embedding, [(x > 0).long(), x[0]], {}), sharding)
    results.check(may_raise=())
    assert results.exact_operations() == {"pad", "embedding"}


@in_own_process
def test_normalization_of_one_channels_last_sample() -> None:
    """torch's kernels misread the ambiguous strides that a shard of such a tensor can have."""
    x, weight = (torch.randn(shape, dtype=torch.float64) for shape in [(1, 2, 6, 4), (2,)])
    x, weight, statistic = x.requires_grad_(), weight.requires_grad_(), weight.detach().abs()
    calls = [
        Call("group", F.group_norm, [x, 1, weight], {}),
        Call("training", F.batch_norm, [x, None, None, weight], {"training": True}),
        Call("evaluation", F.batch_norm, [x, statistic, statistic, weight], {}),
    ]
    results = Results()
    for call in calls:
        for backward in BACKWARDS:
            results.add(call.label, call, Sharding((3,), False, {0: {2: 0}}, backward, True))
    results.check(may_raise=())
    assert len(results.exact_operations()) == len(calls)
