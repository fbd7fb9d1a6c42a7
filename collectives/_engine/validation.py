"""Validates an exchange's tensors, plan and options before anything is sent."""

from __future__ import annotations

import cmath
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor

from .._protocol.envelope import MAX_GRADIENTS, Route
from .._protocol.messages import differentiable
from .._protocol.plan import Plan, Spec
from .._utils.reporting import Ranked, rank_error
from .._utils.torch_internals import disable_dispatch_modes, is_zero_tensor
from .communicator import Communicator

MAX_DIMS = 63  # PyTorch can only reduce 64 dimensions, and we add one for the ranks.
_PLAIN_CLASSES = frozenset({Tensor, torch.nn.Parameter})
_QUANTIZED = (torch.qint8, torch.quint8, torch.qint32, torch.quint4x2, torch.quint2x4)

# ---- tensors -------------------------------------------------------------------------------------


def are_plain(tensors: Sequence[Any]) -> bool:
    """Return whether every item is a regular dense tensor or Parameter backed by real memory."""
    for x in tensors:
        if type(x) not in _PLAIN_CLASSES:
            return False
        if x.layout is not torch.strided or x.is_nested or x.is_meta or x.ndim > MAX_DIMS:
            return False
    return have_storage(tensors)


def are_materialized(tensors: Sequence[Any]) -> bool:
    """Return whether these dense tensors can all be sent straight from memory, without a copy."""
    for x in tensors:
        if type(x) not in _PLAIN_CLASSES or not x.is_contiguous():
            return False
        if x.is_conj() or x.is_neg() or is_zero_tensor(x):
            return False
    return True


def have_storage(tensors: Sequence[Tensor]) -> bool:
    """Return whether all of these dense tensors have storage, unlike ``torch.func`` wrappers."""
    try:
        for x in tensors:
            x.data_ptr()
    except RuntimeError:
        return False
    return True


def validate_tensors(
    communicator: Communicator, operation: str, tensors: list[Tensor]
) -> list[Tensor]:
    """Like :func:`validate_tensor` for each tensor, but without a Python call for each."""
    if communicator.is_single_process or not are_plain(tensors):
        return [validate_tensor(communicator, operation, x) for x in tensors]
    for device, dtype in dict.fromkeys([(x.device, x.dtype) for x in tensors]):
        check_device_and_dtype(communicator, operation, device, dtype)
    return tensors


def validate_tensor(communicator: Communicator, operation: str, x: Tensor) -> Tensor:
    """Check that a tensor can be sent, and return it as a plain ``Tensor``.

    Raises:
        ArgumentError: If ``x`` isn't dense, has no data, or is on an unsupported device.
    """
    if communicator.is_single_process:
        # With no process group, we only make local copies, which works for any tensor.
        return x
    reason = _find_rejection_reason(x)
    if reason is not None:
        raise rank_error(communicator, operation, *reason)
    check_device_and_dtype(communicator, operation, x.device, x.dtype)
    if are_plain([x]):
        return x
    if type(x).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        # Wrapper subclasses don't have their own storage. Tensor-parallel layers return one
        # (AsyncCollectiveTensor), and cloning it waits for the collective and unwraps the result.
        x = x.clone()
        if type(x) is not Tensor:
            problem = f"expected a plain tensor, got a {type(x).__name__}"
            raise rank_error(
                communicator,
                operation,
                problem,
                "Convert it to a plain tensor with the same values first.",
            )
    # Creating an alias also unwraps tensors that escaped from a finished torch.func transform.
    return x.as_subclass(Tensor)


def _find_rejection_reason(x: Tensor) -> tuple[str, str] | None:
    """Return the reason a tensor can't be sent and a suggested fix, or ``None`` if it's fine."""
    is_subclass = type(x) not in _PLAIN_CLASSES
    if is_subclass and hasattr(x, "fake_mode"):
        return "a fake tensor has no data to send", "Pass a real tensor."
    if is_subclass and hasattr(x, "to_local"):
        return (
            "a DTensor spans multiple ranks",
            "For this rank's shard or partial sum, pass x.to_local(), or"
            " collectives.nn.local_shard(x) if it's a parameter. If you only need to read the full"
            " value, without gradients or in-place updates, pass x.detach().full_tensor().",
        )
    if x.is_nested:
        return (
            "a nested tensor doesn't have a single shape",
            "To shift or gather it, send its values and the length of each sample.",
        )
    if x.layout is not torch.strided:
        return (
            f"expected a dense tensor, got layout {x.layout}",
            "Unless you need it updated in place, pass x.to_dense().",
        )
    if x.is_meta:
        return "a meta tensor has no data to send", "To specify a result's shape, use like=."
    if x.ndim > MAX_DIMS:
        return (
            f"expected a tensor with at most {MAX_DIMS} dimensions, got {x.ndim}",
            "Merge some of its dimensions with reshape(), and split them again in the result.",
        )
    return None


def check_device_and_dtype(
    communicator: Communicator, operation: str, device: torch.device, dtype: torch.dtype
) -> None:
    """Raise an ArgumentError if the group can't send tensors with this device and dtype."""
    group_device = communicator.device
    if device != group_device and device.type != "cpu":
        problem = f"expected a tensor on {group_device}, got one on {device}"
        raise rank_error(communicator, operation, problem, f"Move it with x.to('{group_device}').")
    if dtype in _QUANTIZED:
        problem = "a quantized tensor would lose its scale"
        raise rank_error(communicator, operation, problem, "Pass x.dequantize() instead.")


def common_device(
    communicator: Communicator, plan: Plan, devices: Sequence[torch.device]
) -> torch.device:
    """Return the device that all inputs are on, or the communicator's if there are no inputs."""
    first = devices[0] if devices else communicator.device
    for device in devices:
        if device != first:
            raise rank_error(
                communicator,
                plan.operation,
                f"expected all tensors on one device, got {first} and {device}",
                "Move them to the same device, or exchange them in separate calls.",
            )
    return first


def real_peers_error(where: Ranked, operation: str, obstacle: str) -> Exception:
    """Build the error for a call that isn't possible in a dry run."""
    return rank_error(
        where,
        operation,
        f"this call needs data from other ranks, which {obstacle} cannot provide",
        "In a dry run, send only tensors, pass shapes='same', and don't trace the call.",
    )


# ---- plans ---------------------------------------------------------------------------------------


def check_plan(where: Ranked, plan: Plan, num_inputs: int, num_templates: int) -> None:
    """Raise an ArgumentError unless every transfer has a tensor and every peer exists."""
    if len(plan.sends) != num_inputs or len(plan.receives) != num_templates:
        raise rank_error(
            where,
            plan.operation,
            f"the plan has {len(plan.sends)} sends and {len(plan.receives)} receives,"
            f" but got {num_inputs} inputs and {num_templates} templates",
            "Pass one input per send, and one template per receive in default_like= or expected=.",
        )
    for transfer in plan.sends + plan.receives:
        if transfer.peer is not None and not 0 <= transfer.peer < where.size:
            problem = f"the plan's peer {transfer.peer} does not exist"
            raise rank_error(
                where, plan.operation, problem, "Use one of the Exchange's ranks, or None."
            )


def check_local_copies(
    where: Ranked,
    plan: Plan,
    copies: Sequence[tuple[int, int]],
    sent: Sequence[Spec],
    expected: Sequence[Spec],
) -> None:
    """Check that what a rank sends to itself matches what it expects, as envelopes do for peers."""
    sources = [receive.peer for receive in plan.receives]
    if sources.count(where.rank) != len(copies):
        problem = "the plan has this rank receive from itself without a matching send"
        hint = "Give each of these receives its own channel, and add a send on that channel."
        raise rank_error(where, plan.operation, problem, hint)
    for i, j in copies:
        if sent[i] != expected[j]:
            raise rank_error(
                where,
                plan.operation,
                f"like= expects {expected[j]}, but this rank sends {sent[i]} to itself",
                "Make sure like= has the same shape and dtype as the input.",
            )


def check_number_of_tensors(where: Ranked, plan: Plan, routes: Iterable[Route]) -> None:
    """Raise an ArgumentError if a call exchanges too many tensors with a single peer.

    In grad mode, the envelope uses one bit per tensor, and it only has room for ``MAX_GRADIENTS``
    of them.
    """
    most = 0
    for route in routes:
        most = max(most, len(route.outgoing.indices), len(route.incoming.indices))
    if most > MAX_GRADIENTS:
        raise too_many_tensors_error(where, plan.operation, most)


def too_many_tensors_error(where: Ranked, operation: str, count: int) -> Exception:
    """Build the error for a call in grad mode that has more than ``MAX_GRADIENTS`` tensors."""
    problem = f"expected at most {MAX_GRADIENTS} tensors per peer in grad mode, got {count}"
    return rank_error(where, operation, problem, "Split them across multiple calls.")


# ---- fill ----------------------------------------------------------------------------------------


def check_fill(where: Ranked, plan: Plan, specs: Sequence[Spec], fill: object) -> None:
    """Raise an ArgumentError if ``fill`` can't be represented in a received tensor's dtype."""
    if not isinstance(fill, (int, float, complex)):
        raise rank_error(
            where,
            plan.operation,
            f"fill must be a number, got {type(fill).__name__}",
            "To fill with a tensor, replace the result on the ranks that have no sender.",
        )
    if fill == 0:
        return
    for dtype in {spec.dtype for spec in specs}:
        if not _can_represent(dtype, fill):
            raise rank_error(
                where,
                plan.operation,
                f"fill={fill!r} cannot be represented in {dtype}",
                "Send that dtype in a separate call, with a fill value that it can represent.",
            )


@lru_cache(typed=True)
def _can_represent(dtype: torch.dtype, number: complex) -> bool:
    try:
        with disable_dispatch_modes():  # Under FakeTensorMode, we'd cache the wrong result.
            # PyTorch checks for overflow differently in scalar and multi-element tensors, so try
            # both.
            torch.full((2,), number, dtype=dtype, device="cpu")
            stored = torch.full((), number, dtype=dtype, device="cpu").item()
    except RuntimeError, TypeError, OverflowError:
        return False
    if not differentiable(dtype):
        return stored == number
    return cmath.isinf(stored) == cmath.isinf(number) and cmath.isnan(stored) == cmath.isnan(number)
