"""Runs TRL's chunked language model head and its log-softmax kernel on each rank's own tokens.

The head is an ``autograd.Function`` that writes to plain buffers, so ``ShardedTensor`` can't
intercept it as a single operation. It would still give the right result without this module, but
every rank would compute all of the tokens. That's why we don't raise an error if the installed TRL
version has a different head or none at all. The log-softmax kernel reads the logits' memory
directly, so without this module, it would raise an error.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ..arguments import Parameters
from ..sharded import full_tensor, local_map
from ..sharded.dispatch import Function
from .kernels import intercepted

# Maps each of the head's tensor arguments to its token dimension, or None if it doesn't have one.
_TOKEN_DIMS = {
    "hidden": 0,
    "weight": None,
    "bias": None,
    "targets": 0,
    "support_ids": 0,
    "score_ids": 0,
}


def find_trl_head() -> type[torch.autograd.Function] | None:
    """Return TRL's head, or None if it hasn't been imported or doesn't exist."""
    kernels = sys.modules.get("trl.kernels")
    return getattr(kernels, "ChunkedLogProbFunction", None)


def intercept_trl_head() -> None:
    """Wrap the head and the kernel if TRL is imported. Calls on plain tensors are not affected."""
    _intercept_apply(find_trl_head(), _split_by_tokens)
    # On GPUs, selective_log_softmax and entropy_from_logits use this Triton kernel.
    module = sys.modules.get("trl.kernels.logprob_entropy")
    kernel = getattr(module, "_LogProbEntropyFunction", None)  # private TRL API
    _intercept_apply(kernel, _log_softmax_by_tokens)


def _intercept_apply(function: Any, rule: Function) -> None:
    if function is None:
        return
    is_wrapped = "apply" in vars(function)  # Before we wrap it, apply is inherited.
    if is_wrapped:
        return

    def apply(cls: type[torch.autograd.Function], *args: object, **kwargs: object) -> object:
        return super(function, cls).apply(*args, **kwargs)

    function.apply = classmethod(intercepted(apply, rule))


def _log_softmax_by_tokens(
    apply: Function, kernel: type[torch.autograd.Function], logits: Tensor, *others: object
) -> object:
    """Call the kernel on this rank's tokens. Its other tensors have one value per token."""
    token_dim = logits.dim() - 2
    return local_map(apply, in_dims=token_dim, out_dims=token_dim)(kernel, logits, *others)


def _split_by_tokens(
    apply: Function, head: type[torch.autograd.Function], *args: object, **kwargs: object
) -> object:
    """Call the head on this rank's tokens and gather the results."""
    forward = partial(head.forward, None)  # Autograd passes the first argument, ctx.
    arguments = Parameters.of(forward).bind(args, kwargs)
    tensor_names = {name for name, value in arguments.items() if isinstance(value, Tensor)}
    # Other TRL versions may take tensors that we don't know how to split.
    has_unknown_tensors = not tensor_names.issubset(_TOKEN_DIMS)
    if kwargs or has_unknown_tensors:
        return apply(head, *args, **kwargs)

    token_dims = [_TOKEN_DIMS.get(name) for name in arguments]
    apply_locally = local_map(apply, in_dims=(None, *token_dims), out_dims=0)
    results = apply_locally(head, *args)
    # Gather the results, since TRL scatters them into plain tensors on GPUs. They're only a few
    # numbers per token.
    return full_tensor(results)
