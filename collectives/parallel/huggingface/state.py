"""Stores a text model's conversion, and tracks which one is running in each thread."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Literal, NamedTuple, cast

from .._core import disable_compile
from ..overrides import Override
from ..sequence import SequenceConversion
from .compiling import intercept_checkpoint, restore_checkpoint
from .trl_head import intercept_trl_head

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor, nn
    from transformers import PreTrainedModel

    from ... import Exchange
    from ..axes import Axis

Method = Literal["auto", "ring", "ulysses"]


class TokenArguments(NamedTuple):
    """The names of the arguments that depended on the tokens when the probe tested a module.

    Attributes:
        rows: Those with one row per token, such as "hidden_states" and "position_embeddings".
        masks: Those that were a ``LazyMask``.
    """

    rows: frozenset[str]
    masks: frozenset[str]


class ProbedForward(Override):
    """An override of a module's ``forward`` that stores the result of probing that module.

    Attributes:
        token_arguments: What the probe tested, or None if the module didn't pass.
    """

    token_arguments: TokenArguments | None = None


class TextConversion(SequenceConversion):
    """The conversion of a model of transformers that takes tokens.

    Attributes:
        method: How attention is computed, as passed to ``context_parallel``.
        layers: The override of each layer of the text model.
        sublayers: Those of the blocks directly inside these layers, such as attention and MLP.
        probed_structure: The classes of the modules when the layers were last tested.
        has_labels: Whether the latest call has been given an argument named ``labels``.
        inner_outputs: The options, such as "output_attentions", by which the latest call has asked
            for results from inside the layers.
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
        """The part of the model that contains the layers which process the tokens."""
        return find_text_model(self.model)

    @property
    def is_decoder(self) -> bool:
        """Whether the model can keep a cache."""
        if self.model.can_generate():
            return True
        return any(getattr(module, "is_causal", False) for module in self.model.modules())

    def begin_call(self, batch: Sequence[Tensor]) -> None:
        """Check that the ranks agree on batch and weights, and share their random state."""
        intercept_trl_head()  # TRL may have been imported since the conversion.
        super().begin_call(batch)
        for layer in self.layers:
            intercept_checkpoint(layer.module)

    def remove(self) -> None:
        """Undo all changes."""
        for layer in self.layers:
            restore_checkpoint(layer.module)
        super().remove()


def find_text_model(model: PreTrainedModel) -> PreTrainedModel:
    """Return the part of a transformers model that contains the layers which process the tokens."""
    backbone = cast("PreTrainedModel", model.base_model)
    decoder: PreTrainedModel = backbone.get_decoder()  # type: ignore[no-untyped-call]
    is_full_model = hasattr(decoder, "main_input_name")  # It may also be a mere stack of layers.
    if is_full_model:
        return decoder
    return backbone


# For each thread, the conversion whose sharded call is running. Dynamo cannot trace a ContextVar.
_running: dict[int, TextConversion] = {}


class running:  # noqa: N801 - It is used like a function, as is torch.no_grad.
    """Marks a sharded call in this thread, for wrappers whose arguments do not reveal it."""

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
    """Return the conversion of the innermost sharded call of this thread."""
    return _running.get(threading.get_ident())


def is_any_running() -> bool:
    """Return whether any thread is in a sharded call. This does not break a compiled graph."""
    return bool(_running)
