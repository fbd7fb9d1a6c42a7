"""A gradient cache, for running an encoder on a batch whose activations don't fit in memory.

Each chunk of the batch builds an ordinary autograd graph, but drops its activations and recomputes
them in backward. With all chunks in one graph, each parameter gets its gradient once, so hooks run
once and DDP reduces it once. Autograd runs the newest node first, so it finishes one chunk before
recomputing the previous one.

A hand-written cache skips the first graph and calls ``backward`` for each chunk instead. That's
faster on small layers, but it can't support ``torch.autograd.grad``, an encoder that captures
another layer's output, or DDP under a Trainer.

This module splits the batch. It's supported by:

``_gradient_cache_chunk``   runs one chunk's two passes
``_gradient_cache_checks``  rejects encoders that would give wrong results
``_gradient_cache_fsdp``    keeps FSDP2's ranks in sync and its parameters sharded
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, cast, override

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from .._utils.capture import is_capturing
from .._utils.compiler import disable_compile
from .._utils.torch_internals import keep_compiled_graphs_in_order, pytree
from ._gradient_cache_checks import EncoderChecker, cache_error
from ._gradient_cache_chunk import Chunk, Encoded
from ._gradient_cache_fsdp import largest_count

# Arguments of these types can't contain per-sample values, so they're never split.
_UNBATCHED_TYPES = (type(None), int, float, str, torch.dtype, torch.device, nn.Module)


@disable_compile
def gradient_cache[T](
    encoder: Callable[..., T], /, *args: Any, chunk_size: int, **kwargs: Any
) -> T:
    """Return ``encoder(*args, **kwargs)``, storing only one chunk's activations at a time.

    The encoder runs on ``chunk_size`` samples at a time, and only its outputs are kept. Your usual
    ``loss.backward()`` call then reruns each chunk. At the cost of this second forward pass, a
    contrastive loss can use a batch many times larger than what would otherwise fit in memory.

    The encoder may be compiled. Both passes have to run the same graph, so this function makes
    ``torch.compile`` try a function's graphs from oldest to newest, for the rest of the process.

    The second pass uses the same autocast settings and gets the same random numbers from the global
    PyTorch, NumPy and Python generators, so gradients are exact even with dropout. The encoder must
    process each sample independently, and it must compute the same function when it's rerun in
    backward. If something changes before then, such as a loop variable or the name of a LoRA
    adapter, pass it as an argument (with PEFT, call ``set_adapter`` inside the encoder). As with
    any activation checkpoint, don't change the encoder's weights or training mode between forward
    and backward.

    DDP reduces the gradients once per step, and the number of chunks may differ across ranks. With
    DDP, either call this function inside DDP's forward pass (e.g. in Lightning's
    ``training_step``), or pass the DDP or Fabric module itself as the encoder. An empty batch is
    passed to the encoder as a single empty chunk. If the encoder can't handle that, have it run a
    dummy sample and drop the result, e.g. ``tower(x.new_ones(1, *x.shape[1:]))[:0]``. DDP needs
    every rank's output to depend on the parameters.

    The encoder may also contain FSDP2 modules, in which case all their ranks must make this call.
    FSDP2 gathers the parameters and reduces the gradients for each chunk, so a rank with fewer
    chunks than the others repeats its last one, which doesn't affect the result.

    Some encoders need extra care:

    - The chunks' gradients are accumulated in the parameters' dtype, so prefer mixed precision to
      16-bit parameters.
    - The activations that a selective checkpoint saves are kept for all chunks.
    - Random numbers from a custom generator object aren't reproduced.
    - On a GPU, an ``nn.LSTM``, ``nn.GRU`` or ``nn.RNN`` with ``dropout=`` reseeds cuDNN for each
      chunk, which costs a host sync in both passes. Don't wrap these layers in your own activation
      checkpoint. With or without this function, PyTorch may then use different dropout masks in
      backward, which silently gives you wrong gradients.

    Args:
        encoder: A module or function that returns a tensor or a pytree of tensors, each with one
            row per sample. All outputs are kept in memory, so pool the hidden states inside the
            encoder.
        *args: The encoder's arguments. They may be nested in tuples, lists and mappings, such as a
            tokenizer's ``BatchEncoding``. Tensors must have shape ``(batch, ...)`` and are split
            into chunks. Numbers, strings, modules and 0-dim tensors are passed to every chunk
            unchanged.
        chunk_size: The maximum number of samples per encoder call.
        **kwargs: The encoder's keyword arguments, which are split in the same way.

    Returns:
        The outputs of all chunks, concatenated along the first dimension. Gradients flow to the
        inputs and to every tensor that the encoder uses.

    Raises:
        ArgumentError: If an input or output doesn't have one row per sample, or if the encoder
            isn't supported. The encoder can't contain a batch norm in training mode, an
            uninitialized lazy layer, a layer that updates its buffers (such as spectral norm), or a
            DDP, FSDP1 or DeepSpeed module. With DDP or FSDP2, it also can't use reentrant
            checkpoints. The backward pass raises this error if an input was modified in place, or
            if the encoder calls a new trainable layer or returns different values when it's rerun.
            On an accelerator, comparing the values requires a sync, so they're only compared for
            the first 8 calls from each line of code, then for the 16th, the 32nd and so on.

    Example:
        >>> encoder = torch.nn.Sequential(torch.nn.Linear(8, 4), torch.nn.Dropout(0.1))
        >>> features = gradient_cache(encoder, torch.randn(100, 8), chunk_size=16)
        >>> features.shape
        torch.Size([100, 4])
        >>> (features @ features.T).logsumexp(dim=1).mean().backward()

    Source: Gao et al. 2021, "Scaling deep contrastive learning batch size under memory limited
    setup".
    """
    if type(chunk_size) is not int or chunk_size < 1:
        raise cache_error(f"chunk_size must be a positive integer, got {chunk_size!r}")
    if is_capturing():
        raise cache_error(
            "a CUDA graph is being captured, and replaying it would not restore the random state"
            " for each chunk",
            "Call gradient_cache outside the capture.",
        )
    _check_inputs(args, kwargs)
    ddp = _find_ddp(encoder)
    if ddp is None:
        return _run_chunks(encoder, chunk_size, args, kwargs)

    # DDP's forward pass may broadcast buffers, and it searches its outputs for unused parameters.
    # It has to run exactly once for the full batch, so we move the loop over the chunks inside it.
    module = ddp.module
    ddp.module = _ChunkedModule(module, chunk_size)
    try:
        return encoder(*args, **kwargs)
    finally:
        ddp.module = module


def _run_chunks[T](
    encoder: Callable[..., T], chunk_size: int, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> T:
    """Run the first pass for each chunk and concatenate the outputs."""
    keep_compiled_graphs_in_order()
    checker = EncoderChecker(encoder)
    tensors = _batched_tensors((args, kwargs))
    # Copy the containers now, because the caller may modify them before the backward pass.
    encode = partial(_encode, encoder, _replace_batched_tensors((args, kwargs), tensors))
    slices = list(zip(*[tensor.split(chunk_size) for tensor in tensors], strict=True))

    first = Chunk(encode, slices[0], checker)
    structure, outputs = first.first_pass()
    num_chunks = largest_count(len(slices), first.units)
    pieces = [outputs]
    for inputs in slices[1:]:
        _, outputs = Chunk(encode, inputs, checker).first_pass()
        pieces.append(outputs)
    # Keep up with FSDP2's other ranks by repeating the last chunk. An empty slice of its outputs
    # puts it in the graph, where it contributes zeros to the gradients.
    for _ in range(num_chunks - len(slices)):
        _, outputs = Chunk(encode, slices[-1], checker).first_pass()
        pieces.append([output[:0] for output in outputs])
    checker.end_first_pass()

    concatenated = [torch.cat(column) for column in zip(*pieces, strict=True)]
    return _replace_batched_tensors(cast("T", structure), concatenated)


def _encode(
    encoder: Callable[..., object],
    arguments: tuple[tuple[Any, ...], dict[str, Any]],
    chunk: Sequence[Tensor],
) -> Encoded:
    """Call the encoder with a chunk's tensors in place of the full batch's."""
    # Clone the inputs, since the encoder may modify them and the second pass needs the originals.
    copies = [tensor.clone() for tensor in chunk]
    args, kwargs = _replace_batched_tensors(arguments, copies)
    output = _map_leaves(partial(_copy_output, rows=len(chunk[0])), encoder(*args, **kwargs))
    return output, _batched_tensors(output)


def _copy_output(leaf: object, rows: int) -> Tensor | None:
    """Copy an output, because a view like ``hidden[:, 0]`` would keep all of ``hidden`` alive."""
    if leaf is None:
        return None
    if isinstance(leaf, Tensor) and leaf.shape[:1] == (rows,):
        return leaf.clone()
    raise cache_error(
        f"the encoder returned {_describe(leaf)} for a chunk of {rows} samples",
        "The encoder must only return tensors whose first dimension is the batch size. If your"
        " model also returns other values, such as a temperature, call gradient_cache on each"
        " tower inside the model's forward method.",
    )


# ---- Pytrees -------------------------------------------------------------------------------------


def _check_inputs(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Raise unless there's an unambiguous way to split each argument into chunks."""
    for argument in (*args, *kwargs.values()):
        _map_leaves(_check_input, argument, is_leaf=_is_sequence_of_values)
    sizes = {len(tensor) for tensor in _batched_tensors((args, kwargs))}
    if not sizes:
        raise cache_error(
            "the arguments do not contain a tensor to split", "Pass the batch as tensors."
        )
    if len(sizes) > 1:
        raise cache_error(
            f"all tensors must have the same batch size (dim 0), got sizes {sorted(sizes)}",
            "Use a separate call for each batch. If a tensor's batch dimension isn't first,"
            " transpose it for the call and transpose it back inside the encoder.",
        )


def _check_input(leaf: object) -> object:
    if not isinstance(leaf, (Tensor, *_UNBATCHED_TYPES)):
        raise cache_error(
            f"cannot split {_describe(leaf)} into chunks",
            "If it has one value per sample, convert it to a tensor. Otherwise, bind it to the"
            " encoder, e.g. with functools.partial.",
        )
    return leaf


def _is_sequence_of_values(node: object) -> bool:
    """Return whether a pytree node is a list or tuple of plain values, such as ``[5, 3, 8]``.

    A sequence like this might contain one value per sample.
    """
    if not isinstance(node, list | tuple) or not node:
        return False
    return all(isinstance(item, int | float | str) for item in node)


def _describe(leaf: object) -> str:
    if isinstance(leaf, Tensor):
        return f"a tensor of shape {tuple(leaf.shape)}"
    return f"a value of type {type(leaf).__name__}"


def _map_leaves[T](
    function: Callable[[object], object], tree: T, is_leaf: Callable[[object], bool] | None = None
) -> T:
    """Like ``tree_map``, but also recurse into unregistered mappings such as ``BatchEncoding``.

    Each mapping keeps its type, because the encoder may read its items as attributes.
    """

    def visit(leaf: object) -> object:
        if not isinstance(leaf, Mapping):
            return function(leaf)
        mapping_type: Callable[..., object] = type(leaf)
        return mapping_type(_map_leaves(function, dict(leaf), is_leaf))

    return cast("T", pytree.tree_map(visit, tree, is_leaf=is_leaf))


def _batched_tensors(tree: object) -> list[Tensor]:
    """Return the tensors in a pytree that have at least one dimension."""
    tensors = []

    def collect(leaf: object) -> object:
        if isinstance(leaf, Tensor) and leaf.ndim > 0:
            tensors.append(leaf)
        return leaf

    _map_leaves(collect, tree)
    return tensors


def _replace_batched_tensors[T](tree: T, tensors: Sequence[Tensor]) -> T:
    """Return a copy of a pytree with its :func:`_batched_tensors` replaced by ``tensors``."""
    remaining = iter(tensors)

    def replace(leaf: object) -> object:
        if isinstance(leaf, Tensor) and leaf.ndim > 0:
            return next(remaining)
        return leaf

    return _map_leaves(replace, tree)


# ---- DDP -----------------------------------------------------------------------------------------


def _find_ddp(encoder: object) -> DistributedDataParallel | None:
    """Return the encoder if it's a DDP module, or the DDP inside a wrapper such as Fabric's."""
    if not isinstance(encoder, nn.Module):
        return None
    # A wrapper's `module` attribute skips past DDP to the underlying model. That's how we
    # distinguish a wrapper from a model that just contains a DDP submodule.
    wrapped = getattr(encoder, "module", None)
    if not isinstance(wrapped, nn.Module):
        return None
    inner_layers = set(wrapped.modules())
    for layer in encoder.modules():
        if not isinstance(layer, DistributedDataParallel):
            continue
        if layer not in inner_layers and layer.module in inner_layers:
            return layer
    return None


class _ChunkedModule(nn.Module):
    """Temporarily replaces the module inside DDP and runs that module in chunks."""

    def __init__(self, module: nn.Module, chunk_size: int) -> None:
        super().__init__()
        self._module = module
        self._chunk_size = chunk_size

    @override
    def named_modules(self, *args: Any, **kwargs: Any) -> Any:
        """Preserve the original layer names, since DDP picks the buffers to broadcast by name."""
        return self._module.named_modules(*args, **kwargs)

    @override
    @disable_compile
    def forward(self, /, *args: object, **kwargs: object) -> object:
        return _run_chunks(self._module, self._chunk_size, args, kwargs)
