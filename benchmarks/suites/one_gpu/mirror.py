"""Makes one process act as one rank of a job, in which every rank receives what it sent.

On PyTorch's fake backend alone, the library would receive zeros. GPUs draw less power and run
faster on zeros, so the times would be too good. Every patch of a private name is in this module,
for the library and for its rivals.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor
from torch.testing._internal.distributed.fake_pg import FakeStore

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._engine.autograd.dry_run import make_dummy_results
from collectives._operations.host_values import gather_integers
from collectives._protocol.plan import Plan, Spec
from collectives.nn.attention import _gather_document_ids
from collectives.topology._group import Group

from ...harness import device
from ..open_clip import import_losses


@contextmanager
def mirrored_rank(size: int, rank: int | None = None) -> Iterator[Exchange]:
    """Act as one of ``size`` ranks, for both the library and ``baselines/by_hand.py``.

    The default rank is in the middle, so it has neighbors on both sides.
    """
    replacements = {
        "collectives._engine.autograd.local.make_dummy_results": _receive,
        "collectives._operations.host_values.all_reduce_max": _all_reduce_max,
        "benchmarks.baselines.by_hand.swap": _swap,
        "benchmarks.baselines.by_hand._start_rotation": _start_rotation,
        "benchmarks.baselines.by_hand._all_gather": all_gather,
    }
    if rank is None:
        rank = size // 2
    with ExitStack() as stack:
        for name, replacement in replacements.items():
            stack.enter_context(patch(name, replacement))
        dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=size)
        stack.callback(dist.destroy_process_group)
        yield Exchange(Ring(), RawDDPAdapter(device=device()))


def all_gather(x: Tensor) -> Tensor:
    """Concatenate one copy of a matrix per rank. The backward pass sums their gradients."""
    return x.repeat(dist.get_world_size(), 1)


# ---- The library ---------------------------------------------------------------------------------


def _receive(
    plan: Plan, tensors: Sequence[Tensor], expected: Sequence[Spec], device: torch.device
) -> list[Tensor]:
    """Return the sent tensors as the received ones, or zeros if their shapes don't allow that."""
    if len(tensors) == len(expected):
        results = map(_reflect, tensors, expected)
        reflected = [x for x in results if x is not None]
        if len(reflected) == len(expected):
            return reflected
    return make_dummy_results(plan, tensors, expected, device)  # For example, an uneven halo.


def _reflect(sent: Tensor, expected: Spec) -> Tensor | None:
    if sent.dtype != expected.dtype:
        return None
    if sent.shape == expected.shape:
        return sent.view_as(sent)
    if sent.shape == expected.shape[1:]:  # An all-gather stacks one tensor per rank.
        return sent.expand(expected.shape).contiguous()
    return None


def _all_reduce_max(
    _exchange: object, group: Group, _call_key: object, array: NDArray[Any]
) -> NDArray[Any]:
    """Reduce host values, such as sizes and checksums, as if all ranks had the same ones."""
    size = len(group.ranks)
    has_row_per_rank = array.ndim == 2 and len(array) == size
    if has_row_per_rank:  # This is a gather, in which each rank only fills in its own row.
        return array[[group.position] * size]
    return array


@contextmanager
def document_ids_of_all_ranks(shards: Sequence[Tensor]) -> Iterator[None]:
    """Give ``ring_attention`` the other ranks' real IDs, since those determine its work."""

    def gather(*args: Any) -> Sequence[Tensor]:
        _gather_document_ids(*args)  # Keep the host's work in the measurement.
        return shards

    with patch("collectives.nn.attention._gather_document_ids", gather):
        yield


@contextmanager
def pairs_of_all_ranks(sizes: Sequence[int]) -> Iterator[None]:
    """Give the losses the other ranks' real batch sizes, instead of copies of this rank's."""

    def gather(*args: Any) -> list[Sequence[int]]:
        _, *other_values = gather_integers(*args)
        return [sizes, *other_values]

    with patch("collectives.nn.losses.gather_integers", gather):
        yield


# ---- The rivals ----------------------------------------------------------------------------------


def _swap(to_left: Tensor, to_right: Tensor) -> tuple[Tensor, Tensor]:
    return to_right, to_left


def _start_rotation(tensors: Sequence[Tensor]) -> Callable[[], list[Tensor]]:
    return lambda: list(tensors)


class _Rotater:
    """Replaces the object that PyTorch's ring attention passes its blocks around with."""

    def __init__(self, *_args: object, **_kwargs: object) -> None:
        self._buffers: list[Tensor] = []

    def exchange_buffers(self, buffer: Tensor) -> None:
        self._buffers.append(buffer)

    def next_buffer(self) -> Tensor:
        return self._buffers.pop()


@contextmanager
def pytorch_ring(*, zigzag: bool) -> Iterator[tuple[Callable[..., Any], Callable[..., Any]]]:
    """Yield the forward and backward functions of PyTorch's ring attention, mirrored."""
    module = import_module("torch.distributed.tensor.experimental._context_parallel._attention")
    with (
        patch.object(module, "_create_rotater", _Rotater),
        patch.object(module._cp_options, "enable_load_balance", zigzag),
    ):
        yield module._templated_ring_attention, module._templated_ring_attention_backward


@contextmanager
def open_clip_losses() -> Iterator[Any]:
    """Yield the module ``open_clip.loss``, mirrored."""
    module = import_losses()
    with patch.object(module, "_all_gather_with_grad", all_gather):
        yield module
