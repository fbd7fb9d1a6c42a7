"""Compares a CUDA attention kernel with the unfused one in float64, before its first use."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.attention import current_flash_attention_impl
from torch.nn.functional import pad

from ._attention_kernels import UNFUSED, Kernel, PackedLengths, Tensors, packed_kernel
from ._self_check import passes_self_check

# Maps each result's name to its actual and expected values.
type Results = dict[str, tuple[Tensor, Tensor]]

# The (query count, key count) of each test sequence, keyed by whether the mask has to be square.
# The counts deliberately aren't multiples of any block size.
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
    has_backward: bool


def passes_check(
    name: str,
    compare: Callable[..., Results],
    query: Tensor,
    key: Tensor,
    value: Tensor,
) -> bool:
    """Return whether a kernel passes its self-check for inputs like these.

    ``compare`` is called twice, with and without a causal mask. The backward pass is only checked
    in grad mode, because kernels support more head sizes for inference than for training.
    """
    is_grouped = key.size(1) != query.size(1)
    config = _CheckConfig(
        device=query.device,
        dtype=query.dtype,
        head_dim=query.size(3),
        value_dim=value.size(3),
        is_grouped=is_grouped,
        has_backward=torch.is_grad_enabled(),
    )

    def compare_all() -> Results:
        return compare(config, is_causal=True) | compare(config, is_causal=False)

    heads = "grouped heads" if is_grouped else "heads"
    description = f"{name} for {heads} of size {config.head_dim} and {config.value_dim}"
    if not config.has_backward:
        description += " without gradients"
    # activate_flash_attention_impl() puts different kernels behind the same operators.
    if implementation := current_flash_attention_impl():
        description += f", with {implementation} activated,"
    return passes_self_check(description, query.device, query.dtype, compare_all)


def compare_dense(kernel: Kernel, config: _CheckConfig, *, is_causal: bool) -> Results:
    """Run ``kernel`` and the reference on a batch of sequences with one length."""
    lengths = _TEST_LENGTHS[is_causal][:1]
    return _compare(kernel, UNFUSED, config, lengths, batch_size=2, is_causal=is_causal)


def compare_packed(
    config: _CheckConfig, *, is_causal: bool, window_size: int | None = None
) -> Results:
    """Run the packed kernel and the reference on sequences with different lengths."""
    is_square = is_causal or window_size is not None
    lengths = _TEST_LENGTHS[is_square]
    query_counts, key_counts = zip(*lengths, strict=True)
    packed = PackedLengths.on_device(query_counts, key_counts, config.device)
    reference = UNFUSED._replace(
        forward=partial(UNFUSED.forward, window_size=window_size),
        backward=partial(UNFUSED.backward, window_size=window_size),
    )
    kernel = packed_kernel(packed, window_size)
    return _compare(kernel, reference, config, lengths, batch_size=1, is_causal=is_causal)


def _compare(
    kernel: Kernel,
    reference: Kernel,
    config: _CheckConfig,
    lengths: Sequence[tuple[int, int]],
    *,
    batch_size: int,
    is_causal: bool,
) -> Results:
    """Run ``kernel`` on the concatenated sequences, and the reference on each one."""
    sequences = [_test_inputs(config, batch_size, queries, keys) for queries, keys in lengths]
    tiles = [_as_tile(x, config) for x in _concatenate(sequences)]
    actual = _run_test(kernel, tiles, config, is_causal=is_causal)
    expected = [_run_test(reference, inputs, config, is_causal=is_causal) for inputs in sequences]
    names = _RESULT_NAMES[: len(actual)]
    results = zip(names, actual, _concatenate(expected), strict=True)
    return {f"{name} with is_causal={is_causal}": (x, y) for name, x, y in results}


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


def _run_test(
    kernel: Kernel, inputs: Tensors, config: _CheckConfig, *, is_causal: bool
) -> list[Tensor]:
    grad, query, key, value = inputs
    scale = 1.5 / query.size(3) ** 0.5  # Deliberately different from the default scale.
    output, lse = kernel.forward(query, key, value, is_causal=is_causal, scale=scale)
    if not config.has_backward:
        return [output, lse]
    # Change the output and lse, as merging with other tiles would. This checks that the backward
    # kernel uses the values we pass in.
    merged_output = output / 2
    merged_lse = (lse + 1).contiguous()
    grads = kernel.backward(
        grad, query, key, value, merged_output, merged_lse, is_causal=is_causal, scale=scale
    )
    return [output, lse, *grads]
