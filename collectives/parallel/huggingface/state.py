"""Stores a text model's conversion and tracks which conversion is running in each thread."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple, cast

from torch import Tensor, nn

from ... import Exchange
from .._core import Method, disable_compile, pickled_class
from ..axes import Axis
from ..conversion import AttachedForward
from ..sequence import SequenceConversion
from .compiling import intercept_checkpoint, restore_checkpoint
from .hub_kernels import guard_kernels
from .trl_head import intercept_trl_head

if TYPE_CHECKING:
    from transformers import PreTrainedModel


@pickled_class("parallel.token_arguments")
class TokenArguments(NamedTuple):
    """The names of the arguments that depended on the tokens when the probe tested a module.

    Attributes:
        rows: Arguments with one row per token, such as "hidden_states" and "position_embeddings".
        masks: Arguments that were a ``LazyMask``.
    """

    rows: frozenset[str]
    masks: frozenset[str]


class ProbedForward(AttachedForward):
    """An override of a module's ``forward`` that stores the result of probing that module.

    Attributes:
        token_arguments: The per-token arguments that the probe tested, or None if the test failed.
    """

    token_arguments: TokenArguments | None = None


@pickled_class("parallel.text_conversion")
class TextConversion(SequenceConversion):
    """A conversion for a transformers model that takes tokens as input.

    Attributes:
        method: The attention method passed to ``context_parallel``.
        layers: The overrides for the text model's layers.
        sublayers: The overrides for the blocks directly inside those layers, such as attention and
            the MLP.
        probed_structure: The class names of the text model's modules when it was last probed.
        has_labels: Whether the most recent call had a ``labels`` argument.
        inner_outputs: The options that the most recent call used to request intermediate results
            from the layers, such as "output_attentions".
    """

    model: PreTrainedModel

    def __init__(
        self, model: nn.Module, exchange: Exchange, axes: Sequence[Axis], method: Method
    ) -> None:
        super().__init__(model, exchange, axes)
        self.method = method
        self.layers: list[ProbedForward] = []
        self.sublayers: list[ProbedForward] = []
        self.probed_structure: list[str] = []
        self.has_labels = False
        self.inner_outputs: frozenset[str] = frozenset()

    @property
    def text_model(self) -> PreTrainedModel:
        """The submodule that contains the token-processing layers."""
        return find_text_model(self.model)

    @property
    def is_decoder(self) -> bool:
        """Whether the model can use a cache."""
        if self.model.can_generate():
            return True
        return any(getattr(module, "is_causal", False) for module in self.model.modules())

    def begin_call(self, batch: Sequence[Tensor]) -> None:
        """Check that all ranks have the same batch and weights, and sync their random state."""
        intercept_trl_head()  # TRL may have been imported after the model was converted.
        guard_kernels(self.model)
        super().begin_call(batch)
        for layer in self.layers:
            intercept_checkpoint(layer.module)

    def remove(self) -> None:
        """Undo all changes."""
        for layer in self.layers:
            restore_checkpoint(layer.module)
        super().remove()


def find_text_model(model: PreTrainedModel) -> PreTrainedModel:
    """Return the submodule of a transformers model that contains the token-processing layers."""
    backbone = cast("PreTrainedModel", model.base_model)
    decoder: PreTrainedModel = backbone.get_decoder()  # type: ignore[no-untyped-call]
    is_full_model = hasattr(decoder, "main_input_name")  # It could also be just a stack of layers.
    if is_full_model:
        return decoder
    return backbone


# Maps each thread to the conversion that's running a sharded call in it. We don't use a ContextVar
# because Dynamo can't trace one.
_running: dict[int, TextConversion] = {}


class running:  # noqa: N801 - It's used like a function, similar to torch.no_grad.
    """Marks this thread as being inside a sharded call.

    Some of the functions that we wrap, such as the mask function, can't tell from their arguments
    whether they're part of a sharded call. They check this marker instead.
    """

    def __init__(self, conversion: TextConversion) -> None:
        self._conversion = conversion
        self._outer: TextConversion | None = None

    @disable_compile
    def __enter__(self) -> None:
        self._outer = running_conversion()
        _running[threading.get_ident()] = self._conversion

    @disable_compile
    def __exit__(self, *_: object) -> None:
        if self._outer is None:
            del _running[threading.get_ident()]
        else:
            _running[threading.get_ident()] = self._outer


@disable_compile
def running_conversion() -> TextConversion | None:
    """Return the conversion for this thread's innermost sharded call."""
    return _running.get(threading.get_ident())


def is_any_running() -> bool:
    """Return whether any thread is in a sharded call, without causing a graph break."""
    return bool(_running)
