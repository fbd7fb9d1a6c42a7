"""A gradient cache, which runs an encoder on a batch whose activations would not fit in memory.

Each chunk of the batch is a non-reentrant activation checkpoint. All chunks therefore belong to one
autograd graph, in which each parameter receives its gradient once, and DDP reduces it once.
Autograd runs the newest node first, so it finishes one chunk before it recomputes the previous one.
The rest of this module handles what a checkpoint alone would get wrong.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop

from .._utils.capture import is_capturing
from .._utils.compiler import disable_compile
from .._utils.torch_internals import pytree
from ..errors import ArgumentError
from ._gradient_cache_checks import EncoderChecker, cache_error, hook_module_calls

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

T = TypeVar("T")

# An argument of one of these types cannot hold a value for each sample.
_UNBATCHED_TYPES = (type(None), int, float, str, torch.dtype, torch.device, nn.Module)


@disable_compile
def gradient_cache(encoder: Callable[..., T], /, *args: Any, chunk_size: int, **kwargs: Any) -> T:
    """Return ``encoder(*args, **kwargs)``, but hold the activations of only one chunk at a time.

    The encoder runs on ``chunk_size`` samples at a time, and only its outputs are kept. The
    ordinary ``loss.backward()`` runs each chunk again. A contrastive loss can thus see a batch that
    is many times larger than the encoder's memory allows, for the cost of a second forward pass.

    The second pass has the same autocast settings and draws the same numbers from the global
    generators of torch, NumPy and Python, so the gradients are exact with dropout. The encoder must
    treat each sample independently, and must compute the same function in the backward pass. Pass
    whatever changes before then, such as a loop variable or the name of an adapter, as an argument.
    As with any activation checkpoint, leave its weights and its training mode as they are.

    DDP reduces the gradients once per step, and ranks may have different numbers of chunks. Either
    call this function inside DDP's forward pass, as in Lightning's ``training_step``, or pass the
    DDP or Fabric module itself as the encoder. An empty batch is passed on as one empty chunk.

    Args:
        encoder: A module or a function. It returns a tensor or a pytree of tensors, each with one
            row per sample. All of them are kept, so pool the hidden states inside the encoder.
        *args: The encoder's arguments, which may be nested in tuples, lists and mappings such as a
            tokenizer's ``BatchEncoding``. Each tensor has the shape ``(batch, ...)`` and is split.
            Every chunk receives the same numbers, strings, modules and tensors without dimensions.
        chunk_size: The largest number of samples in one call of the encoder.
        **kwargs: The encoder's keyword arguments, which are split in the same way.

    Returns:
        The outputs of all chunks, concatenated along the first dimension. Gradients flow to the
        inputs and to every tensor that the encoder uses.

    Raises:
        ArgumentError: If an input or an output does not have one row per sample. If the encoder
            has a batch norm in training mode, an uninitialized lazy layer, or a layer that updates
            its buffers, such as spectral norm. If it contains a DDP or FSDP module, or uses
            reentrant checkpoints under DDP. In the backward pass, if it calls other layers or
            returns other values. On an accelerator, comparing the values takes a synchronization,
            so only the first 8 calls from each line of code do so, and then the 16th, the 32nd and
            so on.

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
            "a CUDA graph is being captured, and its replays could not restore the random state of"
            " each chunk",
            "call it outside of the capture",
        )
    _check_inputs(args, kwargs)
    ddp = _find_ddp(encoder)
    if ddp is None:
        return _run_chunks(encoder, chunk_size, args, kwargs)

    # DDP's forward pass may broadcast buffers, and it searches its outputs for unused parameters.
    # It must run once for the whole batch, so the loop over the chunks goes inside it.
    module = ddp.module
    ddp.module = _ChunkedModule(module, chunk_size)
    try:
        return encoder(*args, **kwargs)
    finally:
        ddp.module = module


def _run_chunks(
    encoder: Callable[..., T], chunk_size: int, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> T:
    """Run each chunk in a checkpoint, and concatenate the outputs."""
    checker = EncoderChecker(encoder)
    inputs = (args, kwargs)
    tensors = _batched_tensors(inputs)
    # The containers are copied now, because the caller may change them before the backward pass.
    inputs = _replace_batched_tensors(inputs, tensors)
    splits = [tensor.split(chunk_size) for tensor in tensors]

    outputs = []
    for chunk in zip(*splits, strict=True):
        # If the chunks shared autocast's copy of a weight, they would sum its gradient in 16 bits.
        torch.clear_autocast_cache()
        with checker.checking():
            output = _checkpoint_without_early_stop(
                _Chunk(encoder, inputs, checker), chunk, checker
            )
        if isinstance(output, ArgumentError):
            raise output
        checker.check_graph(outputs=_batched_tensors(output), inputs=chunk)
        outputs.append(output)
    checker.end_first_pass()

    pieces = [_batched_tensors(output) for output in outputs]
    concatenated = [torch.cat(column) for column in zip(*pieces, strict=True)]
    return _replace_batched_tensors(cast("T", outputs[0]), concatenated)


def _checkpoint_without_early_stop(
    function: _Chunk, chunk: Sequence[Tensor], checker: EncoderChecker
) -> Any:
    """Run a checkpoint whose second pass reaches the outputs, so that they can be compared."""
    # In torch 2.8, checkpoint() has no argument early_stop.
    with ExitStack() as setting:
        setting.enter_context(set_checkpoint_early_stop(enable=False))

        def run(*tensors: Tensor) -> object:
            setting.close()  # It is global, and must not apply to the encoder's own checkpoints.
            return function(*tensors)

        context_fn = partial(_checkpoint_contexts, checker)
        return checkpoint(run, *chunk, use_reentrant=False, context_fn=context_fn)


class _Chunk:
    """The function of one checkpoint, which runs once in the forward pass and again in backward."""

    def __init__(
        self,
        encoder: Callable[..., object],
        inputs: tuple[tuple[Any, ...], dict[str, Any]],
        checker: EncoderChecker,
    ) -> None:
        self._encoder = encoder
        self._inputs = inputs
        self._checker = checker
        self._first_outputs: dict[int, Tensor] | None = None

    def __call__(self, *chunk: Tensor) -> object:
        if self._first_outputs is not None:
            output = self._encode(chunk)
            self._checker.check_outputs(self._first_outputs, _batched_tensors(output))
            return output

        try:
            output = self._encode(chunk)
        except ArgumentError as error:
            # In torch 2.9, a checkpoint that raises keeps its hooks while the traceback is alive.
            # In a notebook, they would corrupt the next attempt. The caller raises this instead.
            return error
        self._first_outputs = self._checker.outputs_to_compare(_batched_tensors(output))
        return output

    def _encode(self, chunk: Sequence[Tensor]) -> object:
        """Call the encoder with the tensors of the chunk in place of those of the batch."""
        # The encoder may modify its arguments, and the second pass needs the original ones.
        copies = [tensor.clone() for tensor in chunk]
        args, kwargs = _replace_batched_tensors(self._inputs, copies)
        output = self._encoder(*args, **kwargs)
        return _map_leaves(partial(_copy_output, rows=len(chunk[0])), output)


def _copy_output(leaf: object, rows: int) -> Tensor | None:
    """Copy an output, because a view such as ``hidden[:, 0]`` would keep all of ``hidden``."""
    if leaf is None:
        return None
    if isinstance(leaf, Tensor) and leaf.shape[:1] == (rows,):
        return leaf.clone()
    raise cache_error(
        f"the encoder returned {_describe(leaf)} for a chunk of {rows} samples",
        "return only tensors with one row per sample. If the model also returns others, such as a"
        " temperature, call gradient_cache inside its forward method, on each tower",
    )


# ---- Pytrees -------------------------------------------------------------------------------------


def _check_inputs(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Raise unless it is clear how to split each argument."""
    for argument in (*args, *kwargs.values()):
        _map_leaves(_check_input, argument, is_leaf=_is_sequence_of_values)
    sizes = {len(tensor) for tensor in _batched_tensors((args, kwargs))}
    if not sizes:
        raise cache_error("the arguments contain no tensor to split", "pass the batch as tensors")
    if len(sizes) > 1:
        raise cache_error(
            f"the tensors differ in their first dimension, which has the sizes {sorted(sizes)}",
            "give each tensor one row per sample, and use a separate call for each batch",
        )


def _check_input(leaf: object) -> object:
    if not isinstance(leaf, (Tensor, *_UNBATCHED_TYPES)):
        raise cache_error(
            f"cannot split {_describe(leaf)} into chunks",
            "convert it to a tensor if it has a value for each sample, and otherwise bind it to the"
            " encoder, as with functools.partial",
        )
    return leaf


def _is_sequence_of_values(node: object) -> bool:
    """Return whether a node is like ``[5, 3, 8]``, which might have an item for each sample."""
    if not isinstance(node, list | tuple) or not node:
        return False
    return all(isinstance(item, int | float | str) for item in node)


def _describe(leaf: object) -> str:
    if isinstance(leaf, Tensor):
        return f"a tensor of shape {tuple(leaf.shape)}"
    return f"a value of type {type(leaf).__name__}"


def _map_leaves(
    function: Callable[[object], object], tree: T, is_leaf: Callable[[object], bool] | None = None
) -> T:
    """Like ``tree_map``, but also enter mappings that torch does not know, as ``BatchEncoding``."""

    def visit(leaf: object) -> object:
        if not isinstance(leaf, Mapping):
            return function(leaf)
        mapping_type: Callable[..., object] = type(leaf)
        return mapping_type(_map_leaves(function, dict(leaf), is_leaf))

    return cast("T", pytree.tree_map(visit, tree, is_leaf=is_leaf))


def _batched_tensors(tree: object) -> list[Tensor]:
    """Return the tensors of a pytree that have a first dimension."""
    tensors = []

    def collect(leaf: object) -> object:
        if isinstance(leaf, Tensor) and leaf.ndim > 0:
            tensors.append(leaf)
        return leaf

    _map_leaves(collect, tree)
    return tensors


def _replace_batched_tensors(tree: T, tensors: Sequence[Tensor]) -> T:
    """Return a copy of a pytree with other tensors in place of its :func:`_batched_tensors`."""
    remaining = iter(tensors)

    def replace(leaf: object) -> object:
        if isinstance(leaf, Tensor) and leaf.ndim > 0:
            return next(remaining)
        return leaf

    return _map_leaves(replace, tree)


# ---- DDP -----------------------------------------------------------------------------------------


def _find_ddp(encoder: object) -> DistributedDataParallel | None:
    """Return the encoder if it is DDP, or the DDP inside a wrapper such as Fabric's."""
    if not isinstance(encoder, nn.Module):
        return None
    # The `module` of a wrapper leads past DDP. That of a model which merely contains DDP does not.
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
    """Takes the place of DDP's module for one call, and runs that module in chunks."""

    def __init__(self, module: nn.Module, chunk_size: int) -> None:
        super().__init__()
        self._module = module
        self._chunk_size = chunk_size

    def named_modules(self, *args: Any, **kwargs: Any) -> Any:
        """Keep the names of all layers, because DDP selects the buffers to broadcast by name."""
        return self._module.named_modules(*args, **kwargs)

    @disable_compile
    def forward(self, /, *args: object, **kwargs: object) -> object:
        return _run_chunks(self._module, self._chunk_size, args, kwargs)


# ---- The second pass -----------------------------------------------------------------------------


def _checkpoint_contexts(
    checker: EncoderChecker,
) -> tuple[AbstractContextManager[None], AbstractContextManager[None]]:
    """Return the contexts of the two passes. A checkpoint calls this just before the first."""
    return nullcontext(), _SecondPass(checker)


class _SecondPass:
    """The context in which a chunk runs again. With ``retain_graph``, it is entered repeatedly."""

    def __init__(self, checker: EncoderChecker) -> None:
        self._checker = checker
        self._first_pass_states = _RandomStates()
        self._cleanup = ExitStack()

    def __enter__(self) -> None:
        # Without the hook of the first pass, a compiled encoder would run a different graph.
        self._cleanup.enter_context(hook_module_calls(self._checker))
        self._cleanup.callback(_RandomStates().restore)
        self._first_pass_states.restore()

    def __exit__(self, *_exception: object) -> None:
        self._cleanup.close()


class _RandomStates:
    """The states of the global generators that a checkpoint may miss.

    A checkpoint restores torch's generators only for the CPU and the devices of its inputs, but an
    encoder may move its inputs. Some models also draw from NumPy, as wav2vec 2.0 does for masks.
    """

    def __init__(self) -> None:
        self._python = random.getstate()
        self._numpy = np.random.get_state()
        self._devices = {
            device: torch.get_device_module(device).get_rng_state(device)
            for device in _accelerators_in_use()
        }

    def restore(self) -> None:
        random.setstate(self._python)
        np.random.set_state(self._numpy)
        for device, state in self._devices.items():
            torch.get_device_module(device).set_rng_state(state, device)


def _accelerators_in_use() -> list[torch.device]:
    """Return all devices of the accelerator, unless this process has not initialized it."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        return []
    backend = torch.get_device_module(accelerator)
    if hasattr(backend, "is_initialized") and not backend.is_initialized():
        return []
    return [torch.device(accelerator.type, index) for index in range(backend.device_count())]
