"""A gradient cache, for running an encoder on a batch whose activations don't fit in memory.

Each chunk of the batch runs in a non-reentrant activation checkpoint. This puts all chunks in a
single autograd graph, so each parameter gets its gradient once and DDP reduces it once. Autograd
runs the newest node first, so it finishes one chunk before recomputing the previous one. The rest
of this module handles the cases that checkpointing alone would get wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, cast, override

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from .._utils.capture import is_capturing
from .._utils.compiler import disable_compile
from .._utils.rng import RandomStates
from .._utils.torch_internals import pytree
from ._gradient_cache_checks import EncoderChecker, cache_error, hook_module_calls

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

    Some encoders need extra care:

    - The chunks' gradients are accumulated in the parameters' dtype, so prefer mixed precision to
      16-bit parameters.
    - Random numbers from a custom generator object aren't reproduced.
    - If you compile the encoder, pass ``dynamic=False``. Otherwise, PyTorch may switch graphs
      between the two passes and raise a ``CheckpointError``.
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
            DDP or FSDP module. Under DDP, it also can't use reentrant checkpoints. The backward
            pass raises this error if the encoder calls a new trainable layer or returns different
            values when it's rerun. On an accelerator, comparing the values requires a sync, so
            they're only compared for the first 8 calls from each line of code, then for the 16th,
            the 32nd and so on.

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
    """Run each chunk in an activation checkpoint and concatenate the outputs."""
    checker = EncoderChecker(encoder)
    inputs = (args, kwargs)
    tensors = _batched_tensors(inputs)
    # Copy the containers now, because the caller may modify them before the backward pass.
    inputs = _replace_batched_tensors(inputs, tensors)
    splits = [tensor.split(chunk_size) for tensor in tensors]

    context_fn = partial(_checkpoint_contexts, checker)
    outputs = []
    for chunk in zip(*splits, strict=True):
        # If the chunks shared autocast's cached copy of a weight, that weight's gradient would be
        # accumulated in 16-bit precision.
        torch.clear_autocast_cache()
        function = _Chunk(encoder, inputs, checker)
        with checker.checking():
            # Recompute all the way to the outputs, so that we can compare them.
            output = checkpoint(
                function, *chunk, use_reentrant=False, context_fn=context_fn, early_stop=False
            )
        checker.check_graph(outputs=_batched_tensors(output), inputs=chunk)
        outputs.append(output)
    checker.end_first_pass()

    pieces = [_batched_tensors(output) for output in outputs]
    concatenated = [torch.cat(column) for column in zip(*pieces, strict=True)]
    return _replace_batched_tensors(cast("T", outputs[0]), concatenated)


@dataclass(eq=False)
class _Chunk:
    """The checkpointed function for one chunk. It runs once in forward and again in backward."""

    encoder: Callable[..., object]
    inputs: tuple[tuple[Any, ...], dict[str, Any]]
    checker: EncoderChecker
    first_outputs: dict[int, Tensor] | None = None

    def __call__(self, *chunk: Tensor) -> object:
        output = self._encode(chunk)
        tensors = _batched_tensors(output)
        if self.first_outputs is None:
            self.first_outputs = self.checker.outputs_to_compare(tensors)
        else:
            self.checker.check_outputs(self.first_outputs, tensors)
        return output

    def _encode(self, chunk: Sequence[Tensor]) -> object:
        """Call the encoder with this chunk's tensors in place of the full batch's."""
        # Clone the inputs, since the encoder may modify them and the second pass needs the
        # originals.
        copies = [tensor.clone() for tensor in chunk]
        args, kwargs = _replace_batched_tensors(self.inputs, copies)
        output = self.encoder(*args, **kwargs)
        return _map_leaves(partial(_copy_output, rows=len(chunk[0])), output)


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


# ---- The second pass -----------------------------------------------------------------------------


def _checkpoint_contexts(
    checker: EncoderChecker,
) -> tuple[AbstractContextManager[None], AbstractContextManager[None]]:
    """Return the context managers for a chunk's forward pass and for its recomputation.

    ``checkpoint`` calls this function just before the forward pass.
    """
    # A checkpoint only restores PyTorch's generators for the CPU and for its inputs' devices, but
    # an encoder may move its inputs to another device. Some models also use NumPy's generator, e.g.
    # wav2vec 2.0 for its masks.
    states = RandomStates(_accelerators_in_use())
    # Restoring the current states isn't a no-op. cuDNN's RNNs have their own dropout state, which
    # PyTorch reseeds whenever the GPU's generator was restored. That will happen in the second
    # pass, so it has to happen in the first one too, or the two would use different masks.
    states.restore()
    return nullcontext(), _SecondPass(checker, states)


class _SecondPass:
    """The context for rerunning a chunk. With ``retain_graph``, it may be entered repeatedly."""

    def __init__(self, checker: EncoderChecker, first_pass_states: RandomStates) -> None:
        self._checker = checker
        self._first_pass_states = first_pass_states
        self._cleanup = ExitStack()

    def __enter__(self) -> None:
        # Install the same hook as in the first pass, or a compiled encoder would run a different
        # graph.
        self._cleanup.enter_context(hook_module_calls(self._checker))
        self._cleanup.callback(RandomStates(_accelerators_in_use()).restore)
        self._first_pass_states.restore()

    def __exit__(self, *_exception: object) -> None:
        self._cleanup.close()


def _accelerators_in_use() -> list[torch.device]:
    """List all accelerator devices, provided that this process has initialized the accelerator."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        return []
    backend = torch.get_device_module(accelerator)
    if hasattr(backend, "is_initialized") and not backend.is_initialized():
        return []
    return [torch.device(accelerator.type, index) for index in range(backend.device_count())]
