"""Catches habits from ``torch.distributed`` that would mean something else in this library."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable

from ..._utils.reporting import Ranked, rank_error, see_docs

_USE_PERMUTE = (
    "Make the same call on both ranks instead: received = permute(x, [(src, dst)]). The receiver"
    " passes its buffer as x and gets the data as the return value, while the sender gets zeros."
    f" {see_docs('howto/porting.md#send-recv-and-p2pop')}"
)
_REPLACEMENTS = {
    "send": _USE_PERMUTE,
    "recv": _USE_PERMUTE,
    "isend": _USE_PERMUTE,
    "irecv": _USE_PERMUTE,
    "barrier": "To wait for all ranks, call all_reduce(torch.zeros(1)).",
}
# People tend to just delete a rejected keyword, so this is our one chance to explain a difference.
_FOREIGN_KEYWORDS = {
    "sync_grads": (
        "This call is always differentiable, so detach x if you passed sync_grads=False. Unlike"
        " Lightning's all_gather, ours concatenates, so pass x[None] to stack."
    ),
    "reduce_op": "Unlike Fabric's all_reduce, ours takes op= and sums by default.",
    "group": (
        "An Exchange gets its group from the adapter, so pass group= there. Any rank that you pass"
        " to its operations is then a rank in that group."
    ),
}


def reject_omitted_operation(owner: str, name: str) -> None:
    """Raise an AttributeError with a hint if ``name`` is an operation that we deliberately omit."""
    if name in _REPLACEMENTS:
        raise AttributeError(f"{owner} has no {name}. {_REPLACEMENTS[name]}")


def output_list_error(where: Ranked) -> Exception:
    """Return the error for ``all_gather(parts, x)``, which passes ``x`` as ``dim``."""
    hint = (
        "The result is returned, so there's no argument for an output tensor or list. To get one"
        " tensor per rank, use all_gather(x[None]).unbind()."
    )
    return rank_error(where, "all_gather", "dim must be an int, got a tensor", hint)


def explain_keywords(
    error: TypeError, function: Callable[..., object], used: Iterable[str]
) -> None:
    """Add a hint to ``error`` for each keyword in ``used`` that only other libraries accept."""
    accepted = inspect.signature(function).parameters
    for name in used:
        if name in _FOREIGN_KEYWORDS and name not in accepted:
            error.args = (f"{str(error).removesuffix('.')}. {_FOREIGN_KEYWORDS[name]}",)
