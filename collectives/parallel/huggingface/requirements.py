"""Lists and checks the library versions and names that this package relies on.

These libraries change quickly, and some of the names are not part of their public API. A module
calls :func:`check_library` before it changes any object of the user's, so that a release which has
dropped a name causes one clear error. To rely on one more name, add it to a table below.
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
    """What this package needs of another library.

    Attributes:
        name: The name under which the library is imported.
        minimum: Its oldest supported version, as in ``pyproject.toml``.
        tested: The versions with which the tests have run.
        names: Maps each name, written as ``"module:attribute"``, to the parameters that it must
            have if it is a function.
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
        # The arguments of a mask function describe the mask to the ring.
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
# The attributes that the configuration of a text model must have. This one is private.
CONFIG_ATTRIBUTES = ("_attn_implementation",)
# Functions that a modeling file may define, with their leading parameters. No model has all of
# them, and one that lacks a function runs that part on sharded tensors, which is exact.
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

# What trainer.py needs of transformers.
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
        # trainer.py overrides these. If one were renamed, it would count ranks again.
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
    """Raise unless the installed library is recent enough, and has all names that we rely on.

    Args:
        library: One of the tables of this module.
        operation: The function that the user has called, for the message.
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
    """Like :func:`check_library`, for the attributes that only an instance of a class has."""
    for name in names:
        if not hasattr(instance, name):
            problem = f"has no {type(instance).__name__}.{name}"
            raise _unsupported(library, problem, operation, hint)


def has_assumed_parameters(function: Callable[..., object], function_name: str) -> bool:
    """Return whether one of ``MODELING_FUNCTIONS`` begins with the parameters that we assume."""
    if isinstance(function, nn.Module):
        # The kernels package turns a function into a module. It may later replace the forward of
        # the instance, but that of the class keeps the signature.
        function = MethodType(type(function).forward, function)
    assumed = MODELING_FUNCTIONS[function_name]
    leading = Parameters.of(function).positional[: len(assumed)]
    return leading == assumed


@cache
def assumed_parameters(function_name: str) -> Parameters:
    """Return the parameters by which to name the arguments of one of ``MODELING_FUNCTIONS``."""
    names = MODELING_FUNCTIONS[function_name]
    return Parameters(positional=names, keywords=frozenset(names), takes_any_keyword=True)


def _installed_version(library: Library) -> str:
    return str(import_module(library.name).__version__)


def _release(version: str) -> list[int]:
    """Return the major and minor number of a version, such as [5, 28] for "5.28.0.dev0"."""
    numbers = re.findall(r"\d+", version)
    return [int(number) for number in numbers[:2]]


def _has_parameter(function: object, name: str) -> bool:
    # ``**kwargs`` does not count, because it would swallow a parameter that has been renamed.
    return callable(function) and name in Parameters.of(function).keywords


def _unsupported(library: Library, problem: str, operation: str, hint: str) -> ArgumentError:
    return ArgumentError(
        f"{operation}: {library.name} {_installed_version(library)} {problem}; install a version"
        f" that has been tested ({library.tested}), or {hint}"
    )
