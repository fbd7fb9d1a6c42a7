"""Every operation in torch's OpInfo database gives the result of one process, or raises."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from typing import Any

import pytest
import torch

from tests.support.sweeps import Call, in_own_process, sweep

RAISES: set[str] = set()
UNINITIALIZED = {"empty_like", "new_empty", "new_empty_strided"}
# Each rank draws the mask of its own shard.
ELEMENTWISE_DROPOUT = {"nn.functional.dropout", "native_dropout"}
MAX_ELEMENTS = 20_000


def calls_of(op: Any) -> Iterator[Call]:
    supported = op.supported_dtypes("cpu")
    dtype = next(
        (d for d in (torch.float64, torch.complex128, torch.int64) if d in supported), None
    )
    if dtype is None:
        return
    requires_grad = op.supports_autograd and dtype != torch.int64
    torch.manual_seed(0)
    for index, sample in enumerate(op.sample_inputs("cpu", dtype, requires_grad, set_seed=False)):
        for variant, function in {"sample": op.op, "in-place sample": op.inplace_variant}.items():
            if function is None or (function is not op.op and sample.broadcasts_input):
                continue
            args = sample.input, *sample.args
            initialized = op.name not in UNINITIALIZED
            call = Call(
                f"{variant} {index}", function, args, sample.kwargs, initialized=initialized
            )
            if all(x.numel() <= MAX_ELEMENTS for x in call.tensors()):
                yield call


def operations() -> Iterator[tuple[str, list[Call]]]:
    warnings.simplefilter("ignore")  # Many samples use deprecated features.
    from torch.testing._internal.common_methods_invocations import op_db

    for op in op_db:
        if op.name not in ELEMENTWISE_DROPOUT:
            yield op.full_name, list(calls_of(op))


@in_own_process
def test_one_case_of_each_operation() -> None:
    results = sweep(operations(), calls=1, cases=1)
    results.check(RAISES)
    assert len(results.exact_operations()) >= 550


@pytest.mark.matrix
@pytest.mark.timeout(1300)
@in_own_process
def test_every_operation() -> None:
    results = sweep(operations(), calls=8)
    results.check(RAISES)
    assert results.raises.keys() == RAISES
    assert len(results.exact_operations()) >= 610
