"""Splits the convolutions and scans in transformers' hybrid models across ranks.

These models call functions that may be custom kernels, which a ``ShardedTensor`` can't intercept,
so we wrap the functions in the modules that define them. The wrappers have no effect on calls that
don't involve a sharded tensor.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial, update_wrapper, wraps
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from .._core import disable_compile, inline_or_skip
from ..arguments import CallArguments
from ..sharded import ShardedTensor, full_tensor, local_map
from ..sharded.dispatch import Function
from ..sharded.layout import Layout, Split
from ..sharded.local import assemble, localize, replicate
from ..sharded.local_map import map_heads
from ..sharded.tensor import is_split, layout_of
from ..torch_internals import disable_subclass_functions
from .requirements import assumed_parameters, has_assumed_parameters

# Maps each tensor parameter to its head dimension, or to None if it's shared by all heads.
type HeadDims = Mapping[str, int | None]


@inline_or_skip
def has_sharded_argument(*args: object, **kwargs: object) -> bool:
    """Return whether any of the arguments is a sharded tensor."""
    for argument in (*args, *kwargs.values()):  # noqa: SIM110 - A generator is twice as slow.
        if isinstance(argument, ShardedTensor):
            return True
    return False


def intercepted(
    function: Function, rule: Function, applies: Callable[..., bool] = has_sharded_argument
) -> Function:
    """Wrap a function so that a call goes to ``rule`` whenever ``applies`` returns True for it.

    The rule receives the original function, followed by the call's arguments. A function that's
    already wrapped with this rule is returned unchanged.
    """
    if _is_intercepted(function, rule):
        return function
    eager_rule = disable_compile(rule)

    @wraps(function, updated=())  # A registered function may be any callable, even an nn.Module.
    @inline_or_skip
    def wrapper(*args: object, **kwargs: object) -> object:
        if applies(*args, **kwargs):
            return eager_rule(function, *args, **kwargs)
        return function(*args, **kwargs)

    vars(wrapper)["collectives_rule"] = rule
    return wrapper


def _is_intercepted(function: Function, rule: Function) -> bool:
    return getattr(function, "collectives_rule", None) is rule


class _RegistryEntry(partial[Any]):
    """A wrapper that's pickled by value, since its name still refers to the original function."""

    def __new__(cls, function: Function, rule: Function, applies: Function) -> _RegistryEntry:
        entry = super().__new__(cls, intercepted(function, rule, applies))
        update_wrapper(entry, function, updated=())
        vars(entry).update(collectives_rule=rule, arguments=(function, rule, applies))
        return entry

    def __reduce__(self) -> tuple[Any, ...]:
        return _RegistryEntry, vars(self)["arguments"]


def intercept_registered(registry: Any, name: str, rule: Function, applies: Function) -> None:
    """Wrap a function in a transformers registry, such as ``AttentionInterface``."""
    function = registry().get(name)
    if function is not None and not _is_intercepted(function, rule):
        registry.register(name, _RegistryEntry(function, rule, applies))


def intercept_kernels(namespace: dict[str, Any]) -> None:
    """Wrap the convolution and scan functions defined in a transformers modeling module."""
    for name, rule in _RULES.items():
        class_name, _, method_name = name.rpartition(".")
        if class_name:
            kernel = getattr(namespace.get(class_name), method_name, None)
        else:
            kernel = namespace.get(name)
        if kernel is None or _is_intercepted(getattr(kernel, "forward", kernel), rule):
            continue
        if not has_assumed_parameters(kernel, name):
            continue  # This version has a different signature, so the rule would mix up arguments.
        if isinstance(kernel, nn.Module):
            # The kernels package turns functions into modules. To unpickle a model, it looks them
            # up by name and calls their class, so they have to stay in place.
            kernel.forward = intercepted(kernel.forward, rule)
        elif class_name:
            setattr(namespace[class_name], method_name, intercepted(kernel, rule))
        else:
            namespace[name] = intercepted(kernel, rule)


def _convolve(kernel: Function, /, *args: object, **kwargs: object) -> Tensor:
    """Run a causal depthwise convolution on a tensor of shape (batch_size, channels, seq_len)."""
    arguments = assumed_parameters("causal_conv1d_fn").bind(args, kwargs)

    def convolve(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        changes = {"hidden_states": x, "weight": weight}
        if bias is not None:
            changes["bias"] = bias
        local = arguments.replace(changes)
        output: Tensor = kernel(*local.args, **local.kwargs)
        return output

    x = arguments["hidden_states"]
    weight = arguments["weight"]
    bias = arguments.get("bias")
    width = (weight.size(-1) - 1) * arguments.get("dilation", 1)
    has_documents = arguments.get("seq_idx") is not None  # seq_idx describes the full sequence.
    if has_documents or not _can_exchange_halos(x, width):
        by_channels = local_map(convolve, in_dims=(1, 0, 0), out_dims=1)
        output: Tensor = by_channels(x, weight, bias)
        return output

    layout = layout_of(x)
    split = layout.splits[-1]
    run_lengths = split.lengths[split.is_local].tolist()
    with disable_subclass_functions():
        runs = localize(x, layout).split(run_lengths, dim=-1)
        halos = _exchange_halos(runs, layout, width)
        weight = replicate(weight, layout)
        bias = replicate(bias, layout)
        outputs = []
        for halo, run in zip(halos, runs, strict=True):
            extended = convolve(torch.cat([halo, run], dim=-1), weight, bias)
            outputs.append(extended[..., halo.size(-1) :])
        return assemble(torch.cat(outputs, dim=-1), layout, like=x)


def _can_exchange_halos(x: Tensor, width: int) -> bool:
    """Return whether only the tokens are sharded, and every run is at least as long as the halo."""
    if not is_split(x):
        return False
    layout = layout_of(x)
    if list(layout.splits) != [-1] or layout.has_empty_shards():
        return False
    shortest_run = int(layout.splits[-1].lengths.min())
    return 0 < width <= shortest_run


def _exchange_halos(runs: tuple[Tensor, ...], layout: Layout, width: int) -> list[Tensor]:
    """Return the ``width`` tokens that precede each of this rank's runs.

    We treat the tails of all runs as one sharded tensor, and move each tail to the rank that owns
    the next run. For example, if the runs belong to ranks 0, 1, 0, their tails go to ranks 1, 0, 0.
    The last tail wraps around to the first run, so that every rank takes part in the backward pass.
    """
    split = layout.splits[-1]
    widths = [width] * len(split.owners)
    next_owners = np.roll(split.owners, -1)
    senders = layout.replaced({-1: Split(split.group, split.owners, widths)})
    receivers = layout.replaced({-1: Split(split.group, next_owners, widths)})

    own_tails = torch.cat([run[..., -width:] for run in runs], dim=-1)
    tails = assemble(own_tails, senders)
    halos = list(localize(tails, receivers).split(width, dim=-1))
    owns_first_run = split.is_local[0]
    if owns_first_run:
        last_tail = halos.pop()
        halos.insert(0, last_tail[..., :0])  # The first run doesn't have a halo.
    return halos


def _run_by_heads(
    kernel: Function,
    arguments: CallArguments,
    head_dims: HeadDims,
    out_dims: int | tuple[int, int],
) -> Any:
    """Run a recurrence with each rank computing the full sequence for some heads or channels."""
    mapped_names = [name for name in head_dims if name in arguments]
    mapped = [arguments[name] for name in mapped_names]
    others = {name: x for name, x in arguments.items() if name not in mapped_names}

    def run(*local_mapped: object, **local_others: object) -> object:
        changes = dict(zip(mapped_names, local_mapped, strict=True))
        local = arguments.replace(changes | local_others)
        return kernel(*local.args, **local.kwargs)

    in_dims = tuple(head_dims[name] for name in mapped_names)
    return map_heads(run, in_dims, out_dims)(*mapped, **others)


class _Scan(NamedTuple):
    """The sharding rule for a recurrence that returns its output and, optionally, its final state.

    Attributes:
        name: The function's name in ``MODELING_FUNCTIONS``.
        head_dims: The head dimension of each tensor argument.
        output_dim: The head dimension of the output. The state has shape (batch_size, heads, ...).
        state_flag: The name of the parameter that requests the final state.
    """

    name: str
    head_dims: HeadDims
    output_dim: int
    state_flag: str

    def run(self, kernel: Function, /, *args: object, **kwargs: object) -> object:
        arguments = assumed_parameters(self.name).bind(args, kwargs)
        if arguments.get(self.state_flag):
            return _run_by_heads(kernel, arguments, self.head_dims, out_dims=(self.output_dim, 1))
        return _run_by_heads(kernel, arguments, self.head_dims, out_dims=self.output_dim)


# The next two rules are for kernels that loop over the tokens. If they ran on sharded tensors,
# every iteration would gather the full sequence.


def _rwkv_scan(kernel: Function, /, *args: object, **kwargs: object) -> object:
    arguments = assumed_parameters("rwkv_linear_attention").bind(args, kwargs)
    if arguments.get("state") is not None or arguments.get("return_state"):
        return kernel(*full_tensor(args), **full_tensor(kwargs))  # RWKV's state is a list.
    channel_dims = {"key": 2, "value": 2, "time_decay": 0, "time_first": 0}
    return _run_by_heads(kernel, arguments, channel_dims, out_dims=(2, 1))


def _recurrent_gemma_scan(kernel: Function, /, *args: object, **kwargs: object) -> object:
    arguments = assumed_parameters("RecurrentGemmaRglru._rnn_scan").bind(args, kwargs)
    channel_dims = {"hidden_states": 2, "recurrent_gate": 2, "reset": None, "recurrent_states": 1}
    output, state = _run_by_heads(kernel, arguments, channel_dims, out_dims=(2, 1))
    return output, full_tensor(state)  # The module stores the state and may later use it unsharded.


def _skip_fused_kernel(*_args: object, **_kwargs: object) -> None:
    """Return None, so that the mixer falls back to separate convolution and scan calls."""


_DELTA_RULE_DIMS = {"query": 2, "key": 2, "value": 2, "g": 2, "beta": 2, "initial_state": 1}
_MAMBA_DIMS = {
    "hidden_states": 1,
    "dt": 1,
    "A": 0,
    "B": None,
    "C": None,
    "D": 0,
    "z": 1,
    "delta_bias": 0,
}
_MAMBA2_DIMS = {
    "hidden_states": 2,
    "dt": 2,
    "A": 0,
    "B": 2,
    "C": 2,
    "D": 0,
    "dt_bias": 0,
    "initial_states": 1,
}
_SCANS = [
    _Scan(
        "torch_chunk_gated_delta_rule",
        _DELTA_RULE_DIMS,
        output_dim=2,
        state_flag="output_final_state",
    ),
    _Scan(
        "chunk_kimi_delta_attention",
        _DELTA_RULE_DIMS,
        output_dim=2,
        state_flag="output_final_state",
    ),
    _Scan("mamba_selective_scan", _MAMBA_DIMS, output_dim=1, state_flag="return_last_state"),
    _Scan("mamba2_chunk_scan", _MAMBA2_DIMS, output_dim=2, state_flag="return_final_states"),
]
_RULES: dict[str, Function] = {
    "causal_conv1d_fn": _convolve,
    **{scan.name: scan.run for scan in _SCANS},
    "rwkv_linear_attention": _rwkv_scan,
    "RecurrentGemmaRglru._rnn_scan": _recurrent_gemma_scan,
    "mamba2_split_conv1d_scan_combined": _skip_fused_kernel,
    "mamba_inner_fn": _skip_fused_kernel,
}
