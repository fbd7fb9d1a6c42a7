"""Every module in torch's ModuleInfo database gives the result of one process."""

from __future__ import annotations

import random
import warnings
from collections.abc import Iterator
from typing import Any

import pytest
import torch

from tests.support.sweeps import Call, in_own_process, some, sweep


def calls_of(info: Any, training: bool) -> Iterator[Call]:
    torch.manual_seed(0)
    samples = info.module_inputs_func(
        info, device="cpu", dtype=torch.float64, requires_grad=True, training=training
    )
    # Recurrent modules have hundreds of samples, which take long to construct.
    for index, sample in some(list(enumerate(samples)), 16, random.Random(0)):
        constructor, forward = sample.constructor_input, sample.forward_input
        module = info.module_cls(*constructor.args, **constructor.kwargs)
        for part in module.modules():
            if isinstance(part, torch.nn.Dropout):
                part.p = 0.0  # Each rank samples its shard's mask independently.
        label = f"sample {index} {sample.desc}"
        yield Call(label, module.double().train(training), forward.args, forward.kwargs)


def modules(step: int = 1) -> Iterator[tuple[str, list[Call]]]:
    warnings.simplefilter("ignore")  # Many samples use deprecated features.
    from torch.testing._internal.common_modules import module_db

    for info in module_db[::step]:
        yield f"{info.name}.train", list(calls_of(info, training=True))
        yield f"{info.name}.eval", list(calls_of(info, training=False))


@pytest.mark.slow
@in_own_process
def test_some_modules() -> None:
    results = sweep(modules(step=4), calls=1, cases=1)
    results.check(may_raise=())
    assert len(results.exact_operations()) >= 50


@pytest.mark.matrix
@pytest.mark.timeout(1300)
@in_own_process
def test_every_module() -> None:
    results = sweep(modules(), calls=2)
    results.check(may_raise=())
    assert len(results.exact_operations()) >= 220
