"""Compares the library's results on each rank with plain PyTorch's in a single process."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, takewhile
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.checkpoint import CheckpointError

from adapters.raw_ddp import RawDDPAdapter
from collectives._operations import algorithms
from collectives.errors import CollectivesError
from collectives.testing import simulate

from .operations import SameLoss
from .program import (
    Call,
    Checkpoint,
    Compute,
    Grad,
    Limit,
    Program,
    Statement,
    Trace,
    Wait,
    flattened,
)
from .ranks import run_on_rank
from .reference import run_single_process

# The only cases that are allowed to be silently wrong. Each string is the start of an entry in
# docs/wrong_results.md or docs/rare_cases.md.
SKIPPED = "`torch.autograd.grad` misses other ranks' contributions"
OTHER_PASS = "A gradient arrives in the wrong backward pass"
NOT_RECOMPUTED = "A reentrant checkpoint with no inputs that require grad"
ZEROS = "A gradient is zero instead of `None`"  # See _may_have_zeros.
SILENT = (SKIPPED, OTHER_PASS, NOT_RECOMPUTED, ZEROS)

_NO_TRAINED_OUTPUT = "none of output has requires_grad=True"  # From a reentrant checkpoint.
_SKIPPED_SEND = "Send it through an Exchange and replace torch.autograd.grad"
_LAG_SECONDS = 0.005  # Correct code passes with any lag, but a longer one exposes more bugs.
_THRESHOLDS = {
    "direct": {},
    "packed": {"MIN_PACKED_TRANSFERS": 1},
    "ring": {"MAX_DIRECT_BYTES": 0},
    "doubling": {"MAX_DIRECT_RANKS": 1},
}


def check_simulated(program: Program) -> str:
    """Run a program on simulated ranks and return a label for the outcome, e.g. ``"exact"``.

    Raise an error if that outcome isn't acceptable for this program.
    """
    expected = run_single_process(program)
    with _settings(program) as caught:
        try:
            found = simulate(program.size, run_on_rank, program, seed=program.schedule)
        except (CollectivesError, RuntimeError) as error:
            if _SKIPPED_SEND in str(error) and _may_look_like_a_pipeline(program):
                return "raises"
            is_clear = isinstance(error, CollectivesError | CheckpointError)
            if program.breaks is None or not (is_clear or _NO_TRAINED_OUTPUT in str(error)):
                raise
            return "raises"
    difference = next(_differences(program, found, expected), None)
    if program.breaks is None:
        assert not caught, caught[0].message
    if difference is None:
        return "exact"
    # Violating a limit can't explain any difference that appears before the first gradient is
    # computed.
    first_pass = takewhile(lambda x: not isinstance(x, Grad), program.steps[0].body)
    assert not list(_wrong_results(program, list(flattened(first_pass)), found, expected))
    assert not any(trace.overwritten for trace in found), difference
    excuse = _find_excuse(program, [str(warning.message) for warning in caught])
    assert excuse is not None, difference
    return f"wrong: {excuse}"


def _may_look_like_a_pipeline(program: Program) -> bool:
    """Return whether a gradient may skip a function's send, whose result no rank uses for it.

    The sender can't tell that from a pipeline, where its peer does use the result.
    """
    statements = program.statements
    calls = [x for x in statements if isinstance(x, Call) and x.api == "functional"]
    has_grad = any(isinstance(x, Grad) for x in statements)
    has_grad |= any(step.ending == "exchange.grad" for step in program.steps)
    return has_grad and any(not call.operation.is_collective for call in calls)


def without_errors(programs: Sequence[Program]) -> list[Program]:
    """Leave out the correct programs that we reject as ambiguous, since real ranks can't go on."""
    return [
        x for x in programs if not _may_look_like_a_pipeline(x) or check_simulated(x) != "raises"
    ]


def may_take_extremum_of_nan(program: Program) -> bool:
    """Return whether a NaN may reach a max or min, which NCCL is allowed to ignore."""
    computes = [x for x in program.statements if isinstance(x, Compute)]
    functions = {expression.function for x in computes for expression in x.expressions}
    ops = {getattr(x.operation, "op", None) for x in program.statements if isinstance(x, Call)}
    return "nan" in functions and not ops.isdisjoint({"max", "min"})


def _find_excuse(program: Program, messages: Sequence[str]) -> str | None:
    """Return the entry in ``SILENT`` that excuses this program's wrong result, if any."""
    if program.breaks is Limit.TORCH_GRAD:
        return SKIPPED
    if program.breaks is Limit.CONSTANT_INPUTS and any("None of the inputs" in x for x in messages):
        return NOT_RECOMPUTED
    if program.breaks is Limit.UNUSED and any(isinstance(x, Grad) for x in program.statements):
        return OTHER_PASS
    return None


def check_on_real_rank(programs: Sequence[Program]) -> None:
    """Run correct programs on this rank of the default group, or standalone if there's no group."""
    host_group = dist.new_group(backend="gloo") if dist.is_initialized() else None
    for program in programs:
        try:
            with _settings(program) as caught:
                found = [run_on_rank(RawDDPAdapter(), program, _LAG_SECONDS)] * program.size
            if host_group is not None:
                dist.all_gather_object(found, found[0], host_group)
            assert not caught, caught[0].message
            difference = next(_differences(program, found, run_single_process(program)), None)
            assert difference is None, difference
        except Exception as error:
            raise AssertionError(f"this program failed:\n{program}\n\n{program!r}") from error


@contextmanager
def _settings(program: Program) -> Iterator[list[warnings.WarningMessage]]:
    thresholds = patch.dict(vars(algorithms), _THRESHOLDS[program.algorithm])
    with thresholds, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        yield caught


def _differences(program: Program, found: list[Trace], expected: list[Trace]) -> Iterator[str]:
    may_have_zeros = _may_have_zeros(program)
    tolerance = _tolerance(program)
    for rank, own in enumerate(found):
        for name in own.overwritten:
            yield f"{name} on rank {rank} changed after it was returned"
    for rank, (own, right) in enumerate(zip(found, expected, strict=True)):
        for name, gradient in right.gradients.items():
            pair = [own.gradients[name], gradient]
            if may_have_zeros and gradient is None and not (pair[0] is None or pair[0].any()):
                continue
            if not _is_close(pair[0], gradient, tolerance, equal_nan=False):
                yield f"{name} on rank {rank} is\n{pair[0]}\ninstead of\n{gradient}"
    yield from _wrong_results(program, program.statements, found, expected)
    if program.breaks is None:
        yield from _wrong_flags(program, found, expected)


def _wrong_results(
    program: Program, statements: Sequence[Statement], found: list[Trace], expected: list[Trace]
) -> Iterator[str]:
    is_close = partial(_is_close, tolerance=_tolerance(program), equal_nan=True)
    waited = {name for x in statements if isinstance(x, Wait) for name in x.orders[0]}
    calls = [x for x in statements if isinstance(x, Call)]
    names = [n for x in calls if not x.waits_later or x.targets[0] in waited for n in x.targets]
    for rank, (own, right) in enumerate(zip(found, expected, strict=True)):
        for name in names:
            results, references = own.results[name], right.results[name]
            if len(results) != len(references) or not all(map(is_close, results, references)):
                yield f"{name} on rank {rank} received\n{results}\ninstead of\n{references}"


def _tolerance(program: Program) -> float:
    dtypes = {x.form.dtype for x in program.statements if isinstance(x, Call)}
    return 1e-3 if torch.float32 in dtypes else 1e-12


def _is_close(x: Tensor | None, y: Tensor | None, tolerance: float, *, equal_nan: bool) -> bool:
    if x is None or y is None:
        return x is y
    if (x.shape, x.dtype) != (y.shape, y.dtype):
        return False
    return torch.allclose(x, y, rtol=tolerance, atol=tolerance, equal_nan=equal_nan)


def _may_have_zeros(program: Program) -> bool:
    """Return whether a gradient is allowed to be zero where a single process gives ``None``."""
    statements = program.statements
    calls = [x for x in statements if isinstance(x, Call)]
    vectors = [call.operation for call in calls if call.operation.ndim == 1]
    creates_graph = any(isinstance(x, Grad) and x.create_graph for x in statements)
    return (
        any(isinstance(x, Checkpoint) and x.reentrant for x in statements)
        or any(isinstance(call.operation, SameLoss) for call in calls)
        or (creates_graph and any(call.api == "functional" for call in calls))
        # In a single process, torch.cat drops empty vectors from the second derivative's graph.
        or (creates_graph and any(operation.is_collective for operation in vectors))
    )


def _wrong_flags(program: Program, found: list[Trace], expected: list[Trace]) -> Iterator[str]:
    """Check the ``requires_grad`` flags of each call's results.

    If no input requires grad, the results shouldn't either. A collective's results must have the
    same flags as in a single process.
    """
    blocks = [x for x in program.statements if isinstance(x, Checkpoint) and x.reentrant]
    without_graph = list(flattened(blocks))
    for call in program.statements:
        if not isinstance(call, Call) or call in without_graph:
            continue
        for target in found[0].flags.keys() & call.targets:
            inputs, results = zip(*(trace.flags[target] for trace in found), strict=True)
            right_inputs, right = zip(*(trace.flags[target] for trace in expected), strict=True)
            if call.operation.is_plain_autograd() and not any(inputs) and any(map(any, results)):
                yield f"{target} has no input that requires grad, but requires_grad is {results}"
            pairs = zip(chain(*results), chain(*right), strict=True)
            is_lost = any(needed and not flag for flag, needed in pairs)
            is_extra = call.operation.is_collective and results != right
            if inputs == right_inputs and (is_lost or is_extra):
                yield f"for {target}, requires_grad is {results} instead of {right}"
