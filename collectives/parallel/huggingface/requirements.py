"""Lists and checks the library versions and APIs that this package relies on.

These libraries change quickly, and some of the names we use are private. Our modules call
:func:`check_library` before modifying any of the user's objects, so if a new release removes a
name, the user gets a single clear error. If you start relying on another name, add it to one of the
tables below.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from importlib import import_module
from pkgutil import resolve_name
from types import MethodType
from typing import NamedTuple

from torch import nn

from ...errors import ArgumentError
from ..arguments import Parameters


class Library(NamedTuple):
    """This package's requirements for another library.

    Attributes:
        name: The library's import name.
        minimum: The oldest supported version, matching ``pyproject.toml``.
        tested: The versions we've run the tests with.
        names: Maps each required name, written as ``"module:attribute"``, to the parameters it must
            have if it's a function.
    """

    name: str
    minimum: str
    tested: str
    names: Mapping[str, tuple[str, ...]]


TRANSFORMERS = Library(
    name="transformers",
    minimum="5.20",
    tested="5.20 and 5.27",
    names={
        "transformers:AttentionInterface.get": (),
        "transformers:AttentionInterface.register": (),
        "transformers:AttentionMaskInterface.get": (),
        "transformers:AttentionMaskInterface.register": (),
        "transformers:PreTrainedModel.base_model": (),
        "transformers:PreTrainedModel.can_record_outputs": (),
        "transformers:PreTrainedModel.get_decoder": (),
        "transformers.cache_utils:Cache": (),
        "transformers.utils.deprecation:deprecate_kwarg": ("old_name", "version"),
        "transformers.utils.output_capturing:_active_collector.get": (),  # This one is private.
        "transformers.modeling_layers:GradientCheckpointingLayer": (),
        "transformers.masking_utils:bidirectional_mask_function": (),
        # Ring attention gets its description of the mask from these arguments.
        "transformers.masking_utils:sdpa_mask": (
            "allow_is_bidirectional_skip",
            "allow_is_causal_skip",
            "attention_mask",
            "batch_size",
            "device",
            "kv_length",
            "local_size",
            "mask_function",
            "q_length",
            "use_vmap",
        ),
        "transformers.masking_utils:eager_mask": ("dtype",),
    },
)
# Attributes that a text model's config must have. This one is private.
CONFIG_ATTRIBUTES = ("_attn_implementation",)
# Functions that a modeling file may define, along with their leading parameters. No model has all
# of them. If one is missing, that computation runs on sharded tensors, which is still correct.
_DELTA_RULE = ("query", "key", "value", "g", "beta", "chunk_size", "initial_state")
MODELING_FUNCTIONS: Mapping[str, tuple[str, ...]] = {
    "eager_attention_forward": ("module", "query", "key", "value", "attention_mask"),
    "causal_conv1d_fn": ("hidden_states", "weight", "bias", "activation"),
    "torch_chunk_gated_delta_rule": (*_DELTA_RULE, "output_final_state"),
    "chunk_kimi_delta_attention": (*_DELTA_RULE, "output_final_state"),
    "mamba2_chunk_scan": (
        *("hidden_states", "dt", "A", "B", "C", "chunk_size", "D", "dt_bias", "initial_states"),
        *("dt_softplus", "dt_limit", "return_final_states"),
    ),
    "mamba_selective_scan": (
        *("hidden_states", "dt", "A", "B", "C", "D", "z", "delta_bias", "delta_softplus"),
        "return_last_state",
    ),
    "rwkv_linear_attention": ("time_decay", "time_first", "key", "value", "state", "return_state"),
    "RecurrentGemmaRglru._rnn_scan": (
        "self",
        "hidden_states",
        "recurrent_gate",
        "reset",
        "recurrent_states",
    ),
    "mamba2_split_conv1d_scan_combined": (),
    "mamba_inner_fn": (),
}

# The transformers APIs that trainer.py relies on.
TRAINER = TRANSFORMERS._replace(
    names={
        "transformers:Trainer.floating_point_ops": ("inputs",),
        "transformers:Trainer.get_total_train_batch_size": ("args",),
        "transformers:Trainer.save_model": (),
        "transformers.trainer:seed_worker": ("rank",),
    }
)
TRAINER_ATTRIBUTES = ("gather_function", "model", "model_wrapped")
TRAINING_ARGUMENTS_ATTRIBUTES = ("eval_use_gather_object", "n_gpu", "world_size")

ACCELERATE = Library(
    name="accelerate",
    minimum="1.15",
    tested="1.15",
    names={
        # trainer.py overrides these. If accelerate renamed one, our override would be bypassed, and
        # the method would count ranks instead of replicas.
        "accelerate:Accelerator.backward": (),
        "accelerate:Accelerator.check_trigger": (),
        "accelerate:Accelerator.gather": ("tensor",),
        "accelerate:Accelerator.gather_for_metrics": ("input_data", "use_gather_object"),
        "accelerate:Accelerator.is_last_process": (),
        "accelerate:Accelerator.join_uneven_inputs": ("joinables", "even_batches"),
        "accelerate:Accelerator.num_processes": (),
        "accelerate:Accelerator.on_process": ("function", "process_index"),
        "accelerate:Accelerator.prepare_data_loader": (),
        "accelerate:Accelerator.prepare_model": ("model", "evaluation_mode"),
        "accelerate:Accelerator.prepare_scheduler": (),
        "accelerate:Accelerator.process_index": (),
        "accelerate:Accelerator.profile": ("profile_handler",),
        "accelerate:Accelerator.reduce": ("tensor", "reduction", "scale"),
        "accelerate:Accelerator.skip_first_batches": (),
        "accelerate:Accelerator.split_between_processes": (),
        "accelerate:PartialState.split_between_processes": (),
        "accelerate.data_loader:DataLoaderAdapter.adjust_state_dict_for_prefetch": (),
        "accelerate.data_loader:DataLoaderDispatcher": ("slice_fn",),
        "accelerate.scheduler:AcceleratedScheduler.step": (),
    },
)
ACCELERATOR_ATTRIBUTES = (
    "_schedulers",
    "distributed_type",
    "flag_tensor",
    "parallelism_config",
    "profile_handler",
    "state",
)


def check_library(library: Library, *, operation: str, hint: str) -> None:
    """Raise if the installed library is too old or is missing any of the names we rely on.

    Args:
        library: One of the tables in this module.
        operation: The function that the user called, for the error message.
        hint: What the user can do instead of installing another version.
    """
    if _release(_installed_version(library)) < _release(library.minimum):
        raise _unsupported(library, f"is older than {library.minimum}", operation, hint)
    for path, required_parameters in library.names.items():
        name = path.replace(":", ".")
        try:
            value = resolve_name(path)
        except (ImportError, AttributeError) as error:
            raise _unsupported(library, f"has no {name}", operation, hint) from error
        for parameter in required_parameters:
            if not _has_parameter(value, parameter):
                problem = f"has no parameter {parameter} in {name}"
                raise _unsupported(library, problem, operation, hint)


def check_attributes(
    library: Library, instance: object, names: Iterable[str], *, operation: str, hint: str
) -> None:
    """Like :func:`check_library`, but for instance attributes that don't exist on the class."""
    for name in names:
        if not hasattr(instance, name):
            problem = f"has no {type(instance).__name__}.{name}"
            raise _unsupported(library, problem, operation, hint)


def has_assumed_parameters(function: Callable[..., object], function_name: str) -> bool:
    """Return whether a function's leading parameters match its ``MODELING_FUNCTIONS`` entry."""
    if isinstance(function, nn.Module):
        # The kernels package turns functions into modules. It may later replace forward on the
        # instance, so use the class's forward, which keeps the original signature.
        function = MethodType(type(function).forward, function)
    assumed = MODELING_FUNCTIONS[function_name]
    leading = Parameters.of(function).positional[: len(assumed)]
    return leading == assumed


@cache
def assumed_parameters(function_name: str) -> Parameters:
    """Return the expected parameters for a function listed in ``MODELING_FUNCTIONS``."""
    names = MODELING_FUNCTIONS[function_name]
    return Parameters(positional=names, keywords=frozenset(names), takes_any_keyword=True)


def _installed_version(library: Library) -> str:
    return str(import_module(library.name).__version__)


def _release(version: str) -> list[int]:
    """Return the major and minor version numbers, e.g. [5, 28] for "5.28.0.dev0"."""
    numbers = re.findall(r"\d+", version)
    return [int(number) for number in numbers[:2]]


def _has_parameter(function: object, name: str) -> bool:
    # ``**kwargs`` doesn't count, because it would silently swallow a renamed parameter.
    return callable(function) and name in Parameters.of(function).keywords


def _unsupported(library: Library, problem: str, operation: str, hint: str) -> ArgumentError:
    return ArgumentError(
        f"{operation}: {library.name} {_installed_version(library)} {problem}. Install a version"
        f" that has been tested ({library.tested}), or {hint}."
    )
