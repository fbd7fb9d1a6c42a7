"""Compares a CUDA attention kernel with the unfused one in float64, before its first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from ._self_check import passes_self_check

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ._attention_kernels import Tensors
from ._attention_kernels import UNFUSED, Kernel, PackedLengths, packed_kernel

# The (query count, key count) of each test sequence, keyed by is_causal. The counts deliberately
# aren't multiples of any block size.
_TEST_LENGTHS = {True: [(131, 131), (5, 5)], False: [(37, 150), (70, 3)]}
_RESULT_NAMES = (
    "the output",
    "lse",
    "the query's gradient",
    "the key's gradient",
    "the value's gradient",
)


class _CheckConfig(NamedTuple):
    """The settings that a self-check covers. The check picks its own lengths and head counts."""

    device: torch.device
    dtype: torch.dtype
    head_dim: int
    value_dim: int
    is_grouped: bool


class _KernelResults(NamedTuple):
    """A kernel's actual and expected results, in the same order as ``_RESULT_NAMES``."""

    actual: Tensors
    expected: Tensors


def passes_check(
    name: str,
    compare: Callable[[_CheckConfig, bool], _KernelResults],
    query: Tensor,
    key: Tensor,
    value: Tensor,
) -> bool:
    """Return whether a kernel passes its self-check for inputs like these.

    ``compare`` is called twice, with and without a causal mask.
    """
    is_grouped = key.size(1) != query.size(1)
    config = _CheckConfig(
        device=query.device,
        dtype=query.dtype,
        head_dim=query.size(3),
        value_dim=value.size(3),
        is_grouped=is_grouped,
    )

    def compare_all() -> dict[str, tuple[Tensor, Tensor]]:
        results = {}
        for is_causal in _TEST_LENGTHS:
            actual, expected = compare(config, is_causal)
            pairs = zip(actual, expected, strict=True)
            for result, pair in zip(_RESULT_NAMES, pairs, strict=True):
                results[f"{result} with is_causal={is_causal}"] = pair
        return results

    heads = "grouped heads" if is_grouped else "heads"
    description = f"{name} for {heads} of size {config.head_dim} and {config.value_dim}"
    return passes_self_check(description, query.device, query.dtype, compare_all)


def compare_dense(
    kernel: Kernel,
    config: _CheckConfig,
    is_causal: bool,  # noqa: FBT001
) -> _KernelResults:
    """Run ``kernel`` and the reference on a batch of sequences with one length."""
    queries, keys = _TEST_LENGTHS[is_causal][0]
    inputs = _test_inputs(config, batch_size=2, queries=queries, keys=keys)
    tiles = [_as_tile(x, config) for x in inputs]
    actual = _run_test(kernel, tiles, is_causal=is_causal)
    expected = _run_test(UNFUSED, inputs, is_causal=is_causal)
    return _KernelResults(actual, expected)


def compare_packed(
    config: _CheckConfig,
    is_causal: bool,  # noqa: FBT001
) -> _KernelResults:
    """Run the packed kernel on concatenated sequences, and the reference on each one."""
    query_counts = []
    key_counts = []
    sequences = []
    results = []
    for queries, keys in _TEST_LENGTHS[is_causal]:
        query_counts.append(queries)
        key_counts.append(keys)
        inputs = _test_inputs(config, batch_size=1, queries=queries, keys=keys)
        sequences.append(inputs)
        results.append(_run_test(UNFUSED, inputs, is_causal=is_causal))

    lengths = PackedLengths.on_device(query_counts, key_counts, config.device)
    kernel = packed_kernel(lengths)
    packed = [_as_tile(x, config) for x in _concatenate(sequences)]
    actual = _run_test(kernel, packed, is_causal=is_causal)
    expected = _concatenate(results)
    return _KernelResults(actual, expected)


def _concatenate(sequences: Sequence[Tensors]) -> list[Tensor]:
    """Concatenate the corresponding tensors from multiple sequences along the token dimension."""
    return [torch.cat(tensors, dim=2) for tensors in zip(*sequences, strict=True)]


def _test_inputs(config: _CheckConfig, batch_size: int, queries: int, keys: int) -> list[Tensor]:
    """Return a float64 gradient, query, key and value that ``config.dtype`` represents exactly."""
    heads = 4
    key_heads = 2 if config.is_grouped else heads
    shapes = [
        (batch_size, heads, queries, config.value_dim),
        (batch_size, heads, queries, config.head_dim),
        (batch_size, key_heads, keys, config.head_dim),
        (batch_size, key_heads, keys, config.value_dim),
    ]
    generator = torch.Generator("cpu").manual_seed(0)
    inputs = []
    for shape in shapes:
        x = torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu")
        rounded = x.to(config.dtype)
        inputs.append(rounded.double())
    return inputs


def _as_tile(x: Tensor, config: _CheckConfig) -> Tensor:
    """Copy a test input to the device as a slice of a larger tensor, just like a real tile."""
    head_dim = x.size(3)
    larger = pad(x, (head_dim, 0, 1, 1))  # Add channels in front and one token at each end.
    larger = larger.to(config.device, config.dtype)
    return larger[:, :, 1:-1, head_dim:]


def _run_test(kernel: Kernel, inputs: Tensors, *, is_causal: bool) -> list[Tensor]:
    grad, query, key, value = inputs
    scale = 1.5 / query.size(3) ** 0.5  # Deliberately different from the default scale.
    output, lse = kernel.forward(query, key, value, is_causal=is_causal, scale=scale)
    # Change the output and lse, as merging with other tiles would. This checks that the backward
    # kernel uses the values we pass in.
    merged_output = output / 2
    merged_lse = (lse + 1).contiguous()
    grads = kernel.backward(
        grad, query, key, value, merged_output, merged_lse, is_causal=is_causal, scale=scale
    )
    return [output, lse, *grads]
