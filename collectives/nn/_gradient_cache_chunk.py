"""Runs the encoder on one chunk in forward, and again when backward needs its activations."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor

from .._utils.rng import RandomStates
from .._utils.tape import Saved, Tape
from .._utils.torch_internals.fsdp2 import FSDP2Unit
from ._gradient_cache_checks import (
    EncoderChecker,
    check_activations,
    check_inputs,
    hook_module_calls,
    versions,
)
from ._gradient_cache_fsdp import find_called_units, resharding

# The encoder's output, and the tensors in it.
type Encoded = tuple[object, list[Tensor]]


class Chunk:
    """A slice of the batch, and everything that its second pass needs to repeat the first.

    Attributes:
        units: The FSDP2 units that the first pass called.
    """

    def __init__(
        self,
        encode: Callable[[Sequence[Tensor]], Encoded],
        inputs: Sequence[Tensor],
        checker: EncoderChecker,
    ) -> None:
        self._encode = encode
        self._inputs = inputs
        self._input_versions = versions(inputs)
        self._checker = checker
        self._settings = _Settings()
        self._signature: list[object] = []
        self._outputs: dict[int, Tensor] = {}
        self.units: list[FSDP2Unit] = []

    def first_pass(self) -> Encoded:
        """Encode the chunk. The result has an ordinary autograd graph, but no activations."""
        # If the chunks shared autocast's cached copy of a weight, that weight's gradient would be
        # accumulated in 16-bit precision.
        torch.clear_autocast_cache()
        # Restoring the current states isn't a no-op. cuDNN's RNNs have their own dropout state,
        # which PyTorch reseeds whenever the GPU's generator was restored. That will happen in the
        # second pass, so it has to happen in this one too, or the two would use different masks.
        self._settings.random_states.restore()
        tape = Tape(self._second_pass)
        with (
            self._checker.checking(),
            find_called_units(self._checker.layers) as self.units,
            tape.recording(),
        ):
            output, tensors = self._encode(self._inputs)
            self._signature = tape.signature()
        self._checker.check_graph(tensors, self._inputs, uses_fsdp2=bool(self.units))
        self._outputs = self._checker.outputs_to_compare(tensors)
        return output, tensors

    def _second_pass(self) -> Saved:
        """Encode the chunk again, and return the activations for the first pass's graph."""
        check_inputs(self._inputs, self._input_versions)
        tape = Tape(self._second_pass)
        # Install the same hook as in the first pass, or a compiled encoder would run a different
        # graph.
        hook = hook_module_calls(self._checker)
        with self._settings.applied(), hook, resharding(self.units), tape.recording():
            _, tensors = self._encode(self._inputs)
            self._checker.check_outputs(self._outputs, tensors)
            check_activations(self._signature, tape.signature())
            return tape.saved()


class _Settings:
    """A snapshot of the global state that may differ between forward and backward."""

    def __init__(self) -> None:
        # Cover every device, since an encoder may move its inputs. Some models also use NumPy's
        # generator, e.g. wav2vec 2.0 for its masks.
        self._accelerators = _accelerators_in_use()
        self.random_states = RandomStates(self._accelerators)
        self._default_device = torch.get_default_device()
        self._autocast = {
            kind: (torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind))
            for kind in ("cpu", *(device.type for device in self._accelerators))
        }
        self._caches_casts = torch.is_autocast_cache_enabled()

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Go back to this snapshot for the duration of the block, with gradients enabled."""
        with ExitStack() as stack:
            stack.enter_context(torch.enable_grad())
            for kind, (dtype, enabled) in self._autocast.items():
                stack.enter_context(torch.autocast(kind, dtype, enabled, self._caches_casts))
            # A default device slows down every operation, so only set one if it changed.
            if torch.get_default_device() != self._default_device:
                stack.enter_context(self._default_device)
            stack.callback(RandomStates(self._accelerators).restore)
            self.random_states.restore()
            yield


def _accelerators_in_use() -> list[torch.device]:
    """List all accelerator devices, provided that this process has initialized the accelerator."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        return []
    backend = torch.get_device_module(accelerator)
    if hasattr(backend, "is_initialized") and not backend.is_initialized():
        return []
    return [torch.device(accelerator.type, index) for index in range(backend.device_count())]
