"""Recognizes transformers and PEFT models."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from torch import nn

from ...errors import ArgumentError
from .requirements import CONFIG_ATTRIBUTES, TRANSFORMERS, check_attributes, check_library
from .state import find_text_model

if TYPE_CHECKING:
    from transformers import PreTrainedModel


_WITHOUT_TRANSFORMERS = (
    "pass embedding=model.get_input_embeddings(), which is slower but doesn't depend on"
    " transformers internals"
)


def unwrap_peft(model: nn.Module) -> nn.Module:
    """Return the base model inside a PEFT wrapper, or ``model`` itself if it isn't wrapped."""
    get_base_model = getattr(model, "get_base_model", None)
    if get_base_model is None:
        return model
    base: nn.Module = get_base_model()
    return base


def find_embedding(module: nn.Module) -> nn.Module | None:
    """Return the embedding module for a non-text model such as ViT, or None for a text model."""
    model = cast("PreTrainedModel", module)
    # Check the class rather than the instance, since wrappers may forward attribute lookups to the
    # model inside.
    is_transformers_model = hasattr(type(model), "can_generate")
    if not is_transformers_model or model.config.is_encoder_decoder:
        raise ArgumentError(
            "context_parallel: expected a decoder-only or encoder-only transformers model, got"
            f" {type(model).__name__}. For other models, pass the token embedding module as"
            " embedding=. If you use DDP or torch.compile, convert the model before wrapping it."
        )
    check_library(TRANSFORMERS, operation="context_parallel", hint=_WITHOUT_TRANSFORMERS)
    text_model = find_text_model(model)
    if text_model.main_input_name == "input_ids":
        check_attributes(
            TRANSFORMERS,
            text_model.config,
            CONFIG_ATTRIBUTES,
            operation="context_parallel",
            hint=_WITHOUT_TRANSFORMERS,
        )
        return None
    try:
        return model.get_input_embeddings()
    except NotImplementedError as error:
        raise ArgumentError(
            f"context_parallel: {type(model).__name__} doesn't implement get_input_embeddings()."
            " Pass the module that returns a (batch_size, seq_len, features) tensor as embedding=."
        ) from error
