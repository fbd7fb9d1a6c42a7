"""Finds the weights and buffers that differ across ranks, before DDP overwrites them."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn

from .._utils.pickling import pickled_class
from .._utils.reporting import abbreviate, see_docs
from .._utils.values import checksum
from ..exchange import Exchange
from .coordination import find_mismatched_items, is_equal_across_ranks
from .ddp import shared_parameters, shared_tensors

_MAX_HASHED_BYTES = 2**28  # We only sum larger buffers, since hashing requires a CPU copy.


@pickled_class("initial_values")
class InitialValues(NamedTuple):
    """A rank's seed, and the checksums of its shared tensors before DDP overwrites them.

    With ``broadcast_buffers=False``, ``kept_buffers`` contains the buffers' checksums from after
    DDP was constructed. If a buffer still differs across ranks at that point, DDP didn't overwrite
    it.
    """

    seed: int
    parameters: Mapping[str, str]
    buffers: Mapping[str, str]
    kept_buffers: Mapping[str, str] = {}

    @classmethod
    def of(cls, module: nn.Module) -> InitialValues:
        """Compute a module's checksums. This synchronizes its device but doesn't communicate."""
        parameters = tensor_checksums(shared_parameters(module))
        return cls(torch.initial_seed(), parameters, buffer_checksums(module))


def warn_if_initial_values_differ(values: InitialValues, exchange: Exchange) -> None:
    """Warn on rank 0 if shared tensors differ across ranks even though the seeds are the same."""
    if not is_equal_across_ranks(exchange, "compare_seeds", values.seed):
        return  # With different seeds, it's normal to rely on DDP's broadcast to sync the weights.
    kept = find_differing(values.kept_buffers, exchange)
    at_first = find_differing({**values.parameters, **values.buffers}, exchange)
    differing = [name for name in at_first if name not in kept]
    if differing and exchange.rank == 0:
        warnings.warn(
            f"fit: DDP will overwrite {abbreviate(differing)} with rank 0's values. They differ"
            " across ranks even though all ranks use the same seed. If each rank should keep its"
            f" own weights, use rank_local(). {see_docs('errors.md#different-modules')}",
            stacklevel=1,
        )


def buffer_checksums(module: nn.Module) -> dict[str, str]:
    """Return checksums for the shared buffers, except for batch norm's and spectral norm's."""
    batch_norm = ("running_mean", "running_var", "num_batches_tracked")
    statistics = (*batch_norm, "._u", "._v", "weight_u", "weight_v")
    buffers = {
        name: x
        for name, x in shared_tensors(module).items()
        if not isinstance(x, nn.Parameter) and not name.endswith(statistics)
    }
    return tensor_checksums(buffers)


def tensor_checksums(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Return a checksum of each tensor whose values can be read. This synchronizes the device."""
    return {name: _checksum(x) for name, x in tensors.items() if has_dense_values(x)}


def _checksum(x: Tensor) -> str:
    # Sum the bits as integers, since unlike a float sum, the result doesn't depend on the order.
    dtype = torch.int32 if x.dtype.itemsize >= 4 else torch.uint8
    # view(dtype) requires the last stride to be 1. Adding a dimension ensures that without a copy.
    bits = x.detach().resolve_conj().resolve_neg().unsqueeze(-1).view(dtype)
    # Hash small buffers instead of summing them, because different masks often have the same sum.
    is_hashed = not isinstance(x, nn.Parameter) and x.nbytes <= _MAX_HASHED_BYTES
    return f"{x.shape} {checksum([bits if is_hashed else bits.sum(dtype=dtype)])}"


def find_differing(checksums: Mapping[str, str], exchange: Exchange) -> list[str]:
    """Return the names of the tensors whose values differ across ranks."""
    differing = find_mismatched_items(exchange, "compare_values", checksums)
    return sorted({name for name, _ in differing})


def has_dense_values(x: Tensor) -> bool:
    """Return whether a tensor's values can be read as raw bytes."""
    if nn.parameter.is_lazy(x):
        return False
    is_wrapper = type(x).__torch_dispatch__ is not Tensor.__torch_dispatch__  # E.g. a DTensor.
    is_special = is_wrapper or x.is_meta or x.is_nested or x.is_quantized
    return x.layout is torch.strided and not is_special
